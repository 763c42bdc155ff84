//! Shares the thread of a server among its callers. Each step of work for a client needs a turn, and is paid with
//! its measured time. After a slice of such work, all other tasks run, and the sockets are polled. So servers,
//! which need no turns, never wait behind a crowd. `docs/design/masters-under-load.md` has the reasons.

mod seat;
mod timer;
mod waits;

pub(crate) use seat::{Seat, Turn};
pub use seat::{charge, is_contended, off_thread, queued};
pub use timer::WorkTimer;
pub(crate) use waits::Wait;

use common::Principal;
use common::flow::shares::{Prices, Shares};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, Semaphore, oneshot};

/// After this much work for clients, the sockets are polled. A step that takes longer is not interrupted.
const SLICE: Duration = Duration::from_millis(1);
/// Steps run in the order of their arrival until this much work has come between two polls. A short queue
/// delays nobody much, and turns would double the cost of cheap requests.
const UNORDERED_MAX: Duration = Duration::from_millis(15);
/// All steps have to queue until none has waited for `UNORDERED_MAX` within this time.
const ORDERED_FOR: Duration = Duration::from_millis(30);
/// In nanoseconds. Steps without work are not free. After a long query on another thread, a client pays with
/// many turns.
const PRICES: Prices = Prices { turn_min: 5_000, turn_max: 5_000_000, debt_max: 250_000_000 };
/// The slow queries of one client that run on other threads at once.
const THREADS_PER_CLIENT: usize = 2;
/// A flood of renewals or handshakes keeps the leases of a dead client for this much longer at most.
const RENEWALS_DELAY_MAX: Duration = Duration::from_secs(5);
/// A report names at most this many clients.
const REPORTED_CLIENTS_MAX: usize = 4096;

/// A client as the gate sees it. More connections or threads do not make it another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GateClient {
    /// `None` without a certificate.
    pub who: Option<Principal>,
    /// `None` for the server's own host.
    pub host: Option<IpAddr>,
}

/// What has happened at a gate since the last report.
#[derive(Debug, Default)]
pub struct GateReport {
    /// The longest time that a request has waited for its turn, or still waits.
    pub waited: Duration,
    pub used: Vec<(GateClient, Duration)>,
}

/// The kinds of work, which get equal shares while they all wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    Handshakes,
    /// Requests that keep a lease alive.
    Renewals,
    Requests,
}

/// One level of a path in the `Shares`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Party {
    Lane(Lane),
    /// Whether a handshake claims to be that of a server. Anybody can claim that.
    ClaimsServer(bool),
    /// Whether a handshake has had its first step. A crowd of new ones must not keep those from ending.
    IsBegun(bool),
    Certificate(Option<Principal>),
    Host(Option<IpAddr>),
    Connection(u64),
}

type Path = [Party; 4];

/// The next turn is granted when this is dropped.
type Baton = oneshot::Sender<()>;

struct Waiter {
    lane: Lane,
    since: Instant,
    grant: oneshot::Sender<Baton>,
}

/// The turns of a server's clients.
pub struct Gate {
    state: Mutex<State>,
    /// Wakes `grant_turns` when a slice is used up, or somebody begins to wait.
    is_due: Notify,
}

struct State {
    shares: Shares<Party, Waiter>,
    /// Whether somebody waits, or has a turn for which it has waited.
    is_contended: bool,
    /// While all steps have to queue: when the queue was last long.
    ordered_since: Option<Instant>,
    /// The work since `grant_turns` last let the sockets be polled.
    spent: Duration,
    timer: WorkTimer,
    last_connection: u64,
    /// The connections whose last notice still holds.
    noticed: u32,
    threads: BTreeMap<GateClient, Weak<Semaphore>>,
    longest_wait: Duration,
    used: BTreeMap<GateClient, Duration>,
}

