//! Requests to stores. `ChunkIo` owns the connections, chooses replicas, repeats requests under the same
//! number, and verifies checksums. It may import `masters`, and knows neither names nor `Client`.
//!
//! The time limits in this folder are those for a local network. They grow with the round trip to the store,
//! which includes the delay of a slow link.

mod batch_buffer;
mod batches;
pub(crate) mod caps;
mod configs;
pub(crate) mod connections;
pub(crate) mod control;
mod degraded;
pub(crate) mod direct_read;
pub(crate) mod early_read;
mod failover;
pub(crate) mod locate;
mod open_writes;
mod push;
pub(crate) mod read;
mod read_window;
mod segment_files;
pub(crate) mod stream_memory;
mod windows;
pub(crate) mod write;
pub(crate) mod writer_ids;

use crate::masters::call_ticket::Suspension;
use crate::masters::store_table::StoreTableCopy;
use crate::masters::{Masters, unpack};
use crate::{Config, Result};
use caps::Caps;
use client_core::replica_choice::RunChoices;
use client_core::{HedgeBudget, HedgeDelay, RetryAction, SpareWindow, retry_action};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply, LimitedRequest};
use common::wire::client_master::MasterRequest;
use common::wire::{ChunkConfig, StoreInfo};
use common::{ChunkHandle, Code, Refusal, StoreId};
use common_net::{Awaited, Conn, NetError, Patience, Payload};
use configs::SharedConfigs;
use connections::{ConnClass, StoreConns};
use degraded::DegradedReads;
use direct_read::LocalStores;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use stream_memory::StreamMemory;
use windows::StoreWindows;
use writer_ids::WriterIdentity;

/// Time limit for asking the masters whether a store has another address.
const ADDRESS_LOOKUP_TIMEOUT: Duration = Duration::from_millis(100);
/// A transfer fails if the store has it, and for this time answers only others. The limit is long, since the
/// answer can be queued behind their data.
const PASSED_OVER_MAX: Duration = Duration::from_secs(10);
/// Pause between retries while no server is available or has free space.
pub(crate) const NO_SPACE_PAUSE: Duration = Duration::from_millis(100);

pub(crate) struct FailedAttempt {
    pub reason: String,
    /// The refusal, if a server has answered.
    pub refusal: Option<Refusal>,
    pub retry: RetryAction,
    pub contact: Contact,
}

/// What a failed request says about its store, and so what the client does about a primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contact {
    Answered,
    /// The client has no address for the store, or the server there is not the expected one. The store may be dead
    /// and have lost its port, so the client reports it. But the client's addresses or certificate authorities may
    /// be outdated instead, so it suggests no other primary.
    Unrecognized,
    /// The store could not be reached, or serves no requests. The client reports it, and may suggest another primary.
    Unreachable,
}

pub(crate) type Attempt<T> = std::result::Result<T, FailedAttempt>;

impl FailedAttempt {
    fn new(last: impl ToString, next: RetryAction) -> FailedAttempt {
        FailedAttempt { reason: last.to_string(), refusal: None, retry: next, contact: Contact::Answered }
    }

    fn refused(refusal: Refusal) -> FailedAttempt {
        let next = if refusal.code == Code::NoSuchStore {
            RetryAction::RefreshConfig
        } else {
            retry_action(refusal.code)
        };
        let contact = match refusal.code {
            // A store without a lease serves nothing.
            Code::NotInSession => Contact::Unreachable,
            Code::NoSuchStore => Contact::Unrecognized,
            _ => Contact::Answered,
        };
        FailedAttempt { reason: refusal.to_string(), refusal: Some(refusal), retry: next, contact }
    }
}

impl From<NetError> for FailedAttempt {
    fn from(error: NetError) -> FailedAttempt {
        match error {
            NetError::Refused { refusal, .. } => FailedAttempt::refused(refusal),
            other => FailedAttempt {
                contact: Contact::Unreachable,
                ..FailedAttempt::new(other, RetryAction::RefreshConfig)
            },
        }
    }
}

/// Requests to stores that were made more than once, since the client was started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepeatedRequests {
    /// Reads and writes that were repeated after a failure.
    pub retries: u64,
    /// Reads that were sent to another replica because the first one was slow.
    pub hedged_reads: u64,
}

type BeforeSending = dyn Fn() -> Option<Suspension> + Send + Sync;

/// Sends requests to stores. Holds the connections and the latency estimates.
pub(crate) struct ChunkIo {
    config: Arc<Config>,
    masters: Arc<Masters>,
    caps: Arc<Caps>,
    conns: Arc<StoreConns>,
    store_table: StoreTableCopy,
    configs: SharedConfigs,
    degraded: DegradedReads,
    stream_memory: StreamMemory,
    spare_window: Mutex<SpareWindow>,
    writer: WriterIdentity,
    runs: Mutex<RunChoices>,
    hedge_delay: Mutex<HedgeDelay>,
    hedge_budget: Mutex<HedgeBudget>,
    retries: AtomicU64,
    hedged_reads: AtomicU64,
    windows: StoreWindows,
    local_stores: Arc<LocalStores>,
    /// The callback of `Client::look_before_sending`.
    before_sending: OnceLock<Box<BeforeSending>>,
}

