//! A state of the whole cluster, the steps that are possible in it, and their effects.

use super::Bounds;
use super::hashed::{CacheKey, GenerationalCache, Hashed, hash_of};
use super::masters::{CHUNK, Instructions, Masters, REPLICAS};
use super::queues::Queues;
use super::server::{Sent, Server};
use super::writers::{AckedAppend, Writer};
use crate::world::{create, register};
use chunkserver_core::io::{Input, MasterQuery};
use chunkserver_core::renewal::HeartbeatAnswer;
use common::wire::chunk_master::StoreReply;
use common::wire::client_chunk::ClientChunkReply;
use common::{ClientId, RequestId, Span, StoreId, Time};
use foldhash::quality::FixedState;
use master_core::{Command, Decision, RULES, Reply};
use std::cell::RefCell;
use std::hash::{BuildHasher, Hash, Hasher};
use std::rc::Rc;

const START_TIME: Time = Time(1_000_000_000);
/// The length of a lease in milliseconds: it never ends by itself.
const ENDLESS_LEASE_MS: u64 = u64::MAX;
/// Number of successive timers after which the system must be at rest.
const TIMERS_MAX: u32 = 400;
/// Maximum number of successive timers while a store is down. That is enough for all progress possible
/// without the store.
const TIMERS_WHILE_DOWN_MAX: u32 = 3;
const MASTER_CLIENT: ClientId = ClientId(0xface);

/// Memoises what each process does, since most states share that process's state with many others.
#[derive(Default)]
struct ResultCache {
    steps: GenerationalCache<(Rc<Server>, Rc<[Sent]>)>,
    crashes_and_restarts: GenerationalCache<Rc<Server>>,
    reads: GenerationalCache<Option<Rc<[u8]>>>,
    entries: GenerationalCache<(Rc<Masters>, Reply)>,
}

/// A connection to a store. Stores send each other data on a connection of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Link {
    Peer { from: StoreId, to: StoreId, is_bulk: bool },
    Client { writer: u8, to: StoreId },
    Masters { to: StoreId },
}

impl Link {
    fn receiver(self) -> StoreId {
        match self {
            Link::Peer { to, .. } | Link::Client { to, .. } | Link::Masters { to } => to,
        }
    }
}

/// A step that is possible in a state.
#[derive(Clone, Copy, Debug)]
pub enum Action {
    Deliver(Link),
    Reply(u8),
    LoseReply(u8),
    Disk(StoreId),
    Crash(StoreId),
    Restart(StoreId),
    Append(u8),
    Retry(u8),
    Copy { target: StoreId, replaces: Option<StoreId> },
    EndCopy,
    Fire,
}

#[derive(Clone, Default)]
pub struct State {
    pub now: Time,
    servers: Vec<Rc<Server>>,
    pub masters: Rc<Masters>,
    /// Messages in flight to stores.
    pub inputs: Queues<Link, Input>,
    /// Messages in flight to clients, each with the number of its request.
    replies: Queues<u8, (u64, ClientChunkReply)>,
    pub writers: Vec<Writer>,
    /// The acknowledged appends, by offset.
    pub acked: Vec<AckedAppend>,
    crashes_left: u8,
    reply_losses_left: u8,
    moves_left: u8,
    timers_fired: u32,
    cache: Rc<RefCell<ResultCache>>,
}

fn index(store: StoreId) -> usize {
    store.0 as usize - 1
}

impl State {
    pub fn new(bounds: &Bounds) -> State {
        let stores = REPLICAS + usize::from(bounds.moves > 0);
        let mut state = State {
            now: START_TIME,
            servers: (0..stores).map(Server::new).collect(),
            crashes_left: bounds.crashes,
            reply_losses_left: bounds.answers_lost,
            moves_left: bounds.moves,
            ..State::default()
        };
        state.apply(Command::Rules { number: RULES });
        assert_eq!(state.masters.state.rules(), RULES);

        for store in state.stores() {
            state.restart(store, bounds);
            state.act(Action::Deliver(Link::Masters { to: store }), bounds);
        }

        let request = RequestId { client: MASTER_CLIENT, seq: 1 };
        state.apply(Command::Mutate { request, lowest: 1, mutation: create("/f".into(), true) });
        assert_eq!(state.masters.config().members.len(), REPLICAS);

        for writer in 0..bounds.writers {
            state.writers.push(Writer::default());
            state.begin_write(writer);
        }
        state
    }

