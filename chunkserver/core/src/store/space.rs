//! The free space of a store, and how much of it each kind of write may take.

use super::alloc::Blocks;
use super::{SpaceClass, Store};
use common::limits::{BLOCK_BYTES, PROMISED_BYTES_MAX};
use common::{Code, Span, Time};

impl Store {
    /// Free bytes without the reserve for admitted writes. The reserve is kept from the first segment on: it
    /// is too late for that once the file system is full.
    pub(crate) fn unreserved_bytes(&self) -> u64 {
        self.alloc.free_bytes().saturating_sub(self.reserve_bytes())
    }

    /// Free bytes in the existing segments for new writes of any length.
    pub fn usable_bytes(&self) -> u64 {
        self.alloc.long_run_bytes().min(self.unreserved_bytes())
    }

    /// How many more segments are allowed.
    pub fn segments_left(&self) -> u32 {
        self.config.segments_max.saturating_sub(self.alloc.present_segments())
    }

    /// Free bytes in holes that compaction could make usable for large writes.
    pub fn stranded_bytes(&self) -> u64 {
        self.alloc.hole_bytes().min(self.unreserved_bytes() - self.usable_bytes())
    }

    /// Free bytes for new data in runs of any length, and in the segments that can still be allocated.
    pub(crate) fn all_free_bytes(&self) -> u64 {
        let further = if self.is_full() { 0 } else { self.segments_left().min(self.allocatable_segments) };
        self.unreserved_bytes()
            .saturating_add(self.config.extent_segment_bytes.saturating_mul(further.into()))
    }

    /// The file system has space for this many further segments.
    pub(crate) fn set_allocatable_segments(&mut self, segments: u32) {
        self.allocatable_segments = segments;
    }

    /// How many more segments the store would release if they were empty. This is 0 until half of
    /// `segment_release_ms` has passed, which leaves compaction the other half to empty them.
    pub(crate) fn surplus_segments(&self, now: Time) -> u32 {
        if self
            .surplus_since
            .is_none_or(|since| now.since(since) < Span::from_ms(self.config.segment_release_ms / 2))
        {
            return 0;
        }
        let len = self.config.extent_segment_bytes;
        let surplus = self.alloc.long_run_bytes().saturating_sub(self.reserve_bytes() + len) / len;
        (surplus as u32).saturating_sub(self.alloc.empty_segments())
    }

    pub(super) fn reserve_bytes(&self) -> u64 {
        PROMISED_BYTES_MAX.min(self.config.extent_segment_bytes / 4)
    }

    /// Whether this much data fits into the part of the free space that it may use.
    fn fits(&self, bytes: u32, class: SpaceClass) -> bool {
        let kept = match class {
            SpaceClass::Normal => self.reserve_bytes(),
            SpaceClass::FirstWrite => self.reserve_bytes() / 2,
            SpaceClass::Reserved => 0,
        };
        self.alloc.free_bytes() >= kept + bytes as u64
    }

    /// Refuses data that does not fit if no further segment can be allocated.
    pub fn check_space(&self, bytes: u32, class: SpaceClass) -> Result<(), Code> {
        if self.is_full() && !self.fits(bytes, class) { Err(self.no_space_code()) } else { Ok(()) }
    }

    /// `Busy` means that another segment is being allocated, or that compaction is making space.
    fn no_space_code(&self) -> Code {
        if self.is_full() && !self.alloc.has_victims() { Code::DiskFull } else { Code::Busy }
    }

    /// Allocates a run of blocks for `bytes`.
    pub fn allocate(&mut self, bytes: u32, class: SpaceClass) -> Result<Blocks, Code> {
        let none = self.no_space_code();
        if !self.fits(bytes, class) {
            return Err(none);
        }
        let is_last = self.is_full();
        self.alloc.take(bytes.div_ceil(BLOCK_BYTES as u32), is_last).ok_or(none)
    }

    /// Allocates one run for a write of several fragments. `None` means that each fragment should be
    /// allocated separately: no run is long enough, or the fragments can fill the rest of the current run.
    pub(crate) fn allocate_contiguous(&mut self, bytes: u32) -> Option<Blocks> {
        if self.alloc.would_leave_hole(bytes.div_ceil(BLOCK_BYTES as u32)) {
            return None;
        }
        self.allocate(bytes, SpaceClass::Normal).ok()
    }

    /// Allocates just these blocks. Returns false if some are in use, or belong to the reserve.
    pub(crate) fn allocate_at(&mut self, at: Blocks) -> bool {
        self.fits(at.count * BLOCK_BYTES as u32, SpaceClass::Normal) && self.alloc.allocate_at(at)
    }
}
