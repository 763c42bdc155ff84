//! Measures what many stores cost the leading master. It runs the state machine and the leader's decisions
//! in one thread, without Raft and without a network.

use anyhow::{Context, bail};
use common::limits::{CHUNK_BYTES_MAX, COPIES_TO_STORE_MAX, HEARTBEAT_COPYING_MS};
use common::wire::chunk_master::store_table::TableCursor;
use common::wire::chunk_master::{Register, RenewalExtras, StoreHeartbeat, StoreReply};
use common::wire::client_master::{MasterReply, Mutation, Owner};
use common::wire::{self, ChunkConfig, Late};
use common::{ClientId, RequestId, Span, StoreId, Time};
use master_core::leader::{Heartbeat, Leadership, NextRepair, RenewedLease, Repairs};
use master_core::{Command, LogCommand, Metadata, RULES, Reply};
use serde_json::json;
use std::time::Instant;

const STORES_PER_SERVER: u32 = 12;
/// Servers are dealt out to this many racks.
const RACKS: u32 = 17;
/// Enough chunks that each store reaches its scatter width, as in a cluster that has run for a while.
const CHUNKS_PER_STORE: u32 = 40;
/// The copies that each store makes at a time: as many as the leader begins on average.
const COPIES_PER_STORE: u32 = COPIES_TO_STORE_MAX as u32 / 2;

/// A leading master and what its stores know.
struct Cell {
    state: Metadata,
    leader: Leadership,
    entries: u64,
    /// How much each store has of the store table, by its id less one.
    cursors: Vec<TableCursor>,
}

impl Cell {
    fn new(stores: u32) -> anyhow::Result<Cell> {
        let mut cell =
            Cell { state: Metadata::new(), leader: Leadership::default(), entries: 0, cursors: vec![] };
        cell.leader.enter_term(1, Time(0), 0);
        cell.apply(Command::Rules { number: RULES });
        (1..=stores).try_for_each(|n| cell.register(StoreId(n)))?;
        cell.cursors = vec![
            TableCursor { version: cell.state.storage().table_version(), next_page: None };
            stores as usize
        ];
        Ok(cell)
    }

    fn apply(&mut self, command: Command) -> Reply {
        self.entries += 1;
        let log_time_ns = self.entries * 20_000;
        let salt = self.entries.wrapping_mul(0x2545_f491_4f6c_dd1d);
        self.state.apply(&LogCommand { log_time_ns, wall_ns: log_time_ns as i64, salt, command })
    }

    fn stores(&self) -> impl Iterator<Item = StoreId> + use<> {
        (1..=self.cursors.len() as u32).map(StoreId)
    }

    fn register(&mut self, store: StoreId) -> anyhow::Result<()> {
        let server = (store.0 - 1) / STORES_PER_SERVER;
        let disk = (store.0 - 1) % STORES_PER_SERVER;
        let reply = self.apply(Command::Register(Register {
            store: None,
            uuid: store.0.into(),
            server_uuid: server.into(),
            incarnation: self.entries,
            boot_id: 1,
            dev_ino: (1, disk.into()),
            rack: format!("rack-{:02}", server % RACKS),
            addr: ([127, 0, (server >> 8) as u8, server as u8], 7200 + disk as u16).into(),
            capacity: 16 << 40,
            used: 8 << 40,
        }));
        match reply {
            Reply::Store(StoreReply::Registered { .. }) => Ok(()),
            other => bail!("{store} could not register: {other:?}"),
        }
    }

    fn end_lease(&mut self, store: StoreId) -> anyhow::Result<()> {
        let session = self.state.storage().stores().session_of(store).context("the store has no lease")?;
        self.apply(Command::StoreDown { store, session });
        Ok(())
    }

    /// Creates a file with a chunk.
    fn create(&mut self) -> anyhow::Result<ChunkConfig> {
        let path = format!("/file-{:09}", self.entries).into();
        let owner = Owner::default();
        let exclusive = true;
        let parents = false;
        let chunk = true;
        let near = String::new();
        let mutation = Mutation::Create { path, mode: 0o644, owner, exclusive, parents, chunk, near };
        // Each request creates one chunk, so the handles can number the requests.
        let request = RequestId { client: ClientId(1), seq: self.state.storage().next_chunk().0 };
        match self.apply(Command::Mutate { request, lowest: request.seq, mutation }) {
            Reply::Client(MasterReply::AttrAndChunk { chunk: Some(chunk), .. }) => Ok(chunk.config),
            other => bail!("no chunk was created: {other:?}"),
        }
    }

