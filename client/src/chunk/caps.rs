//! Obeys the caps that an administrator has set for this client, and for the S3 keys of a gateway.
//!
//! Work pays before its deadline begins. Without a cap that costs a look at the clock, and a question to the
//! leader every `CHECK_EVERY`. Under a cap, the process draws its allowance from the leader in small parts, as
//! do all other processes of the client. A task does that, so a program that pauses delays nobody.

use crate::masters::Masters;
use crate::support::boot_time::boot_time;
use crate::support::user::current_user;
use client_core::store_window::User;
use common::flow::fair::FairQueue;
use common::flow::rate::Allowance;
use common::limits::INLINE_BYTES_MAX;
use common::wire::caps::{Account, Cap, CapReply, CapRequest, Meter, OwnCaps};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::{Code, Refusal, Span};
use common_net::{Unanswered, Wait};
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// How often a process at work asks for its caps, and how long it waits for the answer.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// The pause after a leader of an earlier build has not understood the question.
const UNSUPPORTED_PAUSE: Duration = Duration::from_secs(30);
const OWN_BYTES: Account = Account { s3_key: None, meter: Meter::Bytes };

tokio::task_local! {
    static IS_UNCAPPED: ();
}

/// Runs work whose bytes no cap delays: data that a mount has accepted before it knew of the cap. Other clients
/// may be waiting for it, and it is lost if they wait too long.
pub(crate) fn uncapped<F: Future>(work: F) -> impl Future<Output = F::Output> {
    IS_UNCAPPED.scope((), work)
}

pub(crate) struct Caps {
    masters: Arc<Masters>,
    /// `None` until the leader has been asked.
    known: watch::Sender<Option<OwnCaps>>,
    /// Whether `known` says that the client's own bytes have no cap. Each read and write looks at this.
    are_bytes_free: AtomicBool,
    /// When the leader is asked next, in nanoseconds of `boot_time`.
    check_at_ns: AtomicU64,
    queues: Mutex<BTreeMap<Account, Queue>>,
}

/// The work that waits for one rate.
#[derive(Default)]
struct Queue {
    allowance: Allowance,
    /// Users take turns, and so do the small and the large calls of each.
    waiting: FairQueue<(User, bool), Waiter>,
    /// The task that serves `waiting`.
    server: Option<JoinHandle<()>>,
}

struct Waiter {
    amount: u64,
    /// The work goes on when this is dropped.
    release: oneshot::Sender<()>,
}

impl Caps {
    pub fn new(masters: Arc<Masters>) -> Caps {
        // Only certificates have caps.
        let is_free = !masters.certificate().exists();
        Caps {
            masters,
            known: watch::Sender::new(is_free.then(OwnCaps::default)),
            are_bytes_free: AtomicBool::new(is_free),
            check_at_ns: AtomicU64::new(0),
            queues: Mutex::default(),
        }
    }

    /// Whether bytes may be moved without `pay_bytes`. Any thread may ask this.
    pub fn are_bytes_free(&self) -> bool {
        self.are_bytes_free.load(Ordering::Relaxed)
            && boot_time().0 < self.check_at_ns.load(Ordering::Relaxed)
    }

    /// Whether the client is known to have a cap of bytes or of requests.
    pub fn is_capped(&self) -> bool {
        self.known.borrow().as_ref().is_some_and(|known| known.own != Cap::NONE)
    }

    /// Like `are_bytes_free`, within a runtime.
    pub fn check_bytes_are_free(self: &Arc<Self>) -> bool {
        self.check_if_due();
        self.are_bytes_free.load(Ordering::Relaxed)
    }

    /// Waits until the client's cap allows it to read or write this much.
    pub async fn pay_bytes(self: &Arc<Self>, bytes: u64) {
        if !self.check_bytes_are_free() && IS_UNCAPPED.try_with(|()| ()).is_err() {
            self.pay(OWN_BYTES, bytes).await;
        }
    }

