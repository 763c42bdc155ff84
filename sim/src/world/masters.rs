//! Simulates the masters: the real state machine with a log that never fails, and the real decisions of the
//! leader (`master_core::leader`), which are carried out at once.

use super::damage::CorruptCopies;
use super::parts::servers::store_index;
use super::recovery::StateHistory;
use super::{Event, LATE_DELAY_NS, World};
use crate::page_files::PageFiles;
use chunkserver_core::io::{Input, MasterQuery, QueryKind};
use chunkserver_core::renewal::HeartbeatAnswer;
use common::fence::EnforcedFences;
use common::limits::DEAD_MS;
use common::wire::ChunkConfig;
use common::wire::chunk_master::{ReplicaRemoval, StoreHeartbeat, StoreReply, StoreRequest};
use common::wire::client_master::{MasterReply, Mutation};
use common::{ChunkHandle, ClientId, Code, Epoch, Refusal, RequestId, SessionId, Span, StoreId, Time};
use master_core::leader::{
    Conversions, CorruptionReport, Heartbeat, Judgement, Leadership, NextRepair, RenewedLease, RepairTimes,
    Repairs, ReplicaReport,
};
use master_core::{Answer, Command, Decision, FailureKind, LogCommand, Metadata, Reply};
use rand::RngExt;

/// Time after which a request to the masters is given up, and pause before it is repeated.
const REQUEST_TIMEOUT: Span = Span::from_ms(5000);
const RETRY_INTERVAL: Span = Span::from_ms(50);
const REPLY_LOSS_CHANCE: f64 = 0.02;
const LATE_REPLY_CHANCE: f64 = 0.02;
/// Probabilities that a chunk is moved at random, and that a copy or move is aborted at random.
const MOVE_CHANCE: f64 = 0.002;
const ABORT_CHANCE: f64 = 0.01;
/// The chunks of a put are unfinished only briefly, so they are moved more often.
const UNFINISHED_MOVE_CHANCE: f64 = 0.03;
/// Random aborts of copies stop this long after the last fault. Otherwise a fragmented chunk on a busy link
/// might never be copied completely.
const ABORT_PERIOD_MS: u64 = 20_000;
/// Probability that a round of repairs replaces all stores that are down. Otherwise the masters wait for
/// `DEAD_MS` first, which is longer than most runs.
const EARLY_REPAIR_CHANCE: f64 = 0.3;
/// Pause before a chunk that could not be repaired is considered again.
const REPAIR_RETRY_DELAY: Span = Span::from_ms(5);
/// The client that creates the files.
const MASTER_CLIENT: ClientId = ClientId(0xface);

/// State of the leading master. There is no leader before `leaderless_until`.
#[derive(Default)]
pub(super) struct Masters {
    pub state: Metadata,
    request_count: u64,
    pub leaderless_until: Time,
    /// The leader's state that is not in the log.
    pub leader: Leadership,
    corrupt: CorruptCopies,
    pub repairs: Repairs,
    pub conversions: Conversions,
    /// Earlier states, kept only if the plan includes a loss of all masters.
    pub history: StateHistory,
    /// Each election writes a Raft snapshot, and compares it with the state.
    page_files: PageFiles,
}

impl Masters {
    /// The first leader began long before the simulation.
    pub fn new() -> Masters {
        let mut leader = Leadership::default();
        leader.enter_term(1, Time(0), 0);
        Masters { leader, ..Masters::default() }
    }

    pub fn has_leader(&self, now: Time) -> bool {
        now >= self.leaderless_until
    }

    /// Leaves the masters without a leader for some time. The next leader starts without any heartbeats.
    pub fn election(&mut self, now: Time, ms: u64) {
        self.leaderless_until = self.leaderless_until.max(now + Span::from_ms(ms));
        let Masters { state, leaderless_until: away_until, leader, repairs, conversions, .. } = self;
        leader.enter_term(leader.term() + 1, *away_until, state.clock_ns());
        *repairs = Default::default();
        *conversions = Default::default();

        let Masters { state, page_files, .. } = self;
        page_files
            .write(state)
            .and_then(|_| page_files.check_contains(state))
            .expect("a Raft snapshot has the state");
    }

    /// Whether the masters consider a store alive.
    pub fn is_up(&self, id: StoreId) -> bool {
        self.state.storage().store(id).is_some_and(|s| s.session().is_some())
    }

    /// The configuration of a chunk at the masters.
    pub fn config(&self, handle: ChunkHandle) -> ChunkConfig {
        self.state.storage().config(handle).expect("the chunk is not deleted")
    }

