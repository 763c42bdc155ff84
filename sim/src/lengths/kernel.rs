//! A model of Linux's cache of a FUSE file, and of the kernel's part in system calls.

use super::World;
use client_core::file_view::Answer;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

/// Bytes in a page.
pub const PAGE: usize = 4;

#[derive(Default)]
struct Page {
    bytes: [u8; PAGE],
    is_locked: bool,
    /// The bytes that a program has changed through a mapping.
    dirty: BTreeSet<usize>,
}

pub struct Kernel {
    length: Cell<u64>,
    /// Version of the cached attributes. A reply is ignored if the version has changed since its request.
    attr_version: Cell<u64>,
    has_attributes: Cell<bool>,
    /// The lock of the inode, which writes and changes of attributes hold.
    is_locked: Cell<bool>,
    pages: RefCell<BTreeMap<u64, Page>>,
}

fn page_and_offset(offset: u64) -> (u64, usize) {
    (offset / PAGE as u64, offset as usize % PAGE)
}

impl Kernel {
    pub fn new(length: u64) -> Kernel {
        Kernel {
            length: Cell::new(length),
            attr_version: Cell::new(0),
            has_attributes: Cell::new(false),
            is_locked: Cell::new(false),
            pages: RefCell::default(),
        }
    }

    pub fn length(&self) -> u64 {
        self.length.get()
    }

    pub fn is_locked(&self) -> bool {
        self.is_locked.get()
    }

    pub fn drop_attributes(&self) {
        self.attr_version.set(self.attr_version.get() + 1);
        self.has_attributes.set(false);
    }

    fn extend_to(&self, length: u64) {
        self.length.set(self.length().max(length));
        self.drop_attributes();
    }

    fn is_page_unlocked(&self, index: u64) -> bool {
        self.pages.borrow().get(&index).is_none_or(|page| !page.is_locked)
    }

    /// Applies the attributes of a reply. Returns whether the length has changed.
    fn apply_attributes(&self, answer: Answer) -> bool {
        self.drop_attributes();
        self.has_attributes.set(answer.may_keep);
        let (last, within) = page_and_offset(answer.length);
        let mut pages = self.pages.borrow_mut();
        if answer.length < self.length() {
            pages.retain(|index, page| *index <= last || page.is_locked);
            pages.entry(last).and_modify(|page| page.dirty.retain(|at| *at < within));
        }
        self.length.replace(answer.length) != answer.length
    }
}

impl World {
    // --- notifications -----------------------------------------------------------------------------

    /// Invalidates the pages from this offset on, one by one. Dirty bytes are written back.
    pub async fn drop_pages(&self, from: u64) {
        let indexes: Vec<u64> =
            self.kernel.pages.borrow().range(page_and_offset(from).0..).map(|(at, _)| *at).collect();
        for index in indexes {
            self.wait_until(|| self.kernel.is_page_unlocked(index)).await;
            let page = self.kernel.pages.borrow_mut().remove(&index).unwrap_or_default();
            for within in page.dirty {
                self.change_file(|data| data[index as usize * PAGE + within] = page.bytes[within]);
            }
        }
    }

    pub async fn store_byte(&self, offset: u64, byte: u8) {
        if offset >= self.kernel.length() {
            self.kernel.extend_to(offset + 1);
        }
        let (index, within) = page_and_offset(offset);
        self.wait_until(|| self.kernel.is_page_unlocked(index)).await;
        self.kernel.pages.borrow_mut().entry(index).and_modify(|page| page.bytes[within] = byte);
    }

    // --- calls of programs -------------------------------------------------------------------------

    /// Requests attributes, and returns the file length in them. If the length has changed, the kernel then
    /// invalidates its pages.
    async fn refresh_attributes(&self, answer: impl Future<Output = Answer>) -> u64 {
        let events = self.kernel.attr_version.get();
        self.delay().await;
        let answer = answer.await;
        self.delay().await;
        if events == self.kernel.attr_version.get() && self.kernel.apply_attributes(answer) {
            self.delay().await;
            self.drop_pages(0).await;
        }
        answer.length
    }

