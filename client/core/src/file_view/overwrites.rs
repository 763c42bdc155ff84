//! Keeps stale pages from hiding or undoing a write.
//!
//! The kernel invalidates the pages of a direct write before it sends the write, and copies a buffered write
//! into its pages. In both cases a program can fault a page in again, with the old bytes, before the write
//! reaches the mount. If the program dirties that page through a mapping, the kernel later writes back the
//! whole page. So the mount invalidates such pages, and patches the bytes of the write into any page that is
//! written back meanwhile.

use super::FileView;
use super::packed::{Packer, Unpacker};
use bytes::Bytes;
use common::{Span, Time};
use std::borrow::Cow;
use std::collections::VecDeque;
use std::ops::Range;

/// A buffered write reaches the mount within this time, so older reads may be forgotten.
const PAGE_READ_TTL: Span = Span::from_ms(50);
/// The thread id in requests from threads that are invisible to the mount.
const UNKNOWN_THREAD: u32 = 0;

/// The overwrites of one file that are in progress, and the page reads that may have overtaken a write.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Overwrites {
    last_write_id: u64,
    /// The writes in progress, oldest first.
    running_writes: Vec<RunningWrite>,
    /// The reads since the last buffered write. The kernel sends one buffered write at a time.
    page_reads: VecDeque<PageRead>,
}

#[derive(Debug, PartialEq, Eq)]
struct RunningWrite {
    id: u64,
    range: Range<u64>,
    /// `None` for a write of zeros.
    data: Option<Bytes>,
}

#[derive(Debug, PartialEq, Eq)]
struct PageRead {
    range: Range<u64>,
    thread: u32,
    began: Time,
    /// The value of `KernelPages::fill_count` after this read.
    fill_count: u64,
    is_written_back: bool,
}

/// A write in progress that replaces existing data. Call `FileView::must_drop_for` before and after the
/// write, and then `FileView::end_overwrite`.
#[derive(Debug)]
pub struct Overwrite {
    id: u64,
    /// The range in which cached pages may be stale.
    range: Range<u64>,
    /// The `KernelPages::fill_count` up to which the pages in `range` have been invalidated.
    invalidated_fills: u64,
}

/// A buffered write that a read may have overtaken, so that its pages must be invalidated.
#[derive(Debug)]
pub struct Overtaken {
    /// The write, registered as `begin_overwrite` registers a direct write.
    pub write: Overwrite,
    /// Whether to repeat the write after the invalidation, since a stale page may have overwritten it.
    pub must_repeat: bool,
}

fn overlap(one: &Range<u64>, other: &Range<u64>) -> Option<Range<u64>> {
    Some(one.start.max(other.start)..one.end.min(other.end)).filter(|both| !both.is_empty())
}

impl Overwrites {
    pub fn add_read(&mut self, now: Time, range: Range<u64>, thread: u32, mark: u64) {
        self.page_reads
            .drain(..self.page_reads.partition_point(|read| now.since(read.began) > PAGE_READ_TTL));
        self.page_reads.push_back(PageRead {
            range,
            thread,
            began: now,
            fill_count: mark,
            is_written_back: false,
        });
    }

    /// Forgets the recorded reads. Call this only when no buffered write is in flight.
    pub fn forget_reads(&mut self) {
        self.page_reads = VecDeque::new();
    }

    /// Whether no write is in progress and no read is recorded.
    pub fn is_idle(&self) -> bool {
        self.running_writes.is_empty() && self.page_reads.is_empty()
    }

    /// Call this only if `is_idle`.
    pub fn pack(&self, to: &mut Packer) {
        let Overwrites { last_write_id, running_writes: _, page_reads: _ } = *self;
        to.put(last_write_id, 0);
    }

    pub fn unpack(from: &mut Unpacker) -> Overwrites {
        Overwrites { last_write_id: from.take(0), ..Overwrites::default() }
    }

    fn begin(&mut self, range: Range<u64>, data: Option<Bytes>) -> u64 {
        self.last_write_id += 1;
        self.running_writes.push(RunningWrite { id: self.last_write_id, range, data });
        self.last_write_id
    }
}

impl FileView {
    /// Whether the kernel may have pages that a direct write at this offset makes stale.
    pub fn has_pages_from(&self, offset: u64) -> bool {
        offset < self.visible_length && self.pages.has_any()
    }

    /// Registers a direct write; without `data` it writes zeros. Returns `None` for a write beyond the end of
    /// the file, since the kernel writes nothing back there.
    pub fn begin_overwrite(&mut self, range: Range<u64>, data: Option<Bytes>) -> Option<Overwrite> {
        let number =
            (range.start < self.visible_length).then(|| self.overwrites.begin(range.clone(), data))?;
        Some(Overwrite { id: number, range, invalidated_fills: self.pages.invalidated_fills() })
    }

    /// Checks whether a page read may have overtaken a buffered write that has just become visible. Reads by
    /// the writing thread itself cannot have.
    pub fn check_buffered(&mut self, offset: u64, data: &[u8], thread: u32) -> Option<Overtaken> {
        let range = offset..offset + data.len() as u64;
        let invalidated = self.pages.invalidated_fills();
        let mut stale = range.end..range.start;
        let mut must_repeat = false;
        for read in self.overwrites.page_reads.drain(..) {
            if let Some(both) = overlap(&read.range, &range)
                && (read.thread != thread || thread == UNKNOWN_THREAD)
                && (read.fill_count > invalidated || read.is_written_back)
            {
                stale = stale.start.min(both.start)..stale.end.max(both.end);
                must_repeat |= read.is_written_back;
            }
        }
        if stale.is_empty() {
            return None;
        }
        let number = self.overwrites.begin(range, Some(Bytes::copy_from_slice(data)));
        Some(Overtaken { write: Overwrite { id: number, range: stale, invalidated_fills: 0 }, must_repeat })
    }

    /// The range of pages that the caller must now invalidate for this write, if any.
    pub fn must_drop_for(&self, write: &mut Overwrite) -> Option<Range<u64>> {
        let mark = self.pages.fill_count();
        (std::mem::replace(&mut write.invalidated_fills, mark) < mark).then(|| write.range.clone())
    }

    /// Unregisters a write, once no cached page is older than the write.
    pub fn end_overwrite(&mut self, write: &Overwrite) {
        self.overwrites.running_writes.retain(|running| running.id != write.id);
    }

    /// Patches the writes in progress into pages that the kernel writes back, and returns the bytes to store.
    pub fn written_back<'a>(&mut self, offset: u64, pages: &'a [u8]) -> Cow<'a, [u8]> {
        let range = offset..offset + pages.len() as u64;
        let mut pages = Cow::Borrowed(pages);
        for read in &mut self.overwrites.page_reads {
            read.is_written_back |= overlap(&read.range, &range).is_some();
        }
        for RunningWrite { range: written, data, .. } in &self.overwrites.running_writes {
            let Some(Range { start, end }) = overlap(written, &range) else { continue };
            let old = &mut pages.to_mut()[(start - offset) as usize..(end - offset) as usize];
            match data {
                Some(data) => old.copy_from_slice(&data[(start - written.start) as usize..][..old.len()]),
                None => old.fill(0),
            }
        }
        pages
    }
}
