//! Changes the mode, owner, times and length of an inode.

use crate::kernel::{Errno, Outcome, check_wanted, while_wanted};
use crate::operations::Mount;
use client::{Attr, Changes, ExactStat, SetTime, Unsaved};
use common::FileId;
use common::wire::path::inode_path;
use std::time::Instant;

impl Mount {
    /// Changes attributes. Returns the new ones. With `has_right`, the file keeps its set-id bits when it is truncated.
    pub async fn set_attr(
        &self,
        id: FileId,
        size: Option<u64>,
        changes: Changes,
        has_right: bool,
        thread: u32,
    ) -> Outcome<Attr> {
        // Write-behind has its own dirty mark in the journal for the changes that it delays.
        let may_defer = size.is_some() || self.pending.new_files().contains(id);
        let unsaved = if may_defer { Unsaved::Data } else { Unsaved::Nothing };
        self.change(id, unsaved, Box::pin(self.apply_attr(id, size, changes, has_right, thread))).await
    }

    async fn apply_attr(
        &self,
        id: FileId,
        size: Option<u64>,
        mut changes: Changes,
        has_right: bool,
        thread: u32,
    ) -> Outcome<Attr> {
        self.clear_set_ids(id, has_right || size.is_none()).await?;
        // `chown(-1, -1)` changes no owner, but also clears the set-id bits. It arrives as an empty change.
        if changes.uid.is_some() || changes.gid.is_some() || size.is_none() && changes.is_nothing() {
            changes.mode = changes.mode.or_else(|| self.view.inodes().mode_without_set_ids(id));
        }
        let (_guard, cut) = if let Some(size) = size {
            let guard = self.pending.flush_for(&[], &[id]).await?;
            check_wanted()?;
            (guard, Some(self.truncate_file(id, size).await?))
        } else {
            if !changes.is_nothing()
                && let Some(changed) = self.try_set_attr_delayed(id, changes).await?
            {
                return Ok(changed);
            }
            if let Some(file) = self.handles.get(id) {
                // Programs mostly set attributes after their last write. The data is sent now, so that
                // the close waits less. The file remembers an error for `fsync` and `close`.
                let _ = file.send_gathered().await;
            }
            (self.pending.flush_delayed_for(&[], &[id]).await?, None)
        };
        if changes.is_nothing() {
            return match cut {
                Some(seen) => Ok(seen.attr),
                None => self.stat(id).await,
            };
        }
        if cut.is_none()
            && let Some(attr) = self.pending.defer_attrs(id, changes, thread).await?
        {
            return Ok(attr);
        }
        self.pending.send_deferred(id).await;
        let change = async {
            let asked = Instant::now();
            while_wanted(self.client.change(inode_path(id), changes)).await.map(|known| (known, asked))
        };
        let (known, asked) = match self.handles.get(id) {
            _ if changes.mtime == SetTime::Keep => change.await?,
            Some(file) => file.set_time_by(change).await?,
            None => {
                self.client.forget_mtime(id).await;
                change.await?
            }
        };
        Ok(self.exact_stat(known, asked).await?.attr)
    }

    /// Removes a file's set-id bits before a write or truncation by a program that has no right to keep them.
    pub(super) async fn clear_set_ids(&self, id: FileId, has_right: bool) -> Outcome<()> {
        if let Some(left) = self.view.inodes().mode_without_set_ids(id)
            && !has_right
        {
            self.pending.send_deferred(id).await;
            let changes = Changes { mode: Some(left), ..Changes::default() };
            if self.try_set_attr_delayed(id, changes).await?.is_none() {
                let _guard = self.pending.flush_for(&[], &[id]).await?;
                while_wanted(self.client.change(inode_path(id), changes)).await?;
            }
            self.view.inodes().record_mode(id, left);
            // After a direct write, the kernel would otherwise keep the old mode cached.
            self.view.drop_attr_of_open(id);
        }
        Ok(())
    }

    /// Truncates a file. A program that has it open will mostly write to it again, as after `O_TRUNC`, which
    /// the kernel sends after the open.
    async fn truncate_file(&self, id: FileId, length: u64) -> Outcome<ExactStat> {
        self.handles.early_reads().forget(id);
        self.forget_contents(id);
        let cut = match self.handles.get(id) {
            Some(file) => file.truncate(length, true).await,
            None => {
                self.client.forget_mtime(id).await;
                while_wanted(self.client.truncate(&inode_path(id), length)).await
            }
        };
        self.view.repeated_getattr().forget(id);
        if length == 0 && cut.is_ok() {
            self.handles.on_emptied(id);
            self.seal_after_close(id);
        }
        cut.map_err(Errno::from)
    }

    async fn try_set_attr_delayed(&self, id: FileId, changes: Changes) -> Outcome<Option<Attr>> {
        let parent = || self.view.moved_names().last(id).map(|(parent, _)| parent);
        self.pending.try_set_attr_delayed(id, changes, parent, || self.stat(id)).await
    }
}
