//! Objects: files that are put, listed and deleted by their keys. A key is the path below a directory, the
//! *bucket*. This folder reads them, and `ops::objects` changes them.
//!
//! | What has the name `a` | Key |
//! |---|---|
//! | A file | `a` |
//! | A directory with `Origin::DirectoryKey` | `a/` |
//! | A directory with `Origin::Put` | None. It is removed with its last entry |
//! | Another directory | `a/` while it is empty |
//! | A symlink or special file | None |

pub(crate) mod list;

use crate::state::namespace::descriptions::ATTRIBUTE_PREFIX;
use crate::tree::inode::Body;
use crate::tree::{or_not_found, refuse};
use crate::views::keys::AccessIntent;
use crate::{
    Access, Answer, ClientScope, Contents, History, Keys, Lookup, Namespace, Sharing, Step, Storage, Trees,
};
use common::wire::objects::{Condition, Object, ObjectInfo, StatObject, Version};
use common::{Code, FileId};

/// Reads and lists objects.
#[derive(Clone, Copy)]
pub(crate) struct Objects<'s> {
    pub(crate) namespace: &'s Namespace,
    pub(crate) storage: &'s Storage,
    pub(crate) history: &'s History,
    pub(crate) sharing: &'s Sharing,
    pub(crate) access: &'s Access,
    pub(crate) step: Step,
}

impl<'s> Objects<'s> {
    /// All that is needed to read an object.
    pub(crate) fn stat_object(self, by: Option<&ClientScope>, request: &StatObject) -> Answer<Object> {
        let bucket = self.keys().resolve_bucket(by, &request.bucket)?;
        let id = match (&request.key[..], request.to_write) {
            ([], false) => self.keys().visible_directory(&bucket)?,
            ([], true) => {
                bucket.permits(AccessIntent::Write, &[], b"")?;
                self.keys().walk_allowed(&bucket, &[], b"")?[0]
            }
            (key, to_write) => {
                let place = self.keys().resolve_key(
                    &bucket,
                    key,
                    if to_write { AccessIntent::Write } else { AccessIntent::Read },
                )?;
                or_not_found(self.keys().object_at(&place), key)?
            }
        };

        let (attr, extra) = match self.trees().tree_of(id) {
            Some((tree, inner)) => (self.lookup().attr(id), tree.extras().get(&inner)),
            None => (self.lookup().snapshots_attr(id.snapshot_and_file().1), None),
        };
        let all = extra.iter().flat_map(|extra| &extra.xattrs);
        let attributes = all.filter(|(name, _)| name.starts_with(ATTRIBUTE_PREFIX)).cloned().collect();
        Ok(Object { info: self.object_info(id), attributes, chunk: self.contents().last_chunk(&attr), attr })
    }

    /// The version, modification time and tag of an existing file or directory.
    pub(crate) fn object_info(self, id: FileId) -> ObjectInfo {
        let inode = self.trees().inode(id).expect("the caller found it");
        let length = match (&inode.body, self.contents().open_chunk_in(id.snapshot_and_file().0, inode)) {
            (Body::File(file), Some((_, chunk))) => {
                file.length() - file.parts().last().map_or(0, |part| part.length) + chunk.length
            }
            (Body::File(file), None) => file.length(),
            _ => 0,
        };
        ObjectInfo {
            version: Version { file: id, ctime_ns: inode.ctime_ns, length },
            mtime_ns: inode.mtime_ns,
            tag: self.trees().tree_of(id).and_then(|(tree, inner)| tree.tags().get(inner)),
        }
    }

    /// Refuses a change if the object with its key is not the expected one.
    pub(crate) fn check_object_condition(
        self,
        condition: Condition,
        object: Option<FileId>,
        key: &[u8],
    ) -> Answer<()> {
        match (condition, object) {
            (Condition::Any, _) | (Condition::Absent, None) => Ok(()),
            (Condition::Is(_), None) => refuse(Code::NotFound, key),
            (Condition::Is(version), Some(id)) if self.object_info(id).version == version => Ok(()),
            (Condition::Is(_) | Condition::Absent, Some(_)) => refuse(Code::ConditionFailed, key),
        }
    }

    fn trees(self) -> Trees<'s> {
        Trees { namespace: self.namespace, history: self.history, step: self.step }
    }

    fn contents(self) -> Contents<'s> {
        let Self { namespace, storage, history, step, .. } = self;
        Contents { namespace, storage, history, step }
    }

    fn lookup(self) -> Lookup<'s> {
        let Self { namespace, storage, history, sharing, step, .. } = self;
        Lookup { namespace, storage, history, sharing, step }
    }

    fn keys(self) -> Keys<'s> {
        let Self { namespace, history, access, step, .. } = self;
        Keys { namespace, history, access, step }
    }
}
