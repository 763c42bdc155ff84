//! The effect of object requests on mounts: which delegations to recall, and which cached names to
//! invalidate. The sender's own delegations are recalled, too, because deleting a key can remove any
//! directory on its path.
//!
//! Both happen before the request is applied, so keys outside the sender's directory are refused first.
//! Otherwise the sender could disturb other tenants' mounts, and learn their file names.

use super::list::{Listing, split_prefix};
use crate::requests::keys::{UsedKey, keys_of_deletions, keys_of_put, used_key};
use crate::requests::{PathRewrites, PathUse};
use crate::sharing::cached_places::AffectedEntries;
use crate::tree::inode::Origin;
use crate::tree::uploads::is_uploads;
use crate::{AffectedEntry, Answer, CacheEffect, ClientScope, DelegationConflict, Metadata, Requester};
use common::wire::client_master::{MasterRequest, Mutation};
use common::wire::objects::{BucketRef, ListObjects, StatObject};
use common::wire::path::{Route, entry_path};
use common::{Code, FileId};
use std::collections::{BTreeMap, BTreeSet};

impl Metadata {
    /// Refuses a limited client's read of objects outside its directory.
    pub(crate) fn limit_object_request(&self, by: &ClientScope, request: &mut MasterRequest) -> Answer<()> {
        match &*request {
            MasterRequest::ListObjects(list) | MasterRequest::ListObjectsPlus(list) => {
                self.limit_keys(by, &list.bucket, [(split_prefix(&list.prefix).0, PathUse::ReadsDirectory)])
            }
            MasterRequest::BucketsWithUploads { below: bucket, .. } | MasterRequest::Lifecycle(bucket) => {
                self.limit_keys(by, bucket, [(vec![], PathUse::ReadsDirectory)])
            }
            MasterRequest::StatObject(stat) if stat.key.is_empty() => {
                self.limit_keys(by, &stat.bucket, [(vec![], PathUse::ReadsDirectory)])
            }
            MasterRequest::StatObject(stat) => {
                self.limit_keys(by, &stat.bucket, used_key(&stat.key, PathUse::ReadsDirectory))
            }
            _ => Err(Code::NoRight.into()),
        }
    }

    /// Refuses a limited client's change of objects outside its directory. One such key refuses a whole batch
    /// of deletions.
    pub(crate) fn limit_object_change(
        &self,
        by: &ClientScope,
        change: &mut Mutation,
        _: &mut PathRewrites,
    ) -> Answer<()> {
        match &*change {
            Mutation::PutObject(put) => self.limit_keys(by, &put.bucket, keys_of_put(put)),
            Mutation::SetLifecycle(set) => self.limit_keys(by, &set.bucket, [(vec![], PathUse::LooksUp)]),
            Mutation::DeleteObjects(request) => {
                self.limit_keys(by, &request.bucket, keys_of_deletions(request))
            }
            _ => Err(Code::NoRight.into()),
        }
    }