    pub fn hash(&self) -> u64 {
        let mut hasher = FixedState::default().build_hasher();
        self.servers.iter().for_each(|server| hasher.write_u64(server.hash));
        (self.now, self.masters.hash, &self.inputs, &self.replies).hash(&mut hasher);
        (&self.writers, &self.acked).hash(&mut hasher);
        (self.crashes_left, self.reply_losses_left, self.moves_left, self.timers_fired).hash(&mut hasher);
        hasher.finish()
    }

    pub fn stores(&self) -> impl Iterator<Item = StoreId> + use<> {
        (1..=self.servers.len() as u32).map(StoreId)
    }

    pub fn server(&self, store: StoreId) -> &Server {
        &self.servers[index(store)]
    }

    pub fn is_up(&self, store: StoreId) -> bool {
        self.server(store).node.is_some()
    }

    pub fn are_all_up(&self) -> bool {
        self.stores().all(|store| self.is_up(store))
    }

    /// The whole chunk, if this store serves it on its own.
    pub fn read(&self, store: StoreId) -> Option<Rc<[u8]>> {
        let server = self.server(store);
        let key = CacheKey { process: server.hash, input: self.masters.config_hash, now: self.now };
        self.cache.borrow_mut().reads.get_or_compute(key, || server.read(self.now, self.masters.config()))
    }

    // --- masters ---------------------------------------------------------------------------

    /// Applies an entry, and sends stores the instructions that follow from it.
    pub fn apply(&mut self, command: Command) -> Reply {
        let key = CacheKey { process: self.masters.log_hash, input: hash_of(&command), now: self.now };
        let apply = || self.masters.apply(self.now, command);
        let (masters, reply) = self.cache.borrow_mut().entries.get_or_compute(key, apply);
        let before = std::mem::replace(&mut self.masters, masters);

        for store in self.stores() {
            let instructions = self.masters.instructions(store);
            if !instructions.is_empty() && instructions != before.instructions(store) {
                self.renew_lease(store);
            }
        }
        reply
    }

    fn apply_for_store(&mut self, command: Command) -> StoreReply {
        match self.apply(command) {
            Reply::Store(reply) => reply,
            Reply::Client(_) => panic!("the masters answer a store's request like a client's change"),
        }
    }

    fn answer_query(&mut self, store: StoreId, query: MasterQuery) {
        let mut reply = match self.masters.decide(store, query) {
            Ok(Decision::Answer(reply)) => reply,
            Ok(Decision::Propose(command)) => self.apply_for_store(command),
            Ok(Decision::NeedsLeader) => panic!("the masters do not decide {query:?}"),
            Err(refusal) => StoreReply::Refused { refusal, leader: None },
        };
        if let StoreReply::Config(config) = &mut reply {
            config.wait_ms = self.masters.removal_wait_ms();
        }
        self.inputs.push(Link::Masters { to: store }, query.answer(reply, Span(0)).into());
    }

    /// Sends a store the answer to a heartbeat, unless it is down.
    fn renew_lease(&mut self, store: StoreId) {
        let Some(session) = self.masters.session(store) else { return };
        let Instructions { removals, repairs } = self.masters.instructions(store);
        let next_chunk = self.masters.state.storage().next_chunk();
        let mut answer = HeartbeatAnswer::extending(session, START_TIME, ENDLESS_LEASE_MS, next_chunk);
        answer.renewal.removals = removals;
        answer.renewal.repairs = repairs;
        self.inputs.push(Link::Masters { to: store }, Input::HeartbeatAnswered(answer).into());
    }

    // --- processes -------------------------------------------------------------------------

