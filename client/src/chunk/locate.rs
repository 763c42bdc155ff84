//! Decides whether a range can be read from the disk of a store on this host, and asks the store where it is.
//! `direct_read` remembers the answers and reads the files.

use super::ChunkIo;
use crate::chunk::connections::ConnClass;
use crate::chunk::control::STAT_TIMEOUT;
use crate::chunk::direct_read::disk::LocalDisk;
use crate::chunk::direct_read::{LocalRead, LocatedRange, Uncached};
use bytes::Bytes;
use client_core::{ChunkRange, Layout};
use common::limits::LOCATED_BYTES_MAX;
use common::wire::ChunkConfig;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::local::FileTicket;
use common::{ChunkHandle, Code, StoreId};
use common_net::Buffer;
use std::sync::Arc;
use std::time::Duration;

/// How long a read waits for a location, for which a store may need its disk. A later answer serves later reads.
const LOCATION_WAIT_MAX: Duration = Duration::from_millis(100);

impl ChunkIo {
    /// Reads a range from the disks of stores on this host, on the calling thread: all of it, or nothing. This
    /// thread cannot wait for a cap, so under one it reads nothing.
    pub fn read_spans_directly(
        &self,
        layout: &Layout,
        offset: u64,
        out: &mut [u8],
        uncached: Uncached,
    ) -> LocalRead {
        if layout.snapshot() != 0 || !self.may_read_directly() || !self.caps.are_bytes_free() {
            return LocalRead::Not;
        }
        let len = out.len();
        let mut rest = out;
        for span in layout.spans(offset, len as u64, u64::MAX) {
            let (part, later) = rest.split_at_mut(span.len as usize);
            rest = later;
            match layout.chunks()[span.chunk].config.handle {
                ChunkHandle::HOLE => part.fill(0),
                handle => match self.local_stores.read(handle, span.offset, part, uncached) {
                    LocalRead::Read(_) => self.masters.counts().add_read(span.len),
                    missed => return missed,
                },
            }
        }
        LocalRead::Read(len)
    }

    /// The local disk that has the first data of a range, if that is located.
    pub fn local_disk(&self, layout: &Layout, offset: u64, len: u64) -> Option<Arc<LocalDisk>> {
        let disk = |span: ChunkRange| {
            self.local_stores.disk_at(layout.chunks()[span.chunk].config.handle, span.offset)
        };
        layout.spans(offset, len, u64::MAX).into_iter().find_map(disk)
    }

    /// Whether a range of a file can be read from local disks. Requests any missing disk locations.
    pub async fn locate_file_range(self: &Arc<Self>, layout: &Layout, offset: u64, len: u64) -> bool {
        if layout.snapshot() != 0 || !self.may_read_directly() {
            return false;
        }
        for span in layout.spans(offset, len, u64::MAX) {
            let config = &layout.chunks()[span.chunk].config;
            if config.handle == ChunkHandle::HOLE {
                continue;
            }
            let newer = self.configs.newest().for_read(config, 0, span.offset + span.len);
            let config = newer.as_ref().unwrap_or(config);
            let order = self.read_order(config, span.offset, span.len as u32, 0);
            if !self.locate_chunk_range(config, &order, span.offset, span.len as u32).await {
                return false;
            }
        }
        true
    }

    /// Whether the client may read from the disks of stores on this host. Their files contain the data of all
    /// clients, so stores refuse that to a client that is limited to a directory.
    pub(super) fn may_read_directly(&self) -> bool {
        self.config.reads_here && !self.masters.capabilities().are_needed()
    }

