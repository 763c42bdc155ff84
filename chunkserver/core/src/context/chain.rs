//! The chain along which a client pushes the data of a large write: each store stages a fragment, forwards it
//! to the next one, and confirms it when the rest of the chain has it, too. No chunk is involved until the
//! `Write` arrives.

use crate::context::{Context, PushedFragment, Upstream, piece_len};
use crate::store::OnWritten;
use bytes::Bytes;
use common::erasure::STRIPS_MAX;
use common::flow::progress::Wait;
use common::limits::{REPLICATION_MAX, WRITE_BYTES_MAX};
use common::wire::chunk_chunk::Peer;
use common::wire::client_chunk::ClientChunkReply;
use common::{ChunkHandle, Code, Refusal, RequestId, StoreId};

impl Context {
    /// A fragment arrives from a client or from the previous store of the chain. Writes it into free blocks,
    /// and forwards it at once, without waiting for the disk.
    pub fn on_push(&mut self, fragment: PushedFragment, data: Bytes, upstream: Upstream) {
        let PushedFragment { request, handle, index, total, ref chain, ref piece } = fragment;
        let is_of_coded_chunk = (REPLICATION_MAX as usize..STRIPS_MAX).contains(&chain.len());
        if is_of_coded_chunk || chain.iter().any(|store| self.peers.slow.contains(store)) {
            // After this refusal, the client sends the data to the primary alone.
            return self.notify_upstream(request, index, upstream, Some(Code::ChainBroken));
        }

        let fits = piece_len(total, index) == Some(piece.len)
            && data.len() == piece.len as usize
            && total as usize <= WRITE_BYTES_MAX
            && self.staged.total_bytes(request).is_none_or(|t| t == total)
            && chain.len() < REPLICATION_MAX as usize
            && !chain.contains(&self.id);
        if !fits {
            return self.notify_upstream(request, index, upstream, Some(Code::BadArgument));
        }

        let next = chain.first().copied();
        if let Some(known) = self.staged.get_mut(request, index) {
            // The sender repeats the fragment, which is here already. It gets its answer when the whole chain
            // has the fragment.
            known.upstream = Some(upstream);
            known.awaited_store = next;
            known.wait = Wait::new(self.now);
        } else {
            self.store.free(self.staged.make_room(self.now, data.len(), request));
            if self.staged.is_full(data.len()) {
                return self.notify_upstream(request, index, upstream, Some(Code::Busy));
            }
            match self.staged.add(self.now, &fragment, upstream, &mut self.store) {
                Ok(blocks) => {
                    let ticket = OnWritten::Staged(request, index);
                    self.store.write_piece(blocks, data.clone(), ticket, &mut self.out);
                }
                Err(code) => return self.notify_upstream(request, index, upstream, Some(code)),
            }
        }

        if let Some(to) = next {
            let chain = chain[1..].to_vec();
            let piece = fragment.piece;
            self.send_data(to, Peer::Forward { request, handle, index, total, chain, piece }, vec![data]);
        }
        self.confirm_piece(request, index);
    }

    /// A fragment is written on this store. If it completes a write for which a `Write` or `Apply` waits,
    /// returns that chunk.
    pub fn on_piece_written(&mut self, request: RequestId, index: u16) -> Option<ChunkHandle> {
        self.staged.mark_written(request, index);
        self.confirm_piece(request, index);
        self.staged.complete_len(request).and_then(|_| self.staged.waiting_chunk(request))
    }

    /// The next store of the chain has a fragment, together with all later ones, or refuses it. A notice
    /// names no fragment, and only counts as progress.
    pub fn on_piece_staged(&mut self, from: StoreId, request: RequestId, index: u16, refused: Option<Code>) {
        self.staged.on_heard(self.now, from, request);
        let Some(piece) = self.staged.get_mut(request, index).filter(|p| p.awaited_store == Some(from))
        else {
            return;
        };
        piece.awaited_store = None;
        if refused.is_none() {
            self.confirm_piece(request, index);
        } else if let Some(upstream) = piece.upstream.take() {
            self.notify_upstream(request, index, upstream, refused);
        }
    }

    /// Tells the senders of these fragments that their chain is broken.
    pub fn break_chains(&mut self, pieces: Vec<(RequestId, u16, Upstream)>) {
        for (request, index, upstream) in pieces {
            self.notify_upstream(request, index, upstream, Some(Code::ChainBroken));
        }
    }

    /// Confirms a fragment to its sender if this store and all later ones in the chain have written it.
    fn confirm_piece(&mut self, request: RequestId, index: u16) {
        if let Some(upstream) = self.staged.take_sender_if_ready(request, index) {
            self.notify_upstream(request, index, upstream, None);
        }
    }

    /// Tells the sender of a fragment that the chain has it, or why not.
    fn notify_upstream(&mut self, request: RequestId, index: u16, to: Upstream, refused: Option<Code>) {
        match (to, refused) {
            (Upstream::Client(client), None) => self.reply(client, ClientChunkReply::Staged),
            (Upstream::Client(client), Some(code)) => {
                self.reply(client, ClientChunkReply::Refused(Refusal::new(code, self.id)))
            }
            (Upstream::Store(to), _) => self.send(to, Peer::PieceStaged { request, index, refused }),
        }
    }
}
