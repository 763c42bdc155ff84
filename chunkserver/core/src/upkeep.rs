//! Background work on all chunks of a store: checkpoints with their write-back and defragmentation, the scrub, and the
//! inventory. It may open any chunk and move its data to other blocks, but never changes what a read returns.

mod checkpoint;
mod defrag;
mod inventory;
mod scrub;
mod write_back;

pub(crate) use checkpoint::Checkpoint;
pub(crate) use defrag::Defrag;
pub(crate) use inventory::{Answer, Inventory};
pub(crate) use scrub::Scrub;

/// The state of that work.
#[derive(Clone, Debug)]
pub(crate) struct Upkeep {
    pub checkpoint: Checkpoint,
    pub defrag: Defrag,
    pub scrub: Scrub,
    pub inventory: Inventory,
}

impl Upkeep {
    /// Requests a checkpoint. If it must end soon, this also stops a defragmentation in progress.
    pub fn request_checkpoint(&mut self, defragments: bool) {
        self.checkpoint.request(defragments);
        if !defragments {
            self.defrag.stop();
        }
    }
}
