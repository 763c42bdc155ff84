//! Deletes the objects and uploads that have expired by the lifecycle rules of their buckets.
//! `master_core::leader::LifecycleScan` finds them.

use crate::leader::NotServing;
use crate::leader::delegation_waits::DelegationRecaller;
use crate::server::invalidation::InvalidationProof;
use crate::server::{LOG_RESERVED_BYTES, Master};
use common::wire::client_master::MasterReply;
use common::wire::objects::ObjectReply;
use master_core::leader::{ExpiredBatch, LifecycleScan};
use master_core::{Metadata, Reply, Requester};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The search pauses so many times as long as it works, so that it takes a tenth of one core at most.
const PAUSE_PER_WORK: u32 = 9;
/// The further pause after each log entry. It limits the rate at which stores get deletions.
const ENTRY_PAUSE: Duration = Duration::from_millis(25);
const IDLE_PAUSE: Duration = Duration::from_secs(1);
const RECALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs forever, and acts while this master is the leader.
pub async fn run(master: Arc<Master>, delegations: Arc<DelegationRecaller>) {
    let leader = &master.leader;
    let mut scan = LifecycleScan::default();
    let mut pause = IDLE_PAUSE;

    loop {
        tokio::time::sleep(std::mem::replace(&mut pause, IDLE_PAUSE)).await;
        let is_log_full = master.disk_space.is_low() && master.disk_space.log_left() < LOG_RESERVED_BYTES;
        if !leader.leads_majority() || is_log_full {
            scan = LifecycleScan::default();
            continue;
        }

        let Some(wall_ns) = leader.clock.confirmed_ns() else { continue };
        let began = Instant::now();
        let now = leader.now();
        let state = leader.state().clone();
        let step = common_net::task::spawn_blocking(move || (scan.step(now, wall_ns, state), scan));
        // The step is cancelled only when the master ends.
        let Ok((batch, advanced)) = step.await else { return };
        scan = advanced;

        let Some(batch) = batch else { continue };
        pause = began.elapsed() * PAUSE_PER_WORK;
        if batch.is_empty() {
            continue;
        }
        pause += ENTRY_PAUSE;

        let bucket = batch.bucket();
        match delete(&master, &delegations, &batch).await {
            Ok(Reply::Client(MasterReply::Object(ObjectReply::Deleted(refusals)))) => {
                let count = refusals.iter().filter(|refusal| refusal.is_none()).count();
                if count > 0 {
                    tracing::info!(%bucket, count, "deleted objects or uploads by a lifecycle rule");
                }
            }
            outcome => tracing::info!(%bucket, ?outcome, "expired objects stay until the next pass"),
        }
    }
}

async fn delete(
    master: &Master,
    delegations: &DelegationRecaller,
    batch: &ExpiredBatch,
) -> Result<Reply, NotServing> {
    let mutation = batch.as_mutation();
    let until = Instant::now() + RECALL_TIMEOUT;
    let conflict = || master.leader.state().conflicts().mutation_conflict(Requester::Other, &mutation);
    // If a delegation stays, the state machine refuses the entry.
    while let Some(conflict) = conflict().filter(|_| Instant::now() < until) {
        delegations.wait_for_return(conflict, until).await;
    }
    let places = |state: &Metadata| Some(state.caches().affected_entries(&mutation));
    let InvalidationProof { term, mark, .. } =
        master.invalidate_caches(None, places, || batch.command()).await?;
    master.leader.propose_marked(batch.command(), Some(term), Some(mark)).await
}
