//! The index of the directories that have multipart uploads.

use super::Tree;
use common::FileId;
use common::wire::objects::{UPLOAD_KEY_XATTR, UPLOADS};
use imbl::OrdSet;
use std::ops::Bound;

pub(crate) fn is_uploads(name: &[u8]) -> bool {
    name == UPLOADS.as_bytes()
}

/// The directories that contain an `UPLOADS` entry. Derived from the tree, so not saved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UploadIndex(OrdSet<FileId>);

impl UploadIndex {
    /// Reads all names of a tree.
    pub fn of(tree: &Tree) -> UploadIndex {
        let entries = tree.dentries.iter().filter(|dentry| is_uploads(dentry.name));
        UploadIndex(entries.map(|dentry| dentry.directory).collect())
    }

    pub fn on_link(&mut self, directory: FileId, name: &[u8]) {
        if is_uploads(name) {
            self.0.insert(directory);
        }
    }

    pub fn on_unlink(&mut self, directory: FileId, name: &[u8]) {
        if is_uploads(name) {
            self.0.remove(&directory);
        }
    }

    pub fn contains(&self, directory: FileId) -> bool {
        self.0.contains(&directory)
    }

    /// The directories with ids above `directory`.
    pub fn after(&self, directory: FileId) -> impl Iterator<Item = FileId> {
        self.0.range((Bound::Excluded(directory), Bound::Unbounded)).copied()
    }
}

impl Tree {
    /// The uploads of a bucket with their keys, among at most this many entries.
    pub(crate) fn uploads_in(&self, bucket: FileId, most: usize) -> impl Iterator<Item = (FileId, &[u8])> {
        let all = self.child(bucket, UPLOADS.as_bytes()).into_iter().flat_map(|all| self.entries(all));
        all.take(most).filter(|(id, _)| self.is_directory(*id)).filter_map(|(id, _)| {
            let (_, key) =
                self.extras().get(&id)?.xattrs.iter().find(|(name, _)| name == UPLOAD_KEY_XATTR)?;
            Some((id, &key[..]))
        })
    }

    /// Whether a directory is that of the uploads of a bucket, or lies in one.
    pub(crate) fn is_in_uploads(&self, directory: FileId) -> bool {
        self.upwards(directory).zip(self.ancestors(directory)).any(|(child, parent)| {
            self.uploads().contains(parent) && self.child(parent, UPLOADS.as_bytes()) == Some(child)
        })
    }
}
