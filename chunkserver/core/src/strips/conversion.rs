//! The part of a chunk's replicas in its conversion to strips.
//!
//! 1. The primary and a secondary, the *witness*, each compute the label from their own replica. They check
//!    each row by erasing and decoding some parts.
//! 2. If the labels are equal, the primary computes the strips again for the stores that request them. These
//!    compare them with the label.
//! 3. When all have reported to the masters, the primary asks for the switch (`replica/primary/switch.rs`).
//!
//! The replicas are deleted after that, so none of these checks may be left out. A write before the switch is
//! served as usual, and ends the conversion. So does a truncation.

use super::codec;
use super::gather::{GatherFor, Gathered, Sources, StripRange};
use super::{JOB_POLL_MS, JobContext};
use crate::context::{Context, Timer};
use crate::store::index::Extent;
use crate::store::state::ChunkState;
use common::checksum::Crc64;
use common::limits::{BLOCK_BYTES, PIECE_BYTES_MAX};
use common::wire::chunk_chunk::Peer;
use common::wire::encoded_len;
use common::wire::strips::{JobFailure, JobReport, Label, StripMessage};
use common::{ChunkHandle, Epoch, ErasureCode, Mutant, Span, StoreId, Time};

/// The fields of a conversion job that only the primary gets.
#[derive(Clone, Copy, Debug)]
pub(super) struct PrimaryJob {
    pub witness: StoreId,
    /// Whether all strips have been reported to the masters as built.
    pub are_strips_built: bool,
}

#[derive(Clone, Debug)]
enum Phase {
    /// The replica has not recorded the epoch, or has records that may not be committed.
    Waiting,
    /// The label's checksums are being computed. `crcs` covers the rows before `offset`.
    Computing {
        label: Label,
        crcs: Vec<Crc64>,
        offset: u32,
        row: RowRead,
    },
    /// The primary waits for the label of the witness.
    Comparing(Label),
    /// The label is final, and is served to other stores.
    Ready(Label),
    Failed(JobFailure),
}

/// State of the read of the next row while a label is computed.
#[derive(Clone, Copy, Debug)]
enum RowRead {
    /// The copy throttle allows the read at this time.
    DueAt(Time),
    /// The gather with this number is reading the row.
    Reading(u64),
}

/// The conversion of a chunk from replicas to strips, on its primary or on the secondary that checks it.
#[derive(Clone, Debug)]
pub(super) struct Conversion {
    handle: ChunkHandle,
    epoch: Epoch,
    code: ErasureCode,
    primary_job: Option<PrimaryJob>,
    phase: Phase,
}

impl Conversion {
    pub fn new(handle: ChunkHandle, epoch: Epoch, code: ErasureCode) -> Conversion {
        Conversion { handle, epoch, code, primary_job: None, phase: Phase::Waiting }
    }

    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub fn set_primary_job(&mut self, primary_job: Option<PrimaryJob>) {
        self.primary_job = primary_job;
    }

    /// The label, once it is ready to be served to other stores.
    pub fn label(&self) -> Option<&Label> {
        if let Phase::Ready(label) = &self.phase { Some(label) } else { None }
    }

    /// Takes the next step of the current phase, or sets a timer for it.
    pub fn advance(&mut self, env: &mut JobContext) {
        let Some(mut replica) =
            env.chunks.open(self.handle).filter(|replica| replica.chunk.epoch() == self.epoch)
        else {
            return self.wait(env);
        };

        let state = &replica.chunk.state;
        let cx = &mut *env.cx;
        if let Phase::Computing { label, .. } | Phase::Comparing(label) | Phase::Ready(label) = &self.phase
            && (state.last_point(), state.used_length()) != (label.last, label.length)
            && !Mutant::RecodedWithWrite.on()
        {
            // The chunk has changed. The primary gives up. The witness starts over, since it cannot
            // distinguish a new write from records sent at the end of a takeover.
            self.phase =
                if self.primary_job.is_some() { Phase::Failed(JobFailure::Written) } else { Phase::Waiting };
        }

        match &mut self.phase {
            Phase::Waiting => {
                let is_known = self.primary_job.is_none() || replica.is_authoritative();
                if !is_known || !state.tail.is_empty() || state.removed {
                    return self.wait(env);
                }
                self.phase = self.begin(state, cx);
                self.advance(env);
            }
            Phase::Computing { label, offset, row, .. } => match *row {
                RowRead::DueAt(at) if cx.now < at => cx.timers.set(at, Timer::JobStep(self.handle)),
                RowRead::DueAt(_) => {
                    let code = self.code;
                    let strip_bytes = label.strip_bytes();
                    let offset = *offset;
                    let len = (strip_bytes - offset).min(PIECE_BYTES_MAX as u32);
                    // Request a parity strip, which makes the gather read all data of the row.
                    let strip = self.handle.strip(code.data());
                    let range = StripRange { code, strip, label: self.epoch, offset, len };
                    let sources = Sources::own_replica(label);
                    *row = RowRead::Reading(env.gathers.begin(
                        range,
                        sources,
                        GatherFor::Label,
                        env.chunks,
                        env.cx,
                    ));
                }
                RowRead::Reading(_) => {}
            },
            Phase::Comparing(_) => {
                let witness = self.primary_job.expect("only the primary compares").witness;
                cx.send(
                    witness,
                    Peer::Strips(StripMessage::AskLabel { handle: self.handle, label: self.epoch }),
                );
                cx.timer_in(JOB_POLL_MS, Timer::JobStep(self.handle));
            }
            Phase::Ready(label)
                if self.primary_job.is_some_and(|primary_job| primary_job.are_strips_built) =>
            {
                if !replica.request_switch(label, cx) {
                    self.wait(env);
                }
            }
            Phase::Ready(_) => {}
            Phase::Failed(why) => {
                env.reports.report_job(self.handle, self.epoch, JobReport::GaveUp(*why), cx)
            }
        }
    }

