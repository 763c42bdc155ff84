//! Bounds the memory of long windows over all streams of a client. A gateway has hundreds of streams, and each
//! can stop with a full window. A stream never waits for this memory, but goes on with its own share.

use common::limits::{PIECE_BYTES_MAX, WRITE_BYTES_MAX};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const SHARED_BYTES_MAX: usize = 128 * 1024 * 1024;
/// The requests that each stream may have in flight without shared memory. Gateways reserve memory for them.
const OWN_READS: usize = 8;
const OWN_WRITES: usize = 12;

pub(crate) struct StreamMemory(Arc<Semaphore>);

/// The memory of one request, which is in use until this is dropped.
pub(crate) struct RequestMemory {
    _shared: Option<OwnedSemaphorePermit>,
}

impl Default for StreamMemory {
    fn default() -> StreamMemory {
        StreamMemory(Arc::new(Semaphore::new(SHARED_BYTES_MAX)))
    }
}

impl StreamMemory {
    /// Memory for the next read of a stream with this many in flight.
    pub fn for_read(&self, in_flight: usize) -> Option<RequestMemory> {
        self.take(in_flight < OWN_READS, PIECE_BYTES_MAX)
    }

    /// Memory for the next write of a stream with this many in flight.
    pub fn for_write(&self, in_flight: usize) -> Option<RequestMemory> {
        self.take(in_flight < OWN_WRITES, WRITE_BYTES_MAX)
    }

    fn take(&self, is_own: bool, bytes: usize) -> Option<RequestMemory> {
        let shared =
            if is_own { None } else { Some(self.0.clone().try_acquire_many_owned(bytes as u32).ok()?) };
        Some(RequestMemory { _shared: shared })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_keeps_its_own_share_while_others_hold_all_shared_memory() {
        let memory = StreamMemory::default();
        let held: Vec<_> = (0..1000).map_while(|in_flight| memory.for_write(in_flight)).collect();
        assert_eq!(held.len(), OWN_WRITES + 128);
        assert!(memory.for_read(OWN_READS - 1).is_some() && memory.for_read(OWN_READS).is_none());
        drop(held);
        assert!(memory.for_read(OWN_READS).is_some());
    }
}
