//! The log entries of coding jobs. One entry switches a chunk to its new stores, after all of them have
//! reported their data as durable. The old copies are deleted only after that entry.

use crate::chunks::table::Coding;
use crate::{Answer, Chunk, ChunkStores, CodingJob, JobPlan, Metadata, require, require_rules};
use common::limits::{CHUNK_BYTES_MAX, REPLICATION_MAX};
use common::wire::chunk_master::StoreReply;
use common::wire::strips::{BuildSource, JobPart, JobReport, JobRole};
use common::{ChunkHandle, Code, Epoch, Feature, Mutant, StoreId};

/// Maximum number of jobs in progress. Each renewal of a lease looks at all of them.
const JOBS_MAX: usize = 1024;

/// Begins a job in a new epoch, which ends any attempt to repair the chunk, and any other job.
pub(crate) fn begin(
    state: &mut Metadata,
    handle: ChunkHandle,
    epoch: Epoch,
    plan: &JobPlan,
) -> Answer<StoreReply> {
    require_rules(state.rules, Feature::Erasure, "erasure coding")?;
    let chunk = state.chunks.find(handle)?;
    if chunk.epoch != epoch {
        return state.config_for_store(handle);
    }
    let holders = state.chunks.holders(chunk);
    let targets = plan.targets(handle);
    let fits = match (plan, holders) {
        (JobPlan::Encode { code, witness, stores }, ChunkStores::Replicas { stores: replicas, .. }) => {
            stores.len() == code.strips() && replicas.contains(witness) && *witness != chunk.primary
        }
        (JobPlan::Rebuild { position, .. }, ChunkStores::Strips { code, .. }) => {
            usize::from(*position) < code.strips()
        }
        (JobPlan::Decode { stores, .. }, ChunkStores::Strips { .. }) => {
            (1..=REPLICATION_MAX.into()).contains(&stores.len())
        }
        _ => false,
    };
    require(fits, Code::BadArgument, handle)?;
    let is_settling = matches!(state.jobs.get(&handle), Some(CodingJob::Settling { .. }));
    let are_up = targets.iter().all(|(store, _)| state.stores.is_up(*store));
    require(are_up && !is_settling && state.jobs.len() < JOBS_MAX, Code::Busy, handle)?;
    state.repairs.cancel(handle);
    state.abandon_job(handle);
    state.chunks.change(handle, |chunk| chunk.epoch = epoch.next());
    let job = CodingJob::Building { epoch: epoch.next(), plan: plan.clone(), built: 0 };
    state.jobs.insert_with(handle, job, Some(state.chunks[&handle].primary));
    targets.iter().for_each(|(store, _)| state.stores.on_placed(*store, state.clock_ns));
    state.config_for_store(handle)
}

/// Whether a job still waits for this report. Stores resend their reports, so it may be a duplicate.
pub(crate) fn awaits_report(
    state: &Metadata,
    handle: ChunkHandle,
    epoch: Epoch,
    store: StoreId,
    report: JobReport,
) -> bool {
    let is_of_primary =
        state.chunk(handle).is_some_and(|chunk| (chunk.epoch, chunk.primary) == (epoch, store));
    match (state.jobs.get(&handle), report) {
        (Some(CodingJob::Settling { .. }), JobReport::TakenOver) => is_of_primary,
        (Some(CodingJob::Building { epoch: began, plan, built }), _) if *began == epoch => {
            let target = plan.targets(handle).iter().position(|(target, _)| *target == store);
            match report {
                JobReport::Built => target.is_some_and(|at| built >> at & 1 == 0),
                JobReport::Switch { .. } => is_of_primary && matches!(plan, JobPlan::Encode { .. }),
                JobReport::GaveUp(_) => is_of_primary || target.is_some() || is_witness(plan, store),
                JobReport::TakenOver => false,
            }
        }
        _ => false,
    }
}

fn is_witness(plan: &JobPlan, store: StoreId) -> bool {
    matches!(plan, JobPlan::Encode { witness, .. } if *witness == store)
}

