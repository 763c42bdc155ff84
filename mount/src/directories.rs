//! Reads directories for the kernel, which can resume at any position that it was given. Names may be as old
//! as the listing, as POSIX allows. Attributes are fetched for each request, since the kernel caches them
//! like those of a lookup.
//!
//! The first request fetches all names of a small directory, and the listing keeps them. So a program that
//! renames entries while reading sees each entry once, as on a local disk.
//!
//! The journal stores the names at which the kernel can resume, so listings survive a crash. Failing them
//! instead would be unsafe: the shell and git take an error for the end of the directory.
//!
//! This module may import `pending`, `kernel` and `journal`.

mod cookies;

use crate::journal::{InheritedRecords, Journal, Record, RecordKind};
use crate::kernel::{Errno, Outcome};
use crate::pending::PendingChanges;
use client::{Attr, Client, DirEntry, Entry};
use common::limits::LIST_PAGE_MAX;
use common::wire::path::inode_path;
use common::{FileId, wire};
use fuser::FileHandle;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use tokio::sync::Mutex;

/// A name is saved as a seek point at this interval, in entries.
const SEEK_POINT_EVERY: u64 = 1024;
/// Number of entries that are expected to fit into the first `readdirplus` reply.
const REPLY_ENTRIES_MIN: u32 = 128;
/// At most this many entries fit into the 32 KiB that the C library reads at a time.
const FIRST_PAGE_ENTRIES: u32 = 32 * 1024 / 24;

/// The open directories, by their handles.
pub struct Directories {
    client: Client,
    pending: Arc<PendingChanges>,
    journal: Arc<Journal>,
    listings: parking_lot::Mutex<HashMap<FileHandle, Arc<Listing>>>,
    cookies: parking_lot::Mutex<cookies::RecentCookies>,
}

impl Directories {
    pub fn new(client: Client, pending: Arc<PendingChanges>, journal: Arc<Journal>) -> Directories {
        Directories { client, pending, journal, listings: Default::default(), cookies: Default::default() }
    }

    fn new_listing(&self, handle: FileHandle, directory: FileId, state: ListingState) -> Arc<Listing> {
        let client = self.client.clone();
        let pending = self.pending.clone();
        let journal = self.journal.clone();
        Arc::new(Listing { client, pending, journal, handle, directory, state: Mutex::new(state) })
    }

    pub fn open(&self, handle: FileHandle, directory: FileId) {
        let state = ListingState { seek_points: BTreeMap::from([(0, vec![])]), ..ListingState::unread() };
        self.listings.lock().insert(handle, self.new_listing(handle, directory, state));
    }

    /// The listing of a handle. Creates it if the handle was opened by a crashed worker and never read.
    pub fn get(&self, handle: FileHandle, directory: FileId) -> Arc<Listing> {
        self.listings
            .lock()
            .entry(handle)
            .or_insert_with(|| self.new_listing(handle, directory, ListingState::unread()))
            .clone()
    }

    pub fn close(&self, handle: FileHandle) {
        self.listings.lock().remove(&handle);
    }

    /// Saves the directory positions in the journal for the next worker. Recounting the entries would skip
    /// names while a program removes them.
    pub fn hand_over(&self) {
        let journal = &self.journal;
        for (handle, listing) in self.listings.lock().iter() {
            // Only the request of a killed program can still hold this lock.
            let Ok(state) = listing.state.try_lock() else { continue };
            let handle = handle.0;
            let directory = listing.directory.0;
            let page = &state.page;
            for (position, name) in &state.seek_points {
                std::mem::forget(journal.add(RecordKind::SeekPoint, &[handle, *position], name));
            }

            // Omit symlink targets: only the names, inodes and kinds of saved entries are used.
            let entry = |entry: &DirEntry| Entry {
                name: entry.name.clone(),
                attr: Attr { target: vec![], ..entry.known.attr.clone() },
            };
            let entries = wire::to_vec(&page.entries.iter().map(entry).collect::<Vec<_>>());
            std::mem::forget(journal.add(
                RecordKind::ListingPage,
                &[handle, directory, page.first_position, page.has_more.into()],
                &entries,
            ));
        }
    }

