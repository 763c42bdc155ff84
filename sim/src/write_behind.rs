//! Simulates mounts that delay their changes of names: the masters' state machine and the mounts' queues run
//! together, with one seed and virtual time, while messages are lost and processes are paused or killed.
//! Every answer is compared with a reference, in which each change takes effect at once.

mod client;
mod masters;
mod model;
mod mount;
mod operations;
mod plan;
mod programs;
pub(crate) mod scheduler;

use crate::run::{Failure, Trace, catch_panic};
use client_core::Attempts;
use common::limits::CLIENT_RETRY_MS;
use common::wire::client_master::{Attr, MasterReply, MasterRequest};
use common::{Code, FileId, RequestId, Span, Time};
use master_core::{Metadata, Requester};
use masters::Masters;
use model::Model;
use plan::Plan;
use scheduler::{ProcessId, Scheduler, TaskId};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// A client sends a request again after this time.
const ATTEMPT_TIMEOUT: Span = Span::from_ms(1200);

/// While stores hang for longer than this, tasks poll less often, which keeps the run fast.
const SHORT_HANG: Span = Span::from_ms(5000);

/// Why a file's data could not be written to the stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StoreError {
    /// The write timed out.
    Unknown,
    /// The stores refuse the data permanently.
    Refused,
}

/// The lengths of a file. Its content is not simulated.
#[derive(Clone, Copy, Debug, Default)]
struct FileLengths {
    /// The length that writing programs see.
    written: u64,
    /// Length on all replicas.
    durable: u64,
    /// The greatest length that the file had when a program closed it.
    at_close: u64,
    is_refused: bool,
}

struct PendingRequest {
    reply: RefCell<Option<MasterReply>>,
    requester: TaskId,
    process: ProcessId,
}

struct World {
    tasks: Scheduler,
    plan: Plan,
    /// The id of the change that each request carries. A change can be resent under a new request id.
    change_of_request: RefCell<BTreeMap<RequestId, u64>>,
    applied_changes: RefCell<BTreeSet<u64>>,
    masters: RefCell<Masters>,
    model: RefCell<Model>,
    files: RefCell<BTreeMap<FileId, FileLengths>>,
    trace: Trace<80>,
    /// Partitioned processes, and when each partition ends.
    partitioned_until: RefCell<BTreeMap<ProcessId, Time>>,
    loss_chance: Cell<f64>,
}

impl World {
    fn add_trace(&self, what: impl FnOnce() -> String) {
        self.trace.add(self.tasks.now(), what());
    }

    /// Sends a request that changes nothing.
    async fn query(
        self: &Rc<Self>,
        by: Requester,
        request: MasterRequest,
        limit: Span,
    ) -> Option<MasterReply> {
        let deadline = self.tasks.monotonic_now() + limit;
        self.send_request(by, request, &mut Attempts::of_query(), deadline).await
    }

    /// Sends a request to the masters until it is answered, or may not be sent again. Messages are lost,
    /// late, and repeated. `deadline` is on the clock of `Scheduler::monotonic_now`.
    async fn send_request(
        self: &Rc<Self>,
        by: Requester,
        request: MasterRequest,
        attempts: &mut Attempts,
        deadline: Time,
    ) -> Option<MasterReply> {
        while self.tasks.monotonic_now() < deadline && attempts.begin(self.tasks.now()) {
            let requester = self.tasks.current();
            let process = self.tasks.process();
            let sent = Rc::new(PendingRequest { reply: RefCell::default(), requester, process });
            let copies = if self.tasks.chance(0.02) { 2 } else { 1 };
            for _ in 0..copies {
                self.tasks.spawn(0, self.clone().deliver(by, request.clone(), sent.clone()));
            }
            let until = self.tasks.now() + ATTEMPT_TIMEOUT.min(deadline.since(self.tasks.monotonic_now()));
            while sent.reply.borrow().is_none() && self.tasks.now() < until {
                self.tasks.wait(until).await;
            }
            let reply = sent.reply.take();
            match reply {
                Some(MasterReply::Refused { code: Code::Unavailable, .. }) => self.tasks.sleep_ms(20).await,
                Some(reply) => return Some(reply),
                None => {}
            }
        }
        None
    }

    async fn deliver(self: Rc<Self>, by: Requester, request: MasterRequest, sent: Rc<PendingRequest>) {
        self.transmit().await;
        if self.is_message_lost(&sent) {
            return;
        }
        let reply = self.serve(by, request).await;
        self.transmit().await;
        if !self.is_message_lost(&sent) {
            sent.reply.borrow_mut().get_or_insert(reply);
            self.tasks.wake(sent.requester);
        }
    }

    fn is_message_lost(&self, sent: &PendingRequest) -> bool {
        let is_partitioned =
            self.partitioned_until.borrow().get(&sent.process).is_some_and(|until| self.tasks.now() < *until);
        is_partitioned || self.tasks.chance(self.loss_chance.get())
    }

