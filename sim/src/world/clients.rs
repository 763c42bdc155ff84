//! Simulated clients. A writer repeats a write until it is acknowledged. A reader reads data that was
//! acknowledged before.

use super::parts::oracle::AckedWrite;
use super::parts::servers::store_index;
use super::{
    CONFIG_REFRESH_CHANCE, Event, LATE_DELAY_NS, LONG_BACKOFF_CHANCE, PendingWrite, READ_EVERY,
    REPLY_LOSS_CHANCE, World,
};
use bytes::Bytes;
use chunkserver_core::io::Input;
use client_core::push::{Fragment, Fragments};
use client_core::{RetryAction, retry_action};
use common::limits::CHUNK_CLIENTS_MAX;
use common::wire::Piece;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{ChunkHandle, Code, Epoch, RequestId, Span, StoreId, Time};
use rand::RngExt;
use std::ops::Range;

/// Probability that a message of a writer arrives late.
const LATE_WRITE_CHANCE: f64 = 0.01;
/// Time within which a client retries if the chunk has too many clients to keep all their replies.
const RETRY_WINDOW: Span = Span::from_ms(1000);
/// Overwrites begin below this offset. The range is small, so that most bytes are overwritten many times.
const OVERWRITE_OFFSET_MAX: u64 = 100_000;

/// A read of one byte whose write was acknowledged before the read began.
pub(super) struct PendingRead {
    offset: u64,
    expected_byte: u8,
    handle: ChunkHandle,
    replica: StoreId,
}

impl World {
    pub(super) fn step_writer(&mut self, c: usize) {
        const RETRY_TIMEOUT: Span = Span::from_ms(80);
        if self.writers[c].pending.is_none() {
            if self.writers[c].writes_left == 0 {
                return;
            }
            if self.now < self.writers[c].idle_until {
                return;
            }

            self.writers[c].writes_left -= 1;
            self.writers[c].seq += 1;
            let len = match (self.rng.random_range(0..4), self.plan.options.small) {
                (0, _) => self.rng.random_range(1..200),
                (2, _) => 4096,
                (_, true) => self.rng.random_range(1..6000),
                (1, false) => self.rng.random_range(1..20_000),
                (_, false) => self.rng.random_range(1..90_000),
            };
            if self.plan.options.snapshots > 0 {
                // Writers switch chunks, to test that a snapshot with a client's write also has that client's
                // earlier writes to other chunks.
                let n = self.rng.random_range(0..self.handles.len());
                self.writers[c].config = self.cached_configs[n].clone();
            }

            let filled = self.first_write_length(c);
            let mut data = vec![0u8; filled.unwrap_or(len)];
            self.rng.fill(&mut data[..]);
            let offset = (!self.plan.options.append)
                .then(|| if filled.is_some() { 0 } else { self.rng.random_range(0..OVERWRITE_OFFSET_MAX) });
            self.begin_write(c, offset, data.into());
        } else {
            let sent = self.writers[c].pending.as_ref().expect("checked").sent_at;
            if self.now.since(sent) >= RETRY_TIMEOUT && self.now >= self.writers[c].retry_not_before {
                self.retry_write(c);
            }
        }

        self.queue.schedule(self.now + RETRY_TIMEOUT, Event::WriterStep { client: c });
    }

    /// Begins a write under the writer's current request number.
    pub(super) fn begin_write(&mut self, c: usize, offset: Option<u64>, data: Bytes) {
        let client = self.writers[c].id;
        let seq = self.writers[c].seq;
        let inline = data.len() <= common::limits::INLINE_BYTES_MAX && self.rng.random_bool(0.6);
        self.writers[c].pending = Some(PendingWrite {
            request: RequestId { client, seq },
            offset,
            data,
            unstaged_pieces: vec![],
            pushed: inline,
            primary_only: false,
            sent_at: self.now,
            begun_at: self.now,
            known_snapshot: self.writers[c].known_snapshot,
        });
        self.send_write(c);
    }

    /// Asks the masters for the configuration of the chunk, and repeats the request.
    fn retry_write(&mut self, c: usize) {
        if self.masters.has_leader(self.now) {
            let handle = self.writers[c].config.handle;
            if self.masters.is_deleted(handle) {
                return self.abandon_write(c);
            }
            self.writers[c].config = self.report_silent_primary(handle);
            if self.plan.options.client_cuts > 0 {
                self.fail_over(c);
            }
        }
        // The masters do not remove an unresponsive store from a coded chunk, so the forwarding chain would
        // stay broken. Send the data to the primary only.
        let writer = &mut self.writers[c];
        if let Some(pending) =
            writer.pending.as_mut().filter(|pending| !pending.pushed && writer.config.code().is_some())
        {
            pending.primary_only = true;
        }
        self.send_write(c);
    }