    /// Restores the directory positions that the previous worker has saved.
    pub fn resume(&self, inherited: &mut InheritedRecords) {
        let mut states: HashMap<u64, (FileId, ListingState)> = HashMap::new();
        for (record, [handle, directory, first], names) in inherited.take(RecordKind::ListedNames) {
            let (_, state) =
                states.entry(handle).or_insert_with(|| (FileId(directory), ListingState::unread()));
            state.seek_points.insert(0, vec![]);
            state.seek_points.extend((first..).zip(names.split(|byte| *byte == 0).map(Vec::from)));
            state.records.push(record);
        }

        // A page is written last, so a listing that has one is complete.
        for (_, [handle, directory, first, has_more], entries) in inherited.take(RecordKind::ListingPage) {
            let entries: Vec<Entry> = wire::from_slice(&entries).expect("the journal has this version");
            let entries = entries.into_iter().map(DirEntry::from).collect();
            let (_, state) =
                states.entry(handle).or_insert_with(|| (FileId(directory), ListingState::unread()));
            state.page = Arc::new(EntryPage { first_position: first, entries, has_more: has_more != 0 });
        }

        for (_, [handle, position], name) in inherited.take(RecordKind::SeekPoint) {
            if let Some((_, state)) = states.get_mut(&handle) {
                state.seek_points.insert(position, name);
            }
        }

        for (handle, (directory, state)) in states {
            self.listings
                .lock()
                .insert(FileHandle(handle), self.new_listing(FileHandle(handle), directory, state));
        }
    }
}

/// An open directory that is being read.
pub struct Listing {
    client: Client,
    pending: Arc<PendingChanges>,
    journal: Arc<Journal>,
    handle: FileHandle,
    directory: FileId,
    state: Mutex<ListingState>,
}

struct ListingState {
    /// The most recently fetched entries.
    page: Arc<EntryPage>,
    /// Seek points: for some positions, the name of the preceding entry. A position is the number of entries
    /// before it.
    seek_points: BTreeMap<u64, Vec<u8>>,
    /// The journal record with the names in `page`. After a crash there can be two records.
    records: Vec<Record>,
    /// Estimate of how many entries fit into a `readdirplus` reply, based on the previous reply.
    reply_entries: u32,
}

/// What is requested of each entry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ListingDetail {
    Names,
    /// Also the attributes, as in a lookup.
    WithAttrs,
}

/// Consecutive entries of a directory.
struct EntryPage {
    first_position: u64,
    entries: Vec<DirEntry>,
    has_more: bool,
}

impl EntryPage {
    fn initial() -> EntryPage {
        EntryPage { first_position: 0, entries: vec![], has_more: true }
    }

    fn end_position(&self) -> u64 {
        self.first_position + self.entries.len() as u64
    }

    /// Whether these are all entries of the directory.
    fn is_whole(&self) -> bool {
        self.first_position == 0 && !self.has_more
    }
}

pub struct PageTail {
    page: Arc<EntryPage>,
    skip: usize,
}

impl PageTail {
    /// Each entry with the position after it.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &DirEntry)> {
        let all = self.page.entries.iter().enumerate().skip(self.skip);
        all.map(|(n, found)| (self.page.first_position + n as u64 + 1, found))
    }
}

impl Listing {
    /// Names from a position on: at least one, or none at the end.
    pub async fn names(&self, position: u64) -> Outcome<PageTail> {
        let mut state = self.state.lock().await;
        let page = &state.page;
        let is_known = position > 0
            && (page.is_whole() || (page.first_position..page.end_position()).contains(&position));
        if !is_known && !state.ends_at(position) {
            self.fetch_page(&mut state, position, LIST_PAGE_MAX, ListingDetail::Names).await?;
        }
        Ok(state.tail(position))
    }

