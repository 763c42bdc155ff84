//! Decides which changes a receiver may apply at the same time, and which it has applied before.

use common::wire::client_master::differences::{Change, Step};
use common::wire::client_master::snapshots::StreamPosition;
use std::cmp::Ordering;

/// Whether a path is another one, or lies below it.
pub fn is_within(path: &[u8], above: &[u8]) -> bool {
    above.is_empty() || path.strip_prefix(above).is_some_and(|rest| matches!(rest, [] | [b'/', ..]))
}

/// Whether a change has to wait for an earlier one with this path.
pub fn depends_on(change: &Change, earlier: &[u8]) -> bool {
    is_within(&change.path, earlier)
        || is_within(earlier, &change.path)
        || matches!(&change.step, Step::Link { existing } if existing == earlier)
}

/// The offset from which on the change with this index is still needed. `None` if it is complete.
pub fn needed_from(position: StreamPosition, index: u64) -> Option<u64> {
    match index.cmp(&position.changes) {
        Ordering::Less => None,
        Ordering::Equal => Some(position.offset),
        Ordering::Greater => Some(0),
    }
}

/// The order of paths in which a directory follows its entries.
pub fn children_first(a: &[u8], b: &[u8]) -> Ordering {
    match (is_within(a, b), is_within(b, a)) {
        (true, false) => Ordering::Less,
        (false, true) => Ordering::Greater,
        _ => a.split(|byte| *byte == b'/').cmp(b.split(|byte| *byte == b'/')),
    }
}
