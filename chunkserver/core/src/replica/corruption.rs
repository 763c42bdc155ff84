//! A replica that does not match its checksums, or lacks a committed record. It is reported until the masters
//! have removed it, which they do if enough others are left. Repair then creates a new one.
//!
//! A corrupt copy must never serve as the base of an incremental copy, not even if the masters remove it for
//! another reason, and after a restart. So the store keeps on disk which replicas are corrupt: as tombstones
//! with the epoch of the replica itself. Those of removed replicas are always higher.

use crate::context::{Completeness, Context, Timer};
use crate::io::QueryKind;
use crate::replica::{Chunk, ChunkMut, ReplicaMut};
use crate::store::OnDurable;
use crate::store::format::Record;
use common::Epoch;

/// A corrupt copy is reported to the masters this often, in milliseconds.
const REPORT_INTERVAL_MS: u64 = 500;

impl Chunk {
    /// The epoch of the tombstone that would mark this replica as corrupt. `None` for a removed replica.
    pub fn corruption_marker(&self) -> Option<Epoch> {
        (!self.state.removed).then_some(self.epoch())
    }
}

impl ChunkMut<'_> {
    /// Marks the replica for replacement because it lacks a committed record.
    pub(super) fn mark_incomplete(&mut self, cx: &mut Context) {
        self.set_completeness(Completeness::Incomplete);
        self.mark_for_replacement(cx);
    }

    fn mark_for_replacement(&self, cx: &mut Context) {
        if cx.lists.corrupt.insert(self.handle()) {
            cx.lists.corrupt_before_restart.remove(&self.handle());
            self.log_corruption_marker(cx);
            cx.timer_in(REPORT_INTERVAL_MS, Timer::ReportCorrupt(self.handle()));
        }
    }

    /// Notes on disk that the replica is corrupt. The note holds for one epoch.
    pub(super) fn log_corruption_marker(&self, cx: &mut Context) {
        if let Some(epoch) = self.corruption_marker() {
            cx.store.record(&Record::Removed { handle: self.handle(), epoch }, OnDurable::None);
        }
    }
}

impl ReplicaMut<'_> {
    /// Marks and reports the replica after a read has found a checksum mismatch.
    pub fn mark_corrupt(&mut self, cx: &mut Context) {
        self.chunk.mark_for_replacement(cx);
        self.report_corrupt(cx);
    }

    /// Reports a corrupt copy again, unless it was removed.
    pub fn report_corrupt_again(&mut self, cx: &mut Context) {
        if cx.lists.corrupt.contains(&self.chunk.handle()) {
            cx.timer_in(REPORT_INTERVAL_MS, Timer::ReportCorrupt(self.chunk.handle()));
            self.report_corrupt(cx);
        }
    }

    fn report_corrupt(&mut self, cx: &mut Context) {
        let chunk = &mut self.chunk;
        let is_stuck = self.primary.as_ref().is_some_and(|primary| primary.is_stuck(chunk, cx.now));
        let is_unsettled =
            (cx.lists.busy.contains(&chunk.handle()) || !chunk.activity.waiting.is_empty()) && !is_stuck;
        // A removed strip still matters: a recovery of the masters can put it back into use.
        let is_used = !chunk.state.removed || chunk.handle().is_strip();
        if is_used && !is_unsettled && cx.current_lease().is_some() {
            if chunk.open_query.is_none() && !is_stuck && !chunk.handle().is_strip() {
                cx.lists.reporting_corruption.insert(chunk.handle());
            }
            chunk.query_masters(QueryKind::Corrupt { epoch: chunk.epoch() }, cx);
        }
    }
}
