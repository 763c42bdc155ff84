//! Reads of files. A read that fails is repeated block by block. So an error that happens once costs nothing,
//! and a bad sector no more than its block.

use super::queue::Class;
use bytes::Bytes;
use common::Mutant;
use common::limits::BLOCK_BYTES;

/// Substitute for an unreadable block. It never decodes as a checksum page, and passes a data checksum only
/// if the data really was all 0xff.
const UNREADABLE_BLOCK: [u8; BLOCK_BYTES] = [0xff; BLOCK_BYTES];

#[derive(Clone, Debug)]
pub struct DiskRead {
    pub class: Class,
    /// Whether it passes the page cache, which would hide damage on the disk.
    pub is_direct: bool,
    offset: u64,
    len: u32,
    /// The data read so far in the block-by-block retry. `None` until the first attempt has failed.
    retried_data: Option<Vec<u8>>,
}

impl DiskRead {
    /// A read of whole blocks.
    pub fn new(offset: u64, len: u32, class: Class) -> DiskRead {
        assert!((len as usize).is_multiple_of(BLOCK_BYTES));
        DiskRead { class, is_direct: class == Class::Scrub, offset, len, retried_data: None }
    }

    /// What to read next: offset and length.
    pub fn next_range(&self) -> (u64, u32) {
        match &self.retried_data {
            None => (self.offset, self.len),
            Some(read) => (self.offset + read.len() as u64, BLOCK_BYTES as u32),
        }
    }

    /// Takes the result of an operation. Returns the data when it is complete.
    pub fn on_result(&mut self, result: Result<Bytes, String>) -> Option<Bytes> {
        let Some(blocks) = &mut self.retried_data else {
            if result.is_err() && !Mutant::ReadOnce.on() {
                self.retried_data = Some(Vec::with_capacity(self.len as usize));
                return None;
            }
            return Some(
                result.unwrap_or_else(|_| UNREADABLE_BLOCK.repeat(self.len as usize / BLOCK_BYTES).into()),
            );
        };
        match result {
            Ok(block) => blocks.extend_from_slice(&block),
            Err(_) => blocks.extend_from_slice(&UNREADABLE_BLOCK),
        }
        self.retried_data.take_if(|read| read.len() == self.len as usize).map(Bytes::from)
    }
}
