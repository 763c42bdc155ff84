//! What the kernel of a mount knows of one file: its length, its pages, and its cached attributes. Every length that the
//! kernel gets comes from here, and so does every notification about the file's data. The caller asks the servers,
//! answers the kernel, and notifies it.
//!
//! The rules follow from how Linux treats a FUSE file:
//!
//! - It discards the pages behind a shorter length, also changed ones. So a length is replaced only by one that was
//!   measured later.
//! - It fills the last page with zeros, and raises the length before it drops that page. So the mount has it drop
//!   pages first, and the length follows.
//! - It ignores an answer if anything else has happened to the file since it asked. So a program that must find the end
//!   gets it by a *store* of the last byte, which the kernel never ignores.
//! - With such an answer it ignores the mode and owner, and checks the old ones. So a check of permissions gets new
//!   rights before a new length.
//! - It copies a stored byte over what programs have written there. So while programs can write, only a byte behind the
//!   kernel's end is stored.
//! - It copies a buffered write into its page, and unlocks that before it sends the write. If the page is dropped and read
//!   again in between, it lacks the write. So after a read by another thread, the next write there has it dropped.
//!
//! Nothing here waits. Notifications wait for the locks of pages, which reads, buffered writes and truncations hold or
//! block until they are answered. So reads and truncations never notify, and buffered writes wait only for a limited time.

mod overwrites;
mod pages;
mod rights;
mod showing;

use common::{Mutant, Span, Time};
use overwrites::Overwrites;
pub use overwrites::{Overtaken, Overwrite};
use pages::Pages;
pub use pages::Version;
pub use rights::Rights;
use rights::ToldRights;
pub use showing::{Action, Showing, ShowingNeed};
use std::ops::Range;

/// A length from a cache of the mount is at most this old.
pub const RECENT: Span = Span::from_ms(550);

/// When a length was measured. The times are those at which the mount began to ask.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Age {
    /// At any time.
    Unknown,
    /// Up to `RECENT` before this time, or after it.
    Recent(Time),
    /// After this time.
    Fresh(Time),
}

/// What the mount has found out about a file, with the writes of its own programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Measured {
    /// In bytes.
    pub length: u64,
    /// Modification time and change time, in nanoseconds since 1970.
    pub times: (i64, i64),
    /// Who may use the file.
    pub rights: Rights,
    /// When the length was right.
    pub age: Age,
}

/// The length in an answer to the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer {
    /// In bytes.
    pub length: u64,
    /// Whether the kernel may cache the answer. Otherwise it has to ask again.
    pub may_keep: bool,
}

/// How the data of a write passes the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WritePath {
    /// Through its pages, which have the data before the mount does.
    Buffered,
    /// Past its pages.
    Direct,
}

/// Pages that the kernel has to drop before it gets the answer to a direct write. Call `FileView::dropped` afterwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StalePages {
    /// It begins at the old end of the file.
    pub range: Range<u64>,
    mark: u64,
}

/// How a measured length compares with the known one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    /// It is the known length now.
    Current,
    /// It is shorter, and a program here has extended the file since the kernel asked.
    Overtaken,
    /// It differs, and can be the older one.
    Unknown,
}

/// The attributes that the kernel may have cached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cached {
    Nothing,
    /// A length, and the two times.
    One(u64, (i64, i64)),
    /// It got different ones, and may have ignored the later.
    Several,
}

/// The owner of one file's length and version on a mount. It lives as long as the kernel knows the file.
#[derive(Debug)]
pub struct FileView {
    /// The latest known length. Reads must find that many bytes. It was right at some time within `measured`.
    length: u64,
    measured: Range<Time>,
    /// The length in answers, at most `length`. While the file is open, it grows only by showings and writes, so no page
    /// has zeros in place of data before it.
    visible: u64,
    /// The kernel has at least this length, whichever answers it has ignored. At most `visible`.
    least: u64,
    /// How often `length` has gone down.
    cuts: u64,
    /// Whether a byte is on its way to the kernel.
    is_storing: bool,
    cached: Cached,
    pages: Pages,
    overwrites: Overwrites,
    rights: ToldRights,
    /// Open handles, and those of them through which programs can change data.
    handles: u32,
    writers: u32,
    /// Writes in progress, and the greatest end of a write since there was none.
    writes: u32,
    reach: u64,
    /// When a write last made the file longer.
    extended: Time,
}

