//! Pooled buffers of the size of one write, which the client library sends without copying. Pooling pays off
//! because fresh memory costs about as much time as handling the data.
//!
//! The latest block of a request is its own memory. The request begins another one when that block is stored, or
//! when memory is reserved for it, whichever comes first. So only data that waits for the cluster takes memory
//! from others, and no upload depends on another request.

use crate::http::limits::{MemoryBudget, MemoryPermit};
use bytes::Bytes;
use common::limits::WRITE_BYTES_MAX;
use std::sync::Mutex;
use tokio::sync::oneshot;

pub const BLOCK_BYTES: usize = WRITE_BYTES_MAX;
/// Number of unused buffers that are kept.
const POOLED_MAX: usize = 32;

static POOL: Mutex<Vec<Vec<u8>>> = Mutex::new(vec![]);

/// Cuts a body into blocks.
pub struct Blocks {
    memory: MemoryBudget,
    filling: Option<Block>,
    /// Gives a permit to the latest full block, and is closed when that is dropped.
    to_latest: Option<oneshot::Sender<MemoryPermit>>,
}

impl Blocks {
    pub fn new(memory: &MemoryBudget) -> Blocks {
        Blocks { memory: memory.clone(), filling: None, to_latest: None }
    }

    /// Takes from `data` until it is empty or a block is full. The caller must pass that block on before the next
    /// call, to owners that drop it without the caller's help.
    pub async fn fill(&mut self, data: &mut Bytes) -> Option<Bytes> {
        if data.is_empty() {
            return None;
        }
        self.make_room().await;
        let is_full = self.filling.get_or_insert_with(Block::empty).fill(data);
        let block = self.filling.take_if(|_| is_full)?;
        let (to_latest, _memory) = oneshot::channel();
        self.to_latest = Some(to_latest);
        Some(Bytes::from_owner(FullBlock { block, _memory }))
    }

    /// Waits until no full block takes the request's own memory.
    pub async fn make_room(&mut self) {
        let Some(mut to_latest) = self.to_latest.take() else { return };
        tokio::select! {
            biased;
            () = to_latest.closed() => {}
            permit = self.memory.reserve(BLOCK_BYTES as u64) => drop(to_latest.send(permit)),
        }
    }

    /// The data after the last full block.
    pub fn into_rest(self) -> Option<Bytes> {
        self.filling.map(Bytes::from_owner)
    }
}

struct FullBlock {
    block: Block,
    _memory: oneshot::Receiver<MemoryPermit>,
}

impl AsRef<[u8]> for FullBlock {
    fn as_ref(&self) -> &[u8] {
        self.block.as_ref()
    }
}

struct Block(Vec<u8>);

impl Block {
    fn empty() -> Block {
        let kept = POOL.lock().expect("never poisoned").pop();
        Block(kept.unwrap_or_else(|| Vec::with_capacity(BLOCK_BYTES)))
    }

    /// Moves as much of `data` into the block as fits. Returns whether it is full.
    fn fill(&mut self, data: &mut Bytes) -> bool {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::limits::{Caller, RequestLimits};
    use common::ClientNumber;
    use futures::FutureExt;
    use std::pin::pin;
    use tokio::task::unconstrained;

    fn take_all(memory: &MemoryBudget) -> Vec<MemoryPermit> {
        std::iter::from_fn(|| unconstrained(memory.reserve(BLOCK_BYTES as u64)).now_or_never()).collect()
    }

    fn memory() -> MemoryBudget {
        RequestLimits::default().admit(Caller::KeyOwner(ClientNumber(1))).unwrap().1
    }

    #[tokio::test]
    async fn only_blocks_that_wait_for_the_cluster_take_memory_from_others() {
        let memory = memory();
        let all = take_all(&memory).len();
        let mut blocks = Blocks::new(&memory);
        let mut data = Bytes::from(vec![1; 3 * BLOCK_BYTES + 5]);
        let mut in_flight = vec![];
        while let Some(block) = blocks.fill(&mut data).await {
            in_flight.push(block);
        }
        assert_eq!(take_all(&memory).len(), all - 3);
        drop(in_flight);
        assert_eq!(take_all(&memory).len(), all);
        assert_eq!(blocks.into_rest().unwrap(), vec![1; 5]);
    }

    #[test]
    fn an_upload_goes_on_block_by_block_while_others_hold_all_memory() {
        let memory = memory();
        let _held = take_all(&memory);
        let mut blocks = Blocks::new(&memory);
        let mut data = Bytes::from(vec![1; 2 * BLOCK_BYTES]);
        let first = blocks.fill(&mut data).now_or_never().unwrap();
        let mut second = pin!(blocks.fill(&mut data));
        assert!(second.as_mut().now_or_never().is_none());
        drop(first);
        assert!(second.now_or_never().unwrap().is_some());
    }
}
