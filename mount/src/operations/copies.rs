//! Copies between open files (`copy_file_range`): by reference where possible, and otherwise as data.

use crate::REQUEST_BYTES_MAX;
use crate::kernel::{Errno, Outcome};
use crate::operations::Mount;
use crate::operations::writes::{RangeChange, WriteRequest};
use crate::view::file_views::WriteGuard;
use bytes::Bytes;
use client::file_view::WritePath;
use common::FileId;
use fuser::FileHandle;
use std::ops::Range;
use std::sync::Arc;

/// Maximum of bytes per `copy_file_range`. Programs call again for the rest, and can be interrupted in
/// between.
const CLONE_BYTES_MAX: u64 = 1 << 30;
/// The largest pages that kernels use.
const PAGE_BYTES_MAX: u64 = 64 << 10;

#[derive(Clone, Copy, Default)]
struct Copied {
    len: u64,
    /// A clone is always the end of its file.
    is_cloned: bool,
}

impl Mount {
    /// Copies a range between open files by reference, as far as possible. Returns the bytes copied.
    pub async fn copy_range(
        self: Arc<Self>,
        from: FileId,
        range: Range<u64>,
        (to, handle): (FileId, FileHandle),
        at: u64,
        change: RangeChange,
    ) -> Outcome<u64> {
        let RangeChange { call, keeps_set_ids, unsaved } = change;
        let mount = self.clone();
        let range = range.start..range.end.min(range.start.saturating_add(CLONE_BYTES_MAX));
        let writing =
            self.view.begin_write(to, at.saturating_add(range.end - range.start), WritePath::Direct);
        let write = WriteRequest {
            id: to,
            handle,
            offset: at,
            // FUSE does not say whether the descriptor asks for that.
            flags: libc::O_DSYNC,
            is_from_nfs: false,
            path: WritePath::Direct,
            is_write_back: false,
            keeps_set_ids,
            caller: call.caller,
        };
        let cloned = async move {
            self.rights().clear_set_ids(to, keeps_set_ids).await?;
            self.saver().with_dirty_mark(to, unsaved, self.clone_or_copy(from, range, write)).await
        };
        let copied = mount.calls().run(call, cloned, drop).await;
        let len = copied.map(|copied| copied.len);
        let writing = writing.map(|writing| writing.with_end(at + len.unwrap_or(0)));
        let len = WriteGuard::finish(writing, len).await?;

        // A program may have opened the target meanwhile. What is not confirmed is copied once more.
        let unit = mount.copy_unit(to);
        let may_have_data_behind = copied.is_ok_and(|copied| !copied.is_cloned);
        let len = if may_have_data_behind { len - len % unit } else { len };
        // After `EOPNOTSUPP` the kernel copies the data itself, through its page cache.
        if len > 0 && at.is_multiple_of(unit) { Ok(len) } else { Err(Errno::EOPNOTSUPP) }
    }

    /// At which offsets a copy may begin or end within a file. After the reply, the kernel discards a partly copied
    /// page, including changes made through a mapping.
    fn copy_unit(&self, to: FileId) -> u64 {
        if self.handles.can_be_mapped(to) { PAGE_BYTES_MAX } else { 1 }
    }

    /// The kernel gives its own copy up before the first byte if a signal is pending, and the call begins again. So
    /// the mount copies a piece then, or a program with a fast timer would never advance.
    async fn clone_or_copy(&self, from: FileId, range: Range<u64>, write: WriteRequest) -> Outcome<Copied> {
        let WriteRequest { id: to, offset: at, caller, .. } = write;
        let unit = self.copy_unit(to);
        if !at.is_multiple_of(unit) {
            return Ok(Copied::default());
        }
        let cloned = self.clone_range(from, range.clone(), to, at).await?;
        let len = (range.end - range.start).min(REQUEST_BYTES_MAX.into());
        if cloned > 0 || len < unit || !caller.has_pending_signal().await {
            return Ok(Copied { len: cloned, is_cloned: true });
        }

        let data = Bytes::from(self.reader().read(from, range.start, len as u32).await?.concat());
        if data.is_empty() {
            return Ok(Copied::default());
        }
        self.view.forget_contents(to);
        Ok(Copied { len: self.write_unbuffered(write, &data).await? as u64, is_cloned: false })
    }

    async fn clone_range(&self, from: FileId, range: Range<u64>, to: FileId, at: u64) -> Outcome<u64> {
        if self.is_small_file(from) && self.is_small_and_unsent(to) {
            // A copy by reference would have to wait until the masters know the new file, which takes longer.
            return Ok(0);
        }

        self.view.forget_contents(to);
        self.pending.flush_inode(from).await?;
        let _guard = self.pending.flush_for_change(&[], &[to]).await?;
        let from = self.handles.open_file(from)?;
        let to = self.handles.open_file(to)?;

        if self.view.is_strict() {
            from.revalidate(None).await;
            to.revalidate(None).await;
        }
        to.clone_range(&from, range, at).await.map_err(Errno::from)
    }
}