impl FileView {
    /// For a file that the kernel is about to get with this length.
    pub fn new(length: u64) -> FileView {
        FileView {
            length,
            measured: Time(0)..Time(0),
            visible: length,
            least: length,
            cuts: 0,
            is_storing: false,
            cached: Cached::Nothing,
            pages: Pages::default(),
            overwrites: Overwrites::default(),
            rights: ToldRights::default(),
            handles: 0,
            writers: 0,
            writes: 0,
            reach: 0,
            extended: Time(0),
        }
    }

    /// For a file that the kernel has got from an earlier process, which had these results of `visible_length` and `has_pages`.
    /// The kernel may have ignored any answer, and its pages can be of any version.
    pub fn resumed(now: Time, length: u64, has_pages: bool) -> FileView {
        let mut view =
            FileView { measured: now..now, least: 0, cached: Cached::Several, ..FileView::new(length) };
        if has_pages {
            view.pages.fill();
        }
        view
    }

    /// The length in answers.
    pub fn visible_length(&self) -> u64 {
        self.visible
    }

    /// The latest known length.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Whether the kernel may have pages of the file.
    pub fn has_pages(&self) -> bool {
        self.pages.has_any()
    }

    /// Whether it has ever had any.
    pub fn has_had_pages(&self) -> bool {
        self.pages.mark() > 0
    }

    // --- lengths -----------------------------------------------------------------------------------

    /// Takes a length for a call that began at this time. If it returns `false`, the call must measure again.
    pub fn learn(&mut self, now: Time, began: Time, found: &Measured) -> bool {
        self.rights.on_request();
        self.order(now, found.length, found.age) != Order::Unknown || self.measured.start >= began
    }

    /// The length for an answer that the kernel gets now. Call `learn` and carry out a `Showing` before, unless the
    /// kernel can ask again.
    pub fn answer(&mut self, now: Time, found: &Measured) -> Answer {
        let asked = if let Age::Recent(at) | Age::Fresh(at) = found.age { at } else { now };
        self.rights.on_answer(found.rights, asked);
        let order = self.order(now, found.length, found.age);
        let is_told = order == Order::Overtaken || order == Order::Unknown && Mutant::OlderLengthTold.on();
        let length = if is_told { found.length } else { self.visible };
        let may_keep = order == Order::Current && found.age != Age::Unknown && !self.is_behind();
        if may_keep {
            let told = Cached::One(length, found.times);
            self.cached = if [Cached::Nothing, told].contains(&self.cached) { told } else { Cached::Several };
        }
        Answer { length, may_keep }
    }

    /// Whether the kernel must be notified before it gets the latest length, or is being notified.
    pub fn is_behind(&self) -> bool {
        self.visible < self.length || self.is_storing
    }

    /// Whether a showing has to precede this answer to a request for attributes.
    pub fn needs_showing(&self, found: &Measured) -> ShowingNeed {
        match (self.is_behind(), self.rights.are_known(found.rights)) {
            (false, _) => ShowingNeed::No,
            (true, true) => ShowingNeed::Yes,
            (true, false) => ShowingNeed::IfLengthIsWanted,
        }
    }

    fn order(&mut self, now: Time, length: u64, age: Age) -> Order {
        let (asked, known) = match age {
            Age::Unknown => (Time(0), self.measured.end.max(self.extended)),
            Age::Recent(at) => (at - RECENT, self.measured.end.max(self.extended)),
            Age::Fresh(at) => (at, self.measured.end),
        };
        if length != self.length && asked < known {
            return Order::Unknown;
        }
        if length < self.length && asked > Time(0) && asked <= self.extended {
            // The kernel ignores this length, or raises it again when the write returns.
            self.least = self.least.min(length);
            return Order::Overtaken;
        }
        if asked > self.measured.start {
            self.measured = asked..now;
        }
        self.set_length(length);
        Order::Current
    }

