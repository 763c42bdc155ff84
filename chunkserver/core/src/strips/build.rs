//! Builds a strip, or a replica from the data strips. The store gets the label and the cached replies, writes
//! the data into free blocks, and reads it back. Only if each strip matches its checksum in the label, one
//! log record makes the whole durable. Before that record nothing refers to the blocks, so a crash only frees
//! them.
//!
//! A few blocks that are lost for good do not stop a replica: it has them as damaged blocks, so that the
//! other bytes get their redundancy back and can be written to. A strip is never built like that, since only
//! its whole checksum proves it right.

use super::gather::{GatherFor, Gathered, Sources, StripRange};
use super::{JOB_POLL_MS, JobContext};
use crate::context::{Context, Pull, ReadFor, Task, Timer};
use crate::replica::Chunk;
use crate::store::alloc::Blocks;
use crate::store::format::{Record, RecordPlace, Run};
use crate::store::queue::Class;
use crate::store::read::{ReadResult, lost_block, parts_of};
use crate::store::reservation::Reservation;
use crate::store::run_writer::RunWriter;
use crate::store::state::ChunkState;
use crate::store::{OnDurable, OnWritten};
use bytes::Bytes;
use common::checksum::Crc64;
use common::limits::PIECE_BYTES_MAX;
use common::wire::chunk_chunk::Answers;
use common::wire::chunk_master::ReplicaRemoval;
use common::wire::strips::{BuildSource, JobFailure, JobReport, Label, StripMessage};
use common::wire::{ChunkConfig, Piece};
use common::{ChunkHandle, Code, Epoch, Mutant, Span, StoreId, Time};

/// Maximum number of lost blocks in a replica. More suggest a disk or cable that fails as a whole and may
/// work again, so the strips are kept.
const LOST_BLOCKS_MAX: usize = 64;

#[derive(Clone, Debug)]
enum Step {
    /// The label is requested at this time, from the next store in turn.
    AskLabel {
        at: Time,
        attempts: usize,
    },
    /// The next fragment is requested at this time, or with the next turn on the link after it.
    Fetch(Time),
    /// The fragment is being fetched by the gather with this number.
    Fetching(u64),
    /// The fetched fragments are being written.
    Writing,
    /// The fragment is being read back for verification, by the read with this number.
    ReadingBack(u64),
    /// The `Install` record is queued in the log, but not durable yet.
    Installing,
    Ended(JobReport),
}

/// A strip or replica that is being built on this store.
#[derive(Clone, Debug)]
pub(super) struct Build {
    /// What has been fetched so far, with the handle of the strip or chunk and the epoch of the job.
    state: ChunkState,
    runs: Vec<Run>,
    writer: RunWriter,
    reservation: Reservation,
    source: BuildSource,
    is_urgent: bool,
    label: Option<Label>,
    step: Step,
    fetched_bytes: u32,
    /// Numbers of runs and bytes read back so far, and the running checksum of the current strip.
    verified_runs: usize,
    verified_bytes: u32,
    crc: Crc64,
    /// The position of the strip that is built again on its own store, because it is damaged.
    replaced_strip: Option<usize>,
    /// The source strip to avoid. A strip can be wrong although its block checksums match, so each mismatch
    /// with the label makes the build avoid another one.
    suspect_strip: Option<usize>,
    crc_mismatches: usize,
    /// The offsets of the lost blocks so far.
    lost_blocks: Vec<u32>,
}

impl Build {
    /// `config.handle` names the strip or chunk to build.
    pub fn new(config: ChunkConfig, source: BuildSource, is_urgent: bool, cx: &Context) -> Build {
        // A store builds its own strip again if that is damaged.
        let replaced = config.handle.position().filter(|position| match &source {
            BuildSource::Strips(coded) => coded.stores.get(*position) == Some(&cx.id),
            BuildSource::Primary(_) => false,
        });

        Build {
            state: ChunkState::new(config),
            runs: vec![],
            writer: RunWriter::default(),
            reservation: Reservation::default(),
            source,
            is_urgent,
            label: None,
            step: Step::AskLabel { at: cx.now, attempts: 0 },
            fetched_bytes: 0,
            verified_runs: 0,
            verified_bytes: 0,
            crc: Crc64::default(),
            replaced_strip: replaced,
            suspect_strip: None,
            crc_mismatches: 0,
            lost_blocks: vec![],
        }
    }

    /// The strip or chunk, and the epoch of the job.
    pub fn id(&self) -> (ChunkHandle, Epoch) {
        (self.state.config.handle, self.state.config.epoch)
    }

    fn pull(&self) -> Pull {
        Pull::Build(self.id().0.chunk())
    }

