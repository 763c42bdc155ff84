//! Decides whether an object or an upload has expired.

use crate::Metadata;
use crate::tree::inode::Origin;
use common::FileId;
use common::wire::objects::lifecycle::LifecycleRule;
use common::wire::objects::{Listed, TAGS_MAX, TAGS_XATTR, UPLOAD_KEY_XATTR, encode_tag, upload_begun_ns};

/// The enabled rules of a bucket at one time.
pub(super) struct Judge<'a> {
    state: &'a Metadata,
    /// Each rule with its tags, in the form in which objects store them.
    rules: Vec<(&'a LifecycleRule, Vec<String>)>,
    wall_ns: i64,
}

impl<'a> Judge<'a> {
    pub fn new(state: &'a Metadata, rules: &'a [LifecycleRule], wall_ns: i64) -> Judge<'a> {
        let tags_of = |rule: &LifecycleRule| {
            rule.filter.tags.iter().map(|(key, value)| encode_tag(key, value)).collect()
        };
        let rules = rules.iter().filter(|rule| rule.is_enabled).map(|rule| (rule, tags_of(rule))).collect();
        Judge { state, rules, wall_ns }
    }

    /// Whether a rule can delete objects, and not only uploads.
    pub fn expires_objects(&self) -> bool {
        self.rules.iter().any(|(rule, _)| rule.expiration.is_some())
    }

    pub fn has_object_expired(&self, object: &Listed) -> bool {
        let id = object.info.version.file;
        let length = object.info.version.length;
        let inode = &self.state.namespace().tree().inodes()[&id];
        // Programs rely on the directories that they have made, even on empty ones.
        if self.state.namespace().tree().is_directory(id) && inode.origin() != Origin::DirectoryKey {
            return false;
        }
        let tags = self.xattr(id, TAGS_XATTR).into_iter().flat_map(|all| all.split(|byte| *byte == b'&'));
        let tags = Vec::from_iter(tags.take(TAGS_MAX));
        self.rules.iter().any(|(rule, wanted_tags)| {
            rule.expires(object.key.as_bytes(), length, inode.mtime_ns, self.wall_ns)
                // A file with an open chunk can be longer than the masters know.
                && (rule.filter.shorter_than.is_none() || !inode.has_open_chunk)
                && wanted_tags.iter().all(|tag| tags.contains(&tag.as_bytes()))
        })
    }

    /// Whether the upload with this name and directory has expired.
    pub fn has_upload_expired(&self, name: &[u8], directory: FileId) -> bool {
        self.xattr(directory, UPLOAD_KEY_XATTR).zip(upload_begun_ns(name)).is_some_and(|(key, begun_ns)| {
            self.rules.iter().any(|(rule, _)| rule.ends_upload(key, begun_ns, self.wall_ns))
        })
    }

    fn xattr(&self, id: FileId, name: &[u8]) -> Option<&[u8]> {
        let all = &self.state.namespace().tree().extras().get(&id)?.xattrs;
        all.iter().find(|(known, _)| known == name).map(|(_, value)| &value[..])
    }
}
