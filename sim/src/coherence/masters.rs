//! The leading master: the real state machine, admission of changes and cache leases, inside a model of the
//! server. Of Raft, only the leader's log and the election timeouts are simulated. Delegations are not
//! recalled here, so the state machine refuses a change that needs one.

use super::World;
use crate::write_behind::scheduler::TaskId;
use client_core::RequestCounter;
use client_core::names::CachedInode;
use common::limits::{DRIFT_PERCENT, ELECTION_MS_MAX, RAFT_HEARTBEAT_MS};
use common::wire::cache::{CACHE_POLL_MS, CacheLease, CacheReply, CacheRequest, ChangeSeen, MayCache};
use common::wire::client_master::{MasterReply, MasterRequest, Mutation};
use common::{Mutant, RequestId, Span, Time};
use master_core::leader::{
    Admission, CacheBounds, CacheLeases, ChangeAuthor, Invalidation, InvalidationStep,
};
use master_core::{Command, LogCommand, Metadata, Reply, Requester};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

/// A leader answers reads if a majority has acknowledged a message that was sent within this time.
const READ_LEASE: Span = Span::from_ms(ELECTION_MS_MAX / 2);
/// After this time, the outcome of a change is unknown.
const PROPOSAL_TIMEOUT: Span = Span::from_ms(1000);
/// Followers elect nobody for this long, even with a clock that is too fast.
const ELECTION_DELAY: Span = Span::from_ms(ELECTION_MS_MAX * 100 / (100 + DRIFT_PERCENT));

/// The reply to an applied log entry, and the entry's position.
type ReplySlot = Rc<RefCell<Option<(MasterReply, usize)>>>;

struct PendingEntry {
    request: RequestId,
    command: Command,
    change_number: u64,
    answer: ReplySlot,
    requester: TaskId,
}

pub struct Masters {
    pub state: Metadata,
    pub caches: CacheLeases,
    bounds: CacheBounds,
    term: u64,
    /// When the leader lost its quorum.
    quorum_lost_at: Option<Time>,
    is_dead: bool,
    log: VecDeque<PendingEntry>,
    /// Long polls that wait for invalidations.
    waiting_polls: Vec<TaskId>,
    waiting_changes: Vec<TaskId>,
}

impl Masters {
    pub fn new(bounds: CacheBounds) -> Masters {
        Masters {
            state: Metadata::new(),
            caches: CacheLeases::new(1, bounds),
            bounds,
            term: 1,
            quorum_lost_at: None,
            is_dead: false,
            log: VecDeque::new(),
            waiting_polls: vec![],
            waiting_changes: vec![],
        }
    }

    /// When the leader sent the last heartbeat that a majority has acknowledged.
    fn quorum_acked_at(&self, now: Time) -> Time {
        let interval = Span::from_ms(RAFT_HEARTBEAT_MS).0;
        let heard =
            self.quorum_lost_at.map_or(now, |quorum_lost_at| quorum_lost_at.min(now)) - Span::from_ms(2);
        Time(heard.0 / interval * interval)
    }

    /// The term, if the leader may answer.
    fn serving_term(&self, now: Time) -> Option<u64> {
        (!self.is_dead && now.since(self.quorum_acked_at(now)) < READ_LEASE).then_some(self.term)
    }
}

/// The answer to a change of names or attributes.
pub struct ChangeReply {
    pub reply: MasterReply,
    pub seen: ChangeSeen,
    pub read_ns: u64,
}

/// The reply to a lookup: the inode if it exists, and the masters' time of the read.
pub struct LookupResult {
    pub inode: Option<CachedInode>,
    pub read_ns: u64,
    pub may_cache: MayCache,
}

impl World {
    fn wake_polls(&self) {
        let polls = std::mem::take(&mut self.masters.borrow_mut().waiting_polls);
        polls.into_iter().for_each(|task| self.tasks.wake(task));
    }

    fn wake_changes(&self) {
        let changes = std::mem::take(&mut self.masters.borrow_mut().waiting_changes);
        changes.into_iter().for_each(|task| self.tasks.wake(task));
    }

    // --- answers ---------------------------------------------------------------------------------

    /// Answers a lookup, after waiting for any conflicting delegation to be returned.
    pub async fn serve_lookup(
        self: Rc<Self>,
        lease: Option<CacheLease>,
        path: Vec<u8>,
    ) -> Option<LookupResult> {
        let request = MasterRequest::Lookup { path: path.clone() };
        while self
            .masters
            .borrow()
            .state
            .conflicts()
            .delegation_conflict(Requester::Other, &request)
            .is_some()
        {
            self.tasks.sleep_ms(2).await;
        }

        let now = self.tasks.now();
        let masters = &mut *self.masters.borrow_mut();
        masters.serving_term(now)?;
        let found = masters.state.caches().cacheable_lookup(&path)?;
        let may = masters.caches.may_cache(now, lease, &masters.state, &found);
        let attr = masters.state.lookup().stat(&path).ok();
        let read_ns = masters.state.clock_ns();

        self.add_trace(|| {
            let path = String::from_utf8_lossy(&path);
            let inode = attr.as_ref().map(|attr| attr.file);
            format!("masters: {path} is {inode:?}, {may:?} under {:?}", lease.map(|lease| lease.number))
        });
        let known = attr.map(|attr| CachedInode { attr, chunk: None, lacks_xattrs: false, read_ns });
        Some(LookupResult { inode: known, read_ns, may_cache: may })
    }