    fn set_length(&mut self, length: u64) {
        self.cuts += u64::from(length < self.length);
        (self.length, self.visible, self.least) = (length, self.visible.min(length), self.least.min(length));
        if self.visible < length && (!self.is_open() || Mutant::LengthBeforeDrop.on()) {
            self.visible = length;
            self.pages.forget_version();
        }
    }

    /// A program here has truncated the file since this time. The kernel always takes the answer to that.
    pub fn truncated(&mut self, now: Time, began: Time, length: u64) {
        if length == 0 && self.least > 0 {
            self.pages.dropped(self.pages.mark());
        }
        self.overwrites.forget_reads();
        self.cuts += 1;
        (self.length, self.visible, self.least) = (length, length, length);
        (self.measured, self.cached) = (began..now, Cached::Nothing);
    }

    // --- handles -----------------------------------------------------------------------------------

    /// A program opens the file. Carry out a `Showing` next, and then call `add_writer` if the handle can write.
    pub fn add_handle(&mut self) {
        self.handles += 1;
    }

    /// The handle that was added last can change data.
    pub fn add_writer(&mut self) {
        self.writers += 1;
    }

    /// The kernel has released a handle.
    pub fn remove_handle(&mut self, is_writer: bool) {
        self.handles -= 1;
        self.writers -= u32::from(is_writer);
        if self.writers == 0 {
            self.overwrites.forget_reads();
        }
    }

    /// Whether a program has the file open.
    pub fn is_open(&self) -> bool {
        self.handles > 0
    }

    // --- reads and writes --------------------------------------------------------------------------

    /// The kernel reads data into its pages, for this thread of a program.
    pub fn begin_fill(&mut self, now: Time, range: Range<u64>, thread: u32) {
        self.pages.fill();
        if self.writers > 0 && !Mutant::ReadOvertakesWrite.on() {
            self.overwrites.add_read(now, range, thread, self.pages.mark());
        }
    }

    /// A read has ended before `length`, although the servers were asked anew at this time. They had this length then.
    /// The kernel takes the end of a read for that of the file.
    pub fn ended_early(&mut self, now: Time, asked: Time, length: u64) {
        self.order(now, length, Age::Fresh(asked));
        self.least = self.least.min(length);
    }

    /// A program begins to write up to this offset.
    pub fn begin_write(&mut self, end: u64, path: WritePath) {
        (self.writes, self.reach) = (self.writes + 1, self.reach.max(end));
        if path == WritePath::Buffered {
            self.pages.fill();
        }
    }

    /// Reads find the data of a write now, which ends at this offset.
    pub fn written(&mut self, now: Time, end: u64, path: WritePath) -> Option<StalePages> {
        if end > self.length {
            (self.length, self.extended) = (end, now);
        }
        let is_padded = path == WritePath::Direct && self.pages.may_have_last();
        let stale = StalePages { range: self.visible..end, mark: self.pages.mark() };
        (is_padded && end > self.visible && !Mutant::WriteBeforeDrop.on()).then_some(stale)
    }

    /// The kernel has dropped the pages at the old end.
    pub fn dropped(&mut self, stale: &StalePages) {
        self.pages.dropped_last(stale.mark);
    }

    /// The kernel gets the answer to a write that has reached this offset, or has failed.
    pub fn end_write(&mut self, end: Option<u64>) {
        self.writes -= 1;
        if self.writes == 0 {
            self.reach = 0;
        }
        if let Some(end) = end.map(|end| end.min(self.length)) {
            (self.visible, self.least) = (self.visible.max(end), self.least.max(end));
            self.cached = Cached::Nothing;
        }
    }
}

#[cfg(test)]
mod tests;
