//! Admission control for FUSE requests. No request starts during a hand-over, and a mount that stops refuses new
//! changes. A change that an earlier worker had started is refused, too: its outcome is unknown, and it must not
//! be applied twice.

use crate::fuse::metrics::RequestTimer;
use crate::journal::{InheritedRecords, Journal, Record, RecordKind};
use parking_lot::{Condvar, Mutex};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize};
use std::time::{Duration, Instant};

/// Interval at which `close_gate` checks for requests in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The states of the gate.
const OPEN: u8 = 0;
const OPEN_UNTIL_OVERWRITES_END: u8 = 1;
const CLOSED: u8 = 2;

/// How a request is treated if its worker exits before the reply.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ReplayPolicy {
    /// The next worker repeats the request. A hand-over waits for it.
    Safe,
    /// Like `Safe`, but a hand-over does not wait, since the request may be blocked on a file lock.
    SafeUndrained,
    /// The next worker refuses the request. A hand-over waits for it.
    Never,
    /// Like `Safe`, but never refused: the request releases a handle, and no program sees the reply.
    Always,
}

pub struct Admission {
    journal: Arc<Journal>,
    /// Unrepeatable requests that earlier workers had started. An entry leaks if its worker died just after
    /// the reply, since the kernel never resends that request.
    started_requests: Mutex<HashMap<u64, Record>>,
    /// Whether to refuse all requests resent from earlier workers, because one of them may cause the crashes.
    refuses_resent: AtomicBool,
    in_progress: AtomicUsize,
    /// The requests in progress that may invalidate pages. They wait for the kernel's reads and write-backs of
    /// those, so they may never end behind a closed gate.
    overwrites: AtomicUsize,
    /// The requests in progress that change something.
    changes: AtomicUsize,
    refuses_changes: AtomicBool,
    gate: AtomicU8,
    gate_lock: Mutex<()>,
    gate_opened: Condvar,
}

struct InProgressGuard {
    admission: Arc<Admission>,
    is_overwrite: bool,
    is_change: bool,
}

impl Drop for InProgressGuard {
    fn drop(&mut self) {
        if self.is_overwrite && self.admission.overwrites.fetch_sub(1, SeqCst) == 1 {
            // The program's next write comes sooner than another task could wake up.
            let _ = self.admission.gate.compare_exchange(OPEN_UNTIL_OVERWRITES_END, CLOSED, SeqCst, SeqCst);
        }
        if self.is_change {
            self.admission.changes.fetch_sub(1, SeqCst);
        }
        self.admission.in_progress.fetch_sub(1, SeqCst);
    }
}

/// Marks a request as admitted. Drop it after the reply to the kernel.
pub struct RequestTicket {
    _timing: RequestTimer,
    _started: Option<Record>,
    in_progress: Option<InProgressGuard>,
}

impl RequestTicket {
    /// Call this once for a request that changes something. Returns `false` if it must be refused.
    pub fn begin_change(&mut self) -> bool {
        let Some(guard) = &mut self.in_progress else { return true };
        // `end_changes` accesses the counter and the flag in the opposite order.
        guard.is_change = true;
        guard.admission.changes.fetch_add(1, SeqCst);
        !guard.admission.refuses_changes.load(SeqCst)
    }

    pub fn count_as_overwrite(&mut self) {
        if let Some(guard) = self.in_progress.as_mut().filter(|guard| !guard.is_overwrite) {
            guard.is_overwrite = true;
            guard.admission.overwrites.fetch_add(1, SeqCst);
        }
    }
}

/// While this guard lives, no request is in progress, and new requests block.
pub struct ClosedGate<'a>(&'a Admission);

impl Drop for ClosedGate<'_> {
    fn drop(&mut self) {
        let _waiting = self.0.gate_lock.lock();
        self.0.gate.store(OPEN, SeqCst);
        self.0.gate_opened.notify_all();
    }
}

impl Admission {
    pub fn new(journal: Arc<Journal>) -> Arc<Admission> {
        Arc::new(Admission {
            journal,
            started_requests: Mutex::default(),
            refuses_resent: AtomicBool::new(false),
            in_progress: AtomicUsize::new(0),
            overwrites: AtomicUsize::new(0),
            changes: AtomicUsize::new(0),
            refuses_changes: AtomicBool::new(false),
            gate: AtomicU8::new(OPEN),
            gate_lock: Mutex::default(),
            gate_opened: Condvar::new(),
        })
    }

    pub fn resume(&self, inherited: &mut InheritedRecords, refuses_resent: bool) {
        let started =
            inherited.take(RecordKind::StartedRequest).map(|(record, [request], _)| (request, record));
        self.started_requests.lock().extend(started);
        self.refuses_resent.store(refuses_resent, SeqCst);
    }

    /// Blocks while the gate is closed. Returns `Err` if the request must be answered with `EIO`.
    pub fn admit(
        self: &Arc<Self>,
        request: u64,
        is_resent: bool,
        repeat: ReplayPolicy,
        timing: RequestTimer,
    ) -> Result<RequestTicket, RequestTicket> {
        let passed = self.pass_gate();
        let in_progress = (repeat != ReplayPolicy::SafeUndrained).then_some(passed);
        let ticket = |started| RequestTicket { _timing: timing, _started: started, in_progress };
        if is_resent && repeat != ReplayPolicy::Always {
            let started = self.started_requests.lock().remove(&request);
            if started.is_some() || self.refuses_resent.load(SeqCst) {
                return Err(ticket(started));
            }
        }
        Ok(ticket(
            (repeat == ReplayPolicy::Never)
                .then(|| self.journal.add(RecordKind::StartedRequest, &[request], &[])),
        ))
    }

