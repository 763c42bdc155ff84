//! The lifecycle rules of buckets, and the deletion of what has expired by them. Matching can take long, so the
//! leader does that outside the log. An entry takes effect only if the rules and the object are still the same.

use super::place::{AccessIntent, Bucket, KeyPath};
use crate::small_map::SmallMap;
use crate::tree::Tree;
use crate::{Answer, ClientScope, Metadata, Requester, describe_mutation, require, require_rules};
use bincode::{Decode, Encode};
use common::wire::client_master::{MasterReply, Mutation};
use common::wire::objects::lifecycle::{LifecycleRule, SetLifecycle};
use common::wire::objects::{BucketRef, DeleteObjects, Deletion, ObjectReply};
use common::wire::path::{entry_path, inode_path};
use common::{ClientNumber, Code, Feature, FileId};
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
    uses_trash: bool,
    /// Whether a client that had to keep history has set the rules, or could write here until its removal.
    keeps_history: bool,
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

/// Answers `MasterRequest::Lifecycle`. The rules of a bucket that was moved away are shown as disabled, so that
/// they can be found and removed before it is moved back.
pub(crate) fn get(state: &Metadata, by: Option<&ClientScope>, bucket: &BucketRef) -> Answer<MasterReply> {
    let bucket = state.resolve_bucket(by, bucket)?;
    let directory = state.visible_directory(&bucket)?;
    let mut rules = match state.lifecycles.0.get(&directory) {
        // The rules name prefixes, which an S3 key for a part of the bucket must not learn.
        Some(lifecycle) => state.walk_allowed(&bucket, &[], b"").map(|_| lifecycle.rules.to_vec())?,
        None => vec![],
    };
    if state.lifecycles.in_effect(&state.tree, directory).is_none() {
        rules.iter_mut().for_each(|rule| rule.is_enabled = false);
    }
    Ok(MasterReply::Object(ObjectReply::Lifecycle(rules)))
}

impl Metadata {
    pub(crate) fn set_lifecycle(&mut self, by: Option<&ClientScope>, request: &SetLifecycle) -> Answer<()> {
        require_rules(self.rules, Feature::Lifecycles, "lifecycle rules")?;
        let bucket = self.resolve_bucket(by, &request.bucket)?;
        bucket.permits(AccessIntent::Write, &[], b"")?;
        let directory = self.walk_allowed(&bucket, &[], b"")?[0];
        if request.rules.is_empty() {
            self.lifecycles.remove(directory);
            return Ok(());
        }
        let lifecycle = Lifecycle {
            rules: Arc::new(request.rules.clone()),
            revision: self.clock_ns,
            parent: self.tree.inodes()[&directory].parent,
            uses_trash: request.trash,
            keeps_history: self.access.history_keepers.is_change_by_keeper(),
        };
        self.lifecycles.put(&self.tree, directory, lifecycle)
    }
}

/// Whether a client must keep history, and can write in a bucket. It could make a file expire by giving it
/// another time, tag or name.
fn is_keeper_in(state: &Metadata, client: ClientNumber, bucket: FileId) -> bool {
    let root = || state.access.clients[&client].rights.root;
    state.access.history_keepers.contains(client)
        && (state.tree.encloses(root(), bucket) || state.tree.encloses(bucket, root()))
}

/// What a client that must keep history has prepared can expire after its removal, and needs the trash then, too.
pub(crate) fn before_removal_of(state: &mut Metadata, client: ClientNumber) {
    let reached = state.lifecycles.0.keys().copied().filter(|bucket| is_keeper_in(state, client, *bucket));
    for bucket in Vec::from_iter(reached) {
        state.lifecycles.0[&bucket].keeps_history = true;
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

/// Carries out `Command::ExpireObjects`. Returns why each deletion was left out.
pub(crate) fn expire(
    state: &mut Metadata,
    id: FileId,
    revision: u64,
    deletions: &[Deletion],
    now: i64,
) -> Answer<MasterReply> {
    let location = bucket_at(id);
    let mutation = as_mutation(id, deletions);
    let lifecycle = state.lifecycles.in_effect(&state.tree, id).filter(|own| own.revision == revision);
    let Lifecycle { uses_trash, keeps_history, .. } = *lifecycle.ok_or(Code::ConditionFailed)?;
    require(state.mutation_conflict(Requester::Other, &mutation).is_none(), Code::Delegated, id)?;
    let bucket = state.resolve_bucket(None, &location)?;
    let must_keep =
        keeps_history || state.access.history_keepers().any(|client| is_keeper_in(state, client, id));
    let results = state.keeping_history(must_keep, |state| {
        let results =
            deletions.iter().map(|deletion| delete(state, &bucket, deletion, uses_trash || must_keep, now));
        results.map(|result| result.err().map(|why| why.code)).collect()
    });
    state.reassign_links(None, &describe_mutation(&mutation))?;
    Ok(MasterReply::Object(ObjectReply::Deleted(results)))
}

fn delete(state: &mut Metadata, bucket: &Bucket, deletion: &Deletion, trash: bool, now: i64) -> Answer<()> {
    match deletion {
        Deletion::Key { key, condition } => {
            let place = state.resolve_key(bucket, key, AccessIntent::Write)?;
            let id = state.object_at(&place).ok_or(Code::NotFound)?;
            require(!is_received(state, &place) && !state.is_overwriting(id), Code::Busy, id)?;
            // An open chunk can have new data whose writer has not reached the masters.
            let trash = trash || state.tree.inodes()[&id].has_open_chunk;
            state.delete_key(bucket, key, *condition, trash, now)
        }
        Deletion::Upload(name) => {
            let place = state.resolve_upload(bucket, name)?;
            let is_guarded = state.rules.has(common::Feature::GuardedTransfers) && is_received(state, &place);
            require(!is_guarded, Code::Busy, place.inodes[0])?;
            // Like an abandoned upload, it goes into the trash: a program may have moved files into it.
            let path = entry_path(place.inodes[0], &place.names.join(&b'/'));
            let (parent, _) = place.entry();
            state.change_keeping_origin(parent, |state| state.delete_entry(parent, name, &path, now));
            state.prune_empty_dirs(&place, place.names.len() - 1, now);
            Ok(())
        }
        _ => Err(Code::Unexpected.into()),
    }
}

/// Whether a key lies in a tree that only transfers may change. A bucket with rules becomes one when the sites of
/// a mirror swap their roles.
fn is_received(state: &Metadata, place: &KeyPath) -> bool {
    let mut above = state.tree.ancestors(place.inodes[0]).chain(place.inodes.iter().copied());
    above.any(|at| state.retention.receiving().contains(&at))
}
