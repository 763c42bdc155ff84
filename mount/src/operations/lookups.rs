//! Looks up names and attributes for the kernel.

use crate::Cache;
use crate::kernel::errno::{Errno, Outcome};
use crate::state::{EntryName, Mount, written_at};
use crate::view::invalidation::KernelAttr;
use client::file_view::Age;
use client::{Attr, CachedStat, ExactStat, FileKind};
use common::FileId;
use common::wire::path::inode_path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Longest time that a lookup waits for the length of a file.
const LENGTH_WAIT: Duration = Duration::from_millis(25);

impl Mount {
    /// The current attributes of an inode. For a file that is open here, they include what only this mount
    /// knows.
    pub async fn stat_with_layout(&self, id: FileId) -> Outcome<ExactStat> {
        let asked = Instant::now();
        let known = self.client.look_up_inode(id).await?;
        self.exact_stat(known, asked).await
    }

    pub async fn stat(&self, id: FileId) -> Outcome<Attr> {
        Ok(self.stat_with_layout(id).await?.attr)
    }

    /// The same for the kernel, which may get a length that is up to a second old.
    pub async fn stat_for_kernel(&self, id: FileId) -> Outcome<KernelAttr> {
        let began = client::boot_time();
        let mut stat = self.measure(id, self.cache != Cache::Strict).await?;
        while !self.learn(began, &stat.attr, stat.age) {
            stat = self.measure(id, false).await?;
        }
        self.show_length(&stat).await;
        Ok(stat)
    }

    async fn measure(&self, id: FileId, may_be_recent: bool) -> Outcome<KernelAttr> {
        let began = client::boot_time();
        if let Some(attr) = self.delegated_attr(id).await? {
            return Ok(KernelAttr::exact(attr, 0).aged(Age::Fresh(began)));
        }
        self.flush_inode(id).await?;
        let (asked, since) = (Instant::now(), client::boot_time());
        let mut known = self.client.look_up_inode(id).await?;
        if known.attr.open.is_some()
            && self.is_delegated(id, since)
            && let Some((parent, _)) = self.moved_names.last(id)
        {
            self.listing_predictor.on_file_used(parent, asked);
        }
        let mut age = Age::Fresh(since);
        if may_be_recent && !self.handles.is_written(id) {
            self.client.add_recent_length(&mut known);
            age = Age::Recent(since);
        }
        Ok(KernelAttr::from(self.exact_stat(known, asked).await?)
            .aged(age)
            .read_under(self.is_delegated(id, since)))
    }

    /// What is known of an inode without asking anybody. Only stores know the length of a file.
    pub fn known(&self, id: FileId) -> Option<KernelAttr> {
        let (attr, read_ns) = self.client.known_attr(id).filter(|_| self.sender.is_none())?;
        (attr.kind != FileKind::File).then_some(KernelAttr::exact(attr, read_ns))
    }

    /// The same for a name. `None` inside it means that the name does not exist.
    pub fn known_name(&self, parent: FileId, name: &[u8], thread: u32) -> Option<Option<KernelAttr>> {
        let found = self.client.known_name(parent, name).filter(|_| self.sender.is_none())?;
        let Some((attr, read_ns)) = found else {
            self.moved_names.found_nothing(thread);
            return Some(None);
        };
        let is_plain =
            attr.kind != FileKind::File && !self.moved_names.is_suspicious(&attr, (parent, name), thread);
        is_plain.then(|| {
            self.moved_names.record(&attr, (parent, name.to_vec()), Some(thread));
            Some(KernelAttr::exact(attr, read_ns))
        })
    }

    /// Looks a name up for a thread of a program.
    pub async fn lookup(self: Arc<Self>, parent: FileId, name: Vec<u8>, thread: u32) -> Outcome<KernelAttr> {
        let began = Instant::now();
        let found = self.look_up_name(parent, &name).await;
        match &found {
            Ok(stat) => self.reached((parent, name), &stat.attr, (thread, began)).await?,
            Err(_) => self.moved_names.found_nothing(thread),
        }
        found
    }

