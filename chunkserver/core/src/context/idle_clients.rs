//! Expiry of the cached replies that deduplicate clients' retries (`answers.rs`). Each replica measures this
//! time by its own clock, from the moment at which it knows that a write is committed. So replicas may forget
//! a client at different times, but never while it still retries.

use crate::context::{Context, Timer};
use common::{ChunkHandle, Serial, Span, Time};
use std::collections::{BTreeMap, VecDeque};

/// Number of buckets into which `CHUNK_ANSWERS_MS` is divided. The clients of a bucket expire together.
const EXPIRY_BUCKETS: u64 = 20;

/// Clients of a chunk that can be forgotten together: those that have written nothing after the write
/// `until`.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpiryBucket {
    last_write: Serial,
    /// When the bucket's first write was known to be committed.
    created_at: Time,
    /// When none of these clients can retry any more.
    due: Time,
}

/// For each chunk with many clients in its reply cache, the groups that will expire, earliest first.
pub(super) type IdleClients = BTreeMap<ChunkHandle, VecDeque<ExpiryBucket>>;

impl Context {
    /// Sets a timer to forget the clients of a chunk that write nothing after the committed write `until`.
    pub fn schedule_client_expiry(&mut self, handle: ChunkHandle, until: Serial) {
        let now = self.now;
        let answers_ms = self.store.config().reply_cache_ms;
        let due = now + Span::from_ms(answers_ms);
        let sets = self.idle_clients.entry(handle).or_default();
        match sets.back_mut() {
            Some(last) if last.last_write >= until => {}
            Some(last) if now.since(last.created_at) < Span::from_ms(answers_ms / EXPIRY_BUCKETS) => {
                last.last_write = until;
                last.due = due;
            }
            _ => {
                sets.push_back(ExpiryBucket { last_write: until, created_at: now, due });
                self.timers.set(due, Timer::ExpireClients(handle));
            }
        }
    }

    /// Removes the expired groups, and returns a sequence number: the chunk may forget clients that have
    /// written nothing after it.
    pub fn take_idle_clients(&mut self, handle: ChunkHandle) -> Option<Serial> {
        let sets = self.idle_clients.get_mut(&handle)?;
        let last = std::iter::from_fn(|| sets.pop_front_if(|first| first.due <= self.now)).last();
        match sets.front() {
            Some(first) => self.timers.set(first.due, Timer::ExpireClients(handle)),
            None => drop(self.idle_clients.remove(&handle)),
        }
        last.map(|set| set.last_write)
    }
}
