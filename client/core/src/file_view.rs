//! Tracks what the kernel has cached of one file on a mount: its length, pages and attributes. Every length
//! that the kernel gets comes from here, and so does every notification about the file's data. The caller
//! queries the servers, replies to the kernel, and sends the notifications.
//!
//! The rules follow from how Linux treats a FUSE file:
//!
//! - Linux discards the pages beyond a shorter length, even dirty pages. So a length is replaced only by a
//!   length that was measured later.
//! - Linux pads the last page with zeros, and raises the length before it invalidates that page. So the mount
//!   invalidates the pages first, and reports the length afterwards.
//! - Linux ignores a reply if anything else has happened to the file since the request. So if a program must
//!   see the new end, the mount *stores* the last byte (`FUSE_NOTIFY_STORE`), which is never ignored.
//! - In such a reply Linux also ignores the mode and owner, and checks the old ones. So a permission check
//!   gets the new mode and owner before a new length.
//! - Linux copies a stored byte over what programs have written there. So while programs can write, only a
//!   byte beyond the kernel's end of the file is stored.
//! - Linux copies a buffered write into its page, and unlocks the page before it sends the write. If the page
//!   is invalidated and read again in between, it lacks the write. So after a read by another thread, the
//!   next write to that page invalidates it.
//!
//! Nothing here waits. Notifications wait for page locks, which reads, buffered writes and truncations hold
//! or block until they get their reply. So reads and truncations never notify, and buffered writes wait only
//! for a limited time.

mod overwrites;
mod packed;
mod pages;
mod refresh;
mod released;
mod rights;

use common::{Mutant, Span, Time};
use overwrites::Overwrites;
pub use overwrites::{Overtaken, Overwrite};
pub use packed::StoredView;
use pages::KernelPages;
pub use pages::Version;
pub use refresh::{Action, Invalidation, KernelRefresh};
#[expect(deprecated, reason = "programs may still use them")]
pub use released::{Showing, ShowingNeed};
use rights::KernelPermissions;
pub use rights::Rights;
use std::ops::Range;

/// Maximum age of a file length that the mount has cached.
pub const RECENT: Span = Span::from_ms(550);

/// When a length was measured, relative to the time at which the mount began its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Age {
    /// The length can be arbitrarily old.
    Unknown,
    /// Measured at most `RECENT` before this time.
    Recent(Time),
    /// Measured after this time.
    Fresh(Time),
}

/// The attributes of a file as the servers have reported them, including the writes of local programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Measured {
    pub length: u64,
    /// Modification time and change time, in nanoseconds since 1970.
    pub times: (i64, i64),
    pub rights: Rights,
    pub age: Age,
}

/// The file length to put into a reply to the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer {
    pub length: u64,
    /// Whether the kernel may cache the reply.
    pub may_keep: bool,
}

/// Whether a write goes through the kernel's page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WritePath {
    /// The page cache has the data before the mount does.
    Buffered,
    /// The write bypasses the page cache.
    Direct,
}

/// Pages to invalidate before the reply to a direct write. Call `FileView::dropped` afterwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StalePages {
    /// The stale bytes, from the old end of the file to the end of the write.
    pub range: Range<u64>,
    fill_count: u64,
}

/// How a measured length compares with the known one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LengthOrder {
    /// The measured length has become the known length.
    Adopted,
    /// The measured length is shorter, and a local program has extended the file since the kernel's request.
    ExtendedSince,
    /// The lengths differ, and the measured length may be the older of the two.
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CachedAttrs {
    Nothing,
    /// The length, with the modification and change time.
    LengthAndTimes(u64, (i64, i64)),
    /// The kernel got differing replies, and may have ignored the later reply.
    Ambiguous,
}

/// Tracks the length and version of one file on a mount, for as long as the kernel knows the file.
#[derive(Debug, PartialEq, Eq)]
pub struct FileView {
    /// The latest known length, true at some time within `measured_during`. Reads must find that many bytes.
    length: u64,
    measured_during: Range<Time>,
    /// The length in replies to the kernel, at most `length`. While the file is open, only a `KernelRefresh`
    /// or a write raises this length: otherwise the zero padding of the cached last page would pass for data.
    visible_length: u64,
    /// The kernel has at least this length, whichever answers it has ignored. At most `visible_length`.
    kernel_length_min: u64,
    /// How often `length` has decreased.
    truncations: u64,
    /// Whether a notification that stores the last byte in the page cache is in flight.
    is_storing_byte: bool,
    cached_attrs: CachedAttrs,
    pages: KernelPages,
    overwrites: Overwrites,
    permissions: KernelPermissions,
    /// The number of open handles. `writers` counts the writable handles among them.
    handles: u32,
    writers: u32,
    /// The number of writes in progress, and their highest end offset since that number was last 0.
    running_writes: u32,
    writes_end: u64,
    extended_at: Time,
}

