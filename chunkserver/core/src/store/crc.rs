//! Checksums of blocks, in pages. New ones are in memory and in the log until a checkpoint writes them to the
//! head of their segment. Pages that are on disk are cached up to a limit.

use super::format::{PAGE_CRCS, Page};
use super::page_versions::PageVersions;
use bincode::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of cached pages. Each covers 4 MiB of data.
const CACHED_PAGES_MAX: usize = 1024;

/// Identifies a checksum page. Checkpoints contain it (`page_versions.rs`), so the fields keep their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct PageKey {
    pub segment: u32,
    /// Index of the page in the segment.
    pub number: u32,
}

/// Checksums that are newer than their page on disk.
#[derive(Clone)]
struct DirtyPage {
    crcs: Vec<u32>,
    is_set: Vec<bool>,
    /// Version of the page on disk that contains these checksums, once a checkpoint has written it.
    written_version: u64,
}

/// Omits the slots without a new checksum.
impl std::fmt::Debug for DirtyPage {
    fn fmt(&self, f: &mut std::fmt::Formatter) -> std::fmt::Result {
        write!(f, "written {} ", self.written_version)?;
        f.debug_map().entries(self.crcs.iter().enumerate().filter(|(slot, _)| self.is_set[*slot])).finish()
    }
}

/// The checksums of all blocks of a store.
#[derive(Clone, Debug, Default)]
pub struct CrcTable {
    /// Checksums set since the last checkpoint began.
    dirty: BTreeMap<PageKey, DirtyPage>,
    /// Checksums that the checkpoint in progress is writing.
    frozen: BTreeMap<PageKey, DirtyPage>,
    cache: BTreeMap<PageKey, (Page, u64)>,
    lru: BTreeSet<(u64, PageKey)>,
    lru_clock: u64,
    /// Pages that are not evicted, and how many reads need each.
    pins: BTreeMap<PageKey, u32>,
    pub(crate) versions: PageVersions,
}

/// The page that contains the checksum of a block, and its slot there.
pub fn page_of(segment: u32, block: u32) -> (PageKey, usize) {
    let per_page = PAGE_CRCS as u32;
    (PageKey { segment, number: block / per_page }, (block % per_page) as usize)
}

impl CrcTable {
    /// Sets the checksums of consecutive blocks.
    pub fn set(&mut self, segment: u32, block: u32, crcs: &[u32]) {
        for (i, crc) in crcs.iter().enumerate() {
            let (key, slot) = page_of(segment, block + i as u32);
            let dirty = self.dirty.entry(key).or_insert_with(|| DirtyPage {
                crcs: vec![0; PAGE_CRCS],
                is_set: vec![false; PAGE_CRCS],
                written_version: 0,
            });
            dirty.crcs[slot] = *crc;
            dirty.is_set[slot] = true;
        }
    }

    /// The checksum of a block, or else the page that must be read first.
    pub fn get(&mut self, segment: u32, block: u32) -> Result<u32, PageKey> {
        let (key, slot) = page_of(segment, block);
        for dirty in [self.dirty.get(&key), self.frozen.get(&key)].into_iter().flatten() {
            if dirty.is_set[slot] {
                return Ok(dirty.crcs[slot]);
            }
        }
        let (page, used) = self.cache.get_mut(&key).ok_or(key)?;
        // A read asks for the same page once for each of its blocks.
        if *used != self.lru_clock {
            self.lru_clock += 1;
            self.lru.remove(&(*used, key));
            self.lru.insert((self.lru_clock, key));
            *used = self.lru_clock;
        }
        Ok(page.crcs[slot])
    }

    /// Adds a page to the cache after it was read or written.
    pub fn cache_page(&mut self, key: PageKey, page: Page) {
        self.lru_clock += 1;
        if let Some((_, used)) = self.cache.insert(key, (page, self.lru_clock)) {
            self.lru.remove(&(used, key));
        }
        self.lru.insert((self.lru_clock, key));
        while self.cache.len() > CACHED_PAGES_MAX + self.pins.len() {
            let unpinned = self.lru.iter().find(|(_, key)| !self.pins.contains_key(key));
            let oldest = *unpinned.expect("there are more pages than pins");
            self.lru.remove(&oldest);
            self.cache.remove(&oldest.1);
        }
    }

    /// Keeps these pages in the cache, from when they get there until `unpin`.
    pub(super) fn pin(&mut self, pages: &[PageKey]) {
        for key in pages {
            *self.pins.entry(*key).or_default() += 1;
        }
    }

    pub(super) fn unpin(&mut self, pages: &[PageKey]) {
        for key in pages {
            if let Some(count @ 2..) = self.pins.remove(key) {
                self.pins.insert(*key, count - 1);
            }
        }
    }

    /// Starts a checkpoint, which writes all checksums set until now. Returns their pages.
    pub fn freeze(&mut self) -> Vec<PageKey> {
        assert!(self.frozen.is_empty(), "one checkpoint at a time");
        self.frozen = std::mem::take(&mut self.dirty);
        self.frozen.keys().copied().collect()
    }

    pub fn cached_page(&self, key: PageKey) -> Option<&Page> {
        self.cache.get(&key).map(|(page, _)| page)
    }

    /// The version of a cached page that the disk must have, too. `None` if a checkpoint is going to write it.
    pub(super) fn settled_version(&self, key: PageKey) -> Option<u64> {
        let is_changed = self.dirty.contains_key(&key) || self.frozen.contains_key(&key);
        self.cached_page(key).filter(|_| !is_changed).map(|page| page.version)
    }

    /// Combines a frozen page with its version on disk into the next version.
    pub fn merge_frozen(&mut self, key: PageKey, base: &Page) -> Page {
        let dirty = self.frozen.get_mut(&key).expect("the checkpoint writes frozen pages only");
        let mut page = base.clone();
        page.version += 1;
        dirty.written_version = page.version;
        self.versions.on_write(key, page.version);
        for (slot, known) in dirty.is_set.iter().enumerate() {
            if *known {
                page.crcs[slot] = dirty.crcs[slot];
            }
        }
        page
    }

    /// Called when the checkpoint is durable. Returns the keys of the frozen pages, and evicts cached pages
    /// that were read before the checkpoint wrote them.
    pub fn thaw(&mut self) -> Vec<PageKey> {
        let thawed = std::mem::take(&mut self.frozen);
        for (key, dirty) in &thawed {
            let old = |(page, _): &(Page, u64)| page.version < dirty.written_version;
            if self.cache.get(key).is_some_and(old) {
                let (_, used) = self.cache.remove(key).expect("just seen");
                self.lru.remove(&(used, *key));
            }
        }
        thawed.into_keys().collect()
    }

    /// Whether the current checkpoint writes checksums of this segment.
    pub fn is_writing(&self, segment: u32) -> bool {
        let pages = PageKey { segment, number: 0 }..=PageKey { segment, number: u32::MAX };
        self.frozen.range(pages).next().is_some()
    }

    /// The segment contains no data any more, so no checkpoint needs to write its checksums.
    pub fn forget_segment(&mut self, segment: u32) {
        self.versions.forget_segment(segment);
        self.dirty.retain(|key, _| key.segment != segment);
        self.cache.retain(|key, _| key.segment != segment);
        self.lru.retain(|(_, key)| key.segment != segment);
    }
}
