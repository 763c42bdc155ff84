//! A metadata state machine to which a test applies commands.

use crate::rules::Recorder;
use common::wire::chunk_master::Register;
use common::wire::client_master::{
    ChangedFiles, MasterReply, MasterRequest, Mutation, Owner, SnapshotInfo, TrashEntry,
};
use common::*;
use master_core::planner::{KnownStores, Plan, Planner, StoreView, Traffic};
use master_core::{Answer, Command, LogCommand, Metadata, Page, RULES, Reply};
use std::collections::BTreeSet;

/// The state, and the log that led to it.
pub struct Driver {
    pub state: Metadata,
    pub log: Vec<LogCommand>,
    /// Is added to the time of each entry, in nanoseconds.
    pub ahead_ns: u64,
    /// The wall clock of the next entries, in nanoseconds since 1970.
    pub wall_ns: i64,
    seq: u64,
    /// The last request of `mutate_for` that was answered by the log.
    limited_seq: u64,
    salt: u64,
    recorder: Recorder,
}

impl Driver {
    /// An empty cluster with the latest state machine version.
    pub fn new() -> Driver {
        Driver::at_rules(RULES)
    }

    /// An empty cluster with this state machine version, for tests of old behaviour and of upgrades.
    pub fn at_rules(number: u16) -> Driver {
        let mut driver = Driver {
            state: Metadata::new(),
            log: vec![],
            ahead_ns: 0,
            wall_ns: 5,
            seq: 0,
            limited_seq: 0,
            salt: 1,
            recorder: Recorder::new(),
        };
        driver.apply(Command::Rules { number });
        // The random numbers of a test begin with its own first entry.
        Driver { salt: 1, ..driver }
    }

    pub fn apply(&mut self, command: Command) -> Reply {
        self.salt = self.salt.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let stamp_ns = self.log.len() as u64 * 1000 + self.ahead_ns;
        let entry = LogCommand { log_time_ns: stamp_ns, wall_ns: self.wall_ns, salt: self.salt, command };
        self.recorder.add(&entry);
        self.log.push(entry.clone());
        self.state.apply(&entry)
    }

    pub fn mutate(&mut self, mutation: Mutation) -> MasterReply {
        self.seq += 1;
        let request = RequestId { client: ClientId(1), seq: self.seq };
        match self.apply(Command::Mutate { request, lowest: self.seq, mutation }) {
            Reply::Client(reply) => reply,
            Reply::Store(_) => unreachable!(),
        }
    }

    /// A change by a client that is limited to a directory.
    pub fn mutate_for(&mut self, client: ClientNumber, mutation: Mutation) -> MasterReply {
        let request = |seq| RequestId { client: ClientId(2), seq };
        if !self.state.journal().is_answered(request(self.limited_seq)) {
            // The masters have forgotten it, so it begins again.
            self.limited_seq = 0;
        }
        let seq = self.limited_seq + 1;
        let command = Command::MutateFor { client, request: request(seq), lowest: seq, mutation };
        let Reply::Client(reply) = self.apply(command) else { unreachable!() };
        if self.state.journal().is_answered(request(seq)) {
            self.limited_seq = seq;
        }
        reply
    }

    /// The state after encoding and decoding.
    pub fn reread(&self) -> Metadata {
        let read = Metadata::decode(image(&self.state).iter().map(|part| &part[..])).expect("it decodes");
        read.check();
        assert!(image(&reload_from_pages(&self.state)) == image(&read), "pages give another state");
        read
    }

    /// The planner's view of the stores, of which those that are down count as dead.
    pub fn store_view(&self) -> StoreView {
        let stores = || self.state.storage().all_stores();
        let dead: BTreeSet<StoreId> =
            stores().filter(|(_, store)| store.session().is_none()).map(|(id, _)| id).collect();
        let strip_capable = stores().map(|(id, _)| id).collect();
        let known = KnownStores {
            long_dead: dead.clone(),
            dead,
            strip_capable,
            now_wall_ns: self.wall_ns,
            ..KnownStores::default()
        };
        StoreView::new(&self.state, &known, &Traffic::of(&self.state))
    }

