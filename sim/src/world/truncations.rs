//! Simulates clients that truncate files at any moment, like `client/src/layout/truncate.rs`: the client
//! seals the chunk, changes the file at the masters, and informs the primary. Later writes beyond the new end
//! must not be acknowledged, because no read would ever return them. A client can also empty a file without
//! sealing its chunk, or turn the chunk into a hole.

use super::parts::oracle::AckedWrite;
use super::parts::servers::store_index;
use super::{Event, World};
use bytes::Bytes;
use chunkserver_core::io::Input;
use common::limits::{CUT_KNOWN_MS, SESSION_MS};
use common::wire::ChunkConfig;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::client_master::{Condition, MasterReply, Mutation};
use common::{ChunkHandle, Code, FileId, Refusal, Span, Time};
use rand::RngExt;

/// Connections from this number on belong to clients that truncate files.
pub(super) const FIRST_TRUNCATE_CONN: u64 = 1 << 52;
/// Time after which a truncating client retries an unanswered request.
const RETRY_TIMEOUT: Span = Span::from_ms(60);
/// After this time, an unreachable primary has learned of the truncation from the masters or lost its lease.
const PRIMARY_INFORMED_WITHIN: Span = Span::from_ms(CUT_KNOWN_MS);
/// Probability that a truncation leaves nothing of the chunk.
const TO_ZERO_CHANCE: f64 = 0.2;
/// Probability that a client dies before it has informed the primary.
const CLIENT_CRASH_CHANCE: f64 = 0.1;
/// Probability that a client has not noticed that the chunk has another primary.
const STALE_CONFIG_CHANCE: f64 = 0.5;

/// What a client does with the file of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TruncationKind {
    Truncate,
    Empty,
    /// Seals the chunk as for a truncation, but then completes the file's upload.
    CompleteUpload,
}

#[derive(Clone, Debug)]
struct Truncation {
    handle: ChunkHandle,
    file: FileId,
    purpose: TruncationKind,
    /// The configuration that the client knows.
    config: ChunkConfig,
    /// Set once the masters have truncated the file.
    applied: Option<AppliedTruncation>,
    /// When the primary learned of the truncation.
    primary_knew_at: Option<Time>,
    /// Whether the client has finished or given up.
    is_finished: bool,
}

#[derive(Clone, Copy, Debug)]
struct AppliedTruncation {
    /// Bytes of the chunk that remain in the file.
    length: u64,
    at: Time,
    /// The latest snapshot at the time of the truncation.
    snapshot: u64,
}

/// All truncations of a run, by their number. They tell how much of a chunk was in its file at any time.
#[derive(Default)]
pub(super) struct Truncations {
    all: Vec<Truncation>,
}

impl Truncations {
    fn end(&mut self, number: usize) {
        self.all[number].is_finished = true;
    }

    pub fn are_over(&self) -> bool {
        self.all.iter().all(|t| t.is_finished)
    }

    /// Whether the chunk was truncated or will be.
    pub fn is_truncated(&self, handle: ChunkHandle) -> bool {
        self.all.iter().any(|t| t.handle == handle)
    }

    /// Bytes of the chunk that belonged to its file at `then`; `u64::MAX` before any truncation.
    pub fn length_in_file(&self, handle: ChunkHandle, then: Time) -> u64 {
        let all = self.all.iter().filter(|t| t.handle == handle).filter_map(|t| t.applied);
        all.filter(|applied| applied.at <= then).map(|applied| applied.length).min().unwrap_or(u64::MAX)
    }

    /// All values of `length_in_file` between two moments.
    pub fn lengths_in_file(&self, handle: ChunkHandle, since: Time, until: Time) -> Vec<u64> {
        let all = self.all.iter().filter(|t| t.handle == handle).filter_map(|t| t.applied);
        let between = all.map(|applied| applied.at).filter(|at| (since..=until).contains(at));
        std::iter::once(since).chain(between).map(|at| self.length_in_file(handle, at)).collect()
    }

    /// Whether the chunk does not belong to its file any more. Snapshots may still contain it.
    pub fn is_truncated_away(&self, handle: ChunkHandle, now: Time) -> bool {
        self.length_in_file(handle, now) == 0
    }

