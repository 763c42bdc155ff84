//! Multipart uploads: the chunks of the files in an upload's directory become one file, and no data is
//! copied.
//!
//! The snapshots that need a chunk are found through `Chunk::file`. A chunk that left a file which a snapshot
//! holds would be deleted or overwritten while the snapshot needs it. So such parts are refused, and the
//! client copies them.

use super::ObjectOps;
use crate::tree::inode::{Body, Origin};
use crate::tree::require_at;
use crate::views::keys::KeyPath;
use crate::{Answer, require};
use common::wire::objects::{LEFT_OUT_MAX, Version, is_key_name};
use common::{ChunkHandle, Code, FileId, Mutant};
use std::collections::BTreeSet;

/// Limits on the parts and chunks that one log entry moves, so that applying it takes less than a Raft
/// heartbeat interval. The largest S3 upload has 10,000 parts, and 5 TiB in up to 92,000 chunks.
const PARTS_MAX: u64 = 10_000;
const MOVED_CHUNKS_MAX: usize = 100_000;

/// Files whose chunks can become one file.
pub(super) struct UploadParts {
    files: Vec<FileId>,
    /// The total length of the parts, in bytes.
    pub length: u64,
    /// The file policy that all non-empty parts share.
    pub policy: Option<u32>,
}

impl ObjectOps<'_> {
    /// Removes the directory of an upload. What is in it is deleted later, in bounded steps.
    pub(super) fn remove_upload(&mut self, upload: &KeyPath, now: i64) {
        let (parent, name) = upload.entry();
        self.remove_name(parent, name, now);
        self.prune_empty_dirs(upload, upload.names.len() - 1, now);
    }

    /// The parts of an upload, except `left_out`. Refuses unless they match the client's digest and their
    /// chunks can be moved to another file.
    pub(super) fn movable_parts(
        &self,
        upload: &KeyPath,
        digest: u128,
        left_out: &[FileId],
    ) -> Answer<UploadParts> {
        let directory = upload.inode().expect("`upload` found it");
        let can_move = |holds: bool, why_not: &str| require(holds, Code::PartsShared, why_not);
        can_move(
            self.trees().entry_count(directory) <= Some(PARTS_MAX + LEFT_OUT_MAX as u64),
            "too many parts",
        )?;

        let left_out: BTreeSet<&FileId> = left_out.iter().collect();
        let used = self
            .namespace
            .tree()
            .entries(directory)
            .filter(|(id, name)| is_key_name(name) && !left_out.contains(id));
        let files: Vec<FileId> = used.map(|(id, _)| id).filter(|id| self.trees().is_file(*id)).collect();
        let versions = files.iter().map(|id| self.objects().object_info(*id).version);
        require_at(Version::digest(versions) == digest, Code::PartsChanged, upload.key)?;

        // A part with `Origin::Put` has never left this directory. So if any snapshot holds the part, the
        // directory's latest snapshot does, and one search serves all parts.
        let snapshot = self.history.snapshots().values().rev().find(|snapshot| snapshot.contains(directory));
        let mut length = 0u64;
        let mut chunks = 0;
        let mut policy = None;
        for id in &files {
            let inode = &self.namespace.tree().inodes()[id];
            let Body::File(file) = &inode.body else { unreachable!("only files are used") };
            let is_as_put =
                inode.origin() == Origin::Put && !inode.has_open_chunk && !self.sharing.is_overwriting(*id);
            can_move(is_as_put, "a part was changed through a mount")?;

            chunks += file.parts().len();
            length = length.saturating_add(file.length());
            can_move(chunks <= MOVED_CHUNKS_MAX && length <= i64::MAX as u64, "too many chunks")?;

            let is_needed = snapshot.is_some_and(|snapshot| snapshot.holds_file(*id))
                || file.parts().iter().any(|part| self.history.snapshots().is_forking(part.handle));
            can_move(!is_needed || Mutant::NeededPartsMoved.on(), "a snapshot holds a part")?;
            can_move(file.parts().iter().all(|part| part.length > 0), "a part has an empty chunk")?;
            let has_same_policy = file.length() == 0 || *policy.get_or_insert(inode.policy) == inode.policy;
            can_move(has_same_policy, "the parts have different policies")?;
        }
        Ok(UploadParts { files, length, policy })
    }

    /// Moves the chunks of the parts to an empty file.
    pub(super) fn concat_parts(&mut self, parts: &UploadParts, to: FileId) {
        let mut whole = self.namespace.tree().inodes()[&to].clone();
        for id in &parts.files {
            let mut inode = self.namespace.tree().inodes()[id].clone();
            for part in inode.file_mut().parts() {
                whole.file_mut().push(part.handle, part.length);
                if part.handle != ChunkHandle::HOLE {
                    self.storage.chunks_mut().change(part.handle, |chunk| chunk.file = to);
                }
            }
            inode.file_mut().truncate_parts(0, None);
            self.namespace.tree_mut().put_file(*id, inode);
        }
        self.namespace.tree_mut().put_file(to, whole);
    }
}
