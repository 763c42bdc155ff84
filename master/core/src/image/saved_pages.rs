//! Decides which pages a Raft snapshot writes, which ones it leaves in the files of earlier Raft snapshots,
//! and in which order it replaces those files.
//!
//! A saved page is recognized by its address in memory. `SavedPages` holds a weak reference to each one.
//! While that exists, `Arc` moves the rows to a new address before it lets anybody change them, and the old
//! address is not used again. So a changed page cannot pass for saved, whatever code has changed it.

use super::pages::Page;
use crate::Metadata;
use bincode::{Decode, Encode};
use common::Mutant;
use common::checksum::crc32c;
use std::any::Any;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;

/// A Raft snapshot refers to at most this many earlier files, since a master keeps them open.
const EARLIER_FILES_MAX: usize = 64;
/// A dense file is longer than its needed pages by at most this fraction (1/16).
const DENSE_WASTE_DIVISOR: u64 = 16;
/// Each Raft snapshot reads back one of this many stretches of the earlier files.
const VERIFY_ONE_IN: u64 = 64;
const VERIFY_STRETCH_BYTES: u64 = 1024 * 1024;

/// Where a page is saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PageLocation {
    /// The number of the Raft snapshot that has written the page into its file.
    pub file: u32,
    pub offset: u64,
    pub len: u64,
    /// The CRC-32C of the page's bytes.
    pub crc: u32,
}

/// The pages of a Raft snapshot, as it saves them.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PageList {
    /// The number of this Raft snapshot, which is higher than that of each earlier file that it refers to.
    pub file: u32,
    /// In the order of `Metadata::pages`.
    pub pages: Vec<PageLocation>,
}

impl PageList {
    /// The earlier files that have some of the pages.
    pub fn earlier_files(&self) -> BTreeSet<u32> {
        let mut files = BTreeSet::new();
        files.extend(self.pages.iter().map(|at| at.file).filter(|file| *file != self.file));
        files
    }
}

#[derive(Debug)]
struct SavedPage {
    address: usize,
    /// Keeps the address from being used for other rows.
    _pin: Option<Weak<dyn Any + Send + Sync>>,
    at: PageLocation,
}

impl SavedPage {
    fn new(page: &Page, at: PageLocation) -> SavedPage {
        let pin = (!Mutant::ChangedPageLooksSaved.on()).then(|| page.downgrade());
        SavedPage { address: address_of(page), _pin: pin, at }
    }
}

fn address_of(page: &Page) -> usize {
    page.downgrade().as_ptr().addr()
}

/// The pages in memory that the current Raft snapshot has, and where it has them. The default has none.
#[derive(Debug, Default)]
pub struct SavedPages {
    /// The number of the Raft snapshot.
    file: u32,
    /// Sorted by address. Nothing depends on this order, which differs from run to run.
    pages: Vec<SavedPage>,
}

impl SavedPages {
    /// For a state that was loaded from `pages`, which were read in the order of `list`.
    pub fn loaded(list: &PageList, pages: &[Page]) -> SavedPages {
        let pages = pages.iter().zip(&list.pages).map(|(page, at)| SavedPage::new(page, *at));
        SavedPages::sorted(list.file, pages.collect())
    }

    fn sorted(file: u32, mut pages: Vec<SavedPage>) -> SavedPages {
        pages.sort_unstable_by_key(|page| page.address);
        pages.shrink_to_fit();
        SavedPages { file, pages }
    }

    fn location_of(&self, page: &Page) -> Option<PageLocation> {
        let index = self.pages.binary_search_by_key(&address_of(page), |saved| saved.address).ok()?;
        Some(self.pages[index].at)
    }

    /// Compares some of the saved pages with `state`, and returns the first that differs or that `read` cannot
    /// deliver. Files can stay for months, and damage should be found while the master still has the rows.
    /// Successive Raft snapshots compare different pages.
    pub fn find_damage(
        &self,
        state: &Metadata,
        mut read: impl FnMut(&PageLocation) -> Option<Vec<u8>>,
    ) -> Option<PageLocation> {
        state.pages().find_map(|page| {
            let at = self.location_of(&page)?;
            let turn = at.offset / VERIFY_STRETCH_BYTES + u64::from(self.file - at.file);
            (turn.is_multiple_of(VERIFY_ONE_IN) && read(&at) != Some(page.encode())).then_some(at)
        })
    }

