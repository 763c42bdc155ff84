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
const TOTAL_BYTES_MAX: usize = 4 * CONN_QUEUE_BYTES_MAX;

/// The queued replies of all connections of a server.
#[derive(Default)]
pub(crate) struct ReplyBacklogs(Mutex<Backlogs>);

#[derive(Default)]
struct Backlogs {
    bytes: usize,
    last_conn_id: u64,
    /// By connection number. Evicted connections are removed.
    conns: HashMap<u64, Backlog>,
}

/// The size and age of one connection's queue of replies.
struct Backlog {
    bytes: usize,
    /// When the caller last read a reply, or the queue was last empty.
    last_read_at: Instant,
    signals: Arc<Signals>,
}

#[derive(Default)]
struct Signals {
    drained: Notify,
    evict: Notify,
}

impl Backlogs {
    fn add(&mut self, number: u64, bytes: usize) {
        let Some(backlog) = self.conns.get_mut(&number) else { return };
        if backlog.bytes == 0 {
            backlog.last_read_at = Instant::now();
        }
        backlog.bytes += bytes;
        self.bytes += bytes;
        if backlog.bytes > CONN_QUEUE_BYTES_MAX {
            self.evict(number);
        }
        while self.bytes > TOTAL_BYTES_MAX {
            let nonempty = self.conns.iter().filter(|(_, backlog)| backlog.bytes > 0);
            let slowest = nonempty.min_by_key(|(_, backlog)| backlog.last_read_at).map(|(number, _)| *number);
            self.evict(slowest.expect("the sum is not 0"));
        }
    }

    fn release(&mut self, number: u64, bytes: usize) {
        let Some(backlog) = self.conns.get_mut(&number) else { return };
        backlog.bytes -= bytes;
        backlog.last_read_at = Instant::now();
        self.bytes -= bytes;
        backlog.signals.drained.notify_waiters();
    }

    fn evict(&mut self, number: u64) {
        if let Some(backlog) = self.conns.remove(&number) {
            self.bytes -= backlog.bytes;
            backlog.signals.evict.notify_one();
        }
    }
}

/// A connection's handle for accounting its queued replies.
pub(crate) struct BacklogHandle {
    backlogs: Arc<ReplyBacklogs>,
    conn_id: u64,
    signals: Arc<Signals>,
}

impl BacklogHandle {
    pub fn new(all: &Arc<ReplyBacklogs>) -> Arc<BacklogHandle> {
        let signals = Arc::<Signals>::default();
        let backlog = Backlog { bytes: 0, last_read_at: Instant::now(), signals: signals.clone() };
        let mut backlogs = all.0.lock().expect("never poisoned");
        backlogs.last_conn_id += 1;
        let number = backlogs.last_conn_id;
        backlogs.conns.insert(number, backlog);
        drop(backlogs);
        Arc::new(BacklogHandle { backlogs: all.clone(), conn_id: number, signals })
    }

    /// Charges `bytes` to the connection until the returned buffer is dropped.
    pub fn charge(self: &Arc<Self>, head: Vec<u8>, bytes: usize) -> Bytes {
        self.backlogs.0.lock().expect("never poisoned").add(self.conn_id, bytes);
        Bytes::from_owner(ChargedReply { head, bytes, conn: self.clone() })
    }

    /// Whether at most `CONN_ANSWERS_BYTES_MAX` bytes of replies are queued.
    pub fn is_below_limit(&self) -> bool {
        let backlogs = self.backlogs.0.lock().expect("never poisoned");
        backlogs.conns.get(&self.conn_id).is_none_or(|backlog| backlog.bytes <= CONN_ANSWERS_BYTES_MAX)
    }

    pub async fn below_limit(&self) {
        while !self.is_below_limit() {
            let drained = self.signals.drained.notified();
            if !self.is_below_limit() {
                drained.await;
            }
        }
    }

    /// Completes when the connection must be closed because its caller reads too slowly.
    pub async fn evicted(&self) {
        self.signals.evict.notified().await;
    }
}

impl Drop for BacklogHandle {
    fn drop(&mut self) {
        self.backlogs.0.lock().expect("never poisoned").evict(self.conn_id);
    }
}

/// Header and body of a queued reply. Dropping it releases the charged bytes.
struct ChargedReply {
    head: Vec<u8>,
    bytes: usize,
    conn: Arc<BacklogHandle>,
}

impl AsRef<[u8]> for ChargedReply {
    fn as_ref(&self) -> &[u8] {
        &self.head
    }
}

impl Drop for ChargedReply {
    fn drop(&mut self) {
        self.conn.backlogs.0.lock().expect("never poisoned").release(self.conn.conn_id, self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn the_connection_that_has_waited_longest_ends_when_all_owe_too_much() {
        let all = Arc::default();
        let conns: Vec<_> = (0..5).map(|_| BacklogHandle::new(&all)).collect();
        let part = TOTAL_BYTES_MAX / 4;
        let mut backlog: Vec<_> = conns[..4].iter().map(|conn| conn.charge(vec![], part)).collect();
        assert!(conns.iter().all(|conn| conn.evicted().now_or_never().is_none()));
        // The first one takes an answer, so the second one is the slowest.
        drop(backlog.remove(0));
        backlog.extend([conns[0].charge(vec![], part), conns[4].charge(vec![], 1)]);
        let evicted: Vec<bool> = conns.iter().map(|conn| conn.evicted().now_or_never().is_some()).collect();
        assert_eq!(evicted, [false, true, false, false, false]);
        drop(backlog);
        assert_eq!(all.0.lock().unwrap().bytes, 0);
    }

    #[test]
    fn a_connection_that_owes_too_much_ends() {
        let conn = BacklogHandle::new(&Arc::default());
        let _first = conn.charge(vec![], CONN_QUEUE_BYTES_MAX);
        assert!(conn.evicted().now_or_never().is_none() && conn.below_limit().now_or_never().is_none());
        let _second = conn.charge(vec![], 1);
        assert!(conn.evicted().now_or_never().is_some());
    }
}
