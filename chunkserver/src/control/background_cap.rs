//! Tells a store its part of the server's cap of background work. The leader divides the cap, since it knows
//! which stores have work, and which chunks cannot wait.

use crate::control::REQUEST_TIMEOUT;
use crate::shard::ToShard;
use chunkserver_core::io::Input;
use common::StoreId;
use common::wire::caps::{CapReply, CapRequest};
use common::wire::client_master::{MasterReply, MasterRequest};
use common_net::{Masters, Unanswered, Wait};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc};

const ASK_EVERY: Duration = Duration::from_millis(500);

/// Asks for the store's part whenever `has_work` was notified, but not more often than `ASK_EVERY`.
pub(super) async fn follow(
    masters: &Masters,
    store: StoreId,
    has_work: &Notify,
    shard: mpsc::UnboundedSender<ToShard>,
) -> ! {
    let request = MasterRequest::Caps(CapRequest::BackgroundShare { store });
    loop {
        has_work.notified().await;
        let bytes_per_s = match masters.ask(&request, Wait::Short, Instant::now() + REQUEST_TIMEOUT).await {
            Ok(MasterReply::Caps(CapReply::BackgroundShare(share))) => share,
            // Masters of an earlier build have no caps.
            Ok(_) | Err(Unanswered::Refused(_)) => None,
            Err(Unanswered::Late { .. }) => continue,
        };
        // If the shard has ended, the store ends, too.
        let _ = shard.send(ToShard::Node(Input::BackgroundCap { bytes_per_s }));
        tokio::time::sleep(ASK_EVERY).await;
    }
}
