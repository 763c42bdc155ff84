//! The format of a master's small files: a CRC-32C, and the bytes that it covers.

use common::checksum::crc32c;

pub fn wrap(bytes: &[u8]) -> Vec<u8> {
    [&crc32c(bytes).to_le_bytes(), bytes].concat()
}

/// The bytes that `wrap` was given; `None` if the file is damaged.
pub fn verify(file: &[u8]) -> Option<&[u8]> {
    let (crc, bytes) = file.split_first_chunk()?;
    (u32::from_le_bytes(*crc) == crc32c(bytes)).then_some(bytes)
}
