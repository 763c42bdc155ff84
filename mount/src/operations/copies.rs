//! Copies between open files (`copy_file_range`): by reference where possible, and otherwise as data.

use crate::REQUEST_BYTES_MAX;
use crate::handles::Handles;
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

/// A call of `copy_file_range`.
pub struct RangeCopy {
    pub from: FileId,
    pub range: Range<u64>,
    pub to: FileId,
    /// The handle of the target.
    pub handle: FileHandle,
    pub at: u64,
}

impl RangeCopy {
    /// Copies the range, or its beginning. Returns the bytes copied.
    pub async fn run(mut self, mount: Arc<Mount>, change: RangeChange) -> Outcome<u64> {
        let RangeCopy { to, handle, at, .. } = self;
        let RangeChange { call, keeps_set_ids, unsaved } = change;
        self.range.end = self.range.end.min(self.range.start.saturating_add(CLONE_BYTES_MAX));
        let end = at.saturating_add(self.range.end - self.range.start);
        let writing = mount.view.begin_write(to, end, WritePath::Direct);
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

        let own = mount.clone();
        let copy = async move {
            own.rights().clear_set_ids(to, keeps_set_ids).await?;
            own.saver().with_dirty_mark(to, unsaved, self.clone_or_copy(&own, write)).await
        };
        let copied = mount.calls().run(call, copy, drop).await;
        let len = copied.map(|copied| copied.len);
        let writing = writing.map(|writing| writing.with_end(at + len.unwrap_or(0)));
        let len = WriteGuard::finish(writing, len).await?;

        // A program may have opened the target meanwhile. What is not confirmed is copied once more.
        let unit = copy_unit(&mount.handles, to);
        let may_have_data_behind = copied.is_ok_and(|copied| !copied.is_cloned);
        let len = if may_have_data_behind { len - len % unit } else { len };
        // After `EOPNOTSUPP` the kernel copies the data itself, through its page cache.
        if len > 0 && at.is_multiple_of(unit) { Ok(len) } else { Err(Errno::EOPNOTSUPP) }
    }

    /// The kernel gives its own copy up before the first byte if a signal is pending, and the call begins again. So
    /// the mount copies a piece then, or a program with a fast timer would never advance.
    async fn clone_or_copy(&self, mount: &Mount, write: WriteRequest) -> Outcome<Copied> {
        let unit = copy_unit(&mount.handles, self.to);
        if !self.at.is_multiple_of(unit) {
            return Ok(Copied::default());
        }
        let cloned = self.clone_chunks(mount).await?;
        let len = (self.range.end - self.range.start).min(REQUEST_BYTES_MAX.into());
        if cloned > 0 || len < unit || !write.caller.has_pending_signal().await {
            return Ok(Copied { len: cloned, is_cloned: true });
        }

        let data = Bytes::from(mount.reader().read(self.from, self.range.start, len as u32).await?.concat());
        if data.is_empty() {
            return Ok(Copied::default());
        }
        mount.view.forget_contents(self.to);
        Ok(Copied { len: mount.write_unbuffered(write, &data).await? as u64, is_cloned: false })
    }

    async fn clone_chunks(&self, mount: &Mount) -> Outcome<u64> {
        let RangeCopy { from, to, at, .. } = *self;
        if mount.is_small_file(from) && mount.is_small_and_unsent(to) {
            // A copy by reference would have to wait until the masters know the new file, which takes longer.
            return Ok(0);
        }

        mount.view.forget_contents(to);
        mount.pending.flush_inode(from).await?;
        let _guard = mount.pending.flush_for_change(&[], &[to]).await?;
        let from = mount.handles.open_file(from)?;
        let to = mount.handles.open_file(to)?;

        if mount.view.is_strict() {
            from.revalidate(None).await;
            to.revalidate(None).await;
        }
        to.clone_range(&from, self.range.clone(), at).await.map_err(Errno::from)
    }
}

/// At which offsets a copy may begin or end within a file. After the reply, the kernel discards a partly copied
/// page, including changes made through a mapping.
fn copy_unit(handles: &Handles, to: FileId) -> u64 {
    if handles.can_be_mapped(to) { PAGE_BYTES_MAX } else { 1 }
}
