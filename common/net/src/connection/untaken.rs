//! Accounts for queued replies that callers have not read yet. Without limits, a caller that stops reading
//! could exhaust a server's memory.

use bytes::Bytes;
use common::limits::{CONN_ANSWERS_BYTES_MAX, CONN_QUEUE_BYTES_MAX};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;
use tokio::sync::Notify;

/// Maximum size of the queued replies of all connections, in bytes. Above it, the connection that has been
/// stalled longest is closed.
const ALL_BYTES_MAX: usize = 4 * CONN_QUEUE_BYTES_MAX;

/// The queued replies of all connections of a server.
#[derive(Default)]
pub(crate) struct UntakenAnswers(Mutex<Untaken>);

#[derive(Default)]
struct Untaken {
    bytes: usize,
    next: u64,
    /// By connection number. Evicted connections are removed.
    conns: HashMap<u64, Owed>,
}

/// The size and age of one connection's queue of replies.
struct Owed {
    bytes: usize,
    /// When the caller last read a reply, or the queue was last empty.
    took: Instant,
    signals: Arc<Signals>,
}

#[derive(Default)]
struct Signals {
    fewer: Notify,
    end: Notify,
}

impl Untaken {
    fn add(&mut self, number: u64, bytes: usize) {
        let Some(owed) = self.conns.get_mut(&number) else { return };
        if owed.bytes == 0 {
            owed.took = Instant::now();
        }
        owed.bytes += bytes;
        self.bytes += bytes;
        if owed.bytes > CONN_QUEUE_BYTES_MAX {
            self.end(number);
        }
        while self.bytes > ALL_BYTES_MAX {
            let owing = self.conns.iter().filter(|(_, owed)| owed.bytes > 0);
            let slowest = owing.min_by_key(|(_, owed)| owed.took).map(|(number, _)| *number);
            self.end(slowest.expect("the sum is not 0"));
        }
    }

    fn took(&mut self, number: u64, bytes: usize) {
        let Some(owed) = self.conns.get_mut(&number) else { return };
        owed.bytes -= bytes;
        owed.took = Instant::now();
        self.bytes -= bytes;
        owed.signals.fewer.notify_one();
    }

    fn end(&mut self, number: u64) {
        if let Some(owed) = self.conns.remove(&number) {
            self.bytes -= owed.bytes;
            owed.signals.end.notify_one();
        }
    }
}

/// A connection's handle for accounting its queued replies.
pub(crate) struct ConnAnswers {
    all: Arc<UntakenAnswers>,
    number: u64,
    signals: Arc<Signals>,
}

impl ConnAnswers {
    pub fn new(all: &Arc<UntakenAnswers>) -> Arc<ConnAnswers> {
        let signals = Arc::<Signals>::default();
        let owed = Owed { bytes: 0, took: Instant::now(), signals: signals.clone() };
        let mut untaken = all.0.lock().expect("never poisoned");
        untaken.next += 1;
        let number = untaken.next;
        untaken.conns.insert(number, owed);
        drop(untaken);
        Arc::new(ConnAnswers { all: all.clone(), number, signals })
    }

    /// Charges `bytes` to the connection until the returned buffer is dropped.
    pub fn count(self: &Arc<Self>, head: Vec<u8>, bytes: usize) -> Bytes {
        self.all.0.lock().expect("never poisoned").add(self.number, bytes);
        Bytes::from_owner(Counted { head, bytes, conn: self.clone() })
    }

    /// Waits until at most `CONN_ANSWERS_BYTES_MAX` bytes of replies are queued.
    pub async fn taken(&self) {
        let is_behind = || {
            let untaken = self.all.0.lock().expect("never poisoned");
            untaken.conns.get(&self.number).is_some_and(|owed| owed.bytes > CONN_ANSWERS_BYTES_MAX)
        };
        while is_behind() {
            self.signals.fewer.notified().await;
        }
    }

    /// Completes when the connection must be closed because its caller reads too slowly.
    pub async fn ended(&self) {
        self.signals.end.notified().await;
    }
}

impl Drop for ConnAnswers {
    fn drop(&mut self) {
        self.all.0.lock().expect("never poisoned").end(self.number);
    }
}

/// Header and body of a queued reply. Dropping it releases the charged bytes.
struct Counted {
    head: Vec<u8>,
    bytes: usize,
    conn: Arc<ConnAnswers>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.head
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.conn.all.0.lock().expect("never poisoned").took(self.conn.number, self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn the_connection_that_has_waited_longest_ends_when_all_owe_too_much() {
        let all = Arc::default();
        let conns: Vec<_> = (0..5).map(|_| ConnAnswers::new(&all)).collect();
        let part = ALL_BYTES_MAX / 4;
        let mut owed: Vec<_> = conns[..4].iter().map(|conn| conn.count(vec![], part)).collect();
        assert!(conns.iter().all(|conn| conn.ended().now_or_never().is_none()));
        // The first one takes an answer, so the second one is the slowest.
        drop(owed.remove(0));
        owed.extend([conns[0].count(vec![], part), conns[4].count(vec![], 1)]);
        let ended: Vec<bool> = conns.iter().map(|conn| conn.ended().now_or_never().is_some()).collect();
        assert_eq!(ended, [false, true, false, false, false]);
        drop(owed);
        assert_eq!(all.0.lock().unwrap().bytes, 0);
    }

    #[test]
    fn a_connection_that_owes_too_much_ends() {
        let conn = ConnAnswers::new(&Arc::default());
        let _first = conn.count(vec![], CONN_QUEUE_BYTES_MAX);
        assert!(conn.ended().now_or_never().is_none() && conn.taken().now_or_never().is_none());
        let _second = conn.count(vec![], 1);
        assert!(conn.ended().now_or_never().is_some());
    }
}
