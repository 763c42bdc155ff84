//! Reused buffers for batches of direct reads. Each begins at a block boundary, as `O_DIRECT` demands.

use common::limits::{BLOCK_BYTES, PIECE_BYTES_MAX};
use std::ops::Range;
use std::sync::Mutex;

pub(super) const BATCH_BYTES: usize = 4 * PIECE_BYTES_MAX;
/// Number of unused buffers that are kept.
const POOLED_MAX: usize = 32;

static POOL: Mutex<Vec<Vec<u8>>> = Mutex::new(vec![]);

/// A buffer of `BATCH_BYTES`. It can contain old data, so its owner must overwrite all of it.
pub(super) struct BatchBuffer(Vec<u8>);

impl BatchBuffer {
    pub fn from_pool() -> BatchBuffer {
        let kept = POOL.lock().expect("never poisoned").pop();
        BatchBuffer(kept.unwrap_or_else(|| vec![0; BATCH_BYTES + BLOCK_BYTES]))
    }

    fn aligned(&self) -> Range<usize> {
        let start = self.0.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
        start..start + BATCH_BYTES
    }
}

impl AsRef<[u8]> for BatchBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0[self.aligned()]
    }
}

impl AsMut<[u8]> for BatchBuffer {
    fn as_mut(&mut self) -> &mut [u8] {
        let aligned = self.aligned();
        &mut self.0[aligned]
    }
}

impl Drop for BatchBuffer {
    fn drop(&mut self) {
        let mut kept = POOL.lock().expect("never poisoned");
        if kept.len() < POOLED_MAX {
            kept.push(std::mem::take(&mut self.0));
        }
    }
}
