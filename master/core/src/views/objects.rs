//! Objects: files that are put, listed and deleted by their keys. A key is the path below a directory, the
//! *bucket*. Each change is one entry of the log, and is validated before anything changes. This folder
//! owns `Lifecycles`, and changes the tree like `namespace`.
//!
//! | What has the name `a` | Key |
//! |---|---|
//! | A file | `a` |
//! | A directory with `Origin::DirectoryKey` | `a/` |
//! | A directory with `Origin::Put` | None. It is removed with its last entry |
//! | Another directory | `a/` while it is empty |
//! | A symlink or special file | None |

mod concerns;
mod delete;
mod descriptions;
pub(crate) mod lifecycle;
mod list;
mod parts;
mod place;
mod put;
mod uploads;

use crate::tree::inode::{Body, Inode, Origin};
use crate::tree::{or_not_found, refuse};
use crate::{Answer, ClientScope, Metadata};
use common::wire::objects::{Condition, Object, ObjectInfo, StatObject, Version};
use common::{Code, FileId};
use place::{AccessIntent, KeyPath};

/// The beginning of the names of an object's extended attributes.
const ATTRIBUTE_PREFIX: &[u8] = b"user.s3.";

impl Metadata {
    /// All that is needed to read an object.
    pub(crate) fn stat_object(&self, by: Option<&ClientScope>, request: &StatObject) -> Answer<Object> {
        let bucket = self.resolve_bucket(by, &request.bucket)?;
        let id = match (&request.key[..], request.to_write) {
            ([], false) => self.visible_directory(&bucket)?,
            ([], true) => {
                bucket.permits(AccessIntent::Write, &[], b"")?;
                self.walk_allowed(&bucket, &[], b"")?[0]
            }
            (key, to_write) => {
                let place = self.resolve_key(
                    &bucket,
                    key,
                    if to_write { AccessIntent::Write } else { AccessIntent::Read },
                )?;
                or_not_found(self.object_at(&place), key)?
            }
        };
        let (attr, extra) = match self.tree_of(id) {
            Some((tree, inner)) => (self.attr(id), tree.extras().get(&inner)),
            None => (self.snapshots_attr(id.snapshot_and_file().1), None),
        };
        let all = extra.iter().flat_map(|extra| &extra.xattrs);
        let attributes = all.filter(|(name, _)| name.starts_with(ATTRIBUTE_PREFIX)).cloned().collect();
        Ok(Object { info: self.object_info(id), attributes, chunk: self.last_chunk(&attr), attr })
    }

    /// An inode of the live tree or of a snapshot. For the list of a directory's snapshots, the directory.
    fn inode(&self, id: FileId) -> Option<&Inode> {
        match id.snapshot_and_file() {
            (FileId::SNAPSHOT_MAX, directory) => self.tree.inodes().get(&directory),
            _ => self.tree_of(id).and_then(|(tree, inner)| tree.inodes().get(&inner)),
        }
    }

    /// The number of entries, if this is a directory.
    fn entry_count(&self, id: FileId) -> Option<u64> {
        match self.inode(id)?.body {
            Body::Directory { entries, .. } => Some(entries),
            _ => None,
        }
    }

    fn is_file(&self, id: FileId) -> bool {
        self.tree_of(id).is_some_and(|(tree, inner)| tree.file(inner).is_some())
    }

    /// Whether this is a directory that has a key itself.
    fn is_directory_key(&self, id: FileId) -> bool {
        let Some((tree, inner)) = self.tree_of(id) else { return false };
        match tree.inodes()[&inner].origin() {
            Origin::DirectoryKey => true,
            Origin::Put => false,
            Origin::FileApi => self.entry_count(id) == Some(0),
        }
    }

    /// The object that currently exists at a resolved key.
    fn object_at(&self, place: &KeyPath) -> Option<FileId> {
        let is_object =
            |id: &FileId| if place.ends_with_slash { self.is_directory_key(*id) } else { self.is_file(*id) };
        place.inode().filter(is_object)
    }

    /// The version, modification time and tag of an existing file or directory.
    fn object_info(&self, id: FileId) -> ObjectInfo {
        let inode = self.inode(id).expect("the caller found it");
        let length = match (&inode.body, self.open_chunk_in(id.snapshot_and_file().0, inode)) {
            (Body::File(file), Some((_, chunk))) => {
                file.length() - file.parts().last().map_or(0, |part| part.length) + chunk.length
            }
            (Body::File(file), None) => file.length(),
            _ => 0,
        };
        ObjectInfo {
            version: Version { file: id, ctime_ns: inode.ctime_ns, length },
            mtime_ns: inode.mtime_ns,
            tag: self.tree_of(id).and_then(|(tree, inner)| tree.tags().get(inner)),
        }
    }

    /// Refuses a change if the object with its key is not the expected one.
    fn check_object_condition(&self, condition: Condition, object: Option<FileId>, key: &[u8]) -> Answer<()> {
        match (condition, object) {
            (Condition::Any, _) | (Condition::Absent, None) => Ok(()),
            (Condition::Is(_), None) => refuse(Code::NotFound, key),
            (Condition::Is(version), Some(id)) if self.object_info(id).version == version => Ok(()),
            (Condition::Is(_) | Condition::Absent, Some(_)) => refuse(Code::ConditionFailed, key),
        }
    }

    /// Changes the entries of a directory but preserves `Origin::Put`, so that an implicit directory is still
    /// removed with its last entry.
    fn change_keeping_origin<T>(&mut self, directory: FileId, change: impl FnOnce(&mut Metadata) -> T) -> T {
        let origin = self.tree.inodes()[&directory].origin();
        let done = change(self);
        if origin == Origin::Put {
            self.tree.change(directory, |inode| inode.set_origin(origin));
        }
        done
    }

    /// Panics if tags or origins contradict the inodes.
    pub(crate) fn check_objects(&self) {
        assert!(self.lifecycles.all().keys().all(|bucket| self.tree.is_directory(*bucket)));
        for (id, _) in self.tree.tags().iter() {
            let inode = self.tree.inodes().get(&id).unwrap_or_else(|| panic!("{id} is gone, and has a tag"));
            assert!(!inode.has_open_chunk, "{id} has a tag, and can grow without a report");
        }
        for (id, inode) in self.tree.inodes().iter() {
            match (inode.origin(), &inode.body) {
                (Origin::FileApi, _) | (_, Body::Directory { .. }) => {}
                (Origin::Put, Body::File(_)) => {
                    // `concat_parts` relies on this.
                    assert_eq!(self.tree.link_count(id), 1, "{id} has other names than a put gave it");
                    for snapshot in self.snapshots.values() {
                        let then = snapshot.tree.parents(id);
                        assert!(then.iter().all(|dir| *dir == inode.parent), "{id} was moved after its put");
                    }
                }
                (origin, _) => panic!("{id} cannot have the origin {origin:?}"),
            }
        }
    }
}