    /// Answers the heartbeats of each store with a lease until its table is current. Returns the bytes of the
    /// answers.
    fn renew_all(&mut self) -> u64 {
        let mut bytes = 0;
        for store in self.stores() {
            let Some(session) = self.state.storage().stores().session_of(store) else { continue };
            let cursor = &mut self.cursors[store.0 as usize - 1];
            let mut has_more = true;
            while has_more {
                let capacity = 16 << 40;
                let used = 8 << 40;
                let confirmed = vec![];
                let heartbeat = Heartbeat {
                    beat: StoreHeartbeat { store, session, capacity, used, confirmed, table: 0, snapshot: 0 },
                    truncation_cursor: Default::default(),
                    access: None,
                    supports_strips: true,
                    fences: Some(Default::default()),
                    table: Some(*cursor),
                };
                let RenewedLease { renewal, truncation_cursor: heard, truncated, jobs, fences, table } = self
                    .leader
                    .renew_lease(&self.state, Time(0), &heartbeat)
                    .expect("the store has this lease");
                *cursor = table.as_ref().map_or(*cursor, |update| update.cursor);
                has_more = table.as_ref().is_some_and(|update| update.has_more);
                let late = Late(RenewalExtras { jobs, fences_and_table: Late((fences, Late(table))) });
                bytes +=
                    wire::encode(&StoreReply::RenewedSince { renewal, heard, truncated, late }).len() as u64;
            }
        }
        bytes
    }

    /// The bytes of the answers to all stores after one has lost its lease, and after it has a new one.
    fn bytes_after_restart(&mut self) -> anyhow::Result<u64> {
        self.end_lease(StoreId(1))?;
        let bytes = self.renew_all();
        self.register(StoreId(1))?;
        self.cursors[0] = TableCursor::default();
        Ok(bytes + self.renew_all())
    }

    /// Lets each store copy some of these chunks.
    fn begin_copies(&mut self, chunks: &[ChunkConfig]) {
        let mut chunks = chunks.iter();
        for target in self.stores().flat_map(|store| (0..COPIES_PER_STORE).map(move |_| store)) {
            // The masters refuse a target on the server of another replica.
            chunks.find(|&&ChunkConfig { handle, epoch, ref members, .. }| {
                self.apply(Command::Seal { handle, epoch, length: CHUNK_BYTES_MAX });
                let replaces = members.last().copied();
                self.apply(Command::Copy { handle, epoch, target, replaces })
                    == Reply::Store(StoreReply::Done)
            });
        }
    }

    /// The steps that the planner proposes per second after a server has died.
    fn repair_steps_per_s(&mut self) -> anyhow::Result<f64> {
        (1..=STORES_PER_SERVER).try_for_each(|n| self.end_lease(StoreId(n)))?;
        let mut repairs = Repairs::default();
        let mut steps = 0;
        repairs.begin_round(Time(0), self.state.clock_ns(), &self.state);
        let mut now = Time(0) + repairs.times.dead_after;
        let began = Instant::now();
        for _ in 0..8 {
            now = now + Span::from_ms(50);
            repairs.begin_round(now, self.state.clock_ns(), &self.state);
            repairs.list(now, &self.state);
            repairs
                .end_late_attempts(now, &self.state)
                .into_iter()
                .for_each(|command| _ = self.apply(command));
            loop {
                match repairs.next(now, &self.state, self.entries) {
                    NextRepair::RoundOver => break,
                    NextRepair::Skip => {}
                    NextRepair::Propose(chunk, command) => {
                        let reply = self.apply(command);
                        repairs.on_reply(now, chunk, &reply);
                        steps += 1;
                    }
                }
            }
        }
        Ok(f64::from(steps) / began.elapsed().as_secs_f64())
    }
}

/// Measures with this many stores. It needs no cluster.
pub fn stores(stores: u32, json: bool) -> anyhow::Result<()> {
    anyhow::ensure!(stores >= 5 * STORES_PER_SERVER, "this benchmark needs at least 60 stores");
    let mut cell = Cell::new(stores)?;
    let began = Instant::now();
    let chunks = (0..stores * CHUNKS_PER_STORE).map(|_| cell.create()).collect::<anyhow::Result<Vec<_>>>()?;
    let chunks_per_s = chunks.len() as f64 / began.elapsed().as_secs_f64();
    let restart_bytes = cell.bytes_after_restart()?;
    let idle = cell.state.clone();
    cell.begin_copies(&chunks);
    let copies = cell.state.storage().repairs().count();
    let rounds = 10;
    let began = Instant::now();
    (0..rounds).for_each(|_| _ = cell.renew_all());
    let cores = began.elapsed().as_secs_f64() * 1000.0 / (rounds * HEARTBEAT_COPYING_MS) as f64;
    cell.state = idle;
    let steps_per_s = cell.repair_steps_per_s()?;
    if json {
        println!(
            "{}",
            json!({"stores": stores, "chunks_s": chunks_per_s, "restart_bytes": restart_bytes,
                   "copies": copies, "heartbeat_cores": cores, "repair_steps_s": steps_per_s})
        )
    } else {
        println!("{stores} stores, without Raft and the network:");
        println!("  new chunks per second: {chunks_per_s:.0}");
        println!("  sent after one store restarts: {:.2} MB", restart_bytes as f64 / 1e6);
        println!("  heartbeats while all stores copy ({copies} copies): {cores:.2} cores");
        println!("  repair steps planned per second after a server has died: {steps_per_s:.0}");
    }
    Ok(())
}
