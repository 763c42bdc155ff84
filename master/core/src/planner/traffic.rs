//! The bytes that are on their way between stores. Stores report their use seconds late, and many moves end
//! within that time. A planner that went by the reports alone would fill a store beyond its share, and then
//! move chunks back. One that added all recent moves to the reports would count most of them twice, and pause
//! long before the stores are even. So each change of a report is set off against the moves.

use crate::{Chunk, CodingJob, JobPlan, Metadata, RepairAttempt};
use common::{ChunkHandle, Epoch, Mutant, Span, StoreId, Time};
use std::collections::{BTreeMap, VecDeque};

/// The delay with which a change of a store's usage reaches the masters.
const REPORT_DELAY: Span = Span::from_ms(5000);
/// Moves that end within this time are added up, so that the memory does not grow with their number.
const BUCKET_SPAN: Span = Span::from_ms(1000);

/// By how much the use of a store may differ from its last report, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ByteFlow {
    pub incoming: u64,
    pub outgoing: u64,
}

/// The stores of one attempt or job, each with its flow.
pub(super) type Transfer = Vec<(StoreId, ByteFlow)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TransferKey {
    handle: ChunkHandle,
    epoch: Epoch,
    /// The number of the attempt, or 0 for a job.
    attempt: u64,
}

/// The part of a store's transfers that its reports have not shown yet. This is an estimate, since the writes
/// and deletions of clients change the reports, too.
#[derive(Clone, Copy, Debug)]
struct Unreported {
    /// The used bytes in the last report that was set off.
    used: u64,
    flow: ByteFlow,
}

impl Unreported {
    /// Sets a report off. No more than the `recent` transfers remain, since some never show: an attempt may
    /// fail, or build on an old copy.
    fn on_report(&mut self, used: u64, recent: ByteFlow) {
        let grown = used.saturating_sub(self.used);
        let shrunk = self.used.saturating_sub(used);
        self.flow.incoming = self.flow.incoming.saturating_sub(grown).min(recent.incoming);
        self.flow.outgoing = self.flow.outgoing.saturating_sub(shrunk).min(recent.outgoing);
        self.used = used;
    }
}

/// The attempts and jobs that are in progress, or have just ended.
#[derive(Clone, Debug, Default)]
pub struct Traffic {
    running: BTreeMap<TransferKey, Transfer>,
    /// Summed flows of recently finished transfers, in buckets by the time at which the first one finished.
    ended: VecDeque<(Time, BTreeMap<StoreId, ByteFlow>)>,
    /// Has an entry for each store in `running` and `ended`.
    unreported: BTreeMap<StoreId, Unreported>,
}

impl Traffic {
    /// The transfers in progress in a state, without the history of finished ones.
    pub fn of(state: &Metadata) -> Traffic {
        let mut traffic = Traffic::default();
        for (key, transfer) in transfers(state) {
            traffic.record(state, key, transfer);
        }
        traffic
    }

    /// Records a transfer in progress, and returns whether it is new.
    fn record(&mut self, state: &Metadata, key: TransferKey, transfer: Transfer) -> bool {
        if !self.running.contains_key(&key) {
            for &(store, flow) in &transfer {
                let first = || Unreported { used: reported_use(state, store), flow: ByteFlow::default() };
                let sum = &mut self.unreported.entry(store).or_insert_with(first).flow;
                sum.incoming += flow.incoming;
                sum.outgoing += flow.outgoing;
            }
        }
        self.running.insert(key, transfer).is_none()
    }

    /// Records the transfer that has just begun for a chunk, and returns it. `None` if there is no new one.
    pub(super) fn observe_chunk(&mut self, state: &Metadata, handle: ChunkHandle) -> Option<Transfer> {
        let attempt = state.storage().repair(handle).map(|repair| of_attempt(state, handle, repair));
        let (key, transfer) =
            attempt.or_else(|| of_job(state, handle, state.storage().jobs().get(&handle)?))?;
        self.record(state, key, transfer.clone()).then_some(transfer)
    }