    /// Waits until a cap allows this amount.
    pub fn pay(self: &Arc<Self>, account: Account, amount: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.check_if_due();
            while self.known.borrow().is_none() {
                let _ = timeout(CHECK_EVERY, self.known.subscribe().wait_for(Option::is_some)).await;
                self.check_if_due();
            }
            if let Some(released) = self.per_s(account).and_then(|per_s| self.line_up(account, amount, per_s))
            {
                let _ = released.await;
            }
        })
    }

    /// Asks the leader for the caps in the background, unless that was done lately.
    pub fn check_if_due(self: &Arc<Self>) {
        let due_ns = self.check_at_ns.load(Ordering::Relaxed);
        if boot_time().0 < due_ns {
            return;
        }
        let next_ns = ns_after(CHECK_EVERY);
        if self.check_at_ns.compare_exchange(due_ns, next_ns, Ordering::Relaxed, Ordering::Relaxed).is_ok()
            && self.masters.certificate().exists()
        {
            common_net::task::spawn(self.clone().check());
        }
    }

    async fn check(self: Arc<Self>) {
        match self.ask(CapRequest::Own, Instant::now() + CHECK_EVERY).await {
            Ok(MasterReply::Caps(CapReply::Own(caps))) => self.set_known(caps),
            Ok(MasterReply::Refused { code: Code::BadBody, .. })
            | Err(Unanswered::Refused(Refusal { code: Code::BadBody, .. })) => {
                self.check_at_ns.store(ns_after(UNSUPPORTED_PAUSE), Ordering::Relaxed);
                self.set_known(OwnCaps::default());
            }
            // The caps stay as they are during an election.
            _ if self.known.borrow().is_some() => {}
            _ => self.set_known(OwnCaps::default()),
        }
    }

    async fn ask(&self, request: CapRequest, deadline: Instant) -> Result<MasterReply, Unanswered> {
        self.masters.group().ask(&MasterRequest::Caps(request), Wait::Short, deadline).await
    }

    fn set_known(&self, caps: OwnCaps) {
        self.known.send_modify(|known| {
            self.are_bytes_free.store(caps.own.bytes.is_none(), Ordering::Relaxed);
            *known = Some(caps);
        });
    }

    fn per_s(&self, account: Account) -> Option<u64> {
        self.known.borrow().as_ref()?.per_s(account)
    }

    fn with_queue<T>(&self, account: Account, change: impl FnOnce(&mut Queue) -> T) -> T {
        change(self.queues.lock().expect("never poisoned").entry(account).or_default())
    }

    /// Spends an amount at once, or returns what to wait for.
    fn line_up(self: &Arc<Self>, account: Account, amount: u64, per_s: u64) -> Option<oneshot::Receiver<()>> {
        self.with_queue(account, |queue| {
            // A task also ends with its runtime, which the client may outlive.
            if queue.server.as_ref().is_none_or(JoinHandle::is_finished) {
                if queue.allowance.try_spend(amount, per_s) {
                    return None;
                }
                queue.server = Some(common_net::task::spawn(self.clone().serve(account)));
            }
            let (release, released) = oneshot::channel();
            let is_small = amount <= INLINE_BYTES_MAX as u64;
            queue.waiting.push((current_user(), is_small), amount, Waiter { amount, release });
            Some(released)
        })
    }

    /// Releases the waiters of an account one by one, until there are none.
    async fn serve(self: Arc<Self>, account: Account) {
        let next = |queue: &mut Queue| {
            let next = queue.waiting.pop();
            queue.server.take_if(|_| next.is_none());
            next
        };
        while let Some((_, Waiter { amount, release })) = self.with_queue(account, next) {
            while let Some(per_s) = self.per_s(account)
                && !release.is_closed()
                && !self.with_queue(account, |queue| queue.allowance.try_spend(amount, per_s))
            {
                self.draw(account, amount, per_s).await;
            }
        }
    }

    /// Adds to the allowance, unless the cap changes meanwhile. `wanted` is the amount whose turn it is.
    async fn draw(self: &Arc<Self>, account: Account, wanted: u64, per_s: u64) {
        self.check_if_due();
        let round_trip = Span(self.masters.group().round_trip().time().as_nanos() as u64);
        let amount = self.with_queue(account, |queue| {
            let behind: u64 = queue.waiting.iter().map(|waiter| waiter.amount).sum();
            queue.allowance.next_draw(wanted + behind, round_trip)
        });
        let drawn = self.ask(CapRequest::Draw { account, amount }, self.masters.deadline()).await;
        let Ok(MasterReply::Caps(CapReply::Drawn { amount, wait_ms })) = drawn else {
            // The cluster is down, or the client was removed. The work must meet that error, not wait for ever.
            return self.set_known(OwnCaps::default());
        };

        let paid_at = boot_time() + Span::from_ms(wait_ms);
        let mut changes = self.known.subscribe();
        while boot_time() < paid_at && self.per_s(account) == Some(per_s) {
            let left = Duration::from_nanos(paid_at.since(boot_time()).0);
            let _ = timeout(left.min(CHECK_EVERY), changes.changed()).await;
            self.check_if_due();
        }
        if boot_time() >= paid_at {
            self.with_queue(account, |queue| queue.allowance.add(amount, per_s));
        }
    }
}

fn ns_after(time: Duration) -> u64 {
    boot_time().0.saturating_add(time.as_nanos() as u64)
}
