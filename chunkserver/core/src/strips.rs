//! Erasure-coded chunks. A strip is stored like a sealed chunk with a handle of its own, so checkpoints, the
//! scrub and removals treat it like a replica. It never changes, and has no primary, epochs or takeovers.
//!
//! This folder owns what else a store knows of coded chunks: which of them it serves, the reads that need
//! other stores, and its parts in the masters' jobs. It may open and replace chunks.

mod build;
pub(crate) mod codec;
mod conversion;
mod gather;
mod memberships;
mod reads;
mod reports;

use crate::chunks::Chunks;
use crate::context::{ClientRequest, Context, Timer};
use crate::store::alloc::Blocks;
use crate::store::read::{ReadResult, join_pieces};
use build::{Build, label_message};
use bytes::Bytes;
use common::wire::chunk_chunk::{Answers, Peer};
use common::wire::chunk_master::ReplicaRemoval;
use common::wire::client_chunk::ClientChunk;
use common::wire::strips::{BuildSource, CodedConfig, JobPart, JobReport, JobRole, StripMessage};
use common::wire::{ChunkConfig, Piece};
use common::{ChunkHandle, Code, Epoch, Refusal, StoreId};
use conversion::{Conversion, PrimaryJob};
use gather::{GatherFor, Gathers, Sources, StripRange, local_strip};
use memberships::{Memberships, assigned_strip};
use reads::{ClientReads, ReadRequest};
use reports::Reports;
use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU32;

/// Polling interval of a job that is waiting, in milliseconds.
const JOB_POLL_MS: u64 = 20;

/// A store's state for erasure-coded chunks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Strips {
    memberships: Memberships,
    reads: ClientReads,
    conversions: BTreeMap<ChunkHandle, Conversion>,
    builds: BTreeMap<ChunkHandle, Build>,
    gathers: Gathers,
    reports: Reports,
    /// Messages of this store to itself: the primary of a conversion may get a strip, too.
    loopback: VecDeque<(StripMessage, Bytes)>,
}

/// The parts of the node that a conversion or build borrows.
struct JobContext<'a> {
    gathers: &'a mut Gathers,
    reports: &'a mut Reports,
    loopback: &'a mut VecDeque<(StripMessage, Bytes)>,
    chunks: &'a mut Chunks,
    cx: &'a mut Context,
}

impl JobContext<'_> {
    fn send(&mut self, to: StoreId, message: StripMessage) {
        self.send_data(to, message, Bytes::new());
    }

    fn send_data(&mut self, to: StoreId, message: StripMessage, data: Bytes) {
        if to == self.cx.id {
            self.loopback.push_back((message, data))
        } else {
            self.cx.send_data(to, Peer::Strips(message), Vec::from_iter((!data.is_empty()).then_some(data)))
        }
    }
}

/// Starts this store's takeover as the primary of a replicated chunk. Returns whether it is complete in this
/// epoch.
fn take_over(handle: ChunkHandle, epoch: Epoch, JobContext { chunks, cx, .. }: &mut JobContext) -> bool {
    cx.tombstones.min_epoch(handle) <= epoch
        && cx.current_lease().is_some()
        && chunks.open_or_placeholder(handle).ensure_primary(epoch, cx)
}

impl Strips {
    /// Runs a handler for the conversion and the build of a chunk, as far as there are any.
    fn with_job(
        &mut self,
        handle: ChunkHandle,
        chunks: &mut Chunks,
        cx: &mut Context,
        handler: impl FnOnce(Option<&mut Conversion>, Option<&mut Build>, &mut JobContext),
    ) {
        let Strips { conversions, builds, gathers, reports, loopback, .. } = self;
        let mut env = JobContext { gathers, reports, loopback, chunks, cx };
        handler(conversions.get_mut(&handle), builds.get_mut(&handle), &mut env);
    }