    fn label_epoch(&self) -> Epoch {
        match &self.source {
            BuildSource::Primary(_) => self.id().1,
            BuildSource::Strips(coded) => coded.label,
        }
    }

    /// The range that begins at this byte, and how many of its bytes are stored: a replica has no
    /// padding.
    fn range_at(&self, at: u32, label: &Label) -> (StripRange, u32) {
        let handle = self.id().0;
        let strip_bytes = label.strip_bytes();
        let position = handle.position().unwrap_or((at / strip_bytes) as usize);
        let offset = at % strip_bytes;
        let len = (strip_bytes - offset).min(PIECE_BYTES_MAX as u32);
        let range =
            StripRange { code: label.code, strip: handle.strip(position), label: label.epoch, offset, len };
        (range, len.min(self.state.length - at))
    }

    /// Sends the request or report of the current step, or sets a timer for it.
    pub fn advance(&mut self, env: &mut JobContext) {
        let (handle, epoch) = self.id();
        match self.step {
            Step::AskLabel { at, .. } | Step::Fetch(at) if env.cx.now < at => {
                env.cx.timers.set(at, Timer::JobStep(handle.chunk()))
            }
            Step::AskLabel { attempts, .. } => {
                let store = match &self.source {
                    BuildSource::Primary(primary) => *primary,
                    BuildSource::Strips(coded) => {
                        let others: Vec<_> =
                            coded.stores.iter().filter(|store| **store != env.cx.id).collect();
                        others.get(attempts % others.len().max(1)).map_or(env.cx.id, |store| **store)
                    }
                };
                self.step =
                    Step::AskLabel { at: env.cx.now + Span::from_ms(JOB_POLL_MS), attempts: attempts + 1 };
                env.send(store, StripMessage::AskLabel { handle: handle.chunk(), label: self.label_epoch() });
                self.advance(env);
            }
            Step::Fetch(_) => {
                let label = self.label.as_ref().expect("the label comes first");
                let sources = match &self.source {
                    BuildSource::Primary(primary) if *primary == env.cx.id => Sources::own_replica(label),
                    BuildSource::Primary(primary) => Sources::OneStore(*primary),
                    BuildSource::Strips(coded) => {
                        let suspected = self.replaced_strip.into_iter().chain(self.suspect_strip).collect();
                        Sources::Stores { stores: coded.stores.clone(), suspected }
                    }
                };
                let needs_turn = !self.is_urgent && !matches!(sources, Sources::OwnReplica { .. });
                if needs_turn && !env.cx.link_share.take_turn(env.cx.now, self.pull(), self.state.length) {
                    return;
                }
                let (range, _) = self.range_at(self.fetched_bytes, label);
                self.step =
                    Step::Fetching(env.gathers.begin(range, sources, GatherFor::Build, env.chunks, env.cx));
            }
            Step::Ended(report) => env.reports.report_job(handle.chunk(), epoch, report, env.cx),
            Step::Fetching(_) | Step::Writing | Step::ReadingBack(_) | Step::Installing => {}
        }
    }

    /// Requests the next fragment when the copy rate allows it.
    fn fetch(&mut self, bytes: u32, env: &mut JobContext) {
        let cx = &mut *env.cx;
        self.step =
            Step::Fetch(if self.is_urgent { cx.now } else { cx.copy_throttle.reserve(cx.now, bytes.into()) });
        self.advance(env);
    }

    pub fn on_label(&mut self, from: StoreId, label: &Label, answers: &[Answers], env: &mut JobContext) {
        let position = self.id().0.position();
        let fits = match &self.source {
            // On the primary, ignore the label that the witness sends, which may differ.
            BuildSource::Primary(primary) => from == *primary,
            BuildSource::Strips(coded) => (coded.code, coded.coded_length) == (label.code, label.length),
        };
        let is_awaited = matches!(self.step, Step::AskLabel { .. }) && label.epoch == self.label_epoch();
        if !is_awaited || !fits || position.is_some_and(|position| position >= label.code.strips()) {
            return;
        }
        // A replica continues with the sequence numbers of the chunk, so that no old copy passes for a
        // current one.
        self.state.last_committed = label.last;
        self.state.length = if position.is_some() { label.strip_bytes() } else { label.length };
        self.state.label = position.map(|_| Box::new(label.clone()));
        if !Mutant::AnswersDropped.on() {
            self.state.set_answers(answers.to_vec());
        }
        self.label = Some(label.clone());
        self.fetch(0, env);
    }

