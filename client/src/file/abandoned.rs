//! Deletes the data of uploads that got no name, because they failed or were interrupted.

use crate::Client;
use common::FileId;
use common::wire::path::inode_path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

/// How long `Client::close` waits for cancelled tasks to drop their `FileWriter`s.
const WRITERS_END_TIMEOUT: Duration = Duration::from_millis(300);
/// How long `Client::close` tries to delete failed uploads. The masters delete the rest after an hour.
const DELETION_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Uploads {
    /// Counts the live `FileWriter`s, each of which holds a clone.
    pub writers: Arc<()>,
    /// Whether the masters are known to accept `Mutation::BeginPut`.
    pub supports_begin_put: AtomicBool,
    deletions: Mutex<JoinSet<()>>,
}

impl Uploads {
    /// Runs a task in the background, for which `Client::close` waits.
    pub fn clean_up(&self, delete: impl Future<Output = ()> + Send + 'static) {
        let Ok(runtime) = Handle::try_current() else { return };
        let mut deletions = self.deletions.lock().expect("never poisoned");
        while deletions.try_join_next().is_some() {}
        deletions.spawn_on(delete, &runtime);
    }

    /// Waits until the data of failed uploads is deleted.
    pub async fn wait_for_deletions(&self) {
        let ended = async {
            while Arc::strong_count(&self.writers) > 1 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let _ = tokio::time::timeout(WRITERS_END_TIMEOUT, ended).await;
        let mut deletions = std::mem::take(&mut *self.deletions.lock().expect("never poisoned"));
        let deleted = async { while deletions.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(DELETION_TIMEOUT, deleted).await;
    }
}

impl Client {
    /// Deletes the data of an upload in the background, if the file has no name. No request that could name
    /// the file may be in flight.
    pub(crate) fn abandon_upload(&self, file: FileId) {
        let client = self.clone();
        self.inner.uploads.clean_up(async move {
            let path = inode_path(file);
            let deleted = match client.lookup(&path).await {
                Ok(attr) if attr.links > 0 => return,
                Ok(_) => client.truncate(&path, 0).await.map(drop),
                Err(error) => Err(error),
            };
            if let Err(error) = deleted {
                tracing::warn!(%file, %error, "cannot delete the data of a failed upload; the masters do it within an hour");
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;
    use crate::support::fakes;
    use common::wire::client_master::{Attr, MasterReply, MasterRequest, Mutation};
    use common::{ClusterId, Code, PeerIdentity};
    use common_net::{Frame, Handler, Reply, ReplyFuture, serve};
    use std::collections::VecDeque;
    use std::sync::atomic::{AtomicU32, Ordering};
    use tokio::net::TcpListener;

    /// A master that refuses `Publish` with these codes.
    struct Fake {
        refusals: Mutex<VecDeque<Code>>,
        emptied: AtomicU32,
    }

    impl Handler for Fake {
        type State = ();

        fn connected(&self, _: &PeerIdentity) {}

        fn handle(&self, _: &mut (), frame: Frame) -> ReplyFuture {
            let attr = Attr { links: 0, ..fakes::attr(0, 0, 1 << 26) };
            let reply = match common::wire::decode(&frame.body).unwrap() {
                MasterRequest::Mutate { mutation: Mutation::Publish { .. }, .. } => {
                    let refusal = self.refusals.lock().unwrap().pop_front().expect("a code for each attempt");
                    MasterReply::refused(refusal, "as instructed")
                }
                MasterRequest::Mutate { mutation, .. }
                    if matches!(mutation.unconditional(), Mutation::Empty { .. }) =>
                {
                    self.emptied.fetch_add(1, Ordering::Relaxed);
                    MasterReply::AttrAndChunk { attr, chunk: None }
                }
                MasterRequest::Stat { .. } => MasterReply::Attr(attr),
                MasterRequest::Mutate { .. } | MasterRequest::Lookup { .. } => {
                    MasterReply::AttrAndChunk { attr, chunk: None }
                }
                MasterRequest::Time => MasterReply::refused(Code::BadBody, "it knows no deadlines"),
                MasterRequest::Stores => MasterReply::Stores { version: 1, stores: vec![] },
                // The client asks for the addresses of other masters.
                _ => MasterReply::refused(Code::Unexpected, "there are no others"),
            };

            Box::pin(async { Reply::new(reply, vec![]) })
        }
    }

    /// How often the data of an upload is deleted that the masters have refused to name.
    async fn deletions(refusals: &[Code]) -> u32 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let refusals = Mutex::new(refusals.iter().copied().collect());
        let fake = Arc::new(Fake { refusals, emptied: AtomicU32::new(0) });
        tokio::spawn(serve(listener, ClusterId(5), fake.clone()));
        let config = Config { cluster: Some(ClusterId(5)), ..Config::new(vec![addr]) };
        let client = Client::connect(config).await.unwrap();
        let refused = client.put(b"/f").finish(0o644, 0, false).await.unwrap_err();
        assert_eq!(refused.code(), Some(Code::QuotaExceeded));
        client.inner.uploads.wait_for_deletions().await;
        fake.emptied.load(Ordering::Relaxed)
    }

    #[tokio::test]
    async fn no_data_is_deleted_while_a_late_request_can_name_it() {
        assert_eq!(deletions(&[Code::QuotaExceeded]).await, 1);
        assert_eq!(deletions(&[Code::NotLeader, Code::QuotaExceeded]).await, 0);
    }
}
