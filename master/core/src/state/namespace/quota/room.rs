//! How much more a directory or a file can take, within its quotas and on the stores that it uses.

use super::Quotas;
use crate::state::Step;
use crate::tree::inode::FileBody;
use common::limits::CHUNK_BYTES_UNIT;
use common::wire::client_master::Space;
use common::{Feature, FileId};

/// Writers may extend any file by 1/n of the remaining quota before they must ask the masters again.
const FREE_QUOTA_DIVISOR: u64 = 64;
/// Chunks that are shortened for a quota have a multiple of this length, in bytes.
const SHORT_CHUNK_UNIT: u64 = 64 * 1024;

impl Quotas<'_> {
    /// The length up to which the last chunk of a file may grow, as reported to its writers. Within a chunk,
    /// they extend the file without asking the masters, so many files together could exceed a quota by a
    /// whole chunk each. Therefore chunks are shorter where little is left.
    pub(crate) fn chunk_bytes(self, step: Step, id: FileId, file: &FileBody, whole: u64) -> u64 {
        // The writers of puts need whole chunks, and their files are checked when they get their names.
        if !step.has(Feature::ShortChunks) || self.limits.is_empty() || self.unnamed.is_upload(id) {
            return whole;
        }
        let Some(Space { free, .. }) = self.tightest(step, id) else { return whole };
        let last = file.parts().last().map_or(0, |part| part.length);
        // Let chunks grow with the file, so that a large file has few. A chunk at most doubles its file, so
        // many new files cannot each take half of the remaining quota.
        let earned = if step.has(Feature::GrowingChunks) { (file.length() - last).min(free / 2) } else { 0 };
        // Keep a minimum near the usual write size, because each new chunk takes a request to the masters.
        let share = (earned.max(free / FREE_QUOTA_DIVISOR) / SHORT_CHUNK_UNIT * SHORT_CHUNK_UNIT)
            .max(SHORT_CHUNK_UNIT);
        // Existing data of the last chunk can still be overwritten.
        let bytes = share.max(last);
        // Avoid lengths that a policy can set, so that a mount can tell that the file's other chunks may be
        // longer.
        let is_whole = bytes.is_multiple_of(CHUNK_BYTES_UNIT);
        (if is_whole { bytes + SHORT_CHUNK_UNIT } else { bytes }).min(whole)
    }

    /// Of the quotas that limit the bytes of an inode, the one with the least left: its limit, and what is
    /// left without any credit.
    fn tightest(self, step: Step, id: FileId) -> Option<Space> {
        self.tightest_with_credit(step, id, |_| 0)
    }

    pub(crate) fn tightest_with_credit(
        self,
        step: Step,
        id: FileId,
        credit: impl Fn(FileId) -> u128,
    ) -> Option<Space> {
        let unreported = self.unreported_bytes(step, id);
        let limits = self.above(id).filter_map(|at| {
            let total = self.limits.get(&at)?.bytes?;
            let used = (self.usage(step, at).bytes + unreported).saturating_sub(credit(at));
            Some(Space { total, free: total.saturating_sub(used.try_into().unwrap_or(u64::MAX)) })
        });
        limits.min_by_key(|space| space.free)
    }
}
