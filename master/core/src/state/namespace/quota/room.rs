//! How much more a directory or a file can take, within its quotas and on the stores that it uses.

use super::admission::QuotaDemand;
use crate::namespace::ledger::freed::trash_may_free;
use crate::tree::inode::FileBody;
use crate::tree::totals::Totals;
use crate::{Answer, Metadata, require};
use common::limits::CHUNK_BYTES_UNIT;
use common::wire::client_master::Space;
use common::{ChunkHandle, Code, Feature, FileId, Refusal};
use std::ops::Range;

/// Writers may extend any file by 1/n of the remaining quota before they must ask the masters again.
const FREE_QUOTA_DIVISOR: u64 = 64;
/// Chunks that are shortened for a quota have a multiple of this length, in bytes.
const SHORT_CHUNK_UNIT: u64 = 64 * 1024;

impl Metadata {
    /// The length up to which the last chunk of a file may grow, as reported to its writers. Within a chunk,
    /// they extend the file without asking the masters, so many files together could exceed a quota by a
    /// whole chunk each. Therefore chunks are shorter where little is left.
    pub(crate) fn chunk_bytes_within_quota(&self, id: FileId, file: &FileBody, whole: u64) -> u64 {
        // The writers of puts need whole chunks, and their files are checked when they get their names.
        if !self.rules.has(Feature::ShortChunks) || self.quotas.is_empty() || self.unnamed.is_upload(id) {
            return whole;
        }
        let Some(Space { free, .. }) = self.tightest_quota(id) else { return whole };
        let last = file.parts().last().map_or(0, |part| part.length);
        // Let chunks grow with the file, so that a large file has few. A chunk at most doubles its file, so
        // many new files cannot each take half of the remaining quota.
        let earned =
            if self.rules.has(Feature::GrowingChunks) { (file.length() - last).min(free / 2) } else { 0 };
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
    fn tightest_quota(&self, id: FileId) -> Option<Space> {
        self.tightest_quota_with_credit(id, |_| 0)
    }

    fn tightest_quota_with_credit(&self, id: FileId, credit: impl Fn(FileId) -> u128) -> Option<Space> {
        let unreported = self.unreported_bytes(id);
        let limits = self.quotas_above(id).filter_map(|at| {
            let total = self.quotas.get(&at)?.bytes?;
            let used = (self.quota_usage(at).bytes + unreported).saturating_sub(credit(at));
            Some(Space { total, free: total.saturating_sub(used.try_into().unwrap_or(u64::MAX)) })
        });
        limits.min_by_key(|space| space.free)
    }

    pub fn space_at(&self, path: &[u8]) -> Answer<Space> {
        let id = self.tree.resolve(path)?;
        let policy = self.shown_policy(id);
        let space = self.stores.space_for(self.stores.replicas_for(&policy), &policy);
        let nothing = QuotaDemand::new(Totals::NOTHING, Totals::NOTHING);
        let credit = |at| {
            if self.rules.has(Feature::Ledger) {
                self.quota_credit(at, &nothing, nothing.added).bytes
            } else {
                0
            }
        };
        Ok(match self.tightest_quota_with_credit(id, credit) {
            Some(quota) if quota.free < space.free => quota,
            Some(quota) => Space { total: quota.total.min(space.total), ..space },
            None => space,
        })
    }

    /// Answers `MasterRequest::RoomFor`. Quotas count holes already, but stores need space for them.
    pub(crate) fn check_space_for(&self, id: FileId, known_length: u64, range: Range<u64>) -> Answer<()> {
        let file = self.tree.file(id).ok_or_else(|| Refusal::new(Code::NoSuchFileId, id))?;
        let length = known_length.max(file.length());
        if range.end > length {
            self.may_grow(id, Totals::of_bytes(range.end - file.length()))?;
        }
        let overlap = |start: u64, end: u64| end.min(range.end).saturating_sub(start.max(range.start));
        let mut needed = overlap(length, u64::MAX);
        let mut start = 0;
        for part in file.parts() {
            needed += if part.handle == ChunkHandle::HOLE { overlap(start, start + part.length) } else { 0 };
            start += part.length;
        }
        let policy = self.stamp_of(&self.tree, id);
        let Space { total, free } = self.stores.space_for(self.stores.replicas_for(policy), policy);
        let about = format_args!("{id} needs {needed} bytes, and {free} are free");
        let fits =
            needed <= free || needed <= total && trash_may_free(&self.trash, &self.tree, needed - free);
        // While too few servers are up, their space is not known.
        require(fits || total == 0, Code::DiskFull, about)
    }
}
