//! Reads directories for the kernel, which can continue from each position that it was told. Names may be as
//! old as the listing, as POSIX allows. Attributes may not, since the kernel treats them like those of a
//! lookup. So they are requested when the kernel asks for them.
//!
//! The first request gets all names of a small directory, and the listing keeps them. So a program that renames the
//! entries while it reads them meets each one once, as on a local disk.

use crate::Cache;
use crate::kernel::errno::{Errno, Outcome};
use crate::state::Mount;
use crate::view::invalidation::KernelAttr;
use client::DirEntry;
use client::file_view::Age;
use common::FileId;
use common::limits::LIST_PAGE_MAX;
use common::wire::path::inode_path;
use futures::stream::{self, StreamExt};
use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tokio::time::timeout_at;

/// A name is remembered after each so many entries, to continue from there.
const MARK_EVERY: u64 = 1024;
/// Number of entries that are expected to fit into the first answer with attributes.
const FITS: u32 = 128;
/// Number of entries that are requested first. No more fit into the 32 KiB that the C library reads at a time.
const FIRST_ENTRIES: u32 = 32 * 1024 / 24;

/// An open directory that is being read.
pub struct Listing {
    pub directory: FileId,
    state: Mutex<State>,
}

struct State {
    /// The entries requested last.
    page: Arc<Page>,
    /// The name before some of the positions that were reached. A position is the number of entries before
    /// it.
    marks: BTreeMap<u64, Vec<u8>>,
    /// Number of entries with attributes that fitted into the last answer, or might have.
    fits: u32,
}

/// What is requested of each entry.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ListingDetail {
    /// Names and kinds.
    Names,
    /// Also the attributes, as in a lookup.
    All,
}

/// Consecutive entries of a directory.
#[derive(Default)]
struct Page {
    /// The position of the first entry.
    first: u64,
    entries: Vec<DirEntry>,
    /// Whether more entries follow.
    more: bool,
}

impl Page {
    fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// Whether these are all entries of the directory.
    fn is_whole(&self) -> bool {
        self.first == 0 && !self.more
    }
}

/// An entry for an answer with attributes.
pub struct Listed {
    /// The position after it.
    pub next: u64,
    pub name: Vec<u8>,
    pub stat: KernelAttr,
    /// Whether the name is known to lead to this inode now. Otherwise the kernel must not keep name or attributes.
    pub is_current: bool,
}

/// Entries from a position on.
pub struct Rest {
    page: Arc<Page>,
    skip: usize,
}

impl Rest {
    /// Each entry with the position after it.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &DirEntry)> {
        let all = self.page.entries.iter().enumerate().skip(self.skip);
        all.map(|(n, found)| (self.page.first + n as u64 + 1, found))
    }
}

impl Listing {
    /// A directory, from its beginning.
    pub fn of(directory: FileId) -> Listing {
        let (page, marks) = (Arc::new(Page { more: true, ..Page::default() }), BTreeMap::from([(0, vec![])]));
        Listing { directory, state: Mutex::new(State { page, marks, fits: FITS }) }
    }

    /// Names from a position on: at least one, or none at the end.
    pub async fn names(&self, mount: &Mount, position: u64) -> Outcome<Rest> {
        let mut state = self.state.lock().await;
        let page = &state.page;
        let is_known = position > 0 && (page.is_whole() || (page.first..page.end()).contains(&position));
        if !is_known && !state.ends_at(position) {
            self.fetch(mount, &mut state, position, LIST_PAGE_MAX, ListingDetail::Names).await?;
        }
        Ok(state.rest(position))
    }

    /// Entries from a position on, about as many as fit into an answer. Each has the position after it, and whether its
    /// attributes are current.
    async fn entries(&self, mount: &Mount, position: u64) -> Outcome<Vec<(u64, DirEntry, bool)>> {
        let mut state = self.state.lock().await;
        let (fits, is_kept) = (state.fits, position > 0 && state.page.is_whole());
        let mut current = vec![];
        if is_kept && position < state.page.end() {
            let after = &state.page.entries[position as usize - 1].name;
            current = mount.list_page(self.directory, after, fits, ListingDetail::All).await?.0;
        } else if !is_kept && !state.ends_at(position) {
            self.fetch(
                mount,
                &mut state,
                position,
                if position == 0 { FIRST_ENTRIES } else { fits },
                ListingDetail::All,
            )
            .await?;
        }
        let entry = |(next, listed): (u64, &DirEntry)| {
            let found =
                current.binary_search_by(|now| now.name.cmp(&listed.name)).ok().map(|at| &current[at]);
            match found.filter(|now| now.known.attr.file == listed.known.attr.file) {
                Some(now) => (next, now.clone(), true),
                None => (next, listed.clone(), !is_kept),
            }
        };
        Ok(state.rest(position).iter().take(fits as usize).map(entry).collect())
    }