    async fn look_up_name(&self, directory: FileId, name: &[u8]) -> Outcome<KernelAttr> {
        let began = client::boot_time();
        if let Some(stat) = self.try_look_up_delegated(directory, name).await? {
            return Ok(if stat.is_exact { stat.aged(Age::Fresh(began)) } else { stat });
        }
        self.name_in(directory, name)?;
        let asked = Instant::now();
        let known = self.client.look_up(directory, name).await?;
        if known.attr.open.is_some() {
            self.listing_predictor.on_file_used(directory, asked);
        }
        let (known, asked) = self.with_own_attrs(known, asked).await?;
        // The kernel holds the lock of the directory, for which changes by others may have to wait. So this does not wait long
        // for chunkservers: the kernel asks again for attributes that it needs.
        let (attr, mut known) = (known.attr.clone(), known);
        let may_be_recent = self.cache != Cache::Strict && self.handles.get(attr.file).is_none();
        let exact = async {
            if may_be_recent {
                self.client.add_length(directory, name, &mut known).await;
            }
            self.exact_stat(known, asked).await
        };
        let Ok(seen) = tokio::time::timeout(LENGTH_WAIT, exact).await else {
            return Ok(KernelAttr::inexact(attr));
        };
        let seen = seen?;
        if let Some(sender) = self.sender.as_ref().filter(|_| seen.attr.kind == FileKind::Directory) {
            sender.predictor().found(&seen.attr, directory);
        }
        Ok(KernelAttr::from(seen).aged(if may_be_recent { Age::Recent(began) } else { Age::Fresh(began) }))
    }

    /// What the kernel gets for an inode that was just created or linked here.
    pub fn made(&self, place: EntryName, attr: Attr) -> KernelAttr {
        self.moved_names.record(&attr, place, None);
        let (attr, read_ns) = self.client.known_attr(attr.file).unwrap_or((attr, 0));
        KernelAttr::exact(attr, read_ns)
    }

    /// If the answer to a request that was sent at this time lacks attributes that were set here, asks again.
    async fn with_own_attrs(&self, known: CachedStat, asked: Instant) -> Outcome<(CachedStat, Instant)> {
        let file = known.attr.file;
        if !self.deferred_attrs.is_newer(file, asked) {
            return Ok((known, asked));
        }
        self.send_deferred(file).await;
        let asked = Instant::now();
        Ok((self.client.lookup_with_chunk(&inode_path(file)).await?, asked))
    }

    /// Adds what only this mount knows to an answer of the masters. Also needs the time at which the request
    /// was sent to them.
    pub async fn exact_stat(&self, mut known: CachedStat, mut asked: Instant) -> Outcome<ExactStat> {
        let file = known.attr.file;
        if let Some(own) = self.delegated_attr(file).await? {
            return Ok(own.into());
        }
        if self.sender.as_ref().is_some_and(|sender| sender.core().is_pending(file)) {
            self.flush_inode(file).await?;
            asked = Instant::now();
            known = self.client.lookup_with_chunk(&inode_path(file)).await?;
        }
        let (mut known, mut asked) = self.with_own_attrs(known, asked).await?;
        if let Some(open) = self.handles.get(file) {
            return open.exact_stat(known, asked).await.map_err(Errno::from);
        }
        if self.client.reported_since(file, asked) {
            // The answer may be older than the last report of this file, which is not kept here any more.
            asked = Instant::now();
            known = self.client.lookup_with_chunk(&inode_path(file)).await?;
        }
        let written = self.client.unconfirmed_mtime(file, asked);
        let mut seen = self.client.exact_stat(known).await?;
        written_at(&mut seen.attr, written);
        Ok(seen)
    }
}

impl From<ExactStat> for KernelAttr {
    fn from(seen: ExactStat) -> KernelAttr {
        KernelAttr::exact(seen.attr, seen.read_ns)
    }
}
