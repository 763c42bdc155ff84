//! The behaviour of earlier state machine versions, where it differs by more than a simple condition. Each
//! name ends with the last version that used it. This code never changes, because masters replay old entries.

mod repairs;

pub use repairs::repair_target_v13;
pub(crate) use repairs::{copy_v13, target_v13};

use crate::ops::writes::WriteOps;
use crate::{Contents, Namespace, Step};
use common::wire::client_master::{Policy, WriteReport};
use common::{Feature, FileId};

impl WriteOps<'_> {
    /// Applies a report of writes before `Feature::WriterSetsTimes`. `mtime_ns` is the file's modification
    /// time so far.
    pub(crate) fn apply_write_report_v2(&mut self, report: &WriteReport, mtime_ns: i64, now: i64) {
        if let Some((handle, length)) = report.open {
            // The chunk is gone if the file was truncated meanwhile.
            let _ = self.chunk_ops().report_length(handle, length, now);
        }
        self.namespace.tree_mut().touch(report.file, report.mtime_ns.unwrap_or(mtime_ns), now);
    }

    /// Modification and change time of a file after a write at `at_ns`, before `Feature::WritesRaiseTimes`.
    pub(crate) fn times_after_write_v9(mtime_ns: i64, ctime_ns: i64, at_ns: i64) -> (i64, i64) {
        let mtime_ns = if mtime_ns > at_ns && mtime_ns <= ctime_ns { mtime_ns + 1 } else { at_ns };
        (mtime_ns, ctime_ns.max(mtime_ns))
    }
}

impl Namespace {
    /// The stamp for new contents before `Feature::Homes`. `last` is the last inode on their path that
    /// exists.
    pub(crate) fn stamp_for_put_v14(&self, step: Step, last: FileId) -> Policy {
        let has_home = step.has(Feature::PoliciesOfLinks) && !self.tree().is_directory(last);
        self.tree().policy_of(self.tree().home(last).filter(|_| has_home).unwrap_or(last))
    }
}

/// The log time before which trash must be purged to relieve crowded stores. It covers at most `budget`
/// entries, all older than `claimed_ns` (`report_cutoff_ns`). Used before `Feature::Ledger`, when trash
/// can only be purged oldest first.
pub fn trash_to_delete_early_v13(contents: Contents, budget: usize, claimed_ns: u64) -> Option<u64> {
    let mut wanted = contents.storage.stores().excess_bytes();
    let mut before = None;
    for (key, _) in contents.namespace.trash().entries().iter().take(budget) {
        if wanted == 0 || key.0 >= claimed_ns {
            break;
        }
        before = Some(key.0 + 1);
        if !contents.namespace.trash().is_extra_link(contents.namespace.tree(), *key) {
            wanted = wanted.saturating_sub(contents.namespace.tree().subtree_totals(key.1).bytes);
        }
    }
    before
}
