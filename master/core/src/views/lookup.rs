//! Answers to lookups: attributes, and pages of directories and of chunk lists.

use crate::namespace::acl;
use crate::snapshots::PathTarget;
use crate::tree::inode::{Body, FilePart, NO_PARENT};
use crate::tree::names::Dentry;
use crate::tree::require_at;
use crate::{Answer, Metadata, ROOT};
use common::limits::{CHUNK_BYTES_MAX, LAYOUT_PAGE_MAX, LIST_PAGE_MAX, PAGE_BYTES_MAX};
use common::wire::ChunkConfig;
use common::wire::client_master::{
    Attr, ChunkInfo, DESCRIBED, Entry as Listed, EntryPlus, FileKind, MasterReply, OVERWRITING,
};
use common::{ChunkHandle, Code, Epoch, Feature, FileId, Refusal, StoreId};

/// Upper bound for the bytes of an entry in a listing, with its last chunk, but without its name and symlink
/// target.
const ENTRY_BYTES: usize = 256;

impl Metadata {
    pub fn xattrs(&self, path: &[u8]) -> Answer<Vec<(Vec<u8>, Vec<u8>)>> {
        let PathTarget::Inode(id) = self.resolve_path(path)? else { return Ok(vec![]) };
        let (tree, inner) = self.tree_of(id).expect("just found");
        Ok(tree.extras().get(&inner).map_or(vec![], |e| e.xattrs.clone()))
    }