    /// Whether the masters report the chunk as lost.
    pub fn is_lost(&self, handle: ChunkHandle) -> bool {
        self.state.storage().is_lost(handle)
    }

    /// Whether the masters have deleted the chunk.
    pub fn is_deleted(&self, handle: ChunkHandle) -> bool {
        self.state.storage().chunk(handle).is_none()
    }

    /// Adds the time for which a new primary must wait for removed replicas.
    fn with_lease_wait(&self, now: Time, mut config: ChunkConfig) -> ChunkConfig {
        let Masters { state, leader, .. } = self;
        config.wait_ms = leader.leases.removal_wait_ms(now, state, config.handle);
        config
    }
}

impl World {
    pub(super) fn apply(&mut self, command: Command) -> Reply {
        let salt = self.rng.random();
        let entry = LogCommand { log_time_ns: self.now.0, wall_ns: 0, salt, command };
        let reply = self.count_jobs(&entry.command, |world| world.masters.state.apply(&entry));
        self.masters.state.check();
        reply
    }

    pub(super) fn mutate(&mut self, mutation: Mutation) -> MasterReply {
        self.masters.request_count += 1;
        let seq = self.masters.request_count;
        let request = RequestId { client: MASTER_CLIENT, seq };
        match self.apply(Command::Mutate { request, lowest: seq, mutation }) {
            Reply::Client(reply) => reply,
            Reply::Store(_) => panic!("the masters answer a client's change like a store's request"),
        }
    }

    /// Starts or ends the drain of a server.
    pub(super) fn drain(&mut self, n: usize, on: bool) {
        let server =
            self.masters.state.storage().store(self.servers[n].id).expect("it has registered").server;
        self.trace.push(format!("{} drain {n} {on}", self.now.0));
        self.mutate(Mutation::Drain { server, on });
    }

    /// Declares a store lost, as soon as the masters have a leader and know that the store is down.
    pub(super) fn declare_lost(&mut self, n: usize) {
        let store = self.servers[n].id;
        if !self.masters.has_leader(self.now) || self.masters.is_up(store) {
            return self.queue.schedule(self.now + RETRY_INTERVAL, Event::DeclareLost { store: n });
        }
        self.trace.push(format!("{} give up {n}", self.now.0));
        assert_eq!(self.mutate(Mutation::DeclareLost { store }), MasterReply::Done);
    }

    // --- leases ----------------------------------------------------------------------------

    /// Registers a store with the masters, retrying until a leader is reachable.
    pub(super) fn register(&mut self, n: usize) {
        let id = self.servers[n].id;
        let incarnation = self.servers[n].incarnation;
        if !self.masters.has_leader(self.now) || self.servers[n].is_cut_off_from_masters(self.now) {
            return self.queue.schedule(self.now + RETRY_INTERVAL, Event::Register { store: n, incarnation });
        }
        if !self.compare_position(n) {
            return;
        }

        let known = incarnation > 1 || self.servers[n].session != SessionId(0);
        let register = self.servers.registration(n, known.then_some(id));
        let Reply::Store(StoreReply::Registered { store, session, next_chunk, .. }) =
            self.apply(Command::Register(register))
        else {
            panic!("refused");
        };
        assert_eq!(store, id);

        let Masters { state, leader, .. } = &mut self.masters;
        leader.leases.on_store_contact(state, id, session, self.now);
        if leader.suspicions.on_registered(self.now, state, id) {
            self.apply(Command::Suspect { store: id, suspected: true });
        }

        self.servers[n].session = session;
        self.servers[n].done_removals = vec![];
        self.servers[n].fences = EnforcedFences::default();
        self.step(n, Input::Registered { session, next_chunk });
        if self.plan.options.inventories {
            self.step(n, Input::BeginInventories);
        }
        self.schedule_soon(Event::SendHeartbeat { store: n, incarnation, session });
    }

