//! `AttrWriter` changes the mode, owner, times and length of an inode. `Rights` clears set-id bits first, and
//! `Saver` keeps the dirty mark raised meanwhile.

use crate::handles::Handles;
use crate::kernel::{Errno, Outcome};
use crate::operations::Mount;
use crate::operations::open::seal_after_close;
use crate::operations::rights::{AttrCaller, Rights, send_change};
use crate::operations::saving::Saver;
use crate::operations::stats::Stats;
use crate::pending::PendingChanges;
use crate::view::KernelView;
use client::{Attr, Changes, Client, ExactStat, SetTime, Unsaved};
use common::FileId;
use common::wire::client_master::AssumedRights;
use common::wire::path::inode_path;
use std::sync::Arc;
use std::time::Instant;

pub struct AttrWriter<'a> {
    client: &'a Client,
    view: &'a Arc<KernelView>,
    pending: &'a Arc<PendingChanges>,
    handles: &'a Handles,
    stats: Stats<'a>,
    rights: Rights<'a>,
    saver: Saver<'a>,
}

impl Mount {
    pub fn attr_writer(&self) -> AttrWriter<'_> {
        AttrWriter {
            client: &self.client,
            view: &self.view,
            pending: &self.pending,
            handles: &self.handles,
            stats: self.stats(),
            rights: self.rights(),
            saver: self.saver(),
        }
    }
}

impl AttrWriter<'_> {
    /// Changes attributes. Returns the new ones. With `keeps_set_ids`, the file keeps its set-id bits when it
    /// is truncated.
    pub async fn set_attr(
        &self,
        id: FileId,
        size: Option<u64>,
        changes: Changes,
        keeps_set_ids: bool,
        caller: AttrCaller,
    ) -> Outcome<Attr> {
        let unsaved = match size {
            // A truncation is durable before its reply. A crash makes the call fail, and loses no data.
            Some(_) => Unsaved::Time,
            None if self.pending.new_files().contains(id) => Unsaved::Data,
            // Write-behind has its own dirty mark in the journal for the changes that it delays.
            None => Unsaved::Nothing,
        };
        self.saver
            .with_dirty_mark(id, unsaved, Box::pin(self.apply_attr(id, size, changes, keeps_set_ids, caller)))
            .await
    }

    async fn apply_attr(
        &self,
        id: FileId,
        size: Option<u64>,
        mut changes: Changes,
        keeps_set_ids: bool,
        caller: AttrCaller,
    ) -> Outcome<Attr> {
        self.rights.clear_set_ids(id, keeps_set_ids || size.is_none()).await?;
        // `chown(-1, -1)` changes no owner, but also clears the set-id bits. It arrives as an empty change.
        let is_chown =
            changes.uid.is_some() || changes.gid.is_some() || size.is_none() && changes.is_nothing();
        let mut assumed = AssumedRights { file: id, owner: caller.owner, mode: None };
        if is_chown && changes.mode.is_none() {
            changes.mode = self.rights.mode_without_set_ids(id).await?;
            assumed.mode = changes.mode;
        }

        let (_guard, truncated) = if let Some(size) = size {
            let guard = self.pending.flush_for_change(&[], &[id]).await?;
            (guard, Some(self.truncate_file(id, size).await?))
        } else {
            if !changes.is_nothing()
                && let Some(changed) = self.rights.try_set_attr_delayed(id, changes).await?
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
            return match truncated {
                Some(seen) => Ok(seen.attr),
                None => self.stats.stat(id).await,
            };
        }
        if truncated.is_none()
            && let Some(attr) = self.pending.defer_attrs(id, changes, caller.thread).await?
        {
            return Ok(attr);
        }

        self.pending.send_deferred(id).await;
        let change = async {
            let requested_at = Instant::now();
            send_change(self.client, assumed, changes).await.map(|known| (known, requested_at))
        };
        let (known, requested_at) = match self.handles.get(id) {
            _ if changes.mtime == SetTime::Keep => change.await?,
            Some(file) => file.set_time_by(change).await?,
            None => {
                self.client.write_reports().forget_mtime(id).await;
                change.await?
            }
        };
        Ok(self.stats.exact_stat(known, requested_at).await?.attr)
    }

    /// Truncates a file. An open file is expected to be written next, as after `O_TRUNC`.
    async fn truncate_file(&self, id: FileId, length: u64) -> Outcome<ExactStat> {
        self.handles.early_reads().forget(id);
        self.view.forget_contents(id);
        let truncated = match self.handles.get(id) {
            Some(file) => file.truncate(length, true).await,
            None => {
                self.client.write_reports().forget_mtime(id).await;
                self.client.truncate(&inode_path(id), length).await
            }
        };
        self.view.getattr_cache().forget(id);
        if length == 0 && truncated.is_ok() {
            self.handles.on_emptied(id);
            seal_after_close(self.handles, self.view, id);
        }
        truncated.map_err(Errno::from)
    }
}
