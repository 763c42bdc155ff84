//! Streams a range of a file, and decodes the whole coded chunks in it that lack a store. The stores serve all
//! other chunks, and the rest of a chunk after any trouble. `client_core::degraded` decides what is read.

use super::ChunkIo;
use super::connections::{ConnClass, is_far};
use super::read::ReadFailure;
use crate::Result;
use crate::support::boot_time::boot_time;
use crate::support::inline_start::detached;
use crate::support::user::{current_user, for_user};
use bytes::Bytes;
use client_core::degraded::{DecodingPlan, DegradedChunk, MissingStores, StripRequest, WrongLength};
use client_core::{ChunkRange, Layout, strip_choice};
use common::limits::PIECE_BYTES_MAX;
use common::wire::{ChunkConfig, StoreInfo};
use common::{Code, StoreId};
use common_net::Buffer;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, Stream, StreamExt, stream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout;

/// The total length of the chunks that a client decodes at a time, which bounds the memory for them.
const DECODING_BYTES_MAX: usize = 256 * 1024 * 1024;
/// If a store sends nothing for this long beyond the delay of hedged reads, the stores take over.
const STALL_TIMEOUT: Duration = Duration::from_millis(250);
const ROW_BYTES: u32 = PIECE_BYTES_MAX as u32;

/// What the streams of a client share for decoding.
pub(crate) struct DegradedReads {
    missing: Mutex<MissingStores>,
    memory: Arc<Semaphore>,
    delivered_bytes: AtomicU64,
}

impl Default for DegradedReads {
    fn default() -> DegradedReads {
        DegradedReads {
            missing: Mutex::default(),
            memory: Arc::new(Semaphore::new(DECODING_BYTES_MAX)),
            delivered_bytes: AtomicU64::new(0),
        }
    }
}

impl DegradedReads {
    fn missing(&self) -> MutexGuard<'_, MissingStores> {
        self.missing.lock().expect("never poisoned")
    }

    pub fn on_store_table(&self, stores: &[StoreInfo]) {
        self.missing().on_store_table(stores.iter().map(|info| (info.store, info.up)));
    }

    /// Records which store has answered a read. If another one has the strip, that one is missing.
    pub fn on_read(&self, config: &ChunkConfig, offset: u64, len: u32, answered: StoreId) {
        if let Some(position) = strip_choice::position_of(config, offset, len) {
            let mut missing = self.missing();
            if config.members[position] != answered {
                missing.on_missed(config.members[position]);
            }
            missing.on_answer(answered);
        }
    }
}

/// Why a stream leaves the rest of a chunk to the stores.
struct Trouble {
    store: StoreId,
    failure: ReadFailure,
}

type Step<T> = std::result::Result<T, Trouble>;

impl Trouble {
    fn without_refusal(store: StoreId, why: impl ToString) -> Trouble {
        Trouble { store, failure: ReadFailure { code: None, why: why.to_string() } }
    }
}

/// A chunk that its stream will decode next.
struct PlannedChunk {
    /// Index of the chunk in the file.
    index: usize,
    plan: DecodingPlan,
    memory: OwnedSemaphorePermit,
}

/// A chunk that its stream is decoding.
struct Decoding {
    /// Index of the chunk in the file.
    index: usize,
    chunk: DegradedChunk<Buffer>,
    in_flight: FuturesUnordered<BoxFuture<'static, Step<StripAnswer>>>,
    _memory: OwnedSemaphorePermit,
}

struct StripAnswer {
    number: usize,
    store: StoreId,
    data: Bytes,
}

impl Decoding {
    /// The next bytes of the chunk, or `None` at its end.
    async fn next_data(&mut self, io: &Arc<ChunkIo>) -> Step<Option<Bytes>> {
        while !self.chunk.is_complete() {
            if let Some(data) = self.chunk.take_data() {
                io.masters.counts().add_read(data.len() as u64);
                io.degraded.delivered_bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
                return Ok(Some(data));
            }
            while let Some(request) = self.chunk.next_request() {
                self.in_flight
                    .push(detached(io.clone().read_strip(self.chunk.config().clone(), request)).boxed());
            }

            let awaited = self.chunk.awaited_store();
            let answer = timeout(io.stall_timeout(), self.in_flight.next()).await;
            if answer.is_err() && io.conns.has_received(awaited, ConnClass::Bulk, io.stall_timeout()) {
                continue;
            }
            let answer = answer.map_err(|late| Trouble::without_refusal(awaited, late))?;
            let StripAnswer { number, store, data } = answer.expect("what is not there yet is requested")?;
            let added = self.chunk.on_data(number, data, Buffer::new);
            added.map_err(|WrongLength| Trouble::without_refusal(store, "its answer has a wrong length"))?;
        }
        tracing::debug!(handle = %self.chunk.config().handle, "the client has decoded a chunk");
        Ok(None)
    }
}

