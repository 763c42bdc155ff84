//! Counts the changes that each quota has refused, for health and metrics.
//!
//! Every master counts while it applies the log, so an election loses nothing. The counts are in no Raft
//! snapshot and no digest. They can differ between masters, so no entry's outcome may depend on them.

use crate::small_map::SmallMap;
use common::wire::client_master::MasterReply;
use common::{Code, FileId};
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

/// Beyond this many quotas, the one whose last refusal is the oldest is forgotten.
const QUOTAS_MAX: usize = 1000;
/// No directory has this id.
const NO_QUOTA: u64 = 0;

#[derive(Clone, Copy)]
pub(crate) struct RefusedChanges {
    pub(crate) count: u64,
    /// The log's time of the last one.
    pub(crate) last_ns: u64,
}

#[derive(Default)]
pub(crate) struct QuotaRefusals {
    /// The quota whose check has failed during the present change. A `Refusal` cannot carry it: that goes to
    /// clients, which may not see the directory. It is atomic because checks only borrow the state.
    failed_check: AtomicU64,
    by_quota: SmallMap<FileId, RefusedChanges>,
}

impl QuotaRefusals {
    pub(crate) fn of(&self, quota: FileId) -> Option<RefusedChanges> {
        self.by_quota.get(&quota).copied()
    }

    /// Forgets the checks that queries have made since the last change.
    pub(crate) fn begin_change(&mut self) {
        *self.failed_check.get_mut() = NO_QUOTA;
    }

    /// A failed check is no refusal yet, since delegations only ask whether there is headroom.
    pub(super) fn on_failed_check(&self, quota: FileId) {
        self.failed_check.store(quota.0, Ordering::Relaxed);
    }

    /// Ends a change, and counts it if a quota has refused it.
    pub(crate) fn on_reply(&mut self, reply: &MasterReply, clock_ns: u64) {
        let quota = FileId(self.failed_check.swap(NO_QUOTA, Ordering::Relaxed));
        if quota.0 == NO_QUOTA || !matches!(reply, MasterReply::Refused { code: Code::QuotaExceeded, .. }) {
            return;
        }

        let count = self.of(quota).map_or(0, |refused| refused.count) + 1;
        self.by_quota.insert(quota, RefusedChanges { count, last_ns: clock_ns });
        if self.by_quota.len() > QUOTAS_MAX {
            let oldest = self.by_quota.iter().map(|(id, refused)| (refused.last_ns, *id)).min();
            if let Some((_, id)) = oldest {
                self.by_quota.remove(&id);
            }
        }
    }
}

impl Clone for QuotaRefusals {
    fn clone(&self) -> QuotaRefusals {
        let failed_check = AtomicU64::new(self.failed_check.load(Ordering::Relaxed));
        QuotaRefusals { failed_check, by_quota: self.by_quota.clone() }
    }
}

/// Leaves out the counts, so that equal states print alike.
impl fmt::Debug for QuotaRefusals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QuotaRefusals").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checks_of_queries_blame_no_quota() {
        let refused = MasterReply::refused(Code::QuotaExceeded, "it is full");
        let mut refusals = QuotaRefusals::default();
        let of_reader = refusals.clone();
        refusals.on_failed_check(FileId(1));
        refusals.begin_change();
        of_reader.on_failed_check(FileId(2));
        refusals.on_reply(&refused, 0);
        assert!(refusals.by_quota.is_empty());
    }

    #[test]
    fn only_refusals_count_and_only_those_of_the_latest_quotas() {
        let refused = MasterReply::refused(Code::QuotaExceeded, "it is full");
        let mut refusals = QuotaRefusals::default();
        refusals.on_failed_check(FileId(1));
        refusals.on_reply(&MasterReply::Done, 0);
        refusals.on_reply(&refused, 0);
        assert!(refusals.by_quota.is_empty());

        for n in 1..=QUOTAS_MAX as u64 + 1 {
            refusals.on_failed_check(FileId(n));
            refusals.on_reply(&refused, n);
        }
        assert_eq!(refusals.by_quota.len(), QUOTAS_MAX);
        assert!(refusals.of(FileId(1)).is_none());
    }
}
