//! Resolves object keys, and checks access to them. The caller and the S3 key of a request can each be
//! limited to a directory. Bucket path and key together must lead through both directories, or begin within
//! them. The check compares inodes, so it survives renames. All other paths get the same refusal, whether
//! they exist or not.

mod uploads;

use crate::requests::keys::{UsedKey, names_of_upload};
use crate::tree::uploads::is_uploads;
use crate::tree::{refuse, route};
use crate::{Access, Answer, ClientScope, History, Namespace, ROOT, Step, Trees};
use common::wire::access::Rights;
use common::wire::client_master::SNAPSHOT_DIR;
use common::wire::objects::lifecycle::{LifecycleForm, LifecycleRule};
use common::wire::objects::{BucketRef, UPLOADS, names_of_key};
use common::wire::path::Route;
use common::{ClientNumber, Code, FileId, Refusal};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AccessIntent {
    Read,
    Write,
}

/// The bucket of a request, and what the request may do there.
#[derive(Clone)]
pub(crate) struct Bucket<'a> {
    path: &'a [u8],
    /// `None` if the bucket does not exist.
    directory: Option<FileId>,
    caller_root: Option<AccessRoot>,
    s3_key_root: Option<AccessRoot>,
    has_s3_key: bool,
    may_write: bool,
    is_in_snapshot: bool,
    /// Whether the bucket's path leads through an `UPLOADS` directory.
    pub is_in_uploads: bool,
}

/// A directory to which a request is limited.
#[derive(Clone, Copy)]
struct AccessRoot {
    directory: FileId,
    /// Whether the bucket lies within the directory. Otherwise each key must lead through the directory.
    contains_bucket: bool,
}

/// An object key, resolved to inodes as far as they exist.
pub(crate) struct KeyPath<'a> {
    pub key: &'a [u8],
    /// The components of the key; never empty.
    pub names: Vec<&'a [u8]>,
    pub ends_with_slash: bool,
    /// The bucket, and the inodes of the names as far as they exist. All but the last are directories.
    pub inodes: Vec<FileId>,
}

impl KeyPath<'_> {
    /// The inode of the key's last component, if it exists.
    pub fn inode(&self) -> Option<FileId> {
        self.inodes.get(self.names.len()).copied()
    }

    /// The directory and name of the inode that was found.
    pub fn entry(&self) -> (FileId, &[u8]) {
        let last = self.names.len() - 1;
        (self.inodes[last], self.names[last])
    }

    /// The first `depth` components of the key, without a trailing `/`.
    pub fn key_prefix(&self, depth: usize) -> String {
        String::from_utf8_lossy(&self.names[..depth].join(&b'/')).into_owned()
    }
}

impl Bucket<'_> {
    /// Refuses reserved names, and writes with a read-only S3 key or into a snapshot. `key` is for the
    /// refusal.
    pub fn permits(&self, intent: AccessIntent, names: &[&[u8]], key: &[u8]) -> Answer<()> {
        if self.is_reserved(names) {
            return Err(Refusal::new(Code::BadName, format!("the part {UPLOADS:?} of the key is reserved")));
        }
        match intent {
            AccessIntent::Write if !self.may_write => {
                Err(Refusal::new(Code::NoRight, "this S3 key may only read"))
            }
            AccessIntent::Write if self.is_in_snapshot || names.contains(&SNAPSHOT_DIR) => {
                refuse(Code::ReadOnly, key)
            }
            AccessIntent::Write | AccessIntent::Read => Ok(()),
        }
    }

    /// Whether these names lead to uploads, which only gateways themselves may use.
    pub fn is_reserved(&self, names: &[&[u8]]) -> bool {
        self.has_s3_key && names.iter().any(|name| is_uploads(name))
    }

    /// This bucket with only the caller's rights, ignoring the S3 key's.
    pub fn without_s3_key(&self) -> Self {
        Bucket { s3_key_root: None, has_s3_key: false, ..self.clone() }
    }

    /// Whether the request may see the last of these inodes, which form a path from the bucket.
    pub fn can_see(&self, inodes: &[FileId]) -> bool {
        let mut roots = self.caller_root.iter().chain(&self.s3_key_root);
        roots.all(|root| root.contains_bucket || inodes.contains(&root.directory))
    }
}