    /// Ends the process of a store that is up, or starts that of a store that is down.
    fn switch_power(&mut self, store: StoreId) {
        let server = self.server(store);
        let switch = || if self.is_up(store) { server.crashed() } else { server.restarted() };
        let key = CacheKey { process: server.hash, input: 0, now: START_TIME };
        let next = self.cache.borrow_mut().crashes_and_restarts.get_or_compute(key, switch);
        self.servers[index(store)] = next;
    }

    fn restart(&mut self, store: StoreId, bounds: &Bounds) {
        self.switch_power(store);
        let incarnation = self.server(store).config.incarnation;
        let is_known = incarnation > 1;

        let register = register(index(store), is_known.then_some(store), incarnation);
        let reply = self.apply_for_store(Command::Register(register));
        let StoreReply::Registered { session, next_chunk, .. } = reply else {
            panic!("{store} cannot register: {reply:?}");
        };
        self.renew_lease(store);
        if is_known {
            self.tell_peers(store, Input::PeerReset { peer: store }.into());
        }
        self.step(store, Some(Input::Registered { session, next_chunk }.into()), bounds);
    }

    /// Simulates a power failure of a store's host. Unflushed data and messages to the store are lost.
    /// Messages that the store has sent still arrive.
    fn crash(&mut self, store: StoreId) {
        self.switch_power(store);
        let session = self.masters.session(store).expect("a store that was up has a lease");
        self.apply(Command::StoreDown { store, session });

        self.inputs.discard(|link| link.receiver() == store);
        let incarnation = self.server(store).config.incarnation;
        self.writers.iter_mut().for_each(|writer| writer.on_crash(store, incarnation));
        self.tell_peers(store, Input::PeerUnreachable { peer: store }.into());
    }

    fn tell_peers(&mut self, from: StoreId, input: Hashed<Input>) {
        for to in self.stores() {
            if to != from && self.is_up(to) {
                self.inputs.push(Link::Peer { from, to, is_bulk: false }, input.clone());
            }
        }
    }

    /// Lets a store handle an input, or its next disk operation if `input` is `None`.
    fn step(&mut self, store: StoreId, input: Option<Hashed<Input>>, bounds: &Bounds) {
        let server = self.server(store);
        let key = CacheKey {
            process: server.hash,
            input: input.as_ref().map_or(0, |input| input.hash),
            now: self.now,
        };
        let step =
            || server.step(self.now, input.map(|input| Rc::unwrap_or_clone(input.value)), bounds.disk_steps);
        let (next, sent) = self.cache.borrow_mut().steps.get_or_compute(key, step);
        self.servers[index(store)] = next;
        sent.iter().for_each(|message| self.send(store, message));
    }

    fn send(&mut self, from: StoreId, message: &Sent) {
        match *message {
            Sent::Peer { to, is_bulk, ref input } if self.is_up(to) => {
                self.inputs.push(Link::Peer { from, to, is_bulk }, input.clone());
            }
            Sent::Peer { to: peer, .. } => {
                let back = Link::Peer { from: peer, to: from, is_bulk: false };
                self.inputs.push(back, Input::PeerUnreachable { peer }.into());
            }
            Sent::Reply { writer, ref reply } => self.replies.push(writer, reply.clone()),
            Sent::Query(query) => self.answer_query(from, query),
            Sent::Confirmation(ref command) => {
                assert_eq!(self.apply_for_store(Command::clone(command)), StoreReply::Done);
            }
        }
    }

    // --- steps -----------------------------------------------------------------------------

