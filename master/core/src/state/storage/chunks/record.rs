//! The masters' record of one chunk, and its encoding.

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use common::{Epoch, ErasureCode, Feature, FileId, Rules, StoreId};
use std::num::NonZeroU8;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// The number of the chunk's configuration. It increases when the replicas or the primary change, and
    /// with each takeover.
    pub epoch: Epoch,
    /// Length in bytes: final if the chunk is sealed, else as last reported.
    pub length: u64,
    pub file: FileId,
    /// The id of the chunk's list of stores (`Chunks::holders`).
    pub replica_set: u32,
    /// The replica that orders the writes.
    pub primary: StoreId,
    /// The configured number of replicas. Higher values stand for an erasure code (`Chunk::code`).
    pub replication: u8,
    /// Whether the length is final.
    pub sealed: bool,
    pub(crate) attained: AttainedReplicas,
}

impl Chunk {
    /// The code, if the chunk has strips instead of replicas. Then it is sealed.
    pub fn code(&self) -> Option<ErasureCode> {
        ErasureCode::from_number(self.replication)
    }
}

/// How many of its wanted replicas a chunk has ever had; by default, all. A replica that is lacking below
/// this number was lost. One above it is only a wish, which must not take the last space of the stores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AttainedReplicas(Option<NonZeroU8>);

impl AttainedReplicas {
    pub fn new(rules: Rules, had: usize, wanted: u8) -> AttainedReplicas {
        if rules.has(Feature::WishedReplicas) { Self::below(had, wanted) } else { Self::default() }
    }

    fn below(had: usize, wanted: u8) -> AttainedReplicas {
        AttainedReplicas(NonZeroU8::new(had as u8).filter(|_| had < wanted.into()))
    }

    /// The number for a chunk that wants this many replicas.
    pub fn of(self, wanted: u8) -> usize {
        self.0.map_or(wanted, |had| had.get().min(wanted)).into()
    }

    /// The value after a policy has changed the wanted number from `before` to `wanted`.
    pub fn with_wanted(self, rules: Rules, before: u8, wanted: u8) -> AttainedReplicas {
        AttainedReplicas::new(rules, self.of(before), wanted)
    }

    /// The value for a chunk that has `present` replicas now.
    pub(super) fn with_present(self, present: impl FnOnce() -> usize, wanted: u8) -> AttainedReplicas {
        self.0.map_or(self, |had| Self::below(present().max(had.get().into()), wanted))
    }
}

/// The last byte has `sealed` in its lowest bit, and `attained` in the others. Those are 0 before
/// `Feature::WishedReplicas`, because earlier builds decode the byte as a `bool`.
impl Encode for Chunk {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        let Chunk { epoch, length, file, replica_set, primary, replication, sealed, attained } = *self;
        let last = attained.0.map_or(0, NonZeroU8::get) << 1 | u8::from(sealed);
        (epoch, length, file, replica_set, primary, replication, last).encode(encoder)
    }
}

impl<Context> Decode<Context> for Chunk {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Chunk, DecodeError> {
        let (epoch, length, file, replica_set, primary, replication) = Decode::decode(decoder)?;
        let last = u8::decode(decoder)?;
        let sealed = last & 1 == 1;
        let attained = AttainedReplicas(NonZeroU8::new(last >> 1));
        Ok(Chunk { epoch, length, file, replica_set, primary, replication, sealed, attained })
    }
}

bincode::impl_borrow_decode!(Chunk);