    /// Attributes of an inode that exists, in the live tree or in a snapshot.
    pub fn attr(&self, id: FileId) -> Attr {
        let (tree, inner) = self.tree_of(id).expect("the caller found it");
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
        if self.rules.has(Feature::Acls) {
            attr.device = acl::presence_bits(tree.extras().get(&inner).map(|extra| &**extra));
        }
        match &inode.body {
            Body::File(file) => {
                attr.device |= if self.is_overwriting(id) { OVERWRITING } else { 0 };
                attr.device |= if self.has_object_metadata(tree, inner) { DESCRIBED } else { 0 };
                attr.length = file.length();
                attr.count = file.parts().len() as u64;
                let whole = self.file_policies[&inode.policy].chunk_bytes.unwrap_or(CHUNK_BYTES_MAX);
                attr.chunk_bytes = match id.snapshot_and_file().0 {
                    0 => self.chunk_bytes_within_quota(inner, file, whole),
                    _ => whole,
                };
                if let Some((handle, chunk)) = self.open_chunk_in(id.snapshot_and_file().0, inode) {
                    let known = file.parts().last().map_or(0, |p| p.length);
                    attr.length = attr.length - known + chunk.length;
                    attr.open = Some(handle).filter(|_| !chunk.sealed);
                }
            }
            Body::Directory { entries, directories } => {
                attr.kind = FileKind::Directory;
                attr.count = *entries;
                let is_removed = self.rules.has(Feature::RemovedDirectoryLinks)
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

    pub fn stat(&self, path: &[u8]) -> Answer<Attr> {
        Ok(match self.resolve_path(path)? {
            PathTarget::Inode(id) => self.attr(id),
            PathTarget::Snapshots(root) => self.snapshots_attr(root),
        })
    }

    /// A reply with the attributes and, for a file, its last chunk if that is open or the only one.
    pub(crate) fn attr_and_chunk(&self, attr: Attr) -> MasterReply {
        let chunk = self.last_chunk(&attr);
        MasterReply::AttrAndChunk { attr, chunk }
    }

    /// The last chunk of a live file, if that is open or the only one.
    pub(crate) fn last_chunk(&self, attr: &Attr) -> Option<ChunkInfo> {
        let is_included = attr.file.snapshot_and_file().0 == 0 && (attr.open.is_some() || attr.count == 1);
        let file = self.tree.file(attr.file).filter(|_| is_included)?;
        self.chunk_info(attr.file, file.parts().len() - 1).ok()
    }

    /// A page of a directory.
    pub fn list(&self, path: &[u8], after: &[u8], limit: u32) -> Answer<MasterReply> {
        let entry = |name: &[u8], attr| Listed { name: name.to_vec(), attr };
        let (entries, more) = self.directory_page(path, after, limit, entry)?;
        Ok(MasterReply::Entries { entries, more })
    }

    /// Like `list`, with the last chunk of each file, and whether each entry has extended attributes.
    pub fn list_plus(&self, path: &[u8], after: &[u8], limit: u32) -> Answer<MasterReply> {
        let entry = |name: &[u8], attr: Attr| {
            let chunk = self.last_chunk(&attr);
            let has_xattrs = self.tree_of(attr.file).is_some_and(|(tree, inner)| tree.has_xattrs(inner));
            EntryPlus { name: name.to_vec(), attr, chunk, has_xattrs }
        };
        let (entries, more) = self.directory_page(path, after, limit, entry)?;
        Ok(MasterReply::EntriesPlus { entries, more })
    }

    /// Entries of a directory in the order of their names, and whether there are more. The next page begins
    /// after the last name. So if others are created or deleted in between, no entry is left out or listed
    /// twice.
    fn directory_page<T>(
        &self,
        path: &[u8],
        after: &[u8],
        limit: u32,
        entry: impl Fn(&[u8], Attr) -> T,
    ) -> Answer<(Vec<T>, bool)> {
        let limit = limit.clamp(1, LIST_PAGE_MAX) as usize;
        let id = match self.resolve_path(path)? {
            PathTarget::Inode(id) => id,
            PathTarget::Snapshots(root) => {
                let list = self.snapshots.names_of(root);
                let mut rest = list.iter().filter(|(name, _)| after.is_empty() || *name > after);
                let entries =
                    rest.by_ref().take(limit).map(|(name, id)| entry(name, self.attr(*id))).collect();
                return Ok((entries, rest.next().is_some()));
            }
        };
        let (tree, inner) = self.tree_of(id).expect("just found");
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

    /// A page of a file's chunks.
    pub fn layout(&self, id: FileId, from: u32, limit: u32) -> Answer<MasterReply> {
        let gone = || Refusal::new(Code::NoSuchFileId, id);
        let (tree, inner) = self.tree_of(id).ok_or_else(gone)?;
        let file = tree.file(inner).ok_or_else(gone)?;
        let number = id.snapshot_and_file().0;
        let open = self.open_chunk_in(number, &tree.inodes()[&inner]);
        let count = file.parts().len();
        let from = (from as usize).min(count);
        let to = (from + limit.clamp(1, LAYOUT_PAGE_MAX) as usize).min(count);
        let mut start: u64 = file.parts()[..from].iter().map(|p| p.length).sum();
        let mut chunks = vec![];
        for (at, part) in file.parts()[from..to].iter().enumerate() {
            let index = from + at;
            let handle = self.chunk_as_of(number, part.handle);
            let mut info = self.part_info(&FilePart { handle, ..*part }, index, start)?;
            if number > 0 {
                match open.filter(|_| index + 1 == count) {
                    Some((_, chunk)) => info.length = chunk.length,
                    // The length at the time of the snapshot: the chunk may have been truncated since.
                    None => info.config.sealed = Some(part.length),
                }
            }
            chunks.push(info);
            start += part.length;
        }
        Ok(MasterReply::Layout { chunks, count: count as u32 })
    }

    pub(crate) fn chunk_info(&self, id: FileId, index: usize) -> Answer<ChunkInfo> {
        let file = self.tree.file(id).ok_or(Code::NoSuchFileId)?;
        let start = file.length() - file.parts()[index..].iter().map(|p| p.length).sum::<u64>();
        self.part_info(&file.parts()[index], index, start)
    }

    fn part_info(&self, part: &FilePart, index: usize, start: u64) -> Answer<ChunkInfo> {
        let config = match part.handle {
            ChunkHandle::HOLE => ChunkConfig {
                handle: ChunkHandle::HOLE,
                epoch: Epoch(0),
                primary: StoreId(0),
                members: vec![],
                sealed: Some(part.length),
                wait_ms: 0,
            },
            handle => self.config(handle)?,
        };
        Ok(ChunkInfo { index: index as u32, length: part.length, config, start })
    }
}
