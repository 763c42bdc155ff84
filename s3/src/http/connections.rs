//! Bounds the number of connections. A new connection evicts the one that has been idle longest, so nobody
//! can lock others out by keeping connections open.

use std::sync::{Arc, Mutex};
use std::time::Instant;
use tokio::task::AbortHandle;

/// The time since which a connection has been idle; `None` while an admitted request runs.
#[derive(Clone)]
pub struct IdleTracker(Arc<Mutex<Option<Instant>>>);

impl IdleTracker {
    pub fn begin() -> IdleTracker {
        IdleTracker(Arc::new(Mutex::new(Some(Instant::now()))))
    }

    /// Protects the connection from eviction until the guard is dropped.
    pub fn mark_busy(&self) -> BusyGuard {
        *self.0.lock().expect("never poisoned") = None;
        BusyGuard(self.clone())
    }

    fn idle_since(&self) -> Option<Instant> {
        *self.0.lock().expect("never poisoned")
    }
}

pub struct BusyGuard(IdleTracker);

impl Drop for BusyGuard {
    fn drop(&mut self) {
        *self.0.0.lock().expect("never poisoned") = Some(Instant::now());
    }
}

/// The tasks of connections. Some may have ended.
pub struct Connections {
    capacity: usize,
    open: Vec<(AbortHandle, IdleTracker)>,
}

impl Connections {
    /// `capacity` must be more than the requests that are admitted at once.
    pub fn new(capacity: usize) -> Connections {
        Connections { capacity, open: vec![] }
    }

    pub fn add(&mut self, task: AbortHandle, activity: IdleTracker) {
        if self.open.len() >= self.capacity {
            self.open.retain(|(task, _)| !task.is_finished());
        }
        if self.open.len() >= self.capacity {
            let idle = self.open.iter().enumerate().filter_map(|(at, open)| Some((open.1.idle_since()?, at)));
            if let Some((_, at)) = idle.min() {
                self.open.remove(at).0.abort();
            }
        }
        self.open.push((task, activity));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_new_connection_ends_the_oldest_one_without_a_request() {
        let mut connections = Connections::new(3);
        let mut connect = || {
            let task = tokio::spawn(std::future::pending::<()>());
            let activity = IdleTracker::begin();
            connections.add(task.abort_handle(), activity.clone());
            (task, activity)
        };
        let working = connect();
        let silent = connect();
        let later = connect();
        let _busy = working.1.mark_busy();
        let newest = connect();
        let ended = tokio::time::timeout(std::time::Duration::from_secs(60), silent.0).await;
        assert!(ended.unwrap().unwrap_err().is_cancelled());
        assert!([working, later, newest].iter().all(|(task, _)| !task.is_finished()));
    }
}
