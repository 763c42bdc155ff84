//! Capabilities: they prove to a store that a client which is limited to a directory may read or write a
//! chunk. Other clients get none, and need none.

use common::wire::client_chunk::Capability;
use common::{ChunkHandle, StoreId};
use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// Maximum number of cached capabilities. The masters reissue an evicted capability on request.
const CACHED_CAPABILITIES_MAX: usize = 65_536;

/// The latest capability for each replica. A capability expires after some minutes, or with the chunk's
/// epoch. The client then fetches the chunk's configuration, which comes with new capabilities.
#[derive(Default)]
pub(crate) struct Capabilities {
    /// Whether the masters have ever sent this client a capability.
    are_needed: AtomicBool,
    by_replica: Mutex<HashMap<(ChunkHandle, StoreId), Capability>>,
}

impl Capabilities {
    pub fn add(&self, new: Vec<(ChunkHandle, StoreId, Capability)>) {
        let mut kept = self.by_replica.lock().expect("never poisoned");
        if kept.len() + new.len() > CACHED_CAPABILITIES_MAX {
            kept.clear();
        }
        kept.extend(new.into_iter().map(|(chunk, store, capability)| ((chunk, store), capability)));
        self.are_needed.store(true, Ordering::Release);
    }

    /// Whether this client is limited to a directory, as far as it knows.
    pub fn are_needed(&self) -> bool {
        self.are_needed.load(Ordering::Acquire)
    }

    pub fn get(&self, chunk: ChunkHandle, store: StoreId) -> Option<Capability> {
        // Most clients need no capabilities, and skip the lock.
        let kept = || self.by_replica.lock().expect("never poisoned").get(&(chunk, store)).copied();
        self.are_needed().then(kept).flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_capability_is_sent_and_their_number_is_bounded() {
        let all = Capabilities::default();
        let chunk = ChunkHandle(7);
        let store = StoreId(1);
        assert_eq!((all.are_needed(), all.get(chunk, store)), (false, None));
        for n in [1, 2] {
            all.add(vec![(chunk, store, Capability([n; 16]))]);
        }
        assert_eq!(all.get(chunk, store), Some(Capability([2; 16])));
        assert_eq!(all.get(chunk, StoreId(2)), None);
        for n in 0..3 * CACHED_CAPABILITIES_MAX as u64 {
            all.add(vec![(ChunkHandle(n), store, Capability([3; 16]))]);
        }
        let kept = all.by_replica.lock().unwrap().len();
        assert!((1..=CACHED_CAPABILITIES_MAX).contains(&kept), "{kept}");
    }
}