    /// Dispatches one loopback message or completed gather. Returns false if there was none. The node calls
    /// this in a loop.
    pub fn dispatch_next(&mut self, chunks: &mut Chunks, cx: &mut Context) -> bool {
        if let Some((message, data)) = self.loopback.pop_front() {
            self.on_message(cx.id, message, data, chunks, cx);
            return true;
        }

        let Some(ended) = self.gathers.take_ended() else { return false };
        let handle = ended.range.strip.chunk();
        let range = ended.range;
        match ended.purpose {
            GatherFor::Client(number) | GatherFor::Audit(number) => {
                if ended.result.is_err() {
                    // Invalidate the cached configuration: strips may have moved to other stores.
                    self.memberships.invalidate_if_older(handle, Epoch::DELETED);
                }
                self.reads.on_gathered(number, ended, &mut self.gathers, chunks, cx)
            }
            GatherFor::Peer(to, nonce) => {
                let read = ended.result.map(|parts| parts.into_range(range));
                send_range(to, nonce, range.strip, read, cx)
            }
            GatherFor::Label => self.with_job(handle, chunks, cx, |conversion, _, env| {
                if let Some(conversion) = conversion {
                    conversion.on_gathered(ended, env);
                }
            }),
            GatherFor::Build => self.with_job(handle, chunks, cx, |_, build, env| {
                if let Some(build) = build {
                    build.on_gathered(ended, env);
                }
            }),
        }
        true
    }

    // --- clients and masters ---------------------------------------------------------------

    /// Answers a request if it is for a coded chunk that this store serves. Otherwise returns it.
    pub fn on_client_request(
        &mut self,
        request: ClientRequest,
        chunks: &Chunks,
        cx: &mut Context,
    ) -> Option<ClientRequest> {
        let Some(config) = self.memberships.get(request.handle(), request.epoch, cx) else {
            return Some(request);
        };
        if assigned_strip(config, chunks, cx).is_none() {
            let position = config.stores.iter().position(|store| *store == cx.id).expect("it is a member");
            self.reports.report_missing(config.handle.strip(position), cx);
        }

        match request.msg {
            _ if request.epoch.0 != 0 && request.epoch < config.epoch => {
                cx.refuse(&request, Code::StaleEpoch)
            }
            ClientChunk::Read { offset, len, .. } => {
                let read = ReadRequest { reply_to: request.reply_to, offset, len };
                self.reads.begin(read, config, &mut self.gathers, chunks, cx)
            }
            ClientChunk::ReadStrip { offset, len, from_disk, .. } => {
                let read = ReadRequest { reply_to: request.reply_to, offset, len };
                self.reads.begin_local_strip(read, from_disk.0, config, &mut self.gathers, chunks, cx)
            }
            _ => self.memberships.answer(&config.clone(), request, chunks, cx),
        }
        None
    }

    pub fn confirm_config(&mut self, config: CodedConfig, cx: &Context) -> bool {
        self.memberships.confirm(config, cx)
    }

    pub fn on_answer(
        &mut self,
        handle: ChunkHandle,
        number: NonZeroU32,
        answer: Result<CodedConfig, Refusal>,
        cx: &mut Context,
    ) {
        self.memberships.on_answer(handle, number, answer, cx);
    }

    /// The masters remove a strip or replica from this store.
    pub fn on_removal(&mut self, ReplicaRemoval { handle, epoch, .. }: ReplicaRemoval, cx: &mut Context) {
        self.memberships.invalidate_if_older(handle.chunk(), epoch);
        let is_over = |build: &Build| build.id().0 == handle && build.id().1 < epoch;
        if self.builds.get(&handle.chunk()).is_some_and(is_over) {
            self.builds.remove(&handle.chunk()).expect("it was just found").free_blocks(cx);
        }
    }

    // --- jobs ------------------------------------------------------------------------------

    /// The number of strips and replicas that are being built.
    pub fn builds(&self) -> usize {
        self.builds.len()
    }

