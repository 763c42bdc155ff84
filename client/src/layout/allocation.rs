//! Adds chunks and holes to files, also when disks are full. Deleted files stay in the trash for a day, but
//! the masters delete them earlier if space is needed, and writers wait for that. If nothing can be deleted,
//! the writer gets an error at once.

use super::Layouts;
use crate::chunk::NO_SPACE_PAUSE;
use crate::masters::unpack;
use crate::{CachedStat, Error, Result};
use client_core::Layout;
use common::limits::{CHUNK_BYTES_MAX, has_space};
use common::wire::client_master::{ChunkInfo, MasterReply, Mutation, Owner};
use common::wire::path::inode_path;
use common::{Code, FileId, Refusal};
use futures::future::BoxFuture;
use std::time::Instant;

pub(crate) const FILE_MODE: u32 = 0o644;
/// Minimum number of retries while no server is available. After a machine has paused for seconds, its stores
/// need a moment to renew their leases.
pub(crate) const NO_SERVER_RETRIES: u32 = 20;

/// Whether the cluster is full, or a quota is used up.
pub(crate) fn is_out_of_space(error: &Error) -> bool {
    matches!(error, Error::Refused(r) if matches!(r.code, Code::NoServers | Code::QuotaExceeded))
}

impl Layouts {
    /// Creates a file, and with `chunk` its first chunk, in one entry of the masters' log.
    pub async fn create(
        &self,
        path: &[u8],
        owner: Owner,
        exclusive: bool,
        chunk: bool,
    ) -> Result<CachedStat> {
        let path = path.into();
        let near = self.rack.clone();
        let create =
            Mutation::Create { path, mode: FILE_MODE, owner, exclusive, parents: false, chunk, near };
        CachedStat::of_reply(self.make_chunk(create, false).await?, "create")
    }

