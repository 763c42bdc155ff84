//! Sets and lists caps, and lets a gateway obey those of its S3 keys.

use super::Admin;
use crate::support::error::{if_supported, needs_upgrade};
use crate::{Error, Result};
use common::ClientNumber;
use common::wire::caps::{Account, Cap, CapItem, CapReply, CapRequest, Capped, Meter};
use common::wire::client_master::{MasterReply, MasterRequest};

impl Admin<'_> {
    /// Replaces the cap of a client, of an S3 key, or of background work. [`Cap::NONE`] removes it.
    ///
    /// # Errors
    /// The cap is too low, there is no such client, or not all masters know caps yet.
    pub async fn set_cap(self, of: Capped, cap: Cap) -> Result<()> {
        let reply = if_supported(self.client.ask(MasterRequest::Caps(CapRequest::Set { of, cap })).await)?;
        let why = "not all masters know caps yet; finish their upgrade, which `cairn admin status` shows";
        reply.map(drop).ok_or_else(|| needs_upgrade(why))
    }

    /// All caps of the cluster.
    pub async fn caps(self) -> Result<Vec<CapItem>> {
        match if_supported(self.client.ask(MasterRequest::Caps(CapRequest::List)).await)? {
            Some(MasterReply::Caps(CapReply::List(items))) => Ok(items),
            Some(_) => Err(Error::Unexpected("list the caps")),
            None => Ok(vec![]),
        }
    }

    /// For a gateway: waits until the cap of an S3 key allows this many bytes or requests.
    #[doc(hidden)]
    pub async fn pay_for_s3_key(self, key: ClientNumber, meter: Meter, amount: u64) {
        self.client.inner.io.caps().pay(Account { s3_key: Some(key), meter }, amount).await;
    }
}