    /// Applies the masters' complete list of this store's job assignments, and aborts those that are no
    /// longer listed.
    pub fn on_jobs(&mut self, parts: Vec<JobPart>, chunks: &mut Chunks, cx: &mut Context) {
        self.reports.forget_old(cx.now);
        let mut conversions = std::mem::take(&mut self.conversions);
        let mut builds = std::mem::take(&mut self.builds);

        for JobPart { handle, epoch, role } in parts {
            let (code, primary_job) = match role {
                JobRole::Convert { code, witness, are_built } => {
                    (code, Some(PrimaryJob { witness, are_strips_built: are_built }))
                }
                JobRole::Witness { code } => (code, None),
                JobRole::Build { position, stores, source, is_urgent } => {
                    let built = position.map_or(handle, |position| handle.strip(position.into()));
                    let known =
                        builds.extract_if(handle..=handle, |_, build| build.id() == (built, epoch)).next();
                    let new =
                        || Some(Build::new(config_of(built, epoch, stores, &source)?, source, is_urgent, cx));
                    self.builds.extend(known.or_else(|| Some((handle, new()?))));
                    continue;
                }
                JobRole::TakeOver => {
                    self.with_job(handle, chunks, cx, |_, _, env| {
                        if take_over(handle, epoch, env) {
                            env.reports.report_job(handle, epoch, JobReport::TakenOver, env.cx);
                        }
                    });
                    continue;
                }
            };

            let known = conversions.remove(&handle).filter(|conversion| conversion.epoch() == epoch);
            let mut conversion = known.unwrap_or_else(|| Conversion::new(handle, epoch, code));
            conversion.set_primary_job(primary_job);
            self.conversions.insert(handle, conversion);
        }

        builds.into_values().for_each(|mut build| build.free_blocks(cx));
        for handle in self.conversions.keys().chain(self.builds.keys()) {
            cx.timers.set(cx.now, Timer::JobStep(*handle));
        }
    }

    /// Continues this store's parts in the job of a chunk.
    pub fn on_job_timer(&mut self, handle: ChunkHandle, chunks: &mut Chunks, cx: &mut Context) {
        self.with_job(handle, chunks, cx, |conversion, build, env| {
            conversion.into_iter().for_each(|conversion| conversion.advance(env));
            build.into_iter().for_each(|build| build.advance(env));
        });
    }

    /// A fragment of a new strip or replica is on disk.
    pub fn on_written(&mut self, handle: ChunkHandle, blocks: Blocks, cx: &mut Context) {
        if !self.builds.get_mut(&handle).is_some_and(|build| build.on_written(blocks, cx)) {
            cx.store.free(vec![blocks]);
        }
    }

    /// Passes a fragment that was read back for verification to its build.
    pub fn on_read_back(
        &mut self,
        handle: ChunkHandle,
        number: u64,
        read: ReadResult,
        chunks: &mut Chunks,
        cx: &mut Context,
    ) {
        self.with_job(handle, chunks, cx, |_, build, env| {
            if let Some(build) = build {
                build.on_read_back(number, read, env);
            }
        });
    }

    /// The record of a new strip or replica is durable.
    pub fn on_installed(&mut self, handle: ChunkHandle, epoch: Epoch, chunks: &mut Chunks, cx: &mut Context) {
        self.with_job(handle.chunk(), chunks, cx, |_, build, env| {
            build.into_iter().for_each(|build| build.on_installed(handle, epoch, env));
        });
    }

    // --- other stores ----------------------------------------------------------------------

