//! The changes and checks of files that need nothing but their inodes.

use super::Namespace;
use crate::state::Step;
use crate::tree::inode::Inode;
use common::limits::CHUNK_BYTES_MAX;
use common::wire::client_master::Owner;
use common::{ChunkHandle, Feature, FileId};

pub(crate) const FILE_MODE: u16 = 0o644;

impl Namespace {
    pub(crate) fn push_part(&mut self, step: Step, id: FileId, handle: ChunkHandle, length: u64) {
        self.clear_object_metadata_if_tagged(step, id);
        self.tree.change_file(id, |inode| inode.push(handle, length));
    }

    /// The name under which the trash keeps the old contents of a file, if a put replaces them through a
    /// directory that has no trash.
    pub(crate) fn other_name_with_trash<'a>(
        &self,
        step: Step,
        through: FileId,
        names: &'a [(FileId, Vec<u8>)],
    ) -> Option<&'a (FileId, Vec<u8>)> {
        if !step.has(Feature::TrashOfAnyPolicy) || self.keeps_deleted(step, through) {
            return None;
        }
        names.iter().find(|(at, _)| self.tree.is_live(*at) && self.tree.has_trash(*at))
    }

    /// Whether a writer's declared length is plausible. The masters know the lengths of all chunks but the
    /// last.
    pub(crate) fn may_have_length(&self, step: Step, file: FileId, length: u64) -> bool {
        match self.tree.last_part(file) {
            Some((hole, start)) if step.has(Feature::LongHoles) && hole.handle == ChunkHandle::HOLE => {
                length == start + hole.length
            }
            Some((_, start)) => length >= start && length - start <= CHUNK_BYTES_MAX,
            None => length == 0,
        }
    }

    /// Gives a file the owner, mode and extended attributes of the file that it replaces. As with write(2),
    /// the setuid and setgid bits are cleared unless the writer is root.
    pub(crate) fn copy_attributes(&mut self, step: Step, file: FileId, old: FileId, writer: Owner) {
        const SET_ID_BITS: u16 = 0o6000;
        let Inode { uid, gid, .. } = self.tree.inodes()[&old];
        let mode = self.tree.inodes()[&old].mode();
        let mode = if writer.uid == 0 { mode } else { mode & !SET_ID_BITS };
        self.tree.change(file, |inode| {
            inode.uid = uid;
            inode.gid = gid;
            inode.set_mode(mode);
        });
        if let Some(xattrs) = self.tree.extras().get(&old).map(|extra| extra.xattrs.clone()) {
            self.tree.change_extra(file, |extra| extra.xattrs = xattrs);
            self.clear_object_metadata(step, file);
        }
    }

    /// Creates an empty file without a name. By default it gets the policy of this directory.
    pub(crate) fn new_file(&mut self, directory: FileId, policy: Option<u32>, now: i64) -> FileId {
        let policy = policy.unwrap_or_else(|| self.file_policies.intern(self.tree.policy_of(directory)));
        self.new_inode(Inode::file(FILE_MODE, now, policy))
    }

    /// The chunks of a file, without its holes.
    pub(crate) fn handles_of(&self, file: FileId) -> impl Iterator<Item = ChunkHandle> {
        let parts = self.tree.file(file).into_iter().flat_map(|body| body.parts().iter());
        parts.map(|part| part.handle).filter(|handle| *handle != ChunkHandle::HOLE)
    }
}