    /// Records how many of the entries returned by `entries` fitted into the answer to the kernel.
    pub async fn fitted(&self, given: usize, all: bool) {
        let more = if all { given * 2 } else { given + 1 };
        self.state.lock().await.fits = (more as u32).clamp(FITS, LIST_PAGE_MAX);
    }

    /// Requests up to `limit` entries from a position on.
    async fn fetch(
        &self,
        mount: &Mount,
        state: &mut State,
        position: u64,
        limit: u32,
        detail: ListingDetail,
    ) -> Outcome<()> {
        let (mut from, mut after) = state.before(position);
        loop {
            // After a seek back, the entries between the closest remembered name and the position are
            // skipped.
            let skipped = (position - from).min(LIST_PAGE_MAX.into()) as u32;
            let limit = (limit + skipped).min(LIST_PAGE_MAX);
            let (mut entries, more) = mount.list_page(self.directory, &after, limit, detail).await?;
            let got = entries.len() as u64;
            if from + got > position || !more {
                entries.drain(..(position - from).min(got) as usize);
                state.page = Arc::new(Page { first: position, entries, more });
                return Ok(());
            }
            from += got;
            after = entries.pop().expect("there are more").name;
            state.mark(from, &after);
        }
    }
}

impl State {
    /// Whether the position is the end of the directory, where the last entries ended.
    fn ends_at(&self, position: u64) -> bool {
        position > 0 && position == self.page.end() && !self.page.more
    }

    fn rest(&self, position: u64) -> Rest {
        Rest { page: self.page.clone(), skip: (position - self.page.first) as usize }
    }

    /// The closest known position up to `position`, and the name before it.
    fn before(&mut self, position: u64) -> (u64, Vec<u8>) {
        if position == 0 {
            self.marks = BTreeMap::from([(0, vec![])]);
        }
        let page = self.page.clone();
        if position > page.first && position <= page.end() {
            let name = &page.entries[(position - page.first) as usize - 1].name;
            self.mark(position, name);
            return (position, name.clone());
        }
        let (from, name) = self.marks.range(..=position).next_back().expect("there is one before all");
        (*from, name.clone())
    }

    fn mark(&mut self, position: u64, before: &[u8]) {
        let (last, _) = self.marks.last_key_value().expect("there is one before all");
        if position >= last + MARK_EVERY {
            self.marks.insert(position, before.to_vec());
        }
    }
}

/// Maximum of lengths requested at once for the entries of a listing ...
const LENGTHS_AT_ONCE: usize = 64;
/// ... and how long the listing waits for them. After that, the kernel requests the attributes that it needs.
pub const LENGTHS_WAIT: Duration = Duration::from_millis(200);

impl Mount {
    /// Up to `limit` entries of a directory after this name, and whether more follow.
    pub async fn list_page(
        &self,
        directory: FileId,
        after: &[u8],
        limit: u32,
        detail: ListingDetail,
    ) -> Outcome<(Vec<DirEntry>, bool)> {
        if let Some(listed) = self.try_list_delegated(directory, after, limit, detail) {
            return Ok(listed);
        }
        self.flush_inode(directory).await?;
        let path = inode_path(directory);
        let listed = match detail {
            ListingDetail::All => self.client.list_page_plus(&path, after, limit).await,
            ListingDetail::Names => self
                .client
                .list_page(&path, after, limit)
                .await
                .map(|(entries, more)| (entries.into_iter().map(DirEntry::from).collect(), more)),
        };
        listed.map_err(Errno::from)
    }

    /// `.` and `..` of a directory from an offset on, each with the offset after it and its inode.
    pub fn dots(
        &self,
        id: FileId,
        offset: u64,
    ) -> impl Iterator<Item = (u64, fuser::INodeNo, &'static str)> + use<> {
        // The mounted directory is its own parent, as on other file systems.
        let parent = self.known_names.of(id).pop().map_or(id, |(parent, _)| parent);
        [(1, self.ino(id), "."), (2, self.ino(parent), "..")].into_iter().skip(offset as usize)
    }

