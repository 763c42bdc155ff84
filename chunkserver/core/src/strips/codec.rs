//! The arithmetic of erasure codes. A *row* is the same range of each strip of a chunk. Each 64 bytes are
//! coded alone, so any row of whole blocks can be encoded and decoded by itself.

use bytes::Bytes;
use common::ErasureCode;
use common::erasure::Combination;
use common::limits::BLOCK_BYTES;
use std::collections::{BTreeMap, BTreeSet};

/// The parts of a row that are available, by the position of their strips. All have the same length.
pub(super) type Row = BTreeMap<usize, Bytes>;

/// The parity for all data of a row.
pub(super) fn encode(code: ErasureCode, data: &[Bytes]) -> Vec<Bytes> {
    let parity = reed_solomon_simd::encode(code.data(), code.parity(), data);
    parity.expect("the row has all data, in whole blocks").into_iter().map(Bytes::from).collect()
}

/// Recovers all data parts of a row from at least `code.data()` available parts.
pub(super) fn decode(code: ErasureCode, row: &Row) -> Vec<Bytes> {
    let k = code.data();
    let mut data: Row = row.range(..k).map(|(position, part)| (*position, part.clone())).collect();
    if data.len() < k {
        let parity = row.range(k..).map(|(position, part)| (position - k, part));
        let restored = reed_solomon_simd::decode(k, code.parity(), data.clone(), parity);
        let restored = restored.expect("the row has enough parts, in whole blocks");
        data.extend(restored.into_iter().map(|(position, part)| (position, Bytes::from(part))));
    }
    data.into_values().collect()
}

/// Reconstructs the data or parity part at this position of a row.
pub(super) fn part(code: ErasureCode, row: &Row, position: usize) -> Bytes {
    if let Some(part) = row.get(&position) {
        return part.clone();
    }
    let sources: Vec<usize> = row.keys().copied().take(code.data()).collect();
    let combination = Combination::new(code, &sources, position);
    let mut sum = vec![0; row[&sources[0]].len()];
    for (source, at) in sources.iter().enumerate() {
        combination.add_part(source, &row[at], &mut sum);
    }
    sum.into()
}

/// Self-check: erases `code.parity()` data parts from position `first` on, and returns whether decoding
/// restores them.
pub(super) fn survives_loss(code: ErasureCode, all: &[Bytes], first: usize) -> bool {
    let is_kept =
        |position: usize| (position + code.data() - first % code.data()) % code.data() >= code.parity();
    let left = all
        .iter()
        .cloned()
        .enumerate()
        .filter(|(position, _)| *position >= code.data() || is_kept(*position));
    decode(code, &left.collect()) == all[..code.data()]
}

/// All strips of a chunk that is not empty. Stores compute them row by row instead.
pub fn strips_of(code: ErasureCode, chunk: &[u8]) -> Vec<Bytes> {
    let strip_bytes = code.strip_bytes(chunk.len() as u32) as usize;
    let mut padded = chunk.to_vec();
    padded.resize(strip_bytes * code.data(), 0);
    let mut strips: Vec<Bytes> = padded.chunks(strip_bytes).map(Bytes::copy_from_slice).collect();
    strips.extend(encode(code, &strips));
    strips
}