    /// Sends a mutation that adds a chunk. If no server has space, waits for the trash to be purged. If
    /// servers are down, retries until the deadline with `waits`, and otherwise only briefly.
    pub fn make_chunk(&self, mutation: Mutation, waits: bool) -> BoxFuture<'_, Result<MasterReply>> {
        Box::pin(async move {
            let deadline = self.masters.deadline();
            let mut for_leases = 0..NO_SERVER_RETRIES;
            loop {
                let refusal = match self.masters.mutate(mutation.clone()).await {
                    Err(Error::Refused(r)) if r.code == Code::NoServers => r,
                    done => return done,
                };
                self.wait_for_space(refusal, waits || for_leases.next().is_some(), deadline).await?;
            }
        })
    }

    /// Adds the chunk with this index to a file, or returns it if another client was faster. `declare` is the
    /// final length of the previous chunk.
    pub async fn add_chunk(
        &self,
        file: FileId,
        index: u32,
        declare: Option<u64>,
        waits: bool,
    ) -> Result<ChunkInfo> {
        let add = Mutation::AddChunk { file, index, declare, near: self.rack.clone() };
        unpack!(self.make_chunk(add, waits).await?, Chunk, "add a chunk")
    }

    /// Gives the hole at this offset a chunk.
    pub async fn fill_hole(&self, file: FileId, offset: u64, waits: bool) -> Result<()> {
        self.make_chunk(Mutation::FillHole { file, offset, near: self.rack.clone() }, waits).await.map(drop)
    }

    /// Atomically adds a hole from the end of a file to `offset`, and a chunk there. The last chunk must be
    /// sealed. Masters of earlier builds add only the hole. Returns the last chunk or hole that was added, or
    /// whatever another client has put at `offset`.
    pub async fn add_chunk_at(
        &self,
        file: FileId,
        layout: &Layout,
        offset: u64,
        waits: bool,
    ) -> Result<ChunkInfo> {
        match self.make_chunk(Mutation::FillHole { file, offset, near: self.rack.clone() }, waits).await {
            Err(Error::Refused(r)) if r.code == Code::BeyondEnd => self.extend(file, layout, offset).await,
            reply => unpack!(reply?, Chunk, "add a chunk behind a hole"),
        }
    }

    /// Size at which a new chunk is full. The masters reported it when the file was opened, but the remaining
    /// quota may have changed since then.
    pub async fn chunk_bytes(&self, file: FileId, index: u32, before: u64) -> u64 {
        if index == 0 && before == CHUNK_BYTES_MAX {
            // Save a request for small files, which are the majority.
            return before;
        }
        self.masters.attr(&inode_path(file)).await.map_or(before, |attr| attr.chunk_bytes)
    }

    /// Waits before a retry, after no server could take a new chunk. Fails if a retry is pointless.
    async fn wait_for_space(&self, refusal: Refusal, waits: bool, deadline: Instant) -> Result<()> {
        let stores = self.io.stores().await?;
        if stores.iter().any(|s| s.up && !has_space(s.capacity, s.used, CHUNK_BYTES_MAX)) {
            if !self.io.pause_for_space(deadline).await {
                return Err(Refusal::new(Code::DiskFull, "delete something, or add servers").into());
            }
        } else if waits && Instant::now() + NO_SPACE_PAUSE < deadline {
            tokio::time::sleep(NO_SPACE_PAUSE).await;
        } else {
            return Err(refusal.into());
        }
        Ok(())
    }

    /// Extends a file with zeros to `length`, preserving concurrent appends. `layout` must be shorter than
    /// `length`, and its last chunk sealed. Returns the file's last chunk or hole.
    pub async fn extend(&self, file: FileId, layout: &Layout, length: u64) -> Result<ChunkInfo> {
        let extended = match self.masters.mutate(Mutation::Extend { file, length }).await {
            // Fallback for old masters. `AddHole` never removes data either, but the file can become too long
            // if another client changes its length concurrently.
            Err(error) if error.is_unsupported() => {
                let index = layout.chunks().len() as u32;
                let length = length - layout.len();
                self.masters.mutate(Mutation::AddHole { file, index, length }).await
            }
            done => done,
        };
        unpack!(extended?, Chunk, "extend a file")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::fakes;
    use crate::{Client, Config};
    use common::wire::client_master::MasterRequest;
    use common::{ClusterId, PeerIdentity};
    use common_net::{Frame, Handler, Reply, ReplyFuture, serve};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicI32, Ordering};
    use tokio::net::TcpListener;

    /// A master that has no store for this many changes.
    struct Fake(AtomicI32);

    impl Handler for Fake {
        type State = ();

        fn connected(&self, _: &PeerIdentity) {}

        fn handle(&self, _: &mut (), frame: Frame) -> ReplyFuture {
            let reply = match common::wire::decode(&frame.body).unwrap() {
                MasterRequest::Mutate { .. } if self.0.fetch_sub(1, Ordering::Relaxed) > 0 => {
                    MasterReply::refused(Code::NoServers, "")
                }
                MasterRequest::Mutate { .. } => {
                    MasterReply::AttrAndChunk { attr: fakes::attr(0, 0, 1 << 26), chunk: None }
                }
                MasterRequest::Stores => MasterReply::Stores { version: 1, stores: vec![] },
                // The client asks for the addresses of other masters.
                _ => MasterReply::refused(Code::Unexpected, "there are no others"),
            };
            Box::pin(async { Reply::new(reply, vec![]) })
        }
    }

    #[tokio::test]
    async fn a_writer_waits_for_stores_that_get_new_leases_but_not_for_long() {
        for (refusals, expected) in [(3, Ok(())), (100, Err(Some(Code::NoServers)))] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let addr = listener.local_addr().unwrap().to_string();
            tokio::spawn(serve(listener, ClusterId(5), Arc::new(Fake(AtomicI32::new(refusals)))));
            let config = Config { cluster: Some(ClusterId(5)), ..Config::new(vec![addr]) };
            let client = Client::connect(config).await.unwrap();
            assert_eq!(client.appender(b"/f").await.map(drop).map_err(|error| error.code()), expected);
        }
    }
}
