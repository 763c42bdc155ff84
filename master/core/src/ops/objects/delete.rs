//! Deletes objects, uploads and buckets, and the directories that were only there for them.

use super::ObjectOps;
use crate::tree::inode::Origin;
use crate::tree::uploads::is_uploads;
use crate::tree::{or_not_found, require_at};
use crate::views::keys::{AccessIntent, Bucket, KeyPath};
use crate::{Answer, ClientScope, require_rules};
use common::wire::objects::{Condition, DeleteObjects, Deletion, UPLOADS};
use common::wire::path::entry_path;
use common::{Code, Feature, FileId};

/// Maximum number of directories that `Deletion::EmptyTree` examines, while all other changes wait.
const EMPTY_TREE_DIRECTORIES_MAX: u64 = 20_000;

impl ObjectOps<'_> {
    fn uploads_of(&self, bucket: FileId) -> Option<FileId> {
        self.namespace
            .tree()
            .child(bucket, UPLOADS.as_bytes())
            .filter(|uploads| self.namespace.tree().is_directory(*uploads))
    }

    fn is_empty_bucket(&self, bucket: FileId) -> bool {
        let ignored = self.uploads_of(bucket).filter(|uploads| self.trees().entry_count(*uploads) == Some(0));
        self.trees().entry_count(bucket) == Some(ignored.is_some().into())
    }

    /// Whether a bucket has nothing but uploads, and directories that are no objects and have no settings.
    fn has_only_directories(&self, bucket: FileId) -> bool {
        let tree = self.namespace.tree();
        let uploads = self.uploads_of(bucket);
        let mut unvisited = vec![bucket];
        let mut count = 0;
        while let Some(directory) = unvisited.pop() {
            for (child, _) in tree.entries(directory).filter(|(child, _)| Some(*child) != uploads) {
                count += 1;
                let is_object =
                    !tree.is_directory(child) || tree.inodes()[&child].origin() == Origin::DirectoryKey;
                if is_object || self.has_settings(child) || count > EMPTY_TREE_DIRECTORIES_MAX {
                    return false;
                }
                unvisited.push(child);
            }
        }
        true
    }

    /// Carries out `DeleteObjects`, and returns why each deletion was refused. `by` is the client if it is
    /// limited to a directory.
    pub(crate) fn delete_objects(
        &mut self,
        by: Option<&ClientScope>,
        request: &DeleteObjects,
        now: i64,
    ) -> Answer<Vec<Option<Code>>> {
        // Masters of earlier builds could not read the result in a Raft snapshot.
        require_rules(self.step.rules, Feature::Objects, "objects")?;
        if request.deletions.is_empty() {
            return Ok(vec![]);
        }

        let bucket = self.keys().resolve_bucket(by, &request.bucket)?;
        let needs_bucket = request.deletions.iter().any(|deletion| !matches!(deletion, Deletion::Unnamed(_)));
        // `NoRight` is reported per deletion. Otherwise the form of the reply would reveal whether the bucket
        // exists.
        if let Err(refusal) = self.keys().walk_allowed(&bucket, &[], b"")
            && refusal.code == Code::NoBucket
            && needs_bucket
        {
            return Err(refusal);
        }

        let mut delete = |deletion: &Deletion| match deletion {
            Deletion::Key { key, condition } => self.delete_key(&bucket, key, *condition, request.trash, now),
            Deletion::Unnamed(file) => {
                if self.is_own_upload(by, *file) {
                    self.expiry_ops().delete_unnamed(*file, now);
                }
                Ok(())
            }
            Deletion::Upload(upload) => self.delete_upload(&bucket, upload, now),
            Deletion::EmptyDirectory(name) => {
                self.delete_directory(&bucket, name, Self::is_empty_bucket, request.trash, now)
            }
            Deletion::EmptyTree(name) => {
                self.delete_directory(&bucket, name, Self::has_only_directories, request.trash, now)
            }
        };
        Ok(request.deletions.iter().map(|deletion| delete(deletion).err().map(|why| why.code)).collect())
    }

    pub(super) fn delete_key(
        &mut self,
        bucket: &Bucket,
        key: &[u8],
        condition: Condition,
        trash: bool,
        now: i64,
    ) -> Answer<()> {
        let place = self.keys().resolve_key(bucket, key, AccessIntent::Write)?;
        let object = self.keys().object_at(&place);
        self.objects().check_object_condition(condition, object, key)?;
        match object {
            None => {}
            Some(directory) if place.ends_with_slash => {
                self.namespace.set_object_metadata(directory, vec![], None);
                self.namespace.tree_mut().change(directory, |inode| {
                    inode.set_origin(Origin::Put);
                    inode.ctime_ns = now;
                });
                self.prune_empty_dirs(&place, place.names.len(), now);
            }
            Some(_) => {
                self.remove_key(bucket, &place, trash, now);
                self.prune_empty_dirs(&place, place.names.len() - 1, now);
            }
        }
        Ok(())
    }

    fn delete_upload(&mut self, bucket: &Bucket, upload: &[u8], now: i64) -> Answer<()> {
        // Only the gateway knows the key of the upload, and checks that an S3 key may write it.
        bucket.permits(AccessIntent::Write, &[], upload)?;
        self.keys().visible_directory(bucket)?;
        let upload = self.keys().resolve_upload(bucket, upload)?;
        self.remove_upload(&upload, now);
        Ok(())
    }

    fn delete_directory(
        &mut self,
        bucket: &Bucket,
        name: &[u8],
        may_go: fn(&Self, FileId) -> bool,
        trash: bool,
        now: i64,
    ) -> Answer<()> {
        let place = self.keys().resolve_key(bucket, name, AccessIntent::Write)?;
        // Require access to the parent, so that no client removes the directory to which it is limited.
        self.keys().walk_allowed(bucket, &place.names[..place.names.len() - 1], name)?;
        let directory =
            or_not_found(place.inode().filter(|id| self.namespace.tree().is_directory(*id)), name)?;
        require_at(may_go(self, directory), Code::NotEmpty, name)?;
        self.trees().refuse_with_snapshots(directory, name)?;
        // The directory goes into the trash, too, because the paths of its deleted objects are relative to
        // it. Uploads always go there, since a program may have moved files into them.
        let has_uploads =
            self.uploads_of(directory).is_some_and(|uploads| self.trees().entry_count(uploads) > Some(0));
        self.remove_key(bucket, &place, trash || has_uploads, now);
        self.prune_empty_dirs(&place, place.names.len() - 1, now);
        Ok(())
    }

    /// Removes the name to which a key leads.
    pub(super) fn remove_key(&mut self, bucket: &Bucket, place: &KeyPath, trash: bool, now: i64) {
        let is_part = bucket.is_in_uploads || place.names.iter().any(|name| is_uploads(name));
        let (parent, name) = place.entry();
        if !trash || is_part {
            return self.remove_name(parent, name, now);
        }
        // The path begins at the bucket, since the directories below it may be removed with this key.
        let path = entry_path(place.inodes[0], place.key);
        self.change_keeping_origin(parent, |ops| ops.name_ops().delete_entry(parent, name, &path, now));
    }

    /// Removes a name, bypassing the trash. The file stays for a while for current readers.
    pub(super) fn remove_name(&mut self, parent: FileId, name: &[u8], now: i64) {
        self.change_keeping_origin(parent, |ops| ops.name_ops().discard_entry(parent, name, now));
    }

    /// Removes the empty implicit directory at this depth of a key's path, and the ancestors that become
    /// empty, up to the bucket. Only the highest one is unlinked.
    pub(super) fn prune_empty_dirs(&mut self, place: &KeyPath, depth: usize, now: i64) {
        let goes = |at: &usize| {
            let directory = place.inodes[*at];
            self.namespace.tree().inodes()[&directory].origin() == Origin::Put
                && self.trees().entry_count(directory) == Some((*at < depth).into())
                && !self.has_settings(directory)
                && self.history.snapshots().values().all(|snapshot| snapshot.head.root != directory)
        };
        if let Some(highest) = (1..=depth).rev().take_while(goes).last() {
            self.remove_name(place.inodes[highest - 1], place.names[highest - 1], now);
        }
    }

    /// Whether a directory has settings of its own, or is the root of a client or S3 key.
    fn has_settings(&self, directory: FileId) -> bool {
        self.namespace.tree().policies().get(&directory).is_some_and(|policy| *policy != Default::default())
            || self.namespace.quotas().is_set_on(directory)
            || self.namespace.erasure_policies().contains_key(&directory)
            || self.history.retention().plans().contains_key(&directory)
            || self.namespace.lifecycles().all().contains_key(&directory)
            || self.namespace.cold_policies().contains_key(&directory)
            || self.access.is_client_root(directory)
    }
}