    pub fn on_gathered(&mut self, gathered: Gathered, env: &mut JobContext) {
        let Gathered { number, range, result, is_lost, received_bytes, .. } = gathered;
        let (Step::Fetching(awaited), Some(label)) = (&self.step, &self.label) else { return };
        if *awaited != number {
            return;
        }
        env.cx.link_share.on_pulled(env.cx.now, self.pull(), received_bytes);

        let len = self.range_at(self.fetched_bytes, label).1.min(range.len);
        let is_left_out = is_lost && !self.id().0.is_strip() && self.lost_blocks.len() < LOST_BLOCKS_MAX;
        let read =
            if is_left_out { Ok(lost_block(len)) } else { result.map(|parts| parts.into_range(range)) };
        let fetched = read.and_then(|read| Ok((read, self.allocate(len, env.cx)?)));
        let ((mut piece, mut data), blocks) = match (fetched, &self.source) {
            (Ok(fetched), _) => fetched,
            // Give up on persistent errors, since retries would block other jobs.
            (Err(Code::Corrupt), BuildSource::Strips(_)) => return self.give_up(JobFailure::Damaged, env),
            (Err(Code::DiskFull), _) => return self.give_up(JobFailure::NoSpace, env),
            (Err(_), _) => {
                // Retry. If a source store stays unreachable, the masters abort the job.
                self.step = Step::Fetch(env.cx.now + Span::from_ms(JOB_POLL_MS));
                return self.advance(env);
            }
        };

        if is_left_out {
            self.lost_blocks.push(self.fetched_bytes);
        } else if len < range.len {
            data.truncate(len as usize);
            piece = Piece::of(&data);
        }
        self.add_fragment(
            Run { segment: blocks.segment, block: blocks.block, len, crcs: piece.crcs },
            data,
            env,
        );
    }

    fn allocate(&mut self, bytes: u32, cx: &mut Context) -> Result<Blocks, Code> {
        let left = self.state.length - self.fetched_bytes;
        let in_run = cx.store.allocate_in_run(self.id().0, bytes, Some(left));
        in_run.map_or_else(|| self.reservation.take(bytes, left, &mut cx.store), Ok)
    }

    /// Takes a fragment. Then fetches the next one, or writes those that are collected.
    fn add_fragment(&mut self, run: Run, data: Bytes, env: &mut JobContext) {
        let len = run.len;
        self.state.extents.put(
            self.fetched_bytes,
            &RecordPlace::Runs(vec![run.clone()]),
            self.state.last_committed,
        );
        self.runs.push(run.clone());
        self.writer.add(run, data);
        self.fetched_bytes += len;
        env.cx.counters.copied_bytes += u64::from(len);
        if self.fetched_bytes < self.state.length && self.writer.wants_more(&env.cx.store) {
            return self.fetch(len, env);
        }

        let handle = self.id().0.chunk();
        self.step = Step::Writing;
        self.writer.write(
            Class::Copy,
            |blocks| OnWritten::Built(handle, blocks),
            &mut env.cx.store,
            &mut env.cx.out,
        );
    }

    /// A fragment is on disk. When all are, they are read back. Returns false if these blocks are of a build
    /// that has ended.
    pub fn on_written(&mut self, blocks: Blocks, cx: &mut Context) -> bool {
        let is_own = self.writer.on_written(blocks, &mut cx.store);
        if is_own && self.writer.is_idle() {
            cx.prefetch(&self.state.extents.range(self.verified_bytes, self.fetched_bytes), Class::Copy);
            self.read_back(cx);
        }
        is_own
    }

    /// Reads the first fragment that is not verified.
    fn read_back(&mut self, cx: &mut Context) {
        let from = self.verified_bytes;
        let to = from + self.runs[self.verified_runs].len;
        let handle = self.id().0.chunk();
        let number = cx.store.next_nonce();
        self.step = Step::ReadingBack(number);
        // Read under no chunk's handle, so that a mismatch does not mark the strip or replica being replaced
        // as corrupt.
        let parts = parts_of(self.state.extents.range(from, to), from, to);
        cx.read(ChunkHandle::HOLE, parts, ReadFor::ReadBack { handle, number });
    }

    pub fn on_read_back(&mut self, number: u64, read: ReadResult, env: &mut JobContext) {
        let (Step::ReadingBack(awaited), Some(label)) = (&self.step, &self.label) else { return };
        if *awaited != number {
            return;
        }

        let (range, _) = self.range_at(self.verified_bytes, label);
        let len = self.runs[self.verified_runs].len;
        let position = range.strip.position().expect("it is a strip");
        let data = match read {
            Ok(read) => read.data,
            Err(Code::Busy) => return self.read_back(env.cx),
            Err(Code::Corrupt) if self.lost_blocks.contains(&self.verified_bytes) => vec![],
            Err(_) => return self.restart(position, env),
        };

        data.iter().for_each(|part| self.crc.add(part));
        self.verified_bytes += len;
        self.verified_runs += 1;

        let is_all = self.verified_bytes == self.state.length;
        let in_strip = range.offset + len;
        if is_all || in_strip == label.strip_bytes() {
            self.crc.add(&vec![0; (label.strip_bytes() - in_strip) as usize]);
            let strip = self.verified_bytes - in_strip..self.verified_bytes;
            let is_whole = !self.lost_blocks.iter().any(|at| strip.contains(at));
            if std::mem::take(&mut self.crc).value() != label.crcs[position] && is_whole {
                return self.restart(position, env);
            }
        }

        if is_all {
            self.install(env)
        } else if self.verified_bytes < self.fetched_bytes {
            self.read_back(env.cx)
        } else {
            self.fetch(len, env)
        }
    }