    /// Answers a message about the cache of a mount.
    pub async fn serve_cache_request(self: Rc<Self>, request: CacheRequest) -> Option<CacheReply> {
        let arrived = self.tasks.now();
        let poll = match request {
            CacheRequest::Begin(begin) => {
                let masters = &mut *self.masters.borrow_mut();
                masters.serving_term(arrived)?;
                let acked = masters.quorum_acked_at(arrived);
                return Some(masters.caches.begin(arrived, acked, &masters.state, None, &begin));
            }
            CacheRequest::Poll(poll) => poll,
        };

        let until = arrived + Span::from_ms(CACHE_POLL_MS);
        let term = self.masters.borrow().serving_term(arrived)?;
        self.masters.borrow_mut().caches.on_poll(arrived, &poll);
        self.wake_changes();

        loop {
            let now = self.tasks.now();
            {
                let masters = &mut *self.masters.borrow_mut();
                if masters.serving_term(now)? != term {
                    return None;
                }
                let reply = masters.caches.answer_poll(
                    arrived,
                    now,
                    masters.quorum_acked_at(now),
                    &masters.state,
                    &poll,
                    now >= until,
                );
                if reply.is_some() {
                    return reply;
                }
            }
            self.masters.borrow_mut().waiting_polls.push(self.tasks.current());
            self.tasks.wait(until).await;
        }
    }

    // --- changes ---------------------------------------------------------------------------------

    /// Applies a change, once all mounts have invalidated the cache entries that it touches.
    pub async fn serve_change(
        self: Rc<Self>,
        by: Option<ChangeAuthor>,
        request: RequestId,
        lowest: u64,
        mutation: Mutation,
    ) -> Option<ChangeReply> {
        let began = self.tasks.now();
        let term = self.masters.borrow().serving_term(began)?;
        let admission = Admission::new(began, request, mutation);
        let invalidation = Invalidation::begin(began, term, &mut self.masters.borrow_mut().caches, by);
        let number = invalidation.number();
        let command = || Command::Mutate { request, lowest, mutation: admission.mutation().clone() };

        let mut was_healthy = true;
        let places = loop {
            let now = self.tasks.now();
            let wait = {
                let masters = &mut *self.masters.borrow_mut();
                was_healthy &= masters.quorum_lost_at.is_none();
                let affected = |state: &Metadata| admission.affected_entries(state);
                let step = masters.serving_term(now).map(|_| {
                    invalidation.advance(now, &masters.state, &mut masters.caches, affected, command)
                });
                match step {
                    Some(InvalidationStep::Wait(wait)) => now + wait,
                    Some(InvalidationStep::Propose(places)) => break places,
                    Some(InvalidationStep::TimedOut | InvalidationStep::TermEnded) | None => {
                        masters.caches.end_change(term, number);
                        return None;
                    }
                }
            };
            self.wake_polls();
            self.masters.borrow_mut().waiting_changes.push(self.tasks.current());
            self.tasks.wait(wait).await;
            self.check_wait(now.since(began), began, was_healthy);
        };

        let answer: ReplySlot = Rc::default();
        let requester = self.tasks.current();
        let entry = PendingEntry {
            request,
            command: command(),
            change_number: number,
            answer: answer.clone(),
            requester,
        };
        self.masters.borrow_mut().log.push_back(entry);

        let until = self.tasks.now() + PROPOSAL_TIMEOUT;
        while answer.borrow().is_none() && self.tasks.now() < until {
            self.tasks.wait(until).await;
        }
        let (reply, position) = answer.take()?;

        // The server takes a moment until it answers.
        let late = if self.tasks.chance(0.3) { 4_000_000 } else { 30_000 };
        self.tasks.sleep(Span(self.tasks.random(0..late))).await;
        let now = self.tasks.now();
        let masters = &mut *self.masters.borrow_mut();
        if masters.serving_term(now)? != term {
            return None;
        }

        let seen = match places {
            Some(places) => {
                let states = self.states.borrow();
                let is_old = Mutant::OwnAnswerOfEntry.on();
                let state = if is_old { &states[position].1 } else { &masters.state };
                masters.caches.author_cache_update(now, by.and_then(|by| by.lease), state, &places)
            }
            None => ChangeSeen::default(),
        };
        Some(ChangeReply { reply, seen, read_ns: masters.state.clock_ns() })
    }

    /// Checks that no change waits much longer than a lease. Without faults, only an invalidation that is
    /// blocked on a directory lock may delay a change.
    fn check_wait(&self, waited: Span, began: Time, was_healthy: bool) {
        assert!(!was_healthy || waited < Span::from_ms(900), "a change waits for {waited}");
        let is_excused = !self.plan.is_fault_free || self.last_blocked_at.get() > began;
        assert!(
            is_excused || waited < Span::from_ms(100),
            "a change waits for {waited} although nothing fails"
        );
    }

