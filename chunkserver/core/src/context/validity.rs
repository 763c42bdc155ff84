//! The tokens of the validity table, by which clients on this host know that their direct reads are current
//! (`direct_read.rs`).

use crate::io::{Outbox, Output};
use common::wire::local::{ValidityUpdate, slot_of};
use common::{ChunkHandle, Mutant};
use std::collections::BTreeMap;

/// The tokens by slot.
#[derive(Clone, Debug, Default)]
pub(crate) struct ValidityTokens(BTreeMap<u32, u64>);

impl ValidityTokens {
    /// The token of the chunk's slot. An empty slot gets the token `fresh`.
    pub fn token(&mut self, handle: ChunkHandle, fresh: u64, out: &mut Outbox) -> u64 {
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