    pub fn on_message(
        &mut self,
        from: StoreId,
        message: StripMessage,
        data: Bytes,
        chunks: &mut Chunks,
        cx: &mut Context,
    ) {
        match message {
            StripMessage::Read { strip, label, nonce, offset, len } => {
                // Strips never change, so this needs no lease. The store that asks has the right to serve the
                // chunk.
                let converting = self.conversions.get(&strip.chunk()).and_then(Conversion::label);
                let found = match local_strip(chunks, strip, label).and_then(|own| own.label.as_deref()) {
                    Some(own) => Some((own, Sources::OneStore(cx.id))),
                    None => converting
                        .filter(|own| own.epoch == label && strip.position() < Some(own.code.strips()))
                        .map(|own| (own, Sources::own_replica(own))),
                };

                let own = chunks.get(strip).and_then(|own| own.state.label.as_ref());
                if found.is_none() && own.is_none_or(|own| own.epoch < label) {
                    // Report the missing strip here, since no client read would reveal missing parity. The
                    // masters know whether this store should have it.
                    self.reports.report_missing(strip, cx);
                }

                match found.filter(|(own, _)| offset + len <= own.strip_bytes()) {
                    Some((own, sources)) => {
                        let range = StripRange { code: own.code, strip, label, offset, len };
                        self.gathers.begin(range, sources, GatherFor::Peer(from, nonce), chunks, cx);
                    }
                    None => send_range(from, nonce, strip, Err(Code::NoSuchChunk), cx),
                }
            }
            StripMessage::Data { nonce, position, piece } => self.gathers.on_data(
                from,
                nonce,
                position.into(),
                piece.map(|piece| (piece, data)),
                chunks,
                cx,
            ),
            StripMessage::AskLabel { handle, label } => {
                self.with_job(handle, chunks, cx, |conversion, _, env| {
                    let converting =
                        conversion.and_then(|conversion| conversion.label()).filter(|own| own.epoch == label);
                    let of_replica = converting.zip(env.chunks.get(handle).map(|replica| &*replica.state));
                    let strip = handle.strips().find_map(|strip| local_strip(env.chunks, strip, label));
                    let found = of_replica.or(strip.and_then(|strip| Some((strip.label.as_deref()?, strip))));
                    if let Some((message, data)) =
                        found.and_then(|(label, state)| label_message(handle, label, state))
                    {
                        env.send_data(from, message, data);
                    }
                })
            }
            StripMessage::Label { handle, label, .. } => {
                self.with_job(handle, chunks, cx, |conversion, build, env| {
                    conversion.into_iter().for_each(|conversion| conversion.on_label(from, &label, env));
                    if let (Some(build), Ok(answers)) =
                        (build, common::wire::from_slice::<Vec<Answers>>(&data))
                    {
                        build.on_label(from, &label, &answers, env);
                    }
                })
            }
        }
    }

    /// Passes the result of a local read to the gather with this number.
    pub fn on_read(
        &mut self,
        number: u64,
        position: usize,
        read: ReadResult,
        chunks: &Chunks,
        cx: &mut Context,
    ) {
        self.gathers.on_data(cx.id, number, position, read.map(join_pieces), chunks, cx);
    }

    pub fn on_gather_timer(&mut self, number: u64, chunks: &Chunks, cx: &mut Context) {
        self.gathers.on_timer(number, chunks, cx);
    }

    pub fn on_connection_lost(&mut self, store: StoreId, chunks: &Chunks, cx: &mut Context) {
        self.gathers.on_connection_lost(store, chunks, cx);
    }
}

/// The configuration with which a strip or replica is stored. `None` if the masters' instruction is invalid.
fn config_of(
    handle: ChunkHandle,
    epoch: Epoch,
    members: Vec<StoreId>,
    source: &BuildSource,
) -> Option<ChunkConfig> {
    let sealed = match source {
        BuildSource::Strips(coded) if coded.is_sound() => Some(coded.length),
        BuildSource::Primary(_) if handle.is_strip() => None,
        _ => return None,
    };
    Some(ChunkConfig { handle, epoch, primary: *members.first()?, members, sealed, wait_ms: 0 })
}

/// Answers another store's request for a range of a strip.
fn send_range(
    to: StoreId,
    nonce: u64,
    strip: ChunkHandle,
    read: Result<(Piece, Bytes), Code>,
    cx: &mut Context,
) {
    let position = strip.position().expect("it is a strip") as u8;
    let (piece, data) = match read {
        Ok((piece, data)) => (Ok(piece), vec![data]),
        Err(code) => (Err(code), vec![]),
    };
    cx.send_data(to, Peer::Strips(StripMessage::Data { nonce, position, piece }), data);
}
