//! Conditions of changes. The masters check them when they apply the change, and refuse it if they do not
//! hold.

use super::mutations::Mutation;
use crate::{ChunkHandle, ClientId, Epoch, FileId};
use bincode::de::Decoder;
use bincode::de::read::Reader;
use bincode::error::DecodeError;
use bincode::{Decode, Encode};
use std::collections::BTreeSet;

pub const CONDITION_RULES: u16 = crate::Feature::Conditions.version();

/// A change with a condition.
#[derive(Clone, Debug, PartialEq, Eq, Encode)]
pub struct Conditional {
    pub condition: Condition,
    /// No `Mutation::Conditional` itself, except for one with `Epochs` or `Rights` within one with `Holder`.
    pub change: Box<Mutation>,
}

/// What must hold for a change to take effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Condition {
    /// The change enters the log before this time, in nanoseconds since 1970 by the clock of the leading
    /// master (`MasterRequest::Time`). Otherwise it is refused with `Busy`. For `PutObject`, `DeleteObjects`,
    /// `Publish`, `Rename`, `Replace` and `Unlink`.
    Before(i64),
    /// The client knows which chunks lose data, and their epochs, so it will inform the right primaries.
    /// Otherwise it is refused with `StaleEpoch`. For `Truncate`, `Empty` and `Punch`.
    Epochs(EpochDigest),
    /// This holder still has its locks. Otherwise the change is refused with `ClientEnded`. For the changes
    /// of `Mutation::can_undo_later_changes`, with `Feature::HolderConditions`.
    Holder(ClientId),
    /// For `SetAttr` and `SetXattr`, with `Feature::RightsConditions`.
    Rights(AssumedRights),
}

/// What a mount took for the rights of an inode when it allowed or computed a change. `None` matches anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AssumedRights {
    /// The inode that is changed.
    pub file: FileId,
    /// If it has another owner, the change is refused with `NotYours`.
    pub owner: Option<u32>,
    /// If its mode differs in more than the set-id bits, the change is refused with `ConditionFailed`.
    pub mode: Option<u32>,
}

/// A hash of the handles and epochs of chunks, in the order of their file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct EpochDigest(u64);

impl FromIterator<(ChunkHandle, Epoch)> for EpochDigest {
    fn from_iter<I: IntoIterator<Item = (ChunkHandle, Epoch)>>(chunks: I) -> EpochDigest {
        /// An odd factor makes each step reversible, so changing a single epoch always changes the hash.
        const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
        let numbers = chunks.into_iter().flat_map(|(handle, epoch)| [handle.0, epoch.0]);
        EpochDigest(numbers.fold(0, |hash: u64, number| (hash.rotate_left(23) ^ number).wrapping_mul(FACTOR)))
    }
}

impl Mutation {
    /// This change with a condition.
    pub fn only_if(self, condition: Condition) -> Mutation {
        Mutation::Conditional(Conditional { condition, change: Box::new(self) })
    }

    /// The change itself, without its conditions.
    pub fn unconditional(&self) -> &Mutation {
        match self {
            Mutation::Conditional(conditional) => conditional.change.unconditional(),
            change => change,
        }
    }

    /// Whether this change, if a mount sent it too late, could spoil what the next holder of a lock has done.
    pub fn can_undo_later_changes(&self) -> bool {
        use Mutation::*;
        let change = self.unconditional();
        matches!(change, Truncate { .. } | Empty { .. } | Punch { .. })
            || matches!(change, Extend { .. } | AddHole { .. } | FillHole { .. })
            || matches!(change, BeginClone { .. } | EndClone { length: Some(_), .. })
            || matches!(change, Unlink { .. } | Rename { .. } | Exchange { .. } | ByUser { .. })
            || matches!(change, SetAttr { .. } | SetXattr { .. })
    }

    /// Returns a function that tells whether this change removes data from a chunk of its file. Its arguments
    /// are the chunk and the offset in the file at which that ends.
    pub fn removes_data_from(&self) -> impl Fn(ChunkHandle, u64) -> bool {
        let punched: BTreeSet<ChunkHandle> = match self {
            Mutation::Punch { chunks, .. } => chunks.iter().copied().collect(),
            _ => BTreeSet::new(),
        };
        move |handle, end| match self {
            _ if handle == ChunkHandle::HOLE => false,
            Mutation::Truncate { length, .. } => end > *length,
            Mutation::Empty { .. } => true,
            _ => punched.contains(&handle),
        }
    }
}

impl<Context> Decode<Context> for Conditional {
    /// Refuses other nested conditions before it decodes them: enough of them would overflow the stack.
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Conditional, DecodeError> {
        /// The variant index of `Mutation::Conditional` on the wire.
        const CONDITIONAL: u8 = 46;
        /// The largest one-byte varint. A greater first byte starts a longer varint, which could also encode
        /// `CONDITIONAL`.
        const ONE_BYTE_VARINT_MAX: u8 = 250;
        /// The variant index of `Condition::Epochs`.
        const EPOCHS: u8 = 1;
        /// The variant index of `Condition::Rights`.
        const RIGHTS: u8 = 3;
        let condition = Decode::decode(decoder)?;
        let may_nest = matches!(condition, Condition::Holder(_))
            && matches!(decoder.reader().peek_read(2), Some([CONDITIONAL, EPOCHS | RIGHTS]));
        if !may_nest
            && decoder
                .reader()
                .peek_read(1)
                .is_some_and(|next| next[0] == CONDITIONAL || next[0] > ONE_BYTE_VARINT_MAX)
        {
            return Err(DecodeError::Other("a change has two conditions"));
        }
        Ok(Conditional { condition, change: Decode::decode(decoder)? })
    }
}
bincode::impl_borrow_decode!(Conditional);