    fn limit_keys<'a>(
        &self,
        by: &ClientScope,
        bucket: &BucketRef,
        keys: impl IntoIterator<Item = UsedKey<'a>>,
    ) -> Answer<()> {
        let own = BucketRef { path: bucket.path.clone(), s3_key: None };
        let bucket = self.resolve_bucket(Some(by), &own)?;
        keys.into_iter().try_for_each(|UsedKey { names, .. }| {
            match self.walk_allowed(&bucket, &names, &names.join(&b'/')) {
                Err(refusal) if refusal.code == Code::NoRight => Err(refusal),
                _ => Ok(()),
            }
        })
    }

    /// The last two inodes that exist on the path of each key which the request may use.
    pub(crate) fn ends_of_keys<'a>(
        &self,
        by: Option<&ClientScope>,
        bucket: &BucketRef,
        keys: impl Iterator<Item = UsedKey<'a>>,
    ) -> Vec<FileId> {
        let Ok(bucket) = self.resolve_bucket(by, bucket) else { return vec![] };
        let paths = keys.filter_map(|UsedKey { names, .. }| self.walk_allowed(&bucket, &names, b"").ok());
        paths.flat_map(|inodes| inodes.into_iter().rev().take(2)).collect()
    }

    /// The first delegation on the paths of these keys. Keys outside the directory of the request's S3 key
    /// are ignored.
    pub(crate) fn conflict_of_keys<'a>(
        &self,
        bucket: &BucketRef,
        keys: impl IntoIterator<Item = UsedKey<'a>>,
    ) -> Option<DelegationConflict> {
        let resolved = self.resolve_bucket(None, bucket).ok()?;
        let is_allowed = |UsedKey { names, .. }: &UsedKey| {
            names.first().is_some_and(|name| is_uploads(name))
                || !self
                    .walk_allowed(&resolved, names, b"")
                    .is_err_and(|refusal| refusal.code == Code::NoRight)
        };
        keys.into_iter().filter(is_allowed).find_map(|UsedKey { names, how }| {
            self.conflict_at(Requester::Other, &bucket.path, PathUse::LooksUp).or_else(|| {
                let path = entry_path(self.tree.resolve(&bucket.path).ok()?, &names.join(&b'/'));
                self.conflict_at(Requester::Other, &path, how)
            })
        })
    }

    pub(crate) fn conflict_of_stat(&self, request: &StatObject) -> Option<DelegationConflict> {
        match &request.key[..] {
            [] => self.conflict_at(Requester::Other, &request.bucket.path, PathUse::LooksUp),
            key => self.conflict_of_keys(&request.bucket, used_key(key, PathUse::ReadsDirectory)),
        }
    }

    /// A page ends before a delegated directory, so a listing only recalls a directory with which its page
    /// would begin.
    pub(crate) fn conflict_of_listing(&self, request: &ListObjects) -> Option<DelegationConflict> {
        let top = UsedKey { names: split_prefix(&request.prefix).0, how: PathUse::ReadsDirectory };
        self.conflict_of_keys(&request.bucket, [top]).or_else(|| {
            match self.listing(None, request, 1).ok()? {
                Listing::Page(_) => None,
                Listing::Delegated(directory) => Some(DelegationConflict {
                    holder: self.delegated_to(directory)?,
                    directory,
                    recalls_all: false,
                }),
            }
        })
    }
}

/// The names that a change removes from implicit directories, which disappear with their last entry.
type RemovedNames<'a> = BTreeMap<FileId, BTreeSet<&'a [u8]>>;

impl AffectedEntries<'_> {
    /// Adds the cache entries for these keys, and for the implicit directories that may be removed with them.
    pub fn add_keys<'k>(&mut self, bucket: &BucketRef, keys: impl Iterator<Item = UsedKey<'k>>) {
        let mut keys = keys.peekable();
        let Some(bucket) = keys.peek().and_then(|_| self.add_traversed(&bucket.path)) else { return };
        let mut removed = RemovedNames::new();
        for UsedKey { names, how } in keys {
            self.add_name(&entry_path(bucket, &names.join(&b'/')));
            if how != PathUse::Creates {
                self.add_pruned_dirs(bucket, &names, &mut removed);
            }
        }
        for (directory, names) in removed {
            let of = self.state.entry_count(directory).expect("it has entries");
            let kind = CacheEffect::Shrinks { by: names.len() as u64, of };
            self.list.push(AffectedEntry { directory, name: None, inode: None, kind });
        }
    }

    /// Adds the components of a path as traversed, up to the first missing one. Returns the inode at its end.
    fn add_traversed(&mut self, path: &[u8]) -> Option<FileId> {
        let Route { from, names } = Route::of(path).ok()?;
        names.into_iter().try_fold(from, |directory, name| {
            let inode = self.state.tree.child(directory, name);
            let name = Some(name.to_vec());
            let kind = CacheEffect::Traversed;
            self.list.push(AffectedEntry { directory, name, inode, kind });
            inode
        })
    }

    /// Adds the implicit directories that become empty if this key is removed. Directories with a quota or
    /// other settings are included, since they can lose those before the change is applied.
    fn add_pruned_dirs<'k>(&mut self, bucket: FileId, names: &[&'k [u8]], removed: &mut RemovedNames<'k>) {
        let state = self.state;
        let path_inodes = state.inodes_along(bucket, names);
        if path_inodes.len() <= names.len() {
            return;
        }
        for (depth, directory) in path_inodes[..names.len()].iter().enumerate().rev() {
            if state.tree.inodes().get(directory).is_none_or(|inode| inode.origin() != Origin::Put) {
                return;
            }
            let gone = removed.entry(*directory).or_default();
            gone.insert(names[depth]);
            if depth == 0 || Some(gone.len() as u64) < state.entry_count(*directory) {
                return;
            }
            self.add_name(&entry_path(path_inodes[depth - 1], names[depth - 1]));
        }
    }
}
