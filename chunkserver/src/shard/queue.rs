//! The frames that wait to be sent on a connection, and the limits on buffered replies to clients.

use crate::shard::slow::PendingRequest;
use crate::shard::transport::Transport;
use bytes::Bytes;
use common::limits::{
    ANSWERS_BYTES_MAX, ANSWERS_WAIT_MS, CONN_ANSWERS_BYTES_MAX, CONN_QUEUE_BYTES_MAX, INLINE_BYTES_MAX,
};
use common::{ChunkHandle, PeerIdentity, PublicKey};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// After this time, a pending read no longer counts against its connection's limit, since the client has
/// given up.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// If a client has received nothing for this long, its queued replies no longer count against the shard's
/// limit.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of bytes that are given to a socket at once, except for a single larger part.
const SEND_BYTES_MAX: usize = 1024 * 1024;

/// Total size of a shard's replies that are not sent yet, including those still being read from disk.
#[derive(Default)]
pub struct UnsentReplies {
    bytes: Cell<usize>,
    space_freed: Notify,
}

impl UnsentReplies {
    /// Waits until there is space for a response of this size, but not longer than `ANSWERS_WAIT_MS`. Returns
    /// whether there is space.
    pub async fn wait_for_space(&self, len: usize) -> bool {
        let until = tokio::time::Instant::now() + Duration::from_millis(ANSWERS_WAIT_MS);
        while self.bytes.get() > 0 && self.bytes.get() + len > ANSWERS_BYTES_MAX {
            if tokio::time::timeout_at(until, self.space_freed.notified()).await.is_err() {
                return false;
            }
        }
        // Wake the next waiter, for which there may be space, too.
        self.space_freed.notify_one();
        true
    }
}

/// One connection's share of the shard's unsent reply bytes.
#[derive(Default)]
struct UnsentShare {
    shard_total: Rc<UnsentReplies>,
    bytes: Cell<usize>,
}

impl UnsentShare {
    fn set(&self, bytes: usize) {
        let before = self.bytes.replace(bytes);
        self.shard_total.bytes.set(self.shard_total.bytes.get() + bytes - before);
        if bytes < before {
            self.shard_total.space_freed.notify_one();
        }
    }
}

impl Drop for UnsentShare {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Frames that wait to be sent on a connection.
#[derive(Default)]
pub struct SendQueue {
    /// The caller of an incoming connection, by its certificate.
    pub identity: Cell<Option<PeerIdentity>>,
    /// The authority that has signed the caller's certificate.
    pub authority: Cell<Option<PublicKey>>,
    share: UnsentShare,
    /// When the last send completed, or the queue last became non-empty.
    last_progress: Cell<Option<Instant>>,
    parts: RefCell<Vec<Bytes>>,
    bytes: Cell<usize>,
    /// What the socket has taken since the connection began.
    written_bytes: Cell<u64>,
    /// Notified by each frame, for `outgoing::watch_backlog`.
    pushed: Notify,
    /// Reads in progress: the size of their responses, and when they began.
    reads: RefCell<BTreeMap<u64, (usize, PendingRequest)>>,
    /// Total size of the replies to the reads in progress.
    reading_bytes: Cell<usize>,
    /// Writes in progress, and when they began.
    pub writes: RefCell<BTreeMap<u64, PendingRequest>>,
    wake_writer: Notify,
    space_freed: Notify,
    closed: Cell<bool>,
    /// Notified when the connection must end without sending the rest of the queue.
    abort: Notify,
}

impl SendQueue {
    /// The queue of a client's connection.
    pub fn for_client(unsent: &Rc<UnsentReplies>) -> SendQueue {
        SendQueue {
            share: UnsentShare { shard_total: unsent.clone(), bytes: Cell::new(0) },
            ..SendQueue::default()
        }
    }

    /// Sets one of the two counters, `bytes` or `reading_bytes`, and with it this connection's part of the
    /// total.
    fn set_counter(&self, kind: &Cell<usize>, bytes: usize) {
        let before = kind.replace(bytes);
        self.share.set(self.bytes.get() + self.reading_bytes.get());
        if bytes < before {
            self.space_freed.notify_one();
        }
    }

