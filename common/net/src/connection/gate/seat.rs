//! A connection's place at the gate, from which its work takes turns.

use super::waits::Waits;
use super::{Baton, Gate, GateClient, Lane, Party, Path, SLICE, UNORDERED_MAX, Waiter, WorkTimer};
use crate::KernelQueue;
use common::limits::QUEUE_NOTICE_MS;
use common::{Code, Refusal};
use futures::future::{BoxFuture, poll_fn};
use rustix::event::{PollFd, PollFlags, Timespec};
use std::cell::RefCell;
use std::net::{IpAddr, TcpStream};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// The notices to a crowd are this far apart on average, so that they leave time for its requests.
const NOTICE_SPACING: Duration = Duration::from_millis(30);
const NOTICE_INTERVAL_MAX: Duration = Duration::from_secs(10);

thread_local! {
    /// The seat whose turn it is.
    static CURRENT: RefCell<Option<Arc<Seat>>> = const { RefCell::new(None) };
}

/// The work of one connection in one lane.
pub(crate) struct Seat {
    gate: Arc<Gate>,
    lane: Lane,
    path: Path,
    /// `None` during the handshake.
    client: Option<GateClient>,
    socket: Weak<TcpStream>,
    waits: Waits,
}

impl Seat {
    fn new(
        gate: &Arc<Gate>,
        lane: Lane,
        parties: [Party; 3],
        client: Option<GateClient>,
        socket: &Arc<TcpStream>,
    ) -> Arc<Seat> {
        let path = [Party::Lane(lane), parties[0], parties[1], parties[2]];
        gate.state().shares.join(&path);
        let socket = Arc::downgrade(socket);
        Arc::new(Seat { gate: gate.clone(), lane, path, client, socket, waits: Waits::default() })
    }

    /// The seats for the first step of a handshake, and for its later ones.
    pub fn for_handshake(
        gate: &Arc<Gate>,
        claims_server: bool,
        host: Option<IpAddr>,
        socket: &Arc<TcpStream>,
    ) -> [Arc<Seat>; 2] {
        [false, true].map(|is_begun| {
            let parties = [Party::ClaimsServer(claims_server), Party::IsBegun(is_begun), Party::Host(host)];
            Seat::new(gate, Lane::Handshakes, parties, None, socket)
        })
    }

    /// The seats for a client's renewals, and for its other requests.
    pub fn for_client(gate: &Arc<Gate>, client: GateClient, socket: &Arc<TcpStream>) -> [Arc<Seat>; 2] {
        let number = {
            let mut state = gate.state();
            state.last_connection += 1;
            state.last_connection
        };
        let parties = [Party::Certificate(client.who), Party::Host(client.host), Party::Connection(number)];
        [Lane::Renewals, Lane::Requests].map(|lane| Seat::new(gate, lane, parties, Some(client), socket))
    }

    pub fn waits(&self) -> &Waits {
        &self.waits
    }

    /// Whether the caller can receive nothing any more. One that has only ended its own direction still can.
    pub fn has_hung_up(&self) -> bool {
        self.socket.upgrade().is_none_or(|socket| {
            let mut polled = [PollFd::new(&*socket, PollFlags::empty())];
            rustix::event::poll(&mut polled, Some(&Timespec::default())).is_ok_and(|events| events > 0)
        })
    }

    /// The time since the caller's host was last heard of. It is zero for a unix socket.
    pub fn host_silence(&self) -> Duration {
        let queue = self.socket.upgrade().and_then(|socket| KernelQueue::of(&*socket).ok());
        queue.map_or(Duration::ZERO, |queue| queue.silence)
    }

