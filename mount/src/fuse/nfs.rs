//! Treats the requests of an NFS server, which finds files by handles, and confirms changes to its clients as
//! durable. Its lookups skip the cached replies, so that `operations::export` can check each inode and drop
//! outdated pages.

use crate::fuse::call::FuseCall;
use crate::fuse::metrics::Op;
use crate::fuse::settings::FuseSettings;
use crate::kernel::Outcome;
use crate::kernel::callers::CallerKind;
use crate::operations::export;
use crate::operations::export::ExportedInode;
use crate::operations::writes::RangeChange;
use crate::view::replies::EntryRequest;
use client::Unsaved;
use common::FileId;
use fuser::{FileHandle, ReplyAttr, ReplyEntry};
use futures::FutureExt;
use std::sync::Once;

/// Whether a request comes from an NFS server that this mount cannot serve safely. The first one is logged.
pub fn must_refuse(settings: &FuseSettings, caller_kind: CallerKind, op: Op) -> bool {
    let is_refused = caller_kind == CallerKind::NfsServer
        && settings.refuses_nfs()
        && !matches!(op, Op::Release | Op::Releasedir);
    if is_refused {
        static LOGGED: Once = Once::new();
        LOGGED.call_once(|| tracing::error!("an NFS server is refused, because a crash could lose what it has confirmed: mount without --write-behind"));
    }
    is_refused
}

/// Answers a lookup of `.` or `..`, which the kernel sends only to resolve a file handle.
pub fn look_up_dots(call: FuseCall<'_>, id: FileId, dots: &[u8], reply: ReplyEntry) {
    let wants_parent = dots == b"..";
    let found = call.run(async move |mount| {
        if wants_parent {
            export::look_up_parent(&mount, id).await
        } else {
            export::look_up_handle(&mount, id).await
        }
    });
    call.answer(reply, found, |reply, view, stat| view.reply_unnamed(reply, &stat));
}

pub fn lookup(call: FuseCall<'_>, request: EntryRequest, reply: ReplyEntry) {
    let wanted = request.clone();
    let found = call.run(async move |mount| {
        let stat = mount.lookups().lookup(wanted).await?;
        export::with_current_pages(&mount, stat).await
    });
    call.spawn(async move |mount| mount.view().reply_lookup(reply, &request, found.await));
}

pub fn getattr(call: FuseCall<'_>, id: FileId, reply: ReplyAttr) {
    // Unlike a program, the server must not get the last known attributes of a deleted directory.
    let found = call.run(async move |mount| {
        export::with_current_pages(&mount, mount.refresher().stat_for_kernel(id, async { true }).await?).await
    });
    call.answer(reply, found, |reply, view, stat| view.reply_attr(reply, &stat));
}

impl FuseCall<'_> {
    pub fn is_from_nfs(&self) -> bool {
        self.caller_kind == CallerKind::NfsServer
    }

    /// Like `on_open`, for any inode. An NFS server may have found it by a stale handle, so `run` checks that.
    pub fn on(mut self, id: FileId) -> Self {
        self.exported_inodes.extend(self.is_from_nfs().then_some(ExportedInode { id, accepts_open: false }));
        self.on_open(id)
    }

    /// Like `on`, for a request that must keep working for an open file.
    pub fn on_possibly_open(mut self, id: FileId) -> Self {
        self.exported_inodes.extend(self.is_from_nfs().then_some(ExportedInode { id, accepts_open: true }));
        self.on_open(id)
    }

    /// Delays an operation until the inodes of `on` and `on_possibly_open` are checked.
    pub fn checked<T, F: Future<Output = Outcome<T>> + Send>(
        &self,
        operation: F,
    ) -> impl Future<Output = Outcome<T>> + Send + use<T, F> {
        if self.exported_inodes.is_empty() {
            return operation.left_future();
        }
        let mount = self.mount.clone();
        let inodes = self.exported_inodes.clone();
        let checked = async move {
            for inode in inodes {
                export::prepare_use(&mount, inode).await?;
            }
            operation.await
        };
        Box::pin(checked).right_future()
    }

    pub fn range_change(&self, keeps_set_ids: bool) -> RangeChange {
        // See `synced_for_nfs`.
        let unsaved = if self.is_from_nfs() { Unsaved::Time } else { Unsaved::Data };
        RangeChange { call: self.work.clone(), keeps_set_ids, unsaved }
    }

    /// Makes an NFS server's change of data durable before the reply, like its writes.
    pub fn synced_for_nfs<T: Send, F: Future<Output = Outcome<T>> + Send>(
        &self,
        id: FileId,
        handle: FileHandle,
        change: F,
    ) -> impl Future<Output = Outcome<T>> + Send + use<T, F> {
        let mount = self.is_from_nfs().then(|| self.mount.clone());
        async move {
            let done = change.await?;
            if let Some(mount) = mount {
                mount.fsync(id, handle).await?;
            }
            Ok(done)
        }
    }
}