impl Default for Gate {
    fn default() -> Gate {
        let state = State {
            shares: Shares::new(PRICES),
            is_contended: false,
            ordered_since: None,
            spent: Duration::ZERO,
            timer: WorkTimer::start(),
            last_connection: 0,
            noticed: 0,
            threads: BTreeMap::new(),
            longest_wait: Duration::ZERO,
            used: BTreeMap::new(),
        };
        Gate { state: Mutex::new(state), is_due: Notify::new() }
    }
}

impl Gate {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("never poisoned")
    }

    /// Grants the turns of those who wait. It never returns.
    pub(crate) async fn grant_turns(self: Arc<Gate>) {
        loop {
            self.is_due.notified().await;
            loop {
                if self.state().spent >= SLICE {
                    self.state().spent = Duration::ZERO;
                    tokio::task::yield_now().await;
                    self.state().timer = WorkTimer::start();
                }
                let Some(waiter) = self.state().next_waiter() else { break };
                let (baton, dropped) = oneshot::channel();
                // The waiter lines up again before this task goes on, so one connection can use a whole share.
                if waiter.grant.send(baton).is_ok() {
                    let _ = dropped.await;
                }
            }
        }
    }

    /// Only one task may call this.
    pub fn take_report(&self) -> GateReport {
        let mut state = self.state();
        let waiting = state.waiting_since(Lane::Requests).map(|since| since.elapsed());
        GateReport {
            waited: std::mem::take(&mut state.longest_wait).max(waiting.unwrap_or_default()),
            used: std::mem::take(&mut state.used).into_iter().collect(),
        }
    }

    /// How far this server is behind with the renewals of clients, and with the connections that may bring them.
    /// That time is no silence of the clients.
    pub fn renewals_delay(&self) -> Duration {
        let state = self.state();
        let oldest = [Lane::Renewals, Lane::Handshakes].map(|lane| state.waiting_since(lane));
        oldest
            .into_iter()
            .flatten()
            .min()
            .map_or(Duration::ZERO, |since| since.elapsed().min(RENEWALS_DELAY_MAX))
    }
}

impl State {
    fn is_open(&self) -> bool {
        self.ordered_since.is_none() && self.spent < UNORDERED_MAX
    }

    fn next_waiter(&mut self) -> Option<Waiter> {
        let waiter = self.shares.pop();
        self.is_contended = waiter.is_some();
        let Some(Waiter { lane, since, .. }) = waiter else {
            self.ordered_since = None;
            return None;
        };

        let now = Instant::now();
        let waited = now - since;
        if lane == Lane::Requests {
            self.longest_wait = self.longest_wait.max(waited);
        }
        let long_at = if waited >= UNORDERED_MAX { Some(now) } else { self.ordered_since };
        self.ordered_since = long_at.filter(|at| now - *at < ORDERED_FOR);
        waiter
    }

    fn waiting_since(&self, lane: Lane) -> Option<Instant> {
        self.shares.next_items(Party::Lane(lane)).into_iter().map(|waiter| waiter.since).min()
    }

    /// Time that nobody else has wanted is free.
    fn charge(&mut self, path: &Path, client: Option<GateClient>, cost: Duration) {
        if self.is_contended {
            self.shares.charge(path, cost.as_nanos() as u64);
        }
        let Some(client) = client else { return };
        if self.used.len() < REPORTED_CLIENTS_MAX || self.used.contains_key(&client) {
            *self.used.entry(client).or_default() += cost;
        }
    }

    fn threads_of(&mut self, client: GateClient) -> Arc<Semaphore> {
        self.threads.retain(|_, threads| threads.strong_count() > 0);
        self.threads.get(&client).and_then(Weak::upgrade).unwrap_or_else(|| {
            let threads = Arc::new(Semaphore::new(THREADS_PER_CLIENT));
            self.threads.insert(client, Arc::downgrade(&threads));
            threads
        })
    }
}

#[cfg(test)]
mod tests;
