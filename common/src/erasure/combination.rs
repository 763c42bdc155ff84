//! Computes one part of a row from others. The code is linear over GF(2^16), so each part is a weighted sum of
//! any `code.data()` other parts. The library's decoder would instead transform a table of 65,536 entries and
//! a copy of the whole row for each call, which takes many times as long.

use super::ErasureCode;
use reed_solomon_simd::engine::{DefaultEngine, Engine, GF_MODULUS, GfElement, tables};

/// The library codes units of this many bytes: the low bytes of 32 elements, and then their high bytes.
const UNIT_BYTES: usize = 64;
/// The sum is computed in tiles of this many bytes, which stay in the processor's first cache.
const TILE_BYTES: usize = 8192;

/// Computes the part at one position from the parts at `code.data()` others, for any row. A row is the same
/// range of each strip. The parts are added one by one, so none has to be kept for the sum.
#[derive(Clone, Debug)]
pub struct Combination {
    /// For each source, the logarithm of the factor by which the sum is multiplied after its part.
    factors: Vec<GfElement>,
}

impl Combination {
    /// # Panics
    /// If `sources` are not `code.data()` different positions other than `wanted`.
    pub fn new(code: ErasureCode, sources: &[usize], wanted: usize) -> Combination {
        assert_eq!(sources.len(), code.data(), "the row has enough parts");
        // Horner's scheme needs no second buffer: `a x + b y` is `(x a / b + y) b`.
        let weights = weights(code, sources, wanted);
        let next_weights = weights[1..].iter().chain(&[1]);
        Combination { factors: weights.iter().zip(next_weights).map(|(a, b)| log(divide(*a, *b))).collect() }
    }

    /// Adds the part of the source with this index, in whole blocks. The sources must come in their order. The
    /// first one overwrites `sum`, which is the wanted part after the last one.
    // A generic or inlined function would be compiled in the crates of clients, which tests do not optimise.
    #[inline(never)]
    pub fn add_part(&self, source: usize, part: &[u8], sum: &mut [u8]) {
        assert!(part.len().is_multiple_of(UNIT_BYTES) && part.len() == sum.len());
        let engine = DefaultEngine::new();
        for (tile, part) in sum.chunks_mut(TILE_BYTES).zip(part.chunks(TILE_BYTES)) {
            if source == 0 {
                tile.copy_from_slice(part);
            } else {
                tile.iter_mut().zip(part).for_each(|(sum, byte)| *sum ^= byte);
            }
            engine.mul(tile.as_chunks_mut().0, self.factors[source]);
        }
    }
}

/// The weight of each of the `sources` in the part at `wanted`, by Gauss-Jordan elimination. No weight is 0,
/// since fewer than `code.data()` parts determine no other part.
fn weights(code: ErasureCode, sources: &[usize], wanted: usize) -> Vec<GfElement> {
    let k = code.data();
    let generator = generator(code);
    // Each data part gives one equation, with a column for each source and the wanted part on the right.
    let equation = |data: usize| sources.iter().chain([&wanted]).map(|at| generator[*at][data]).collect();
    let mut equations: Vec<Vec<GfElement>> = (0..k).map(equation).collect();
    for column in 0..k {
        let found = (column..k).find(|at| equations[*at][column] != 0);
        equations.swap(column, found.expect("any `code.data()` parts are independent"));
        let pivot: Vec<_> = equations[column].iter().map(|x| divide(*x, equations[column][column])).collect();
        for equation in &mut equations {
            let factor = equation[column];
            equation.iter_mut().zip(&pivot).for_each(|(x, y)| *x ^= multiply(*y, factor));
        }
        equations[column] = pivot;
    }
    equations.iter().map(|equation| equation[k]).collect()
}

/// For each position, the weights of the data parts in it. They are found by encoding the identity matrix, so
/// they are those with which the stored parity was computed.
fn generator(code: ErasureCode) -> Vec<Vec<GfElement>> {
    let identity = |data: usize| (0..UNIT_BYTES).map(|at| u8::from(at == data)).collect();
    let mut units: Vec<Vec<u8>> = (0..code.data()).map(identity).collect();
    let parity = reed_solomon_simd::encode(code.data(), code.parity(), &units);
    units.extend(parity.expect("there is a whole unit for each data part"));
    let element = |unit: &[u8], at: usize| GfElement::from_le_bytes([unit[at], unit[at + UNIT_BYTES / 2]]);
    units.iter().map(|unit| (0..code.data()).map(|at| element(unit, at)).collect()).collect()
}

fn log(x: GfElement) -> GfElement {
    assert_ne!(x, 0, "0 has no logarithm");
    tables::get_exp_log().log[usize::from(x)]
}

fn multiply(x: GfElement, y: GfElement) -> GfElement {
    let field = tables::get_exp_log();
    if y == 0 { 0 } else { tables::mul(x, log(y), &field.exp, &field.log) }
}

fn divide(x: GfElement, y: GfElement) -> GfElement {
    let field = tables::get_exp_log();
    tables::mul(x, GF_MODULUS - log(y), &field.exp, &field.log)
}
