//! Whether copies and coding jobs make progress. Stores of all builds report how many bytes were copied to
//! them, but not for which chunk. They serve their oldest copy first, so all of it brings an attempt closer
//! to its end.

use super::Leadership;
use common::limits::{CHUNK_BYTES_MAX, COPIES_TO_STORE_MAX};
use common::{Span, StoreId, Time};
use std::collections::BTreeMap;

/// An attempt that has not ended while its target has received this much is being passed over, or starts
/// again and again. It is twice what all copies of a store can need.
const AHEAD_BYTES_MAX: u64 = 2 * COPIES_TO_STORE_MAX as u64 * CHUNK_BYTES_MAX;

/// The bytes that were copied to each store.
#[derive(Clone, Debug, Default)]
pub(super) struct CopiedBytes {
    reported: BTreeMap<StoreId, u64>,
    recent: BTreeMap<StoreId, u64>,
}

impl CopiedBytes {
    /// What the stores have added to their totals since the last call.
    pub fn take_recent(&mut self) -> BTreeMap<StoreId, u64> {
        std::mem::take(&mut self.recent)
    }
}

impl Leadership {
    /// A store reports how many bytes were copied to it since its process started.
    pub fn on_copied_bytes(&mut self, store: StoreId, total: u64) {
        let CopiedBytes { reported, recent } = &mut self.copied_bytes;
        let added = total.saturating_sub(reported.insert(store, total).unwrap_or(total));
        let sum = recent.entry(store).or_default();
        *sum = sum.saturating_add(added);
    }
}

/// The progress of one copy or job.
#[derive(Clone, Debug)]
pub(super) struct AttemptProgress {
    progress_at: Time,
    /// What each target has received during the attempt.
    received_bytes: BTreeMap<StoreId, u64>,
}

impl AttemptProgress {
    pub fn new(now: Time) -> AttemptProgress {
        AttemptProgress { progress_at: now, received_bytes: BTreeMap::new() }
    }

    /// Takes note of what a target has received, according to `CopiedBytes::take_recent`.
    pub fn observe(&mut self, now: Time, target: StoreId, recent: &BTreeMap<StoreId, u64>) {
        let Some(bytes) = recent.get(&target).filter(|bytes| **bytes > 0) else { return };
        let received = self.received_bytes.entry(target).or_default();
        *received = received.saturating_add(*bytes);
        if *received <= AHEAD_BYTES_MAX {
            self.progress_at = now;
        }
    }

    pub fn stalled_for(&self, now: Time) -> Span {
        now.since(self.progress_at)
    }
}
