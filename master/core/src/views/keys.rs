//! Resolves object keys, and checks access to them. The caller and the S3 key of a request can each be
//! limited to a directory. Bucket path and key together must lead through both directories, or begin within
//! them. The check compares inodes, so it survives renames. All other paths get the same refusal, whether
//! they exist or not.

use crate::tree::uploads::is_uploads;
use crate::tree::{refuse, route};
use crate::{Answer, ClientScope, Metadata, ROOT};
use common::wire::client_master::SNAPSHOT_DIR;
use common::wire::objects::{BucketRef, UPLOADS, names_of_key};
use common::wire::path::Route;
use common::{Code, FileId, Refusal};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AccessIntent {
    Read,
    Write,
}

/// The bucket of a request, and what the request may do there.
#[derive(Clone)]
pub(super) struct Bucket<'a> {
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
pub(super) struct KeyPath<'a> {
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

impl Metadata {
    /// Looks up the bucket of a request. A missing bucket is only reported when it is used.
    pub(super) fn resolve_bucket<'a>(
        &self,
        by: Option<&ClientScope>,
        bucket: &'a BucketRef,
    ) -> Answer<Bucket<'a>> {
        let Route { from, names } = route(&bucket.path)?;
        let rights = bucket.s3_key.map(|key| self.rights_of_s3_key(key)).transpose()?;
        // As in other requests, inodes outside the caller's directory are treated as nonexistent.
        let may_begin = from == ROOT || by.is_none_or(|by| self.is_within(by.root, from));
        let inodes = if may_begin { self.inodes_along(from, &names) } else { vec![] };
        let root = |directory| AccessRoot {
            directory,
            contains_bucket: self.is_within(directory, from) || inodes.contains(&directory),
        };
        let is_there = |id: &FileId| match id.snapshot_and_file() {
            _ if self.entry_count(*id).is_none() => false,
            (0 | FileId::SNAPSHOT_MAX, directory) => self.tree.is_live(directory),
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
    pub(super) fn visible_directory(&self, bucket: &Bucket) -> Answer<FileId> {
        let both = bucket.directory.zip(bucket.s3_key_root);
        let is_above =
            both.is_some_and(|(at, root)| self.tree.ancestors(root.directory).any(|dir| dir == at));
        let inodes = if is_above {
            self.walk_allowed(&bucket.without_s3_key(), &[], b"")?
        } else {
            self.walk_allowed(bucket, &[], b"")?
        };
        Ok(inodes[0])
    }

    /// Looks up a key, if the request may use it.
    pub(super) fn resolve_key<'k>(
        &self,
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
    pub(super) fn walk_allowed(&self, bucket: &Bucket, names: &[&[u8]], key: &[u8]) -> Answer<Vec<FileId>> {
        let inodes = bucket.directory.map_or(vec![], |directory| self.inodes_along(directory, names));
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

    /// `from` and the inodes to which these names lead, as far as they exist.
    pub(super) fn inodes_along(&self, from: FileId, names: &[&[u8]]) -> Vec<FileId> {
        let mut names = names.iter();
        let first = self.inode(from).map(|_| from);
        std::iter::successors(first, |at| self.lookup_child(*at, names.next()?)).collect()
    }

    /// The inode with this name in a directory, in the live tree or in a snapshot.
    pub(super) fn lookup_child(&self, directory: FileId, name: &[u8]) -> Option<FileId> {
        match directory.snapshot_and_file() {
            (0, _) if name == SNAPSHOT_DIR => {
                self.entry_count(directory).map(|_| directory.in_snapshot(FileId::SNAPSHOT_MAX))
            }
            (FileId::SNAPSHOT_MAX, root) => Some(root.in_snapshot(self.snapshots.find(root, name)?)),
            (number, inner) => Some(self.tree_of(directory)?.0.child(inner, name)?.in_snapshot(number)),
        }
    }
}
