//! Looks up names and attributes for the kernel.

use crate::CacheMode;
use crate::kernel::attr::{KernelAttr, apply_write_time};
use crate::kernel::{EntryName, Errno, Outcome};
use crate::operations::{Mount, path_of};
use crate::view::replies::EntryRequest;
use client::file_view::Age;
use client::write_behind::Found;
use client::{Attr, CachedStat, ExactStat, FileKind, boot_time};
use common::FileId;
use common::wire::path::inode_path;
use std::time::{Duration, Instant};

/// Longest time that a lookup waits for the length of a file.
const LENGTH_REQUEST_TIMEOUT: Duration = Duration::from_millis(25);

impl Mount {
    /// The current attributes of an inode. For a file that is open here, they include what only this mount
    /// knows.
    pub(super) async fn stat_with_layout(&self, id: FileId) -> Outcome<ExactStat> {
        let requested_at = Instant::now();
        let known = self.client.look_up_inode(id).await?;
        self.exact_stat(known, requested_at).await
    }

    pub(super) async fn stat(&self, id: FileId) -> Outcome<Attr> {
        Ok(self.stat_with_layout(id).await?.attr)
    }

    /// Like `stat`, for the kernel, which may get a length that is up to a second old. `wants_length` says
    /// whether a program needs the length, or the kernel only checks permissions.
    pub async fn stat_for_kernel(
        &self,
        id: FileId,
        wants_length: impl Future<Output = bool>,
    ) -> Outcome<KernelAttr> {
        let began = boot_time();
        let mut stat = self.fetch_attr(id, self.cache != CacheMode::Strict).await?;
        while !self.view.record_length(began, &stat.attr, stat.length_age) {
            stat = self.fetch_attr(id, false).await?;
        }
        self.refresh_length(&stat, wants_length).await;
        Ok(stat)
    }

    pub(super) async fn fetch_attr(&self, id: FileId, may_be_recent: bool) -> Outcome<KernelAttr> {
        let began = boot_time();
        if let Some(attr) = self.pending.delegated_attr(id).await? {
            return Ok(KernelAttr::exact(attr, 0).with_age(Age::Fresh(began)));
        }
        self.pending.flush_inode(id).await?;
        let requested_at = Instant::now();
        let since = boot_time();
        let mut known = self.client.look_up_inode(id).await?;
        let mut age = Age::Fresh(since);
        if may_be_recent && !self.handles.is_written(id) {
            self.client.add_recent_length(&mut known);
            age = Age::Recent(since);
        } else if let Some(new) = self.handles.get_if_new(id).filter(|_| may_be_recent) {
            new.add_recent_length(&mut known).await;
            age = Age::Recent(since);
        }
        Ok(KernelAttr::from(self.exact_stat(known, requested_at).await?)
            .with_age(age)
            .with_delegation(self.pending.is_delegated_since(id, since)))
    }

    /// The attributes of an inode for a thread, if they are cached. The name cache cannot supply those of a
    /// regular file, whose length only the stores know.
    pub fn cached_attr(&self, id: FileId, thread: u32) -> Option<KernelAttr> {
        // The length of a file to which a program here writes changes all the time.
        let is_current =
            |stat: &KernelAttr| !self.handles.is_written(id) && self.view.has_kernel_length(&stat.attr);
        self.view.getattr_cache().take(thread, Some(id)).filter(is_current).or_else(|| {
            let (attr, read_ns) = self.client.known_attr(id).filter(|_| !self.pending.has_write_behind())?;
            (attr.kind != FileKind::File).then_some(KernelAttr::exact(attr, read_ns))
        })
    }

    /// The result of a lookup, if the client's cache has it.
    pub fn cached_lookup(&self, request: &EntryRequest) -> Option<Outcome<KernelAttr>> {
        let place = &request.name;
        let thread = request.thread;
        let recent_names = self.view.recent_names();
        let found = self.client.known_name(place.0, &place.1).filter(|_| !self.pending.has_write_behind())?;
        let Some((attr, read_ns)) = found else {
            recent_names.on_failed_lookup(thread);
            return Some(Err(Errno::ENOENT));
        };
        let is_plain =
            attr.kind != FileKind::File && !recent_names.may_race_with_rename(&attr, place, thread);
        is_plain.then(|| {
            recent_names.record(&attr, place.clone(), Some(thread));
            Ok(KernelAttr::exact(attr, read_ns))
        })
    }

    pub async fn lookup(
        &self,
        EntryRequest { name: place, thread, requested_at }: EntryRequest,
    ) -> Outcome<KernelAttr> {
        let found = self.look_up_name(&place, thread).await;
        match &found {
            Ok(stat) => self.view.check_rename_race(place, &stat.attr, thread, requested_at).await?,
            Err(_) => self.view.recent_names().on_failed_lookup(thread),
        }
        found
    }