/// Resolves buckets and keys for a caller.
#[derive(Clone, Copy)]
pub struct Keys<'s> {
    pub(crate) namespace: &'s Namespace,
    pub(crate) history: &'s History,
    pub(crate) access: &'s Access,
    pub(crate) step: Step,
}

impl<'s> Keys<'s> {
    /// Looks up the bucket of a request. A missing bucket is only reported when it is used.
    pub(crate) fn resolve_bucket<'a>(
        self,
        by: Option<&ClientScope>,
        bucket: &'a BucketRef,
    ) -> Answer<Bucket<'a>> {
        let Route { from, names } = route(&bucket.path)?;
        let rights = bucket.s3_key.map(|key| self.rights_of_s3_key(key)).transpose()?;
        // As in other requests, inodes outside the caller's directory are treated as nonexistent.
        let may_begin = from == ROOT || by.is_none_or(|by| self.trees().is_within(by.root, from));
        let inodes = if may_begin { self.trees().inodes_along(from, &names) } else { vec![] };

        let root = |directory| AccessRoot {
            directory,
            contains_bucket: self.trees().is_within(directory, from) || inodes.contains(&directory),
        };
        let is_there = |id: &FileId| match id.snapshot_and_file() {
            _ if self.trees().entry_count(*id).is_none() => false,
            (0 | FileId::SNAPSHOT_MAX, directory) => self.namespace.tree().is_live(directory),
            _ => true,
        };

        Ok(Bucket {
            path: &bucket.path,
            directory: inodes.get(names.len()).copied().filter(is_there),
            caller_root: by.map(|by| root(by.root)),
            s3_key_root: rights.map(|rights| rights.root).filter(|directory| *directory != ROOT).map(root),
            has_s3_key: rights.is_some(),
            may_write: rights.is_none_or(|rights| rights.write),
            is_in_snapshot: from.snapshot_and_file().0 > 0 || names.contains(&SNAPSHOT_DIR),
            is_in_uploads: names.iter().any(|name| is_uploads(name)),
        })
    }

    /// The directory of a bucket. An S3 key that is limited to a subdirectory may see it, too.
    pub(crate) fn visible_directory(self, bucket: &Bucket) -> Answer<FileId> {
        let both = bucket.directory.zip(bucket.s3_key_root);
        let is_above = both
            .is_some_and(|(at, root)| self.namespace.tree().ancestors(root.directory).any(|dir| dir == at));
        let inodes = if is_above {
            self.walk_allowed(&bucket.without_s3_key(), &[], b"")?
        } else {
            self.walk_allowed(bucket, &[], b"")?
        };
        Ok(inodes[0])
    }

    /// Looks up a key, if the request may use it.
    pub(crate) fn resolve_key<'k>(
        self,
        bucket: &Bucket,
        key: &'k [u8],
        intent: AccessIntent,
    ) -> Answer<KeyPath<'k>> {
        let (names, ends_with_slash) = names_of_key(key)?;
        bucket.permits(intent, &names, key)?;
        let inodes = self.walk_allowed(bucket, &names, key)?;
        Ok(KeyPath { key, names, ends_with_slash, inodes })
    }

    /// The existing inodes from the bucket along these names, if the request has access to them. `key` is for
    /// the refusal.
    pub(crate) fn walk_allowed(self, bucket: &Bucket, names: &[&[u8]], key: &[u8]) -> Answer<Vec<FileId>> {
        let inodes = bucket.directory.map_or(vec![], |directory| self.trees().inodes_along(directory, names));
        if !bucket.can_see(&inodes) {
            let what = match key {
                [] => "the bucket".into(),
                key => format!("{:?}", String::from_utf8_lossy(key)),
            };
            let whose = if bucket.has_s3_key { "S3 key" } else { "client" };
            let about = format!("this {whose} is limited to a directory, and {what} lies outside");
            return Err(Refusal::new(Code::NoRight, about));
        }
        if inodes.is_empty() { refuse(Code::NoBucket, bucket.path) } else { Ok(inodes) }
    }

    /// The rights of an S3 key, at the time of the last log entry.
    ///
    /// # Errors
    /// `CredentialRemoved`: the key was removed or has expired, or this number is not that of an S3 key.
    pub fn rights_of_s3_key(self, key: ClientNumber) -> Answer<Rights> {
        match self.access.s3_key(key) {
            Some(known) if !known.is_expired(self.step.clock_ns) => Ok(known.rights),
            _ => Err(Refusal::new(Code::CredentialRemoved, key)),
        }
    }

    /// The object that currently exists at a resolved key.
    pub(crate) fn object_at(self, place: &KeyPath) -> Option<FileId> {
        let is_object = |id: &FileId| {
            if place.ends_with_slash { self.trees().is_directory_key(*id) } else { self.trees().is_file(*id) }
        };
        place.inode().filter(is_object)
    }

    /// The last two inodes that exist on the path of each key which the request may use.
    pub(crate) fn ends_of_keys<'a>(
        self,
        by: Option<&ClientScope>,
        bucket: &BucketRef,
        keys: impl Iterator<Item = UsedKey<'a>>,
    ) -> Vec<FileId> {
        let Ok(bucket) = self.resolve_bucket(by, bucket) else { return vec![] };
        let paths = keys.filter_map(|UsedKey { names, .. }| self.walk_allowed(&bucket, &names, b"").ok());
        paths.flat_map(|inodes| inodes.into_iter().rev().take(2)).collect()
    }

    /// The lifecycle rules and their form. The rules of a bucket that was moved away are shown as disabled,
    /// so that they can be found and removed before it is moved back.
    pub(crate) fn lifecycle_of(
        self,
        by: Option<&ClientScope>,
        bucket: &BucketRef,
    ) -> Answer<(Vec<LifecycleRule>, LifecycleForm)> {
        let bucket = self.resolve_bucket(by, bucket)?;
        let directory = self.visible_directory(&bucket)?;
        let mut rules = match self.namespace.lifecycles().all().get(&directory) {
            // The rules name prefixes, which an S3 key for a part of the bucket must not learn.
            Some(lifecycle) => self.walk_allowed(&bucket, &[], b"").map(|_| lifecycle.rules().to_vec())?,
            None => vec![],
        };
        if self.namespace.lifecycles().in_effect(self.namespace.tree(), directory).is_none() {
            rules.iter_mut().for_each(|rule| rule.is_enabled = false);
        }
        Ok((rules, self.namespace.lifecycles().form_of(directory)))
    }

    /// The directory of an upload, if it can be removed. It can lie outside the directory of an S3 key.
    pub(crate) fn resolve_upload<'a>(self, bucket: &Bucket, upload: &'a [u8]) -> Answer<KeyPath<'a>> {
        let names = names_of_upload(upload);
        let inodes =
            self.trees().inodes_along(self.walk_allowed(&bucket.without_s3_key(), &[], b"")?[0], &names);
        let place = KeyPath { key: upload, names, ends_with_slash: true, inodes };
        let is_upload =
            |id: &FileId| id.snapshot_and_file().0 == 0 && self.namespace.tree().is_directory(*id);
        match place.inode().filter(is_upload) {
            Some(directory) => self.trees().refuse_with_snapshots(directory, upload).map(|()| place),
            None => refuse(Code::NoUpload, upload),
        }
    }

    fn trees(self) -> Trees<'s> {
        Trees { namespace: self.namespace, history: self.history, step: self.step }
    }
}