    /// Queues a frame. If the queue overflows, the connection is closed and the rest is discarded: it would
    /// only delay the replies on the receiver's next connection.
    pub fn push(&self, head: Vec<u8>, payload: Vec<Bytes>) {
        if self.closed.get() {
            return;
        }
        let mut parts = self.parts.borrow_mut();
        if self.bytes.get() == 0 {
            self.last_progress.set(Some(Instant::now()));
        }
        let len = head.len() + payload.iter().map(|p| p.len()).sum::<usize>();
        self.set_counter(&self.bytes, self.bytes.get() + len);
        parts.push(head.into());
        parts.extend(payload);
        drop(parts);
        if self.bytes.get() > CONN_QUEUE_BYTES_MAX {
            self.end();
        }
        self.wake_writer.notify_one();
        self.pushed.notify_one();
    }

    /// Waits for a frame, unless one was queued since the last call.
    pub async fn pushed(&self) {
        self.pushed.notified().await
    }

    pub fn written_bytes(&self) -> u64 {
        self.written_bytes.get()
    }

    pub fn unwritten_bytes(&self) -> u64 {
        self.bytes.get() as u64
    }

    /// Whether a further reply of this size leaves the connection with so little that it need not wait for the
    /// streams of others.
    pub fn is_modest(&self, len: usize) -> bool {
        self.bytes.get() + self.reading_bytes.get() + len <= INLINE_BYTES_MAX
    }

    /// Makes `wait_until_drained` look again.
    pub fn wake_reader(&self) {
        self.space_freed.notify_one();
    }

    /// Accepts no further frames.
    pub fn close(&self) {
        self.closed.set(true);
        self.wake_writer.notify_one();
        self.space_freed.notify_one();
    }

    /// Ends the connection at once, without sending the rest of the queue.
    pub fn end(&self) {
        self.abort.notify_one();
        self.close();
    }

    /// Accounts for the reply of a read that begins.
    pub fn begin_read(&self, request: u64, bytes: usize, handle: ChunkHandle) {
        let began = PendingRequest { at: Instant::now(), handle, write_id: None };
        let before = self.reads.borrow_mut().insert(request, (bytes, began));
        self.set_counter(
            &self.reading_bytes,
            self.reading_bytes.get() + bytes - before.map_or(0, |(bytes, _)| bytes),
        );
    }

    /// Stops tracking a request that was answered. Returns its entry if it was a read or a write.
    pub fn finish_request(&self, request: u64) -> Option<PendingRequest> {
        let read = self.reads.borrow_mut().remove(&request);
        if let Some((bytes, began)) = read {
            self.set_counter(&self.reading_bytes, self.reading_bytes.get() - bytes);
            return Some(began);
        }
        self.writes.borrow_mut().remove(&request)
    }

    /// Stops counting reads that have taken so long that no client waits for them.
    fn forget_late_reads(&self) {
        self.reads.borrow_mut().retain(|_, (_, began)| began.at.elapsed() < READ_TIMEOUT);
        self.set_counter(&self.reading_bytes, self.reads.borrow().values().map(|(bytes, _)| bytes).sum());
    }

    /// Called when other clients wait for buffer space. If this client has stopped receiving, its replies are
    /// left out of the shard's total until it resumes.
    pub fn exclude_if_stalled(&self) {
        self.forget_late_reads();
        if self.bytes.get() > 0
            && self.last_progress.get().is_some_and(|last_progress| last_progress.elapsed() > STALL_TIMEOUT)
        {
            self.share.set(0);
        }
    }

    /// Backpressure: waits until this connection's unsent replies, including reads in progress, are within
    /// its limit, and until the store has room for its writes.
    pub async fn wait_until_drained(&self, is_backed_up: impl Fn() -> bool) {
        let owes_too_much = || self.bytes.get() + self.reading_bytes.get() > CONN_ANSWERS_BYTES_MAX;
        while (owes_too_much() || is_backed_up()) && !self.closed.get() {
            if tokio::time::timeout(READ_TIMEOUT, self.space_freed.notified()).await.is_err() {
                self.forget_late_reads();
            }
        }
    }

