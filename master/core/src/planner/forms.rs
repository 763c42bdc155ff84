//! Says what stores a chunk needs to change its form, from replicas to strips or back, and asks `targets` for
//! them. All strips of a chunk are on different servers. If there are several racks, none gets more strips
//! than may be lost.
//!
//! The choice depends on the chunk's present stores, not on chance. So the chunks of one replica set get the
//! same stores, there are few lists of strips, and the simultaneous loss of any three stores rarely hits one
//! of them.

use super::targets::{CandidateStores, Purpose, REBUILDS_PER_STORE_MAX};
use super::view::{Fit, Store};
use super::{BlockReason, ChunkPlanner, Planner, Step};
use crate::state::storage::placement::racks::strips_per_rack_max;
use crate::state::storage::stores::fullness::FillLimit;
use common::limits::MIN_REPLICAS;
use common::{ChunkHandle, ErasureCode, Mutant, StoreId};

/// Maximum number of coded chunks that get a replica on a store at a time.
const DECODES_PER_STORE_MAX: usize = 8;

/// Why no stores can be chosen for a conversion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StoreShortage {
    Servers,
    Racks,
    /// The stores have to finish other jobs first.
    Busy,
}

impl Planner<'_> {
    /// The stores for the strips of a chunk that has replicas. Strips free more space than they take, so they
    /// may use the reserve of the stores if they must.
    pub(crate) fn stores_for_strips(
        self,
        handle: ChunkHandle,
        code: ErasureCode,
    ) -> Result<Vec<StoreId>, StoreShortage> {
        let case = self.for_chunk(handle).expect("the chunk exists");
        let bytes = code.strip_bytes(case.chunk.length as u32).into();
        let count = code.strips();
        let rack_max = strips_per_rack_max(code, self.stores.racks_in_use(case.label));
        let mut lack = StoreShortage::Servers;
        for fill in [FillLimit::Ordinary, FillLimit::Reserve] {
            // Coding can wait, so it uses no store that may be gone soon.
            let fit = |store: &Store| {
                if store.is_suspected || store.is_promised { Fit::No } else { store.fit(bytes, fill) }
            };
            let candidates = CandidateStores::new(case, case.chunk.replica_set.into(), fit);
            let chosen = candidates.choose(count, [rack_max]);
            if chosen.count() == count {
                return chosen.ids_if_ready(|_| true);
            }
            if candidates.choose(count, [count]).count() == count {
                lack = StoreShortage::Racks;
            }
        }
        Err(lack)
    }

    /// The stores for converting a coded chunk to replicas. With `FillLimit::Uncrowded`, the replicas must be
    /// as redundant as the strips, or as the policy asks. Other limits mean that a writer or repair waits, so
    /// `MIN_REPLICAS` suffice.
    pub(crate) fn stores_for_replicas(
        self,
        handle: ChunkHandle,
        fill: FillLimit,
    ) -> Result<Vec<StoreId>, StoreShortage> {
        choose_replica_stores(self.for_chunk(handle).expect("the chunk exists"), fill)
    }

    /// How many replicas a coded chunk would get for a writer, once the stores have finished their other jobs.
    pub(crate) fn replicas_for_writer(self, handle: ChunkHandle) -> usize {
        replica_candidates(self.for_chunk(handle).expect("the chunk exists"), FillLimit::Ordinary).1.count()
    }

    /// The store on which to rebuild a damaged strip: the same store if a second copy fits. `None` if the
    /// rebuild must wait.
    pub(crate) fn store_for_damaged_strip(self, handle: ChunkHandle, position: usize) -> Option<StoreId> {
        let case = self.for_chunk(handle)?;
        let own = case.holders.stores()[position];
        if self.stores[own].fit(case.bytes_per_store(), FillLimit::Ordinary) == Fit::No {
            match case.replace_copy(Purpose::Repair, |id| id == own, 0) {
                Ok(Step::Rebuild { target, .. }) => return Some(target),
                Err(BlockReason::Busy) => return None,
                // The store itself knows best whether the strip still fits.
                _ => {}
            }
        }
        (self.stores[own].rebuilds < REBUILDS_PER_STORE_MAX).then_some(own)
    }

    /// Whether some store could take the place of a replica.
    pub(crate) fn can_replace(self, handle: ChunkHandle, replica: StoreId) -> bool {
        let step =
            self.for_chunk(handle).map(|case| case.replace_copy(Purpose::Repair, |id| id == replica, 0));
        step.is_some_and(|step| step != Err(BlockReason::Refused(common::Code::NoServers)))
    }
}

/// The number of replicas that a coded chunk should get, and the best stores for them, which may be fewer.
fn replica_candidates(case: ChunkPlanner<'_>, fill: FillLimit) -> (usize, CandidateStores<'_>) {
    let coding = case.state.storage().chunks().coding(case.handle).expect("it is coded");
    // Replicas that the chunk has never had must not make a store nearly full. The planner adds them later.
    let want = if fill == FillLimit::Uncrowded {
        coding.replicas.into()
    } else {
        case.chunk.attained.of(coding.replicas)
    };
    // Seed with a store id, not the set number: sets are never deleted, and each conversion back and forth
    // would add two new ones.
    let salt = case.holders.stores()[0].0.into();
    let candidates = CandidateStores::new(case, salt, |store| store.fit(coding.length.into(), fill));
    (want, candidates.choose(want, 1..=want))
}

pub(super) fn choose_replica_stores(
    case: ChunkPlanner,
    fill: FillLimit,
) -> Result<Vec<StoreId>, StoreShortage> {
    let (want, chosen) = replica_candidates(case, fill);
    let is_optional = fill == FillLimit::Uncrowded && !Mutant::DecodedThin.on();
    if chosen.count() < want.min(if is_optional { case.holders.full_redundancy() } else { MIN_REPLICAS }) {
        return Err(StoreShortage::Servers);
    }

    let can_survive_rack = want > 1 && case.stores.racks_in_use(case.label) > 1;
    let share_rack = chosen.are_in_one_rack();
    if is_optional && can_survive_rack && share_rack && case.spread(case.members()).fatal_rack_losses > 1 {
        return Err(StoreShortage::Racks);
    }

    chosen.ids_if_ready(|store| store.decodes < DECODES_PER_STORE_MAX)
}
