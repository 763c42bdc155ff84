//! The bytes that are on their way between stores. Stores report their use seconds late, and many moves end
//! within that time. A planner that went by the reports alone would fill a store beyond its share, and then
//! move chunks back.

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
/// The chunk and epoch of a transfer, and the number of the attempt, which is 0 for a job.
type TransferKey = (ChunkHandle, Epoch, u64);

/// The attempts and jobs that are in progress, or have just ended.
#[derive(Clone, Debug, Default)]
pub struct Traffic {
    running: BTreeMap<TransferKey, Transfer>,
    /// Summed flows of recently finished transfers, in buckets by the time at which the first one finished.
    ended: VecDeque<(Time, BTreeMap<StoreId, ByteFlow>)>,
}

impl Traffic {
    /// The transfers in progress in a state, without the history of finished ones.
    pub fn of(state: &Metadata) -> Traffic {
        let attempts = state.repairs().map(|(handle, repair)| of_attempt(state, handle, repair));
        let jobs = state.jobs.iter().filter_map(|(handle, job)| of_job(state, *handle, job));
        Traffic { running: attempts.chain(jobs).collect(), ended: VecDeque::new() }
    }

    /// Records the transfer that has just begun for a chunk, and returns it. `None` if there is no new one.
    pub(super) fn observe_chunk(&mut self, state: &Metadata, handle: ChunkHandle) -> Option<Transfer> {
        let attempt = state.repair(handle).map(|repair| of_attempt(state, handle, repair));
        let (key, transfer) = attempt.or_else(|| of_job(state, handle, state.jobs.get(&handle)?))?;
        self.running.insert(key, transfer.clone()).is_none().then_some(transfer)
    }

    /// Records the transfers that have begun or finished since the last call.
    pub fn observe(&mut self, now: Time, state: &Metadata) {
        let before = std::mem::replace(&mut self.running, Traffic::of(state).running);
        self.ended.retain(|(at, _)| now < *at + BUCKET_SPAN + REPORT_DELAY && !Mutant::TrafficForgotten.on());
        for (_, transfer) in before.into_iter().filter(|(key, _)| !self.running.contains_key(key)) {
            if self.ended.back().is_none_or(|(at, _)| now >= *at + BUCKET_SPAN) {
                self.ended.push_back((now, BTreeMap::new()));
            }
            add_flows(&mut self.ended.back_mut().expect("it was just added").1, transfer);
        }
    }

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

pub(super) fn bytes_per_store(state: &Metadata, handle: ChunkHandle, chunk: &Chunk) -> u64 {
    let coded = chunk.code().and_then(|code| Some(code.strip_bytes(state.chunks.coding(handle)?.length)));
    coded.map_or(chunk.length, u64::from)
}

fn of_attempt(state: &Metadata, handle: ChunkHandle, repair: RepairAttempt) -> (TransferKey, Transfer) {
    let bytes = state.chunks[&handle].length;
    let from = state.repairs.tables().moves.get(&handle).map(|from| outflow(*from, bytes));
    let transfer = from.into_iter().chain([inflow(repair.target, bytes)]);
    ((handle, repair.epoch, repair.attempt), transfer.collect())
}

fn of_job(state: &Metadata, handle: ChunkHandle, job: &CodingJob) -> Option<(TransferKey, Transfer)> {
    match job {
        CodingJob::Building { epoch, plan, .. } => {
            Some(((handle, *epoch, 0), job_transfer(state, handle, plan)))
        }
        CodingJob::Settling { .. } => None,
    }
}

fn job_transfer(state: &Metadata, handle: ChunkHandle, plan: &JobPlan) -> Transfer {
    let chunk = &state.chunks[&handle];
    let (stores, each) = (state.chunks.holders(chunk).stores(), bytes_per_store(state, handle, chunk));
    let (left, built) = match *plan {
        JobPlan::Encode { code, .. } => (stores, code.strip_bytes(chunk.length as u32).into()),
        JobPlan::Rebuild { position, .. } => (&stores[position.into()..=position.into()], each),
        JobPlan::Decode { .. } => {
            (stores, state.chunks.coding(handle).map_or(0, |coding| coding.length.into()))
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
