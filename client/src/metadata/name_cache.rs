//! Serves a mount's lookups from its name cache, and fills the cache with the masters' replies.

use crate::masters::name_cache::{CacheGrant, InvalidateInKernel, NameCache};
use crate::support::boot_time::boot_time;
use crate::{Attr, CachedStat, Client, DirEntry, Error, Result};
use client_core::names::{CachedInode, KernelTimes, ListingPage, LookupReply, NameIn, NameLookup, NameRef};
use common::limits::LIST_PAGE_MAX;
use common::wire::client_master::{EntryPlus, MasterReply, MasterRequest};
use common::wire::path::{entry_path, inode_path};
use common::{Code, FileId, Refusal, Time};
use std::sync::Arc;

fn dir_entry(name: Vec<u8>, known: CachedInode) -> DirEntry {
    DirEntry { name, may_have_xattrs: !known.lacks_xattrs, known: known.into() }
}

/// A mount's cache of names and attributes, and its record of what the kernel caches.
#[derive(Clone, Copy)]
pub struct CachedNames<'a> {
    client: &'a Client,
}

impl Client {
    #[doc(hidden)]
    pub fn cached_names(&self) -> CachedNames<'_> {
        CachedNames { client: self }
    }
}

impl<'a> CachedNames<'a> {
    fn name_cache(self) -> Option<&'a Arc<NameCache>> {
        self.client.inner.masters.name_cache()
    }

    /// Enables a mount's cache of names and attributes. `drop_in_kernel` invalidates the kernel's entries.
    pub fn cache_names(self, drop_in_kernel: InvalidateInKernel) {
        self.client.inner.masters.cache_names(drop_in_kernel);
    }

    /// Pauses or resumes the cache. While paused, its lease expires, so that other clients' changes need not
    /// wait for this client after it has exited.
    pub fn pause_cache(self, is_paused: bool) {
        self.name_cache().inspect(|cache| cache.names().pause(is_paused));
    }

    /// Until when names are cached, unless the lease is extended.
    pub fn cached_until(self) -> Time {
        self.name_cache().map_or(Time(0), |cache| cache.names().valid_until())
    }

    /// Looks up a name in a directory.
    ///
    /// # Errors
    /// The name does not exist, or the masters cannot be reached.
    pub async fn look_up(self, directory: FileId, name: &[u8]) -> Result<CachedStat> {
        let path = entry_path(directory, name);
        let Some(cache) = self.name_cache() else { return self.client.lookup_with_chunk(&path).await };
        let absent = || Refusal::new(Code::NotFound, String::from_utf8_lossy(name)).into();
        let known = {
            let mut names = cache.names();
            let now = boot_time();
            match names.look_up(now, directory, name) {
                NameLookup::Absent => return Err(absent()),
                NameLookup::Found(inode) => names.attr(now, inode).cloned(),
                NameLookup::Unknown => None,
            }
        };
        if let Some(known) = known {
            return Ok(known.into());
        }
        if cache.names().should_list_after_miss(boot_time(), directory) {
            let client = self.client.clone();
            common_net::task::spawn(async move { client.cached_names().list_for_cache(directory).await });
        }
        self.look_up_at_masters(cache, path, directory, Some(name)).await?.ok_or_else(absent)
    }

    /// Looks a name up in the cache only. Returns the attributes and the log time at which they were read,
    /// `Some(None)` if the name is known to be absent, or `None` on a cache miss.
    pub fn known_name(self, directory: FileId, name: &[u8]) -> Option<Option<(Attr, u64)>> {
        let mut names = self.name_cache()?.names();
        let now = boot_time();
        match names.look_up(now, directory, name) {
            NameLookup::Found(inode) => {
                names.attr(now, inode).map(|known| Some((known.attr.clone(), known.read_ns)))
            }
            NameLookup::Absent => Some(None),
            NameLookup::Unknown => None,
        }
    }

    /// Like `look_up`, for an inode.
    pub async fn look_up_inode(self, inode: FileId) -> Result<CachedStat> {
        let path = inode_path(inode);
        let Some(cache) = self.name_cache() else { return self.client.lookup_with_chunk(&path).await };
        if let Some(known) = self.known_stat(inode) {
            return Ok(known);
        }
        let found = self.look_up_at_masters(cache, path, inode, None).await?;
        found.ok_or_else(|| Refusal::new(Code::NoSuchFileId, inode).into())
    }

    async fn look_up_at_masters(
        &self,
        cache: &NameCache,
        path: Vec<u8>,
        directory: FileId,
        name: Option<&[u8]>,
    ) -> Result<Option<CachedStat>> {
        let pending = cache.begin_lookup();
        let request = MasterRequest::Lookup { path };
        let answer = self.client.inner.masters.ask_under_lease(request, &pending).await?;
        let (known, grant) = match answer {
            (MasterReply::AttrAndChunk { attr, chunk }, grant) => {
                self.client.inner.last_chunks.remember(attr.file, chunk.as_ref());
                let read_ns = grant.as_ref().map_or(0, |cache| cache.read_ns);
                (Some(CachedInode { attr, chunk, lacks_xattrs: false, read_ns }), grant)
            }
            (MasterReply::Refused { .. }, grant) => (None, grant),
            _ => return Err(Error::Unexpected("look")),
        };
        if let Some(CacheGrant { read_ns, may_cache: may, .. }) = grant {
            let reply = LookupReply { inode: known.clone(), read_ns, may_cache: may };
            cache.names().on_lookup_reply(boot_time(), &pending, directory, name, reply);
        }
        Ok(known.map(CachedStat::from))
    }

    /// Lists a directory, so that its names need not be requested one by one.
    async fn list_for_cache(&self, directory: FileId) {
        let path = inode_path(directory);
        let mut after = vec![];
        while let Ok((entries, more)) = self.client.list_page_plus(&path, &after, LIST_PAGE_MAX).await {
            match entries.into_iter().next_back() {
                Some(last) if more => after = last.name,
                _ => return,
            }
        }
    }

    /// A page of a directory, if the cache has all of it.
    pub fn known_page(self, directory: FileId, after: &[u8], limit: u32) -> Option<(Vec<DirEntry>, bool)> {
        let (entries, more) =
            self.name_cache()?.names().list(boot_time(), directory, after, limit as usize)?;
        Some((entries.into_iter().map(|(name, known)| dir_entry(name, known)).collect(), more))
    }

    /// The inodes in a directory, in the order of their names, as far as the cache knows them.
    pub fn known_inodes(self, directory: FileId) -> Vec<FileId> {
        self.name_cache().map_or(vec![], |cache| cache.names().inodes_in(directory))
    }

    /// What the cache has of an inode.
    pub fn known_stat(self, inode: FileId) -> Option<CachedStat> {
        self.name_cache()?.names().attr(boot_time(), inode).cloned().map(CachedStat::from)
    }

    /// A page of a directory, which also goes into the cache.
    pub(crate) async fn list_page_cached(
        self,
        cache: &NameCache,
        directory: FileId,
        after: &[u8],
        limit: u32,
    ) -> Result<(Vec<DirEntry>, bool)> {
        let pending = cache.begin_lookup();
        let request = MasterRequest::ListPlus { path: inode_path(directory), after: after.into(), limit };
        let answer = self.client.inner.masters.ask_under_lease(request, &pending).await?;
        let (MasterReply::EntriesPlus { entries, more }, grant) = answer else {
            return Err(Error::Unexpected("look in"));
        };
        let read_ns = grant.as_ref().map_or(0, |cache| cache.read_ns);
        let known = |mut entry: EntryPlus| {
            self.client.inner.last_chunks.remember(entry.attr.file, entry.chunk.as_ref());
            (std::mem::take(&mut entry.name), CachedInode::from_listing(entry, read_ns))
        };
        let entries: Vec<(Vec<u8>, CachedInode)> = entries.into_iter().map(known).collect();
        if let Some(CacheGrant { may_cache: may, .. }) = grant {
            let page = ListingPage { after, entries: &entries, has_more: more, read_ns, may_cache: may };
            cache.names().on_listing_page(boot_time(), &pending, directory, page);
        }
        Ok((entries.into_iter().map(|(name, known)| dir_entry(name, known)).collect(), more))
    }

    /// For how long the kernel may use an answer that it gets now: a name, if any, and the attributes of the
    /// inode to which it leads. `read_ns` comes from `CachedStat` or `ExactStat`.
    pub fn kernel_times(self, place: Option<NameRef>, inode: Option<FileId>, read_ns: u64) -> KernelTimes {
        let times =
            self.name_cache().map(|cache| cache.names().on_kernel_reply(boot_time(), place, inode, read_ns));
        times.unwrap_or_default()
    }

    /// Records that the kernel caches a `name` in a delegated directory, or else `inode`'s attributes.
    pub fn record_kernel_entry(self, directory: FileId, name: Option<&[u8]>, inode: FileId, until: Time) {
        if let Some(cache) = self.name_cache() {
            cache.names().on_delegated_kernel_reply(boot_time(), directory, name, inode, until);
        }
    }

    /// Invalidates the kernel's entries for these directories, before other clients can change them.
    pub async fn drop_in_kernel(self, directories: &[FileId]) {
        let Some(cache) = self.name_cache() else { return };
        for directory in directories {
            let drop = cache.names().directory_invalidation(boot_time(), *directory);
            cache.clone().invalidate_local(drop).await;
        }
    }

    /// Records a local removal of a name, before the kernel gets the reply.
    pub fn on_removed(self, name: &NameIn) {
        if let Some(cache) = self.name_cache() {
            cache.names().on_removed(name);
        }
    }

    /// Records a rename in the kernel. Returns whether the new name must be invalidated.
    pub fn on_moved(self, from: &NameIn, to: &NameIn) -> bool {
        self.name_cache().is_some_and(|cache| cache.names().on_renamed(boot_time(), from, to))
    }

    /// Whether the inode is known to have no extended attributes.
    pub fn lacks_xattrs(self, inode: FileId) -> bool {
        let known = |cache: &Arc<NameCache>| {
            cache.names().attr(boot_time(), inode).is_some_and(|known| known.lacks_xattrs)
        };
        self.name_cache().is_some_and(known)
    }

    pub(crate) fn evict_cached_inode(self, inode: FileId) {
        if let Some(cache) = self.name_cache() {
            cache.names().evict_inode(inode);
        }
    }

    /// The attributes of an inode and when the masters have read them, if they are in the cache.
    pub fn known_attr(self, inode: FileId) -> Option<(Attr, u64)> {
        self.name_cache()?.names().attr(boot_time(), inode).map(|known| (known.attr.clone(), known.read_ns))
    }
}
