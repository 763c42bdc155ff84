//! The clones of chunks that have begun and not ended. `ops::clones` describes their steps.

use super::History;
use crate::state::Step;
use bincode::{Decode, Encode};
use common::limits::CLONE_MS;
use common::{ChunkHandle, Epoch, FileId};
use imbl::OrdMap;

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct PendingClone {
    /// The source chunk and its epoch. The clone fails in a later epoch, which has other replicas or another
    /// primary.
    pub source: ChunkHandle,
    pub epoch: Epoch,
    /// The target file, and its length: the fork is added at its end.
    pub file: FileId,
    pub offset: u64,
    /// The latest snapshot when the clone began. The clone fails if there is a later one, which would include
    /// the fork.
    pub snapshot: u64,
    /// Log time when the clone began.
    pub begun_ns: u64,
}

impl History {
    /// The oldest clone, if it has expired. Handles increase, so it is the one with the lowest handle.
    pub(crate) fn expired_clone(&self, step: Step) -> Option<ChunkHandle> {
        let (to, clone) = self.clones.get_min()?;
        (clone.begun_ns + CLONE_MS * 1_000_000 < step.clock_ns).then_some(*to)
    }

    pub(crate) fn add_clone(&mut self, to: ChunkHandle, clone: PendingClone) {
        self.clones.insert(to, clone);
    }

    pub(crate) fn take_clone(&mut self, to: ChunkHandle) -> Option<PendingClone> {
        self.clones.remove(&to)
    }

    pub(crate) fn take_all_clones(&mut self) -> OrdMap<ChunkHandle, PendingClone> {
        std::mem::take(&mut self.clones)
    }
}
