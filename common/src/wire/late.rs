//! Fields that a message has gained after a release.

use bincode::de::read::Reader;
use bincode::de::{BorrowDecoder, Decoder};
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{BorrowDecode, Decode, Encode};

pub const LATE_FIELDS_RULES: u16 = crate::Feature::LateFields.version();

/// An optional last field of a frame's body, which earlier builds lack. The default value is not sent, and a
/// missing field decodes to the default.
///
/// Nothing may follow the field, so it cannot be in a list or a stored value. Further fields nest: `Late<A>`
/// becomes `Late<(A, Late<B>)>`. A receiver may ignore the field, so it must not restrict a request.
/// "Versions" in `common/WIRE.md` says which peers may be sent a non-default value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Late<T>(pub T);

impl<T: Encode + Default + PartialEq> Encode for Late<T> {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        if self.0 == T::default() { Ok(()) } else { self.0.encode(encoder) }
    }
}

impl<Context, T: Decode<Context> + Default> Decode<Context> for Late<T> {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        // Bodies are decoded from memory, where the reader can always look ahead.
        match decoder.reader().peek_read(1) {
            Some(_) => T::decode(decoder).map(Late),
            None => Ok(Late::default()),
        }
    }
}

// `#[derive(Decode)]` requires this of each field.
impl<'de, Context, T: Decode<Context> + Default> BorrowDecode<'de, Context> for Late<T> {
    fn borrow_decode<D: BorrowDecoder<'de, Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        Decode::decode(decoder)
    }
}
