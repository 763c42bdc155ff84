//! What requests about objects need from mounts: delegated directories back, and names out of their caches.
//! A sender's own delegations are recalled, too: any directory on the way can go with a key.
//!
//! That happens before a request is carried out. So what lies outside the directory of its sender is refused
//! first: otherwise the sender could disturb the mounts of strangers, and learn which names they have.

use super::list::{Listing, split_prefix};
use crate::requests::keys::{UsedKey, keys_of_deletions, keys_of_put, used};
use crate::requests::{Replaced, Use};
use crate::sharing::cached_places::Places;
use crate::tree::inode::Origin;
use crate::tree::uploads::is_uploads;
use crate::{Answer, Asker, CachedPlace, DelegationConflict, Limits, Metadata, PlaceKind};
use common::wire::client_master::{MasterRequest, Mutation};
use common::wire::objects::{BucketRef, ListObjects, StatObject};
use common::wire::path::{Route, entry_path};
use common::{Code, FileId};
use std::collections::{BTreeMap, BTreeSet};

impl Metadata {
    /// Refuses a question of a limited client about what lies outside its directory.
    pub(crate) fn limit_object_request(&self, by: &Limits, request: &mut MasterRequest) -> Answer<()> {
        match &*request {
            MasterRequest::ListObjects(list) | MasterRequest::ListObjectsPlus(list) => {
                self.limit_keys(by, &list.bucket, [(split_prefix(&list.prefix).0, Use::Enters)])
            }
            MasterRequest::BucketsWithUploads { below, .. } => {
                self.limit_keys(by, below, [(vec![], Use::Enters)])
            }
            MasterRequest::StatObject(stat) if stat.key.is_empty() => {
                self.limit_keys(by, &stat.bucket, [(vec![], Use::Enters)])
            }
            MasterRequest::StatObject(stat) => {
                self.limit_keys(by, &stat.bucket, used(&stat.key, Use::Enters))
            }
            _ => Err(Code::NoRight.into()),
        }
    }

    /// The same for a change. One key outside refuses all deletions.
    pub(crate) fn limit_object_change(
        &self,
        by: &Limits,
        change: &mut Mutation,
        _: &mut Replaced,
    ) -> Answer<()> {
        match &*change {
            Mutation::PutObject(put) => self.limit_keys(by, &put.bucket, keys_of_put(put)),
            Mutation::DeleteObjects(request) => {
                self.limit_keys(by, &request.bucket, keys_of_deletions(request))
            }
            _ => Err(Code::NoRight.into()),
        }
    }

    fn limit_keys<'a>(
        &self,
        by: &Limits,
        bucket: &BucketRef,
        keys: impl IntoIterator<Item = UsedKey<'a>>,
    ) -> Answer<()> {
        let own = BucketRef { path: bucket.path.clone(), s3_key: None };
        let bucket = self.bucket(Some(by), &own)?;
        keys.into_iter().try_for_each(|(names, _)| match self.reach(&bucket, &names, &names.join(&b'/')) {
            Err(refusal) if refusal.code == Code::NoRight => Err(refusal),
            _ => Ok(()),
        })
    }

    /// The first delegation on the way to these keys. Those outside the directory of an S3 key need none.
    pub(crate) fn conflict_of_keys<'a>(
        &self,
        bucket: &BucketRef,
        keys: impl IntoIterator<Item = UsedKey<'a>>,
    ) -> Option<DelegationConflict> {
        let judged = self.bucket(None, bucket).ok()?;
        let is_allowed = |(names, _): &UsedKey| {
            names.first().is_some_and(|name| is_uploads(name))
                || !self.reach(&judged, names, b"").is_err_and(|refusal| refusal.code == Code::NoRight)
        };
        keys.into_iter().filter(is_allowed).find_map(|(names, how)| {
            self.conflict_at(Asker::Other, &bucket.path, Use::Looks).or_else(|| {
                let path = entry_path(self.tree.resolve(&bucket.path).ok()?, &names.join(&b'/'));
                self.conflict_at(Asker::Other, &path, how)
            })
        })
    }

    pub(crate) fn conflict_of_stat(&self, request: &StatObject) -> Option<DelegationConflict> {
        match &request.key[..] {
            [] => self.conflict_at(Asker::Other, &request.bucket.path, Use::Looks),
            key => self.conflict_of_keys(&request.bucket, used(key, Use::Enters)),
        }
    }

    /// A listing ends before a delegated directory. That is recalled when a request begins with it.
    pub(crate) fn conflict_of_listing(&self, request: &ListObjects) -> Option<DelegationConflict> {
        let top = (split_prefix(&request.prefix).0, Use::Enters);
        self.conflict_of_keys(&request.bucket, [top]).or_else(|| {
            match self.listing(None, request, 1).ok()? {
                Listing::Page(_) => None,
                Listing::Delegated(directory) => {
                    Some(DelegationConflict { holder: self.delegated_to(directory)?, directory, all: false })
                }
            }
        })
    }
}

/// The names that a change removes from directories which go with their last entry.
type Removed<'a> = BTreeMap<FileId, BTreeSet<&'a [u8]>>;

impl Places<'_> {
    /// The names in these keys, and the directories that may go with them.
    pub fn keys<'k>(&mut self, bucket: &BucketRef, keys: impl Iterator<Item = UsedKey<'k>>) {
        let mut keys = keys.peekable();
        let Some(bucket) = keys.peek().and_then(|_| self.passed(&bucket.path)) else { return };
        let mut removed = Removed::new();
        for (names, how) in keys {
            self.name(&entry_path(bucket, &names.join(&b'/')));
            if how != Use::Creates {
                self.pruned(bucket, &names, &mut removed);
            }
        }
        for (directory, names) in removed {
            let of = self.state.entries_in(directory).expect("it has entries");
            let kind = PlaceKind::Shrinks { by: names.len() as u64, of };
            self.list.push(CachedPlace { directory, name: None, inode: None, kind });
        }
    }

    /// The names in a path, up to the first that is missing. Returns the inode at its end.
    fn passed(&mut self, path: &[u8]) -> Option<FileId> {
        let Route { from, names } = Route::of(path).ok()?;
        names.into_iter().try_fold(from, |directory, name| {
            let inode = self.state.tree.child(directory, name);
            let (name, kind) = (Some(name.to_vec()), PlaceKind::Passed);
            self.list.push(CachedPlace { directory, name, inode, kind });
            inode
        })
    }

    /// The directories that lose their last entry if the last of these names goes. Those with a quota or the
    /// like count, too: they can lose it before the change is applied.
    fn pruned<'k>(&mut self, bucket: FileId, names: &[&'k [u8]], removed: &mut Removed<'k>) {
        let state = self.state;
        let trail = state.trail(bucket, names);
        if trail.len() <= names.len() {
            return;
        }
        for (depth, directory) in trail[..names.len()].iter().enumerate().rev() {
            if state.tree.inodes.get(directory).is_none_or(|inode| inode.origin() != Origin::Put) {
                return;
            }
            let gone = removed.entry(*directory).or_default();
            gone.insert(names[depth]);
            if depth == 0 || Some(gone.len() as u64) < state.entries_in(*directory) {
                return;
            }
            self.name(&entry_path(trail[depth - 1], names[depth - 1]));
        }
    }
}