    /// Counts this connection as one that gets notices, until the result is dropped.
    pub fn notice(&self) -> Noticed<'_> {
        let mut state = self.gate.state();
        state.noticed += 1;
        let interval = (NOTICE_SPACING * state.noticed)
            .clamp(Duration::from_millis(QUEUE_NOTICE_MS), NOTICE_INTERVAL_MAX);
        Noticed { gate: &self.gate, interval }
    }

    /// A turn, if none has to be waited for.
    pub fn try_turn(self: &Arc<Seat>) -> Option<Turn<'_>> {
        self.gate.state().is_open().then(|| self.turn_at_once())
    }

    pub async fn turn(self: &Arc<Seat>) -> Turn<'_> {
        let granted = {
            let mut state = self.gate.state();
            if state.is_open() {
                return self.turn_at_once();
            }
            let (grant, granted) = oneshot::channel();
            let since = Instant::now();
            state.ordered_since.get_or_insert(since);
            state.shares.push(&self.path, Waiter { lane: self.lane, since, grant });
            if !std::mem::replace(&mut state.is_contended, true) {
                self.gate.is_due.notify_one();
            }
            granted
        };
        let _waiting = self.waits.begin();
        Turn { seat: self, _baton: granted.await.ok() }
    }

    /// Like `turn`, for work that has queued at its connection. If that took long, the gate's queue is long,
    /// although it has only the first work of this connection.
    pub async fn turn_after(self: &Arc<Seat>, queued_for: Duration) -> Turn<'_> {
        if queued_for >= UNORDERED_MAX {
            self.gate.state().ordered_since = Some(Instant::now());
        }
        self.turn().await
    }

    /// A turn out of order, for a step that is known to be short.
    pub fn turn_at_once(self: &Arc<Seat>) -> Turn<'_> {
        Turn { seat: self, _baton: None }
    }

    /// Runs a future: its first step in the turn `first`, and each further one in a turn of this seat.
    pub async fn finish<'a, T>(
        self: &'a Arc<Seat>,
        first: Turn<'a>,
        mut work: Pin<&mut (dyn Future<Output = T> + Send)>,
    ) -> T {
        let mut turn = first;
        loop {
            if let Poll::Ready(done) = turn.step(work.as_mut()).await {
                return done;
            }
            // The work wakes this task.
            let mut is_woken = false;
            poll_fn(|_| if std::mem::replace(&mut is_woken, true) { Poll::Ready(()) } else { Poll::Pending })
                .await;
            turn = self.turn().await;
        }
    }

    fn charge(&self, cost: Duration) {
        self.gate.state().charge(&self.path, self.client, cost);
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.gate.state().shares.leave(&self.path);
    }
}

pub(crate) struct Noticed<'a> {
    gate: &'a Gate,
    /// The time until this connection's next notice.
    pub interval: Duration,
}

impl Drop for Noticed<'_> {
    fn drop(&mut self) {
        self.gate.state().noticed -= 1;
    }
}

/// The right to one step of work. Nobody else has a turn meanwhile, so its holder must not wait.
pub(crate) struct Turn<'a> {
    seat: &'a Arc<Seat>,
    _baton: Option<Baton>,
}

impl<'a> Turn<'a> {
    pub fn seat(&self) -> &'a Arc<Seat> {
        self.seat
    }

    fn run<T>(self, step: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        CURRENT.set(Some(self.seat.clone()));
        let done = step();
        CURRENT.set(None);

        let elapsed = began.elapsed();
        let mut state = self.seat.gate.state();
        if !state.is_contended && state.spent < SLICE && state.spent + elapsed >= SLICE {
            self.seat.gate.is_due.notify_one();
        }
        state.spent += elapsed;
        // The timer is exact only in the slices of a contended gate.
        let cost = if state.is_contended { state.timer.without_pauses(elapsed) } else { elapsed };
        state.charge(&self.seat.path, self.seat.client, cost);
        done
    }

    /// Polls a future once, with the waker of this task.
    pub async fn step<T>(self, mut work: Pin<&mut (dyn Future<Output = T> + Send)>) -> Poll<T> {
        let mut turn = Some(self);
        poll_fn(|context| {
            Poll::Ready(turn.take().expect("it is polled once").run(|| work.as_mut().poll(context)))
        })
        .await
    }
}

/// Makes the client whose request calls this pay for work that another task has done for it.
pub fn charge(cost: Duration) {
    CURRENT.with_borrow(|seat| seat.iter().for_each(|seat| seat.charge(cost)));
}

/// Whether the request that calls this had to queue for its turn, or others queue now.
pub fn is_contended() -> bool {
    CURRENT.with_borrow(|seat| seat.as_ref().is_some_and(|seat| seat.gate.state().is_contended))
}

/// Says that the request that calls this waits in another queue, until the result is dropped. Its client gets
/// notices for that time, too.
pub fn queued() -> impl Send + Sync {
    CURRENT.with_borrow(|seat| seat.as_ref().map(|seat| seat.waits.begin()))
}

/// Runs slow work on another thread. If it is for a client's request, it waits while that client has enough such
/// work, and the client pays for it.
///
/// # Errors
/// The caller has hung up meanwhile, or the work has panicked.
pub fn off_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> BoxFuture<'static, Result<T, Refusal>> {
    let seat = CURRENT.with_borrow(Clone::clone);
    Box::pin(async move {
        let mut thread = None;
        if let Some(seat) = &seat
            && let Some(client) = seat.client
        {
            let _waiting = seat.waits.begin();
            let threads = seat.gate.state().threads_of(client);
            thread = threads.acquire_owned().await.ok();
            if seat.has_hung_up() {
                return Err(Refusal::new(Code::Unavailable, "the caller has hung up"));
            }
        }
        let done = crate::task::spawn_blocking(move || {
            let mut timer = WorkTimer::start();
            let began = Instant::now();
            let done = work();
            drop(thread);
            (done, timer.work_since(began))
        });
        let (done, cost) = done.await.map_err(|error| Refusal::new(Code::Unavailable, error))?;
        seat.iter().for_each(|seat| seat.charge(cost));
        Ok(done)
    })
}
