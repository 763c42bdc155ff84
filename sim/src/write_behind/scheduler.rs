//! Runs asynchronous tasks in virtual time, one step at a time, in an order that depends only on the seed.

use common::{Span, Time};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::future::{Future, poll_fn};
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

type TaskFuture = Pin<Box<dyn Future<Output = ()>>>;
pub type TaskId = u64;
/// A process. Its tasks end together when it crashes, and stand still together when it is paused.
pub type ProcessId = u64;

struct Task {
    process: ProcessId,
    work: TaskFuture,
    /// Number of the task's next step. Queue entries for earlier steps are stale.
    step: u64,
}

pub struct Scheduler {
    now: Cell<Time>,
    rng: RefCell<StdRng>,
    next_id: Cell<u64>,
    current: Cell<TaskId>,
    process: Cell<ProcessId>,
    /// When the running task is to be resumed.
    resume_at: Cell<Time>,
    new: RefCell<Vec<(TaskId, ProcessId, TaskFuture)>>,
    woken: RefCell<Vec<TaskId>>,
    crashed: RefCell<Vec<ProcessId>>,
    paused: RefCell<BTreeMap<ProcessId, Time>>,
    /// Total time for which each process's machine was suspended.
    suspended: RefCell<BTreeMap<ProcessId, Span>>,
}

impl Scheduler {
    pub fn new(seed: u64) -> Scheduler {
        Scheduler {
            now: Cell::new(Time(0)),
            rng: RefCell::new(StdRng::seed_from_u64(seed)),
            next_id: Cell::new(1),
            current: Cell::new(0),
            process: Cell::new(0),
            resume_at: Cell::new(Time::NEVER),
            new: RefCell::default(),
            woken: RefCell::default(),
            crashed: RefCell::default(),
            paused: RefCell::default(),
            suspended: RefCell::default(),
        }
    }

    pub fn now(&self) -> Time {
        self.now.get()
    }

    pub fn random(&self, range: Range<u64>) -> u64 {
        self.rng.borrow_mut().random_range(range)
    }

    pub fn chance(&self, probability: f64) -> bool {
        self.rng.borrow_mut().random_bool(probability)
    }

    /// Returns a unique, increasing number.
    pub fn unique_id(&self) -> u64 {
        self.next_id.replace(self.next_id.get() + 1)
    }

    pub fn current(&self) -> TaskId {
        self.current.get()
    }

    /// The process of the running task.
    pub fn process(&self) -> ProcessId {
        self.process.get()
    }

    pub fn spawn(&self, process: ProcessId, work: impl Future<Output = ()> + 'static) {
        self.new.borrow_mut().push((self.unique_id(), process, Box::pin(work)));
    }

    /// Resumes a task that is blocked in `wait`.
    pub fn wake(&self, task: TaskId) {
        self.woken.borrow_mut().push(task);
    }

    /// Ends all tasks of a process at their next step.
    pub fn crash(&self, process: ProcessId) {
        self.crashed.borrow_mut().push(process);
    }

    pub fn pause(&self, process: ProcessId, until: Time) {
        self.paused.borrow_mut().insert(process, until);
    }

    /// Suspends the machine of a process. Unlike a pause, this also stops its monotonic clock.
    pub fn suspend(&self, process: ProcessId, until: Time) {
        self.pause(process, until);
        let mut suspended = self.suspended.borrow_mut();
        let all = suspended.entry(process).or_default();
        *all = Span(all.0 + until.since(self.now()).0);
    }

    /// The running process's clock for timeouts, which stops while its machine is suspended.
    pub fn monotonic_now(&self) -> Time {
        let suspended = self.suspended.borrow().get(&self.process()).copied().unwrap_or_default();
        Time(self.now().0 - suspended.0)
    }

    /// Waits until this time, or until `wake`.
    pub fn wait(&self, until: Time) -> impl Future<Output = ()> + '_ {
        let mut has_waited = false;
        poll_fn(move |_| {
            if std::mem::replace(&mut has_waited, true) {
                Poll::Ready(())
            } else {
                self.resume_at.set(until);
                Poll::Pending
            }
        })
    }

    pub async fn sleep(&self, span: Span) {
        let until = self.now() + span;
        while self.now() < until {
            self.wait(until).await;
        }
    }

    pub async fn sleep_ms(&self, ms: u64) {
        self.sleep(Span::from_ms(ms)).await;
    }

    /// Runs all tasks until this time, or until none is left.
    pub fn run(&self, until: Time) {
        let mut tasks: BTreeMap<TaskId, Task> = BTreeMap::new();
        let mut queue: BinaryHeap<Reverse<(Time, u64, TaskId, u64)>> = BinaryHeap::new();
        // Tasks that are due at the same time run in random order.
        let entry = |at, task, step| Reverse((at, self.random(0..u64::MAX), task, step));
        loop {
            for (id, process, work) in self.new.take() {
                tasks.insert(id, Task { process, work, step: 0 });
                queue.push(entry(self.now(), id, 0));
            }
            for process in self.crashed.take() {
                tasks.retain(|_, task| task.process != process);
            }
            for id in self.woken.take() {
                if let Some(task) = tasks.get_mut(&id) {
                    task.step += 1;
                    queue.push(entry(self.now(), id, task.step));
                }
            }
            let Some(Reverse((at, _, id, step))) = queue.pop() else { return };
            if at > until {
                return;
            }
            self.now.set(self.now().max(at));
            let Some(task) = tasks.get_mut(&id).filter(|task| task.step == step) else { continue };
            if let Some(later) = self.paused.borrow().get(&task.process).filter(|at| **at > self.now()) {
                queue.push(entry(*later, id, step));
                continue;
            }
            self.current.set(id);
            self.process.set(task.process);
            self.resume_at.set(Time::NEVER);
            match task.work.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(()) => drop(tasks.remove(&id)),
                Poll::Pending => {
                    task.step += 1;
                    queue.push(entry(self.resume_at.get(), id, task.step));
                }
            }
        }
    }
}
