//! The lifecycle rules of buckets, and the deletion of what has expired by them. Matching can take long, so
//! the leader does that outside the log. An entry takes effect only if the rules and the object are still the
//! same.

use super::Namespace;
use crate::small_map::SmallMap;
use crate::state::Step;
use crate::tree::Tree;
use crate::{Access, Answer, require};
use bincode::{Decode, Encode};
use common::wire::client_master::Mutation;
use common::wire::objects::lifecycle::{LifecycleForm, LifecycleRule, SetLifecycle};
use common::wire::objects::{BucketRef, DeleteObjects, Deletion};
use common::wire::path::inode_path;
use common::{ClientNumber, Code, FileId};
use std::sync::Arc;

/// Maximum number of buckets with rules. It bounds their memory, which no quota counts.
const BUCKETS_WITH_LIFECYCLE_MAX: usize = 10_000;

#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct Lifecycle {
    rules: Arc<Vec<LifecycleRule>>,
    /// The log time at which the rules were set.
    revision: u64,
    /// The directory that contained the bucket. Elsewhere, the rules have no effect, since its gateways could
    /// neither show nor remove them there.
    parent: FileId,
    pub uses_trash: bool,
    /// Whether a client that had to keep history has set the rules, or could write here until its removal.
    pub keeps_history: bool,
}

impl Lifecycle {
    pub fn rules(&self) -> &[LifecycleRule] {
        &self.rules
    }

    pub fn revision(&self) -> u64 {
        self.revision
    }
}

/// The rules of each bucket. They are no extended attribute, which the owner of the directory could set on a
/// mount, and which copies of the directory would get.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lifecycles {
    buckets: SmallMap<FileId, Lifecycle>,
    /// How the rules of some of these buckets were written. The encoding of `Lifecycle` has no room for that.
    forms: SmallMap<FileId, Arc<LifecycleForm>>,
}

impl Lifecycles {
    pub fn all(&self) -> &SmallMap<FileId, Lifecycle> {
        &self.buckets
    }

    pub fn restore(&mut self, rows: Vec<(FileId, Lifecycle)>) {
        self.buckets.extend(rows);
    }

    pub fn forms(&self) -> &SmallMap<FileId, Arc<LifecycleForm>> {
        &self.forms
    }

    pub fn form_of(&self, bucket: FileId) -> LifecycleForm {
        self.forms.get(&bucket).cloned().map(Arc::unwrap_or_clone).unwrap_or_default()
    }

    pub fn restore_forms(&mut self, rows: Vec<(FileId, Arc<LifecycleForm>)>) {
        self.forms.extend(rows);
    }

    /// The rules of a bucket, unless it was deleted or moved away.
    pub fn in_effect(&self, tree: &Tree, bucket: FileId) -> Option<&Lifecycle> {
        self.buckets
            .get(&bucket)
            .filter(|own| tree.inodes()[&bucket].parent == own.parent && tree.is_live(bucket))
    }

    fn put(
        &mut self,
        tree: &Tree,
        bucket: FileId,
        lifecycle: Lifecycle,
        form: Option<&LifecycleForm>,
    ) -> Answer<()> {
        if self.buckets.len() >= BUCKETS_WITH_LIFECYCLE_MAX && !self.buckets.contains_key(&bucket) {
            let unused = self.buckets.keys().copied().find(|other| self.in_effect(tree, *other).is_none());
            let why = format_args!(
                "{BUCKETS_WITH_LIFECYCLE_MAX} buckets have lifecycle rules; remove those of one"
            );
            require(unused.is_some(), Code::BadArgument, why)?;
            unused.into_iter().for_each(|other| self.remove(other));
        }
        self.buckets.insert(bucket, lifecycle);
        match form {
            Some(form) => self.forms.insert(bucket, Arc::new(form.clone())),
            None => self.forms.remove(&bucket),
        };
        Ok(())
    }

    pub fn remove(&mut self, bucket: FileId) {
        self.buckets.remove(&bucket);
        self.forms.remove(&bucket);
    }

    /// Disables all rules after a recovery, since users may have removed them since the recovered state.
    /// Returns their buckets.
    pub fn disable_all(&mut self) -> Vec<FileId> {
        let buckets = Vec::from_iter(self.buckets.keys().copied());
        for bucket in &buckets {
            Arc::make_mut(&mut self.buckets[bucket].rules)
                .iter_mut()
                .for_each(|rule| rule.is_enabled = false);
        }
        buckets
    }
}

impl Namespace {
    /// Whether a client must keep history, and can write in a bucket. It could make a file expire by giving
    /// it another time, tag or name.
    pub(crate) fn is_keeper_in(&self, access: &Access, client: ClientNumber, bucket: FileId) -> bool {
        let root = || access.client(client).expect("it keeps history").rights.root;
        access.keeps_history(client)
            && (self.tree.encloses(root(), bucket) || self.tree.encloses(bucket, root()))
    }

    /// What a client that must keep history has prepared can expire after its removal, and needs the trash
    /// then, too.
    pub(crate) fn before_removal_of(&mut self, access: &Access, client: ClientNumber) {
        let reached = self
            .lifecycles
            .buckets
            .keys()
            .copied()
            .filter(|bucket| self.is_keeper_in(access, client, *bucket));
        for bucket in Vec::from_iter(reached) {
            self.lifecycles.buckets[&bucket].keeps_history = true;
        }
    }

    /// Sets the rules of a bucket, or removes them if the request has none.
    pub(crate) fn put_lifecycle(
        &mut self,
        step: Step,
        directory: FileId,
        request: &SetLifecycle,
        form: Option<&LifecycleForm>,
    ) -> Answer<()> {
        if request.rules.is_empty() {
            self.lifecycles.remove(directory);
            return Ok(());
        }
        let lifecycle = Lifecycle {
            rules: Arc::new(request.rules.clone()),
            revision: step.clock_ns,
            parent: self.tree.inodes()[&directory].parent,
            uses_trash: request.trash,
            keeps_history: step.keeps_history,
        };
        self.lifecycles.put(&self.tree, directory, lifecycle, form)
    }
}

pub(crate) fn bucket_at(directory: FileId) -> BucketRef {
    BucketRef { path: inode_path(directory), s3_key: None }
}

/// The change of a client that would affect the same delegations and caches as `Command::ExpireObjects`.
pub(crate) fn as_mutation(bucket: FileId, deletions: &[Deletion]) -> Mutation {
    Mutation::DeleteObjects(DeleteObjects {
        bucket: bucket_at(bucket),
        deletions: deletions.into(),
        trash: true,
    })
}
