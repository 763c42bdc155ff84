//! Finds the directories with uploads in parts, wherever they were moved, so that gateways can end old uploads.

use super::place::is_uploads;
use crate::access::Limits;
use crate::tree::Tree;
use crate::{Answer, Metadata};
use common::FileId;
use common::limits::LIST_PAGE_MAX;
use common::wire::objects::BucketRef;
use imbl::OrdSet;
use std::ops::Bound;

/// The directories that have an entry `UPLOADS`. It follows from the names, so it is not stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UploadIndex(OrdSet<FileId>);

impl UploadIndex {
    /// Reads all names of a tree.
    pub fn of(tree: &Tree) -> UploadIndex {
        let entries = tree.dentries.keys().filter(|(_, name)| is_uploads(name.bytes()));
        UploadIndex(entries.map(|(directory, _)| *directory).collect())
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
}

impl Metadata {
    /// Answers `BucketsWithUploads`. `by` is the client if it is limited to a directory.
    pub(crate) fn buckets_with_uploads(
        &self,
        by: Option<&Limits>,
        below: &BucketRef,
        after: FileId,
    ) -> Answer<Vec<FileId>> {
        let top = self.reach(&self.bucket(by, below)?, &[], b"")?[0];
        let rest = self.tree.uploads.0.range((Bound::Excluded(after), Bound::Unbounded)).copied();
        let within = rest.filter(|bucket| self.tree.above(*bucket).any(|directory| directory == top));
        Ok(within.take(LIST_PAGE_MAX as usize).collect())
    }
}
