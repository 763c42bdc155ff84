//! Deletes trash and unfinished puts early. The leader chooses them: here for quotas, and in `crowded.rs` for
//! full stores. Applying its log entry only checks that clients have had time to report the files as in use.

use super::books::Account;
use crate::Reclaim;
use crate::state::Step;
use crate::state::namespace::Namespace;
use crate::state::namespace::trash::TrashKey;
use crate::tree::totals::Totals;
use common::limits::ORPHAN_UNEXTENDED_FULL_MS;
use common::wire::client_master::Quota;
use common::{FileId, Mutant};

/// Maximum number of trash entries, of puts, and of open-file reports that one log entry removes.
pub(crate) const RECLAIMED_ITEMS_MAX: usize = 1000;
/// Maximum number of abandoned puts that the leader examines at a time, oldest first.
const SILENT_PUTS_MAX: usize = 10_000;

impl Namespace {
    /// The command that trims each quota's trash and expires old reports, if there is work. `claimed_ns` is
    /// from `report_cutoff_ns`.
    pub fn reclaim_for_quotas(&self, claimed_ns: u64) -> Option<Reclaim> {
        let beyond = self.trash.quotas().flat_map(|quota| self.trash_over_quota(quota, claimed_ns));
        let trash: Vec<TrashKey> = beyond.take(RECLAIMED_ITEMS_MAX).collect();
        let is_idle = trash.is_empty() && self.ledger.report_before(claimed_ns).is_none();
        (!is_idle).then_some(Reclaim { cutoff_ns: claimed_ns, trash, puts: vec![] })
    }

    /// The oldest entries by which a quota's trash exceeds its limits. The newest entry always stays.
    pub(crate) fn trash_over_quota(&self, quota: FileId, claimed_ns: u64) -> impl Iterator<Item = TrashKey> {
        let limits = || self.quotas_above(quota).filter_map(|at| self.quotas.get(&at));
        let nearest = |limit: fn(&Quota) -> Option<u64>| limits().find_map(limit);
        let entries_max = nearest(|quota| quota.entries);
        let bytes_max = nearest(|quota| quota.bytes);
        // Count names, too: a deleted hard link is a trash entry without a charged inode.
        let mut names = self.trash.count_of(quota);
        let mut kept = self.ledger.sums(quota).own_trash;
        self.trash.entries_of(quota).take_while(move |key| {
            let is_over = entries_max.is_some_and(|max| kept.entries.max(names) > max)
                || bytes_max.is_some_and(|max| kept.bytes > max.into());
            let goes = is_over && names > 1 && key.0 < claimed_ns && !Mutant::TrashUnlimited.on();
            let booking = self.ledger.booking(key.1);
            let has_data = booking.account == Account::TrashOfQuota(quota) && !self.is_extra_link(*key);
            names -= 1;
            kept = kept - if has_data { booking.other_files.totals() } else { Totals::NOTHING };
            goes
        })
    }

    /// The puts whose writers should have renewed them since this log time, and have not.
    pub(crate) fn silent_puts(&self, claimed_ns: u64) -> impl Iterator<Item = FileId> {
        self.unnamed.puts_before(claimed_ns).take(SILENT_PUTS_MAX)
    }

    /// Applies `Command::Reclaim`. This only marks files; `expire` deletes them in bounded steps.
    pub(crate) fn reclaim(&mut self, step: Step, reclaim: &Reclaim) {
        let claimed_ns =
            reclaim.cutoff_ns.min(step.clock_ns.saturating_sub(ORPHAN_UNEXTENDED_FULL_MS * 1_000_000));
        for _ in 0..RECLAIMED_ITEMS_MAX {
            let Some((top, file)) = self.ledger.report_before(claimed_ns) else { break };
            self.ledger.drop_report(top, file);
        }
        for key in reclaim.trash.iter().copied().filter(|key| (1..claimed_ns).contains(&key.0)) {
            self.expire_trashed(key);
        }
        for file in reclaim.puts.iter().copied() {
            if self.unnamed.is_put_before(file, claimed_ns) {
                self.discard_unnamed(file);
            }
        }
    }
}