    /// Checks that an acknowledged write is not beyond a truncation that finished before the write began.
    pub fn check_not_beyond_truncation(&self, acked: &AckedWrite) {
        let all = self.all.iter().enumerate();
        for (number, t) in all.filter(|(_, t)| t.handle == acked.handle) {
            let Some(AppliedTruncation { length, .. }) =
                t.applied.filter(|_| t.primary_knew_at.is_some_and(|told| told < acked.begun_at))
            else {
                continue;
            };
            let end = acked.offset + acked.data.len() as u64;
            assert!(
                end <= length,
                "a write of {} up to {end} was begun after truncation {number} had left {length}, and is acknowledged",
                acked.handle
            );
        }
    }
}

impl World {
    /// Truncates or empties the file of a chunk. Does nothing if the masters have no leader.
    pub(super) fn begin_truncation(&mut self, chunk: usize, purpose: TruncationKind) {
        let handle = self.handles[chunk % self.handles.len()];
        if !self.masters.has_leader(self.now) || self.is_without_file(handle) {
            return;
        }

        let current = self.masters.config(handle);
        let cached = &self.cached_configs[chunk % self.handles.len()];
        let is_outdated = cached.primary != current.primary && self.rng.random_bool(STALE_CONFIG_CHANCE);
        let config = if is_outdated { cached.clone() } else { current };

        let file = self.masters.state.storage().chunk(handle).expect("it has a file").file;
        let number = self.truncations.all.len();
        let is_sealed = config.sealed.is_some();
        let truncation = Truncation {
            handle,
            file,
            purpose,
            config,
            applied: None,
            primary_knew_at: None,
            is_finished: false,
        };
        self.truncations.all.push(truncation);

        if purpose == TruncationKind::Empty {
            // For the primary, punching out a sealed chunk is the same as emptying the file, so test both.
            let punches = number % 2 == 1 && is_sealed;
            let mutation = if punches {
                Mutation::Punch { file, chunks: vec![handle] }
            } else {
                Mutation::Empty { file, only: Some(handle), chunk: false, near: String::new() }
            };
            match self.remove_data(number, mutation) {
                MasterReply::AttrAndChunk { .. } | MasterReply::Done => {
                    return self.on_file_truncated(number, 0);
                }
                MasterReply::Refused { code: Code::WrongChunkIndex, .. } => {}
                other => panic!("{file:?} is not emptied: {other:?}"),
            }
        }
        self.send_to_primary(number);
    }

    /// Sends a change to the masters, conditional on the chunk epoch that the client knows. If that epoch is
    /// stale, refreshes the configuration and retries.
    fn remove_data(&mut self, number: usize, change: Mutation) -> MasterReply {
        let Truncation { handle, file, ref config, .. } = self.truncations.all[number];
        let Ok(MasterReply::Layout { mut chunks, .. }) =
            self.masters.state.contents().layout(file, 0, u32::MAX)
        else {
            panic!("{file:?} has no layout");
        };
        chunks.retain({
            let loses_data = change.removes_data_from();
            move |chunk| loses_data(chunk.config.handle, chunk.start + chunk.length)
        });

        let known = |present: &ChunkConfig| {
            (present.handle, if present.handle == handle { config.epoch } else { present.epoch })
        };
        let epochs = chunks.iter().map(|chunk| known(&chunk.config)).collect();
        match self.mutate(change.clone().only_if(Condition::Epochs(epochs))) {
            MasterReply::Refused { code: Code::StaleEpoch, .. } => {
                let present = self.masters.config(handle);
                assert_ne!(self.truncations.all[number].config.epoch, present.epoch, "{change:?} is refused");
                self.truncations.all[number].config = present;
                self.remove_data(number, change)
            }
            reply => reply,
        }
    }

    /// Asks the primary to seal the chunk, or informs it of the truncation.
    fn send_to_primary(&mut self, number: usize) {
        let Truncation { handle, config, applied, .. } = &self.truncations.all[number];
        let handle = *handle;
        let epoch = config.epoch;
        let primary = config.primary;
        let (msg, snapshot) = match applied {
            None => (ClientChunk::Seal { handle }, 0),
            Some(AppliedTruncation { length, snapshot, .. }) => {
                (ClientChunk::Truncated { handle, within: *length > 0 }, *snapshot)
            }
        };
        let conn = FIRST_TRUNCATE_CONN + number as u64;
        let request = applied.is_some() as u64;
        let input = Input::Client { conn, request, epoch, snapshot, msg, data: Bytes::new() };
        self.send_input(store_index(primary), input);
        self.queue.schedule(self.now + RETRY_TIMEOUT, Event::TruncationTimeout { number });
    }