    pub(super) fn on_heartbeat(
        &mut self,
        n: usize,
        session: SessionId,
        sent: Time,
        confirmed: Vec<ReplicaRemoval>,
        known: u64,
        fences: EnforcedFences,
    ) {
        let store = self.servers[n].id;
        let incarnation = self.servers[n].incarnation;
        if !self.masters.has_leader(self.now) || self.servers[n].is_cut_off_from_masters(self.now) {
            return;
        }

        self.report_position(n, session);
        let beat = StoreHeartbeat {
            store,
            session,
            capacity: 0,
            used: 0,
            confirmed,
            // Simulated stores need no address table, so they claim to have the latest.
            table: self.masters.state.storage().table_version(),
            snapshot: known,
        };
        let heartbeat = Heartbeat {
            beat,
            truncation_cursor: self.servers[n].truncation_cursor,
            access: None,
            supports_strips: true,
            fences: Some(fences),
            table: None,
        };

        if let Some(command) = heartbeat.removal_confirmation() {
            // If the lease has ended, the masters refuse both this confirmation and the renewal below.
            self.apply(command);
        }
        let Masters { state, leader, .. } = &mut self.masters;
        let Some(RenewedLease { renewal, truncation_cursor: heard, truncated, jobs, fences, .. }) =
            leader.renew_lease(state, self.now, &heartbeat)
        else {
            return self.schedule_soon(Event::LeaseExpired { store: n, incarnation, session });
        };

        self.finish_snapshots();
        self.answer_heartbeat(
            n,
            HeartbeatAnswer { session, sent, renewal, truncated, truncation_cursor: heard, jobs, fences },
        );
    }

    // --- requests of stores ----------------------------------------------------------------

    /// Delivers a store's request to the masters. The reply may be lost or late, or the request may time out.
    pub(super) fn on_store_request(&mut self, n: usize, session: SessionId, ask: MasterQuery, since: Time) {
        let incarnation = self.servers[n].incarnation;
        if self.now.since(since) > REQUEST_TIMEOUT {
            return self.step(n, ask.unanswered());
        }
        let again = Event::MasterRequest { store: n, incarnation, session, ask, since };
        if !self.masters.has_leader(self.now) || self.servers[n].is_cut_off_from_masters(self.now) {
            return self.queue.schedule(self.now + RETRY_INTERVAL, again);
        }

        let reply = match self.answer_query(self.servers[n].id, session, ask) {
            StoreReply::Config(config) => StoreReply::Config(self.masters.with_lease_wait(self.now, config)),
            reply => reply,
        };
        let input = ask.answer(reply, Span(0));
        if self.rng.random_bool(REPLY_LOSS_CHANCE) {
            return self.queue.schedule(self.now + RETRY_INTERVAL, again);
        }

        let answer = |input| Event::StoreInput { store: n, incarnation, input: Box::new(input) };
        if self.plan.options.late_answers && self.rng.random_bool(LATE_REPLY_CHANCE) {
            let late = self.now + Span(self.rng.random_range(LATE_DELAY_NS));
            return if late.since(since) > REQUEST_TIMEOUT {
                self.queue.schedule(since + REQUEST_TIMEOUT, answer(ask.unanswered()))
            } else {
                self.queue.schedule(late, answer(input))
            };
        }
        self.schedule_soon(answer(input));
    }

    /// Handles a request that has already timed out at the store, and discards the reply.
    pub(super) fn on_abandoned_request(&mut self, n: usize, session: SessionId, ask: MasterQuery) {
        if self.masters.has_leader(self.now) {
            self.answer_query(self.servers[n].id, session, ask);
        }
    }

    fn answer_query(&mut self, store: StoreId, session: SessionId, ask: MasterQuery) -> StoreReply {
        let Masters { state, leader, .. } = &mut self.masters;
        let decision = match ask.request(store, session) {
            StoreRequest::Job { store, handle, epoch, report } => {
                leader.on_job_report(self.now, state, store, handle, epoch, report)
            }
            StoreRequest::Uncode { store, handle, epoch } => leader.on_uncode(state, store, handle, epoch),
            request => state.contents().decide(&request),
        };

        match decision {
            Ok(Decision::NeedsLeader) => match ask.kind {
                QueryKind::Corrupt { epoch } | QueryKind::ReplicaMissing { epoch } => {
                    self.on_corruption(ask.handle, store, epoch)
                }
                QueryKind::StripMissing => self.on_missing_strip(ask.handle, store),
                _ => self.on_failure_report(ask, store),
            },
            decision => {
                let before =
                    self.masters.state.storage().config(ask.handle).map_or(vec![], |config| config.members);
                let reply = self.carry_out(decision);
                if let (QueryKind::Join { replica, .. }, StoreReply::Config(config)) = (ask.kind, &reply)
                    && config.members.contains(&replica)
                {
                    self.damages.check_new_replica(&self.servers, ask.handle, replica);
                    self.stats.unfinished_copies +=
                        u64::from(self.puts.is_declared_but_unfinished(&self.masters, ask.handle));
                    self.count_disk_move(&before, config, replica);
                }
                reply
            }
        }
    }

