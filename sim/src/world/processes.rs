//! Starts and kills the processes of stores, and is their I/O layer: `step` passes an input to a store, and
//! `on_output` takes each output to a disk, a peer, a client or the masters.

use super::check::CHECKER_CONN;
use super::clones::FIRST_CLONE_CONN;
use super::parts::network::Connection;
use super::parts::reads::{FIRST_LOCATE_CONN, FIRST_RANGE_READ_CONN, FIRST_READ_CONN};
use super::parts::servers::store_index;
use super::puts::PUT_CONNS;
use super::truncations::FIRST_TRUNCATE_CONN;
use super::{Event, SLOW_MASTERS_NS, World};
use chunkserver_core::io::{DiskKind, DiskOp, Input, Output};
use common::Span;
use common::wire::chunk_chunk::Peer;
use common::wire::frame::Kind;
use common::wire::strips::StripMessage;
use rand::RngExt;
use std::ops::Range;

/// Probability that a disk write or a request to the masters is slow. Slow operations take longer than a
/// primary waits for a joining replica.
const SLOW_CHANCE: f64 = 0.003;
const SLOW_READ_CHANCE: f64 = 0.02;
const SLOW_DISK_NS: Range<u64> = 100_000_000..800_000_000;
/// Delay of data on a busy link, in nanoseconds.
const BUSY_LINK_NS: Range<u64> = 150_000_000..350_000_000;

impl World {
    pub(super) fn restart(&mut self, n: usize) {
        let confirms_young_chunks = !self.plan.options.young_chunks || self.plan.seed.is_multiple_of(4);
        self.servers[n].start(confirms_young_chunks);
        self.trace.push(format!("{} restart {n}", self.now.0));
        self.register(n);
        if self.plan.options.flow_control {
            self.send_input(n, Input::BeginFlowControl);
        }
        if self.plan.options.hard_disks {
            self.send_input(n, Input::BeginProbes);
        }
    }

    /// Kills a store's process and breaks its connections.
    pub(super) fn kill(&mut self, n: usize, power: bool, told: bool) {
        let server = &mut self.servers[n];
        if !server.kill(power, &mut self.rng) {
            return;
        }
        let store = server.id;
        let session = server.session;
        if told && self.masters.has_leader(self.now) {
            self.apply(master_core::Command::StoreDown { store, session });
        }
        self.trace.push(format!("{} kill {n} power {power} told {told}", self.now.0));
        for other in 0..self.servers.len() {
            if other != n && self.servers[other].node.is_some() {
                self.deliver(n, other, false, Input::PeerUnreachable { peer: store });
            }
        }
    }

    /// Kills all stores at once, and restarts them.
    pub fn kill_all(&mut self) {
        for n in 0..self.servers.len() {
            self.kill(n, self.plan.options.power, true);
        }
        for n in 0..self.servers.len() {
            if !self.servers[n].lost {
                self.restart(n);
            }
        }
    }

    pub(super) fn step(&mut self, n: usize, input: Input) {
        let now = self.servers[n].local_time(self.now);
        if let Input::MasterAnswer { handle, answer, .. } = &input {
            let summary = answer.as_ref().map(|c| (c.epoch, c.primary, &c.members, c.sealed));
            self.trace.push(format!("{} masters->s{} {handle} {summary:?}", self.now.0, n + 1));
        }
        if let Input::ChunkCoded { .. } | Input::StillCoded { .. } | Input::ChunkWithoutFile { .. } = &input {
            self.trace.push(format!("{} masters->s{} {input:?}", self.now.0, n + 1));
        }

        let Some(node) = &mut self.servers[n].node else { return };
        let mut out = vec![];
        node.step(now, input, &mut out);
        node.check();
        let deadline = node.deadline();
        let incarnation = self.servers[n].incarnation;

        if let Some(fingerprint) = &mut self.fingerprint {
            out.iter().for_each(|output| fingerprint.add(n, output));
        }
        for output in out.extract_if(.., |output| matches!(output, Output::Validity(_))) {
            if let Output::Validity(post) = output {
                self.servers[n].validity_table.apply(post);
            }
        }

        for output in out {
            self.on_output(n, incarnation, output);
        }

        if let Some(at) = self.servers[n].set_timer(deadline) {
            let at = at.max(self.now + Span(1));
            self.queue.schedule(at, Event::Wake { store: n, incarnation });
        }
    }

