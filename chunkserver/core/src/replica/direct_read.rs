//! Direct reads: clients on the same host read the store's files themselves (`common::wire::local`). The
//! store tells them where data is, together with a validity token. The token stays in the validity table
//! as long as the data is there and a read would return just this data.
//!
//! The store gives a token only if it could answer a read at once: it has a lease, and knows of no write to
//! the chunk that may or may not be committed. Any change of that is noted in `ChangeTracker`, which removes
//! the token. The lease is in the table as well. Blocks are not overwritten while a chunk refers to them.

use crate::context::{ClientRequest, Context};
use crate::replica::ReplicaMut;
use crate::store::index::{Extent, Location};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{Code, Mutant};

/// Approximate maximum size of the locations in one response, in bytes. Further ones are left out.
const LOCATIONS_BYTES_MAX: usize = 12 * 1024;
/// Maximum size of a location without its checksums, and of one checksum, in bytes.
const LOCATION_BYTES: usize = 32;
const CRC_BYTES: usize = 5;

impl ReplicaMut<'_> {
    /// A client on this host asks where data is.
    pub fn locate(&mut self, request: ClientRequest, cx: &mut Context) {
        if cx.store.queue.is_seeking() {
            // Direct reads would bypass the queue. After this code, clients read over the network for a
            // while.
            return cx.refuse(&request, Code::Unexpected);
        }
        let Some(request) = self.admit_read(request, cx) else { return };
        let Some(extents) = self.stable_extents(&request) else { return cx.refuse(&request, Code::Busy) };
        let missing = extents.iter().flat_map(|e| cx.store.missing_pages(e)).collect::<Vec<_>>();
        if missing.is_empty() {
            self.send_locations(&request, extents, cx)
        } else {
            cx.load_pages(missing, request)
        }
    }

    /// Continues a `Locate` after its checksum pages were loaded. The chunk may have changed in the meantime.
    pub fn on_pages_loaded(&mut self, request: ClientRequest, cx: &mut Context) {
        let Some(request) = self.admit_read(request, cx) else { return };
        let extents = self.stable_extents(&request);
        match extents.filter(|all| all.iter().all(|e| cx.store.missing_pages(e).is_empty())) {
            Some(extents) => self.send_locations(&request, extents, cx),
            None => cx.refuse(&request, Code::Busy),
        }
    }

    /// The extents in the requested range, if all writes to the chunk are committed and all of this data is
    /// in extents. None of it may be trimmed.
    fn stable_extents(&self, request: &ClientRequest) -> Option<Vec<Extent>> {
        let ClientChunk::Locate { offset, len, .. } = request.msg else { unreachable!() };
        let state = &self.chunk.state;
        if !(state.tail.is_empty() && self.has_all_acked_writes() || Mutant::StampWithTail.on()) {
            return None;
        }
        let to = (offset + u64::from(len)).min(u64::from(state.length));
        if to > state.stored_length().into() {
            return None;
        }
        let extents = state.extents.range(offset as u32, (to as u32).max(offset as u32));
        let on_disk = |e: &Extent| matches!(e.location, Location::Disk { .. });
        extents.iter().all(on_disk).then_some(extents)
    }

    fn send_locations(&self, request: &ClientRequest, extents: Vec<Extent>, cx: &mut Context) {
        let ClientChunk::Locate { handle, offset, len } = request.msg else { unreachable!() };
        let session = cx.current_lease().expect("`admit_read` has checked the lease");
        let mut to = (offset + u64::from(len)).min(u64::from(self.chunk.state.length));
        let mut places = vec![];
        let mut bytes = 0;
        for extent in &extents {
            let Some(place) = cx.store.place_of(extent) else { return cx.refuse(request, Code::Busy) };
            bytes += LOCATION_BYTES + place.crcs.len() * CRC_BYTES;
            if bytes > LOCATIONS_BYTES_MAX {
                to = u64::from(place.offset);
                break;
            }
            places.push(place);
        }
        let token = cx.validity_tokens.token(handle, cx.store.next_nonce(), &mut cx.out);
        let len = to.saturating_sub(offset) as u32;
        cx.reply(request.reply_to, ClientChunkReply::Located { session, token, len, places });
    }
}