    /// Checks and counts moves between two disks of a server: the new replica must replace the old one at
    /// once, unless that is the primary.
    fn count_disk_move(&mut self, before: &[StoreId], after: &ChunkConfig, joined: StoreId) {
        let is_beside = |other: &StoreId| {
            *other != joined && self.servers.server_of(*other) == self.servers.server_of(joined)
        };
        if self.plan.options.second_disks > 0 {
            assert!(
                !after.members.iter().any(|other| is_beside(other) && *other != after.primary),
                "{after:?} has two replicas on the server of {joined}"
            );
            self.stats.intra_server_moves += u64::from(before.iter().any(is_beside));
        }
    }

    pub(super) fn carry_out(&mut self, decision: Answer<Decision>) -> StoreReply {
        match decision {
            Ok(Decision::Answer(reply)) => reply,
            Ok(Decision::Propose(command)) => self.apply_for_store(command),
            Ok(Decision::NeedsLeader) => unreachable!("the leader has decided it"),
            Err(refusal) => StoreReply::Refused { refusal, leader: None },
        }
    }

    /// Handles a client's report that a primary does not answer, and returns the new configuration.
    pub(super) fn report_silent_primary(&mut self, handle: ChunkHandle) -> ChunkConfig {
        let config = self.masters.config(handle);
        let Masters { state, leader, .. } = &mut self.masters;
        let decision = leader.on_silent_primary(self.now, state, handle, config.epoch);
        if decision.as_ref().is_err_and(|refusal| refusal.code == Code::Frozen) {
            // A leader of an earlier build proposes this, and the saved plans depend on the salt that it draws.
            let remove = vec![config.primary];
            let removal = Command::Reconfigure { handle, epoch: config.epoch, remove, primary: None };
            let reply = self.apply_for_store(removal);
            assert!(matches!(reply, StoreReply::Refused { .. }), "the leader has refused {reply:?}");
        }
        match self.carry_out(decision) {
            StoreReply::Config(changed) => changed,
            _ => config,
        }
    }

    /// Handles a store's report of a missing strip. The report can be stale: the strip may have moved, or the
    /// store may have received it since.
    fn on_missing_strip(&mut self, strip: ChunkHandle, store: StoreId) -> StoreReply {
        let Masters { state, leader, .. } = &mut self.masters;
        let report = CorruptionReport { store, handle: strip, epoch: Epoch(0), is_self_reported: true };
        let decision = leader.on_corruption(self.now, state, report, &Default::default());
        let is_used = matches!(decision, Ok(Decision::Propose(_)));
        let node = self.servers[store_index(store)].node.as_ref();
        let lacks_it = node.is_some_and(|node| node.blocks_of(strip).is_empty());
        assert!(
            !(is_used && lacks_it) || self.plan.options.positions_unreported,
            "{store} lacks {strip}, although it has reported it"
        );
        self.carry_out(decision)
    }

    fn on_corruption(&mut self, handle: ChunkHandle, store: StoreId, epoch: Epoch) -> StoreReply {
        let may_lack_data = self.plan.options.has_damage() || self.plan.options.positions_unreported;
        assert!(may_lack_data, "{store} reports corrupt data of {handle}, although there is none");
        self.damages.on_reported(handle, store);
        let Masters { state, leader, corrupt, .. } = &mut self.masters;
        corrupt.on_report(self.now, handle, store);
        let corrupt = corrupt.reporting_stores(self.now, handle);
        let report = CorruptionReport { store, handle, epoch, is_self_reported: true };
        let decision = leader.on_corruption(self.now, state, report, &corrupt);
        match self.carry_out(decision) {
            // The chunk is being moved away from the store, which keeps its replica until that is done.
            StoreReply::Done => {
                StoreReply::Refused { refusal: Refusal::new(Code::Busy, handle), leader: None }
            }
            reply => reply,
        }
    }

    fn on_failure_report(&mut self, query: MasterQuery, reporter: StoreId) -> StoreReply {
        let (epoch, suspect, what) = match query.kind {
            QueryKind::Silent { epoch, suspect } => (epoch, suspect, FailureKind::Silent),
            QueryKind::Slow { epoch, suspect } => (epoch, suspect, FailureKind::Slow),
            other => unreachable!("{other:?} is decided by the state"),
        };
        let report =
            ReplicaReport { reporter, handle: query.handle, epoch, suspects: vec![suspect], failure: what };
        let Masters { state, leader, .. } = &mut self.masters;
        let Judgement { new_suspects: suspect, decision } = leader.judge(self.now, state, &report);
        for store in suspect {
            self.apply(Command::Suspect { store, suspected: true });
        }
        self.carry_out(decision)
    }

    fn apply_for_store(&mut self, command: Command) -> StoreReply {
        match self.apply(command) {
            Reply::Store(reply) => reply,
            Reply::Client(_) => panic!("the masters answer a store's request like a client's change"),
        }
    }