impl FileView {
    /// Creates the view of a file that the kernel is about to get with this length.
    pub fn new(length: u64) -> FileView {
        FileView {
            length,
            measured_during: Time(0)..Time(0),
            visible_length: length,
            kernel_length_min: length,
            truncations: 0,
            is_storing_byte: false,
            cached_attrs: CachedAttrs::Nothing,
            pages: KernelPages::default(),
            overwrites: Overwrites::default(),
            permissions: KernelPermissions::default(),
            handles: 0,
            writers: 0,
            running_writes: 0,
            writes_end: 0,
            extended_at: Time(0),
        }
    }

    /// Restores the view of a file that the kernel got from the previous worker process, from that worker's
    /// `visible_length` and `has_pages`. The kernel may have ignored any reply, and its pages can be of any
    /// version.
    pub fn resumed(now: Time, length: u64, has_pages: bool) -> FileView {
        let mut view = FileView {
            measured_during: now..now,
            kernel_length_min: 0,
            cached_attrs: CachedAttrs::Ambiguous,
            ..FileView::new(length)
        };
        if has_pages {
            view.pages.record_fill();
        }
        view
    }

    /// The length in replies to the kernel.
    pub fn visible_length(&self) -> u64 {
        self.visible_length
    }

    pub fn length(&self) -> u64 {
        self.length
    }

    /// The owner in the last reply to the kernel.
    pub fn owner(&self) -> Option<u32> {
        self.permissions.owner()
    }

    pub fn has_pages(&self) -> bool {
        self.pages.has_any()
    }

    /// Whether the kernel has ever cached a page of the file.
    pub fn has_had_pages(&self) -> bool {
        self.pages.fill_count() > 0
    }

    // --- lengths -----------------------------------------------------------------------------------

    /// Records the length measured for a call that started at `began`. On `false`, measure again.
    pub fn learn(&mut self, now: Time, began: Time, found: &Measured) -> bool {
        self.permissions.on_request();
        self.update_length(now, found.length, found.age) != LengthOrder::Unknown
            || self.measured_during.start >= began
    }

    /// Chooses the length for a reply to the kernel. Call `learn` and run a `KernelRefresh` first, unless the
    /// kernel can repeat its request.
    pub fn answer(&mut self, now: Time, found: &Measured) -> Answer {
        let asked = if let Age::Recent(at) | Age::Fresh(at) = found.age { at } else { now };
        self.permissions.on_answer(found.rights, asked);
        let order = self.update_length(now, found.length, found.age);
        let uses_measured = order == LengthOrder::ExtendedSince
            || order == LengthOrder::Unknown && Mutant::OlderLengthTold.on();
        let length = if uses_measured { found.length } else { self.visible_length };
        let may_keep = order == LengthOrder::Adopted && found.age != Age::Unknown && !self.is_behind();
        if may_keep {
            let replied = CachedAttrs::LengthAndTimes(length, found.times);
            let agrees = [CachedAttrs::Nothing, replied].contains(&self.cached_attrs);
            self.cached_attrs = if agrees { replied } else { CachedAttrs::Ambiguous };
        }
        Answer { length, may_keep }
    }

    /// Whether the kernel must be notified before it gets the latest length, or is being notified.
    pub fn is_behind(&self) -> bool {
        self.visible_length < self.length || self.is_storing_byte
    }

    /// Whether a `KernelRefresh` must precede the reply with these attributes.
    pub fn needs_refresh(&self, found: &Measured) -> Invalidation {
        match (self.is_behind(), self.permissions.are_known(found.rights)) {
            (false, _) => Invalidation::NotNeeded,
            (true, true) => Invalidation::Needed,
            (true, false) => Invalidation::IfLengthIsWanted,
        }
    }

    fn update_length(&mut self, now: Time, length: u64, age: Age) -> LengthOrder {
        let (asked, known) = match age {
            Age::Unknown => (Time(0), self.measured_during.end.max(self.extended_at)),
            Age::Recent(at) => (at - RECENT, self.measured_during.end.max(self.extended_at)),
            Age::Fresh(at) => (at, self.measured_during.end),
        };
        if length != self.length && asked < known {
            return LengthOrder::Unknown;
        }
        if length < self.length && asked > Time(0) && asked <= self.extended_at {
            // The kernel ignores this length, or raises it again when the write returns.
            self.kernel_length_min = self.kernel_length_min.min(length);
            return LengthOrder::ExtendedSince;
        }
        if asked > self.measured_during.start {
            self.measured_during = asked..now;
        }
        self.set_length(length);
        LengthOrder::Adopted
    }

