//! What the moves and coding jobs in progress will make of their chunks. The planner avoids a promised server only in
//! later steps, so a promise must also hold for those that have begun.

use super::Outlook;
use crate::{ChunkStores, CodingJob, JobPlan};
use common::limits::MIN_REPLICAS;
use common::{ChunkHandle, StoreId};
use std::collections::BTreeSet;

impl Outlook<'_> {
    /// The number of chunks that will need these stores when their moves or coding jobs have ended.
    pub(super) fn chunks_about_to_need(&self, absent: &BTreeSet<StoreId>) -> u64 {
        let storage = self.state.storage();
        let needs = |holders: ChunkStores| {
            let left = holders.redundancy(|id| !absent.contains(&id) && !self.doubts.contains_key(&id));
            holders.stores().iter().any(|id| absent.contains(id))
                && left < MIN_REPLICAS.min(holders.full_redundancy())
        };
        let holders_of = |handle: ChunkHandle| Some(storage.chunks().holders(storage.chunk(handle)?));
        let needs_after_swap = |handle: ChunkHandle, from: StoreId, to: StoreId| {
            let holders = holders_of(handle)?;
            let stores =
                &Vec::from_iter(holders.stores().iter().map(|id| if *id == from { to } else { *id }));
            Some(needs(match holders {
                ChunkStores::Replicas { want, .. } => ChunkStores::Replicas { stores, want },
                ChunkStores::Strips { code, .. } => ChunkStores::Strips { stores, code },
            }))
        };

        let moves = storage
            .moving_chunks()
            .map(|(handle, from)| needs_after_swap(handle, from, storage.repair(handle)?.target));
        let plans = storage.jobs().iter().filter_map(|(handle, job)| match job {
            CodingJob::Building { plan, .. } => Some((handle, plan)),
            CodingJob::Settling { .. } => None,
        });
        let jobs = plans.map(|(handle, plan)| match plan {
            JobPlan::Encode { code, stores, .. } => Some(needs(ChunkStores::Strips { stores, code: *code })),
            JobPlan::Decode { stores, .. } => {
                Some(needs(ChunkStores::Replicas { stores, want: stores.len() }))
            }
            JobPlan::Rebuild { position, store } => {
                needs_after_swap(*handle, *holders_of(*handle)?.stores().get(usize::from(*position))?, *store)
            }
        });
        moves.chain(jobs).filter(|is_needed| *is_needed == Some(true)).count() as u64
    }
}
