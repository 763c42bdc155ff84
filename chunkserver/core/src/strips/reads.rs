//! Reads of clients in coded chunks. Any store of a chunk answers any of them. An answer is whole or a
//! refusal: clients take a short one for the end of the chunk, and fill it up with zeros.
//!
//! Audits and degraded streams read the strips themselves, each from its own store.

use super::gather::{GatherFor, Gathered, Gathers, Sources, StripRange, local_strip};
use crate::chunks::Chunks;
use crate::context::{Context, ReplyTo, refused};
use crate::io::Output;
use bytes::Bytes;
use common::limits::{BLOCK_BYTES, PIECE_BYTES_MAX};
use common::wire::Piece;
use common::wire::client_chunk::ClientChunkReply;
use common::wire::strips::CodedConfig;
use common::{Code, Mutant, Refusal};
use std::collections::BTreeMap;
use std::ops::Range;

/// Maximum number of reads in progress. A read that decodes buffers a fragment of each data strip.
const READS_MAX: usize = 256;
const BLOCK: u32 = BLOCK_BYTES as u32;

pub(super) struct ReadRequest {
    pub reply_to: ReplyTo,
    pub offset: u64,
    pub len: u32,
}

/// A read that waits for a range of a strip. A read that spans several strips gets them in turn.
#[derive(Clone, Debug)]
struct Read {
    reply_to: ReplyTo,
    config: CodedConfig,
    /// The bytes of the chunk that are still missing.
    unread: Range<u32>,
    pieces: Vec<Piece>,
    data: Vec<Bytes>,
}

fn answer_strip_read(reply_to: ReplyTo, Gathered { range, result, .. }: Gathered, cx: &mut Context) {
    let (piece, data) = match result {
        Ok(parts) => parts.into_range(range),
        Err(code) => {
            // Report a timeout as `Busy`, so that a slow disk is not mistaken for a damaged strip.
            let code = if code == Code::Corrupt { code } else { Code::Busy };
            return cx.reply(reply_to, refused(code, range.strip.chunk()));
        }
    };
    let ReplyTo(conn, request) = reply_to;
    let msg = ClientChunkReply::Data { pieces: vec![piece] };
    cx.out.push(Output::Reply { conn, request, msg, data: vec![data] });
}

#[derive(Clone, Debug)]
enum WaitingRead {
    Chunk(Read),
    OwnStrip(ReplyTo),
}

#[derive(Clone, Debug, Default)]
pub(super) struct ClientReads(BTreeMap<u64, WaitingRead>);

impl ClientReads {
    pub fn begin(
        &mut self,
        ReadRequest { reply_to, offset, len }: ReadRequest,
        config: &CodedConfig,
        gathers: &mut Gathers,
        chunks: &Chunks,
        cx: &mut Context,
    ) {
        if self.0.len() >= READS_MAX {
            return cx.reply(reply_to, refused(Code::Busy, config.handle));
        }
        let within = |at: u64| at.min(config.coded_length.into()) as u32;
        let left = within(offset)..within(offset.saturating_add(len.into()));
        let read = Read { reply_to, config: config.clone(), unread: left, pieces: vec![], data: vec![] };
        self.advance(cx.store.next_nonce(), read, gathers, chunks, cx);
    }

    pub fn begin_local_strip(
        &mut self,
        ReadRequest { reply_to, offset, len }: ReadRequest,
        from_disk: bool,
        config: &CodedConfig,
        gathers: &mut Gathers,
        chunks: &Chunks,
        cx: &mut Context,
    ) {
        let CodedConfig { handle, code, label, coded_length, ref stores, .. } = *config;
        let is_within = offset.saturating_add(len.into()) <= code.strip_bytes(coded_length).into();
        if !is_within || !offset.is_multiple_of(BLOCK.into()) || !len.is_multiple_of(BLOCK) {
            return cx.reply(reply_to, refused(Code::BadArgument, handle));
        }
        if self.0.len() >= READS_MAX {
            return cx.reply(reply_to, refused(Code::Busy, handle));
        }
        let position = stores.iter().position(|store| *store == cx.id).expect("it is a member");
        let range = StripRange { code, strip: handle.strip(position), label, offset: offset as u32, len };
        if local_strip(chunks, range.strip, label).is_none() {
            return cx.reply(reply_to, refused(Code::Corrupt, handle));
        }
        let number = cx.store.next_nonce();
        let purpose = if from_disk { GatherFor::Audit(number) } else { GatherFor::Client(number) };
        gathers.begin(range, Sources::OneStore(cx.id), purpose, chunks, cx);
        self.0.insert(number, WaitingRead::OwnStrip(reply_to));
    }

    /// Requests the next range, or answers the client.
    fn advance(&mut self, number: u64, read: Read, gathers: &mut Gathers, chunks: &Chunks, cx: &mut Context) {
        if read.unread.is_empty() || Mutant::StripReadShort.on() && !read.data.is_empty() {
            let Read { reply_to: ReplyTo(conn, request), pieces, data, .. } = read;
            return cx.out.push(Output::Reply {
                conn,
                request,
                msg: ClientChunkReply::Data { pieces },
                data,
            });
        }
        let CodedConfig { handle, code, label, coded_length, ref stores, .. } = read.config;
        let strip_bytes = code.strip_bytes(coded_length);
        let position = read.unread.start / strip_bytes;
        let at = read.unread.start % strip_bytes;
        let offset = at / BLOCK * BLOCK;
        let end = (at + read.unread.len() as u32).next_multiple_of(BLOCK).min(strip_bytes);
        let len = (end - offset).min(PIECE_BYTES_MAX as u32);
        let range = StripRange { code, strip: handle.strip(position as usize), label, offset, len };
        let sources = Sources::Stores { stores: stores.clone(), suspected: vec![] };
        gathers.begin(range, sources, GatherFor::Client(number), chunks, cx);
        self.0.insert(number, WaitingRead::Chunk(read));
    }

    pub fn on_gathered(
        &mut self,
        number: u64,
        gathered: Gathered,
        gathers: &mut Gathers,
        chunks: &Chunks,
        cx: &mut Context,
    ) {
        let mut read = match self.0.remove(&number).expect("a read waits for one range") {
            WaitingRead::Chunk(read) => read,
            WaitingRead::OwnStrip(reply_to) => return answer_strip_read(reply_to, gathered, cx),
        };

        let Gathered { range, result, .. } = gathered;
        let (piece, data) = match result {
            Ok(parts) => parts.into_range(range),
            Err(_) => {
                let handle = read.config.handle;
                let code = range.code;
                let parity = code.parity();
                let strips = code.strips();
                let why = format!(
                    "{handle} is coded, and more than {parity} of its {strips} strips cannot be read"
                );
                return cx.reply(read.reply_to, ClientChunkReply::Refused(Refusal::new(Code::Frozen, why)));
            }
        };

        let skip = (read.unread.start % BLOCK) as usize;
        let wanted = data.slice(skip..data.len().min(skip + read.unread.len()));
        read.unread.start += wanted.len() as u32;
        // Whole blocks keep their stored checksums, so that they stay protected end to end.
        read.pieces.push(if wanted.len() == data.len() { piece } else { Piece::of(&wanted) });
        read.data.push(wanted);
        self.advance(number, read, gathers, chunks, cx);
    }
}