    /// Records the transfers that have begun or finished since the last call, and the stores' reports.
    pub fn observe(&mut self, now: Time, state: &Metadata) {
        let current = transfers(state);
        self.ended.retain(|(at, _)| now < *at + BUCKET_SPAN + REPORT_DELAY && !Mutant::TrafficForgotten.on());
        for (_, transfer) in self.running.extract_if(.., |key, _| !current.contains_key(key)) {
            if self.ended.back().is_none_or(|(at, _)| now >= *at + BUCKET_SPAN) {
                self.ended.push_back((now, BTreeMap::new()));
            }
            add_flows(&mut self.ended.back_mut().expect("it was just added").1, transfer);
        }

        // The reports come first, since they are older than the transfers that have just begun.
        let recent = self.by_store();
        self.unreported.retain(|store, _| recent.contains_key(store));
        for (store, unreported) in &mut self.unreported {
            unreported.on_report(reported_use(state, *store), recent[store]);
        }
        for (key, transfer) in current {
            self.record(state, key, transfer);
        }
    }

    /// The bytes that the last report of a store probably lacks.
    pub(super) fn unreported(&self, store: StoreId) -> ByteFlow {
        self.unreported.get(&store).map(|unreported| unreported.flow).unwrap_or_default()
    }

    /// The most that the last report of each store can lack.
    pub(super) fn by_store(&self) -> BTreeMap<StoreId, ByteFlow> {
        let mut sums = BTreeMap::new();
        add_flows(&mut sums, self.running.values().flatten().copied());
        add_flows(
            &mut sums,
            self.ended.iter().flat_map(|(_, flows)| flows).map(|(store, flow)| (*store, *flow)),
        );
        sums
    }
}

fn reported_use(state: &Metadata, store: StoreId) -> u64 {
    state.storage().store(store).map_or(0, |record| record.register.used)
}

fn transfers(state: &Metadata) -> BTreeMap<TransferKey, Transfer> {
    let attempts = state.storage().repairs().map(|(handle, repair)| of_attempt(state, handle, repair));
    let jobs = state.storage().jobs().iter().filter_map(|(handle, job)| of_job(state, *handle, job));
    attempts.chain(jobs).collect()
}

pub(super) fn bytes_per_store(state: &Metadata, handle: ChunkHandle, chunk: &Chunk) -> u64 {
    let coded =
        chunk.code().and_then(|code| Some(code.strip_bytes(state.storage().chunks().coding(handle)?.length)));
    coded.map_or(chunk.length, u64::from)
}

fn of_attempt(state: &Metadata, handle: ChunkHandle, repair: RepairAttempt) -> (TransferKey, Transfer) {
    let bytes = state.storage().chunks()[&handle].length;
    let from = state.storage().attempts().tables().moves.get(&handle).map(|from| outflow(*from, bytes));
    let transfer = from.into_iter().chain([inflow(repair.target, bytes)]);
    (TransferKey { handle, epoch: repair.epoch, attempt: repair.attempt }, transfer.collect())
}

fn of_job(state: &Metadata, handle: ChunkHandle, job: &CodingJob) -> Option<(TransferKey, Transfer)> {
    match job {
        CodingJob::Building { epoch, plan, .. } => {
            Some((TransferKey { handle, epoch: *epoch, attempt: 0 }, job_transfer(state, handle, plan)))
        }
        CodingJob::Settling { .. } => None,
    }
}

fn job_transfer(state: &Metadata, handle: ChunkHandle, plan: &JobPlan) -> Transfer {
    let storage = state.storage();
    let chunk = &storage.chunks()[&handle];
    let stores = storage.chunks().holders(chunk).stores();
    let each = bytes_per_store(state, handle, chunk);
    let (left, built) = match *plan {
        JobPlan::Encode { code, .. } => (stores, code.strip_bytes(chunk.length as u32).into()),
        JobPlan::Rebuild { position, .. } => (&stores[position.into()..=position.into()], each),
        JobPlan::Decode { .. } => {
            (stores, storage.chunks().coding(handle).map_or(0, |coding| coding.length.into()))
        }
    };
    let targets = plan.targets(handle).into_iter().map(|(store, _)| inflow(store, built));
    left.iter().map(|store| outflow(*store, each)).chain(targets).collect()
}

fn inflow(store: StoreId, incoming: u64) -> (StoreId, ByteFlow) {
    (store, ByteFlow { incoming, outgoing: 0 })
}

fn outflow(store: StoreId, outgoing: u64) -> (StoreId, ByteFlow) {
    (store, ByteFlow { incoming: 0, outgoing })
}

fn add_flows(sums: &mut BTreeMap<StoreId, ByteFlow>, flows: impl IntoIterator<Item = (StoreId, ByteFlow)>) {
    for (store, flow) in flows {
        let sum = sums.entry(store).or_default();
        *sum = ByteFlow { incoming: sum.incoming + flow.incoming, outgoing: sum.outgoing + flow.outgoing };
    }
}