/// Applies a store's report that its task in a job has ended.
pub(crate) fn on_report(
    state: &mut Metadata,
    handle: ChunkHandle,
    epoch: Epoch,
    store: StoreId,
    report: JobReport,
) -> Answer<StoreReply> {
    let is_current = state.chunks.find(handle)?.epoch == epoch;
    if !awaits_report(state, handle, epoch, store, report) {
        // The job of this epoch has ended, and no other one can begin in it. So the primary may resume
        // writes.
        let is_void =
            is_current && matches!(report, JobReport::Switch { .. }) && !state.jobs.contains_key(&handle);
        require(!is_void, Code::RepairVoid, handle)?;
        return state.config_for_store(handle);
    }
    let Some((plan, built)) = state.jobs.progress_mut(handle) else {
        state.jobs.remove(&handle);
        state.discard_old_copies(handle);
        return state.config_for_store(handle);
    };
    let targets = plan.targets(handle);
    if report == JobReport::Built {
        *built |= 1 << targets.iter().position(|(target, _)| *target == store).expect("it was awaited");
    }
    let plan = plan.clone();
    let are_built = are_built(*built, targets.len());
    let may_switch = are_built && targets.iter().all(|(store, _)| state.stores.is_up(*store));
    match (report, plan) {
        (JobReport::Built, JobPlan::Encode { .. }) if are_built && Mutant::ReplicasDroppedEarly.on() => {
            for (store, copy) in state.chunks.copies(handle) {
                state.removals.order_deletion(store, copy, epoch.next());
            }
        }
        (JobReport::Built, JobPlan::Encode { .. }) => {}
        (JobReport::Built, _) if !are_built => {}
        (JobReport::Switch { length }, plan @ JobPlan::Encode { .. })
            if may_switch && (1..=CHUNK_BYTES_MAX).contains(&length.into()) =>
        {
            // The primary admits no writes, so this is the final length.
            state.seal(handle, epoch, length.into())?;
            let coding = Coding { label_epoch: epoch, length, replicas: state.chunks[&handle].replication };
            switch_stores(state, handle, plan, coding);
        }
        (JobReport::Built, plan) if may_switch => {
            let coding = state.chunks.coding(handle).expect("the job began with strips");
            switch_stores(state, handle, plan, coding);
        }
        _ => {
            state.abandon_job(handle);
            require(!matches!(report, JobReport::Switch { .. }), Code::RepairVoid, handle)?;
        }
    }
    state.config_for_store(handle)
}

fn are_built(built: u16, targets: usize) -> bool {
    built.count_ones() as usize == targets || built > 0 && Mutant::StripsNotAwaited.on()
}

/// Makes the targets of a job the stores of their chunk, in a new epoch.
fn switch_stores(state: &mut Metadata, handle: ChunkHandle, plan: JobPlan, coding: Coding) {
    let before = state.chunks.copies(handle);
    let mut chunk = state.chunks[&handle].clone();
    state.jobs.remove(&handle);
    state.repairs.cancel(handle);
    chunk.epoch = chunk.epoch.next();
    let epoch = chunk.epoch;
    let mut put_coded = |chunk: Chunk, code, stores: Vec<StoreId>| {
        let primary = if stores.contains(&chunk.primary) { chunk.primary } else { stores[0] };
        state.chunks.put_coded(handle, Chunk { primary, ..chunk }, code, stores, coding);
    };
    match plan {
        JobPlan::Encode { code, stores, .. } => put_coded(chunk, code, stores),
        JobPlan::Rebuild { position, store } => {
            let mut stores: Vec<StoreId> = before.iter().map(|(store, _)| *store).collect();
            stores[usize::from(position)] = store;
            let code = chunk.code().expect("the job began with strips");
            put_coded(chunk, code, stores);
        }
        JobPlan::Decode { stores, .. } => {
            let primary = stores[0];
            let set = state.chunks.intern_set(stores);
            state
                .chunks
                .put(handle, Chunk { primary, replica_set: set, replication: coding.replicas, ..chunk });
            if !Mutant::StripsDroppedEarly.on() {
                state.jobs.insert(handle, CodingJob::Settling { label: Some(coding.label_epoch) });
            }
        }
    }
    let now = state.chunks.copies(handle);
    for (store, copy) in before.into_iter().filter(|copy| !now.contains(copy)) {
        state.removals.order_removal(&state.stores, store, copy, epoch);
    }
    for (store, copy) in now {
        // The job has replaced what the store had under this handle.
        state.removals.forget_old_copy(copy, store);
        state.removals.mark_confirmed(store, copy);
    }
    state.discard_copies_of_earlier_epochs(handle, None);
}

