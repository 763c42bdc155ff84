//! Simulates clones: at any moment, a client forks a chunk for another file, and may lose the reply.

use super::parts::servers::store_index;
use super::snapshots::SnapshotRecord;
use super::{Event, World, Writer, create};
use bytes::Bytes;
use chunkserver_core::io::Input;
use common::wire::ChunkConfig;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::client_master::{MasterReply, Mutation};
use common::{ChunkHandle, Span, Time};
use rand::RngExt;
use std::ops::Range;

/// A clone operation. Each uses a connection of its own.
#[derive(Clone, Debug)]
struct ChunkClone {
    /// The original chunk, as the client saw it in the live tree or in a snapshot.
    source: ChunkHandle,
    /// How much of the chunk belonged to its file, which may have been truncated.
    source_length: u64,
    target: ChunkConfig,
    /// Earliest time whose data the clone may have: when the clone, or its source snapshot, was requested.
    earliest_state_at: Time,
    /// Latest time whose data the clone may have: when the clone, or its source snapshot, was finished.
    latest_state_at: Option<Time>,
    /// Whether the clone was added to its file.
    has_succeeded: bool,
    /// Whether the operation has ended, successfully or not.
    is_finished: bool,
}

/// Connections from this number on belong to clones.
pub(super) const FIRST_CLONE_CONN: u64 = 1 << 50;
const DUPLICATE_CHANCE: f64 = 0.8;
const REPLY_LOSS_CHANCE: f64 = 0.4;
/// Probability that a clone is made from a snapshot, in scenarios with truncations and snapshots.
const FROM_SNAPSHOT_CHANCE: f64 = 0.4;
/// Time after which a client gives up, in milliseconds.
const TIMEOUT_MS: Range<u64> = 20..4000;
/// Number of bytes that are written to a clone at the end.
const FINAL_WRITE_BYTES: usize = 9000;

/// All clone operations of a run, by their number.
#[derive(Default)]
pub(super) struct Clones {
    all: Vec<ChunkClone>,
}

impl Clones {
    /// All chunks that were created as clones and added to files.
    pub fn chunks(&self) -> Vec<ChunkHandle> {
        self.all.iter().filter(|c| c.has_succeeded).map(|c| c.target.handle).collect()
    }

    pub fn are_over(&self) -> bool {
        self.all.iter().all(|c| c.is_finished)
    }
}

impl World {
    /// Clones a chunk, or its state in a snapshot, into a new file. Does nothing without a leader.
    pub(super) fn begin_clone(&mut self, chunk: usize) {
        let source = self.handles[chunk % self.handles.len()];
        let snapshot = self.snapshot_to_clone();
        let number = snapshot.as_ref().map_or(0, |snapshot| snapshot.number);
        let since = snapshot.as_ref().map_or(self.now, |snapshot| snapshot.requested_at);
        let until = snapshot.and_then(|snapshot| snapshot.finished_at);
        let left = self.truncations.length_in_file(source, since);
        if !self.masters.has_leader(self.now) || self.masters.is_lost(source) || left == 0 {
            return;
        }

        let clone = self.clones.all.len() as u64;
        let create = create(format!("/clone{clone}"), false);
        let MasterReply::AttrAndChunk { attr, .. } = self.mutate(create) else { panic!("no file") };
        let begin = Mutation::BeginClone { of: source, snapshot: number, file: attr.file, at: 0 };
        // The masters refuse the clone if a replica is down.
        let MasterReply::Clone { of, to } = self.mutate(begin) else { return };

        let begun = ChunkClone {
            source,
            source_length: left,
            target: to.clone(),
            earliest_state_at: since,
            latest_state_at: until,
            has_succeeded: false,
            is_finished: false,
        };
        self.clones.all.push(begun);

        let handle = of.handle;
        let number = clone;
        let n = store_index(of.primary);
        let msg = ClientChunk::Fork { handle, to };
        let conn = FIRST_CLONE_CONN + number;
        let epoch = of.epoch;
        let data = Bytes::new();
        let input = Input::Client { conn, request: number, epoch, snapshot: 0, msg, data };

        if self.rng.random_bool(DUPLICATE_CHANCE) {
            let late = Span::from_ms(self.rng.random_range(0..TIMEOUT_MS.end));
            self.queue.schedule(self.now + late, self.servers.input_event(n, input.clone()));
        }
        self.send_input(n, input);
        let patience = Span::from_ms(self.rng.random_range(TIMEOUT_MS));
        self.queue.schedule(self.now + patience, Event::CloneTimeout { number });
    }

