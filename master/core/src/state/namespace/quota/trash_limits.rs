//! Limits the trash of a quota, which does not count towards the quota itself.

use super::Quotas;
use crate::state::namespace::ledger::books::Account;
use crate::state::namespace::trash::TrashKey;
use crate::tree::totals::Totals;
use common::wire::client_master::Quota;
use common::{FileId, Mutant};

impl Quotas<'_> {
    /// The oldest entries by which a quota's trash exceeds its limits. The newest entry always stays.
    pub(crate) fn excess_trash(self, quota: FileId, claimed_ns: u64) -> impl Iterator<Item = TrashKey> {
        let limits = || self.above(quota).filter_map(|at| self.limits.get(&at));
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
            let has_data =
                booking.account == Account::TrashOfQuota(quota) && !self.trash.is_extra_link(self.tree, *key);
            names -= 1;
            kept = kept - if has_data { booking.other_files.totals() } else { Totals::NOTHING };
            goes
        })
    }
}