    /// The client got no answer: it asks the masters for the configuration, and then the primary again.
    pub(super) fn on_truncator_timeout(&mut self, number: usize) {
        let Truncation { handle, applied, is_finished, .. } = self.truncations.all[number];
        if is_finished {
            return;
        }
        if self.masters.has_leader(self.now) {
            match self.masters.is_deleted(handle) {
                true if applied.is_none() => return self.truncations.end(number),
                _ if applied.is_some_and(|applied| self.now.since(applied.at) >= PRIMARY_INFORMED_WITHIN) => {
                    return self.on_primary_informed(number);
                }
                true => {}
                false if self.masters.is_lost(handle) => return self.truncations.end(number),
                false => self.truncations.all[number].config = self.report_silent_primary(handle),
            }
        }
        self.send_to_primary(number);
    }

    pub(super) fn on_truncator_reply(&mut self, number: usize, request: u64, msg: ClientChunkReply) {
        let Truncation { handle, applied, is_finished, .. } = self.truncations.all[number];
        if is_finished || request != applied.is_some() as u64 {
            return;
        }
        self.trace.push(format!("{} truncation {number} of {handle}: {msg:?}", self.now.0));
        match msg {
            ClientChunkReply::Sealed { length } if applied.is_none() => self.truncate_file(number, length),
            ClientChunkReply::Sealed { .. } => self.on_primary_informed(number),
            ClientChunkReply::Refused(Refusal { code: Code::NoSuchChunk, .. }) if applied.is_some() => {
                self.on_primary_informed(number)
            }
            _ => {}
        }
    }

    fn truncate_file(&mut self, number: usize, length: u64) {
        if !self.masters.has_leader(self.now) {
            return;
        }
        if self.truncations.all[number].purpose == TruncationKind::CompleteUpload {
            return self.move_to_next_file(number);
        }
        let left = if self.rng.random_bool(TO_ZERO_CHANCE) { 0 } else { self.rng.random_range(0..=length) };
        let Truncation { handle, file, .. } = self.truncations.all[number];
        let length = self.truncations.length_in_file(handle, self.now).min(left);
        let done = self.remove_data(number, Mutation::Truncate { file, length });
        assert!(matches!(done, MasterReply::Attr(_)), "{file:?} is not cut: {done:?}");
        self.on_file_truncated(number, length);
    }

    fn move_to_next_file(&mut self, number: usize) {
        let Truncation { handle, file, .. } = self.truncations.all[number];
        self.truncations.end(number);
        if !self.truncations.is_truncated_away(handle, self.now)
            && let Some(next) = self.complete_upload(handle, file)
        {
            self.truncations.all.iter_mut().filter(|t| t.handle == handle).for_each(|t| t.file = next);
        }
    }

    /// Continues after the masters have truncated the file.
    fn on_file_truncated(&mut self, number: usize, length: u64) {
        let handle = self.truncations.all[number].handle;
        let snapshot = self.masters.state.history().last_snapshot();
        self.trace.push(format!("{} truncation {number} of {handle} leaves {length}", self.now.0));
        self.truncations.all[number].applied = Some(AppliedTruncation { length, at: self.now, snapshot });
        if self.rng.random_bool(CLIENT_CRASH_CHANCE) {
            // Within one lease period, the primary learns of the truncation from the masters or loses its
            // lease.
            self.truncations.all[number].primary_knew_at = Some(self.now + Span::from_ms(SESSION_MS));
            return self.truncations.end(number);
        }
        self.send_to_primary(number);
    }

    fn on_primary_informed(&mut self, number: usize) {
        self.truncations.all[number].primary_knew_at = Some(self.now);
        self.trace.push(format!("{} truncation {number} is done", self.now.0));
        self.truncations.end(number);
    }
}