    /// The length that `stat` returns. `read` and `SEEK_END` refresh the attributes likewise, but then use
    /// the kernel's length.
    pub async fn stat(&self) -> u64 {
        if self.kernel.has_attributes.get() {
            self.kernel.length()
        } else {
            self.refresh_attributes(self.on_getattr()).await
        }
    }

    pub async fn look_up(&self) {
        self.refresh_attributes(self.on_lookup()).await;
    }

    pub async fn set_mode(&self) {
        self.wait_until(|| !self.kernel.is_locked()).await;
        if self.kernel.apply_attributes(self.on_setattr()) {
            self.delay().await;
            self.drop_pages(0).await;
        }
    }

    /// Reads a byte through the pages. `None` at the end of the file.
    pub async fn read(&self, offset: u64) -> Option<u8> {
        let kernel = &self.kernel;
        let (index, within) = page_and_offset(offset);
        if offset >= kernel.length() {
            return None;
        }
        self.wait_until(|| kernel.is_page_unlocked(index)).await;
        if !kernel.pages.borrow().contains_key(&index) {
            kernel.pages.borrow_mut().insert(index, Page { is_locked: true, ..Page::default() });
            let events = kernel.attr_version.get();
            let start = index * PAGE as u64;
            self.delay().await;
            let data = self.on_read(start).await;
            self.delay().await;
            let mut page = Page::default();
            page.bytes[..data.len()].copy_from_slice(&data);
            kernel.pages.borrow_mut().insert(index, page);
            let end = start + data.len() as u64;
            if data.len() < PAGE && end < kernel.length() && events == kernel.attr_version.get() {
                kernel.length.set(end);
            }
        }
        (offset < kernel.length()).then(|| kernel.pages.borrow()[&index].bytes[within])
    }

    pub async fn write_mapped(&self, offset: u64, byte: u8) {
        assert!(self.read(offset).await.is_some(), "a mapping ends before {offset}");
        let (index, within) = page_and_offset(offset);
        let mut pages = self.kernel.pages.borrow_mut();
        let page = pages.get_mut(&index).expect("it was just read");
        page.bytes[within] = byte;
        page.dirty.insert(within);
    }

    /// Writes a byte through the page cache, at the end if there is no offset. An uncached page stays locked
    /// until the reply, and is then discarded.
    pub async fn write_buffered(&self, offset: Option<u64>, byte: u8) {
        let kernel = &self.kernel;
        self.wait_until(|| !kernel.is_locked()).await;
        kernel.is_locked.set(true);
        let offset = offset.unwrap_or(kernel.length());
        let (index, within) = page_and_offset(offset);
        self.wait_until(|| kernel.is_page_unlocked(index)).await;
        let has_page_locked = {
            let mut pages = kernel.pages.borrow_mut();
            let page = pages.entry(index).or_insert(Page { is_locked: true, ..Page::default() });
            page.bytes[within] = byte;
            page.is_locked
        };
        self.delay().await;
        self.on_buffered_write(offset, byte, has_page_locked).await;
        self.delay().await;
        if has_page_locked {
            kernel.pages.borrow_mut().remove(&index);
        }
        kernel.extend_to(offset + 1);
        kernel.is_locked.set(false);
    }

    /// A direct append. The kernel assumes that the data lands at its cached file length.
    pub async fn append(&self, count: u64) {
        self.wait_until(|| !self.kernel.is_locked()).await;
        self.kernel.is_locked.set(true);
        let range = self.kernel.length()..self.kernel.length() + count;
        self.drop_pages(range.start).await;
        self.delay().await;
        self.on_append(range.clone()).await;
        self.delay().await;
        self.kernel.extend_to(range.end);
        self.kernel.is_locked.set(false);
    }
}
