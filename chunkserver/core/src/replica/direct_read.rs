//! Direct reads: clients on the same host read the store's files themselves (`common::wire::local`). The
//! store tells them where data is, together with a validity token. The token stays in the validity table
//! as long as the data is there and a read would return just this data.
//!
//! The store gives a token only if it could answer a read at once: it has a lease, and knows of no write to
//! the chunk that may or may not be committed. Any change of that goes through `Chunks` (`touch`,
//! `state_mut`, `insert` and `remove`), which removes the token. The lease is in the table as well. Blocks
//! are not overwritten while a chunk refers to them.

use crate::io::{Outbox, Output};
use crate::node::{ClientRequest, Node, handle_of, refuse};
use crate::replica::reads::ReadFor;
use crate::store::index::{Extent, Location};
use common::limits::LOCATED_BYTES_MAX;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::local::{ValidityUpdate, slot_of};
use common::{ChunkHandle, Code, Mutant};
use std::collections::BTreeMap;

/// Approximate maximum size of the locations in one response, in bytes. Further ones are left out.
const PLACES_BYTES: usize = 12 * 1024;
/// Maximum size of a location without its checksums, and of one checksum, in bytes.
const PLACE_BYTES: usize = 32;
const CRC_BYTES: usize = 5;

/// The tokens in the validity table.
#[derive(Clone, Debug, Default)]
pub(crate) struct ValidityTokens(BTreeMap<u32, u64>);

impl ValidityTokens {
    /// The token of the chunk's slot. If it has none, it gets the token `fresh`.
    fn token(&mut self, handle: ChunkHandle, fresh: u64, out: &mut Outbox) -> u64 {
        let slot = slot_of(handle);
        *self.0.entry(slot).or_insert_with(|| {
            out.push(Output::Validity(ValidityUpdate::Slot { slot, token: fresh }));
            fresh
        })
    }

    /// Removes the token of a chunk that may have changed.
    pub fn clear(&mut self, handle: ChunkHandle, out: &mut Outbox) {
        let slot = slot_of(handle);
        if !Mutant::StampStays.on() && self.0.remove(&slot).is_some() {
            out.push(Output::Validity(ValidityUpdate::Slot { slot, token: 0 }));
        }
    }
}

impl Node {
    /// A client on this host asks where data is.
    pub(crate) fn locate(&mut self, ask: ClientRequest, out: &mut Outbox) {
        let ClientChunk::Locate { offset, len, .. } = ask.msg else { unreachable!() };
        if len == 0 || len > LOCATED_BYTES_MAX || offset > u64::from(u32::MAX) {
            return refuse(&ask, Code::BadArgument, out);
        }
        let Some(ask) = self.may_serve(ask, out) else {
            return;
        };
        let extents = match self.at_rest(&ask) {
            Some(extents) => extents,
            None => return refuse(&ask, Code::Busy, out),
        };
        let missing = extents.iter().flat_map(|e| self.store.missing_pages(e)).collect::<Vec<_>>();
        if missing.is_empty() {
            return self.located(ask, extents, out);
        }
        let job = self.store.load_pages(missing, out);
        self.reads.insert(job, ReadFor::Locate(Box::new(ask)));
    }

    /// The extents in the requested range, if all writes to the chunk are committed and all of this data is
    /// in extents.
    fn at_rest(&self, ask: &ClientRequest) -> Option<Vec<Extent>> {
        let ClientChunk::Locate { offset, len, .. } = ask.msg else { unreachable!() };
        let chunk = &self.chunks[&handle_of(&ask.msg)];
        let state = &chunk.state;
        if !(state.tail.is_empty() && chunk.is_settled() || Mutant::StampWithTail.on()) {
            return None;
        }
        let to = (offset + u64::from(len)).min(u64::from(state.length));
        let extents = state.extents.range(offset as u32, (to as u32).max(offset as u32));
        let on_disk = |e: &Extent| matches!(e.location, Location::Disk { .. });
        extents.iter().all(on_disk).then_some(extents)
    }

    /// The checksums are in memory.
    pub(crate) fn pages_loaded(&mut self, ask: ClientRequest, out: &mut Outbox) {
        // The chunk may have changed in the meantime.
        let Some(ask) = self.may_serve(ask, out) else { return };
        let extents = self.at_rest(&ask);
        match extents.filter(|all| all.iter().all(|e| self.store.missing_pages(e).is_empty())) {
            Some(extents) => self.located(ask, extents, out),
            None => refuse(&ask, Code::Busy, out),
        }
    }

    fn located(&mut self, ask: ClientRequest, extents: Vec<Extent>, out: &mut Outbox) {
        let ClientChunk::Locate { handle, offset, len } = ask.msg else { unreachable!() };
        let session = self.in_session().expect("`may_serve` has checked the lease");
        let mut to = (offset + u64::from(len)).min(u64::from(self.chunks[&handle].state.length));
        let (mut places, mut bytes) = (vec![], 0);
        for extent in &extents {
            let Some(place) = self.store.place_of(extent) else {
                return refuse(&ask, Code::Busy, out);
            };
            bytes += PLACE_BYTES + place.crcs.len() * CRC_BYTES;
            if bytes > PLACES_BYTES {
                to = u64::from(place.offset);
                break;
            }
            places.push(place);
        }
        let fresh = self.store.next_nonce();
        let token = self.validity_tokens.token(handle, fresh, out);
        let len = to.saturating_sub(offset) as u32;
        let msg = ClientChunkReply::Located { session, token, len, places };
        out.push(Output::Reply { conn: ask.conn, request: ask.request, msg, data: vec![] });
    }
}
