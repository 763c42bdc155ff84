//! Adds exact attributes to the entries of a listing, as far as the program will probably use them.

use crate::Cache;
use crate::directories::Listing;
use crate::kernel::Outcome;
use crate::kernel::attr::KernelAttr;
use crate::operations::Mount;
use crate::view::replies::Listed;
use client::file_view::Age;
use client::{DirEntry, boot_time};
use common::FileId;
use fuser::FileHandle;
use futures::stream::{self, StreamExt};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::time::timeout_at;

/// Maximum of lengths requested at once for the entries of a listing ...
const LENGTHS_AT_ONCE: usize = 64;
/// ... and how long the listing waits for them. After that, the kernel requests the attributes that it needs.
const LENGTHS_WAIT: Duration = Duration::from_millis(200);

impl Mount {
    pub fn open_directory(&self, directory: FileId) -> FileHandle {
        let handle = self.handles.new_handle(libc::O_RDONLY);
        self.directories.open(handle, self.client.clone(), self.pending.clone(), directory);
        handle
    }

    /// Entries of a directory from a position on, and the attributes of each.
    pub async fn entries(&self, directory: FileId, listing: &Listing, position: u64) -> Outcome<Vec<Listed>> {
        let (asked, since) = (Instant::now(), boot_time());
        let entries = listing.entries(position).await?;
        let wants_lengths = self.cache != Cache::Strict
            && (position > 0 || self.listing_predictor.wants_lengths(directory, asked));
        let until = tokio::time::Instant::now() + LENGTHS_WAIT;
        let listed = |(next, found, is_current): (u64, DirEntry, bool)| async move {
            let stat = match is_current {
                true => self.entry(directory, &found, asked, wants_lengths, until).await,
                false => KernelAttr::inexact(found.known.attr),
            };
            Listed { next, name: found.name, stat, is_current }
        };
        let listed: Vec<_> = entries.into_iter().map(listed).collect();
        let listed: Vec<Listed> = stream::iter(listed).buffered(LENGTHS_AT_ONCE).collect().await;
        let has_names = self.pending.is_delegated(directory, since);
        let checked = |listed: Listed| {
            let was_delegated = has_names && self.pending.is_delegated(listed.stat.attr.file, since);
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
        let is_open = self.handles.get(attr.file).is_some();
        if (attr.open.is_none() || is_open || wants_lengths)
            && let Ok(Ok(seen)) = timeout_at(until, self.exact_stat(found.known.clone(), asked)).await
        {
            let place = (directory, found.name.clone());
            self.view.moved_names().record(&seen.attr, place, None);
            return seen.into();
        }
        KernelAttr::inexact(attr)
    }
}

/// Predicts whether a program that lists a directory also looks at the files in it. If so, the lengths of
/// files that are being written are requested together, not one by one. This concerns only the first entries:
/// the kernel requests later ones with attributes only if the program has used the first ones.
#[derive(Default)]
pub struct ListingPredictor(Mutex<Predictions>);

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
        let (predictor, now) = (ListingPredictor::default(), Instant::now());
        assert!(!predictor.wants_lengths(FileId(1), now));
        predictor.on_file_used(FileId(2), now);
        assert!(!predictor.wants_lengths(FileId(1), now), "that was another directory");
        predictor.on_file_used(FileId(1), now + SOON);
        assert!(!predictor.wants_lengths(FileId(1), now), "that was long after the listing");
        predictor.on_file_used(FileId(1), now);
        assert!((0..LISTINGS_WITH_LENGTHS).all(|n| predictor.wants_lengths(FileId(n.into()), now)));
        assert!(!predictor.wants_lengths(FileId(1), now));
    }
}