    /// Writes entries to the log, as long as there is a majority.
    pub async fn write_log(self: Rc<Self>) {
        loop {
            self.tasks.sleep(Span(self.tasks.random(20_000..500_000))).await;
            let has_majority = self.masters.borrow().quorum_lost_at.is_none();
            // Entries are written in batches.
            for _ in 0..self.tasks.random(1..4) {
                if has_majority {
                    self.apply_next();
                }
            }
        }
    }

    fn apply_next(&self) {
        let next = self.masters.borrow_mut().log.pop_front();
        let Some(PendingEntry { request, command, change_number: change, answer, requester }) = next else {
            return;
        };
        let (reply, position) = self.apply(request, command);
        {
            let masters = &mut *self.masters.borrow_mut();
            masters.caches.end_change(masters.term, change);
        }
        *answer.borrow_mut() = Some((reply, position));
        self.tasks.wake(requester);
        self.wake_changes();
    }

    /// Carries out a change before the run begins.
    pub fn apply_setup(&self, requests: &mut RequestCounter, mutation: Mutation) -> (MasterReply, usize) {
        let request = requests.begin();
        requests.end(request);
        self.apply(request, Command::Mutate { request, lowest: request.seq, mutation })
    }

    pub fn apply(&self, request: RequestId, command: Command) -> (MasterReply, usize) {
        let now = self.tasks.now();
        let masters = &mut *self.masters.borrow_mut();
        let mut states = self.states.borrow_mut();
        let stamp_ns = now.0.max(masters.state.clock_ns() + 1);
        let is_first = !masters.state.journal().is_answered(request);
        let entry = LogCommand { log_time_ns: stamp_ns, wall_ns: stamp_ns as i64, salt: 1, command };
        let Reply::Client(reply) = masters.state.apply(&entry) else { panic!("no client's answer") };
        states.push((now, masters.state.clone()));
        let position = states.len() - 1;
        if is_first {
            self.log_positions.borrow_mut().insert(request, position);
            self.add_trace(|| {
                let Command::Mutate { mutation, .. } = &entry.command else { return String::new() };
                let is_refused = matches!(reply, MasterReply::Refused { .. });
                let by = request.client.0;
                format!("{position}: {mutation:?} by {by}{}", if is_refused { " is refused" } else { "" })
            });
        }
        (reply, position)
    }

    // --- faults ----------------------------------------------------------------------------------

    /// Elects a new leader, whose log has a random prefix of the old leader's unapplied entries.
    async fn elect(&self) {
        let kept = self.tasks.random(0..self.masters.borrow().log.len() as u64 + 1);
        (0..kept).for_each(|_| self.apply_next());
        {
            let masters = &mut *self.masters.borrow_mut();
            masters.term += 1;
            masters.log.clear();
            masters.caches = CacheLeases::new(masters.term, masters.bounds);
            masters.quorum_lost_at = None;
            masters.is_dead = false;
            self.add_trace(|| format!("leader of term {}", masters.term));
        }
        self.wake_changes();
        self.wake_polls();
    }

    /// The leader dies, or is cut off from the other masters.
    pub async fn lose_leader(&self) {
        let now = self.tasks.now();
        let votes_from = {
            let masters = &mut *self.masters.borrow_mut();
            masters.quorum_lost_at = Some(now);
            masters.is_dead = self.tasks.chance(0.5);
            self.add_trace(|| format!("the leader is gone, dead: {}", masters.is_dead));
            masters.quorum_acked_at(now) + ELECTION_DELAY
        };
        self.tasks.sleep(votes_from.since(now)).await;
        self.tasks.sleep_ms(self.tasks.random(0..3) * self.tasks.random(0..150)).await;
        self.elect().await;
    }

    /// The leader loses its quorum for a while, without an election.
    pub async fn lose_majority(&self) {
        self.masters.borrow_mut().quorum_lost_at = Some(self.tasks.now());
        self.add_trace(|| "no majority".into());
        self.tasks.sleep_ms(self.tasks.random(20..900)).await;
        self.masters.borrow_mut().quorum_lost_at = None;
        self.add_trace(|| "a majority again".into());
    }

    /// The leader offers leadership to another master, which does not wait for votes.
    pub async fn hand_over(&self) {
        self.add_trace(|| "leadership will be offered".into());
        loop {
            let wait = self.masters.borrow_mut().caches.hand_over(self.tasks.now());
            let Some(until) = wait else { break };
            self.tasks.sleep(until.since(self.tasks.now())).await;
        }
        if self.tasks.chance(0.1) {
            return self.masters.borrow_mut().caches.cancel_hand_over();
        }
        self.masters.borrow_mut().is_dead = true;
        self.tasks.sleep_ms(self.tasks.random(1..5)).await;
        self.elect().await;
    }
}
