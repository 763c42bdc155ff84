//! The real state machine and the real decisions of a leader that never changes. Each command is checked for
//! harm to a healthy store.

use crate::world::{create, register};
use crate::write_behind::scheduler::Scheduler;
use chunkserver_core::io::{MasterQuery, QueryKind};
use common::wire::ChunkConfig;
use common::wire::chunk_master::StoreReply;
use common::wire::client_master::MasterReply;
use common::{ChunkHandle, ClientId, RequestId, SessionId, Span, StoreId, Time};
use master_core::leader::{
    Heartbeat, Judgement, Leadership, NextRepair, PrimaryFailure, PrimaryReport, RenewedLease, Repairs,
    ReplicaReport, Reporter,
};
use master_core::{Answer, Command, Decision, FailureKind, LogCommand, Metadata, Reply};
use std::rc::Rc;

pub struct Masters {
    scheduler: Rc<Scheduler>,
    state: Metadata,
    leader: Leadership,
    repairs: Repairs,
    repair_attempts: u64,
    files: u64,
    failed_store: Option<StoreId>,
}

impl Masters {
    pub fn new(scheduler: Rc<Scheduler>) -> Masters {
        let mut masters = Masters {
            scheduler,
            state: Metadata::default(),
            leader: Leadership::default(),
            repairs: Repairs::default(),
            repair_attempts: 0,
            files: 0,
            failed_store: None,
        };
        masters.leader.enter_term(1, Time(0), 0);
        masters.apply(Command::Rules { number: master_core::RULES });
        masters
    }

    /// Exempts a store from the checks. The leader does not learn of its failure by that.
    pub fn excuse(&mut self, store: StoreId) {
        self.failed_store = Some(store);
    }

    pub fn repair_attempts(&self) -> u64 {
        self.repair_attempts
    }

    pub fn table_version(&self) -> u64 {
        self.state.storage().table_version()
    }

    pub fn is_suspected(&self, store: StoreId) -> bool {
        self.state.storage().store(store).is_some_and(|store| store.suspected)
    }

    pub fn config(&self, handle: ChunkHandle) -> ChunkConfig {
        self.state.storage().config(handle).expect("no chunk is deleted")
    }

    pub fn apply(&mut self, command: Command) -> Reply {
        if let Command::StoreDown { store, .. } | Command::Suspect { store, suspected: true } = command {
            assert!(Some(store) == self.failed_store, "a healthy store is given up: {command:?}");
        }
        let salt = self.scheduler.random(0..u64::MAX);
        self.state.apply(&LogCommand { log_time_ns: self.scheduler.now().0, wall_ns: 0, salt, command })
    }

    fn apply_to_chunk(&mut self, handle: ChunkHandle, command: Command) -> Reply {
        let before = self.config(handle).members;
        let reply = self.apply(command);
        let after = self.config(handle).members;
        for store in before.into_iter().filter(|store| Some(*store) != self.failed_store) {
            assert!(after.contains(&store), "{handle} has lost its replica on the healthy {store}");
        }
        reply
    }

    fn carry_out(&mut self, handle: ChunkHandle, decision: Answer<Decision>) -> StoreReply {
        match decision {
            Ok(Decision::Answer(reply)) => reply,
            Ok(Decision::Propose(command)) => match self.apply_to_chunk(handle, command) {
                Reply::Store(reply) => reply,
                Reply::Client(reply) => panic!("a store gets the answer {reply:?}"),
            },
            Ok(Decision::NeedsLeader) => panic!("a store reports damage to {handle}, although there is none"),
            Err(refusal) => StoreReply::Refused { refusal, leader: None },
        }
    }

    /// Creates a file with one chunk.
    pub fn create_file(&mut self) -> ChunkConfig {
        self.files += 1;
        let request = RequestId { client: ClientId(u128::MAX), seq: self.files };
        let mutation = create(format!("/f{}", self.files), true);
        match self.apply(Command::Mutate { request, lowest: request.seq, mutation }) {
            Reply::Client(MasterReply::AttrAndChunk { chunk: Some(chunk), .. }) => chunk.config,
            other => panic!("no file is created: {other:?}"),
        }
    }

