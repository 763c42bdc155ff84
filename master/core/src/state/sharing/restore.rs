//! Restores `Sharing` from the parts of an encoded state.

use super::Sharing;
use super::changes::RecentChanges;
use super::locks::{LockTables, Locks};
use crate::state::parts::Part;
use common::fence::Fence;
use std::sync::Arc;

/// A `Sharing` whose locks are still being decoded.
#[derive(Default)]
pub(crate) struct SharingBuilder {
    sharing: Sharing,
    locks: LockTables,
}

impl SharingBuilder {
    /// Takes the rows of a part, or returns the part if it belongs to another owner.
    pub(crate) fn take_part(&mut self, part: Part) -> Option<Part> {
        match part {
            Part::LockHolders(list) => self.locks.holders.extend(list),
            Part::Claims(list) => self.locks.claims.extend(list),
            Part::Fences(list) => {
                let fences = Arc::make_mut(&mut self.locks.fences);
                list.into_iter().for_each(|(number, last)| fences.restore(Fence { number, last_id: last }));
            }
            Part::SilentHolders(list) => self.locks.silent.extend(list),
            Part::LapsedHolders(list) => {
                list.into_iter().for_each(|(id, holder)| self.locks.lapsed.put_holder(id, holder))
            }
            Part::LapsedClaims(list) => {
                list.into_iter().for_each(|((of, id), claim)| self.locks.lapsed.put_claim(of, id, claim))
            }
            Part::ContendedLocks(list) => self.locks.contended.extend(list),
            Part::DelegationHolders(list) => self.sharing.delegations.restore_holders(list),
            Part::Delegations(list) => self.sharing.delegations.restore_directories(list),
            Part::ContendedDirectories(list) => self.sharing.delegations.restore_contended(list),
            Part::Overwriting(list) => {
                list.into_iter().for_each(|(file, mark)| self.sharing.overwriting.put(file, mark))
            }
            other => return Some(other),
        }
        None
    }

    /// Recent changes are not encoded, so they are known only from `clock_ns` on.
    pub(crate) fn finish(self, clock_ns: u64) -> Sharing {
        Sharing {
            locks: Locks::restore(self.locks),
            recent_changes: RecentChanges::from(clock_ns),
            ..self.sharing
        }
    }
}