impl ChunkIo {
    pub fn new(config: Arc<Config>, masters: Arc<Masters>) -> ChunkIo {
        let introduction = masters.introduction().clone();
        let certificate = masters.certificate().clone();
        ChunkIo {
            caps: Arc::new(Caps::new(masters.clone())),
            conns: Arc::new(StoreConns::new(introduction, certificate, masters.group().distances().clone())),
            store_table: StoreTableCopy::default(),
            configs: SharedConfigs::default(),
            degraded: DegradedReads::default(),
            config,
            masters,
            stream_memory: StreamMemory::default(),
            spare_window: Mutex::default(),
            writer: WriterIdentity::new(),
            runs: Mutex::default(),
            hedge_delay: Mutex::default(),
            hedge_budget: Mutex::default(),
            retries: AtomicU64::new(0),
            hedged_reads: AtomicU64::new(0),
            windows: StoreWindows::default(),
            local_stores: Arc::default(),
            before_sending: OnceLock::new(),
        }
    }

    pub fn repeated_requests(&self) -> RepeatedRequests {
        let [retries, hedged_reads] = [&self.retries, &self.hedged_reads].map(|n| n.load(Ordering::Relaxed));
        RepeatedRequests { retries, hedged_reads }
    }

    /// The ids under which this client writes.
    pub fn writer(&self) -> &WriterIdentity {
        &self.writer
    }

    pub fn caps(&self) -> &Arc<Caps> {
        &self.caps
    }

    pub fn conns(&self) -> &StoreConns {
        &self.conns
    }

    pub fn stream_memory(&self) -> &StreamMemory {
        &self.stream_memory
    }

    pub fn set_before_sending(&self, callback: Box<BeforeSending>) {
        let _ = self.before_sending.set(callback);
    }

    /// Asks the masters for all stores, and remembers their addresses.
    pub async fn stores(&self) -> Result<Vec<StoreInfo>> {
        self.store_table.fetch(&self.masters, |stores| self.on_store_table(stores)).await
    }

    /// Asks the masters which stores have come, gone or moved.
    async fn refresh_addresses(&self) -> Result<()> {
        self.store_table.refresh(&self.masters, |stores| self.on_store_table(stores)).await
    }

    fn on_store_table(&self, stores: &[StoreInfo]) {
        self.conns.set_stores(stores);
        self.degraded.on_store_table(stores);
    }

    pub async fn chunk_config(&self, handle: ChunkHandle) -> Result<ChunkConfig> {
        unpack!(self.masters.ask(MasterRequest::Config { handle, snapshot: 0 }).await?, Config, "config")
    }

    pub async fn conn(&self, store: StoreId, class: ConnClass) -> std::result::Result<Conn, NetError> {
        let mut may_have_moved = self.conns.may_have_moved(store, class);
        loop {
            if may_have_moved {
                // Without an answer of the masters, the known address is tried.
                self.masters.within(ADDRESS_LOOKUP_TIMEOUT, self.refresh_addresses()).boxed().await;
            }
            let conn = self.conns.connection(self.masters.cluster(), store, class).await;
            let has_other_store =
                matches!(&conn, Err(NetError::Refused { refusal, .. }) if refusal.code == Code::NoSuchStore);
            if may_have_moved || !has_other_store || !self.conns.begin_address_lookup(store) {
                return conn;
            }
            may_have_moved = true;
        }
    }

    /// Opens a connection that a request will soon need. After a failure, that request tries again.
    fn connect_early(&self, store: StoreId, class: ConnClass) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Err(error) = self.conn(store, class).await {
                tracing::debug!(%store, %error, "cannot connect in advance");
            }
        })
    }

    fn own_rack_first(&self, mut stores: Vec<StoreId>) -> Vec<StoreId> {
        let rack = &self.config.rack;
        if !rack.is_empty() {
            stores.sort_by_key(|s| self.conns.rack(*s).as_ref() != Some(rack));
        }
        stores
    }

    /// Sends a request about a chunk to one of its stores, with the capability for it if there is one.
    async fn send_to_store(
        &self,
        conn: &Conn,
        config: &ChunkConfig,
        store: StoreId,
        request: ClientChunk,
        payload: Payload,
    ) -> std::result::Result<Awaited, NetError> {
        let epoch = config.epoch.0;
        self.masters.counts().add_to_store(&request);
        match self.masters.capabilities().get(config.handle, store) {
            Some(capability) => {
                let request = LimitedRequest { capability, request };
                conn.send_awaited(&request, epoch, payload).await
            }
            None => conn.send_awaited(&request, epoch, payload).await,
        }
    }

    /// Sends a request on the connection for small messages, and waits for the answer, until there has been no
    /// progress for `limit`.
    async fn call_store(
        &self,
        config: &ChunkConfig,
        store: StoreId,
        request: ClientChunk,
        payload: Payload,
        limit: Duration,
    ) -> Attempt<ClientChunkReply> {
        let conn = self.conn(store, ConnClass::Control).await?;
        let answer = self.send_to_store(&conn, config, store, request, payload).await?;
        Ok(conn.answer_while_moving(answer, Patience { quiet: limit, most: limit }).await?.0)
    }

    /// Whether the masters expect to free space on full disks by purging deleted files.
    pub async fn expects_free_space(&self) -> bool {
        self.masters.ask(MasterRequest::SpaceExpected).await.is_ok()
    }

    /// Pauses briefly and returns `true` if the masters expect space to become free.
    pub async fn pause_for_space(&self, deadline: Instant) -> bool {
        // Masters that do not support the request do not free space either.
        let comes = Instant::now() + NO_SPACE_PAUSE < deadline && self.expects_free_space().await;
        if comes {
            tokio::time::sleep(NO_SPACE_PAUSE).await;
        }
        comes
    }

    /// Waits while it is unknown whether the client has its locks.
    pub async fn wait_for_locks(&self) -> Result<()> {
        while let Some(suspension) = self.before_sending.get().and_then(|look| look()) {
            suspension.await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
