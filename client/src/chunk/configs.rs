//! Shares refreshed configurations between the readers of a client, so that one of them asks the masters for
//! all.

use client_core::NewestConfigs;
use common::ChunkHandle;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::watch;

#[derive(Default)]
pub(super) struct SharedConfigs {
    newest: Mutex<NewestConfigs>,
    /// The chunks and snapshots about which a reader is asking. Dropping the sender wakes the other readers.
    lookups: Mutex<HashMap<(ChunkHandle, u64), watch::Sender<()>>>,
}

/// A guard for which other readers of the chunk wait before they ask the masters.
pub(super) struct Lookup<'a> {
    configs: &'a SharedConfigs,
    key: (ChunkHandle, u64),
}

impl SharedConfigs {
    pub fn newest(&self) -> MutexGuard<'_, NewestConfigs> {
        self.newest.lock().expect("never poisoned")
    }

    /// Begins a lookup, or waits for the one that is running. The wait has a limit, since that lookup may belong
    /// to a stream whose reader pauses.
    pub async fn begin_or_wait(
        &self,
        handle: ChunkHandle,
        snapshot: u64,
        limit: Duration,
    ) -> Option<Lookup<'_>> {
        let key = (handle, snapshot);
        let mut running = match self.lookups.lock().expect("never poisoned").entry(key) {
            Entry::Occupied(entry) => entry.get().subscribe(),
            Entry::Vacant(entry) => {
                entry.insert(watch::channel(()).0);
                return Some(Lookup { configs: self, key });
            }
        };
        let _ = tokio::time::timeout(limit, running.changed()).await;
        None
    }
}

impl Drop for Lookup<'_> {
    fn drop(&mut self) {
        self.configs.lookups.lock().expect("never poisoned").remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn readers_wait_for_a_running_lookup_but_not_for_ever() {
        let configs = SharedConfigs::default();
        let begin = |seconds| configs.begin_or_wait(ChunkHandle(7), 0, Duration::from_secs(seconds));
        let first = begin(60).await.expect("none is running");
        assert!(begin(0).await.is_none());

        let mut second = Box::pin(begin(60));
        assert!(second.as_mut().now_or_never().is_none());
        drop(first);
        assert!(second.now_or_never().is_some());
        assert!(begin(60).await.is_some());
    }
}