    fn set_length(&mut self, length: u64) {
        self.truncations += u64::from(length < self.length);
        self.length = length;
        self.visible_length = self.visible_length.min(length);
        self.kernel_length_min = self.kernel_length_min.min(length);
        if self.visible_length < length && (!self.is_open() || Mutant::LengthBeforeDrop.on()) {
            self.visible_length = length;
            self.pages.set_version(None);
        }
    }

    /// Records a local truncation that started at `began`. The kernel never ignores its reply.
    pub fn truncated(&mut self, now: Time, began: Time, length: u64) {
        if length == 0 && self.kernel_length_min > 0 {
            self.pages.invalidated(self.pages.fill_count());
        }
        self.overwrites.forget_reads();
        self.truncations += 1;
        self.length = length;
        self.visible_length = length;
        self.kernel_length_min = length;
        self.measured_during = began..now;
        self.cached_attrs = CachedAttrs::Nothing;
    }

    // --- handles -----------------------------------------------------------------------------------

    /// Counts a new handle. Next run a `KernelRefresh`, and then call `add_writer` if it is writable.
    pub fn add_handle(&mut self) {
        self.handles += 1;
    }

    /// Counts the most recently added handle as writable.
    pub fn add_writer(&mut self) {
        self.writers += 1;
    }

    pub fn remove_handle(&mut self, is_writer: bool) {
        self.handles -= 1;
        self.writers -= u32::from(is_writer);
        if self.writers == 0 {
            self.overwrites.forget_reads();
        }
    }

    pub fn is_open(&self) -> bool {
        self.handles > 0
    }

    // --- reads and writes --------------------------------------------------------------------------

    /// Records that the kernel reads `range` into its page cache on behalf of `thread`.
    pub fn begin_fill(&mut self, now: Time, range: Range<u64>, thread: u32) {
        self.pages.record_fill();
        if self.writers > 0 && !Mutant::ReadOvertakesWrite.on() {
            self.overwrites.add_read(now, range, thread, self.pages.fill_count());
        }
    }

    /// Records a short read: when queried again at `asked`, the servers had only `length` bytes. The kernel
    /// treats the end of a short read as the end of the file.
    pub fn ended_early(&mut self, now: Time, asked: Time, length: u64) {
        self.update_length(now, length, Age::Fresh(asked));
        self.kernel_length_min = self.kernel_length_min.min(length);
    }

    pub fn begin_write(&mut self, end: u64, path: WritePath) {
        self.running_writes += 1;
        self.writes_end = self.writes_end.max(end);
        if path == WritePath::Buffered {
            self.pages.record_fill();
        }
    }

    /// Records that a write up to offset `end` has become visible to reads. Returns the pages to invalidate.
    pub fn written(&mut self, now: Time, end: u64, path: WritePath) -> Option<StalePages> {
        if end > self.length {
            self.length = end;
            self.extended_at = now;
        }
        let is_padded = path == WritePath::Direct && self.pages.may_have_last_page();
        let stale = StalePages { range: self.visible_length..end, fill_count: self.pages.fill_count() };
        (is_padded && end > self.visible_length && !Mutant::WriteBeforeDrop.on()).then_some(stale)
    }

    /// Records that the kernel has invalidated the pages at the old end of the file.
    pub fn dropped(&mut self, stale: &StalePages) {
        self.pages.last_page_invalidated(stale.fill_count);
    }

    /// Records that a write through the page cache has failed. The kernel keeps its bytes, which belong to no
    /// version of the file.
    pub fn write_failed(&mut self) {
        self.pages.record_fill();
        self.pages.set_version(None);
    }

    /// Records the reply to a write that has reached offset `end`, or has failed (`None`).
    pub fn end_write(&mut self, end: Option<u64>) {
        self.running_writes -= 1;
        if self.running_writes == 0 {
            self.writes_end = 0;
        }
        if let Some(end) = end.map(|end| end.min(self.length)) {
            self.visible_length = self.visible_length.max(end);
            self.kernel_length_min = self.kernel_length_min.max(end);
            self.cached_attrs = CachedAttrs::Nothing;
        }
    }
}

#[cfg(test)]
mod tests;