    pub fn enabled_actions(&self, bounds: &Bounds) -> Vec<Action> {
        let mut actions: Vec<Action> = self.inputs.links().map(Action::Deliver).collect();
        for writer in self.replies.links() {
            actions.push(Action::Reply(writer));
            if self.reply_losses_left > 0 {
                actions.push(Action::LoseReply(writer));
            }
        }
        actions.extend(self.stores().filter(|store| !self.server(*store).ops.is_empty()).map(Action::Disk));
        let may_retry = |writer: &u8| self.writers[*writer as usize].may_retry(self.now);
        actions.extend((0..bounds.writers).filter(may_retry).map(Action::Retry));
        let is_at_rest = actions.is_empty();

        let is_pausing = |writer: &u8| self.writers[*writer as usize].is_pausing(bounds);
        actions.extend((0..bounds.writers).filter(is_pausing).map(Action::Append));

        let may_crash = self.crashes_left > 0 && !self.is_settled(bounds);
        for store in self.stores() {
            if !self.is_up(store) {
                actions.push(Action::Restart(store));
            } else if may_crash {
                actions.push(Action::Crash(store));
            }
        }

        let are_all_up = self.are_all_up();
        if are_all_up {
            self.add_copies(bounds, &mut actions);
        } else if self.masters.end_copy(self.now).is_some() {
            actions.push(Action::EndCopy);
        }

        let is_repair = |action: &Action| matches!(action, Action::Copy { replaces: None, .. });
        let timers_max = if !are_all_up {
            TIMERS_WHILE_DOWN_MAX
        } else if actions.iter().any(is_repair) {
            bounds.repair_delay_max
        } else {
            TIMERS_MAX
        };
        if is_at_rest && !self.is_settled(bounds) && self.timers_fired < timers_max {
            actions.push(Action::Fire);
        }
        actions
    }

    /// Adds each repair or move that the leader can begin.
    fn add_copies(&self, bounds: &Bounds, actions: &mut Vec<Action>) {
        if self.masters.state.storage().repair(CHUNK).is_some() {
            return;
        }
        let members = &self.masters.config().members;
        let is_whole = members.len() == REPLICAS;
        for target in self.stores().filter(|store| !members.contains(store)) {
            let mut add = |replaces| {
                if self.masters.begin_copy(target, replaces).is_some() {
                    actions.push(Action::Copy { target, replaces });
                }
            };
            if is_whole && self.moves_left > 0 {
                members.iter().copied().map(Some).for_each(add);
            } else if !is_whole && bounds.repair {
                add(None);
            }
        }
    }

    pub fn act(&mut self, action: Action, bounds: &Bounds) {
        if matches!(action, Action::Crash(_) | Action::Restart(_) | Action::Reply(_) | Action::Copy { .. }) {
            self.timers_fired = 0;
        }

        match action {
            Action::Deliver(link) => {
                let input = self.inputs.pop(link);
                self.step(link.receiver(), Some(input), bounds);
            }
            Action::Reply(writer) => {
                let (request, msg) = Rc::unwrap_or_clone(self.replies.pop(writer).value);
                self.on_reply(writer, request, msg, bounds);
            }
            Action::LoseReply(writer) => {
                self.replies.pop(writer);
                self.reply_losses_left -= 1;
                self.writers[writer as usize].gets_no_reply = true;
            }
            Action::Disk(store) => self.step(store, None, bounds),
            Action::Crash(store) => {
                self.crashes_left -= 1;
                self.crash(store);
            }
            Action::Restart(store) => self.restart(store, bounds),
            Action::Append(writer) => self.begin_write(writer),
            Action::Retry(writer) => self.retry(writer),
            Action::Copy { target, replaces } => {
                self.moves_left -= u8::from(replaces.is_some());
                let command = self.masters.begin_copy(target, replaces).expect("the copy is possible");
                assert_eq!(self.apply_for_store(command), StoreReply::Done, "the masters refuse a copy");
            }
            Action::EndCopy => {
                self.apply(self.masters.end_copy(self.now).expect("a store of the copy is down"));
            }
            Action::Fire => self.fire_timer(bounds),
        }
    }

    /// Lets time pass until the earliest timer expires.
    fn fire_timer(&mut self, bounds: &Bounds) {
        self.timers_fired += 1;
        let due = self.servers.iter().filter_map(|s| s.node.as_ref()?.deadline()).min();
        self.now = due.unwrap_or(self.now).max(self.now + Span(1));

        for store in self.stores() {
            if self.is_up(store) {
                self.step(store, Some(Input::Wake.into()), bounds);
            }
            // The masters repeat an instruction until it is carried out. A store may postpone a copy until
            // the repetition.
            if !self.masters.instructions(store).is_empty() {
                self.renew_lease(store);
            }
        }
    }
}