    /// About one reply's worth of entries from `position` on, each with the next position and whether its
    /// attributes are current.
    pub async fn entries(&self, position: u64) -> Outcome<Vec<(u64, DirEntry, bool)>> {
        let mut state = self.state.lock().await;
        let reply_entries = state.reply_entries;
        let is_kept = position > 0 && state.page.is_whole();

        let mut current = vec![];
        if is_kept && position < state.page.end_position() {
            let after = &state.page.entries[position as usize - 1].name;
            current = self.list_page(after, reply_entries, ListingDetail::WithAttrs).await?.0;
        } else if !is_kept && !state.ends_at(position) {
            self.fetch_page(
                &mut state,
                position,
                if position == 0 { FIRST_PAGE_ENTRIES } else { reply_entries },
                ListingDetail::WithAttrs,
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
        Ok(state.tail(position).iter().take(reply_entries as usize).map(entry).collect())
    }

    /// Like `entries`, but fetches no attributes, so those of the entries may be old.
    pub async fn entries_without_attrs(&self, position: u64) -> Outcome<Vec<(u64, DirEntry)>> {
        let rest = self.names(position).await?;
        Ok(rest
            .iter()
            .take(FIRST_PAGE_ENTRIES as usize)
            .map(|(next, listed)| (next, listed.clone()))
            .collect())
    }

    /// Records how many of the entries returned by `entries` fitted into the answer to the kernel.
    pub async fn record_reply_size(&self, given: usize, all: bool) {
        let estimate = if all { given * 2 } else { given + 1 };
        self.state.lock().await.reply_entries = (estimate as u32).clamp(REPLY_ENTRIES_MIN, LIST_PAGE_MAX);
    }

    /// Up to `limit` entries after this name, and whether more follow.
    async fn list_page(
        &self,
        after: &[u8],
        limit: u32,
        detail: ListingDetail,
    ) -> Outcome<(Vec<DirEntry>, bool)> {
        let has_attrs = detail == ListingDetail::WithAttrs;
        if let Some(listed) = self.pending.try_list_delegated(self.directory, after, limit, has_attrs) {
            return Ok(listed);
        }
        self.pending.flush_inode(self.directory).await?;
        if let Some(listed) = self.client.cached_names().known_page(self.directory, after, limit) {
            return Ok(listed);
        }
        let path = inode_path(self.directory);
        if has_attrs {
            return Ok(self.client.list_page_plus(&path, after, limit).await?);
        }
        let (entries, has_more) = self.client.list_page(&path, after, limit).await?;
        Ok((entries.into_iter().map(DirEntry::from).collect(), has_more))
    }

    /// Requests up to `limit` entries from a position on.
    async fn fetch_page(
        &self,
        state: &mut ListingState,
        position: u64,
        limit: u32,
        detail: ListingDetail,
    ) -> Outcome<()> {
        let (mut from, mut after) = state.seek_point_before(position)?;
        loop {
            // After a seek back, the entries between the closest remembered name and the position are
            // skipped.
            let skipped = (position - from).min(LIST_PAGE_MAX.into()) as u32;
            let limit = (limit + skipped).min(LIST_PAGE_MAX);
            let (mut entries, has_more) = self.list_page(&after, limit, detail).await?;

            let got = entries.len() as u64;
            if from + got > position || !has_more {
                let passed = entries.drain(..(position - from).min(got) as usize).next_back();
                let mut names = passed.map_or(after, |entry| entry.name);
                for entry in &entries {
                    names.push(0);
                    names.extend_from_slice(&entry.name);
                }
                let words = [self.handle.0, self.directory.0, position];
                state.records = vec![self.journal.add(RecordKind::ListedNames, &words, &names)];
                state.page = Arc::new(EntryPage { first_position: position, entries, has_more });
                return Ok(());
            }

            from += got;
            after = entries.pop().expect("there are more").name;
            state.add_seek_point(from, &after);
        }
    }
}

impl ListingState {
    fn unread() -> ListingState {
        ListingState {
            page: Arc::new(EntryPage::initial()),
            seek_points: BTreeMap::new(),
            records: vec![],
            reply_entries: REPLY_ENTRIES_MIN,
        }
    }

    /// Whether the last fetched page ends the directory at this position.
    fn ends_at(&self, position: u64) -> bool {
        position > 0 && position == self.page.end_position() && !self.page.has_more
    }

    fn tail(&self, position: u64) -> PageTail {
        PageTail { page: self.page.clone(), skip: (position - self.page.first_position) as usize }
    }

    /// The closest known position up to `position`, and the name before it.
    fn seek_point_before(&mut self, position: u64) -> Outcome<(u64, Vec<u8>)> {
        if position == 0 {
            self.seek_points = BTreeMap::from([(0, vec![])]);
        }
        let page = self.page.clone();
        if position > page.first_position && position <= page.end_position() {
            let name = &page.entries[(position - page.first_position) as usize - 1].name;
            self.add_seek_point(position, name);
            return Ok((position, name.clone()));
        }
        let (from, name) = self.seek_points.range(..=position).next_back().ok_or(Errno::EIO)?;
        Ok((*from, name.clone()))
    }

    fn add_seek_point(&mut self, position: u64, before: &[u8]) {
        if self.seek_points.last_key_value().is_some_and(|(last, _)| position >= last + SEEK_POINT_EVERY) {
            self.seek_points.insert(position, before.to_vec());
        }
    }
}
