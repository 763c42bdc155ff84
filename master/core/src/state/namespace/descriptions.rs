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

use super::Namespace;
use crate::state::Step;
use crate::tree::inode::Origin;
use crate::tree::{Tree, require_at};
use crate::{Answer, require};
use common::limits::{NAME_BYTES_MAX, XATTR_BYTES_MAX, XATTR_VALUE_BYTES_MAX};
use common::wire::objects::{Attributes, ContentTag};
use common::{Code, Feature, FileId};
use std::collections::BTreeMap;

/// The beginning of the names of an object's extended attributes.
pub(crate) const ATTRIBUTE_PREFIX: &[u8] = b"user.s3.";

pub(crate) fn attributes_len(attributes: &Attributes) -> u64 {
    attributes.iter().map(|(name, value)| (name.len() + value.len()) as u64).sum()
}

impl Namespace {
    /// Whether a file has a content tag or S3 attributes, which `Attr` flags as `DESCRIBED`.
    pub(crate) fn has_object_metadata(&self, step: Step, tree: &Tree, file: FileId) -> bool {
        let mut xattrs = tree.extras().get(&file).into_iter().flat_map(|extra| &extra.xattrs);
        step.has(Feature::BeginWrite)
            && (tree.tags().get(file).is_some() || xattrs.any(|(name, _)| name.starts_with(ATTRIBUTE_PREFIX)))
    }

    /// Clears the content tag and S3 attributes of a file whose data changes now.
    pub(crate) fn clear_object_metadata(&mut self, step: Step, file: FileId) {
        if self.has_object_metadata(step, &self.tree, file) {
            self.set_object_metadata(file, vec![], None);
        }
    }

    /// Clears the content tag and S3 attributes after a write that may have been delayed, but only if the
    /// file still has its tag. Call this before the tag is removed.
    pub(crate) fn clear_object_metadata_if_tagged(&mut self, step: Step, file: FileId) {
        if self.tree.tags().get(file).is_some() {
            self.clear_object_metadata(step, file);
        }
    }

    /// Validates the attributes of a put, and sorts them. `of` is the inode that gets them, if it exists.
    pub(crate) fn validated_attributes(
        &self,
        of: Option<FileId>,
        attributes: &Attributes,
    ) -> Answer<Attributes> {
        for (name, value) in attributes {
            let is_name =
                name.starts_with(ATTRIBUTE_PREFIX) && name.len() <= NAME_BYTES_MAX && !name.contains(&0);
            require_at(is_name, Code::BadName, name)?;
            require_at(value.len() <= XATTR_VALUE_BYTES_MAX, Code::AttributesTooBig, name)?;
        }
        let known = of.and_then(|id| self.tree.extras().get(&id)).into_iter().flat_map(|extra| &extra.xattrs);
        let others = known.filter(|(name, _)| !name.starts_with(ATTRIBUTE_PREFIX));
        let bytes: usize = others.chain(attributes).map(|(name, value)| name.len() + value.len()).sum();
        require(bytes <= XATTR_BYTES_MAX, Code::AttributesTooBig, format_args!("{bytes} bytes"))?;
        Ok(BTreeMap::from_iter(attributes.iter().cloned()).into_iter().collect())
    }

    /// Replaces an object's content tag and its `user.s3.*` attributes.
    pub(crate) fn set_object_metadata(
        &mut self,
        id: FileId,
        attributes: Attributes,
        tag: Option<ContentTag>,
    ) {
        self.tree.set_tag(id, tag);
        if attributes.is_empty() && !self.tree.has_xattrs(id) {
            return;
        }
        self.tree.change_extra(id, |extra| {
            extra.xattrs.retain(|(name, _)| !name.starts_with(ATTRIBUTE_PREFIX));
            extra.xattrs.extend(attributes);
            extra.xattrs.sort();
            extra.xattrs.shrink_to_fit();
        });
    }

    /// Replaces the tag and attributes of an existing object, and advances its version even if the clock
    /// stands still.
    pub(crate) fn update_object_metadata(
        &mut self,
        id: FileId,
        attributes: Attributes,
        tag: Option<ContentTag>,
        now: i64,
    ) {
        self.tree.touch(id, now, now.max(self.tree.inodes()[&id].ctime_ns.saturating_add(1)));
        if self.tree.is_directory(id) {
            self.tree.change(id, |inode| inode.set_origin(Origin::DirectoryKey));
        }
        self.set_object_metadata(id, attributes, tag);
    }
}