    /// Returns the lease of a new store, and the handle of the next chunk.
    pub fn register(&mut self, id: StoreId) -> (SessionId, ChunkHandle) {
        let reply = self.apply(Command::Register(register(id.0 as usize, None, 1)));
        let Reply::Store(StoreReply::Registered { store, session, next_chunk, .. }) = reply else {
            panic!("{id} is refused: {reply:?}")
        };
        assert_eq!(store, id);
        self.leader.leases.on_store_contact(&self.state, id, session, self.scheduler.now());
        (session, next_chunk)
    }

    pub fn on_heartbeat(&mut self, heartbeat: &Heartbeat) -> Option<RenewedLease> {
        if let Some(command) = heartbeat.removal_confirmation() {
            self.apply(command);
        }
        self.leader.renew_lease(&self.state, self.scheduler.now(), heartbeat)
    }

    /// Whether a store with a late disk is to take itself out of service.
    pub fn on_late_disk(&mut self, store: StoreId, session: SessionId, late: Span) -> bool {
        let now = self.scheduler.now();
        self.leader.suspicions.on_slow_disk(now, &self.state, store, session, late).unwrap_or(false)
    }

    pub fn on_silent_primary(&mut self, known: &ChunkConfig) {
        let report = PrimaryReport {
            reporter: Reporter { principal: None, host: "clients".into() },
            handle: known.handle,
            epoch: known.epoch,
            failure: PrimaryFailure::Silent { may_write: true },
        };
        let decision = self.leader.on_primary_report(self.scheduler.now(), &self.state, &report);
        self.carry_out(known.handle, decision);
    }

    pub fn on_query(&mut self, reporter: StoreId, session: SessionId, query: MasterQuery) -> StoreReply {
        let handle = query.handle;
        let report = |epoch, suspect, failure| ReplicaReport {
            reporter,
            handle,
            epoch,
            suspects: vec![suspect],
            failure,
        };
        let decision = match (self.state.contents().decide(&query.request(reporter, session)), query.kind) {
            (Ok(Decision::NeedsLeader), QueryKind::Silent { epoch, suspect }) => {
                self.judge(&report(epoch, suspect, FailureKind::Silent))
            }
            (Ok(Decision::NeedsLeader), QueryKind::Slow { epoch, suspect }) => {
                self.judge(&report(epoch, suspect, FailureKind::Slow))
            }
            (decision, _) => decision,
        };
        let mut reply = self.carry_out(handle, decision);
        if let StoreReply::Config(config) = &mut reply {
            config.wait_ms = self.leader.leases.removal_wait_ms(self.scheduler.now(), &self.state, handle);
        }
        reply
    }

    fn judge(&mut self, report: &ReplicaReport) -> Answer<Decision> {
        let Judgement { new_suspects, decision } =
            self.leader.judge(self.scheduler.now(), &self.state, report);
        for store in new_suspects {
            self.apply(Command::Suspect { store, suspected: true });
        }
        decision
    }

    /// Ends the leases that have expired, and makes one round of repairs.
    pub fn run_background_tasks(&mut self) {
        let now = self.scheduler.now();
        for (store, session) in self.leader.leases.expired(now, &self.state) {
            self.apply(Command::StoreDown { store, session });
        }
        if self.failed_store.is_none() {
            return;
        }

        self.repairs.begin_round(now, now.0, &self.state);
        self.repairs.list(now, &self.state);
        for command in self.repairs.end_late_attempts(now, &self.state) {
            self.apply(command);
        }
        loop {
            match self.repairs.next(now, &self.state, self.scheduler.random(0..u64::MAX)) {
                NextRepair::RoundOver => return,
                NextRepair::Skip => {}
                NextRepair::Propose(chunk, command) => {
                    self.repair_attempts += u64::from(matches!(command, Command::Copy { .. }));
                    let reply = self.apply(command);
                    self.repairs.on_reply(now, chunk, &reply);
                }
            }
        }
    }
}
