//! Lets a client take over from a client whose process has ended.

use crate::chunk::ChunkIo;
use crate::chunk::writer_ids::random_writer_ids;
use crate::masters::Masters;
use crate::{Client, Result};
use common::fence::WriterIds;
use common::wire::client_master::{MasterRequest, Mutation};
use common::{ClientId, Code, RequestId};
use std::sync::Arc;

/// A request number higher than any that a client really uses.
const FENCE_REQUEST_NUMBER: u64 = 1 << 62;

/// The ids under which a client acts, and the fences for those of its predecessor.
#[derive(Clone, Copy)]
pub struct Succession<'a> {
    pub(super) masters: &'a Arc<Masters>,
    pub(super) io: &'a ChunkIo,
}

impl Client {
    #[doc(hidden)]
    pub fn succession(&self) -> Succession<'_> {
        Succession { masters: &self.inner.masters, io: &self.inner.io }
    }
}

impl Succession<'_> {
    /// Calls `watcher` with the client id for metadata changes: now, and before each new id is used.
    pub fn watch_id(self, watcher: impl Fn(ClientId) + Send + Sync + 'static) {
        self.masters.watch_client_id(Box::new(watcher));
    }

    /// Writes to stores under `ids` from now on, or under fresh ids. `watcher` is called with each set of ids
    /// before any write uses it, and returns a guard that is dropped after the last such write.
    pub fn write_under<T: Send + Sync + 'static>(
        self,
        ids: Option<WriterIds>,
        watcher: impl Fn(WriterIds) -> T + Send + Sync + 'static,
    ) {
        self.io.writer().watch(Box::new(move |ids| Box::new(watcher(ids))));
        self.io.writer().switch_to(ids.unwrap_or_else(random_writer_ids));
    }

    /// Makes the stores refuse each write of an ended client that is still on its way to them. Masters of
    /// earlier builds cannot do that.
    pub async fn fence_writes(self, ended: WriterIds) -> Result<()> {
        match self.masters.mutate(Mutation::Fence { last: ended.fence() }).await {
            Err(error) if error.is_unsupported() => Ok(()),
            // The stores take no writes of a client that may only read.
            Err(error) if error.code() == Some(Code::NoRight) => Ok(()),
            fenced => fenced.map(drop),
        }
    }

    /// Makes the masters refuse each change of an ended client that is still on its way to them.
    pub async fn fence(self, ended: ClientId) -> Result<()> {
        // A mutation under the ended client's id declares all lower request numbers answered. `EndLocks`
        // suits: it has no effect, since lock holders have other ids, and it needs no write permission.
        let skip_to = |seq| {
            let request = RequestId { client: ended, seq };
            let mutation = Mutation::EndLocks { holder: ended };
            self.masters.ask(MasterRequest::Mutate { request, lowest: seq, mutation })
        };
        match skip_to(FENCE_REQUEST_NUMBER).await {
            // The masters do not know the client, and would accept its first request as that of a new client.
            // So use up that number first.
            Err(error) if error.code() == Some(Code::Forgotten) => {
                skip_to(1).await?;
                skip_to(FENCE_REQUEST_NUMBER).await.map(drop)
            }
            fenced => fenced.map(drop),
        }
    }
}