    fn on_output(&mut self, n: usize, incarnation: u64, output: Output) {
        match output {
            Output::Disk(op) => {
                if let Some(at) = self.servers[n].begin_disk_op(self.now, &op) {
                    return self.queue.schedule(at, Event::Disk { store: n, incarnation, op });
                }

                let read = matches!(op.kind, DiskKind::Read { .. });
                let slow = self.is_slow(if read { SLOW_READ_CHANCE } else { SLOW_CHANCE });
                let doubled = self.plan.options.slow_disks;
                let delay = if slow { SLOW_DISK_NS } else { (30_000 << doubled)..(900_000 << doubled) };
                let delay = Span(self.rng.random_range(delay));
                self.queue.schedule(self.now + delay, Event::Disk { store: n, incarnation, op });
            }
            Output::Peer { to, msg, data } => {
                let from = self.servers[n].id;
                let to_n = store_index(to);
                if to_n >= self.servers.len() {
                    return self.send_input(n, Input::PeerUnreachable { peer: to });
                }
                if self.servers[to_n].node.is_none() {
                    return self.deliver(to_n, n, false, Input::PeerUnreachable { peer: to });
                }

                assert_eq!(msg.invalid(), None, "{from} sends {to} an invalid message: {msg:?}");
                let bytes = common::wire::encode(&msg).len();
                assert!(bytes <= Kind::Peer.body_bytes_max(), "{bytes} bytes: {msg:?}");

                let data = data.concat().into();
                let snapshot =
                    self.servers[n].node.as_ref().expect("the message comes from this store").snapshot();
                self.trace.push(format!("{} {from}->{to} {}", self.now.0, message_name(&msg)));
                self.deliver(n, to_n, msg.is_bulk(), Input::Peer { from, snapshot, msg, data });
            }
            Output::Reply { ref msg, .. }
                if common::wire::to_vec(msg).len() > Kind::ClientChunkReply.body_bytes_max() =>
            {
                panic!("an answer does not fit its frame: {msg:?}");
            }
            Output::Reply { conn: CHECKER_CONN, request, msg, data } => {
                self.on_checker_reply(request, msg, data)
            }
            Output::Reply { conn, request, msg, data } if PUT_CONNS.contains(&conn) => {
                self.on_put_reply(conn, request, msg, data)
            }
            Output::Reply { conn, msg, data, .. } if conn >= FIRST_RANGE_READ_CONN => {
                self.on_range_read(conn, msg, data)
            }
            Output::Reply { conn, request, msg, .. } if conn >= FIRST_TRUNCATE_CONN => {
                self.on_truncator_reply((conn - FIRST_TRUNCATE_CONN) as usize, request, msg)
            }
            Output::Reply { conn, msg, .. } if conn >= FIRST_CLONE_CONN => {
                self.on_fork_reply(conn - FIRST_CLONE_CONN, msg)
            }
            Output::Reply { conn, msg, .. } if conn >= FIRST_LOCATE_CONN => {
                self.on_located(n, incarnation, conn, msg)
            }
            Output::Reply { conn, msg, data, .. } if conn >= FIRST_READ_CONN => {
                self.on_read_reply(conn, msg, data)
            }
            Output::Reply { conn, request, msg, .. } => {
                let known_snapshot = self.servers[n].node.as_ref().map_or(0, |node| node.snapshot());
                let writer = &mut self.writers[conn as usize];
                writer.known_snapshot = writer.known_snapshot.max(known_snapshot);
                self.on_write_reply(conn as usize, n, request, msg)
            }
            Output::Master(ask) => {
                if self.disturb_job(n, ask) {
                    return;
                }
                let slow = self.is_slow(SLOW_CHANCE);
                let delay = if slow { SLOW_MASTERS_NS } else { 200_000..2_000_000 };
                let at = self.now + Span(self.rng.random_range(delay));
                let session = self.servers[n].session;
                let request = Event::MasterRequest { store: n, incarnation, session, ask, since: self.now };
                self.queue.schedule(at, request);
            }
            Output::Renewed(renewed) => self.on_renewed(n, renewed),
            Output::SessionOver(session) => self.on_session_over(n, session),
            Output::Working { .. } | Output::ReadOn(_) => {}
            Output::Validity(_) => unreachable!("the caller handles it"),
            Output::Failed(why) => {
                panic!("a store reports a failed disk, although disks do not fail here: {why}")
            }
        }
    }