    async fn look_up_name(&self, place: &EntryName, thread: u32) -> Outcome<KernelAttr> {
        path_of(place)?;
        let directory = place.0;
        let name = &place.1;
        let began = boot_time();
        if self.pending.has_write_behind()
            && let Some(stat) = self.try_look_up_delegated(place, thread).await?
        {
            return Ok(if stat.is_exact { stat.with_age(Age::Fresh(began)) } else { stat });
        }
        let requested_at = Instant::now();
        let known = self.client.look_up(directory, name).await?;
        let (known, requested_at) = self.with_deferred_attrs(known, requested_at).await?;
        // The kernel holds the directory's lock, which can block other clients' changes. So wait only briefly
        // for the length: the kernel sends `getattr` if it needs exact attributes.
        let attr = known.attr.clone();
        let mut known = known;
        let may_be_recent = self.cache != CacheMode::Strict && self.handles.get(attr.file).is_none();
        let exact = async {
            if may_be_recent {
                self.client.add_recent_length(&mut known);
            }
            self.exact_stat(known, requested_at).await
        };
        let Ok(seen) = tokio::time::timeout(LENGTH_REQUEST_TIMEOUT, exact).await else {
            return Ok(KernelAttr::inexact(attr));
        };
        let seen = seen?;
        if seen.attr.kind == FileKind::Directory {
            self.pending.on_directory_found(&seen.attr, directory);
        }
        Ok(KernelAttr::from(seen).with_age(if may_be_recent {
            Age::Recent(began)
        } else {
            Age::Fresh(began)
        }))
    }

    /// Looks a name up in a delegated directory. Returns `None` if the masters have to do it.
    async fn try_look_up_delegated(&self, place: &EntryName, thread: u32) -> Outcome<Option<KernelAttr>> {
        let directory = place.0;
        let since = boot_time();
        match self.pending.look_up_delegated(place, thread).await? {
            Found::Attr(attr) => return Ok(Some(KernelAttr::exact(attr, 0))),
            Found::Absent => return Err(Errno::ENOENT),
            Found::Inode(inode) => {
                if let Some(attr) = self.attr_as_listed(inode) {
                    return Ok(Some(KernelAttr::inexact(attr)));
                }
                self.pending.flush_inode(inode).await?;
                match self.stat(inode).await {
                    Ok(attr) if attr.links > 0 => {
                        let was_delegated = self.pending.is_delegated_since(inode, since);
                        return Ok(Some(KernelAttr::exact(attr, 0).with_delegation(was_delegated)));
                    }
                    // The delegation was returned meanwhile, and another client has removed or replaced the
                    // name.
                    Ok(_) | Err(Errno::ESTALE) => {}
                    Err(e) => return Err(e),
                }
            }
            Found::Unknown => {}
        }
        self.pending.flush_inode(directory).await?;
        Ok(None)
    }

    /// The attributes that an inode had when its directory was delegated. They suffice for unlink and rename,
    /// which need only the name. `None` if the kernel may have newer ones: it would drop the file's pages.
    pub(super) fn attr_as_listed(&self, inode: FileId) -> Option<Attr> {
        let attr = self.pending.listed_attr(inode)?;
        (!self.view.recent_names().has_newer_attr(&attr) && self.handles.get(inode).is_none()).then_some(attr)
    }

    pub async fn link_target(&self, id: FileId) -> Outcome<Vec<u8>> {
        if let Some(attr) = self.pending.delegated_attr(id).await? {
            return Ok(attr.target);
        }
        if let Some((attr, _)) = self.client.known_attr(id).filter(|(attr, _)| !attr.target.is_empty()) {
            return Ok(attr.target);
        }
        self.pending.flush_inode(id).await?;
        Ok(self.client.lookup(&inode_path(id)).await?.target)
    }

    /// Repeats a lookup, sent at `requested_at`, if its reply may lack attributes that this mount has
    /// deferred.
    async fn with_deferred_attrs(
        &self,
        known: CachedStat,
        requested_at: Instant,
    ) -> Outcome<(CachedStat, Instant)> {
        let file = known.attr.file;
        if !self.pending.new_files().is_reply_stale(file, requested_at) {
            return Ok((known, requested_at));
        }
        self.pending.send_deferred(file).await;
        let requested_at = Instant::now();
        Ok((self.client.lookup_with_chunk(&inode_path(file)).await?, requested_at))
    }

    /// Merges this mount's unflushed state into the masters' reply to a request that was sent at
    /// `requested_at`.
    pub(super) async fn exact_stat(
        &self,
        mut known: CachedStat,
        mut requested_at: Instant,
    ) -> Outcome<ExactStat> {
        let file = known.attr.file;
        if let Some(own) = self.pending.delegated_attr(file).await? {
            return Ok(own.into());
        }
        if self.pending.has_delayed_change(file) {
            self.pending.flush_inode(file).await?;
            requested_at = Instant::now();
            known = self.client.lookup_with_chunk(&inode_path(file)).await?;
        }
        let (mut known, mut requested_at) = self.with_deferred_attrs(known, requested_at).await?;
        if let Some(open) = self.handles.get(file) {
            return open.exact_stat(known, requested_at).await.map_err(Errno::from);
        }
        if self.client.reported_since(file, requested_at) {
            // The reply may predate this mount's last report of the file's writes, which is no longer kept
            // locally.
            requested_at = Instant::now();
            known = self.client.lookup_with_chunk(&inode_path(file)).await?;
        }
        if self.cache != CacheMode::Strict {
            self.client.seal_if_idle(&known);
        }
        let written = self.client.unconfirmed_mtime(file, requested_at);
        let mut seen = self.client.exact_stat(known).await?;
        apply_write_time(&mut seen.attr, written);
        Ok(seen)
    }
}
