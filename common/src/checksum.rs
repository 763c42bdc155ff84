//! CRC-32C (Castagnoli), used for data blocks, frames and log records; CRC-64 for whole strips; MD5 for ETags.

mod md5;

use crate::limits::BLOCK_BYTES;
pub use md5::Md5;

/// CRC-32C of `bytes`.
pub fn crc32c(bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if let Some(crc) = crate::wide_crc::crc32c(bytes) {
        return crc;
    }
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, bytes) as u32
}

/// CRC-32C of each 4 KiB checksum block of `bytes`; the last block may be shorter.
pub fn slice_crcs(bytes: &[u8]) -> Vec<u32> {
    bytes.chunks(BLOCK_BYTES).map(crc32c).collect()
}

/// Index of the first checksum block that does not match its checksum, if any. If there are too few or too
/// many checksums, it is the index of the first one that is missing or surplus.
pub fn first_mismatch(bytes: &[u8], crcs: &[u32]) -> Option<usize> {
    let slices = bytes.len().div_ceil(BLOCK_BYTES);
    if slices != crcs.len() {
        return Some(slices.min(crcs.len()));
    }
    bytes.chunks(BLOCK_BYTES).zip(crcs).position(|(slice, crc)| crc32c(slice) != *crc)
}

/// CRC-64/NVME of the bytes that were added so far.
#[derive(Clone, Debug)]
pub struct Crc64(Box<crc_fast::Digest>);

impl Default for Crc64 {
    fn default() -> Crc64 {
        Crc64(Box::new(crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc64Nvme)))
    }
}

impl Crc64 {
    pub fn add(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub fn value(&self) -> u64 {
        self.0.finalize()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_polynomial_is_castagnoli() {
        // RFC 3720, appendix B.4.
        assert_eq!(crc32c(&[0; 32]), 0x8a91_36aa);
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
    }

    #[test]
    fn the_long_checksum_is_that_of_nvme_however_the_bytes_are_divided() {
        let mut crc = Crc64::default();
        crc.add(b"1234");
        crc.add(b"56789");
        assert_eq!(crc.value(), 0xae8b_1486_0a79_9888);
    }

    #[test]
    fn a_flipped_bit_is_found_where_it_is() {
        let mut bytes = vec![7u8; 3 * BLOCK_BYTES + 5];
        let crcs = slice_crcs(&bytes);
        assert_eq!(crcs.len(), 4);
        assert_eq!(first_mismatch(&bytes, &crcs), None);
        bytes[3 * BLOCK_BYTES + 4] ^= 1;
        assert_eq!(first_mismatch(&bytes, &crcs), Some(3));
        assert_eq!(first_mismatch(&bytes, &crcs[..2]), Some(2));
    }
}