    /// Entries of a directory from a position on, and the attributes of each.
    pub async fn entries(&self, listing: &Listing, position: u64) -> Outcome<Vec<Listed>> {
        let (asked, since) = (Instant::now(), client::boot_time());
        let entries = listing.entries(self, position).await?;
        let wants_lengths = self.cache != Cache::Strict
            && (position > 0 || self.listing_predictor.wants_lengths(listing.directory, asked));
        let until = tokio::time::Instant::now() + LENGTHS_WAIT;
        let listed = |(next, found, is_current): (u64, DirEntry, bool)| async move {
            let stat = match is_current {
                true => self.entry(listing.directory, &found, asked, wants_lengths, until).await,
                false => KernelAttr::inexact(found.known.attr),
            };
            Listed { next, name: found.name, stat, is_current }
        };
        let listed: Vec<_> = entries.into_iter().map(listed).collect();
        let listed: Vec<Listed> = stream::iter(listed).buffered(LENGTHS_AT_ONCE).collect().await;
        let has_names = self.is_delegated(listing.directory, since);
        let checked = |listed: Listed| {
            let was_delegated = has_names && self.is_delegated(listed.stat.attr.file, since);
            let age = if listed.stat.is_exact { Age::Fresh(since) } else { Age::Unknown };
            Listed { stat: listed.stat.aged(age).read_under(was_delegated), ..listed }
        };
        Ok(listed.into_iter().map(checked).collect())
    }

    /// The attributes of one entry. The masters alone do not know the length of a file that is being written.
    async fn entry(
        &self,
        directory: FileId,
        found: &DirEntry,
        asked: Instant,
        wants_lengths: bool,
        until: tokio::time::Instant,
    ) -> KernelAttr {
        let attr = found.known.attr.clone();
        let is_open_here = self.handles.get(attr.file).is_some();
        if (attr.open.is_none() || is_open_here || wants_lengths)
            && let Ok(Ok(seen)) = timeout_at(until, self.exact_stat(found.known.clone(), asked)).await
        {
            let place = (directory, found.name.clone());
            self.moved_names.record(&seen.attr, place, None);
            return seen.into();
        }
        KernelAttr::inexact(attr)
    }
}

/// Predicts whether a program that lists a directory also looks at the files in it. If so, the lengths of
/// files that are being written are requested together, not one by one. This concerns only the first entries:
/// the kernel requests later ones with attributes only if the program has used the first ones.
#[derive(Default)]
pub struct ListingPredictor(std::sync::Mutex<Predictions>);

#[derive(Default)]
struct Predictions {
    /// Number of further listings that get all lengths.
    listings_left: u32,
    /// The last directory that was listed without them, and when.
    other: Option<(FileId, Instant)>,
}

/// Number of listings with all lengths after one whose files were looked at.
const LISTINGS_WITH_LENGTHS: u32 = 16;
/// A program that looks at the files does so within this time after the listing.
const SOON: Duration = Duration::from_secs(1);

impl ListingPredictor {
    fn predictions(&self) -> MutexGuard<'_, Predictions> {
        self.0.lock().expect("never poisoned")
    }

    /// A directory is listed from its beginning. Whether the program will probably look at its files.
    pub fn wants_lengths(&self, directory: FileId, now: Instant) -> bool {
        let mut predictions = self.predictions();
        if predictions.listings_left == 0 {
            predictions.other = Some((directory, now));
            return false;
        }
        predictions.listings_left -= 1;
        true
    }

    /// A program looks at a file in a directory.
    pub fn on_file_used(&self, directory: FileId, now: Instant) {
        let mut predictions = self.predictions();
        if predictions.other.is_some_and(|(other, at)| other == directory && now.duration_since(at) < SOON) {
            *predictions = Predictions { listings_left: LISTINGS_WITH_LENGTHS, other: None };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_look_at_listed_files_the_next_listings_get_lengths() {
        let (listing_predictor, now) = (ListingPredictor::default(), Instant::now());
        assert!(!listing_predictor.wants_lengths(FileId(1), now));
        listing_predictor.on_file_used(FileId(2), now);
        assert!(!listing_predictor.wants_lengths(FileId(1), now), "that was another directory");
        listing_predictor.on_file_used(FileId(1), now + SOON);
        assert!(!listing_predictor.wants_lengths(FileId(1), now), "that was long after the listing");
        listing_predictor.on_file_used(FileId(1), now);
        assert!((0..LISTINGS_WITH_LENGTHS).all(|n| listing_predictor.wants_lengths(FileId(n.into()), now)));
        assert!(!listing_predictor.wants_lengths(FileId(1), now));
    }
}
