//! Changes the stamp of existing files, and the number of replicas that their chunks want. The planner then
//! moves the data.

use super::ChunkOps;
use crate::views::contents::adoption::Adoption;
use crate::{Answer, require, require_rules};
use common::wire::client_master::{MasterReply, Policy};
use common::wire::space::{ADOPTED_CHUNKS_MAX, ADOPTING_FILES_MAX};
use common::{ChunkHandle, Code, Feature, FileId};

impl ChunkOps<'_> {
    /// Gives files, and their chunks from the index `first` on, the replication and the label that are asked
    /// of them.
    pub(crate) fn adopt_policy(&mut self, files: &[FileId], first: u32) -> Answer<MasterReply> {
        require_rules(self.step.rules, Feature::Tiers, "a policy for existing files")?;
        let about = format_args!("at most {ADOPTING_FILES_MAX} files at a time");
        require(files.len() <= ADOPTING_FILES_MAX, Code::BadArgument, about)?;

        let mut unfinished = vec![];
        for id in files.iter().copied() {
            let Some((file, adoption)) =
                self.namespace.tree().file(id).zip(Adoption::of(self.contents(), id))
            else {
                continue;
            };

            let mut parts = file.parts().iter().skip(first as usize).map(|part| part.handle);
            let handles: Vec<ChunkHandle> = parts.by_ref().take(ADOPTED_CHUNKS_MAX as usize).collect();
            unfinished.extend(parts.next().map(|_| id));
            drop(parts);

            self.namespace.set_stamp(id, adoption.stamp.clone());
            for handle in handles.into_iter().filter(|handle| *handle != ChunkHandle::HOLE) {
                let replicas = adoption.replicas_of(self.storage, handle);
                self.storage.set_wished_replicas(self.step, handle, replicas);
            }
        }
        Ok(MasterReply::Unfinished(unfinished))
    }

    /// Raises the replication of a new file that is about to get its name. The file was stamped before its
    /// data was written, and links or policies may have changed since.
    pub(crate) fn raise_replication(&mut self, file: FileId, replication: Option<u8>) {
        let stamp = self.namespace.stamp_of(self.namespace.tree(), file);
        let is_raised = self.step.has(Feature::Homes) && replication > stamp.replication;
        let Some(replicas) = replication.filter(|_| is_raised) else { return };
        self.namespace.set_stamp(file, Policy { replication, ..stamp.clone() });
        for handle in self.namespace.handles_of(file).collect::<Vec<_>>() {
            self.storage.set_wished_replicas(self.step, handle, replicas);
        }
    }
}
