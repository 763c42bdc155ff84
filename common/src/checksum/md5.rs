//! MD5 (RFC 1321), which S3 needs for the ETag of each put.
//!
//! Each of the 64 steps of a block needs the result of the step before, so the speed depends only on the number
//! of operations between two results. Here, all that does not need the latest result is added up beforehand.

use std::hint::black_box;

const BLOCK_BYTES: usize = 64;
const LENGTH_BYTES: usize = 8;

static SINES: [u32; 64] = [
    0xd76a_a478,
    0xe8c7_b756,
    0x2420_70db,
    0xc1bd_ceee,
    0xf57c_0faf,
    0x4787_c62a,
    0xa830_4613,
    0xfd46_9501,
    0x6980_98d8,
    0x8b44_f7af,
    0xffff_5bb1,
    0x895c_d7be,
    0x6b90_1122,
    0xfd98_7193,
    0xa679_438e,
    0x49b4_0821,
    0xf61e_2562,
    0xc040_b340,
    0x265e_5a51,
    0xe9b6_c7aa,
    0xd62f_105d,
    0x0244_1453,
    0xd8a1_e681,
    0xe7d3_fbc8,
    0x21e1_cde6,
    0xc337_07d6,
    0xf4d5_0d87,
    0x455a_14ed,
    0xa9e3_e905,
    0xfcef_a3f8,
    0x676f_02d9,
    0x8d2a_4c8a,
    0xfffa_3942,
    0x8771_f681,
    0x6d9d_6122,
    0xfde5_380c,
    0xa4be_ea44,
    0x4bde_cfa9,
    0xf6bb_4b60,
    0xbebf_bc70,
    0x289b_7ec6,
    0xeaa1_27fa,
    0xd4ef_3085,
    0x0488_1d05,
    0xd9d4_d039,
    0xe6db_99e5,
    0x1fa2_7cf8,
    0xc4ac_5665,
    0xf429_2244,
    0x432a_ff97,
    0xab94_23a7,
    0xfc93_a039,
    0x655b_59c3,
    0x8f0c_cc92,
    0xffef_f47d,
    0x8584_5dd1,
    0x6fa8_7e4f,
    0xfe2c_e6e0,
    0xa301_4314,
    0x4e08_11a1,
    0xf753_7e82,
    0xbd3a_f235,
    0x2ad7_d2bb,
    0xeb86_d391,
];
const ROTATIONS: [[u32; 4]; 4] = [[7, 12, 17, 22], [5, 9, 14, 20], [4, 11, 16, 23], [6, 10, 15, 21]];

/// MD5 of the bytes that were added so far.
#[derive(Clone, Debug)]
pub struct Md5 {
    state: [u32; 4],
    length: u64,
    /// Begins with the bytes after the last whole block.
    tail: [u8; BLOCK_BYTES],
}

impl Default for Md5 {
    fn default() -> Md5 {
        Md5 { state: [0x6745_2301, 0xefcd_ab89, 0x98ba_dcfe, 0x1032_5476], length: 0, tail: [0; BLOCK_BYTES] }
    }
}

impl Md5 {
    pub fn add(&mut self, mut bytes: &[u8]) {
        let filled = self.tail_len();
        self.length += bytes.len() as u64;
        if filled > 0 {
            let (head, rest) = bytes.split_at(bytes.len().min(BLOCK_BYTES - filled));
            self.tail[filled..filled + head.len()].copy_from_slice(head);
            if filled + head.len() == BLOCK_BYTES {
                self.state = compress(self.state, &[self.tail]);
            }
            bytes = rest;
        }

        let (blocks, rest) = bytes.as_chunks::<BLOCK_BYTES>();
        self.state = compress(self.state, blocks);
        self.tail[..rest.len()].copy_from_slice(rest);
    }

    pub fn finish(mut self) -> [u8; 16] {
        let bits = self.length.wrapping_mul(8);
        self.add(&[0x80]);
        let zeros = (2 * BLOCK_BYTES - LENGTH_BYTES - self.tail_len()) % BLOCK_BYTES;
        self.add(&[0; BLOCK_BYTES][..zeros]);
        self.add(&bits.to_le_bytes());
        std::array::from_fn(|n| self.state[n / 4].to_le_bytes()[n % 4])
    }

    fn tail_len(&self) -> usize {
        (self.length % BLOCK_BYTES as u64) as usize
    }
}

fn compress(mut state: [u32; 4], blocks: &[[u8; BLOCK_BYTES]]) -> [u32; 4] {
    for block in blocks {
        // The compiler would add known constants last, where the next step has to wait for that.
        let sines = black_box(&SINES);
        let mixed = round(state, 0, block, sines);
        let mixed = round(mixed, 16, block, sines);
        let mixed = round(mixed, 32, block, sines);
        let mixed = round(mixed, 48, block, sines);
        state = std::array::from_fn(|n| state[n].wrapping_add(mixed[n]));
    }
    state
}

/// The steps are written out, so that their numbers are constants at each level of optimization.
#[inline(always)]
fn round(state: [u32; 4], first: usize, block: &[u8; BLOCK_BYTES], sines: &[u32; 64]) -> [u32; 4] {
    let state = four_steps(state, first, block, sines);
    let state = four_steps(state, first + 4, block, sines);
    let state = four_steps(state, first + 8, block, sines);
    four_steps(state, first + 12, block, sines)
}

#[inline(always)]
fn four_steps(state: [u32; 4], first: usize, block: &[u8; BLOCK_BYTES], sines: &[u32; 64]) -> [u32; 4] {
    let state = step(state, first, block, sines);
    let state = step(state, first + 1, block, sines);
    let state = step(state, first + 2, block, sines);
    step(state, first + 3, block, sines)
}

#[inline(always)]
fn step(state: [u32; 4], number: usize, block: &[u8; BLOCK_BYTES], sines: &[u32; 64]) -> [u32; 4] {
    // `b` is the latest result. The two terms of the second round share no bit, so they can be added apart.
    let [a, b, c, d] = state;
    let (index, early, late) = match number / 16 {
        0 => (number, 0, d ^ (b & (c ^ d))),
        1 => (5 * number + 1, c & !d, b & d),
        2 => (3 * number + 5, 0, b ^ (c ^ d)),
        _ => (7 * number, 0, c ^ (b | !d)),
    };
    let word = u32::from_le_bytes(block.as_chunks::<4>().0[index % 16]);
    let sum = a.wrapping_add(word).wrapping_add(sines[number]).wrapping_add(early).wrapping_add(late);
    [d, b.wrapping_add(sum.rotate_left(ROTATIONS[number / 16][number % 4])), b, c]
}
