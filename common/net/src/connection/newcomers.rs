//! Places for callers that have not shown yet that they are members. They are few and separate, so that
//! strangers cannot take those of members.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// There is one place for this many places of members, and not fewer than `PLACES_MIN`.
const MEMBERS_PER_PLACE: usize = 16;
const PLACES_MIN: usize = 4;
/// Time that a caller has for its greeting, even if others wait for its place. After a failure of a master, thousands
/// of members may come at once.
const GREETING_MIN: Duration = Duration::from_millis(250);

/// The places. If none is free, the oldest connection ends.
pub struct Newcomers {
    places: usize,
    /// When each one came, oldest first, and how to end it.
    present: Mutex<VecDeque<(Instant, Arc<Notify>)>>,
    left: Notify,
}

/// A place, which is free again when this is dropped.
pub struct Place {
    newcomers: Arc<Newcomers>,
    end: Arc<Notify>,
}

impl Newcomers {
    /// The places beside those of this many members.
    pub fn beside(members: usize) -> Arc<Newcomers> {
        let places = members.div_ceil(MEMBERS_PER_PLACE).max(PLACES_MIN);
        Arc::new(Newcomers { places, present: Mutex::default(), left: Notify::new() })
    }

    /// Waits for a place.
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
            // If it is too late, the oldest one ends.
            let _ = tokio::time::timeout_at(until.into(), self.left.notified()).await;
        }
    }
}

impl Place {
    /// Returns when the connection has to end, because another caller needs the place.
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
