//! A cluster for the stories: the masters' state, and its leader since time 0.

use common::wire::ChunkConfig;
use common::wire::chunk_master::{Register, StoreHeartbeat, StoreReply, TruncationCursor};
use common::wire::client_master::{MasterReply, Mutation, Owner};
use common::{ClientId, RequestId, SessionId, Span, StoreId, Time};
use master_core::leader::{Heartbeat, Leadership, RenewedLease};
use master_core::{Command, LogCommand, Metadata, RULES, Reply};

/// A time in milliseconds since the first leader began.
pub const fn ms(ms: u64) -> Time {
    Time(Span::from_ms(ms).0)
}

pub struct Cluster {
    pub state: Metadata,
    pub leader: Leadership,
    /// The number of changes by clients.
    seq: u64,
}

impl Cluster {
    /// Stores 1 to `stores`, each on a server and in a rack of its own.
    pub fn new(stores: u32) -> Cluster {
        Cluster::at_rules(RULES, stores)
    }

    /// Such a cluster with this state machine version, for tests of old behaviour.
    pub fn at_rules(number: u16, stores: u32) -> Cluster {
        let mut cluster = Cluster { state: Metadata::new(), leader: Leadership::default(), seq: 0 };
        cluster.leader.enter_term(1, ms(0), 0);
        cluster.apply(Command::Rules { number });
        (1..=stores).for_each(|n| _ = cluster.register(StoreId(n), 1));
        cluster
    }

    pub fn apply(&mut self, command: Command) -> Reply {
        let stamp_ns = self.state.clock_ns() + 1000;
        self.state.apply(&LogCommand { log_time_ns: stamp_ns, wall_ns: 5, salt: stamp_ns, command })
    }

    pub fn mutate(&mut self, mutation: Mutation) -> MasterReply {
        self.seq += 1;
        let request = RequestId { client: ClientId(1), seq: self.seq };
        match self.apply(Command::Mutate { request, lowest: self.seq, mutation }) {
            Reply::Client(reply) => reply,
            Reply::Store(reply) => panic!("a client gets {reply:?}"),
        }
    }

    /// A store registers for the `incarnation`th time. Its leader has not heard of that yet.
    pub fn register(&mut self, store: StoreId, incarnation: u64) -> SessionId {
        self.register_on(store.0, store, incarnation)
    }

    /// As `register`, for a disk of the server with this number.
    pub fn register_on(&mut self, server: u32, store: StoreId, incarnation: u64) -> SessionId {
        let n = u128::from(server);
        let register = Register {
            store: (incarnation > 1).then_some(store),
            uuid: store.0.into(),
            server_uuid: n,
            incarnation,
            boot_id: 1,
            dev_ino: (1, u64::from(store.0)),
            rack: format!("r{n}"),
            addr: ([127, 0, 0, 1], 1000 + store.0 as u16).into(),
            capacity: 1 << 40,
            used: 0,
        };
        match self.apply(Command::Register(register)) {
            Reply::Store(StoreReply::Registered { store: id, session, .. }) if id == store => session,
            other => panic!("{store} gets {other:?}"),
        }
    }

    pub fn session(&self, store: StoreId) -> SessionId {
        self.state.storage().store(store).and_then(|s| s.session()).expect("it has a lease")
    }

    /// These stores are heard of.
    pub fn heard(&mut self, at: Time, stores: &[u32]) {
        for store in stores.iter().copied().map(StoreId) {
            let session = self.session(store);
            assert!(self.leader.leases.on_store_contact(&self.state, store, session, at));
        }
    }

    /// A store's heartbeat is answered. It knows of this snapshot.
    pub fn renew(
        &mut self,
        at: Time,
        store: StoreId,
        session: SessionId,
        snapshot: u64,
    ) -> Option<RenewedLease> {
        let beat = StoreHeartbeat {
            store,
            session,
            capacity: 1 << 40,
            used: 0,
            confirmed: vec![],
            table: 0,
            snapshot,
        };
        let heartbeat = Heartbeat {
            beat,
            truncation_cursor: TruncationCursor::default(),
            access: None,
            supports_strips: true,
            fences: None,
            table: None,
        };
        self.leader.renew_lease(&self.state, at, &heartbeat)
    }

    pub fn down(&mut self, store: StoreId) {
        let session = self.session(store);
        self.apply(Command::StoreDown { store, session });
    }

    /// Creates a file with a chunk on three stores.
    pub fn chunk(&mut self, path: &str) -> ChunkConfig {
        let create = Mutation::Create {
            path: path.into(),
            mode: 0o644,
            owner: Owner::default(),
            exclusive: true,
            parents: false,
            chunk: true,
            near: String::new(),
        };
        match self.mutate(create) {
            MasterReply::AttrAndChunk { chunk: Some(chunk), .. } => chunk.config,
            other => panic!("{path}: {other:?}"),
        }
    }

    /// Removes a replica from its chunk.
    pub fn remove(&mut self, config: &ChunkConfig, store: StoreId) -> ChunkConfig {
        let ChunkConfig { handle, epoch, .. } = *config;
        match self.apply(Command::Reconfigure { handle, epoch, remove: vec![store], primary: None }) {
            Reply::Store(StoreReply::Config(config)) => config,
            other => panic!("{handle}: {other:?}"),
        }
    }
}
