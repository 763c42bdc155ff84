//! Clears an object's description (its content tag and `user.s3.*` attributes) when its data changes.
//!
//! | Change | Tag | Attributes |
//! |---|---|---|
//! | `BeginWrite`, truncation, punched chunks, `Publish` | Goes | Go |
//! | Added chunks and holes, reported writes | Goes | Go if there was a tag |
//! | The modification time is set | Goes | Stay |
//!
//! A mount delays the changes of the second row, so they can arrive after attributes that a program has set
//! for the new data, as `cp -a` does. But a file that still has its tag was written without `BeginWrite`.

use super::ATTRIBUTE_PREFIX;
use crate::Metadata;
use crate::tree::Tree;
use common::wire::client_master::WriteReport;
use common::{ClientId, Feature, FileId};

impl Metadata {
    /// Whether a file has a content tag or S3 attributes, which `Attr` flags as `DESCRIBED`.
    pub(crate) fn has_object_metadata(&self, tree: &Tree, file: FileId) -> bool {
        let mut xattrs = tree.extras().get(&file).into_iter().flat_map(|extra| &extra.xattrs);
        self.rules.has(Feature::BeginWrite)
            && (tree.tags().get(file).is_some() || xattrs.any(|(name, _)| name.starts_with(ATTRIBUTE_PREFIX)))
    }

    pub(crate) fn begin_write(&mut self, file: FileId, mtime_ns: i64, by: Option<ClientId>, now: i64) {
        if self.tree.file(file).is_some() {
            self.clear_object_metadata(file);
            self.apply_write_report(&WriteReport { file, open: None, mtime_ns: Some(mtime_ns) }, by, now);
        }
    }

    /// Clears the content tag and S3 attributes of a file whose data changes now.
    pub(crate) fn clear_object_metadata(&mut self, file: FileId) {
        if self.has_object_metadata(&self.tree, file) {
            self.set_object_metadata(file, vec![], None);
        }
    }

    /// Clears the content tag and S3 attributes after a write that may have been delayed, but only if the
    /// file still has its tag. Call this before the tag is removed.
    pub(crate) fn clear_object_metadata_if_tagged(&mut self, file: FileId) {
        if self.tree.tags().get(file).is_some() {
            self.clear_object_metadata(file);
        }
    }
}
