//! Reports overwrites to the masters on behalf of clients of earlier builds.
//!
//! Mounts cache the pages of a sealed chunk as long as the file's times stay the same. Mounts of earlier
//! builds do not update these times at `fsync`. So the primary asks the masters to update them, and only then
//! answers the write. The report follows the commit: otherwise a reader could cache the old data under the
//! new times.

use crate::context::{ClientRequest, Context, ReplyTo, refused};
use crate::io::QueryKind;
use common::limits::CHUNK_WAITING_MAX;
use common::wire::ChunkConfig;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{ChunkHandle, Code};
use std::collections::BTreeMap;

/// A client that waits for the answer to a write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteWaiter {
    reply_to: ReplyTo,
    needs_report: bool,
}

impl WriteWaiter {
    /// The sender of a write to the chunk with this configuration and length. Only earlier builds leave out
    /// `create`.
    pub fn of(request: &ClientRequest, config: &ChunkConfig, length: u64) -> WriteWaiter {
        let needs_report = match request.msg {
            // The masters seal the chunks of uploads and write-behind mounts without telling the primary. So
            // any write to existing bytes may overwrite a sealed chunk.
            ClientChunk::Write { offset: Some(at), create: None, .. } => {
                config.sealed.is_some() || at < length
            }
            _ => false,
        };
        WriteWaiter { reply_to: request.reply_to, needs_report }
    }

    pub fn reply_to(self) -> ReplyTo {
        self.reply_to
    }
}

/// The answers to committed writes of a chunk that wait for the masters.
#[derive(Clone, Debug, Default)]
pub(super) struct DeferredReplies {
    /// Replies that wait for the report in flight.
    for_sent_report: Vec<(ReplyTo, ClientChunkReply)>,
    /// Replies to writes that were committed after that report was sent. They need the next report.
    for_next_report: Vec<(ReplyTo, ClientChunkReply)>,
}

/// The chunks with an overwrite report in flight.
pub(super) type Overwrites = BTreeMap<ChunkHandle, DeferredReplies>;

impl Context {
    /// Answers a committed write: at once, or after a report to the masters.
    pub fn answer_write(&mut self, handle: ChunkHandle, writer: WriteWaiter, written: ClientChunkReply) {
        let WriteWaiter { reply_to, needs_report } = writer;
        if !needs_report {
            return self.reply(reply_to, written);
        }
        match self.overwrites.get_mut(&handle) {
            None => self.report_overwrites(handle, vec![(reply_to, written)]),
            Some(held) if held.for_next_report.len() < CHUNK_WAITING_MAX => {
                held.for_next_report.push((reply_to, written))
            }
            Some(_) => self.make_client_retry(handle, reply_to),
        }
    }

    /// The masters have responded to a report, or have not done so in time.
    pub fn on_overwrites_reported(&mut self, handle: ChunkHandle, is_done: bool) {
        let Some(DeferredReplies { for_sent_report: reported, for_next_report: postponed }) =
            self.overwrites.remove(&handle)
        else {
            return;
        };
        for (reply_to, written) in reported {
            if is_done { self.reply(reply_to, written) } else { self.make_client_retry(handle, reply_to) }
        }
        if !postponed.is_empty() {
            self.report_overwrites(handle, postponed);
        }
    }

    fn report_overwrites(&mut self, handle: ChunkHandle, reported: Vec<(ReplyTo, ClientChunkReply)>) {
        self.send_query(handle, QueryKind::Overwritten);
        self.overwrites
            .insert(handle, DeferredReplies { for_sent_report: reported, for_next_report: vec![] });
    }

    /// Makes the client retry. After `Reconfiguring`, clients of all builds retry without assuming that the
    /// write had no effect. The cached reply then waits for a report again.
    fn make_client_retry(&mut self, handle: ChunkHandle, reply_to: ReplyTo) {
        self.reply(reply_to, refused(Code::Reconfiguring, handle));
    }
}
