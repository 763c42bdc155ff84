//! Changes the stamp of existing files, and the number of replicas that their chunks want. The planner then
//! moves the data.

use crate::chunks::table::Coding;
use crate::{Answer, Chunk, Metadata, require, require_rules};
use common::limits::MIN_REPLICAS;
use common::wire::client_master::{MasterReply, Policy};
use common::wire::space::{ADOPTED_CHUNKS_MAX, ADOPTING_FILES_MAX};
use common::{ChunkHandle, Code, Feature, FileId};

/// A file with several names adopts the highest replication of its home, and of at most this many of its
/// directories.
const LINK_PARENTS_MAX: usize = 64;

/// What a file gets when it adopts the policy that is asked of it.
pub(super) struct Adoption {
    pub stamp: Policy,
    /// Each chunk wants at least this many replicas.
    replicas: u8,
    /// A chunk keeps up to this many of the replicas that it has. That is never one alone, since the survivor
    /// is unverified, and may be damaged.
    kept_max: u8,
}

impl Adoption {
    /// `None` unless the inode is a file with a live name.
    pub fn of(state: &Metadata, file: FileId) -> Option<Adoption> {
        let tree = &state.tree;
        tree.file(file)?;
        let Policy { replication, label, .. } = state.asked_of(tree, file)?.policy();
        let directories = tree.links_by_dir(file);
        let others =
            directories.iter().take(LINK_PARENTS_MAX).filter_map(|(at, _)| state.asked_of(tree, *at));
        let asked = others.map(|asked| asked.policy().replication).fold(replication, Ord::max);
        // A file with several names loses no replicas: the administrator may not know its other names.
        let floor = state.replication_floor(file);
        let may_withdraw = state.rules.has(Feature::WithdrawnWishes) && directories.len() <= LINK_PARENTS_MAX;
        let chunks = state.handles_of(file).take(ADOPTED_CHUNKS_MAX as usize);
        let had = chunks.map(|handle| state.attained_replicas(handle)).max();
        let kept = if may_withdraw && had.is_some() { floor.min(had) } else { floor };
        let stamp = Policy { replication: asked.max(kept), label, ..state.stamp_of(tree, file).clone() };
        let replicas = if may_withdraw { asked } else { stamp.replication };
        Some(Adoption {
            stamp,
            replicas: replicas.expect("an effective policy is complete"),
            kept_max: floor.unwrap_or(0).max(MIN_REPLICAS as u8),
        })
    }

    /// The number of replicas that a chunk of the file wants afterwards.
    pub fn replicas_of(&self, state: &Metadata, handle: ChunkHandle) -> u8 {
        self.replicas.max(state.attained_replicas(handle).min(self.kept_max))
    }
}

impl Metadata {
    /// Gives files, and their chunks from the index `first` on, the replication and the label that are asked
    /// of them.
    pub(crate) fn adopt_policy(&mut self, files: &[FileId], first: u32) -> Answer<MasterReply> {
        require_rules(self.rules, Feature::Tiers, "a policy for existing files")?;
        let about = format_args!("at most {ADOPTING_FILES_MAX} files at a time");
        require(files.len() <= ADOPTING_FILES_MAX, Code::BadArgument, about)?;
        let mut unfinished = vec![];
        for id in files.iter().copied() {
            let Some((file, adoption)) = self.tree.file(id).zip(Adoption::of(self, id)) else { continue };
            let mut parts = file.parts().iter().skip(first as usize).map(|part| part.handle);
            let handles: Vec<ChunkHandle> = parts.by_ref().take(ADOPTED_CHUNKS_MAX as usize).collect();
            unfinished.extend(parts.next().map(|_| id));
            drop(parts);
            self.set_stamp(id, adoption.stamp.clone());
            for handle in handles.into_iter().filter(|handle| *handle != ChunkHandle::HOLE) {
                self.set_wished_replicas(handle, adoption.replicas_of(self, handle));
            }
        }
        Ok(MasterReply::Unfinished(unfinished))
    }

    /// Raises the replication of a new file that is about to get its name. The file was stamped before its
    /// data was written, and links or policies may have changed since.
    pub(crate) fn raise_replication(&mut self, file: FileId, replication: Option<u8>) {
        let stamp = self.stamp_of(&self.tree, file);
        let is_raised = self.rules.has(Feature::Homes) && replication > stamp.replication;
        let Some(replicas) = replication.filter(|_| is_raised) else { return };
        self.set_stamp(file, Policy { replication, ..stamp.clone() });
        for handle in self.handles_of(file).collect::<Vec<_>>() {
            self.set_wished_replicas(handle, replicas);
        }
    }

    /// The chunks of a file, without its holes.
    pub(super) fn handles_of(&self, file: FileId) -> impl Iterator<Item = ChunkHandle> {
        let parts = self.tree.file(file).into_iter().flat_map(|body| body.parts().iter());
        parts.map(|part| part.handle).filter(|handle| *handle != ChunkHandle::HOLE)
    }

    fn set_stamp(&mut self, file: FileId, stamp: Policy) {
        let number = self.file_policies.intern(stamp);
        if number != self.tree.inodes()[&file].policy {
            self.tree.set_file_policy(file, number);
        }
    }

    /// The number of replicas that a chunk wants. A coded chunk gets them when it is converted back.
    pub(super) fn wished_replicas(&self, handle: ChunkHandle) -> u8 {
        self.chunks.coding(handle).map_or(self.chunks[&handle].replication, |coding| coding.replicas)
    }

    /// How many of its wanted replicas a chunk has ever had. Unlike a wish, a lost one is never given up.
    fn attained_replicas(&self, handle: ChunkHandle) -> u8 {
        self.chunks[&handle].attained.of(self.wished_replicas(handle)) as u8
    }

    fn set_wished_replicas(&mut self, handle: ChunkHandle, replicas: u8) {
        let mut chunk = self.chunks[&handle].clone();
        chunk.attained = chunk.attained.with_wanted(self.rules, self.wished_replicas(handle), replicas);
        match chunk.code().zip(self.chunks.coding(handle)) {
            Some((code, coding)) => {
                let stores = self.chunks.holders(&chunk).stores().to_vec();
                self.chunks.put_coded(handle, chunk, code, stores, Coding { replicas, ..coding });
            }
            None if chunk.replication != replicas => {
                self.chunks.put(handle, Chunk { replication: replicas, ..chunk });
                self.discard_old_copies(handle);
            }
            None => {}
        }
    }
}
