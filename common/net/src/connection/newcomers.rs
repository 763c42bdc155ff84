//! Connection slots for callers that have not authenticated yet. The pool is small and separate, so that
//! unauthenticated callers cannot use up the connections of cluster members.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// The pool has one slot per this many member connections, but at least `SLOTS_MIN`.
const MEMBERS_PER_SLOT: usize = 16;
const SLOTS_MIN: usize = 4;
/// Minimum time that a caller gets for its handshake before it can be evicted. After a master fails,
/// thousands of members may connect at once.
const EVICTION_GRACE: Duration = Duration::from_millis(250);

/// A pool of slots for unauthenticated connections. When it is full, the oldest connection is evicted.
pub struct HandshakeSlots {
    capacity: usize,
    /// The arrival time and eviction signal of each connection, oldest first.
    occupants: Mutex<VecDeque<(Instant, Arc<Notify>)>>,
    slot_freed: Notify,
}

/// The slot of an unauthenticated connection, which is released on drop.
pub struct HandshakeSlot {
    pool: Arc<HandshakeSlots>,
    evict: Arc<Notify>,
}

impl HandshakeSlots {
    /// A pool sized for a server that allows `members` authenticated connections.
    pub fn sized_for(members: usize) -> Arc<HandshakeSlots> {
        HandshakeSlots::with_capacity(members.div_ceil(MEMBERS_PER_SLOT))
    }

    pub(crate) fn with_capacity(capacity: usize) -> Arc<HandshakeSlots> {
        let capacity = capacity.max(SLOTS_MIN);
        Arc::new(HandshakeSlots { capacity, occupants: Mutex::default(), slot_freed: Notify::new() })
    }

    /// Waits for a free slot, or until the oldest connection can be evicted.
    pub async fn acquire(self: &Arc<Self>) -> HandshakeSlot {
        loop {
            let now = Instant::now();
            let until = {
                let mut occupants = self.occupants.lock().expect("never poisoned");
                match occupants.front().map(|(came, _)| *came + EVICTION_GRACE) {
                    Some(until) if occupants.len() >= self.capacity && until > now => until,
                    _ => {
                        if occupants.len() >= self.capacity
                            && let Some((_, oldest)) = occupants.pop_front()
                        {
                            oldest.notify_one();
                        }
                        let evict = Arc::new(Notify::new());
                        occupants.push_back((now, evict.clone()));
                        return HandshakeSlot { pool: self.clone(), evict };
                    }
                }
            };
            // After a timeout, the next iteration evicts the oldest connection.
            let _ = tokio::time::timeout_at(until.into(), self.slot_freed.notified()).await;
        }
    }
}

impl HandshakeSlot {
    /// Completes when the connection is evicted because another caller needs its slot.
    pub async fn evicted(&self) {
        self.evict.notified().await;
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        let mut occupants = self.pool.occupants.lock().expect("never poisoned");
        if let Some(own) = occupants.iter().position(|(_, evict)| Arc::ptr_eq(evict, &self.evict)) {
            occupants.remove(own);
        }
        self.pool.slot_freed.notify_one();
    }
}