    async fn transmit(&self) {
        let late = if self.tasks.chance(0.01) { 1_500_000_000 } else { 500_000 };
        self.tasks.sleep(Span(self.tasks.random(50_000..late))).await;
    }

    /// Sleeps between two polls of a condition, for longer during a long hang of the stores.
    async fn poll_delay(&self, ms: u64) {
        let hangs_long = self.plan.stores_hang_at(self.tasks.now())
            && self.tasks.now().since(self.plan.store_hang.start) > SHORT_HANG
            && self.plan.store_hang.end.since(self.tasks.now()) > SHORT_HANG;
        self.tasks.sleep_ms(if hangs_long { 20 * ms.max(1) } else { ms }).await;
    }

    // --- the bytes of files ------------------------------------------------------------------------

    fn written_length(&self, file: FileId) -> u64 {
        self.files.borrow().get(&file).map_or(0, |data| data.written)
    }

    /// Writes the present bytes of a file to all replicas.
    async fn flush_file(&self, file: FileId) -> Result<(), StoreError> {
        let length = self.written_length(file);
        let began = self.tasks.now();
        let is_slow = self.tasks.chance(self.plan.slow_store_chance);
        let ms = if is_slow { self.tasks.random(100..4000) } else { self.tasks.random(1..20) };
        self.tasks.sleep_ms(ms).await;
        while self.plan.stores_hang_at(self.tasks.now()) {
            if self.tasks.now().since(began) >= Span::from_ms(CLIENT_RETRY_MS) {
                return Err(StoreError::Unknown);
            }
            self.poll_delay(20).await;
        }
        let is_refused = self.tasks.chance(self.plan.refusal_chance);
        let mut files = self.files.borrow_mut();
        let data = files.entry(file).or_default();
        data.is_refused |= is_refused;
        if data.is_refused {
            return Err(StoreError::Refused);
        }
        data.durable = data.durable.max(length);
        Ok(())
    }

    /// Records the length that a file has when `close` returns.
    fn record_close(&self, file: FileId, length: u64) {
        let mut files = self.files.borrow_mut();
        let data = files.entry(file).or_default();
        data.at_close = data.at_close.max(length);
    }

    /// The file length that the primary of the open chunk would report. Files without chunks count as open,
    /// since simulated writes allocate no chunk.
    fn durable_length(&self, attr: &Attr) -> u64 {
        let has_primary = attr.open.is_some() || attr.count == 0;
        self.files.borrow().get(&attr.file).filter(|_| has_primary).map_or(0, |data| data.durable)
    }

    /// Checks that a file found by name is at least as long as when it was closed.
    fn check_length(&self, attr: &Attr) {
        let file = attr.file;
        let length = attr.length.max(self.durable_length(attr));
        let Some(FileLengths { at_close: closed, .. }) = self.files.borrow().get(&file).copied() else {
            return;
        };
        assert!(length >= closed, "{file} has {length} bytes, but {closed} when it was closed");
    }

    /// Checks the invariants of the masters' state, and that a Raft snapshot restores the same state.
    fn check_state(&self) {
        let encode = |state: &Metadata| {
            let mut parts = vec![];
            let add = |part| {
                parts.push(part);
                Ok::<_, ()>(())
            };
            state.encode(add).expect("nothing fails");
            parts
        };
        let state = &self.masters.borrow().state;
        state.check();
        let parts = encode(state);
        let decoded = Metadata::decode(parts.iter()).expect("it was just encoded");
        decoded.check();
        assert!(encode(&decoded) == parts, "the decoded state is another one");
    }
}

/// Counts of a finished run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    /// Changes of names.
    pub changes: u64,
    /// The subset of `changes` that mounts made locally and sent later.
    pub delayed_changes: u64,
    /// Mounts that have lost their delegations, or were unmounted.
    pub ended_mounts: u64,
}

/// Runs one seed to its end.
///
/// # Errors
/// A guarantee is broken.
pub fn run(seed: u64) -> Result<Stats, Failure> {
    let tasks = Scheduler::new(seed);
    let world = Rc::new(World {
        plan: Plan::new(&tasks),
        tasks,
        change_of_request: RefCell::default(),
        applied_changes: RefCell::default(),
        masters: RefCell::default(),
        model: RefCell::default(),
        files: RefCell::default(),
        trace: Trace::default(),
        partitioned_until: RefCell::default(),
        loss_chance: Cell::new(0.002),
    });
    let outcome = catch_panic(|| {
        programs::run(&world);
        world.check_names();
        world.check_state();
        let masters = world.masters.borrow();
        let (delayed, ended) = masters.holders.values().fold((0, 0), |(changes, ended), known| {
            (changes + known.applied_changes, ended + u64::from(known.is_over))
        });
        Stats {
            changes: world.model.borrow().change_count() as u64,
            delayed_changes: delayed,
            ended_mounts: ended,
        }
    });
    outcome.map_err(|what| Failure { message: what, trace: world.trace.take() })
}
