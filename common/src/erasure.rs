//! Erasure codes. A coded chunk is cut into successive data strips of equal length, and has parity strips as
//! well. With k data strips, any k strips suffice to reconstruct the chunk.

mod combination;

pub use combination::Combination;

use crate::limits::BLOCK_BYTES;
use bincode::{Decode, Encode};
use std::fmt;
use std::str::FromStr;

pub const ERASURE_RULES: u16 = crate::Feature::Erasure.version();
/// Maximum number of strips of a chunk.
pub const STRIPS_MAX: usize = 11;
/// Minimum length of a chunk for erasure coding, in bytes. Shorter chunks stay replicated.
pub const CODED_BYTES_MIN: u64 = 1024 * 1024;

/// The numbers of data strips and parity strips, such as `4+2`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode)]
pub struct ErasureCode(u8);

impl ErasureCode {
    /// All codes, by their number of strips.
    pub const ALL: [ErasureCode; 4] =
        [ErasureCode(0x22), ErasureCode(0x32), ErasureCode(0x42), ErasureCode(0x83)];

    /// The inverse of `number`. These numbers never collide with replica counts, which are all lower.
    pub fn from_number(number: u8) -> Option<ErasureCode> {
        ErasureCode::ALL.into_iter().find(|code| code.0 == number)
    }

    /// The code as a byte: data strips in the high four bits, parity strips in the low four.
    pub fn number(self) -> u8 {
        self.0
    }

    /// The number of data strips, which come first.
    pub fn data(self) -> usize {
        usize::from(self.0 >> 4)
    }

    /// The number of parity strips, which is also how many strips can be lost without data loss.
    pub fn parity(self) -> usize {
        usize::from(self.0 & 15)
    }

    /// The number of all strips.
    pub fn strips(self) -> usize {
        self.data() + self.parity()
    }

    /// The length of each strip of a chunk with this many bytes. It is a multiple of the block size: zeros
    /// follow the data.
    pub fn strip_bytes(self, length: u32) -> u32 {
        length.div_ceil(self.data() as u32).next_multiple_of(BLOCK_BYTES as u32)
    }

    /// The total size of all strips of a chunk of `length` bytes.
    pub fn stored_bytes(self, length: u32) -> u64 {
        u64::from(self.strip_bytes(length)) * self.strips() as u64
    }
}

impl fmt::Display for ErasureCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data(), self.parity())
    }
}

impl fmt::Debug for ErasureCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for ErasureCode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ErasureCode, &'static str> {
        let found = ErasureCode::ALL.into_iter().find(|code| code.to_string() == text);
        found.ok_or("the codes are 2+2, 3+2, 4+2 and 8+3")
    }
}

impl<C> Decode<C> for ErasureCode {
    fn decode<D: bincode::de::Decoder<Context = C>>(d: &mut D) -> Result<Self, bincode::error::DecodeError> {
        ErasureCode::from_number(u8::decode(d)?)
            .ok_or(bincode::error::DecodeError::Other("unknown erasure code"))
    }
}

bincode::impl_borrow_decode!(ErasureCode);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ChunkHandle;
    use crate::limits::REPLICATION_MAX;

    #[test]
    fn codes_have_names_and_numbers_of_their_own() {
        assert_eq!(ErasureCode::ALL.map(|code| code.to_string()), ["2+2", "3+2", "4+2", "8+3"]);
        for code in ErasureCode::ALL {
            assert_eq!(code.to_string().parse(), Ok(code));
            assert!(code.number() > REPLICATION_MAX && code.strips() <= STRIPS_MAX);
        }
        assert!("2+1".parse::<ErasureCode>().is_err());
        assert!(crate::wire::from_slice::<ErasureCode>(&[0x21]).is_err());
    }

    #[test]
    fn strips_are_whole_blocks() {
        let code: ErasureCode = "3+2".parse().unwrap();
        assert_eq!([1, 12_288, 12_289].map(|length| code.strip_bytes(length)), [4096, 4096, 8192]);
        assert_eq!(code.stored_bytes(64 << 20), 5 * 22_372_352);
    }

    #[test]
    fn the_handle_of_a_strip_names_its_chunk_and_position() {
        let chunk = ChunkHandle::new(0, (1 << 48) - 1);
        assert_eq!((chunk.position(), chunk.chunk()), (None, chunk));
        for position in 0..STRIPS_MAX {
            let strip = chunk.strip(position);
            assert_eq!((strip.position(), strip.chunk(), strip.counter()), (Some(position), chunk, chunk.0));
        }
        assert_eq!(ChunkHandle(7).strip(2).to_string(), "ch_00007/2");
    }
}