    fn send_write(&mut self, c: usize) {
        let config = self.writers[c].config.clone();
        let now = self.now;
        let pending =
            self.writers[c].pending.as_mut().expect("only called for a writer with a write in progress");
        pending.sent_at = now;
        let PendingWrite { request, offset, data, pushed, primary_only, .. } = pending.clone();
        let small = data.len() <= common::limits::INLINE_BYTES_MAX;

        if !pushed {
            let chain: Vec<StoreId> =
                if primary_only { vec![config.primary] } else { config.members.clone() };
            let fragments = Fragments::new(request, config.handle, &chain, &data);
            pending.unstaged_pieces = (0..fragments.len() as u16).collect();
            for Fragment { message, payload } in fragments {
                self.send_to_store(c, chain[0], config.epoch, message, payload);
            }
            return;
        }

        let inline_now = small
            && self.writers[c]
                .pending
                .as_ref()
                .is_some_and(|w| w.unstaged_pieces.is_empty() && !w.primary_only);
        let inline = inline_now.then(|| Piece::of(&data));
        let payload = if inline_now { data.clone() } else { Bytes::new() };
        let create = Some(config.clone());
        let msg = ClientChunk::Write {
            request,
            lowest: request.seq,
            handle: config.handle,
            offset,
            len: data.len() as u32,
            inline,
            create,
        };
        self.send_to_store(c, config.primary, config.epoch, msg, payload);
    }

    fn send_to_store(&mut self, c: usize, to: StoreId, epoch: Epoch, msg: ClientChunk, data: Bytes) {
        if self.client_links.is_cut(self.now, c, to) {
            return;
        }
        let n = store_index(to);
        // Replies carry the request number, so that duplicate replies to a retried write can be ignored.
        let request = self.writers[c].seq;
        let snapshot = self.writers[c].known_snapshot;
        let input = Input::Client { conn: c as u64, request, epoch, snapshot, msg, data };
        if self.plan.options.late_writes && self.rng.random_bool(LATE_WRITE_CHANCE) {
            // Delay the message so long that it arrives after the client's retry and later writes.
            let late = Span(self.rng.random_range(LATE_DELAY_NS));
            return self.queue.schedule(self.now + late, self.servers.input_event(n, input));
        }
        self.send_input(n, input);
    }

    pub(super) fn on_write_reply(&mut self, c: usize, store: usize, request: u64, msg: ClientChunkReply) {
        let Some(pending) = self.writers[c].pending.as_mut().filter(|w| w.request.seq == request) else {
            return;
        };

        match msg {
            ClientChunkReply::Staged => {
                pending.unstaged_pieces.pop();
                if pending.unstaged_pieces.is_empty() && !pending.pushed {
                    pending.pushed = true;
                    pending.primary_only = true;
                    self.send_write(c);
                }
            }
            // The answer is lost. The client retries, and must get the same answer.
            ClientChunkReply::Written { .. } if self.rng.random_bool(REPLY_LOSS_CHANCE) => {
                let longest = if self.rng.random_bool(LONG_BACKOFF_CHANCE) { 4000 } else { 1 };
                let backoff = Span::from_ms(self.rng.random_range(0..longest));
                let until = self.now + backoff;
                // If the chunk may evict the replies of idle clients, retry before that happens.
                let is_crowded = self.plan.options.writers as usize > CHUNK_CLIENTS_MAX;
                let latest = if is_crowded { pending.begun_at + RETRY_WINDOW } else { Time::NEVER };
                self.writers[c].retry_not_before = until.min(latest);
            }
            ClientChunkReply::Written { offset, serial, .. } => {
                let pending = self.writers[c].pending.take().expect("checked");
                self.trace.push(format!("{} acked {} at {offset} {serial}", self.now.0, pending.request));
                let handle = self.writers[c].config.handle;
                let acked = AckedWrite {
                    writer_index: c,
                    id: pending.request.client,
                    handle,
                    offset,
                    data: pending.data,
                    serial: serial.0,
                    begun_at: pending.begun_at,
                    acked_at: self.now,
                    known_snapshot: pending.known_snapshot,
                };
                self.truncations.check_not_beyond_truncation(&acked);
                self.oracle.on_acked(acked);
                self.begin_next_write(c);
            }
            ClientChunkReply::Refused(refusal) => {
                if retry_action(refusal.code) == RetryAction::PushAgain {
                    pending.pushed = false;
                    pending.primary_only = true;
                }
                let is_append = pending.offset.is_none();
                self.trace.push(format!("{} refused {refusal}", self.now.0));
                let handle = self.writers[c].config.handle;
                let for_good = match refusal.code {
                    // The chunk is sealed, or is being sealed.
                    Code::Sealed => is_append,
                    Code::BeyondEnd => true,
                    Code::NoSuchChunk => self.truncations.is_truncated_away(handle, self.now),
                    _ => false,
                };
                // Ignore refusals of a former primary, since the new one may have accepted the write. A real
                // client never sees the reply to an abandoned attempt either.
                let is_awaited = store == store_index(self.writers[c].config.primary);
                if refusal.code == Code::ClientEnded && is_awaited {
                    self.on_fenced(c);
                    self.abandon_write(c);
                } else if for_good
                    && is_awaited
                    && (self.truncations.is_truncated(handle) || self.plan.options.uses_erasure_coding())
                {
                    self.abandon_write(c);
                }
            }
            _ => {}
        }
    }