    pub fn is_closed(&self) -> bool {
        self.closed.get()
    }

    /// Removes and returns the parts to send next.
    fn next_parts(&self) -> Vec<Bytes> {
        let mut parts = self.parts.borrow_mut();
        let mut bytes = 0;
        let mut n = 0;
        while n < parts.len() && (n == 0 || bytes + parts[n].len() <= SEND_BYTES_MAX) {
            bytes += parts[n].len();
            n += 1;
        }
        parts.drain(..n).collect()
    }

    /// Sends the queue until it is closed or the connection breaks.
    pub async fn write_to(&self, sock: &Transport) {
        loop {
            let parts = self.next_parts();
            if parts.is_empty() {
                if self.closed.get() {
                    break;
                }
                self.wake_writer.notified().await;
                continue;
            }
            let bytes: usize = parts.iter().map(|p| p.len()).sum();
            let mut sending = std::pin::pin!(sock.send_all(parts));
            let done = tokio::select! {
                done = &mut sending => done,
                _ = self.abort.notified() => {
                    sock.close();
                    // Closing the socket ends the send. Its future must not be dropped before that, since the
                    // kernel uses the buffers.
                    sending.await
                }
            };
            self.last_progress.set(Some(Instant::now()));
            self.set_counter(&self.bytes, self.bytes.get() - bytes);
            self.written_bytes.set(self.written_bytes.get() + bytes as u64);
            if done.is_err() {
                break;
            }
        }
        self.close();
        sock.close();
    }
}

/// Joins small parts that follow one another, which saves the kernel work.
pub fn coalesce(parts: Vec<Bytes>) -> Vec<Bytes> {
    /// The kernel takes a larger part as a vector of its own faster than it can be copied.
    const SMALL_BYTES: usize = 1024;
    let are_small = |a: &Bytes, b: &Bytes| a.len().max(b.len()) <= SMALL_BYTES;
    if !parts.windows(2).any(|pair| are_small(&pair[0], &pair[1])) {
        return parts;
    }
    let join = |run: &[Bytes]| if let [part] = run { part.clone() } else { run.concat().into() };
    parts.chunk_by(are_small).map(join).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_small_neighbours_are_joined() {
        let parts =
            Vec::from_iter([60, 4096, 60, 70, 1, 4096, 4096, 9].map(|len| Bytes::from(vec![len as u8; len])));
        let joined = coalesce(parts.clone());
        assert_eq!(Vec::from_iter(joined.iter().map(Bytes::len)), [60, 4096, 131, 4096, 4096, 9]);
        assert_eq!(joined.concat(), parts.concat());
    }

    #[tokio::test]
    async fn reads_wait_until_others_have_taken_their_responses_but_not_for_long() {
        let unsent = Rc::new(UnsentReplies::default());
        assert!(unsent.wait_for_space(2 * ANSWERS_BYTES_MAX).await, "there are no responses to take");
        let slow = SendQueue::for_client(&unsent);
        slow.push(vec![0; ANSWERS_BYTES_MAX / 2], vec![]);
        slow.begin_read(7, ANSWERS_BYTES_MAX / 2, ChunkHandle(1));
        let began = Instant::now();
        assert!(!unsent.wait_for_space(1).await && began.elapsed() >= Duration::from_millis(ANSWERS_WAIT_MS));
        let (waited, ()) = tokio::join!(unsent.wait_for_space(1), async { _ = slow.finish_request(7) });
        assert!(waited, "one read less");
        slow.begin_read(8, ANSWERS_BYTES_MAX / 2, ChunkHandle(1));
        let (waited, ()) = tokio::join!(unsent.wait_for_space(1), async { drop(slow) });
        assert!(waited && unsent.bytes.get() == 0, "the connection has ended");
    }
}