/// A store's tasks in all running jobs.
pub(crate) fn tasks_of(state: &Metadata, store: StoreId) -> Vec<JobPart> {
    tasks_in(state, store, state.jobs.concerning(store))
}

fn tasks_in<'a>(
    state: &Metadata,
    store: StoreId,
    jobs: impl Iterator<Item = (ChunkHandle, &'a CodingJob)>,
) -> Vec<JobPart> {
    let mut parts = vec![];
    for (handle, job) in jobs {
        let chunk = &state.chunks[&handle];
        let mut add = |role| parts.push(JobPart { handle, epoch: chunk.epoch, role });
        let CodingJob::Building { plan, built, .. } = job else {
            if chunk.primary == store {
                add(JobRole::TakeOver);
            }
            continue;
        };
        let targets = plan.targets(handle);
        match *plan {
            JobPlan::Encode { code, witness, .. } if chunk.primary == store => {
                add(JobRole::Convert { code, witness, are_built: are_built(*built, targets.len()) })
            }
            JobPlan::Encode { code, witness, .. } if witness == store => add(JobRole::Witness { code }),
            _ => {}
        }
        let Some(at) =
            targets.iter().position(|(target, _)| *target == store).filter(|at| built >> at & 1 == 0)
        else {
            continue;
        };
        let coded = state.coded_config(handle, chunk);
        let mut stores: Vec<StoreId> = targets.iter().map(|(store, _)| *store).collect();
        if let (JobPlan::Rebuild { position, .. }, Some(coded)) = (plan, &coded) {
            stores.clone_from(&coded.stores);
            stores[usize::from(*position)] = store;
        }
        add(JobRole::Build {
            position: targets[at].1.position().map(|position| position as u8),
            stores,
            source: coded.map_or(BuildSource::Primary(chunk.primary), BuildSource::Strips),
            is_urgent: matches!(plan, JobPlan::Decode { is_urgent: true, .. }),
        });
    }
    parts
}

/// Panics if a job does not fit its chunk.
pub(crate) fn check(state: &Metadata) {
    assert!(state.chunks.is_consistent(), "a chunk lacks its stores or its label");
    for (handle, _) in state.chunks.tables().codings.iter() {
        assert!(state.chunks[&handle].sealed, "{handle} is coded, but open");
        for (store, strip) in state.chunks.copies(handle) {
            assert!(
                !state.removals.old_copies_of(strip).contains(&store),
                "{strip} on {store} counts as old"
            );
        }
    }
    for (handle, job) in state.jobs.iter() {
        let chunk = state.chunk(*handle).expect("the chunk of a job exists");
        match job {
            CodingJob::Building { epoch, plan, .. } => {
                assert_eq!(*epoch, chunk.epoch, "{handle}: a job of an older epoch");
                assert_eq!(
                    matches!(plan, JobPlan::Encode { .. }),
                    chunk.code().is_none(),
                    "{handle}: {plan:?}"
                );
            }
            CodingJob::Settling { .. } => {
                assert!(chunk.code().is_none(), "{handle} waits for a takeover, but is coded")
            }
        }
    }
    for (store, _) in state.all_stores() {
        let all = tasks_in(state, store, state.jobs.iter().map(|(handle, job)| (*handle, job)));
        assert_eq!(tasks_of(state, store), all, "the index of jobs lacks a task of {store}");
    }
    assert!(state.erasure_policies.keys().all(|directory| state.tree.inodes().contains_key(directory)));
}
