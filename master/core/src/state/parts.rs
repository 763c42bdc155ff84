//! Divides the rows of the state into parts, so that each part fits into a message between masters.

use super::Part;
use bincode::Encode;
use common::Code;
use common::wire::frame::Kind;
use common::wire::{encoded_len, from_slice, to_vec};

/// Maximum size of an encoded part. The rest of a Raft message is reserved for the part's length.
pub const PART_BYTES_MAX: usize = Kind::Raft.payload_bytes_max() - 64;
const PART_ROWS_MAX: usize = 64;
/// Maximum size of a fragment, and of the rows of a part with more than one row.
const PART_BYTES_TARGET: usize = 1024 * 1024;

/// A sink has failed. `keeping_error` holds its error.
pub(super) struct Stopped;

pub(super) type Sink<'a, T> = dyn FnMut(T) -> Result<(), Stopped> + 'a;

/// Lets `encode` write to `emit` without knowing the type of its error, and returns that error.
pub(super) fn keeping_error<E>(
    mut emit: impl FnMut(Vec<u8>) -> Result<(), E>,
    encode: impl FnOnce(&mut Sink<Vec<u8>>) -> Result<(), Stopped>,
) -> Result<(), E> {
    let mut failure = None;
    let outcome = encode(&mut |part| {
        emit(part).map_err(|error| {
            failure = Some(error);
            Stopped
        })
    });
    outcome.map_err(|Stopped| failure.expect("only the sink stops an encoding"))
}

pub(super) fn parts<'a, K: Encode, V: Encode + Clone + 'a>(
    rows: impl Iterator<Item = (K, &'a V)>,
    part: fn(Vec<(K, V)>) -> Part,
    out: &mut Sink<Part>,
) -> Result<(), Stopped> {
    emit_rows(rows.map(|(key, value)| (key, value.clone())), part, out)
}

pub(super) fn emit_rows<R: Encode>(
    rows: impl Iterator<Item = R>,
    part: fn(Vec<R>) -> Part,
    out: &mut Sink<Part>,
) -> Result<(), Stopped> {
    let mut list = vec![];
    let mut bytes = 0;
    for row in rows {
        let len = encoded_len(&row);
        if list.len() == PART_ROWS_MAX || !list.is_empty() && bytes + len > PART_BYTES_TARGET {
            out(part(std::mem::take(&mut list)))?;
            bytes = 0;
        }
        list.push(row);
        bytes += len;
    }
    if list.is_empty() { Ok(()) } else { out(part(list)) }
}

/// Splits an encoded part into fragments if it exceeds `PART_BYTES_MAX`. Earlier builds have saved
/// parts of any length.
pub fn bounded_parts(part: Vec<u8>) -> impl Iterator<Item = Vec<u8>> {
    let (whole, long) = if part.len() <= PART_BYTES_MAX { (Some(part), vec![]) } else { (None, part) };
    let fragments = (0..long.len()).step_by(PART_BYTES_TARGET).map(move |from| {
        let to = long.len().min(from + PART_BYTES_TARGET);
        to_vec(&Part::Fragment { bytes: long[from..to].to_vec(), is_last: to == long.len() })
    });
    whole.into_iter().chain(fragments)
}

/// The fragments of a part that have been read so far.
#[derive(Default)]
pub(super) struct Fragments(Vec<u8>);

impl Fragments {
    /// Decodes the next part. Returns `None` if it is a fragment, and not the last one.
    pub fn decode(&mut self, encoded: &[u8]) -> Result<Option<Part>, Code> {
        match from_slice(encoded)? {
            Part::Fragment { bytes, is_last } => {
                self.0.extend(bytes);
                is_last.then(|| from_slice(&std::mem::take(&mut self.0))).transpose()
            }
            part if self.is_empty() => Ok(Some(part)),
            _ => Err(Code::BadBody),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
