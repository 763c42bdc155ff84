//! What the reads and writes of a client share: connections, windows and time limits. It follows
//! `client/src/chunk`, but connects without a handshake, and has one bulk connection to each store.

use super::World;
use super::connection::{Awaited, Connection, Reply, Slot};
use super::network::Host;
use super::reads::ReadChoices;
use super::store::DIAL_TIMEOUT;
use client_core::WriteNumbers;
use client_core::reachability::Reachability;
use client_core::store_window::{Place, StoreWindow, Traffic, User};
use common::limits::CLIENT_DEADLINE_MS;
use common::round_trip::RoundTrip;
use common::wire::ChunkConfig;
use common::wire::client_chunk::ClientChunkReply;
use common::{ChunkHandle, ClientId, Code, Span, StoreId, Time};
use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// A connection that is silent for this time is replaced at the next request.
const SILENCE_TIMEOUT: Span = Span::from_ms(500);
pub const PASSED_OVER_MAX: Span = Span::from_ms(10_000);
const FIRST_PAUSE: Span = Span::from_ms(2);
const PAUSE_MAX: Span = Span::from_ms(100);

/// Why an attempt has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setback {
    Silent,
    Unreachable,
    Refused(Code),
    /// Another replica has answered the read, or the write looks for another primary.
    Cancelled,
}

#[derive(Clone, Copy)]
pub enum ConnClass {
    Control,
    Bulk,
}

/// The limits of `Pipeline::fails_at` on a fast link.
#[derive(Clone, Copy)]
pub struct Patience {
    pub quiet: Span,
    pub passed_over: Span,
}

type Window = StoreWindow<Rc<Slot<Result<Place, Setback>>>>;

/// What a client has for one store.
#[derive(Default)]
struct Path {
    /// By `ConnClass`.
    connections: [Option<Rc<Connection>>; 2],
    windows: BTreeMap<Traffic, Window>,
    reachability: Reachability,
    is_unresponsive: bool,
}

pub struct Client {
    pub(super) world: Rc<World>,
    pub host: Host,
    paths: RefCell<BTreeMap<StoreId, Path>>,
    pub numbers: RefCell<WriteNumbers>,
    pub read_choices: RefCell<ReadChoices>,
}

pub fn span(time: Duration) -> Span {
    Span(time.as_nanos() as u64)
}

impl Client {
    pub(super) fn new(world: &Rc<World>) -> Rc<Client> {
        let host = world.network.add_host();
        Rc::new(Client {
            world: world.clone(),
            host,
            paths: RefCell::default(),
            numbers: RefCell::new(WriteNumbers::new(ClientId(host as u128))),
            read_choices: RefCell::default(),
        })
    }