    /// Polls again after `JOB_POLL_MS`. A primary first starts its takeover, if needed.
    fn wait(&self, env: &mut JobContext) {
        if self.primary_job.is_some() {
            super::take_over(self.handle, self.epoch, env);
        }
        env.cx.timer_in(JOB_POLL_MS, Timer::JobStep(self.handle));
    }

    /// The first phase for a replica whose records are all committed.
    fn begin(&self, state: &ChunkState, cx: &Context) -> Phase {
        let code = self.code;
        let length = state.used_length();
        match self.primary_job {
            None if length == 0 => return Phase::Failed(JobFailure::NoSaving),
            Some(_)
                if code.stored_bytes(length)
                    >= unshared_bytes(state, cx) * state.config.members.len() as u64 =>
            {
                return Phase::Failed(JobFailure::NoSaving);
            }
            _ if encoded_len(&state.answers) > PIECE_BYTES_MAX => return Phase::Failed(JobFailure::Written),
            _ => {}
        }
        let label = Label { code, length, epoch: self.epoch, last: state.last_committed, crcs: vec![] };
        Phase::Computing {
            label,
            crcs: vec![Crc64::default(); code.strips()],
            offset: 0,
            row: RowRead::DueAt(cx.now),
        }
    }

    /// All data of a row has been read.
    pub fn on_gathered(&mut self, Gathered { number, range, result, .. }: Gathered, env: &mut JobContext) {
        let Phase::Computing { label, crcs, offset, row } = &mut self.phase else { return };
        if !matches!(row, RowRead::Reading(awaited) if *awaited == number) {
            return;
        }

        let Ok(parts) = result else {
            if env.cx.lists.corrupt.contains(&self.handle) {
                self.phase = Phase::Failed(JobFailure::Damaged)
            } else {
                // Retry, since the disk may only be slow.
                *row = RowRead::DueAt(env.cx.now + Span::from_ms(JOB_POLL_MS))
            }
            return self.advance(env);
        };

        let mut all = codec::decode(self.code, &parts.row);
        all.extend(codec::encode(self.code, &all));
        crcs.iter_mut().zip(&all).for_each(|(crc, part)| crc.add(part));
        *offset += range.len;

        if !codec::survives_loss(self.code, &all, range.offset as usize / PIECE_BYTES_MAX) {
            self.phase = Phase::Failed(JobFailure::BadData);
        } else if *offset < label.strip_bytes() {
            let bytes = u64::from(range.len) * self.code.data() as u64;
            *row = RowRead::DueAt(env.cx.copy_throttle.reserve(env.cx.now, bytes));
        } else {
            let label = Label { crcs: crcs.iter().map(Crc64::value).collect(), ..label.clone() };
            self.phase =
                if self.primary_job.is_some() { Phase::Comparing(label) } else { Phase::Ready(label) };
        }
        self.advance(env);
    }

    /// Compares the checksums of the strips, as the witness has computed them, with the primary's own.
    pub fn on_label(&mut self, from: StoreId, theirs: &Label, env: &mut JobContext) {
        // Ignore checksums that were computed up to a different record: the witness's replica is behind. The
        // witness computes them again when it has caught up, and the primary keeps asking.
        if let Phase::Comparing(own) = &self.phase
            && self.primary_job.is_some_and(|primary_job| primary_job.witness == from)
            && (own.epoch, own.last) == (theirs.epoch, theirs.last)
        {
            self.phase = match own == theirs {
                true => Phase::Ready(own.clone()),
                // Only one of the two replicas knows of a truncation.
                false if own.length != theirs.length => Phase::Failed(JobFailure::Written),
                false => Phase::Failed(JobFailure::ReplicasDiffer),
            };
            self.advance(env);
        }
    }
}

/// The bytes that the deletion of a replica would free. Forks may share its blocks.
fn unshared_bytes(state: &ChunkState, cx: &Context) -> u64 {
    let of_extent = |extent: &Extent| match extent.blocks() {
        Some(blocks) => u64::from(cx.store.alloc.unshared_blocks(blocks)) * BLOCK_BYTES as u64,
        None => extent.len.into(),
    };
    state.extents.iter().map(of_extent).sum()
}
