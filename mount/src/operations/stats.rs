//! `Stats` finds the current attributes of an inode. It merges the reply of the masters, the length that the
//! stores know, and the changes that this mount has not sent yet.

use crate::handles::Handles;
use crate::kernel::attr::{KernelAttr, apply_write_time};
use crate::kernel::{Errno, Outcome};
use crate::operations::Mount;
use crate::pending::PendingChanges;
use crate::view::KernelView;
use client::file_view::Age;
use client::{Attr, CachedStat, Client, ExactStat, FileKind, boot_time};
use common::FileId;
use common::wire::path::inode_path;
use std::sync::Arc;
use std::time::Instant;

pub struct Stats<'a> {
    client: &'a Client,
    view: &'a Arc<KernelView>,
    pending: &'a Arc<PendingChanges>,
    handles: &'a Handles,
}

impl Mount {
    pub fn stats(&self) -> Stats<'_> {
        Stats { client: &self.client, view: &self.view, pending: &self.pending, handles: &self.handles }
    }
}

impl Stats<'_> {
    /// The current attributes of an inode. For a file that is open here, they include what only this mount
    /// knows.
    pub(super) async fn stat_with_layout(&self, id: FileId) -> Outcome<ExactStat> {
        let requested_at = Instant::now();
        let known = self.client.cached_names().look_up_inode(id).await?;
        self.exact_stat(known, requested_at).await
    }

    pub(super) async fn stat(&self, id: FileId) -> Outcome<Attr> {
        Ok(self.stat_with_layout(id).await?.attr)
    }

    pub(super) async fn fetch_attr(&self, id: FileId, may_be_recent: bool) -> Outcome<KernelAttr> {
        let began = boot_time();
        if let Some(attr) = self.pending.delegated_attr(id).await? {
            return Ok(KernelAttr::exact(attr, 0).with_age(Age::Fresh(began)));
        }
        self.pending.flush_inode(id).await?;
        let requested_at = Instant::now();
        let since = boot_time();
        let mut known = self.client.cached_names().look_up_inode(id).await?;
        let mut age = Age::Fresh(since);
        if may_be_recent && !self.handles.is_written(id) {
            self.client.open_lengths().add_recent_length(&mut known);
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
            let (attr, read_ns) =
                self.client.cached_names().known_attr(id).filter(|_| !self.pending.has_write_behind())?;
            (attr.kind != FileKind::File).then_some(KernelAttr::exact(attr, read_ns))
        })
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
        if let Some((attr, _)) =
            self.client.cached_names().known_attr(id).filter(|(attr, _)| !attr.target.is_empty())
        {
            return Ok(attr.target);
        }
        self.pending.flush_inode(id).await?;
        Ok(self.client.lookup(&inode_path(id)).await?.target)
    }

    /// Repeats a lookup, sent at `requested_at`, if its reply may lack attributes that this mount has
    /// deferred.
    pub(super) async fn with_deferred_attrs(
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

        if self.client.write_reports().reported_since(file, requested_at) {
            // The reply may predate this mount's last report of the file's writes, which is no longer kept
            // locally.
            requested_at = Instant::now();
            known = self.client.lookup_with_chunk(&inode_path(file)).await?;
        }
        if !self.view.is_strict() {
            self.client.seals().seal_if_idle(&known);
        }

        let written = self.client.write_reports().unconfirmed_mtime(file, requested_at);
        let mut seen = self.client.exact_stat(known).await?;
        apply_write_time(&mut seen.attr, written);
        Ok(seen)
    }
}
