//! Keeps pages with old bytes from hiding or undoing a write.
//!
//! The kernel drops the pages of a direct write before it sends it, and copies a buffered write into its pages. In both cases a
//! program can have a page read again before the mount has the write, with the old bytes. If it changes that page through a
//! mapping, the kernel later writes it back as a whole. So the mount has such pages dropped, and puts the bytes of the write into
//! whatever is written back meanwhile.

use super::FileView;
use bytes::Bytes;
use common::{Span, Time};
use std::borrow::Cow;
use std::collections::VecDeque;
use std::ops::Range;

/// A buffered write reaches the mount within this time, so older reads may be forgotten.
const READS_KEPT: Span = Span::from_ms(50);
/// The number of a thread that the mount cannot see.
const UNKNOWN_THREAD: u32 = 0;

/// The writes in progress that replace data of one file, and the reads that can have overtaken one.
#[derive(Debug, Default)]
pub(super) struct Overwrites {
    begun: u64,
    /// The oldest first, with its number and its bytes. `None` stands for zeros.
    running: Vec<(u64, Range<u64>, Option<Bytes>)>,
    /// Those since the last buffered write. The kernel makes one such write at a time.
    reads: VecDeque<PageRead>,
}

/// A read into the kernel's pages.
#[derive(Debug)]
struct PageRead {
    range: Range<u64>,
    thread: u32,
    began: Time,
    /// `Pages::mark` after it.
    mark: u64,
    is_written_back: bool,
}

/// One of these writes. Call `FileView::must_drop_for` before and after it, and then `FileView::end_overwrite`.
#[derive(Debug)]
pub struct Overwrite {
    number: u64,
    /// Where pages can have old bytes.
    range: Range<u64>,
    /// The pages of so many requests are no longer in that range.
    dropped: u64,
}

/// A buffered write that a read can have overtaken. Its pages have to be dropped.
#[derive(Debug)]
pub struct Overtaken {
    /// It has begun as a direct write does.
    pub write: Overwrite,
    /// Whether old bytes can have been written back over it. It has to be written again after the drop.
    pub must_repeat: bool,
}

fn overlap(one: &Range<u64>, other: &Range<u64>) -> Option<Range<u64>> {
    Some(one.start.max(other.start)..one.end.min(other.end)).filter(|both| !both.is_empty())
}

impl Overwrites {
    pub fn add_read(&mut self, now: Time, range: Range<u64>, thread: u32, mark: u64) {
        self.reads.drain(..self.reads.partition_point(|read| now.since(read.began) > READS_KEPT));
        self.reads.push_back(PageRead { range, thread, began: now, mark, is_written_back: false });
    }

    /// No buffered write is on its way.
    pub fn forget_reads(&mut self) {
        self.reads = VecDeque::new();
    }

    fn begin(&mut self, range: Range<u64>, data: Option<Bytes>) -> u64 {
        self.begun += 1;
        self.running.push((self.begun, range, data));
        self.begun
    }
}

impl FileView {
    /// Whether the kernel may have pages that a direct write at this offset makes old.
    pub fn has_pages_from(&self, offset: u64) -> bool {
        offset < self.visible && self.pages.has_any()
    }

    /// A direct write begins, of zeros if it has no data. Returns `None` if it is behind the end, since the kernel writes
    /// nothing back there.
    pub fn begin_overwrite(&mut self, range: Range<u64>, data: Option<Bytes>) -> Option<Overwrite> {
        let number = (range.start < self.visible).then(|| self.overwrites.begin(range.clone(), data))?;
        Some(Overwrite { number, range, dropped: self.pages.dropped_mark() })
    }

    /// Reads find the data of a buffered write by this thread now. The thread's own reads cannot have overtaken it.
    pub fn check_buffered(&mut self, offset: u64, data: &[u8], thread: u32) -> Option<Overtaken> {
        let (range, dropped) = (offset..offset + data.len() as u64, self.pages.dropped_mark());
        let (mut stale, mut must_repeat) = (range.end..range.start, false);
        for read in self.overwrites.reads.drain(..) {
            if let Some(both) = overlap(&read.range, &range)
                && (read.thread != thread || thread == UNKNOWN_THREAD)
                && (read.mark > dropped || read.is_written_back)
            {
                stale = stale.start.min(both.start)..stale.end.max(both.end);
                must_repeat |= read.is_written_back;
            }
        }
        if stale.is_empty() {
            return None;
        }
        let number = self.overwrites.begin(range, Some(Bytes::copy_from_slice(data)));
        Some(Overtaken { write: Overwrite { number, range: stale, dropped: 0 }, must_repeat })
    }

    /// Where the kernel has to drop pages for this write now. The caller sees to that.
    pub fn must_drop_for(&self, write: &mut Overwrite) -> Option<Range<u64>> {
        let mark = self.pages.mark();
        (std::mem::replace(&mut write.dropped, mark) < mark).then(|| write.range.clone())
    }

    /// The write has ended, and no page has older bytes than it.
    pub fn end_overwrite(&mut self, write: &Overwrite) {
        self.overwrites.running.retain(|(number, ..)| *number != write.number);
    }

    /// What to store of pages that the kernel writes back.
    pub fn written_back<'a>(&mut self, offset: u64, pages: &'a [u8]) -> Cow<'a, [u8]> {
        let (range, mut pages) = (offset..offset + pages.len() as u64, Cow::Borrowed(pages));
        for read in &mut self.overwrites.reads {
            read.is_written_back |= overlap(&read.range, &range).is_some();
        }
        for (_, written, data) in &self.overwrites.running {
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
