//! Looks up paths and lists directories.

use crate::layout::{has_chunk_changed, with_last_length};
use crate::stat::ReportedLength;
use crate::support::error::if_supported;
use crate::{CachedStat, Client, DirEntry, Error, ExactStat, Result};
use client_core::Layout;
use common::FileId;
use common::limits::LIST_PAGE_MAX;
use common::wire::client_master::{
    Attr, Entry, EntryPlus, FileKind, MasterReply, MasterRequest, WriteReport,
};
use common::wire::path::{Route, inode_path};
use futures::{StreamExt, stream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

pub(crate) const CONCURRENT_LENGTH_QUERIES: usize = 64;

impl Client {
    /// Attributes of a path. The length of an open file comes from its primary.
    pub async fn stat(&self, path: &[u8]) -> Result<Attr> {
        Ok(self.stat_with_layout(path).await?.attr)
    }

    /// Attributes and chunks of a path. The length of an open file comes from its primary.
    pub async fn stat_with_layout(&self, path: &[u8]) -> Result<ExactStat> {
        self.exact_stat(self.lookup_with_chunk(path).await?).await
    }

    /// What the masters know of a path.
    #[doc(hidden)]
    pub async fn lookup_with_chunk(&self, path: &[u8]) -> Result<CachedStat> {
        let reply = self.ask(MasterRequest::Lookup { path: path.into() }).await?;
        let known = CachedStat::of_reply(reply, "look")?;
        self.inner.last_chunks.remember(known.attr.file, known.chunk.as_ref());
        Ok(known)
    }

    /// Completes a lookup with the length of an open file from its primary. If the file was truncated in the
    /// meantime, it is looked up again.
    #[doc(hidden)]
    pub async fn exact_stat(&self, mut known: CachedStat) -> Result<ExactStat> {
        let file = known.attr.file;
        let deadline = self.inner.masters.deadline();
        loop {
            match self.try_exact_stat(known).await {
                Err(e) if has_chunk_changed(&e) && Instant::now() < deadline => {
                    known = self.lookup_with_chunk(&inode_path(file)).await?
                }
                done => return done,
            }
        }
    }

    async fn try_exact_stat(&self, known: CachedStat) -> Result<ExactStat> {
        let CachedStat { mut attr, chunk, reported_length: reported, read_ns } = known;
        let is_one = attr.count == 1;
        let layout = match (chunk, reported) {
            (Some(chunk), Some(reported)) => {
                with_last_length(Layout::new(vec![chunk], 0), reported.length, reported.serial)
            }
            (Some(chunk), None) => {
                let last = chunk.clone();
                let asked = Instant::now();
                let layout = self.inner.layouts.with_exact_length(Layout::new(vec![chunk], 0)).await?;
                if let Some(now) = layout.chunks().last() {
                    if now.config.epoch != last.config.epoch {
                        // Evict the stale configuration, whose primary may be dead.
                        self.cached_names().evict_cached_inode(attr.file);
                    }
                    if let Some(length) = now.config.sealed.filter(|_| last.config.sealed.is_none()) {
                        self.seals().on_sealed(attr.file, now.config.handle, length);
                    }
                    let length = ReportedLength { length: now.length, serial: layout.serial() };
                    self.inner.last_chunks.set_length(attr.file, now, length, asked);
                }
                layout
            }
            (None, _) if attr.open.is_some() => self.layout(attr.file).await?,
            (None, _) => {
                let is_empty = attr.kind == FileKind::File && attr.count == 0;
                let layout = is_empty.then(|| Layout::new(vec![], attr.file.snapshot_and_file().0));
                return Ok(ExactStat { layout, read_ns, ..ExactStat::from(attr) });
            }
        };

        attr.length = layout.len();
        let serial = layout.serial();
        let layout = is_one.then_some(layout);
        Ok(ExactStat { serial, layout, read_ns, ..ExactStat::from(attr) })
    }

    /// Attributes as the masters have them. The length of an open file may be out of date.
    pub async fn lookup(&self, path: &[u8]) -> Result<Attr> {
        self.inner.masters.attr(path).await
    }

    /// A directory at or below `root` that names `file`. `None` if the masters are too old to tell.
    ///
    /// # Errors
    /// `NoSuchFileId` if there is no such directory.
    #[doc(hidden)]
    pub async fn parent_within(&self, root: FileId, file: FileId) -> Result<Option<FileId>> {
        match if_supported(self.ask(MasterRequest::Parent { root, file }).await)? {
            Some(MasterReply::Parent(parent)) => Ok(Some(parent)),
            Some(_) => Err(Error::Unexpected("find the directory of a file")),
            None => Ok(None),
        }
    }

    /// One page of a directory, in byte order: the names after `after`, and whether there are more.
    pub async fn list_page(&self, path: &[u8], after: &[u8], limit: u32) -> Result<(Vec<Entry>, bool)> {
        let request = MasterRequest::List { path: path.into(), after: after.into(), limit };
        match self.ask(request).await? {
            MasterReply::Entries { entries, more } => Ok((entries, more)),
            _ => Err(Error::Unexpected("list")),
        }
    }

    /// Like `list_page`, with a lookup of each entry and whether it has extended attributes.
    #[doc(hidden)]
    pub async fn list_page_plus(
        &self,
        path: &[u8],
        after: &[u8],
        limit: u32,
    ) -> Result<(Vec<DirEntry>, bool)> {
        if let Some(cache) = self.inner.masters.name_cache()
            && let Ok(Route { from, names }) = Route::of(path)
            && names.is_empty()
        {
            return self.cached_names().list_page_cached(cache, from, after, limit).await;
        }
        let request = MasterRequest::ListPlus { path: path.into(), after: after.into(), limit };
        let MasterReply::EntriesPlus { entries, more } = self.ask(request).await? else {
            return Err(Error::Unexpected("look in"));
        };
        for EntryPlus { attr, chunk, .. } in &entries {
            self.inner.last_chunks.remember(attr.file, chunk.as_ref());
        }
        Ok((entries.into_iter().map(DirEntry::from).collect(), more))
    }

    /// All entries of a directory.
    pub async fn list(&self, path: &[u8]) -> Result<Vec<Entry>> {
        let mut all: Vec<Entry> = vec![];
        loop {
            let after = all.last().map(|e| e.name.clone()).unwrap_or_default();
            let (page, more) = self.list_page(path, &after, LIST_PAGE_MAX).await?;
            all.extend(page);
            if !more {
                return Ok(all);
            }
        }
    }

    /// Like [`Self::list`], with exact lengths from the primaries. A length that the masters did not know yet
    /// is reported to them. If a primary does not reply, [`CachedStat::lacks_length`] stays true for the
    /// entry.
    pub async fn list_exact(&self, path: &[u8]) -> Result<Vec<DirEntry>> {
        let mut all: Vec<DirEntry> = vec![];
        let is_silent = AtomicBool::new(false);
        loop {
            let after = all.last().map(|e| e.name.clone()).unwrap_or_default();
            let (page, more) = self.list_page_plus(path, &after, LIST_PAGE_MAX).await?;
            let exact = page.into_iter().map(|entry| self.with_exact_length(entry, &is_silent));
            all.extend(stream::iter(exact).buffered(CONCURRENT_LENGTH_QUERIES).collect::<Vec<_>>().await);
            if !more {
                return Ok(all);
            }
        }
    }

    /// Fetches the exact length of an entry. After one primary has failed to reply, skips all further
    /// entries: a listing must not time out once per file.
    async fn with_exact_length(&self, mut entry: DirEntry, is_silent: &AtomicBool) -> DirEntry {
        let known = &mut entry.known;
        if known.lacks_length() && !is_silent.load(Ordering::Relaxed) {
            self.open_lengths().ask_length(known).await;
            is_silent.fetch_or(known.lacks_length(), Ordering::Relaxed);
        }
        if let (Some(reported), Some(chunk)) = (known.reported_length, &known.chunk) {
            let length = chunk.start + reported.length;
            if length > known.attr.length {
                let open = Some((chunk.config.handle, reported.length));
                self.inner.reports.queue(WriteReport { file: known.attr.file, open, mtime_ns: None }).await;
                known.attr.length = length;
            }
        }
        entry
    }

    #[doc(hidden)]
    pub async fn layout(&self, file: FileId) -> Result<Layout> {
        self.inner.layouts.fetch_exact(file).await
    }

    /// Like `layout`, but with the length of an open last chunk as the masters know it.
    #[doc(hidden)]
    pub async fn reported_layout(&self, file: FileId) -> Result<Layout> {
        self.inner.layouts.fetch_reported(file).await
    }
}