    /// Abandons a write because the file was truncated, a conversion has sealed the chunk, or the writer is
    /// fenced. The write's data may appear only in a snapshot, and only if the file still had the chunk when
    /// the write began.
    fn abandon_write(&mut self, c: usize) {
        let handle = self.writers[c].config.handle;
        let write = self.writers[c].pending.take().expect("it is refused");
        if self.truncations.is_truncated_away(handle, self.now)
            && self.truncations.length_in_file(handle, write.begun_at) > 0
        {
            self.oracle.on_abandoned(handle, &write);
        }
        self.begin_next_write(c);
    }

    fn begin_next_write(&mut self, c: usize) {
        self.writers[c].idle_until = self.next_write_time();
        let delay = self.link_delay();
        self.queue.schedule(self.writers[c].idle_until + delay, Event::WriterStep { client: c });
    }

    /// The byte ranges of a chunk that unanswered writes may have changed. Such writes were abandoned after a
    /// truncation, or cannot be retried because the chunk is lost.
    pub(super) fn uncertain_ranges(&self, handle: ChunkHandle) -> Vec<Range<usize>> {
        let given_up = self.oracle.abandoned_ranges(handle);
        let stranded = self
            .writers
            .iter()
            .filter(|writer| writer.config.handle == handle && self.masters.is_lost(handle));
        given_up
            .chain(stranded.filter_map(|writer| Some(self.oracle.range_of(handle, writer.pending.as_ref()?))))
            .collect()
    }

    /// Reads the last byte of an acknowledged record at a random replica. P2: the answer must not be older
    /// than the acknowledgement.
    pub(super) fn begin_read(&mut self) {
        let next = self.now + READ_EVERY;
        self.queue.schedule(next, Event::Read);
        if self.oracle.acked().is_empty() {
            return;
        }

        let acked = &self.oracle.acked()[self.rng.random_range(0..self.oracle.acked().len())];
        let handle = acked.handle;
        let at = acked.end() - 1;
        let byte = *acked.data.last().expect("not empty");

        let n = self.handles.iter().position(|h| *h == handle).expect("it is one of them");
        if self.rng.random_bool(CONFIG_REFRESH_CHANCE) && !self.masters.is_deleted(handle) {
            self.cached_configs[n] = self.masters.config(handle);
        }
        let config = self.cached_configs[n].clone();
        let member = config.members[self.rng.random_range(0..config.members.len())];

        let conn =
            self.reads.begin_read(PendingRead { offset: at, expected_byte: byte, handle, replica: member });
        let msg =
            ClientChunk::Read { handle, offset: at, len: 1, stale: false, from_disk: Default::default() };
        let input =
            Input::Client { conn, request: 0, epoch: config.epoch, snapshot: 0, msg, data: Bytes::new() };
        self.send_input(store_index(member), input);
    }

    pub(super) fn on_read_reply(&mut self, conn: u64, msg: ClientChunkReply, data: Vec<Bytes>) {
        let Some(PendingRead { offset: at, expected_byte: byte, handle, replica: member }) =
            self.reads.end_read(conn)
        else {
            return;
        };
        if self.truncations.length_in_file(handle, self.now) <= at {
            return;
        }
        if let ClientChunkReply::Data { .. } = msg {
            let got = data.concat();
            assert_eq!(
                got,
                [byte],
                "a read of {handle} at {at} from {member} is from before the acknowledgement"
            );
            self.stats.reads += 1;
        }
    }
}
