//! Inspects chunks and their replicas.

use super::Admin;
use crate::chunk::control::ReplicaView;
use crate::chunk::read::ReadFailure;
use crate::masters::unpack;
use crate::{Error, Result};
use common::wire::client_chunk::ClientChunk;
use common::wire::client_master::{ChunkReport, Health, MasterReply, MasterRequest, RepairItem};
use common::wire::{ChunkConfig, Late};
use common::{ChunkHandle, Code, StoreId};

impl Admin<'_> {
    /// Under-replicated chunks, ordered by ascending number of live replicas, and their total number.
    pub async fn repairs(self) -> Result<(Vec<RepairItem>, u64)> {
        match self.client.ask(MasterRequest::Repairs).await? {
            MasterReply::Repairs { items, count } => Ok((items, count)),
            _ => Err(Error::Unexpected("repairs")),
        }
    }

    /// Counts chunks by their number of live replicas. Needs masters with `Feature::Health`.
    pub async fn health(self) -> Result<Health> {
        unpack!(self.client.ask(MasterRequest::Health).await?, Health, "health")
    }

    /// Everything that the leader knows of a chunk.
    pub async fn explain(self, handle: ChunkHandle) -> Result<ChunkReport> {
        unpack!(self.client.ask(MasterRequest::Explain { handle }).await?, Explained, "explain")
    }

    /// The configuration of a chunk.
    #[doc(hidden)]
    pub async fn config(self, handle: ChunkHandle) -> Result<ChunkConfig> {
        self.client.inner.io.chunk_config(handle).await
    }

    /// The state of a chunk at one of its replicas.
    #[doc(hidden)]
    pub async fn replica(self, config: &ChunkConfig, store: StoreId) -> Result<ReplicaView> {
        let view = self.client.inner.io.stat_replica(config, store).await;
        let what = || format!("{} on {store}", config.handle);
        view.map_err(|failure| Error::Unreadable { what: what(), last: failure.reason })
    }

    /// Reads a range of a chunk from the disk of one replica: at most `PIECE_BYTES_MAX`, or less if the chunk
    /// ends before. The data is verified. `Code::Corrupt` means that the replica is damaged.
    #[doc(hidden)]
    pub async fn read_replica(
        self,
        config: &ChunkConfig,
        store: StoreId,
        offset: u64,
        len: u32,
    ) -> Result<Vec<bytes::Bytes>> {
        let msg =
            ClientChunk::Read { handle: config.handle, offset, len, stale: false, from_disk: Late(true) };
        self.client.inner.io.caps().pay_bytes(len.into()).await;
        let read = self.client.inner.io.request_data(config, store, msg, len).await;
        read.map_err(|failure| read_error(config.handle, store, failure))
    }

    /// Reads whole blocks of the strip that a store has of a coded chunk: at most `PIECE_BYTES_MAX`. The data
    /// is verified, and never decoded. `Code::Corrupt` means that the strip is damaged or missing.
    #[doc(hidden)]
    pub async fn read_strip(
        self,
        config: &ChunkConfig,
        store: StoreId,
        offset: u64,
        len: u32,
    ) -> Result<Vec<bytes::Bytes>> {
        let msg = ClientChunk::ReadStrip { handle: config.handle, offset, len, from_disk: Late(true) };
        self.client.inner.io.caps().pay_bytes(len.into()).await;
        let read = self.client.inner.io.request_data(config, store, msg, len).await;
        read.map_err(|failure| read_error(config.handle, store, failure))
    }

    /// Reports a replica that differs from the others. The masters remove it and add a new one.
    #[doc(hidden)]
    pub async fn condemn(self, handle: ChunkHandle, epoch: common::Epoch, store: StoreId) -> Result<()> {
        self.client.ask(MasterRequest::Condemn { handle, epoch, store }).await.map(drop)
    }
}

fn read_error(handle: ChunkHandle, store: StoreId, failure: ReadFailure) -> Error {
    let what = format!("{handle} on {store}");
    match failure.code {
        Some(Code::Corrupt) => common::Refusal::new(Code::Corrupt, what).into(),
        _ => Error::Unreadable { what, last: failure.why },
    }
}