    /// Delivers a message from one store to another, in the order of their connection.
    fn deliver(&mut self, from: usize, to: usize, bulk: bool, input: Input) {
        let mut at = self.now + self.link_delay();
        let was_asked_for = |msg: &Peer| matches!(msg, Peer::CopyData { .. } | Peer::Fetched { .. });
        if self.plan.options.busy
            && matches!(&input, Input::Peer { msg, data, .. } if !data.is_empty() && was_asked_for(msg))
        {
            at = at + Span(self.rng.random_range(BUSY_LINK_NS));
        }
        let Some(at) = self.network.send(self.now, Connection { from, to, bulk }, at) else { return };
        self.queue.schedule(at, self.servers.input_event(to, input));
    }

    /// Draws whether a disk or the masters are slow. They never are beside faulty clients, so that nothing
    /// else can make a store suspected there.
    fn is_slow(&mut self, chance: f64) -> bool {
        self.rng.random_bool(chance) && self.plan.options.client_cuts == 0
    }

    pub(super) fn complete_disk_op(&mut self, store: usize, op: DiskOp) {
        let guess = self.servers[store].next_disk_guess();
        let done = self.servers[store].complete_disk_op(op, &mut self.rng);

        if let Some(guess) = guess {
            self.send_input(store, Input::AssumeDisk(guess));
        }
        self.step(store, Input::Disk(done));
    }
}

fn message_name(msg: &Peer) -> &'static str {
    match msg {
        Peer::Forward { .. } => "Forward",
        Peer::PieceStaged { .. } => "Held",
        Peer::Apply { .. } => "Apply",
        Peer::Applied { .. } => "Applied",
        Peer::ApplyRefused { .. } => "ApplyRefused",
        Peer::Commit { .. } => "Commit",
        Peer::AskCommit { .. } => "AskCommit",
        Peer::NewEpoch { .. } => "NewEpoch",
        Peer::Tail { .. } => "Tail",
        Peer::Adopt { .. } => "Adopt",
        Peer::Adopted { .. } => "Adopted",
        Peer::Fetch { .. } => "Fetch",
        Peer::Fetched { .. } => "Fetched",
        Peer::Copy { is_last_round: false, .. } => "Copy",
        Peer::Copy { is_last_round: true, .. } => "Copy halted",
        Peer::CopyData { .. } => "CopyData",
        Peer::CopyAnswers { .. } => "CopyAnswers",
        Peer::CopiedAnswers { .. } => "CopiedAnswers",
        Peer::Copied { .. } => "Copied",
        Peer::CopyRefused { .. } => "CopyRefused",
        Peer::Fork { .. } => "Fork",
        Peer::Forked { .. } => "Forked",
        Peer::Pace(_) => "Pace",
        Peer::SlowStore { .. } => "SlowStore",
        Peer::LastRecord { .. } => "LastRecord",
        Peer::Strips(StripMessage::Read { .. }) => "ReadStrip",
        Peer::Strips(StripMessage::Data { .. }) => "StripData",
        Peer::Strips(StripMessage::AskLabel { .. }) => "AskLabel",
        Peer::Strips(StripMessage::Label { .. }) => "Label",
    }
}
