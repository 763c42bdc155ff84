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
use common::wire::objects::lifecycle::{LifecycleRule, SetLifecycle};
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
pub(crate) struct Lifecycles(SmallMap<FileId, Lifecycle>);

impl Lifecycles {
    pub fn all(&self) -> &SmallMap<FileId, Lifecycle> {
        &self.0
    }

    pub fn restore(&mut self, rows: Vec<(FileId, Lifecycle)>) {
        self.0.extend(rows);
    }

    /// The rules of a bucket, unless it was deleted or moved away.
    pub fn in_effect(&self, tree: &Tree, bucket: FileId) -> Option<&Lifecycle> {
        self.0.get(&bucket).filter(|own| tree.inodes()[&bucket].parent == own.parent && tree.is_live(bucket))
    }

    fn put(&mut self, tree: &Tree, bucket: FileId, lifecycle: Lifecycle) -> Answer<()> {
        if self.0.len() >= BUCKETS_WITH_LIFECYCLE_MAX && !self.0.contains_key(&bucket) {
            let unused = self.0.keys().copied().find(|other| self.in_effect(tree, *other).is_none());
            let why = format_args!(
                "{BUCKETS_WITH_LIFECYCLE_MAX} buckets have lifecycle rules; remove those of one"
            );
            require(unused.is_some(), Code::BadArgument, why)?;
            unused.into_iter().for_each(|other| self.remove(other));
        }
        self.0.insert(bucket, lifecycle);
        Ok(())
    }

    pub fn remove(&mut self, bucket: FileId) {
        self.0.remove(&bucket);
    }

    /// Disables all rules after a recovery, since users may have removed them since the recovered state.
    /// Returns their buckets.
    pub fn disable_all(&mut self) -> Vec<FileId> {
        let buckets = Vec::from_iter(self.0.keys().copied());
        for bucket in &buckets {
            Arc::make_mut(&mut self.0[bucket].rules).iter_mut().for_each(|rule| rule.is_enabled = false);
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
        let reached =
            self.lifecycles.0.keys().copied().filter(|bucket| self.is_keeper_in(access, client, *bucket));
        for bucket in Vec::from_iter(reached) {
            self.lifecycles.0[&bucket].keeps_history = true;
        }
    }

    /// Sets the rules of a bucket, or removes them if the request has none.
    pub(crate) fn put_lifecycle(
        &mut self,
        step: Step,
        directory: FileId,
        request: &SetLifecycle,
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
        self.lifecycles.put(&self.tree, directory, lifecycle)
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
