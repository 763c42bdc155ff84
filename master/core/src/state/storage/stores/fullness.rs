//! The one owner of the question whether a store is too full. Placement, the planner, the reports of space
//! and the early deletion of trash all ask here, and know no threshold themselves.
//!
//! | Limit | Share of the capacity | On a small store | Applies to |
//! |---|---|---|---|
//! | `excess_bytes_of` | 90 % | Two chunks stay free | Write-behind |
//! | `FillLimit::Uncrowded` | 90 % | Two chunks stay free, or half of the store | Moves that can wait |
//! | `FillLimit::Trash` | 90 % | 4 % less than the next | Lost replicas of deleted files |
//! | `bytes_beyond_trash_limit` | 94 % | Two chunks stay free | Keeping the trash |
//! | `FillLimit::Ordinary` | 95 % | The data fits twice | New chunks and repairs |
//! | `FillLimit::Reserve` | 98 % | | Steps that free space in the end |
//! | `FillLimit::Capacity` | 100 % | | A new chunk that may use the reserve |
//!
//! The first two differ only on a store of less than four chunks, which could otherwise hardly ever be the
//! target of a move. The gap between the next two keeps a replica from being given up and made again in turn.
//!
//! Only the leader asks for `Uncrowded`, `Reserve` and the limits of the trash. The other limits decide the effect of log entries, so
//! changing them needs a new state machine version. Clients predict `Ordinary`, so `common` has its rule.

use common::limits::{CHUNK_BYTES_MAX, FULL_PERMILLE, has_space};
use common::wire::chunk_master::Register;

/// Above this utilization, in thousandths, a store is crowded.
pub const CROWDED_PER_MILLE: u64 = 900;
/// Above this utilization, in thousandths, the trash may have to leave a store. Its space is then free before the
/// store would refuse new chunks.
pub const TRASH_PER_MILLE: u64 = 940;
/// The whole capacity of a store, in millionths.
pub(crate) const FULL_PPM: u64 = 1_000_000;
/// Steps that free space in the end may fill a store up to this share.
const RESERVE_LIMIT_PPM: u64 = FULL_PPM / 100 * 98;

/// How full a new chunk, replica or strip may make a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FillLimit {
    /// Up to the threshold at which a store is crowded.
    Uncrowded,
    /// Well below the threshold at which the trash has to leave.
    Trash,
    /// Up to the reserve for growing chunks: for new chunks, lost replicas and blocked writers.
    Ordinary,
    /// Nearly full: for steps that free more space than they take.
    Reserve,
    /// All of the reserve, as long as the data fits.
    Capacity,
}

impl FillLimit {
    /// Whether a store with this capacity and use may take `bytes` more.
    #[inline]
    pub(crate) fn admits(self, capacity: u64, used: u64, bytes: u64) -> bool {
        match self {
            FillLimit::Uncrowded => used.saturating_add(bytes) <= uncrowded_bytes(capacity),
            FillLimit::Trash => {
                let gap = capacity / 1000 * (TRASH_PER_MILLE - CROWDED_PER_MILLE);
                used.saturating_add(bytes).saturating_add(gap) <= trash_limit_bytes(capacity)
            }
            FillLimit::Ordinary => has_space(capacity, used, bytes),
            FillLimit::Reserve => used_ppm(capacity, used.saturating_add(bytes)) <= RESERVE_LIMIT_PPM,
            FillLimit::Capacity => capacity.saturating_sub(used) >= bytes,
        }
    }
}

/// The utilization of a store, in millionths.
pub(crate) fn used_ppm(capacity: u64, used: u64) -> u64 {
    ((used as f64 * FULL_PPM as f64 / capacity.max(1) as f64) as u64).min(2 * FULL_PPM)
}

/// The use in bytes up to which a store gets new chunks (`FillLimit::Ordinary`).
pub(super) fn usable_bytes(capacity: u64, chunk_bytes: u64) -> u64 {
    let full = (u128::from(capacity) * u128::from(FULL_PERMILLE) / 1000) as u64;
    full.min(capacity.saturating_sub(2 * chunk_bytes))
}

/// The use in bytes up to which a store gets data that could stay elsewhere (`FillLimit::Uncrowded`).
pub(crate) fn uncrowded_bytes(capacity: u64) -> u64 {
    crowded_above(capacity, (2 * CHUNK_BYTES_MAX).min(capacity / 2))
}

/// The bytes that a store has to free until it is no longer crowded.
pub(super) fn excess_bytes_of(store: &Register) -> u64 {
    store.used.saturating_sub(crowded_above(store.capacity, 2 * CHUNK_BYTES_MAX))
}

/// The use in bytes above which a store is crowded, if at least `free_bytes_min` have to stay free.
fn crowded_above(capacity: u64, free_bytes_min: u64) -> u64 {
    (capacity / 1000 * CROWDED_PER_MILLE).min(capacity.saturating_sub(free_bytes_min))
}

/// The bytes that a store has to free until it may keep its trash in any case.
pub(super) fn bytes_beyond_trash_limit(store: &Register) -> u64 {
    store.used.saturating_sub(trash_limit_bytes(store.capacity))
}

fn trash_limit_bytes(capacity: u64) -> u64 {
    (capacity / 1000 * TRASH_PER_MILLE).min(capacity.saturating_sub(2 * CHUNK_BYTES_MAX))
}