    pub fn plan(&self, handle: ChunkHandle) -> Plan {
        Planner::new(&self.state, &self.store_view()).plan(handle, 0)
    }

    /// The entry for the planner's next step.
    pub fn planned(&self, handle: ChunkHandle) -> Command {
        match self.plan(handle) {
            Plan::Step(flaw, step) => {
                step.command(&self.state, handle, flaw).expect("the masters would accept it")
            }
            other => panic!("{handle} has no step: {other:?}"),
        }
    }

    pub fn servers(&mut self, racks: &[&str], used: impl Fn(usize) -> u64) {
        for (n, rack) in racks.iter().enumerate() {
            self.apply(Command::Register(register(n, rack, used(n))));
        }
    }
}

/// The encoded parts of a state.
pub fn image(state: &Metadata) -> Vec<Vec<u8>> {
    let mut parts = vec![];
    let Ok::<_, !>(()) = state.encode(|part| {
        parts.push(part);
        Ok(())
    });
    parts
}

/// The state with which a master would start from a Raft snapshot in pages.
pub fn reload_from_pages(state: &Metadata) -> Metadata {
    let mut unpaged = vec![];
    let Ok::<_, !>(()) = state.encode_unpaged(|part| {
        unpaged.push(part);
        Ok(())
    });
    let pages = state.pages().map(|page| Page::decode(&page.encode()).expect("a page decodes"));
    Metadata::load(pages, unpaged.iter()).expect("it loads")
}

pub const CAPACITY: u64 = 1 << 40;

pub fn register(n: usize, rack: &str, used: u64) -> Register {
    Register {
        store: None,
        uuid: n as u128 + 1,
        server_uuid: n as u128 + 1,
        incarnation: 1,
        boot_id: 1,
        dev_ino: (1, n as u64),
        rack: rack.into(),
        addr: ([127, 0, 0, 1], 1000 + n as u16).into(),
        capacity: CAPACITY,
        used,
    }
}

pub fn create(path: &str, chunk: bool) -> Mutation {
    Mutation::Create {
        path: path.into(),
        mode: 0o644,
        owner: Owner::default(),
        exclusive: true,
        parents: true,
        chunk,
        near: String::new(),
    }
}

pub fn code(reply: &MasterReply) -> Option<Code> {
    match reply {
        MasterReply::Refused { code, .. } => Some(*code),
        _ => None,
    }
}

/// An entry of the trash: the log time of the deletion, and the inode.
type TrashKey = (u64, FileId);

/// The queries that tests often ask, as a client without limits.
pub trait Queries {
    fn ask(&self, request: MasterRequest) -> Answer<MasterReply>;

    fn list_trash(&self, after: TrashKey, limit: u32) -> Vec<TrashEntry> {
        let Ok(MasterReply::Trash(page)) = self.ask(MasterRequest::Trash { after, limit }) else { panic!() };
        page
    }

    fn list_snapshots(&self, after: u64, limit: u32) -> Vec<SnapshotInfo> {
        let Ok(MasterReply::Snapshots(page)) = self.ask(MasterRequest::Snapshots { after, limit }) else {
            panic!()
        };
        page
    }

    fn changed_by_others(&self, client: ClientId, since_ns: u64) -> ChangedFiles {
        let asked = self.ask(MasterRequest::ChangedByOthers { client, since_ns });
        let Ok(MasterReply::ChangedByOthers(changed)) = asked else { panic!() };
        changed
    }

    fn list_locks(&self, limit: u32) -> MasterReply {
        self.ask(MasterRequest::Locks { after: None, limit }).expect("it is never refused")
    }

    fn lookup_with_chunk(&self, path: &[u8]) -> Answer<MasterReply> {
        self.ask(MasterRequest::Lookup { path: path.into() })
    }
}

impl Queries for Metadata {
    fn ask(&self, request: MasterRequest) -> Answer<MasterReply> {
        self.answer(None, request)
    }
}
