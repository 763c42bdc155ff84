//! The index of the directories that have multipart uploads.

use super::Tree;
use common::FileId;
use common::wire::objects::UPLOADS;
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