enum Stage {
    /// The stores serve `parts`. If these end before the range does, `next` has the chunk that follows.
    Stores {
        parts: BoxStream<'static, Result<Vec<Bytes>>>,
        next: oneshot::Receiver<PlannedChunk>,
    },
    Client(Box<Decoding>),
}

/// What stays the same during a stream.
#[derive(Clone)]
struct StreamedRange {
    io: Arc<ChunkIo>,
    layout: Arc<Layout>,
    /// The offset in the file behind the range.
    end: u64,
}

impl StreamedRange {
    /// Returns the next data, and the stage that follows it.
    async fn advance(&self, mut stage: Stage) -> Option<(Result<Vec<Bytes>>, Stage)> {
        loop {
            stage = match stage {
                Stage::Stores { mut parts, mut next } => {
                    let read = parts.next().await;
                    if let Some(read) = read {
                        return Some((read, Stage::Stores { parts, next }));
                    }
                    let planned = next.try_recv().ok()?;
                    self.begin_decoding(planned).boxed().await
                }
                Stage::Client(mut decoding) => {
                    let step = decoding.next_data(&self.io).await;
                    if let Some(data) = self.unless_trouble(decoding.index, step) {
                        self.io.caps.pay_bytes(data.len() as u64).await;
                        return Some((Ok(vec![data]), Stage::Client(decoding)));
                    }
                    self.resume_at_stores(decoding.index, decoding.chunk.delivered())
                }
            };
        }
    }

    /// Reads from `offset` in the file up to the next chunk to decode, whose index is at least `index_min`.
    fn read_at_stores(&self, offset: u64, index_min: usize) -> Stage {
        let (sender, next) = oneshot::channel();
        let mut sender = Some(sender);
        let range = self.clone();
        let spans = Layout::spans_of(self.layout.clone(), offset, self.end - offset, PIECE_BYTES_MAX as u64);
        let is_for_stores = move |span: &ChunkRange| {
            if span.offset == 0
                && span.chunk >= index_min
                && let Some(planned) = range.plan(span.chunk)
                && let Some(sender) = sender.take()
            {
                return sender.send(planned).is_err();
            }
            true
        };
        let spans = spans.take_while(is_for_stores);
        Stage::Stores { parts: self.io.stream_spans(self.layout.clone(), spans).boxed(), next }
    }

    /// Continues behind the bytes that the client has delivered of a chunk.
    fn resume_at_stores(&self, index: usize, delivered: u64) -> Stage {
        self.read_at_stores(self.layout.chunks()[index].start + delivered, index + 1)
    }

    /// Decides whether to decode the chunk at whose beginning the stream is.
    fn plan(&self, index: usize) -> Option<PlannedChunk> {
        let io = &self.io;
        let chunk = &self.layout.chunks()[index];
        if chunk.start + chunk.length > self.end || io.degraded.missing().is_empty() {
            return None;
        }
        let newer = io.configs.newest().for_read(&chunk.config, self.layout.snapshot(), chunk.length);
        let config = newer.as_ref().unwrap_or(&chunk.config);
        // A distant client is limited by its link, and would lose round trips at each chunk.
        if config.code().is_none() || is_far(io.conns.round_trip(&config.members)) {
            return None;
        }

        io.probe_missing_stores(config);
        let plan = DecodingPlan::new(config, chunk.length, |store| io.degraded.missing().contains(store))?;
        let memory = io.degraded.memory.clone().try_acquire_many_owned(chunk.length as u32).ok()?;
        Some(PlannedChunk { index, plan, memory })
    }

    async fn begin_decoding(&self, PlannedChunk { index, plan, memory }: PlannedChunk) -> Stage {
        let begun = self.io.begin_plan(plan).await;
        let Some(chunk) = self.unless_trouble(index, begun) else { return self.resume_at_stores(index, 0) };
        Stage::Client(Box::new(Decoding {
            index,
            chunk,
            in_flight: FuturesUnordered::new(),
            _memory: memory,
        }))
    }

    /// Logs any trouble with a chunk. If its cause is the store, later chunks are decoded without that one.
    fn unless_trouble<T>(&self, index: usize, step: Step<Option<T>>) -> Option<T> {
        step.unwrap_or_else(|Trouble { store, failure }| {
            let handle = self.layout.chunks()[index].config.handle;
            tracing::debug!(%handle, %store, why = %failure.why, "the stores decode the rest of a chunk");
            if matches!(failure.code, None | Some(Code::NotInSession | Code::DiskFailed | Code::NoSuchStore))
            {
                self.io.degraded.missing().on_missed(store);
            }
            None
        })
    }
}