    fn path(&self, store: StoreId) -> RefMut<'_, Path> {
        RefMut::map(self.paths.borrow_mut(), |paths| paths.entry(store).or_default())
    }

    pub fn window(&self, store: StoreId, traffic: Traffic) -> RefMut<'_, Window> {
        RefMut::map(self.path(store), |path| {
            path.windows.entry(traffic).or_insert_with(|| StoreWindow::new(traffic))
        })
    }

    pub fn round_trip(&self) -> RoundTrip {
        RoundTrip::default().behind(self.world.network.measured_delay(self.host))
    }

    /// A time limit, which is longer while the client finds its link slow.
    pub fn scaled(&self, floor: Span) -> Span {
        span(self.round_trip().for_transfer(Duration::from_nanos(floor.0)))
    }

    pub fn is_unresponsive(&self, store: StoreId) -> bool {
        self.path(store).is_unresponsive
    }

    pub fn is_suspect(&self, store: StoreId) -> bool {
        self.is_unresponsive(store) || self.path(store).reachability.breaks_chains(self.world.now())
    }

    pub fn is_left_behind(&self, store: StoreId) -> bool {
        self.path(store).reachability.is_left_behind(self.world.now())
    }

    pub fn suspect(&self, store: StoreId) {
        self.path(store).reachability.on_broken_chain(self.world.now());
    }

    pub fn open_connection(&self, store: StoreId, class: ConnClass) -> Option<Rc<Connection>> {
        self.path(store).connections[class as usize].clone()
    }

    pub async fn connect(&self, id: StoreId, class: ConnClass) -> Result<Rc<Connection>, Setback> {
        let store = self.world.store(id);
        if store.is_killed() || self.is_unresponsive(id) {
            return Err(Setback::Unreachable);
        }
        let is_usable = |open: &Rc<Connection>| open.silent_for() < self.scaled(SILENCE_TIMEOUT);
        if let Some(open) = self.open_connection(id, class).filter(is_usable) {
            return Ok(open);
        }
        if !store.is_running() {
            self.world.scheduler.sleep(DIAL_TIMEOUT).await;
            self.path(id).is_unresponsive = true;
            return Err(Setback::Unreachable);
        }
        let new = Connection::open(&self.world, self.host, id);
        self.path(id).connections[class as usize] = Some(new.clone());
        Ok(new)
    }

    /// Waits for an answer as long as there is progress.
    pub async fn answer(
        &self,
        awaited: Awaited,
        patience: Patience,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<Reply, Setback> {
        let Awaited { connection, number, reply } = awaited;
        let mut look_at = self.world.now() + patience.quiet;
        loop {
            let now = self.world.now();
            match reply.take() {
                Some(Reply { msg: ClientChunkReply::Refused(why), .. }) => {
                    return Err(Setback::Refused(why.code));
                }
                Some(reply) => return Ok(reply),
                None if is_cancelled() => return Err(Setback::Cancelled),
                None if self.world.store(connection.store).is_killed() => return Err(Setback::Unreachable),
                None if now < look_at => self.world.scheduler.wait(look_at).await,
                None => {
                    let [quiet, passed_over] =
                        [patience.quiet, patience.passed_over].map(|floor| self.scaled(floor));
                    let end = connection.pending().fails_at(number, quiet, passed_over);
                    look_at = end.filter(|end| now < *end).ok_or(Setback::Silent)?.min(now + patience.quiet);
                }
            }
        }
    }

    /// Waits until a request may be sent to a store. `end_turn` must follow.
    pub async fn wait_for_turn(
        &self,
        store: StoreId,
        traffic: Traffic,
        chunk: ChunkHandle,
        bytes: usize,
    ) -> Result<Turn, Setback> {
        let now = self.world.now();
        let turn = |place| Turn { store, traffic, place };
        self.window(store, traffic).set_round_trip(self.round_trip().time());
        if let Some(place) = self.window(store, traffic).try_enter(now, bytes as u64) {
            return Ok(turn(place));
        }
        let slot = Slot::new(&self.world.scheduler);
        self.window(store, traffic).wait(now, User::default(), chunk, bytes as u64, slot.clone());
        loop {
            self.world.scheduler.wait(Time::NEVER).await;
            if let Some(granted) = slot.take() {
                return granted.map(turn);
            }
        }
    }

    /// Frees the place of a request. If a transfer has timed out, those that wait behind it fail, too.
    pub fn end_turn(&self, turn: Turn, setback: Option<&Setback>) {
        let scheduler = &self.world.scheduler;
        if setback == Some(&Setback::Silent) && turn.traffic != Traffic::SmallWrites {
            self.fail_waiting(turn.store, turn.traffic);
        }
        let mut window = self.window(turn.store, turn.traffic);
        window.on_ended(scheduler.now(), turn.place, setback.is_none());
        while let Some((place, slot)) = window.next_turn(scheduler.now()) {
            slot.fill(scheduler, Ok(place));
        }
    }

    fn fail_waiting(&self, store: StoreId, traffic: Traffic) {
        let waiting = self.window(store, traffic).take_waiting();
        waiting.iter().for_each(|slot| slot.fill(&self.world.scheduler, Err(Setback::Silent)));
    }

    /// Asks the masters for the configuration of a chunk. Returns whether it has a new epoch.
    pub fn refresh(&self, config: &mut ChunkConfig, is_primary_silent: bool) -> bool {
        let mut masters = self.world.masters.borrow_mut();
        if is_primary_silent {
            masters.on_silent_primary(config);
        }
        let known = std::mem::replace(config, masters.config(config.handle));
        for store in known.members.into_iter().filter(|store| !config.members.contains(store)) {
            let is_awaited = self.window(store, Traffic::Pushes).is_in_use();
            if is_awaited
                && masters.is_suspected(store)
                && self.path(store).reachability.on_left_behind(self.world.now())
            {
                self.fail_waiting(store, Traffic::Pushes);
            }
        }
        config.epoch != known.epoch
    }
}

/// A request's place in a window.
pub struct Turn {
    store: StoreId,
    traffic: Traffic,
    place: Place,
}

/// The pauses between the attempts of a call, and its deadline.
pub struct Backoff {
    deadline: Time,
    pause: Span,
}

impl Backoff {
    pub fn new(now: Time) -> Backoff {
        Backoff { deadline: now + Span::from_ms(CLIENT_DEADLINE_MS), pause: FIRST_PAUSE }
    }

    /// Whether another attempt may follow one that silence would have ended at `silent_at`. The rest of its
    /// time was a wait with progress, which does not count.
    pub fn may_retry(&mut self, now: Time, silent_at: Time) -> bool {
        self.deadline = self.deadline + now.since(silent_at);
        now + self.pause < self.deadline
    }

    pub fn next_pause(&mut self) -> Span {
        let doubled = Span(2 * self.pause.0).min(PAUSE_MAX);
        std::mem::replace(&mut self.pause, doubled)
    }
}
