//! Reads directories for the kernel, which can continue from each position that it was told. Names may be as
//! old as the listing, as POSIX allows. Attributes may not, since the kernel treats them like those of a
//! lookup. So they are requested when the kernel asks for them.

use crate::Cache;
use crate::errno::errno;
use crate::kernel_cache::Told;
use crate::mount_state::{Mount, Outcome};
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
pub enum What {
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
    pub async fn names(&self, mount: &Mount, place: u64) -> Outcome<Rest> {
        let mut state = self.state.lock().await;
        let page = &state.page;
        let is_known = place > 0 && (page.first..page.end()).contains(&place);
        if !is_known && !state.ends_at(place) {
            self.ask(mount, &mut state, place, LIST_PAGE_MAX, What::Names).await?;
        }
        Ok(state.rest(place))
    }

    /// Entries with their current attributes, from a position on.
    pub async fn now(&self, mount: &Mount, place: u64) -> Outcome<Rest> {
        let mut state = self.state.lock().await;
        if !state.ends_at(place) {
            let limit = state.fits;
            self.ask(mount, &mut state, place, limit, What::All).await?;
        }
        Ok(state.rest(place))
    }

    /// Records how many of the entries returned by `now` fitted into the answer to the kernel.
    pub async fn fitted(&self, given: usize, all: bool) {
        let more = if all { given * 2 } else { given + 1 };
        self.state.lock().await.fits = (more as u32).clamp(FITS, LIST_PAGE_MAX);
    }

