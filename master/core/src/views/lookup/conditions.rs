//! Checks the conditions of changes.

use super::Lookup;
use crate::{Answer, ClientScope, LogCommand, require};
use common::wire::client_master::{AssumedRights, Condition, Conditional, EpochDigest, Mutation};
use common::{Code, Mutant, Refusal};

impl Lookup<'_> {
    /// Refuses a change whose condition does not hold at this entry of the log.
    pub(crate) fn check_condition(
        self,
        entry: &LogCommand,
        by: Option<&ClientScope>,
        mutation: &Mutation,
    ) -> Answer<()> {
        let Mutation::Conditional(Conditional { condition, change }) = mutation else { return Ok(()) };
        match *condition {
            Condition::Before(ns) if entry.wall_ns >= ns => {
                Err(Refusal::new(Code::Busy, "the change has reached the masters too late"))
            }
            // The client must know the current primaries, since the masters forget them with the chunks. A
            // former primary would confirm the truncation while its successor still acknowledges writes.
            Condition::Epochs(known)
                if self.epochs_of_affected_chunks(change).is_some_and(|present| present != known)
                    && !Mutant::CutWithOldEpoch.on() =>
            {
                Err(Refusal::new(Code::StaleEpoch, "a chunk that would lose data"))
            }
            Condition::Holder(holder) => {
                if !Mutant::HolderIgnored.on() {
                    self.sharing.locks().require_holder(holder)?;
                }
                self.check_condition(entry, by, change)
            }
            // A limited client must learn nothing about inodes outside its directory.
            Condition::Rights(AssumedRights { file, owner, mode })
                if self.namespace.tree().inodes().contains_key(&file)
                    && by.is_none_or(|by| self.trees().is_within(by.root, file)) =>
            {
                let present = self.attr(file);
                require(owner.is_none_or(|owner| owner == present.uid), Code::NotYours, file)?;
                require(
                    mode.is_none_or(|mode| (mode ^ present.mode) & 0o1777 == 0),
                    Code::ConditionFailed,
                    file,
                )
            }
            Condition::Before(_) | Condition::Epochs(_) | Condition::Rights(_) => Ok(()),
        }
    }

    /// The digest of the chunks from which a change removes data. `None` if it names no file.
    fn epochs_of_affected_chunks(self, change: &Mutation) -> Option<EpochDigest> {
        let (Mutation::Truncate { file, .. } | Mutation::Empty { file, .. } | Mutation::Punch { file, .. }) =
            change
        else {
            return None;
        };
        let loses_data = change.removes_data_from();
        let mut end = 0;
        let affected = self.namespace.tree().file(*file)?.parts().iter().filter(|part| {
            end += part.length;
            loses_data(part.handle, end)
        });
        Some(affected.map(|part| (part.handle, self.storage.chunks()[&part.handle].epoch)).collect())
    }
}
