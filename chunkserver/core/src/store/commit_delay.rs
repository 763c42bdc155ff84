//! Lets commits follow runs. A log batch takes a disk's head away from the extents several times. So on a
//! disk that seeks, a batch of large writes waits for the fragments that have arrived, and then covers more
//! writes.

use common::limits::{PIECE_BYTES_MAX, RUN_BYTES};
use common::{Span, Time};

/// A batch waits for at most so many fragments, and for this time, which is well below `APPLY_TIMEOUT_MS`.
/// That needs no timer, since the next fragment causes a step.
const FRAGMENTS_MAX: usize = 4 * RUN_BYTES as usize / PIECE_BYTES_MAX;
const DELAY_MAX: Span = Span::from_ms(100);

#[derive(Clone, Debug, Default)]
pub(super) struct CommitDelay {
    unwritten_fragments: usize,
    /// Since when the next batch waits, and how many fragments were written meanwhile.
    waiting: Option<(Time, usize)>,
}

impl CommitDelay {
    pub fn on_fragment_queued(&mut self) {
        self.unwritten_fragments += 1;
    }

    pub fn on_fragment_written(&mut self) {
        self.unwritten_fragments -= 1;
        if let Some((_, written)) = &mut self.waiting {
            *written += 1;
        }
    }

    pub fn on_batch(&mut self) {
        self.waiting = None;
    }

    /// Whether a batch of large writes still waits.
    pub fn holds(&mut self, now: Time) -> bool {
        let (since, written) = *self.waiting.get_or_insert((now, 0));
        self.unwritten_fragments > 0 && written < FRAGMENTS_MAX && now.since(since) < DELAY_MAX
    }
}