impl ChunkIo {
    /// Reads a range of a file, or less at its end, and returns the data in order.
    pub fn stream_range(
        self: &Arc<Self>,
        layout: Arc<Layout>,
        offset: u64,
        len: u64,
    ) -> impl Stream<Item = Result<Vec<Bytes>>> + Send + use<> {
        let range = StreamedRange { io: self.clone(), layout, end: offset.saturating_add(len) };
        let stage = range.read_at_stores(offset, 0);
        // A gateway sends the body of an answer after its handler has returned.
        let user = current_user().0;
        stream::unfold((range, stage), move |(range, stage)| async move {
            let (parts, stage) = for_user(user, range.advance(stage)).await?;
            Some((parts, (range, stage)))
        })
        .fuse()
        .boxed()
    }

    /// The bytes that streams have delivered of the chunks that this client has decoded.
    pub fn bytes_decoded(&self) -> u64 {
        self.degraded.delivered_bytes.load(Ordering::Relaxed)
    }

    fn stall_timeout(&self) -> Duration {
        STALL_TIMEOUT + Duration::from_micros(self.hedge_delay.lock().expect("never poisoned").after_us())
    }

    /// Finds out in the background whether the missing stores of a chunk are back.
    fn probe_missing_stores(self: &Arc<Self>, config: &ChunkConfig) {
        for &store in &config.members {
            if !self.degraded.missing().begin_probe(store, boot_time()) {
                continue;
            }
            let io = self.clone();
            let config = config.clone();
            common_net::task::spawn(async move {
                match io.stat_replica(&config, store).await {
                    Ok(_) => io.degraded.missing().on_answer(store),
                    Err(failure) => {
                        tracing::debug!(%store, why = %failure.reason, "a store is still missing")
                    }
                }
            });
        }
    }

    /// Connects to the stores of a plan, and asks for the length of its strips.
    async fn begin_plan(&self, plan: DecodingPlan) -> Step<Option<DegradedChunk<Buffer>>> {
        for store in plan.stores() {
            // A store that hangs accepts the connection, but never greets.
            let conn = timeout(self.stall_timeout(), self.conn(store, ConnClass::Bulk)).await;
            let conn = conn.map_err(|late| Trouble::without_refusal(store, late))?;
            conn.map_err(|error| Trouble::without_refusal(store, error))?;
        }
        let store = plan.store_for_stat();
        let stat = timeout(self.stall_timeout(), self.stat_replica(plan.config(), store)).await;
        let stat = stat.map_err(|late| Trouble::without_refusal(store, late))?.map_err(|failed| {
            let code = failed.refusal.map(|refusal| refusal.code);
            Trouble { store, failure: ReadFailure { code, why: failed.reason } }
        })?;
        Ok(plan.begin(stat.epoch, stat.length, ROW_BYTES))
    }

    async fn read_strip(self: Arc<Self>, config: ChunkConfig, request: StripRequest) -> Step<StripAnswer> {
        let StripRequest { number, store, message } = request;
        let parts = self.request_data(&config, store, message, ROW_BYTES).await;
        let mut parts = parts.map_err(|failure| Trouble { store, failure })?;
        let data = if parts.len() == 1 { parts.remove(0) } else { Bytes::from(parts.concat()) };
        Ok(StripAnswer { number, store, data })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::fakes;
    use crate::{Client, Config};
    use common::wire::client_master::MasterReply;
    use common::{ClusterId, Epoch, ErasureCode};
    use tokio::net::TcpListener;

    fn client() -> Client {
        let config = Config { cluster: Some(ClusterId(5)), ..Config::new(vec!["127.0.0.1:1".into()]) };
        Client::new(config).unwrap()
    }

    #[tokio::test]
    async fn a_stream_that_has_paused_while_connecting_stops_no_other() {
        let client = client();
        let io = &client.inner.io;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let MasterReply::Stores { stores, .. } = fakes::stores(addr) else { unreachable!() };
        io.conns.set_stores(&[StoreInfo { store: StoreId(1), ..stores[0].clone() }]);
        let mut paused = Box::pin(io.conn(StoreId(1), ConnClass::Bulk));
        assert!(paused.as_mut().now_or_never().is_none());

        let config = ChunkConfig {
            epoch: Epoch(1),
            members: (1..=6).map(StoreId).collect(),
            sealed: Some(1 << 20),
            wait_ms: "4+2".parse::<ErasureCode>().unwrap().number().into(),
            ..fakes::config(7)
        };
        let plan = DecodingPlan::new(&config, 1 << 20, |store| store == StoreId(2)).unwrap();
        let begun = timeout(Duration::from_secs(30), io.begin_plan(plan)).await.unwrap();
        assert!(begun.is_err_and(|trouble| trouble.store == StoreId(1)));
    }

    #[tokio::test]
    async fn a_stream_can_be_polled_after_its_end() {
        let client = client();
        let mut parts = client.inner.io.stream_range(Arc::default(), 0, 1).boxed();
        for _ in 0..2 {
            assert!(parts.next().await.is_none());
        }
    }
}
