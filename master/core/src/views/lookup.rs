//! Answers to lookups: attributes, and pages of directories and of chunk lists.

mod conditions;

use crate::state::namespace::acl;
use crate::tree::inode::{Body, NO_PARENT};
use crate::tree::names::Dentry;
use crate::tree::require_at;
use crate::views::trees::PathTarget;
use crate::{Answer, Contents, History, Namespace, ROOT, Sharing, Step, Storage, Trees};
use common::limits::{CHUNK_BYTES_MAX, LIST_PAGE_MAX, PAGE_BYTES_MAX};
use common::wire::client_master::{
    Attr, ChunkInfo, DESCRIBED, Entry as Listed, EntryPlus, FileKind, MasterReply, OVERWRITING,
};
use common::{Code, Feature, FileId};

/// Upper bound for the bytes of an entry in a listing, with its last chunk, but without its name and symlink
/// target.
const ENTRY_BYTES: usize = 256;

/// Reads attributes and directories as clients see them.
#[derive(Clone, Copy)]
pub struct Lookup<'s> {
    pub(crate) namespace: &'s Namespace,
    pub(crate) storage: &'s Storage,
    pub(crate) history: &'s History,
    pub(crate) sharing: &'s Sharing,
    pub(crate) step: Step,
}

impl<'s> Lookup<'s> {
    /// Attributes of an inode that exists, in the live tree or in a snapshot.
    pub fn attr(self, id: FileId) -> Attr {
        let (tree, inner) = self.trees().tree_of(id).expect("the caller found it");
        let inode = &tree.inodes()[&inner];
        let mut attr = Attr {
            file: id,
            kind: FileKind::File,
            mode: inode.mode().into(),
            uid: inode.uid,
            gid: inode.gid,
            mtime_ns: inode.mtime_ns,
            length: 0,
            count: 0,
            open: None,
            target: vec![],
            chunk_bytes: CHUNK_BYTES_MAX,
            atime_ns: tree.extras().get(&inner).and_then(|e| e.atime_ns).unwrap_or(inode.mtime_ns),
            ctime_ns: inode.ctime_ns,
            links: tree.link_count(inner),
            device: 0,
        };
        if self.step.has(Feature::Acls) {
            attr.device = acl::presence_bits(tree.extras().get(&inner).map(|extra| &**extra));
        }

        match &inode.body {
            Body::File(file) => {
                attr.device |= if self.sharing.is_overwriting(id) { OVERWRITING } else { 0 };
                attr.device |=
                    if self.namespace.has_object_metadata(self.step, tree, inner) { DESCRIBED } else { 0 };
                attr.length = file.length();
                attr.count = file.parts().len() as u64;
                let whole =
                    self.namespace.file_policies()[&inode.policy].chunk_bytes.unwrap_or(CHUNK_BYTES_MAX);
                attr.chunk_bytes = match id.snapshot_and_file().0 {
                    0 => self.namespace.quotas().chunk_bytes(self.step, inner, file, whole),
                    _ => whole,
                };
                if let Some((handle, chunk)) = self.contents().open_chunk_in(id.snapshot_and_file().0, inode)
                {
                    let known = file.parts().last().map_or(0, |p| p.length);
                    attr.length = attr.length - known + chunk.length;
                    attr.open = (!chunk.sealed).then_some(handle);
                }
            }
            Body::Directory { entries, directories } => {
                attr.kind = FileKind::Directory;
                attr.count = *entries;
                let is_removed = self.step.has(Feature::RemovedDirectoryLinks)
                    && inode.parent == NO_PARENT
                    && inner != ROOT;
                attr.links = if is_removed { 0 } else { (*directories).min(u32::MAX as u64 - 2) as u32 + 2 };
            }
            Body::Symlink { target } => {
                attr.kind = FileKind::Symlink;
                attr.length = target.len() as u64;
                attr.target = target.to_vec();
            }
            Body::Special { kind, device } => {
                attr.kind = *kind;
                attr.device = *device;
            }
        }
        attr
    }

    pub fn stat(self, path: &[u8]) -> Answer<Attr> {
        Ok(match self.trees().resolve_path(path)? {
            PathTarget::Inode(id) => self.attr(id),
            PathTarget::Snapshots(root) => self.snapshots_attr(root),
        })
    }

