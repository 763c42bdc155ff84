//! Pooled buffers of the size of one write, which the client library sends without copying. Pooling pays off
//! because fresh memory costs about as much time as handling the data.

use bytes::Bytes;
use common::limits::WRITE_BYTES_MAX;
use std::sync::Mutex;

pub const BLOCK_BYTES: usize = WRITE_BYTES_MAX;
/// Number of unused buffers that are kept.
const POOLED_MAX: usize = 32;

static POOL: Mutex<Vec<Vec<u8>>> = Mutex::new(vec![]);

pub struct Block(Vec<u8>);

impl Block {
    pub fn empty() -> Block {
        let kept = POOL.lock().expect("never poisoned").pop();
        Block(kept.unwrap_or_else(|| Vec::with_capacity(BLOCK_BYTES)))
    }

    /// Moves as much of `data` into the block as fits. Returns whether it is full.
    pub fn fill(&mut self, data: &mut Bytes) -> bool {
        let len = data.len().min(BLOCK_BYTES - self.0.len());
        self.0.extend_from_slice(&data.split_to(len));
        self.0.len() == BLOCK_BYTES
    }
}

impl AsRef<[u8]> for Block {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        let mut kept = POOL.lock().expect("never poisoned");
        if kept.len() < POOLED_MAX {
            self.0.clear();
            kept.push(std::mem::take(&mut self.0));
        }
    }
}
