//! Passes the messages of other stores to their chunks or copies, and notifies them when a connection breaks.

use crate::context::{CopyRequestId, PushedFragment, Upstream};
use crate::copy::receiver::CopyData;
use crate::copy::sender::open_source;
use crate::io::QueryKind;
use crate::node::Node;
use crate::replica::primary::CopyRequest;
use crate::replica::primary::takeover::TailReport;
use crate::replica::secondary::{Apply, QueuedApply};
use crate::replica::{FetchedFragment, Replica};
use crate::store::OnDurable;
use crate::upkeep::ReplyId;
use bytes::Bytes;
use common::wire::ChunkConfig;
use common::wire::chunk_chunk::{ASK_LAST_RECORD, Peer, STILL_APPLYING};
use common::{ChunkHandle, Code, Epoch, Serial, StoreId};

impl Node {
    pub(super) fn on_peer_message(&mut self, from: StoreId, msg: Peer, data: Bytes) {
        let has_failed = self.has_failed();
        let is_refused = (has_failed || self.is_self_fenced) && self.refuse_while_self_fenced(from, &msg);
        if is_refused || has_failed {
            return;
        }

        let Node { chunks, cx, incoming, upkeep, .. } = self;
        if matches!(msg, Peer::Forward { .. } | Peer::Apply { .. } | Peer::Fetched { .. }) {
            cx.link_share.on_written(cx.now, data.len() as u64);
        }
        match msg {
            Peer::Forward { request, handle, index, total, chain, piece } => {
                let fragment = PushedFragment { request, handle, index, total, chain, piece };
                cx.on_push(fragment, data, Upstream::Store(from))
            }
            Peer::PieceStaged { request, index, refused } => {
                cx.on_piece_staged(from, request, index, refused)
            }
            Peer::Apply { handle, epoch, op, after, inline, committed, create } => {
                let write = QueuedApply { op, from, inline: inline.map(|piece| (piece, data)) };
                self.on_apply(handle, Apply { write, epoch, prev_origin: after, committed }, create)
            }
            Peer::Applied { handle, epoch: STILL_APPLYING, .. } => {
                self.with_primary(handle, |primary, _, cx| primary.on_still_applying(from, cx))
            }
            Peer::Applied { handle, epoch, serial } => self.with_primary(handle, |primary, chunk, cx| {
                primary.on_applied(chunk, from, epoch, serial, cx)
            }),
            Peer::ApplyRefused { handle, epoch, applied, code } => {
                self.with_replica(handle, |r, cx| r.on_apply_refused(from, epoch, applied, code, cx))
            }
            Peer::Commit { handle, epoch, committed, nonce } => {
                upkeep.inventory.on_commit(ReplyId { from, handle, nonce }, committed, chunks, cx);
                self.with_replica(handle, |r, cx| r.chunk.on_commit(from, epoch, committed, nonce, cx))
            }
            Peer::AskCommit { handle, epoch: ASK_LAST_RECORD, nonce } => {
                let last = chunks.get(handle).map(|chunk| chunk.state.last_point());
                cx.send(from, Peer::LastRecord { handle, nonce, last });
            }
            Peer::LastRecord { handle, nonce, last } => {
                upkeep.inventory.on_last_record(ReplyId { from, handle, nonce }, last, chunks, cx);
                let is_ahead = last > chunks.get(handle).map(|chunk| chunk.state.last_point());
                if let Some(result) = cx.on_last_record(from, handle, nonce, is_ahead) {
                    self.with_replica(handle, |r, cx| r.chunk.on_compared(result, cx));
                }
            }
            Peer::AskCommit { handle, epoch, nonce } => {
                self.with_replica(handle, |r, cx| r.on_ask_commit(from, epoch, nonce, cx))
            }
            Peer::NewEpoch { config } => self.on_new_epoch(from, config),
            Peer::Tail { handle, epoch, committed, tail, last } => {
                let report = TailReport { committed, tail, last };
                self.with_primary(handle, |primary, chunk, cx| {
                    primary.on_tail(chunk, from, epoch, report, cx)
                })
            }
            Peer::Adopt { handle, epoch, keep, committed } => {
                self.with_replica(handle, |r, cx| r.chunk.on_adopt(from, epoch, keep, committed, cx))
            }
            Peer::Adopted { handle, epoch } => {
                self.with_primary(handle, |primary, chunk, cx| primary.on_adopted(chunk, from, epoch, cx))
            }
            Peer::Copy { copy, nonce, since, from: at, is_last_round } => {
                let request = CopyRequest {
                    id: CopyRequestId { peer: from, copy, nonce },
                    changed_since: since,
                    from: at,
                };
                self.outgoing.on_request(request, is_last_round, chunks, cx)
            }
            Peer::CopyData { copy, nonce, piece, committed, length } => {
                let reply = CopyData { piece, data, committed, length };
                incoming.on_data(CopyRequestId { peer: from, copy, nonce }, reply, chunks, cx)
            }
            Peer::CopyAnswers { copy, nonce, after } => {
                if let Some((primary, chunk)) = open_source(chunks, from, copy, cx) {
                    primary.on_copy_answers(&chunk, CopyRequestId { peer: from, copy, nonce }, after, cx);
                }
            }
            Peer::CopiedAnswers { copy, nonce, answers, more } => {
                incoming.on_answers(CopyRequestId { peer: from, copy, nonce }, answers, more, chunks, cx)
            }
            Peer::Copied { copy, point } => {
                if let Some((primary, mut chunk)) = open_source(chunks, from, copy, cx) {
                    primary.on_copied(&mut chunk, from, copy, point, cx);
                }
            }
            Peer::CopyRefused { copy, code } => incoming.on_refused(from, copy, code, chunks, cx),
            Peer::Fork { handle, epoch, point, config } => {
                let target = chunks.fork_target(config.handle, cx);
                match chunks.open(handle).filter(|replica| !replica.chunk.is_placeholder()) {
                    Some(mut replica) => replica.on_fork(from, epoch, point, config, target, cx),
                    // The first write creates a chunk on its replicas, and this chunk has had none. This
                    // refusal makes the primary ask for a new epoch, in which it creates the chunk on all
                    // replicas.
                    None => self.refuse_apply(from, handle, Code::NoSuchChunk),
                }
            }
            Peer::Forked { handle, epoch, to } => {
                let target = chunks.fork_target(to, cx);
                self.with_primary(handle, |primary, chunk, cx| {
                    primary.on_forked(chunk, from, epoch, to, target, cx)
                })
            }
            // `SlowStores` has seen these.
            Peer::Pace(_) | Peer::SlowStore { .. } => {}
            Peer::Strips(message) => self.strips.on_message(from, message, data, chunks, cx),
            Peer::Fetch { handle, epoch, serial, index } => {
                self.with_replica(handle, |r, cx| r.on_fetch(from, epoch, serial, index, cx))
            }
            Peer::Fetched { handle, epoch, op, index, piece } => {
                let fragment = FetchedFragment { op, index, piece, data };
                self.with_replica(handle, |r, cx| r.on_fetched(from, epoch, fragment, cx))
            }
        }
    }