    pub(super) fn on_fork_reply(&mut self, number: u64, msg: ClientChunkReply) {
        self.trace.push(format!("{} clone {number}: {msg:?}", self.now.0));
        if self.rng.random_bool(REPLY_LOSS_CHANCE) || !self.masters.has_leader(self.now) {
            return;
        }
        match msg {
            ClientChunkReply::Forked { length } => {
                // Like `client/src/layout/clones.rs`: a truncated file may have less data than its chunk.
                let left = self.clones.all[number as usize].source_length;
                self.end_clone(number, Some(length).filter(|length| left == u64::MAX || *length == left))
            }
            ClientChunkReply::Refused(_) => self.end_clone(number, None),
            other => panic!("unexpected answer to a fork: {other:?}"),
        }
    }

    /// Gives up a clone, because the client has waited long enough.
    pub(super) fn give_up_clone(&mut self, number: u64) {
        if self.masters.has_leader(self.now) {
            self.end_clone(number, None)
        } else {
            self.queue.schedule(self.now + Span::from_ms(TIMEOUT_MS.start), Event::CloneTimeout { number })
        }
    }

    fn end_clone(&mut self, number: u64, length: Option<u64>) {
        let clone = self.clones.all[number as usize].clone();
        if clone.is_finished {
            return;
        }
        let reply = self.mutate(Mutation::EndClone { to: clone.target.handle, length });
        let now = self.now;
        let clone = &mut self.clones.all[number as usize];
        clone.is_finished = true;
        clone.has_succeeded = matches!(reply, MasterReply::Chunk(_));
        clone.latest_state_at.get_or_insert(now);
    }

    /// Draws whether a clone is made from a finished snapshot, and from which.
    fn snapshot_to_clone(&mut self) -> Option<SnapshotRecord> {
        if self.plan.options.truncations == 0 || !self.rng.random_bool(FROM_SNAPSHOT_CHANCE) {
            return None;
        }
        let there: Vec<_> = self.snapshots.iter().filter(|t| t.finished_at.is_some()).collect();
        (!there.is_empty()).then(|| there[self.rng.random_range(0..there.len())].clone())
    }

    /// Checks that each clone contains what the original had at some moment between request and answer, or in
    /// the snapshot.
    pub fn check_clones(&mut self) {
        for clone in self.clones.all.clone() {
            let of = clone.source;
            let to = clone.target.handle;
            if !clone.has_succeeded || self.masters.is_lost(to) {
                continue;
            }

            let until = clone.latest_state_at.expect("a finished clone has an end");
            let what = format!("the clone {to} of {of}");
            let bytes = self.read_replicas(to, u64::MAX);
            let lefts = self.truncations.lengths_in_file(of, clone.earliest_state_at, until);
            let first = lefts
                .iter()
                .find_map(|left| self.oracle.serials_matching(of, &bytes, *left, &self.uncertain_ranges(of)));
            let upto =
                first.unwrap_or_else(|| panic!("{what}: the original never had these {} bytes", bytes.len()));

            for a in self.oracle.acked().iter().filter(|a| a.handle == of) {
                let what = format!("{what} and the write {}", a.serial);
                if a.acked_at < clone.earliest_state_at {
                    assert!(
                        a.serial <= upto.last,
                        "{what}: it was acknowledged before the request, and is missing"
                    );
                }
                if a.begun_at > until {
                    assert!(a.serial > upto.first, "{what}: it was begun after the answer, and is included");
                }
            }
            self.stats.clones = self.stats.clones.max(self.clones.chunks().len() as u64);
        }
    }

    /// Checks that writes to a clone do not change the original.
    pub fn write_to_clones(&mut self) {
        for clone in self.clones.all.clone() {
            let of = clone.source;
            let to = clone.target.handle;
            if !clone.has_succeeded
                || self.is_without_file(of)
                || self.masters.is_lost(to)
                || self.plan.options.append
            {
                continue;
            }

            let left = self.truncations.length_in_file(of, self.now);
            let other = self.read_replicas(of, left);
            let mut model = self.read_replicas(to, u64::MAX);

            let len = model.len().min(FINAL_WRITE_BYTES);
            let mut data = vec![0; len];
            self.rng.fill(&mut data[..]);
            let offset = self.rng.random_range(0..=model.len() - len);
            model[offset..offset + len].copy_from_slice(&data);

            let config = self.masters.config(to);
            self.writers[0] = Writer { config, pending: None, writes_left: 0, ..self.writers[0].clone() };
            self.writers[0].seq += 1;
            if self.masters.state.sharing().locks().fences().covering(self.writers[0].id).is_some() {
                self.on_fenced(0);
            }

            self.begin_write(0, Some(offset as u64), data.into());
            self.schedule_soon(Event::WriterStep { client: 0 });
            self.run_until("a write to a clone", |world| world.writers[0].pending.is_none());

            assert!(self.read_replicas(to, u64::MAX) == model, "{to} does not have what was written to it");
            assert!(self.read_replicas(of, left) == other, "{of} has what was written to its clone {to}");
        }
    }
}