    /// Restarts the build, or gives up, because the strip at this position does not match the label's
    /// checksum.
    fn restart(&mut self, position: usize, env: &mut JobContext) {
        let strips = self.label.as_ref().expect("the label comes first").code.strips();
        self.free_blocks(env.cx);
        self.state.extents = Default::default();
        self.verified_bytes = 0;
        self.crc = Crc64::default();
        self.lost_blocks = vec![];
        self.fetched_bytes = 0;
        self.verified_runs = 0;
        self.suspect_strip = Some((position + self.crc_mismatches) % strips);
        self.crc_mismatches += 1;
        if self.crc_mismatches <= strips && matches!(self.source, BuildSource::Strips(_)) {
            return self.fetch(0, env);
        }
        self.give_up(JobFailure::BadData, env);
    }

    fn give_up(&mut self, why: JobFailure, env: &mut JobContext) {
        self.free_blocks(env.cx);
        self.step = Step::Ended(JobReport::GaveUp(why));
        self.advance(env);
    }

    /// Logs the record that atomically replaces the local strip or replica with the new one.
    fn install(&mut self, JobContext { chunks, cx, .. }: &mut JobContext) {
        let (handle, epoch) = self.id();
        let old = chunks.get(handle).filter(|old| !old.is_placeholder());
        let is_replica = |old: &Chunk| !handle.is_strip() && !old.state.removed;
        if cx.tombstones.min_epoch(handle) > epoch
            || old.is_some_and(|old| old.epoch() > epoch || old.epoch() == epoch && is_replica(old))
        {
            // The job is obsolete: the chunk has moved on to a newer configuration.
            self.free_blocks(cx);
            self.step = Step::Ended(JobReport::GaveUp(JobFailure::Late));
            return;
        }

        if old.is_some_and(|old| is_replica(old)) {
            // Remove the replica that is left from before the chunk was coded.
            chunks.remove_replica(ReplicaRemoval { handle, epoch, discard: false }, OnDurable::None, cx);
        }

        self.reservation.release(&mut cx.store);
        // A replica serves nothing until an epoch names it.
        self.state.removed = !handle.is_strip();
        let freed = chunks.get(handle).map_or(vec![], |old| old.state.blocks());
        let record = Record::Install { dump: self.state.dump(), runs: std::mem::take(&mut self.runs) };
        cx.store.record(&record, OnDurable::Built(handle, epoch, freed));

        cx.lists.corrupt.remove(&handle);
        cx.lists.corrupt_before_restart.remove(&handle);
        chunks.replace(Chunk::new(self.state.clone()), cx).chunk.expire_clients_if_many(cx);
        if !self.lost_blocks.is_empty() {
            // Report the lost blocks at once, as all new replicas do. The masters would remove a replica that
            // seems to be the only corrupt one.
            cx.defer(Task::ReportCorrupt(handle));
        }
        self.step = Step::Installing;
    }

    pub fn on_installed(&mut self, handle: ChunkHandle, epoch: Epoch, env: &mut JobContext) {
        if matches!(self.step, Step::Installing) && self.id() == (handle, epoch) {
            self.step = Step::Ended(JobReport::Built);
            self.advance(env);
        }
    }

    /// Frees the blocks, unless the record is in the log. Those that are being written are freed when that
    /// has ended. The build also loses its turn on the link.
    pub fn free_blocks(&mut self, cx: &mut Context) {
        cx.link_share.remove(self.pull());
        self.reservation.release(&mut cx.store);
        std::mem::take(&mut self.writer).abandon(&self.runs, &mut cx.store);
        self.runs.clear();
    }
}

/// Builds the message with a label, whose payload is the chunk's reply cache. `None` if the cache is too
/// large.
pub(super) fn label_message(
    handle: ChunkHandle,
    label: &Label,
    state: &ChunkState,
) -> Option<(StripMessage, Bytes)> {
    let data = Bytes::from(common::wire::to_vec(&state.answers));
    let message = StripMessage::Label { handle, label: label.clone(), answers: Piece::of(&data) };
    (data.len() <= PIECE_BYTES_MAX).then_some((message, data))
}
