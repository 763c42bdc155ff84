//! Computes one part of a row from others. The code is linear over GF(2^16), so each part is a weighted sum of
//! any `code.data()` other parts. The library's decoder would instead transform a table of 65,536 entries and
//! a copy of the whole row for each call, which takes many times as long.

use super::{Row, encode};
use bytes::Bytes;
use common::ErasureCode;
use reed_solomon_simd::engine::{DefaultEngine, Engine, GF_MODULUS, GfElement, tables};

/// The library codes units of this many bytes: the low bytes of 32 elements, and then their high bytes.
const UNIT_BYTES: usize = 64;
/// The sum is computed in tiles of this many bytes, which stay in the processor's first cache.
const TILE_BYTES: usize = 8192;

/// The part at `position`, which the row lacks. The row has at least `code.data()` parts, in whole blocks.
pub(super) fn combine(code: ErasureCode, row: &Row, position: usize) -> Bytes {
    let (positions, parts): (Vec<usize>, Vec<&Bytes>) = row.iter().take(code.data()).unzip();
    assert_eq!(parts.len(), code.data(), "the row has enough parts");
    let len = parts[0].len();
    assert!(len.is_multiple_of(UNIT_BYTES) && parts.iter().all(|part| part.len() == len));
    // Horner's scheme needs no second buffer: `a x + b y` is `(x a / b + y) b`.
    let weights = weights(code, &positions, position);
    let next_weights = weights[1..].iter().chain(&[1]);
    let factors: Vec<_> = weights.iter().zip(next_weights).map(|(a, b)| log(divide(*a, *b))).collect();
    let (engine, mut sum) = (DefaultEngine::new(), Vec::with_capacity(len));
    for start in (0..len).step_by(TILE_BYTES) {
        let end = len.min(start + TILE_BYTES);
        sum.resize(end, 0);
        let tile = &mut sum[start..];
        for (part, factor) in parts.iter().zip(&factors) {
            tile.iter_mut().zip(&part[start..end]).for_each(|(sum, byte)| *sum ^= byte);
            engine.mul(tile.as_chunks_mut().0, *factor);
        }
    }
    sum.into()
}

/// The weight of each of the `sources` in the part at `wanted`, by Gauss-Jordan elimination. No weight is 0,
/// since fewer than `code.data()` parts determine no other part.
fn weights(code: ErasureCode, sources: &[usize], wanted: usize) -> Vec<GfElement> {
    let (k, generator) = (code.data(), generator(code));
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
    let mut units: Vec<Bytes> = (0..code.data()).map(identity).collect();
    units.extend(encode(code, &units));
    let element = |unit: &Bytes, at: usize| GfElement::from_le_bytes([unit[at], unit[at + UNIT_BYTES / 2]]);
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
