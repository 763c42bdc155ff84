//! Makes requests wait at the client instead of in the network. A client has one window for each store and kind
//! of traffic. Before it, users take turns, and so do the chunks of each user.

use common::flow::fair::FairQueue;
use common::flow::window::Window;
use common::limits::{INLINE_BYTES_MAX, PIECE_BYTES_MAX, WRITE_BYTES_MAX};
use common::{ChunkHandle, Span, Time};
use std::collections::BTreeMap;
use std::time::Duration;

/// Hard disks need a queue of this length to transfer whole runs.
const HORIZON: Span = Span::from_ms(200);
/// The window covers this many round trips beyond that.
const ROUND_TRIPS: u64 = 3;
/// A request counts as at least this, since it costs a store more than its bytes.
const WEIGHT_MIN: u64 = INLINE_BYTES_MAX as u64 / 4;
/// Commits wait behind small writes, and a repeated one must not arrive late.
const SMALL_WRITES_BYTES_MAX: u64 = 64 * INLINE_BYTES_MAX as u64;
/// A read is hedged to a store only if it has waited this many times as long as reads take there.
const HEDGE_FACTOR: u64 = 4;

/// Reads of up to `INLINE_BYTES_MAX` need no window.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Traffic {
    Reads,
    Pushes,
    SmallWrites,
}

/// For whom a client works: a user of a mount, or a key of a gateway.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct User(pub u64);

/// A request's place in a window, which `StoreWindow::on_ended` takes back.
#[derive(Debug)]
pub struct Place {
    weight: u64,
    asked_at: Time,
}

impl Place {
    fn new(now: Time, bytes: u64) -> Place {
        Place { weight: bytes.max(WEIGHT_MIN), asked_at: now }
    }
}

/// `T` is whatever wakes a waiting request.
#[derive(Debug)]
pub struct StoreWindow<T> {
    traffic: Traffic,
    window: Window,
    /// One item for each waiting request of a user.
    users: FairQueue<User, ()>,
    chunks: BTreeMap<User, FairQueue<ChunkHandle, (Place, T)>>,
    waiting: usize,
    /// A moving average of the time of requests, with their wait for the window.
    latency: Span,
}

impl<T> StoreWindow<T> {
    pub fn new(traffic: Traffic) -> StoreWindow<T> {
        let floor = match traffic {
            Traffic::Reads => 4 * PIECE_BYTES_MAX,
            Traffic::Pushes => 2 * WRITE_BYTES_MAX,
            Traffic::SmallWrites => 16 * INLINE_BYTES_MAX,
        };
        StoreWindow {
            traffic,
            window: Window::new(floor as u64, HORIZON),
            users: FairQueue::default(),
            chunks: BTreeMap::new(),
            waiting: 0,
            latency: Span(0),
        }
    }

    pub fn set_round_trip(&mut self, round_trip: Duration) {
        self.window.set_horizon(Span(HORIZON.0 + ROUND_TRIPS * round_trip.as_nanos() as u64));
    }

    fn has_room(&self) -> bool {
        let is_capped = self.traffic == Traffic::SmallWrites && self.window.bytes() >= SMALL_WRITES_BYTES_MAX;
        self.window.has_room() && !is_capped
    }

    /// A place for a request, unless it has to `wait`.
    pub fn try_enter(&mut self, now: Time, bytes: u64) -> Option<Place> {
        if self.waiting > 0 || !self.has_room() {
            return None;
        }
        if self.window.is_cold(now) {
            self.latency = Span(0);
        }
        let place = Place::new(now, bytes);
        self.window.on_sent(now, place.weight);
        Some(place)
    }

    pub fn wait(&mut self, now: Time, user: User, chunk: ChunkHandle, bytes: u64, waiter: T) {
        let place = Place::new(now, bytes);
        self.users.push(user, place.weight, ());
        self.chunks.entry(user).or_default().push(chunk, place.weight, (place, waiter));
        self.waiting += 1;
    }

    /// Frees a place. `next_turn` then says who may go on.
    pub fn on_ended(&mut self, now: Time, place: Place, is_delivered: bool) {
        if !is_delivered {
            return self.window.on_dropped(now, place.weight);
        }
        self.window.on_delivered(now, place.weight);
        let took = now.since(place.asked_at);
        self.latency = if self.latency.0 == 0 { took } else { Span((7 * self.latency.0 + took.0) / 8) };
    }

