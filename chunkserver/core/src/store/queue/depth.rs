//! Limits the work at a disk that does not seek to what it completes in a short time. An operation waits for
//! the load that it finds at the disk, so its duration shows which load would take that time.

use common::Span;

const TARGET: Span = Span::from_ms(25);
/// An operation counts as at least this many bytes, since disks also have a limit of operations a second.
const OP_BYTES_MIN: u64 = 16 << 10;
/// A disk with a long way to it needs this many bytes at once for its speed.
const LIMIT_BYTES_MIN: u64 = 2 << 20;
const FIRST_LIMIT_BYTES: u64 = 4 << 20;
/// The limit while the disk has to catch up with an operation.
const CATCH_UP_BYTES: u64 = 512 << 10;

/// The part of the load that one operation holds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    bytes: u64,
    /// The load when the operation began, with its own.
    load_bytes: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Depth {
    load_bytes: u64,
    limit_bytes: u64,
}

impl Default for Depth {
    fn default() -> Depth {
        Depth { load_bytes: 0, limit_bytes: FIRST_LIMIT_BYTES }
    }
}

/// What an operation of this size costs a disk that does not seek.
pub(super) fn weight(bytes: u64) -> u64 {
    bytes.max(OP_BYTES_MIN)
}

impl Depth {
    pub fn has_room(&self, is_catching_up: bool) -> bool {
        self.load_bytes < if is_catching_up { CATCH_UP_BYTES } else { self.limit_bytes }
    }

    pub fn on_start(&mut self, bytes: u64) -> Slot {
        let bytes = weight(bytes);
        self.load_bytes += bytes;
        Slot { bytes, load_bytes: self.load_bytes }
    }

    /// An operation moves the limit by its own size at most, so a single slow one changes little. Only a
    /// limit that is reached grows.
    pub fn on_done(&mut self, slot: Slot, took: Span) {
        let fitting = slot.load_bytes.saturating_mul(TARGET.0) / took.0.max(1);
        let limit = self.limit_bytes;
        if took > TARGET {
            self.limit_bytes = fitting.clamp(limit.saturating_sub(slot.bytes), limit).max(LIMIT_BYTES_MIN);
        } else if !self.has_room(false) {
            self.limit_bytes = fitting.clamp(limit, limit + slot.bytes);
        }
        self.load_bytes -= slot.bytes;
    }
}
