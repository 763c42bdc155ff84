//! Deletes trash and unfinished puts early. The leader chooses them: here for quotas, and in `crowded.rs` for
//! full stores. Applying its log entry only checks that clients have had time to report the files as in use.

use crate::Reclaim;
use crate::state::Step;
use crate::state::namespace::Namespace;
use crate::state::namespace::trash::TrashKey;
use common::limits::ORPHAN_UNEXTENDED_FULL_MS;

/// Maximum number of trash entries, of puts, and of open-file reports that one log entry removes.
pub(crate) const RECLAIMED_ITEMS_MAX: usize = 1000;

impl Namespace {
    /// The command that trims each quota's trash and expires old reports, if there is work. `claimed_ns` is
    /// from `report_cutoff_ns`.
    pub fn reclaim_for_quotas(&self, claimed_ns: u64) -> Option<Reclaim> {
        let beyond = self.trash.quotas().flat_map(|quota| self.quotas().excess_trash(quota, claimed_ns));
        let trash: Vec<TrashKey> = beyond.take(RECLAIMED_ITEMS_MAX).collect();
        let is_idle = trash.is_empty() && self.ledger.report_before(claimed_ns).is_none();
        (!is_idle).then_some(Reclaim { cutoff_ns: claimed_ns, trash, puts: vec![] })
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
