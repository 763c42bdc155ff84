//! Decides how a master divides its disk between the Raft log and the next Raft snapshot ("image").
//!
//! Deletions can go on for ever if the disk has two segments of the log and space for one more image: while
//! one segment fills, an image makes the other one reusable. So the reserve for that image grows with the
//! log, and the state stops growing as soon as the reserve cannot.

use std::time::Duration;

/// The length of each file of the Raft log.
pub const SEGMENT_BYTES: u64 = 16 * 1024 * 1024;
/// The expected length of an image is a multiple of this, so that the reserve rarely changes.
const STEP_BYTES: u64 = 4 * 1024 * 1024;
/// The reserve exceeds the expected length by this fraction (1/2), at least by a segment. Some entries add
/// more to the state than their own length, and deletions add to the trash.
const MARGIN_DIVISOR: u64 = 2;
/// A reserve that does not fit leaves this much to directories and small files.
const SMALL_FILES_BYTES: u64 = 256 * 1024;
/// The space for the image of a state in which everything is deleted.
const EMPTY_IMAGE_BYTES: u64 = 2 * 1024 * 1024;
/// With less free space than this, the next segment of entries and its share of the reserve may not fit.
const TIGHT_BYTES: u64 = 4 * SEGMENT_BYTES;
/// After an image, a full master pauses for this multiple of the time that it took, within the bounds below.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// How much the Raft log has, apart from spare segments.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogUsage {
    pub segments: usize,
    /// The unused bytes of the newest segment.
    pub left_bytes: u64,
}

/// How short of space a disk is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    #[default]
    None,
    /// The master keeps nothing that only saves time: old entries, outdated pages, or several spare segments.
    Tight,
    /// The master also looks whether its state has become smaller.
    Full,
}

impl Pressure {
    /// The pressure on a disk that has this much free beside the log and the whole reserve.
    pub fn with_free(bytes: u64) -> Pressure {
        match bytes {
            ..SEGMENT_BYTES => Pressure::Full,
            SEGMENT_BYTES..TIGHT_BYTES => Pressure::Tight,
            TIGHT_BYTES.. => Pressure::None,
        }
    }
}

/// What the log and the next image need.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskBudget {
    /// The length of the whole state in the current image; `None` while that is being loaded.
    image_bytes: Option<u64>,
    /// The bytes that were logged since the current image began.
    logged_bytes: u64,
    log: LogUsage,
    /// Whether the last attempt to write an image has found too little space.
    has_failed: bool,
}

impl DiskBudget {
    /// Records a write to the log. Returns whether the space has to be divided anew.
    pub fn on_log_write(&mut self, bytes: u64, log: LogUsage) -> bool {
        let needs = |budget: &Self| (budget.expected_bytes(), budget.needs_spare(), budget.log.segments);
        let before = needs(self);
        self.logged_bytes += bytes;
        self.log = log;
        needs(self) != before
    }

    /// Records the image that a start has found, and the length of its whole state.
    pub fn on_image_loaded(&mut self, bytes: u64) {
        self.image_bytes = Some(bytes);
    }

    /// Records a new image. `at_begin` is the budget from when the master began to write it.
    pub fn on_image_written(&mut self, bytes: u64, at_begin: &DiskBudget) {
        self.image_bytes = Some(bytes);
        self.logged_bytes -= at_begin.logged_bytes;
        self.has_failed = false;
    }

    /// Records that an image did not fit.
    pub fn on_image_failed(&mut self) {
        self.has_failed = true;
    }

    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    pub fn log(&self) -> LogUsage {
        self.log
    }

    /// Whether the next segment has to be ready, because the newest one is half full.
    pub fn needs_spare(&self) -> bool {
        self.log.segments > 0 && self.log.left_bytes <= SEGMENT_BYTES / 2
    }

    /// Whether an image can be expected to make a segment reusable.
    pub fn will_free_segment(&self) -> bool {
        self.log.segments > 1 && !self.has_failed
    }

    /// Whether an image of the present state could lower what the master needs.
    pub fn may_shrink(&self) -> bool {
        self.has_failed || self.expected_bytes() > STEP_BYTES
    }

    fn expected_bytes(&self) -> u64 {
        (self.image_bytes.unwrap_or(0) + self.logged_bytes).next_multiple_of(STEP_BYTES).max(STEP_BYTES)
    }

    /// The reserve without which the state must not grow; `None` until the current image is loaded.
    pub fn wanted_reserve(&self) -> Option<u64> {
        let expected = self.expected_bytes();
        self.image_bytes.map(|_| expected + SEGMENT_BYTES.max(expected / MARGIN_DIVISOR))
    }

    /// The new length of a reserve of `reserved` bytes, which had `former` bytes before its last use.
    /// If not all fits, the margin does not grow, since other writers on the disk may need the rest more.
    pub fn next_reserve(&self, reserved: u64, former: u64, free: u64) -> u64 {
        let wanted = self.wanted_reserve().unwrap_or(reserved);
        let expected = self.expected_bytes();
        if wanted <= reserved + free {
            return wanted;
        }
        let possible = reserved + free.saturating_sub(SMALL_FILES_BYTES);
        if expected <= reserved + free { former.clamp(reserved, possible).max(expected) } else { possible }
    }

    /// The part of the reserve that a spare segment must leave. If no image can help the log, only deletions
    /// can help the image, so the log gets nearly all.
    pub fn reserve_floor(&self) -> u64 {
        if self.image_bytes.is_none() {
            return u64::MAX;
        }
        if self.will_free_segment() { self.expected_bytes() } else { EMPTY_IMAGE_BYTES }
    }
}

/// How long a full master waits after an attempt to write an image, before it looks at its state again.
pub fn pause_after(attempt: Duration) -> Duration {
    (attempt * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;

    fn budget(image_mib: u64, logged_mib: u64, segments: usize) -> DiskBudget {
        let mut budget = DiskBudget::default();
        budget.on_image_loaded(image_mib * MIB);
        budget.on_log_write(logged_mib * MIB, LogUsage { segments, left_bytes: MIB });
        budget
    }

    #[test]
    fn the_reserve_grows_with_the_log_and_shrinks_with_the_state() {
        let mut budget = budget(40, 20, 2);
        assert_eq!(budget.next_reserve(60 * MIB, 60 * MIB, 500 * MIB), 90 * MIB);
        assert_eq!(budget.next_reserve(60 * MIB, 60 * MIB, 5 * MIB), 60 * MIB);
        assert_eq!(budget.next_reserve(0, 70 * MIB, 65 * MIB), 65 * MIB - SMALL_FILES_BYTES);
        assert_eq!(budget.next_reserve(0, 0, 60 * MIB), 60 * MIB);
        let at_begin = budget;
        budget.on_log_write(7 * MIB, budget.log());
        budget.on_image_written(MIB, &at_begin);
        assert_eq!(budget.next_reserve(90 * MIB, 90 * MIB, 0), 8 * MIB + SEGMENT_BYTES);
    }

    #[test]
    fn the_log_gets_the_space_of_an_image_only_if_that_frees_no_segment() {
        assert_eq!(budget(40, 0, 1).reserve_floor(), EMPTY_IMAGE_BYTES);
        let mut budget = budget(40, 0, 2);
        assert_eq!(budget.reserve_floor(), 40 * MIB);
        budget.on_image_failed();
        assert_eq!(budget.reserve_floor(), EMPTY_IMAGE_BYTES);
    }
}
