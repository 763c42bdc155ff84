//! Connection slots for callers that have not authenticated yet. The pool is small and separate, so that
//! unauthenticated callers cannot use up the connections of cluster members.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// The pool has one slot per this many member connections, but at least `SLOTS_MIN`.
const MEMBERS_PER_PLACE: usize = 16;
const PLACES_MIN: usize = 4;
/// Minimum time that a caller gets for its handshake before it can be evicted. After a master fails,
/// thousands of members may connect at once.
const GREETING_MIN: Duration = Duration::from_millis(250);

/// A pool of slots for unauthenticated connections. When it is full, the oldest connection is evicted.
pub struct Newcomers {
    places: usize,
    /// The arrival time and eviction signal of each connection, oldest first.
    present: Mutex<VecDeque<(Instant, Arc<Notify>)>>,
    left: Notify,
}

/// The slot of an unauthenticated connection, which is released on drop.
pub struct Place {
    newcomers: Arc<Newcomers>,
    end: Arc<Notify>,
}

impl Newcomers {
    /// A pool sized for a server that allows `members` authenticated connections.
    pub fn beside(members: usize) -> Arc<Newcomers> {
        let places = members.div_ceil(MEMBERS_PER_PLACE).max(PLACES_MIN);
        Arc::new(Newcomers { places, present: Mutex::default(), left: Notify::new() })
    }

    /// Waits for a free slot, or until the oldest connection can be evicted.
    pub async fn place(self: &Arc<Self>) -> Place {
        loop {
            let now = Instant::now();
            let until = {
                let mut present = self.present.lock().expect("never poisoned");
                match present.front().map(|(came, _)| *came + GREETING_MIN) {
                    Some(until) if present.len() >= self.places && until > now => until,
                    _ => {
                        if present.len() >= self.places
                            && let Some((_, oldest)) = present.pop_front()
                        {
                            oldest.notify_one();
                        }
                        let end = Arc::new(Notify::new());
                        present.push_back((now, end.clone()));
                        return Place { newcomers: self.clone(), end };
                    }
                }
            };
            // After a timeout, the next iteration evicts the oldest connection.
            let _ = tokio::time::timeout_at(until.into(), self.left.notified()).await;
        }
    }
}

impl Place {
    /// Completes when the connection is evicted because another caller needs its slot.
    pub async fn ended(&self) {
        self.end.notified().await;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut present = self.newcomers.present.lock().expect("never poisoned");
        present.retain(|(_, end)| !Arc::ptr_eq(end, &self.end));
        self.newcomers.left.notify_one();
    }
}
