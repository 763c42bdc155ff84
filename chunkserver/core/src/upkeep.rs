//! Background work on all chunks of a store: checkpoints with their write-back, defragmentation and
//! compaction, the trimming of truncated chunks, the scrub, and the inventory. It may open any chunk and move
//! its data to other blocks, but never changes what a read of a file returns.

mod checkpoint;
mod compaction;
mod defrag;
mod inventory;
mod mover;
mod scrub;
mod trim;
mod write_back;

pub(crate) use checkpoint::Checkpoint;
pub(crate) use inventory::{Inventory, ReplyId};
pub(crate) use mover::Mover;
pub(crate) use scrub::Scrub;

/// The state of a store's background tasks.
#[derive(Clone, Debug)]
pub(crate) struct Upkeep {
    pub checkpoint: Checkpoint,
    pub mover: Mover,
    pub scrub: Scrub,
    pub inventory: Inventory,
}

impl Upkeep {
    /// Requests a checkpoint. If it must end soon, this also stops the moves in progress.
    pub fn request_checkpoint(&mut self, defragments: bool) {
        self.checkpoint.request(defragments);
        if !defragments {
            self.mover.stop();
        }
    }
}
