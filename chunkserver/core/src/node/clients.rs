//! Passes the requests of clients to their chunks.

use crate::context::{ClientRequest, PushedFragment, Upstream};
use crate::io::QueryKind;
use crate::node::Node;
use crate::replica::{ForkTarget, Primary};
use common::wire::client_chunk::ClientChunk;
use common::{ChunkHandle, Code};

impl Node {
    /// Handles a request that has just arrived, or that has waited.
    pub(super) fn on_client_request(&mut self, request: ClientRequest) {
        let cx = &mut self.cx;
        let target = match request.msg {
            _ if cx.store.failure().is_some() => return cx.refuse(&request, Code::DiskFailed),
            _ if cx.current_lease().is_none() => return cx.refuse(&request, Code::NotInSession),
            _ if !request.has_valid_range() || request.handle().is_strip() => {
                return cx.refuse(&request, Code::BadArgument);
            }
            ClientChunk::Push { request: id, handle, index, total, chain, piece } => {
                let fragment = PushedFragment { request: id, handle, index, total, chain, piece };
                return cx.on_push(fragment, request.data, Upstream::Client(request.reply_to));
            }
            ClientChunk::Fork { ref to, .. } => self.chunks.fork_target(to.handle, cx),
            _ => ForkTarget::default(),
        };

        let Some(request) = self.strips.on_client_request(request, &self.chunks, cx) else { return };
        let Some(mut replica) = self.chunks.open(request.handle()) else {
            return self.on_unknown_chunk(request);
        };

        match request.msg {
            ClientChunk::Push { .. } => unreachable!("it needs no chunk"),
            ClientChunk::Read { .. } => replica.read(request, cx),
            ClientChunk::ReadStrip { .. } => replica.refuse_strip_read(request, cx),
            ClientChunk::Stat { .. } => replica.stat(request, cx),
            ClientChunk::Settle { .. } => replica.confirm_settled(request, cx),
            ClientChunk::Locate { .. } => replica.locate(request, cx),
            ClientChunk::Write { .. } => replica.as_primary(request, cx, Primary::admit_write),
            ClientChunk::Seal { .. } => replica.as_primary(request, cx, Primary::seal),
            ClientChunk::Truncated { .. } => replica.as_primary(request, cx, Primary::on_truncated_by_client),
            ClientChunk::Fork { .. } => replica.as_primary(request, cx, |primary, chunk, request, cx| {
                primary.fork_for_client(chunk, request, target, cx)
            }),
        }
    }

    /// A request names a chunk that this store does not have. The first write can create it, with the
    /// configuration that the client got from the masters. Any other request waits until the masters have
    /// sent the configuration, since the chunk may have been here before and be deleted.
    pub(super) fn on_unknown_chunk(&mut self, request: ClientRequest) {
        let handle = request.handle();
        let cx = &mut self.cx;
        if let ClientChunk::Write { create: Some(config), .. } = &request.msg
            && config.invalid().is_none()
            && (config.handle, config.epoch, config.primary) == (handle, request.epoch, cx.id)
            && (config.epoch.number(), config.sealed) == (1, None)
            && cx.may_be_created(handle)
            && !cx.lists.unconfirmed_lengths.contains(&handle)
        {
            let mut replica = self.chunks.create_for_write(config.clone(), cx);
            replica.lead_new_chunk(cx.now);
            return replica.as_primary(request, cx, Primary::admit_write);
        }
        if cx.tombstones.is_deleted(handle) || handle == ChunkHandle::HOLE {
            return cx.refuse(&request, Code::NoSuchChunk);
        }
        self.chunks.open_or_placeholder(handle).chunk.park_for(QueryKind::Confirm, request, cx);
    }
}
