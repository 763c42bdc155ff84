//! The clients, which append records and repeat each append until it is acknowledged.

use super::Bounds;
use super::state::{Link, State};
use bytes::Bytes;
use chunkserver_core::io::Input;
use common::wire::Piece;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{ClientId, RequestId, StoreId, Time};

#[derive(Clone, Debug, Default, Hash)]
pub struct Writer {
    seq: u64,
    pub awaits_reply: bool,
    /// The store that got the request, and its incarnation. If that process ends, no reply comes.
    sent_to: Option<(StoreId, u64)>,
    /// Whether the pending request or its reply was lost.
    pub gets_no_reply: bool,
    refused_at: Option<u64>,
}

impl Writer {
    pub fn is_pausing(&self, bounds: &Bounds) -> bool {
        !self.awaits_reply && self.seq < bounds.writes as u64
    }

    pub fn may_retry(&self, now: Time) -> bool {
        let was_refused = self.refused_at.is_some_and(|at| at < now.0);
        self.awaits_reply && (self.gets_no_reply || was_refused)
    }

    pub fn on_crash(&mut self, store: StoreId, incarnation: u64) {
        self.gets_no_reply |= self.awaits_reply && self.sent_to == Some((store, incarnation));
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AckedAppend {
    pub offset: u64,
    pub writer: u8,
    pub seq: u64,
}

pub fn record(writer: u8, seq: u64) -> Bytes {
    vec![writer * 16 + seq as u8 + 1; 8].into()
}

impl State {
    pub fn begin_write(&mut self, w: u8) {
        let writer = &mut self.writers[w as usize];
        writer.seq += 1;
        writer.awaits_reply = true;
        self.send_write(w);
    }

    /// Gets the configuration of the chunk from the masters, and sends an append to its primary.
    fn send_write(&mut self, w: u8) {
        let config = self.masters.config();
        let store = config.primary;
        let seq = self.writers[w as usize].seq;
        let data = record(w, seq);
        let msg = ClientChunk::Write {
            request: RequestId { client: ClientId(w as u128 + 1), seq },
            lowest: seq,
            handle: config.handle,
            offset: None,
            len: data.len() as u32,
            inline: Some(Piece::of(&data)),
            create: Some(config.clone()),
        };
        let input =
            Input::Client { conn: w as u64, request: seq, epoch: config.epoch, snapshot: 0, msg, data };

        let incarnation = self.server(store).config.incarnation;
        let writer = &mut self.writers[w as usize];
        writer.sent_to = Some((store, incarnation));
        writer.gets_no_reply = false;
        writer.refused_at = None;

        if self.is_up(store) {
            self.inputs.push(Link::Client { writer: w, to: store }, input.into())
        } else {
            self.writers[w as usize].gets_no_reply = true
        }
    }

    /// Retries an append without an answer. If the primary is down, the masters choose another one.
    pub fn retry(&mut self, w: u8) {
        let primary = self.masters.config().primary;
        if !self.is_up(primary) {
            // If too few replicas are left, the masters refuse, and the client waits until one has restarted.
            self.apply(self.masters.remove(primary));
        }
        self.send_write(w);
        if !self.is_up(self.masters.config().primary) {
            // The next retry comes only after something else has happened.
            let writer = &mut self.writers[w as usize];
            writer.gets_no_reply = false;
            writer.refused_at = Some(self.now.0);
        }
    }

    pub fn on_reply(&mut self, w: u8, request: u64, msg: ClientChunkReply, bounds: &Bounds) {
        let now = self.now;
        let writer = &mut self.writers[w as usize];
        if !writer.awaits_reply || writer.seq != request {
            return;
        }
        match msg {
            ClientChunkReply::Written { offset, .. } => {
                let seq = writer.seq;
                writer.awaits_reply = false;
                writer.gets_no_reply = false;
                writer.refused_at = None;
                self.acked.push(AckedAppend { offset, writer: w, seq });
                self.acked.sort();
                if seq < bounds.writes as u64 && !bounds.pauses {
                    self.begin_write(w);
                }
            }
            ClientChunkReply::Refused(_) => writer.refused_at = Some(now.0),
            other => panic!("a write is answered with {other:?}"),
        }
    }
}