    /// A page of a directory.
    pub fn list(self, path: &[u8], after: &[u8], limit: u32) -> Answer<MasterReply> {
        let entry = |name: &[u8], attr| Listed { name: name.to_vec(), attr };
        let (entries, more) = self.directory_page(path, after, limit, entry)?;
        Ok(MasterReply::Entries { entries, more })
    }

    /// Like `list`, with the last chunk of each file, and whether each entry has extended attributes.
    pub fn list_plus(self, path: &[u8], after: &[u8], limit: u32) -> Answer<MasterReply> {
        let entry = |name: &[u8], attr: Attr| {
            let chunk = self.contents().last_chunk(&attr);
            let has_xattrs =
                self.trees().tree_of(attr.file).is_some_and(|(tree, inner)| tree.has_xattrs(inner));
            EntryPlus { name: name.to_vec(), attr, chunk, has_xattrs }
        };
        let (entries, more) = self.directory_page(path, after, limit, entry)?;
        Ok(MasterReply::EntriesPlus { entries, more })
    }

    /// Entries of a directory in the order of their names, and whether there are more. The next page begins
    /// after the last name. So if others are created or deleted in between, no entry is left out or listed
    /// twice.
    fn directory_page<T>(
        self,
        path: &[u8],
        after: &[u8],
        limit: u32,
        entry: impl Fn(&[u8], Attr) -> T,
    ) -> Answer<(Vec<T>, bool)> {
        let limit = limit.clamp(1, LIST_PAGE_MAX) as usize;
        let id = match self.trees().resolve_path(path)? {
            PathTarget::Inode(id) => id,
            PathTarget::Snapshots(root) => {
                let list = self.history.snapshots().names_of(root);
                let mut rest = list.iter().filter(|(name, _)| after.is_empty() || *name > after);
                let entries =
                    rest.by_ref().take(limit).map(|(name, id)| entry(name, self.attr(*id))).collect();
                return Ok((entries, rest.next().is_some()));
            }
        };

        let (tree, inner) = self.trees().tree_of(id).expect("just found");
        require_at(tree.is_directory(inner), Code::NotADirectory, path)?;
        let rest = tree.dentries().in_directory(inner, after);
        let mut rest = rest.filter(|dentry| after.is_empty() || dentry.name != after);

        let mut entries = vec![];
        let mut bytes = 0;
        for Dentry { name, child, .. } in rest.by_ref() {
            let attr = self.attr(child.in_snapshot(id.snapshot_and_file().0));
            bytes += name.len() + attr.target.len() + ENTRY_BYTES;
            entries.push(entry(name, attr));
            if entries.len() == limit || bytes > PAGE_BYTES_MAX {
                break;
            }
        }
        Ok((entries, rest.next().is_some()))
    }

    pub(crate) fn attr_and_last_chunk(self, id: FileId) -> Answer<MasterReply> {
        let last = self.namespace.tree().file(id).and_then(|file| file.parts().len().checked_sub(1));
        let chunk = last.map(|index| self.contents().chunk_info(id, index)).transpose()?;
        Ok(MasterReply::AttrAndChunk { attr: self.attr(id), chunk })
    }

    /// The attributes of an inode that exists, and its last chunk as in a lookup.
    pub(crate) fn attr_with_chunk(self, inode: FileId) -> (Attr, Option<ChunkInfo>) {
        let attr = self.attr(inode);
        let chunk = self.contents().last_chunk(&attr);
        (attr, chunk)
    }

    /// The list of a directory's snapshots, as a directory.
    pub(crate) fn snapshots_attr(self, root: FileId) -> Attr {
        let count = self.history.snapshots().values().filter(|s| s.head.root == root).count() as u64;
        let dir = self.attr(root);
        let file = root.in_snapshot(FileId::SNAPSHOT_MAX);
        Attr { file, mode: 0o555, count, kind: FileKind::Directory, links: 2, ..dir }
    }

    fn trees(self) -> Trees<'s> {
        Trees { namespace: self.namespace, history: self.history, step: self.step }
    }

    fn contents(self) -> Contents<'s> {
        let Self { namespace, storage, history, step, .. } = self;
        Contents { namespace, storage, history, step }
    }
}