    /// The files that the next Raft snapshot of `state` should keep: those of which it still needs at least
    /// half. `file_bytes` gives the length of a file.
    pub fn files_to_keep(&self, state: &Metadata, file_bytes: impl Fn(u32) -> u64) -> BTreeSet<u32> {
        self.files_where(state, &|file, needed| 2 * needed >= file_bytes(file))
    }

    /// Like `files_to_keep`, for a disk with little space: only the files that are needed nearly whole.
    pub fn dense_files(&self, state: &Metadata, file_bytes: impl Fn(u32) -> u64) -> BTreeSet<u32> {
        self.files_where(state, &|file, needed| needed + needed / DENSE_WASTE_DIVISOR >= file_bytes(file))
    }

    /// The files that `is_kept` accepts, given how many of their bytes `state` needs.
    fn files_where(&self, state: &Metadata, is_kept: &dyn Fn(u32, u64) -> bool) -> BTreeSet<u32> {
        let mut needed: BTreeMap<u32, u64> = BTreeMap::new();
        for at in state.pages().filter_map(|page| self.location_of(&page)) {
            *needed.entry(at.file).or_default() += at.len;
        }
        let mut files: Vec<_> = needed.into_iter().filter(|(file, bytes)| is_kept(*file, *bytes)).collect();
        common::cold::sort_by_key(&mut files, |(_, bytes)| Reverse(*bytes));
        files.into_iter().take(EARLIER_FILES_MAX).map(|(file, _)| file).collect()
    }

    /// Passes each page of `state` to `append`, unless it is saved in one of the files `keep`. `append` returns
    /// the offset that the page gets in the new file. The result replaces `self` when that file is committed.
    pub fn save<E>(
        &self,
        state: &Metadata,
        keep: &BTreeSet<u32>,
        mut append: impl FnMut(&[u8]) -> Result<u64, E>,
    ) -> Result<(PageList, SavedPages), E> {
        let file = self.file + 1;
        let mut pages = Vec::with_capacity(state.pages().count());
        for page in state.pages() {
            let at = match self.location_of(&page) {
                Some(at) if keep.contains(&at.file) || Mutant::PageInDeletedFile.on() => at,
                _ => {
                    let bytes = page.encode();
                    PageLocation {
                        file,
                        offset: append(&bytes)?,
                        len: bytes.len() as u64,
                        crc: crc32c(&bytes),
                    }
                }
            };
            pages.push(SavedPage::new(&page, at));
        }
        let list = PageList { file, pages: pages.iter().map(|page| page.at).collect() };
        Ok((list, SavedPages::sorted(file, pages)))
    }

    /// The steps that replace the current Raft snapshot by a new one, whose file is complete and durable.
    /// `present` are the earlier files that the directory has, and `keep` the files that the new one needs.
    pub fn commit_steps(&self, present: &BTreeSet<u32>, keep: &BTreeSet<u32>) -> Vec<CommitStep> {
        let mut steps = vec![];
        if keep.contains(&self.file) {
            steps.extend([CommitStep::KeepCurrentAs(self.file), CommitStep::SyncDirectory]);
        }
        steps.push(CommitStep::ReplaceCurrent);
        if !Mutant::PageFileDeletedEarly.on() {
            steps.push(CommitStep::SyncDirectory);
        }
        steps.extend(present.difference(keep).map(|file| CommitStep::Delete(*file)));
        steps
    }
}

/// A change of the directory with the Raft snapshot. After a power loss, any of the changes since the last
/// `SyncDirectory` can be missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitStep {
    /// Gives the file of the current Raft snapshot a second name, as the earlier file with this number.
    KeepCurrentAs(u32),
    SyncDirectory,
    /// Renames the new file to the name of the current Raft snapshot.
    ReplaceCurrent,
    /// Deletes an earlier file.
    Delete(u32),
}