    /// Requests up to `limit` entries from a position on.
    async fn ask(&self, mount: &Mount, state: &mut State, place: u64, limit: u32, what: What) -> Outcome<()> {
        let (mut from, mut after) = state.before(place);
        loop {
            // After a seek back, the entries between the closest remembered name and the position are
            // skipped.
            let skipped = (place - from).min(LIST_PAGE_MAX.into()) as u32;
            let limit = (limit + skipped).min(LIST_PAGE_MAX);
            let (mut entries, more) = mount.list_page(self.directory, &after, limit, what).await?;
            let got = entries.len() as u64;
            if from + got > place || !more {
                entries.drain(..(place - from).min(got) as usize);
                state.page = Arc::new(Page { first: place, entries, more });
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
    fn ends_at(&self, place: u64) -> bool {
        place > 0 && place == self.page.end() && !self.page.more
    }

    fn rest(&self, place: u64) -> Rest {
        Rest { page: self.page.clone(), skip: (place - self.page.first) as usize }
    }

    /// The closest known position up to `place`, and the name before it.
    fn before(&mut self, place: u64) -> (u64, Vec<u8>) {
        if place == 0 {
            self.marks = BTreeMap::from([(0, vec![])]);
        }
        let page = self.page.clone();
        if place > page.first && place <= page.end() {
            let name = &page.entries[(place - page.first) as usize - 1].name;
            self.mark(place, name);
            return (place, name.clone());
        }
        let (from, name) = self.marks.range(..=place).next_back().expect("there is one before all");
        (*from, name.clone())
    }

    fn mark(&mut self, place: u64, before: &[u8]) {
        let (last, _) = self.marks.last_key_value().expect("there is one before all");
        if place >= last + MARK_EVERY {
            self.marks.insert(place, before.to_vec());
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
        what: What,
    ) -> Outcome<(Vec<DirEntry>, bool)> {
        if let Some(listed) = self.list_here(directory, after, limit, what) {
            return Ok(listed);
        }
        self.settle(self.ino(directory)).await?;
        let path = inode_path(directory);
        let listed = match what {
            What::All => self.client.list_page_plus(&path, after, limit).await,
            What::Names => self
                .client
                .list_page(&path, after, limit)
                .await
                .map(|(entries, more)| (entries.into_iter().map(DirEntry::from).collect(), more)),
        };
        listed.map_err(|e| errno(&e))
    }

    /// Entries of a directory from a position on, and the attributes of each.
    pub async fn entries(&self, listing: &Listing, place: u64) -> Outcome<(Rest, Vec<Told>)> {
        let (asked, since) = (Instant::now(), client::boot_time());
        let rest = listing.now(self, place).await?;
        let looks = self.cache != Cache::Strict && (place > 0 || self.habit.looks(listing.directory, asked));
        let until = tokio::time::Instant::now() + LENGTHS_WAIT;
        let told: Vec<_> =
            rest.iter().map(|(_, found)| self.entry(listing.directory, found, asked, looks, until)).collect();
        let told: Vec<Told> = stream::iter(told).buffered(LENGTHS_AT_ONCE).collect().await;
        let has_names = self.is_delegated(listing.directory, since);
        let checked = |told: Told| {
            let was_delegated = has_names && self.is_delegated(told.attr.file, since);
            let age = if told.is_exact { Age::Fresh(since) } else { Age::Unknown };
            told.aged(age).read_under(was_delegated)
        };
        Ok((rest, told.into_iter().map(checked).collect()))
    }

    /// The attributes of one entry. The masters alone do not know the length of a file that is being written.
    async fn entry(
        &self,
        directory: FileId,
        found: &DirEntry,
        asked: Instant,
        looks: bool,
        until: tokio::time::Instant,
    ) -> Told {
        let attr = found.known.attr.clone();
        let is_open_here = self.handles.get(attr.file).is_some();
        if (attr.open.is_none() || is_open_here || looks)
            && let Ok(Ok(seen)) = timeout_at(until, self.exact_stat(found.known.clone(), asked)).await
        {
            let place = (self.ino(directory), found.name.clone());
            self.moved_names.record(&seen.attr, place, None);
            return seen.into();
        }
        Told::rough(attr)
    }
}

/// Predicts whether a program that lists a directory also looks at the files in it. If so, the lengths of
/// files that are being written are requested together, not one by one. This concerns only the first entries:
/// the kernel requests later ones with attributes only if the program has used the first ones.
#[derive(Default)]
pub struct Habit(std::sync::Mutex<Lately>);

#[derive(Default)]
struct Lately {
    /// Number of further listings that get all lengths.
    looks: u32,
    /// The last directory that was listed without them, and when.
    other: Option<(FileId, Instant)>,
}

/// Number of listings with all lengths after one whose files were looked at.
const LOOKS: u32 = 16;
/// A program that looks at the files does so within this time after the listing.
const SOON: Duration = Duration::from_secs(1);

impl Habit {
    fn lately(&self) -> MutexGuard<'_, Lately> {
        self.0.lock().expect("never poisoned")
    }

    /// A directory is listed from its beginning. Whether the program will probably look at its files.
    pub fn looks(&self, directory: FileId, now: Instant) -> bool {
        let mut lately = self.lately();
        if lately.looks == 0 {
            lately.other = Some((directory, now));
            return false;
        }
        lately.looks -= 1;
        true
    }

    /// A program looks at a file in a directory.
    pub fn looked(&self, directory: FileId, now: Instant) {
        let mut lately = self.lately();
        if lately.other.is_some_and(|(other, at)| other == directory && now.duration_since(at) < SOON) {
            *lately = Lately { looks: LOOKS, other: None };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_look_at_listed_files_the_next_listings_get_lengths() {
        let (habit, now) = (Habit::default(), Instant::now());
        assert!(!habit.looks(FileId(1), now));
        habit.looked(FileId(2), now);
        assert!(!habit.looks(FileId(1), now), "that was another directory");
        habit.looked(FileId(1), now + SOON);
        assert!(!habit.looks(FileId(1), now), "that was long after the listing");
        habit.looked(FileId(1), now);
        assert!((0..LOOKS).all(|n| habit.looks(FileId(n.into()), now)));
        assert!(!habit.looks(FileId(1), now));
    }
}