    /// Refuses a message of a primary, whether or not the store has the chunk.
    pub(super) fn refuse_apply(&mut self, to: StoreId, handle: ChunkHandle, code: Code) {
        self.cx.refuse_apply(to, handle, self.chunks.get(handle).map(|chunk| &*chunk.state), code);
    }

    /// A primary sends a write. In the first epoch it may create the chunk, with the configuration `create`.
    fn on_apply(&mut self, handle: ChunkHandle, apply: Apply, create: Option<ChunkConfig>) {
        let from = apply.write.from;
        let cx = &mut self.cx;
        if apply.epoch < cx.tombstones.min_epoch(handle) {
            return self.refuse_apply(from, handle, Code::StaleEpoch);
        }
        if let Some(mut replica) = self.chunks.open(handle).filter(|replica| !replica.chunk.is_placeholder())
        {
            return replica.chunk.on_apply(apply, cx);
        }

        let is_first = |c: &ChunkConfig| {
            c.invalid().is_none()
                && (c.handle, c.epoch, c.primary) == (handle, apply.epoch, from)
                && c.epoch.number() == 1
                && c.members.contains(&cx.id)
        };
        match create.filter(is_first) {
            Some(_) if cx.tombstones.is_below_horizon(handle) => {
                self.chunks.open_or_placeholder(handle).chunk.query_masters(QueryKind::Confirm, cx);
                // `Busy` makes the primary wait. Without a lease this store gets no answer from the
                // masters, so the primary must not wait for it.
                let code = if cx.current_lease().is_some() { Code::Busy } else { Code::NoSuchChunk };
                self.refuse_apply(from, handle, code);
            }
            Some(config) => self.chunks.create_for_write(config, cx).chunk.on_apply(apply, cx),
            None => self.refuse_apply(from, handle, Code::NoSuchChunk),
        }
    }

