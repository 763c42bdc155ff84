//! Keeps a mapping from undoing a write that goes past the kernel's pages.
//!
//! The kernel drops the pages of such a write before it sends it. But a program that has mapped the file can read one of them
//! again at once, with the old bytes, and change it. The kernel later writes that page back as a whole. So the mount has the
//! pages dropped before and after the write, and puts the bytes of the write into whatever is written back meanwhile.

use super::FileView;
use bytes::Bytes;
use std::borrow::Cow;

/// The direct writes in progress that replace data of one file, the oldest first.
#[derive(Debug, Default)]
pub(super) struct Overwrites {
    begun: u64,
    running: Vec<(u64, u64, Bytes)>,
}

/// One of these writes. Call `FileView::must_drop_for` before and after it, and then `FileView::end_overwrite`.
#[derive(Debug)]
pub struct Overwrite {
    number: u64,
    /// The pages of so many requests are no longer in the range of the write.
    dropped: u64,
}

impl FileView {
    /// Whether the kernel may have pages that a direct write at this offset makes old.
    pub fn has_pages_from(&self, offset: u64) -> bool {
        offset < self.visible && self.pages.has_any()
    }

    /// A direct write begins. Returns `None` if it is behind the end, since the kernel writes nothing back there.
    pub fn begin_overwrite(&mut self, offset: u64, data: &Bytes) -> Option<Overwrite> {
        if offset >= self.visible {
            return None;
        }
        self.overwrites.begun += 1;
        let number = self.overwrites.begun;
        self.overwrites.running.push((number, offset, data.clone()));
        Some(Overwrite { number, dropped: self.pages.dropped_mark() })
    }

    /// Whether the kernel has to drop the pages in the range of this write now. If so, the caller sees to that.
    pub fn must_drop_for(&self, write: &mut Overwrite) -> bool {
        std::mem::replace(&mut write.dropped, self.pages.mark()) < self.pages.mark()
    }

    /// The write has ended, and no page has older bytes than it.
    pub fn end_overwrite(&mut self, write: &Overwrite) {
        self.overwrites.running.retain(|(number, ..)| *number != write.number);
    }

    /// What to store of pages that the kernel writes back.
    pub fn written_back<'a>(&self, offset: u64, pages: &'a [u8]) -> Cow<'a, [u8]> {
        let mut pages = Cow::Borrowed(pages);
        for (_, at, data) in &self.overwrites.running {
            let (start, end) = (offset.max(*at), (offset + pages.len() as u64).min(at + data.len() as u64));
            if start < end {
                let new = &data[(start - at) as usize..(end - at) as usize];
                pages.to_mut()[(start - offset) as usize..][..new.len()].copy_from_slice(new);
            }
        }
        pages
    }
}