    /// The waiting request whose turn it is, if there is room for it.
    pub fn next_turn(&mut self, now: Time) -> Option<(Place, T)> {
        if !self.has_room() {
            return None;
        }
        let (place, waiter) = self.pop()?;
        self.window.on_sent(now, place.weight);
        Some((place, waiter))
    }

    /// Removes all waiting requests, because the store is silent. Otherwise each would find that out in turn.
    pub fn take_waiting(&mut self) -> Vec<T> {
        std::iter::from_fn(|| self.pop()).map(|(_, waiter)| waiter).collect()
    }

    fn pop(&mut self) -> Option<(Place, T)> {
        let (user, ()) = self.users.pop()?;
        let chunks = self.chunks.get_mut(&user).expect("a user with a turn has requests");
        let (_, request) = chunks.pop().expect("there is one for each turn");
        if chunks.is_empty() {
            self.chunks.remove(&user);
        }
        self.waiting -= 1;
        Some(request)
    }

    /// The number of requests before the window.
    pub fn waiting(&self) -> usize {
        self.waiting
    }

    pub fn is_in_use(&self) -> bool {
        self.window.bytes() > 0
    }

    /// `is_queued` says that the store sends notices for the client's transfers.
    pub fn load(&self, now: Time, is_queued: bool) -> StoreLoad {
        let latency = (self.latency.0 > 0 && !self.window.is_cold(now)).then_some(self.latency);
        StoreLoad { latency, is_asked: self.is_in_use(), is_queued }
    }
}

/// What a client knows of how long its requests wait at a store. The default is that of an unused one.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreLoad {
    /// How long requests have lately taken, if there were any.
    latency: Option<Span>,
    is_asked: bool,
    is_queued: bool,
}

impl StoreLoad {
    /// Whether another store would serve a large read much sooner, after it has waited this long here. One that
    /// is not measured gets a single read as a trial, since a crowd of new clients would otherwise double the load.
    pub fn is_worth_a_hedge(self, waited: Span, other: StoreLoad) -> bool {
        let is_outwaited = |latency: Span| waited.0 >= HEDGE_FACTOR * latency.0;
        match other.latency {
            Some(latency) => is_outwaited(latency) && !(self.is_queued && other.is_queued),
            None => !self.is_queued && !other.is_asked && self.latency.is_none_or(is_outwaited),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: u64 = PIECE_BYTES_MAX as u64;

    #[test]
    fn users_take_turns_and_so_do_the_files_of_each() {
        let now = Time(0);
        let mut window = StoreWindow::new(Traffic::Reads);
        let mut places: Vec<Place> = (0..100).map_while(|_| window.try_enter(now, BYTES)).collect();
        assert_eq!(places.len(), 4);
        for (user, chunk, name) in [(1, 1, 'a'), (1, 2, 'b'), (2, 3, 'X')] {
            (0..10).for_each(|_| window.wait(now, User(user), ChunkHandle(chunk), BYTES, name));
        }

        let mut order = String::new();
        for _ in 0..8 {
            assert!(window.next_turn(now).is_none());
            window.on_ended(now, places.remove(0), false);
            assert!(window.try_enter(now, BYTES).is_none(), "nobody jumps the queue");
            let (place, name) = window.next_turn(now).unwrap();
            places.push(place);
            order.push(name);
        }
        assert_eq!(order, "aXbXaXbX");
        assert_eq!((window.take_waiting().len(), window.waiting()), (22, 0));
    }

    #[test]
    fn a_read_is_not_hedged_to_a_store_that_is_about_as_slow() {
        let mut window = StoreWindow::<()>::new(Traffic::Reads);
        let place = window.try_enter(Time(0), BYTES).unwrap();
        let now = Time(0) + Span::from_ms(300);
        window.on_ended(now, place, true);
        let busy = window.load(now, true);
        let hedges = |ms, other| busy.is_worth_a_hedge(Span::from_ms(ms), other);
        assert!(!hedges(1000, window.load(now, false)) && hedges(1200, window.load(now, false)));
        assert!(!hedges(5000, busy) && !hedges(5000, StoreLoad::default()));
    }

    #[test]
    fn an_unused_store_gets_one_hedge_until_it_has_answered() {
        let mut other = StoreWindow::<()>::new(Traffic::Reads);
        let now = Time(1000);
        let hedges = |other: &StoreWindow<()>| {
            StoreLoad::default().is_worth_a_hedge(Span::from_ms(5), other.load(now, false))
        };
        assert!(hedges(&other));
        let place = other.try_enter(Time(0), BYTES).unwrap();
        assert!(!hedges(&other));
        other.on_ended(now, place, true);
        assert!(hedges(&other));
    }
}