    fn is_closed(&self) -> bool {
        self.gate.load(SeqCst) == CLOSED
    }

    pub fn has_overwrites(&self) -> bool {
        self.overwrites.load(SeqCst) > 0
    }

    fn pass_gate(self: &Arc<Self>) -> InProgressGuard {
        loop {
            // `close_gate` accesses the counter and the flag in the opposite order, so at least one thread
            // sees the other's write.
            self.in_progress.fetch_add(1, SeqCst);
            let in_progress =
                InProgressGuard { admission: self.clone(), is_overwrite: false, is_change: false };
            if !self.is_closed() {
                return in_progress;
            }
            drop(in_progress);
            self.gate_opened.wait_while(&mut self.gate_lock.lock(), |()| self.is_closed());
        }
    }

    /// Refuses all further changes, and waits for those in progress. Reads go on, since a change may need a page.
    pub async fn end_changes(&self) {
        self.refuses_changes.store(true, SeqCst);
        while self.changes.load(SeqCst) > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Blocks new requests, and waits for those in progress. After a timeout the gate reopens: a running
    /// request may be waiting for a page whose read is blocked at the gate. So it first waits, for the same
    /// time at most, for a moment without overwrites.
    pub async fn close_gate(&self, within: Duration) -> Option<ClosedGate<'_>> {
        let closed = ClosedGate(self);
        self.gate.store(OPEN_UNTIL_OVERWRITES_END, SeqCst);
        let began = Instant::now();
        while self.has_overwrites() && !self.is_closed() && began.elapsed() < within {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.gate.store(CLOSED, SeqCst);
        let began = Instant::now();
        while self.in_progress.load(SeqCst) > 0 {
            if began.elapsed() > within {
                return None;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Some(closed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuse::metrics::Op;

    fn admit(
        admission: &Arc<Admission>,
        id: u64,
        is_resent: bool,
        repeat: ReplayPolicy,
    ) -> Result<RequestTicket, RequestTicket> {
        admission.admit(id, is_resent, repeat, RequestTimer::begin(&None, Op::Mkdir))
    }

    fn next(admission: &Admission, refuses_resent: bool) -> Arc<Admission> {
        let (journal, mut inherited) = admission.journal.after_crash();
        let next = Admission::new(journal);
        next.resume(&mut inherited, refuses_resent);
        next
    }

    #[test]
    fn a_begun_change_is_refused_by_each_later_worker_until_it_is_answered() {
        let first = Admission::new(Journal::empty());
        let _started =
            [admit(&first, 2, false, ReplayPolicy::Never), admit(&first, 4, false, ReplayPolicy::Safe)];
        let second = next(&first, false);
        let _unanswered = admit(&second, 2, true, ReplayPolicy::Never).err().expect("it was begun");
        assert!(
            admit(&second, 4, true, ReplayPolicy::Safe).is_ok()
                && admit(&second, 6, true, ReplayPolicy::Never).is_ok()
        );
        assert!(admit(&next(&second, false), 2, true, ReplayPolicy::Never).is_err());

        let wary = next(&second, true);
        assert!(admit(&wary, 4, true, ReplayPolicy::Safe).is_err());
        assert!(
            admit(&wary, 8, true, ReplayPolicy::Always).is_ok()
                && admit(&wary, 10, false, ReplayPolicy::Safe).is_ok()
        );
    }

    #[tokio::test]
    async fn the_gate_closes_at_the_moment_when_the_last_overwrite_ends() {
        let admission = Admission::new(Journal::empty());
        let mut writes = [2, 4].map(|id| admit(&admission, id, false, ReplayPolicy::Safe).ok().unwrap());
        writes.iter_mut().for_each(RequestTicket::count_as_overwrite);
        let mut closing = Box::pin(admission.close_gate(Duration::MAX));
        for write in writes {
            assert!(futures::poll!(&mut closing).is_pending() && !admission.is_closed());
            drop(write);
        }
        assert!(admission.is_closed());
        assert!(closing.await.is_some());
    }

    #[tokio::test]
    async fn a_stop_waits_for_changes_and_not_for_reads() {
        let admission = Admission::new(Journal::empty());
        let [_read, mut write, mut late] =
            [2, 4, 6].map(|id| admit(&admission, id, false, ReplayPolicy::Safe).ok().unwrap());
        assert!(write.begin_change());
        let mut ending = Box::pin(admission.end_changes());
        assert!(futures::poll!(&mut ending).is_pending());
        assert!(!late.begin_change());
        drop((write, late));
        ending.await;
    }

    #[tokio::test]
    async fn the_gate_closes_only_when_awaited_requests_are_answered() {
        let admission = Admission::new(Journal::empty());
        let _waits = admit(&admission, 2, false, ReplayPolicy::SafeUndrained);
        let read = admit(&admission, 4, false, ReplayPolicy::Safe);
        assert!(admission.close_gate(Duration::ZERO).await.is_none());
        assert!(admit(&admission, 6, false, ReplayPolicy::Safe).is_ok(), "it is open again");
        drop(read);
        let closed = admission.close_gate(Duration::ZERO).await.unwrap();
        std::thread::scope(|scope| {
            let stopped = scope
                .spawn(|| (admit(&admission, 8, false, ReplayPolicy::Safe).is_ok(), admission.is_closed()));
            drop(closed);
            assert_eq!(stopped.join().unwrap(), (true, false));
        });
    }
}
