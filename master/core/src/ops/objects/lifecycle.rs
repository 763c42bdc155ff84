//! Sets the lifecycle rules of a bucket, and deletes the objects that the leader has found expired.

use super::ObjectOps;
use crate::state::namespace::lifecycle::{Lifecycle, as_mutation, bucket_at};
use crate::views::keys::{AccessIntent, Bucket, KeyPath};
use crate::{Answer, ClientScope, Requester, Step, describe_mutation, require, require_rules};
use common::wire::client_master::MasterReply;
use common::wire::objects::lifecycle::{LifecycleForm, SetLifecycle};
use common::wire::objects::{Deletion, ObjectReply};
use common::wire::path::entry_path;
use common::{Code, Feature, FileId};

impl ObjectOps<'_> {
    pub(crate) fn set_lifecycle(
        &mut self,
        by: Option<&ClientScope>,
        request: &SetLifecycle,
        form: Option<&LifecycleForm>,
    ) -> Answer<()> {
        require_rules(self.step.rules, Feature::Lifecycles, "lifecycle rules")?;
        let bucket = self.keys().resolve_bucket(by, &request.bucket)?;
        bucket.permits(AccessIntent::Write, &[], b"")?;
        let directory = self.keys().walk_allowed(&bucket, &[], b"")?[0];
        self.namespace.put_lifecycle(self.step, directory, request, form)
    }

    /// Carries out `Command::ExpireObjects`. Returns why each deletion was left out.
    pub(crate) fn expire_objects(
        &mut self,
        id: FileId,
        revision: u64,
        deletions: &[Deletion],
        now: i64,
    ) -> Answer<MasterReply> {
        let location = bucket_at(id);
        let mutation = as_mutation(id, deletions);
        let lifecycle = self
            .namespace
            .lifecycles()
            .in_effect(self.namespace.tree(), id)
            .filter(|own| own.revision() == revision);
        let Lifecycle { uses_trash, keeps_history, .. } = *lifecycle.ok_or(Code::ConditionFailed)?;
        require(
            self.conflicts().mutation_conflict(Requester::Other, &mutation).is_none(),
            Code::Delegated,
            id,
        )?;

        let bucket = self.keys().resolve_bucket(None, &location)?;
        let must_keep = keeps_history
            || self
                .access
                .history_keepers()
                .any(|client| self.namespace.is_keeper_in(self.access, client, id));
        let mut ops = self.with_step(Step { keeps_history: must_keep, ..self.step });

        let results = deletions
            .iter()
            .map(|deletion| ops.delete_expired(&bucket, deletion, uses_trash || must_keep, now));
        let results = results.map(|result| result.err().map(|why| why.code)).collect();
        self.namespace.quotas_mut().reassign_links(self.step, None, &describe_mutation(&mutation))?;
        Ok(MasterReply::Object(ObjectReply::Deleted(results)))
    }

    fn delete_expired(&mut self, bucket: &Bucket, deletion: &Deletion, trash: bool, now: i64) -> Answer<()> {
        match deletion {
            Deletion::Key { key, condition } => {
                let place = self.keys().resolve_key(bucket, key, AccessIntent::Write)?;
                let id = self.keys().object_at(&place).ok_or(Code::NotFound)?;
                require(!self.is_received(&place) && !self.sharing.is_overwriting(id), Code::Busy, id)?;
                // An open chunk can have new data whose writer has not reached the masters.
                let trash = trash || self.namespace.tree().inodes()[&id].has_open_chunk;
                self.delete_key(bucket, key, *condition, trash, now)
            }
            Deletion::Upload(name) => {
                let place = self.keys().resolve_upload(bucket, name)?;
                let is_guarded = self.step.has(common::Feature::GuardedTransfers) && self.is_received(&place);
                require(!is_guarded, Code::Busy, place.inodes[0])?;
                // Like an abandoned upload, it goes into the trash: a program may have moved files into it.
                let path = entry_path(place.inodes[0], &place.names.join(&b'/'));
                let (parent, _) = place.entry();
                self.change_keeping_origin(parent, |ops| {
                    ops.name_ops().delete_entry(parent, name, &path, now)
                });
                self.prune_empty_dirs(&place, place.names.len() - 1, now);
                Ok(())
            }
            _ => Err(Code::Unexpected.into()),
        }
    }

    /// Whether a key lies in a tree that only transfers may change. A bucket with rules becomes one when the
    /// sites of a mirror swap their roles.
    fn is_received(&self, place: &KeyPath) -> bool {
        let mut above = self.namespace.tree().ancestors(place.inodes[0]).chain(place.inodes.iter().copied());
        above.any(|at| self.history.retention().receiving().contains(&at))
    }
}
