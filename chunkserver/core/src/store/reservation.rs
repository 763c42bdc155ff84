//! Space for data that arrives one fragment at a time, such as a strip. Several of these are written in turn.
//! If each fragment got the next free blocks, the deletion of one strip would leave only runs that are too
//! short for a large write.

use super::alloc::Blocks;
use super::{SpaceClass, Store};
use common::Code;
use common::limits::{BLOCK_BYTES, PIECE_BYTES_MAX, WRITE_BYTES_MAX};

/// Blocks that are allocated for the next fragments, and not written yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reservation(Option<Blocks>);

impl Reservation {
    /// Allocates blocks for a fragment of `bytes`, behind those of the previous one if possible. At most
    /// `bytes_left` are still to come, including this fragment.
    pub fn take(&mut self, bytes: u32, bytes_left: u32, store: &mut Store) -> Result<Blocks, Code> {
        let count = bytes.div_ceil(BLOCK_BYTES as u32);
        if self.0.is_none_or(|run| run.count < count) {
            self.release(store);
            if bytes as usize == PIECE_BYTES_MAX && bytes_left > bytes {
                self.0 = store.allocate_contiguous(bytes_left.min(WRITE_BYTES_MAX as u32));
            }
        }
        let Some(run) = self.0 else { return store.allocate(bytes, SpaceClass::Normal) };
        let rest = Blocks { block: run.block + count, count: run.count - count, ..run };
        self.0 = (rest.count > 0).then_some(rest);
        Ok(Blocks { count, ..run })
    }

    /// Frees the blocks that no fragment has taken.
    pub fn release(&mut self, store: &mut Store) {
        if let Some(rest) = self.0.take() {
            store.alloc.free(rest);
        }
    }
}
