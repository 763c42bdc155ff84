//! Says whether quotas and stores have room for more data, or will have it soon.

use super::Contents;
use super::freed::{trash_may_free, trash_may_free_more};
use crate::state::namespace::quota::admission::QuotaDemand;
use crate::tree::totals::Totals;
use crate::{Answer, require};
use common::units::{format_bytes, printable};
use common::wire::client_master::Space;
use common::wire::client_master::snapshots::DIVERGED_PREFIX;
use common::{ChunkHandle, Code, Feature, FileId, Refusal};
use std::ops::Range;

impl Contents<'_> {
    pub fn space_at(self, path: &[u8]) -> Answer<Space> {
        let id = self.namespace.tree().resolve(path)?;
        let policy = self.namespace.shown_policy(id);
        let space = self.storage.stores().granted_space(&policy);
        let nothing = QuotaDemand::new(Totals::NOTHING, Totals::NOTHING);
        let credit = |at| {
            if self.step.has(Feature::Ledger) {
                self.namespace.quotas().credit(at, &nothing, nothing.added).bytes
            } else {
                0
            }
        };
        Ok(match self.namespace.quotas().tightest_with_credit(self.step, id, credit) {
            Some(quota) if quota.free < space.free => quota,
            Some(quota) => Space { total: quota.total.min(space.total), ..space },
            None => space,
        })
    }

    /// Answers `MasterRequest::RoomFor`. Quotas count holes already, but stores need space for them.
    pub(crate) fn check_space_for(self, id: FileId, known_length: u64, range: Range<u64>) -> Answer<()> {
        let tree = self.namespace.tree();
        let file = tree.file(id).ok_or_else(|| Refusal::new(Code::NoSuchFileId, id))?;
        let length = known_length.max(file.length());
        if range.end > length {
            let more = Totals::of_bytes(range.end - file.length());
            self.namespace.quotas().check_growth(self.step, id, more)?;
        }

        let overlap = |start: u64, end: u64| end.min(range.end).saturating_sub(start.max(range.start));
        let mut needed = overlap(length, u64::MAX);
        let mut start = 0;
        for part in file.parts() {
            needed += if part.handle == ChunkHandle::HOLE { overlap(start, start + part.length) } else { 0 };
            start += part.length;
        }

        let policy = self.namespace.stamp_of(tree, id);
        let Space { total, free } = self.storage.stores().granted_space(policy);
        let about = format_args!("{id} needs {needed} bytes, and {free} are free");
        let fits =
            needed <= free || needed <= total && trash_may_free(self.namespace.trash(), tree, needed - free);
        // While too few servers are up, their space is not known.
        require(fits || total == 0, Code::DiskFull, about)
    }

    /// Whether deleted files still take space that can become free: in the trash, which is emptied when
    /// stores are crowded; as files that no client seems to have open; or on a store that has to delete them.
    pub fn has_reclaimable_space(self) -> bool {
        self.has_reclaimable_space_after(0)
    }

    /// Like `has_reclaimable_space`, but ignores trash up to this log time
    /// (`ReclaimFinding::exhausted_until_ns`).
    pub fn has_reclaimable_space_after(self, useless_until_ns: u64) -> bool {
        let in_service = self.storage.stores().keys().copied().filter(|id| self.storage.stores().is_up(*id));
        trash_may_free_more(self.namespace.trash(), useless_until_ns)
            || self.namespace.unnamed().has_unrenewed_orphans(self.step.clock_ns)
            || self.storage.removals().deletions_on(in_service).next().is_some()
    }

    /// Answers `MasterRequest::RoomToRollBack`.
    pub(crate) fn check_room_to_roll_back(self, number: u64, copied_bytes: u64) -> Answer<()> {
        let snapshot = self.history.snapshots().get(&number).ok_or(Code::NotFound)?;
        let root = snapshot.head.root;
        for other in self.history.retention().receiving().iter().copied().filter(|other| *other != root) {
            let Some(copy) = self.history.retention().mirrors_of(other).filter(|mirrors| mirrors.is_copy())
            else {
                continue;
            };
            let has_changed = copy.transfer.is_some() || copy.held().any(|held| held > number);
            let is_in_the_way = self.namespace.tree().encloses(other, root)
                || has_changed && self.namespace.tree().encloses(root, other);
            require(!is_in_the_way, Code::ReadOnly, "it would change the copy of a mirror")?;
        }

        // A rollback that has stopped may have shortened files. It can be finished or undone nevertheless.
        let unfinished =
            self.history.retention().mirrors_of(root).and_then(|it| it.transfer?.rolls_back_to());
        let is_way_back = |to| to < number && snapshot.head.name.starts_with(DIVERGED_PREFIX.as_bytes());
        let has_begun = self.step.has(Feature::RollbacksPassQuotas)
            && unfinished.is_some_and(|to| to == number || is_way_back(to));
        for quota in self.namespace.quotas().limits().keys().copied().filter(|_| !has_begun) {
            let stays_below =
                self.namespace.tree().encloses(root, quota) && snapshot.tree.encloses(root, quota);
            if stays_below || self.namespace.tree().encloses(quota, root) {
                let part = if stays_below { quota } else { root };
                let [now, then] = [self.namespace.tree(), &snapshot.tree].map(|tree| tree.totals_of(part));
                self.namespace.quotas().check_change(self.step, quota, now, then, |at| at != quota).map_err(
                    |refusal| {
                        let path = printable(&self.namespace.tree().path_of(quota).unwrap_or_default());
                        Refusal::new(
                            refusal.code,
                            format!("the quota of {path} is too small: {}", refusal.about),
                        )
                    },
                )?;
            }
        }

        let policy = self.namespace.tree().policy_of(root);
        let free = self.storage.stores().granted_space(&policy).free;
        let about =
            format!("it must copy {}, and {} are free", format_bytes(copied_bytes), format_bytes(free));
        require(copied_bytes <= free, Code::DiskFull, about)
    }
}
