//! Applies the mutation of a limited client, and hides from the reply what lies outside its root.

use super::Mutations;
use crate::requests::{FileUse, PathRewrites};
use crate::{ClientScope, LogCommand, Step, describe_mutation};
use common::wire::client_master::{MasterReply, Mutation};
use common::{Code, Feature, FileId, Refusal};

impl Mutations<'_> {
    pub(crate) fn mutate_within(
        &mut self,
        entry: &LogCommand,
        mutation: &Mutation,
        by: &ClientScope,
    ) -> MasterReply {
        let requested = mutation;
        let mut mutation = mutation.clone();
        let mut replaced = PathRewrites::default();
        let reply = match self.limits().confine_mutation(by, &mut mutation, &mut replaced) {
            Ok(()) => {
                let step = Step { keeps_history: self.access.keeps_history(by.client), ..self.step };
                self.with_step(step).mutate(entry, &mutation, Some(by))
            }
            Err(refusal) => return MasterReply::refused(refusal.code, refusal.about),
        };

        match (reply, &mutation) {
            (MasterReply::Refused { code, about, leader }, _) => {
                let Refusal { code, about } = replaced.restore(Refusal { code, about });
                let is_hidden = code == Code::QuotaExceeded && self.is_foreign_quota(by, &mutation);
                MasterReply::Refused { code, about: if is_hidden { String::new() } else { about }, leader }
            }
            (
                MasterReply::AttrAndChunk { attr, chunk },
                Mutation::CreateUnnamed { .. } | Mutation::BeginPut { .. },
            ) if by.root != FileId::ROOT => {
                self.namespace.client_roots_mut().set_orphan_root(attr.file, by.root);
                MasterReply::AttrAndChunk { attr, chunk }
            }
            (MasterReply::Done, Mutation::ReportWrites { .. }) => self.answer_write_reports(by, requested),
            (reply, _) => reply,
        }
    }

    /// Replies with the files whose write reports `limit_write_reports` has removed. Refusing the whole
    /// request would lose the other reports, since released clients do not resend them.
    fn answer_write_reports(&self, by: &ClientScope, requested: &Mutation) -> MasterReply {
        let Mutation::ReportWrites { files } = requested else { return MasterReply::Done };
        let left_out: Vec<FileId> = files
            .iter()
            .map(|report| report.file)
            .filter(|file| !self.trees().is_within(by.root, *file))
            .collect();
        if self.step.has(Feature::BindingAnnouncements) && !left_out.is_empty() {
            MasterReply::Orphans(left_out)
        } else {
            MasterReply::Done
        }
    }

    /// Whether the quota that refused a change may count files outside the client's root: it is above the
    /// root, or belongs to another directory with a hard link to the file.
    fn is_foreign_quota(&self, by: &ClientScope, mutation: &Mutation) -> bool {
        let written = describe_mutation(mutation).files.into_iter().find(|(_, how)| *how == FileUse::Writes);
        let owner =
            written.and_then(|(file, _)| self.namespace.tree().inodes().get(&file)).map(|inode| inode.parent);
        self.namespace.tree().ancestors(by.root).any(|dir| self.namespace.quotas().is_set_on(dir))
            || owner.is_some_and(|dir| !self.trees().is_within(by.root, dir))
    }
}