    /// A primary announces its epoch. That creates the chunk if the store does not have it.
    fn on_new_epoch(&mut self, from: StoreId, config: ChunkConfig) {
        let handle = config.handle;
        let epoch = config.epoch;
        let cx = &mut self.cx;
        let refusal = |code, epoch| Peer::ApplyRefused { handle, epoch, applied: Serial(0), code };
        if config.invalid().is_some() || config.primary != from || !config.members.contains(&cx.id) {
            return cx.send(from, refusal(Code::BadArgument, Epoch(0)));
        }

        let replica = self.chunks.open(handle).filter(|replica| !replica.chunk.is_placeholder());
        let lowest =
            cx.tombstones.min_epoch(handle).max(replica.as_ref().map_or(Epoch(0), |r| r.chunk.epoch()));
        let config = ChunkConfig { wait_ms: 0, ..config };
        match replica {
            _ if epoch < lowest => cx.send(from, refusal(Code::StaleEpoch, lowest)),
            Some(mut replica) => replica.on_new_epoch(config, cx),
            // The chunk may have been here and be deleted. The primary repeats its message until it gets an
            // answer.
            None if cx.tombstones.is_below_horizon(handle) => {
                self.chunks.open_or_placeholder(handle).chunk.query_masters(QueryKind::Confirm, cx)
            }
            None => _ = self.chunks.create(config, OnDurable::Config(handle, epoch), cx),
        }
    }

    /// Reports an unreachable store for each chunk that may wait for it. The masters may refuse the report,
    /// since they may not know yet that the store's process has ended. So the reports repeat until the store
    /// sends a message.
    pub(super) fn on_peer_unreachable(&mut self, peer: StoreId) {
        self.cx.peers.unreachable.insert(peer);
        self.outgoing.on_connection_lost(peer);
        self.strips.on_connection_lost(peer, &self.chunks, &mut self.cx);
        let lost = self.cx.staged.abort_chains_through(peer);
        self.cx.break_chains(lost);
        for handle in self.cx.lists.busy.clone() {
            self.with_primary(handle, |primary, chunk, cx| primary.on_unreachable(chunk, peer, cx));
        }
    }

    /// The connection to a store broke and was made again. Messages may be lost in both directions, so this
    /// sends them again, and repeats requests for data.
    pub(super) fn on_peer_reset(&mut self, peer: StoreId) {
        self.cx.peers.unreachable.remove(&peer);
        self.outgoing.on_connection_lost(peer);
        self.strips.on_connection_lost(peer, &self.chunks, &mut self.cx);
        let lost = self.cx.staged.abort_chains_through(peer);
        self.cx.break_chains(lost);
        for handle in self.cx.lists.busy.clone() {
            self.with_primary(handle, |primary, chunk, cx| primary.retransmit(chunk, peer, cx));
        }
        for handle in self.cx.lists.fetching.clone() {
            self.with_replica(handle, |replica, cx| replica.chunk.retry_fetch_from(peer, cx));
        }
        // Acknowledgements to a primary on that store may be lost, too.
        let follows = |chunk: &&Replica| chunk.config().primary == peer && !chunk.state.tail.is_empty();
        self.cx.lists.acks_due.extend(self.chunks.dirty().filter(follows).map(|chunk| chunk.handle()));
    }
}
