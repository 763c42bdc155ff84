//! Reads directories for NFS servers. Such a server opens the directory anew for each request, and seeks to a
//! position (a *cookie*) that it may have got long ago, or from another mount. A count of entries would skip
//! names whenever earlier ones were deleted, so the cookie is a hash of the last name.

use super::{Directories, Listing, ListingDetail};
use crate::kernel::Outcome;
use client::DirEntry;
use common::FileId;
use common::limits::LIST_PAGE_MAX;
use siphasher::sip::SipHasher24;
use std::collections::HashMap;

/// About as many entries as fit into the page that the kernel reads at a time.
const PAGE_ENTRIES: u32 = 128;
/// At least so many of the latest cookies are remembered, and at most twice as many.
const REMEMBERED_COOKIES: usize = 65_536;

/// The names for which the latest cookies stand.
#[derive(Default)]
pub(super) struct RecentCookies {
    newer: HashMap<(FileId, u64), Box<[u8]>>,
    older: HashMap<(FileId, u64), Box<[u8]>>,
}

impl RecentCookies {
    fn add(&mut self, directory: FileId, cookie: u64, name: &[u8]) {
        if self.newer.len() == REMEMBERED_COOKIES {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert((directory, cookie), name.into());
    }

    fn name_of(&self, directory: FileId, cookie: u64) -> Option<Vec<u8>> {
        let key = (directory, cookie);
        self.newer.get(&key).or_else(|| self.older.get(&key)).map(|name| name.to_vec())
    }
}

impl Directories {
    /// The next entries, each with its cookie. The cookie 0 is the beginning.
    pub async fn entries_after(&self, listing: &Listing, cookie: u64) -> Outcome<Vec<(u64, DirEntry)>> {
        let known = self.cookies.lock().name_of(listing.directory, cookie);
        let after = match known {
            Some(name) => name,
            None if cookie == 0 => vec![],
            // If the name is both forgotten and deleted, begin again: that repeats names, but skips none.
            None => listing.search(cookie).await?.unwrap_or_default(),
        };
        // With attributes, so that the name cache can answer the server's lookups of these entries.
        let (entries, _) = listing.list_page(&after, PAGE_ENTRIES, ListingDetail::WithAttrs).await?;
        let entries =
            Vec::from_iter(entries.into_iter().map(|entry| (listing.cookie_of(&entry.name), entry)));
        let mut cookies = self.cookies.lock();
        entries.iter().for_each(|(cookie, entry)| cookies.add(listing.directory, *cookie, &entry.name));
        Ok(entries)
    }
}

impl Listing {
    /// A positive offset, with room for `.` and `..`. The key keeps users from choosing names that collide.
    fn cookie_of(&self, name: &[u8]) -> u64 {
        (SipHasher24::new_with_keys(self.client.cluster_id().0, self.directory.0).hash(name) >> 2) + 1
    }

    /// Reads the directory until it finds the name with this cookie.
    async fn search(&self, cookie: u64) -> Outcome<Option<Vec<u8>>> {
        let mut after = vec![];
        loop {
            let (entries, has_more) = self.list_page(&after, LIST_PAGE_MAX, ListingDetail::Names).await?;
            for entry in entries {
                if self.cookie_of(&entry.name) == cookie {
                    return Ok(Some(entry.name));
                }
                after = entry.name;
            }
            if !has_more {
                return Ok(None);
            }
        }
    }
}