    /// Whether a range of a chunk can be read from a local disk. Requests its location if necessary.
    async fn locate_chunk_range(
        self: &Arc<Self>,
        config: &ChunkConfig,
        order: &[StoreId],
        offset: u64,
        len: u32,
    ) -> bool {
        let handle = config.handle;
        let local = &self.local_stores;
        let len = len as usize;
        if local.is_located(handle, offset, len) {
            return true;
        }
        // Stores do not locate strips.
        if config.code().is_some() || local.are_all_remote(order) {
            return false;
        }
        let Some(from) = local.offset_to_locate(handle, offset, len) else { return false };

        // One task locates a range while other tasks wait for its lock. So spawn that task: a stream whose
        // reader pauses would otherwise keep the lock.
        let io = self.clone();
        let config = config.clone();
        let order = order.to_vec();
        let asked = tokio::spawn(async move {
            let local = &io.local_stores;
            let _turn = local.locate_lock(handle, from).lock().await;
            if !local.is_located(handle, offset, len)
                && let Some(from) = local.offset_to_locate(handle, offset, len)
            {
                io.locate(&config, &order, from).await;
            }
        });
        tokio::time::timeout(LOCATION_WAIT_MAX, asked).await.is_ok() && local.is_located(handle, offset, len)
    }

    /// Reads a range from the disk of a local store; `None` unless that works for the whole range, and as soon as
    /// the disk stalls.
    pub(super) async fn read_directly(
        self: &Arc<Self>,
        config: &ChunkConfig,
        order: &[StoreId],
        offset: u64,
        len: u32,
    ) -> Option<Bytes> {
        if !self.locate_chunk_range(config, order, offset, len).await {
            return None;
        }
        let handle = config.handle;
        let local = self.local_stores.clone();
        // The read may have to wait for the disk.
        let read = move || {
            let mut out = Buffer::new(len as usize);
            let read = local.read(handle, offset, &mut out, Uncached::Wait);
            matches!(read, LocalRead::Read(_)).then(|| out.into())
        };
        self.local_stores.disk_at(handle, offset)?.run(read).await
    }

    /// Requests and caches the disk location of the range at `from`, from the first local store in `order`.
    async fn locate(&self, config: &ChunkConfig, order: &[StoreId], from: u32) {
        let located = async {
            let handle = config.handle;
            let cluster = self.masters.cluster();
            let order = order.to_vec();
            let local = self.local_stores.clone();
            let is_secured = self.config.credentials.get().is_some();
            let connected = local.first_if_connected(&order);

            // Connecting to the store's local socket may block.
            let search = move || {
                if is_secured {
                    Some((local.first_listening(cluster, &order)?, None))
                } else {
                    local.first_local_store(cluster, &order).map(|store| (store.id, Some(store)))
                }
            };
            let (id, store) = match connected {
                Some(store) => (store.id, Some(store)),
                None => common_net::task::spawn_blocking(search).await.ok()??,
            };

            let conn = self.conn(id, ConnClass::Control).await.ok()?;
            if is_secured && !conn.is_near() {
                // The store is remote, so some other process listens under its local socket name.
                self.local_stores.mark_remote(id);
                return None;
            }

            let len = LOCATED_BYTES_MAX - from % LOCATED_BYTES_MAX;
            let msg = ClientChunk::Locate { handle, offset: from.into(), len };
            let Ok((reply, frame)) = conn.call(&msg, config.epoch.0, vec![], STAT_TIMEOUT).await else {
                // Otherwise the reads of each further range would wait for this store, too.
                self.local_stores.mark_remote(id);
                return None;
            };

            // Other refusals concern only this range, or this moment.
            if matches!(&reply, ClientChunkReply::Refused(refusal) if refusal.code == Code::Unexpected) {
                self.local_stores.on_direct_reads_refused(id);
            }
            let ClientChunkReply::Located { session, token, len, places } = reply else { return None };

            let store = match store {
                Some(store) => store,
                None => {
                    let ticket = FileTicket::new(frame.payload[..].try_into().ok()?);
                    let local = self.local_stores.clone();
                    let connect = move || local.store(cluster, id, Some(ticket));
                    common_net::task::spawn_blocking(connect).await.ok()??
                }
            };
            let window = LocatedRange {
                store,
                handle,
                session,
                validity_token: token,
                from,
                len,
                segment_ranges: places,
            };
            window.is_well_formed().then_some(window)
        };

        match located.await {
            Some(window) => self.local_stores.add_range(window),
            None => self.local_stores.back_off(config.handle, from),
        }
    }

    pub fn bytes_read_directly(&self) -> u64 {
        self.local_stores.bytes()
    }
}
