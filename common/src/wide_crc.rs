//! CRC-32C for processors that multiply 256 bits without carry, but lack AVX-512: many servers of AMD.
//! `crc-fast` takes twice as long there.

#![expect(unsafe_code, reason = "only the caller can know that the processor has these instructions")]

use std::arch::x86_64::{
    __m256i, _mm_clmulepi64_si128, _mm_crc32_u8, _mm_crc32_u64, _mm_cvtsi128_si64, _mm_extract_epi64,
    _mm_set_epi64x, _mm_xor_si128, _mm256_castsi256_si128, _mm256_clmulepi64_epi128,
    _mm256_extracti128_si256, _mm256_set_epi64x, _mm256_xor_si256,
};
use std::sync::LazyLock;

/// Bytes consumed by one iteration of the folding loop.
const ROUND_BYTES: usize = 128;
/// For shorter inputs, `crc-fast` is just as fast.
const BYTES_MIN: usize = 2 * ROUND_BYTES;

static CPU_BENEFITS: LazyLock<bool> = LazyLock::new(|| {
    let has_wide = is_x86_feature_detected!("vpclmulqdq") && is_x86_feature_detected!("avx2");
    has_wide && is_x86_feature_detected!("sse4.2") && !is_x86_feature_detected!("avx512vl")
});

/// `x` to the power of `n` modulo the polynomial, with the bits in the order in which the checksum has them.
const fn x_pow_mod(n: u32) -> i64 {
    let mut power = 1_u32 << 31;
    let mut left = n;
    while left > 0 {
        power = (power >> 1) ^ if power & 1 == 1 { 0x82f6_3b78 } else { 0 };
        left -= 1;
    }
    (power as i64) << 1
}

/// Multipliers for the two halves of a 128-bit lane.
struct FoldFactors {
    low: i64,
    high: i64,
}

/// The multipliers that fold a lane forward by `bits`.
const fn factors(bits: u32) -> FoldFactors {
    FoldFactors { low: x_pow_mod(bits + 32), high: x_pow_mod(bits - 32) }
}

/// CRC-32C of `bytes`. `None` if `crc-fast` is at least as fast.
pub fn crc32c(bytes: &[u8]) -> Option<u32> {
    if bytes.len() < BYTES_MIN || !*CPU_BENEFITS {
        return None;
    }
    // SAFETY: the processor has these instructions.
    Some(unsafe { crc_by_folding(bytes) })
}

#[target_feature(enable = "avx2,vpclmulqdq,pclmulqdq,sse4.2")]
fn load(bytes: &[u8; 32]) -> __m256i {
    let (parts, _) = bytes.as_chunks::<8>();
    let [a, b, c, d] = [0, 1, 2, 3].map(|n| i64::from_le_bytes(parts[n]));
    _mm256_set_epi64x(d, c, b, a)
}

#[target_feature(enable = "avx2,vpclmulqdq,pclmulqdq,sse4.2")]
fn fold(value: __m256i, by: __m256i) -> __m256i {
    _mm256_xor_si256(_mm256_clmulepi64_epi128::<0x00>(value, by), _mm256_clmulepi64_epi128::<0x11>(value, by))
}

#[target_feature(enable = "avx2,vpclmulqdq,pclmulqdq,sse4.2")]
fn broadcast(by: FoldFactors) -> __m256i {
    _mm256_set_epi64x(by.high, by.low, by.high, by.low)
}

#[target_feature(enable = "avx2,vpclmulqdq,pclmulqdq,sse4.2")]
fn crc_by_folding(bytes: &[u8]) -> u32 {
    const FOLD_ROUND: FoldFactors = factors(8 * ROUND_BYTES as u32);
    const FOLD_32_BYTES: FoldFactors = factors(256);
    const FOLD_16_BYTES: FoldFactors = factors(128);
    let (rounds, rest) = bytes.as_chunks::<ROUND_BYTES>();
    let loaded = |round: &[u8; ROUND_BYTES]| {
        let (parts, _) = round.as_chunks::<32>();
        [load(&parts[0]), load(&parts[1]), load(&parts[2]), load(&parts[3])]
    };
    let mut sums = loaded(&rounds[0]);
    sums[0] = _mm256_xor_si256(sums[0], _mm256_set_epi64x(0, 0, 0, 0xffff_ffff));
    let by = broadcast(FOLD_ROUND);
    for round in &rounds[1..] {
        let next = loaded(round);
        for n in 0..4 {
            sums[n] = _mm256_xor_si256(fold(sums[n], by), next[n]);
        }
    }
    let by = broadcast(FOLD_32_BYTES);
    let [a, b, c, d] = sums;
    let sum = _mm256_xor_si256(fold(a, by), b);
    let sum = _mm256_xor_si256(fold(sum, by), c);
    let sum = _mm256_xor_si256(fold(sum, by), d);
    let first = _mm256_castsi256_si128(sum);
    let by = _mm_set_epi64x(FOLD_16_BYTES.high, FOLD_16_BYTES.low);
    let moved =
        _mm_xor_si128(_mm_clmulepi64_si128::<0x00>(first, by), _mm_clmulepi64_si128::<0x11>(first, by));
    let last = _mm_xor_si128(moved, _mm256_extracti128_si256::<1>(sum));
    let mut crc = _mm_crc32_u64(0, _mm_cvtsi128_si64(last) as u64);
    crc = _mm_crc32_u64(crc, _mm_extract_epi64::<1>(last) as u64);
    let (words, bytes) = rest.as_chunks::<8>();
    for word in words {
        crc = _mm_crc32_u64(crc, u64::from_le_bytes(*word));
    }
    bytes.iter().fold(crc as u32, |crc, byte| _mm_crc32_u8(crc, *byte)) ^ 0xffff_ffff
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_agrees_with_the_other_way() {
        let bytes: Vec<u8> = (0..70_000_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        for length in (0..3 * ROUND_BYTES).chain([4095, 4096, 4097, 65_536]) {
            for start in [0, 1, 7] {
                let part = &bytes[start..start + length];
                let wanted = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, part) as u32;
                assert!(crc32c(part).is_none_or(|crc| crc == wanted), "{length} bytes from {start}");
            }
        }
    }
}