/// The positions of the wrong parts in a complete row of whole blocks. A strip is wrong in a block if the
/// other strips agree without it, which is unambiguous with two or more parity strips. `None` if the same
/// block is wrong in several strips.
pub fn wrong_strips(code: ErasureCode, row: &[Bytes]) -> Option<BTreeSet<usize>> {
    let mut wrong = BTreeSet::new();
    for at in (0..row[0].len()).step_by(BLOCK_BYTES) {
        let blocks: Vec<Bytes> = row.iter().map(|part| part.slice(at..at + BLOCK_BYTES)).collect();
        let agree_without = |left_out: Option<usize>| {
            let others = || blocks.iter().cloned().enumerate().filter(|(at, _)| Some(*at) != left_out);
            let mut expected = decode(code, &others().take(code.data()).collect());
            expected.extend(encode(code, &expected));
            others().all(|(position, block)| expected[position] == block)
        };
        if !agree_without(None) {
            // The strips that are wrong in earlier blocks are the most likely ones.
            let mut suspects = wrong.iter().copied().chain(0..code.strips());
            let found = suspects.find(|position| agree_without(Some(*position)))?;
            wrong.insert(found);
        }
    }
    Some(wrong)
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::checksum::Crc64;

    /// Bytes without a pattern, which never change.
    fn chunk(length: usize) -> Vec<u8> {
        let next = |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
        std::iter::successors(Some(1), next).map(|state| (state >> 56) as u8).take(length).collect()
    }

    fn crc(bytes: &Bytes) -> u64 {
        let mut crc = Crc64::default();
        crc.add(bytes);
        crc.value()
    }

    /// Stored strips outlive software versions. If this fails after an update of the library, stored parity
    /// would decode to wrong data.
    #[test]
    fn each_code_has_fixed_parity() {
        let parity = |code: ErasureCode| {
            let strips = strips_of(code, &chunk(100_000));
            let crcs: Vec<_> =
                strips[code.data()..].iter().map(|strip| format!("{:016x}", crc(strip))).collect();
            format!("{code}: {}", crcs.join(" "))
        };
        assert_eq!(
            ErasureCode::ALL.map(parity),
            [
                "2+2: ac8d253cf4fe22c6 90f8e57930d827cb",
                "3+2: 9c38d06613b0b133 d4d7aae06668f821",
                "4+2: f07fd9718e267cb1 2ff4fed374debf6e",
                "8+3: 7aa2b923dca79ded b70dc632a64e71f6 8de3e0f50fa0f02e"
            ]
        );
    }

    #[test]
    fn every_strip_comes_back_after_every_pattern_of_losses() {
        for code in ErasureCode::ALL {
            // The strips end in the middle of the second tile of `Combination`.
            let data = chunk(code.data() * 3 * 4096 - 5);
            let strips = strips_of(code, &data);
            assert_eq!(strips.concat()[..data.len()], data);
            for lost in (0_u32..1 << code.strips()).filter(|lost| lost.count_ones() as usize <= code.parity())
            {
                let is_lost = |position: &usize| lost >> position & 1 == 1;
                let row: Row = strips.iter().cloned().enumerate().filter(|(at, _)| !is_lost(at)).collect();
                for position in (0..code.strips()).filter(is_lost) {
                    assert_eq!(part(code, &row, position), strips[position], "{code} without {lost:b}");
                }
            }
        }
    }

    #[test]
    fn a_row_is_coded_like_the_whole_strips() {
        for code in ErasureCode::ALL {
            let strips = strips_of(code, &chunk(code.data() * 3 * 4096));
            let row: Vec<Bytes> = strips.iter().map(|strip| strip.slice(4096..8192)).collect();
            assert_eq!(encode(code, &row[..code.data()]), row[code.data()..]);
        }
    }

    #[test]
    fn a_wrong_strip_is_named_unless_another_one_is_wrong_in_the_same_block() {
        for code in ErasureCode::ALL {
            let strips = strips_of(code, &chunk(code.data() * 2 * 4096));
            let with_changes = |changes: &[(usize, usize)]| {
                let mut row: Vec<Vec<u8>> = strips.iter().map(|strip| strip.to_vec()).collect();
                changes.iter().for_each(|(position, at)| row[*position][*at] ^= 1);
                wrong_strips(code, &row.into_iter().map(Bytes::from).collect::<Vec<_>>())
            };
            assert_eq!(with_changes(&[]), Some([].into()));
            for position in 0..code.strips() {
                assert_eq!(with_changes(&[(position, 5000)]), Some([position].into()), "{code}");
            }
            assert_eq!(with_changes(&[(0, 7), (3, 5000)]), Some([0, 3].into()), "{code}");
            assert_eq!(with_changes(&[(0, 7), (3, 900)]), None, "{code}");
        }
    }

    #[test]
    fn a_trial_loss_notices_any_wrong_parity() {
        for code in ErasureCode::ALL {
            let strips = strips_of(code, &chunk(code.data() * 4096));
            for first in 0..code.data() {
                assert!(survives_loss(code, &strips, first));
                for position in code.data()..code.strips() {
                    let mut wrong = strips.clone();
                    wrong[position] = strips[0].clone();
                    assert!(!survives_loss(code, &wrong, first), "{code}: {position}");
                }
            }
        }
    }
}