    // --- background tasks ------------------------------------------------------------------

    /// The leader's background tasks.
    pub(super) fn leader_tick(&mut self) {
        let next = self.now + Span::from_ms(self.rng.random_range(5..40));
        self.queue.schedule(next, Event::LeaderTick);
        if !self.masters.has_leader(self.now) {
            return;
        }

        self.back_up_metadata();
        let Masters { state, leader, .. } = &mut self.masters;
        for (store, session) in leader.leases.expired(self.now, state) {
            self.trace.push(format!("{} lapse {store}", self.now.0));
            self.apply(Command::StoreDown { store, session });
        }
        let Masters { state, leader, .. } = &mut self.masters;
        for store in leader.suspicions.stores_to_clear(self.now, state) {
            self.apply(Command::Suspect { store, suspected: false });
        }

        self.confirm_fences();
        if self.plan.options.deletions > 0 {
            self.expire_unused();
        }
        if self.plan.options.uses_erasure_coding() {
            self.run_conversions();
        }

        self.repair();
        self.disturb_repairs();
        if self.plan.options.client_cuts > 0 {
            self.report_falsely();
        }
    }

    /// One round of repairs, as the leader decides.
    fn repair(&mut self) {
        let is_dead_at_once = self.rng.random_bool(EARLY_REPAIR_CHANCE);
        let Masters { state, repairs, .. } = &mut self.masters;
        repairs.times = RepairTimes {
            dead_after: if is_dead_at_once { Span(0) } else { Span::from_ms(DEAD_MS) },
            strips_dead_after: if is_dead_at_once {
                Span(0)
            } else {
                RepairTimes::default().strips_dead_after
            },
            search_every: Span(0),
            retry_delay: REPAIR_RETRY_DELAY,
            retry_when_busy: REPAIR_RETRY_DELAY,
            ..RepairTimes::default()
        };

        repairs.begin_round(self.now, self.now.0, state);
        repairs.list(self.now, state);
        let late = repairs.end_late_attempts(self.now, state);
        late.into_iter().for_each(|command| _ = self.apply(command));

        loop {
            let salt = self.rng.random();
            let Masters { state, repairs, .. } = &mut self.masters;
            match repairs.next(self.now, state, salt) {
                NextRepair::RoundOver => return,
                NextRepair::Skip => {}
                NextRepair::Propose(chunk, command) => {
                    self.trace.push(format!("{} repair {command:?}", self.now.0));
                    let is_attempt = matches!(command, Command::Copy { .. });
                    let reply = self.apply(command);
                    self.stats.repairs += u64::from(is_attempt && reply == Reply::Store(StoreReply::Done));
                    self.masters.repairs.on_reply(self.now, chunk, &reply);
                }
            }
        }
    }

    /// Occasionally aborts a copy or move, or starts a move, at random.
    fn disturb_repairs(&mut self) {
        let goes_on = self.elapsed_ms() < self.plan.options.span_ms + ABORT_PERIOD_MS;
        for (handle, repair) in self.masters.state.storage().repairs().collect::<Vec<_>>() {
            if self.rng.random_bool(ABORT_CHANCE) && goes_on {
                self.apply(Command::EndRepair { handle, attempt: repair.attempt });
            }
        }
        for (handle, _) in self.masters.state.storage().moving_chunks().collect::<Vec<_>>() {
            if self.masters.state.storage().repair(handle).is_none() && self.rng.random_bool(ABORT_CHANCE) {
                self.apply(Command::EndMove { handle });
            }
        }

        if self.faults_left == 0 {
            return;
        }
        let forks: Vec<ChunkHandle> = self.masters.state.history().forks().collect();
        let others = [forks, self.clones.chunks(), self.puts.chunks()].concat();
        for handle in self.handles.clone().into_iter().chain(others) {
            let is_healthy = !self.masters.is_deleted(handle)
                && !self.masters.is_lost(handle)
                && !self.masters.state.storage().needs_repair(handle);
            let chance = if self.puts.is_declared_but_unfinished(&self.masters, handle) {
                UNFINISHED_MOVE_CHANCE
            } else {
                MOVE_CHANCE
            };
            if is_healthy && self.rng.random_bool(chance) {
                let config = self.masters.config(handle);
                if config.members.len() < self.servers.len() {
                    let from = config.members[self.rng.random_range(0..config.members.len())];
                    self.trace.push(format!("{} move {handle} off {from}", self.now.0));
                    self.apply(Command::Move { handle, epoch: config.epoch, from });
                }
            }
        }
    }
}
