//! `Lister` adds exact attributes to the entries of a listing, as far as stores answer in time.

use crate::directories::Listing;
use crate::handles::Handles;
use crate::kernel::attr::KernelAttr;
use crate::kernel::{EntryName, Outcome};
use crate::operations::Mount;
use crate::operations::stats::Stats;
use crate::pending::PendingChanges;
use crate::view::KernelView;
use crate::view::replies::{ListedEntry, NameValidity};
use client::file_view::Age;
use client::{DirEntry, boot_time};
use common::FileId;
use futures::stream::{self, StreamExt};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout_at;

const LENGTH_REQUESTS_MAX: usize = 64;
/// After this timeout, entries are sent with inexact attributes, which the kernel does not cache.
const LENGTH_REQUESTS_TIMEOUT: Duration = Duration::from_millis(200);

pub struct Lister<'a> {
    view: &'a Arc<KernelView>,
    pending: &'a Arc<PendingChanges>,
    handles: &'a Handles,
    stats: Stats<'a>,
}

impl Mount {
    pub fn lister(&self) -> Lister<'_> {
        Lister { view: &self.view, pending: &self.pending, handles: &self.handles, stats: self.stats() }
    }
}

impl Lister<'_> {
    /// Entries of a directory from a position on, and the attributes of each.
    pub async fn list_entries(
        &self,
        directory: FileId,
        listing: &Listing,
        position: u64,
    ) -> Outcome<Vec<ListedEntry>> {
        if self.pending.is_being_removed(directory) {
            let entries = listing.entries_without_attrs(position).await?.into_iter();
            return Ok(entries.map(|(next, found)| self.entry_to_remove(directory, next, found)).collect());
        }

        let requested_at = Instant::now();
        let since = boot_time();
        let entries = listing.entries(position).await?;

        let until = tokio::time::Instant::now() + LENGTH_REQUESTS_TIMEOUT;
        let listed = |(next, found, is_current): (u64, DirEntry, bool)| async move {
            let (stat, validity) = if is_current {
                (self.entry_attr(directory, &found, requested_at, until).await, NameValidity::Current)
            } else {
                (KernelAttr::inexact(found.known.attr), NameValidity::Unknown)
            };
            ListedEntry { next_position: next, name: found.name, stat, validity }
        };
        let listed: Vec<_> = entries.into_iter().map(listed).collect();
        let listed: Vec<ListedEntry> = stream::iter(listed).buffered(LENGTH_REQUESTS_MAX).collect().await;

        let has_names = self.pending.is_delegated_since(directory, since);
        let checked = |listed: ListedEntry| {
            let was_delegated = has_names && self.pending.is_delegated_since(listed.stat.attr.file, since);
            let age = if listed.stat.is_exact { Age::Fresh(since) } else { Age::Unknown };
            ListedEntry { stat: listed.stat.with_age(age).with_delegation(was_delegated), ..listed }
        };
        Ok(listed.into_iter().map(checked).collect())
    }

    /// An entry of a delegated directory that a program is about to empty. The kernel gets what a lookup would
    /// answer, so that it needs none before `unlink`. That is only so for files with one name. By the lookups of
    /// subdirectories, the mount follows the program through the tree.
    fn entry_to_remove(&self, directory: FileId, next_position: u64, found: DirEntry) -> ListedEntry {
        let place = EntryName { directory, name: found.name };
        let listed = found.known.attr;
        let is_known = self.pending.has_delegated_name(&place, listed.file);
        let (attr, validity) = match is_known.then(|| self.stats.attr_as_listed(listed.file)).flatten() {
            Some(attr) => {
                self.view.recent_names().record(&attr, place.clone(), None);
                (attr, NameValidity::Delegated)
            }
            None => (listed, NameValidity::Unknown),
        };
        ListedEntry { next_position, name: place.name, stat: KernelAttr::inexact(attr), validity }
    }

    /// The attributes of one entry. The masters alone do not know the length of a file that is being written.
    async fn entry_attr(
        &self,
        directory: FileId,
        found: &DirEntry,
        requested_at: Instant,
        until: tokio::time::Instant,
    ) -> KernelAttr {
        let attr = found.known.attr.clone();
        let is_open = self.handles.get(attr.file).is_some();
        if (attr.open.is_none() || is_open || !self.view.is_strict())
            && let Ok(Ok(seen)) =
                timeout_at(until, self.stats.exact_stat(found.known.clone(), requested_at)).await
        {
            let place = EntryName { directory, name: found.name.clone() };
            self.view.recent_names().record(&seen.attr, place, None);
            return seen.into();
        }
        KernelAttr::inexact(attr)
    }
}
