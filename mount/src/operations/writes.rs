//! Changes the data of open files: writes and allocations.

use crate::kernel::{CallingProcess, Errno, Outcome};
use crate::operations::Mount;
use crate::operations::calls::{Call, Effect};
use crate::view::file_views::{OverwriteGuard, WriteGuard};
use bytes::Bytes;
use client::file_view::WritePath;
use client::{Gathered, KnownErrors, OpenFile, Unsaved, check_ticket};
use common::FileId;
use fuser::FileHandle;
use futures::future::FutureExt;
use std::ops::Range;
use std::sync::Arc;

/// The modes of fallocate(2) that replace data.
pub const ZEROING_MODES: i32 = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE;

#[derive(Clone, Copy)]
pub struct WriteRequest {
    pub id: FileId,
    pub handle: FileHandle,
    pub offset: u64,
    /// The flags of open(2).
    pub flags: i32,
    pub is_from_nfs: bool,
    pub path: WritePath,
    /// Whether the kernel is writing back pages of a memory mapping, which leaves its cache valid.
    pub is_write_back: bool,
    pub keeps_set_ids: bool,
    pub caller: CallingProcess,
}

impl WriteRequest {
    /// An NFS client sends unsynced data again only if its server has restarted. If only the mount has, the
    /// next `fsync` would confirm data that is lost. So each write of an NFS server is synchronous.
    fn is_synchronous(&self) -> bool {
        self.flags & (libc::O_SYNC | libc::O_DSYNC) != 0 || self.is_from_nfs
    }

    fn appends(&self) -> bool {
        self.flags & libc::O_APPEND != 0
    }

    /// Whether the write can replace data without updating the page cache.
    pub fn can_overwrite(&self) -> bool {
        self.path == WritePath::Direct && !self.appends()
    }
}

/// A call of `fallocate` or `copy_file_range`.
pub struct RangeChange {
    pub call: Call,
    pub keeps_set_ids: bool,
    /// What a crash can lose after the reply.
    pub unsaved: Unsaved,
}

pub enum WriteStart<F> {
    /// All bytes are buffered, and the kernel can get its reply at once.
    Done,
    /// The reply must wait for this future, which returns the number of bytes written.
    Pending(F),
}

/// The first step of a write that has to wait.
enum SlowWriteStep {
    /// The file may have set-id bits. The write can still be buffered afterwards.
    ClearSetIds(Bytes),
    WriteUnbuffered(Bytes),
    FlushFullBuffer(Option<ReadRace>),
    RepairRace(ReadRace),
}

/// A read may have overtaken a write, and filled the page cache with old data.
struct ReadRace {
    overwriting: OverwriteGuard,
    /// The data to write again, if invalidating the pages is not enough.
    data_to_rewrite: Option<Bytes>,
}

impl Mount {
    /// Does as much of a write as is possible without waiting.
    pub fn write(
        self: &Arc<Self>,
        request: WriteRequest,
        mut call: Call,
        data: &[u8],
    ) -> WriteStart<impl Future<Output = Outcome<usize>> + Send + use<>> {
        let WriteRequest { id, offset, path, is_write_back, .. } = request;
        let end = offset.saturating_add(data.len() as u64);
        // An append is durable before the reply, so a crash can lose only its modification time. The same
        // holds for the write of an NFS server, which the kernel sends again to the next worker.
        let is_durable = request.appends() || request.is_from_nfs;
        let changing = self.saver().begin_change(id, if is_durable { Unsaved::Time } else { Unsaved::Data });
        let data = &*if is_write_back { self.view.write_back_data(id, offset, data) } else { data.into() };
        let len = data.len();
        if let Some(contents) = self.pending.new_file_cache() {
            // The cluster chooses the offset of an append, so the cached contents become unknown.
            contents.on_written(id, if request.appends() { u64::MAX } else { offset }, data);
        }
        let writing = if is_write_back { None } else { self.view.begin_write(id, end, path) };

        // Buffered data is sent without a ticket, so its chunk must exist before.
        let may_buffer = !self.calls().must_wait(id)
            && call.locks.as_ref().is_none_or(|locks| {
                locks.holder().is_ok()
                    && self.handles.open_file(id).is_ok_and(|file| file.has_chunk_at(offset))
            });
        let must_clear = may_buffer && !request.keeps_set_ids && !self.rights().lacks_set_ids(id);
        let gathered = if may_buffer && !must_clear { self.try_buffer(request, data) } else { Gathered::Not };
        let step = match gathered {
            Gathered::Not if must_clear => SlowWriteStep::ClearSetIds(Bytes::copy_from_slice(data)),
            Gathered::Not => SlowWriteStep::WriteUnbuffered(Bytes::copy_from_slice(data)),
            Gathered::Full => SlowWriteStep::FlushFullBuffer(self.find_read_race(request, data)),
            Gathered::Taken if let Some(race) = self.find_read_race(request, data) => {
                SlowWriteStep::RepairRace(race)
            }
            Gathered::Taken => {
                let Some(invalidation) = writing.and_then(WriteGuard::commit) else {
                    return WriteStart::Done;
                };
                return WriteStart::Pending(invalidation.map(move |()| Ok(len)).left_future());
            }
        };
        let mount = self.clone();
        if path == WritePath::Buffered || gathered != Gathered::Not {
            call.effect = Effect::BegunChange;
        }
        let rest = async move {
            let len = mount.finish_write(request, step, len).await?;
            drop(changing);
            mount.saver().lower_dirty_mark(id);
            Ok(len)
        };
        let rest = self.calls().run(call, rest, drop);
        let outcome = async move {
            let len = rest.await;
            let end = offset + len.unwrap_or(0) as u64;
            WriteGuard::finish(writing.map(|writing| writing.with_end(end)), len).await
        };
        WriteStart::Pending(outcome.right_future())
    }

    /// Continues a write of `len` bytes at `step`. Returns how many bytes were written.
    async fn finish_write(
        &self,
        request: WriteRequest,
        step: SlowWriteStep,
        mut len: usize,
    ) -> Outcome<usize> {
        let id = request.id;
        let race = match step {
            SlowWriteStep::ClearSetIds(data) => {
                let cleared = async {
                    self.rights().clear_set_ids(id, false).await?;
                    Outcome::Ok(check_ticket().await?)
                };
                cleared.await.inspect_err(|_| self.view.forget_contents(id))?;
                let request = WriteRequest { keeps_set_ids: true, ..request };
                let next = match self.try_buffer(request, &data) {
                    Gathered::Not => Some(SlowWriteStep::WriteUnbuffered(data)),
                    Gathered::Full => {
                        Some(SlowWriteStep::FlushFullBuffer(self.find_read_race(request, &data)))
                    }
                    Gathered::Taken => self.find_read_race(request, &data).map(SlowWriteStep::RepairRace),
                };
                let Some(next) = next else { return Ok(len) };
                return Box::pin(self.finish_write(request, next, len)).await;
            }
            SlowWriteStep::WriteUnbuffered(data) => {
                len = self.write_unbuffered(request, &data).await?;
                self.find_read_race(request, &data[..len])
            }
            SlowWriteStep::FlushFullBuffer(race) => {
                self.handles
                    .open_file(id)?
                    .send_gathered()
                    .await
                    .inspect_err(|_| self.view.forget_contents(id))?;
                race
            }
            SlowWriteStep::RepairRace(race) => Some(race),
        };

        let Some(ReadRace { mut overwriting, data_to_rewrite: rewrite }) = race else { return Ok(len) };
        if let Some(data) = rewrite {
            return OverwriteGuard::run_invalidating(Some(overwriting), self.write_to_file(request, &data))
                .await;
        }
        overwriting.invalidate_pages().await;
        Ok(len)
    }

    /// Checks whether a read may have overtaken a write. Call this once the write is visible to reads.
    fn find_read_race(&self, request: WriteRequest, data: &[u8]) -> Option<ReadRace> {
        let WriteRequest { id, offset, path, is_write_back, caller, .. } = request;
        if path == WritePath::Direct || is_write_back {
            return None;
        }
        let (overwriting, must_repeat) = self.view.check_buffered_write(id, offset, data, caller.0)?;
        // Never repeat an append: its data would appear twice.
        let repeats = must_repeat && !request.appends();
        Some(ReadRace { overwriting, data_to_rewrite: repeats.then(|| Bytes::copy_from_slice(data)) })
    }

    /// Tries to buffer a write without blocking the FUSE thread. Most sequential writes need nothing more.
    fn try_buffer(&self, request: WriteRequest, data: &[u8]) -> Gathered {
        let WriteRequest { id, offset, flags, .. } = request;
        let must_invalidate = request.can_overwrite() && self.view.has_pages_from(id, offset);
        if must_invalidate {
            return Gathered::Not;
        }

        let at_once = flags & (libc::O_APPEND | libc::O_DIRECT) != 0 || request.is_synchronous();
        match self.handles.open_file(id) {
            Ok(file)
                if !at_once
                    && !self.view.is_strict()
                    && !self.pending.must_send_before_write(id, offset.saturating_add(data.len() as u64))
                    && self.pending.check_not_lost().is_ok()
                    && !self.pending.new_files().has_unsent(file.file()) =>
            {
                let gathered = file.try_gather(offset, data);
                if !matches!(gathered, Gathered::Not) {
                    self.pending.on_written(file.file(), offset + data.len() as u64);
                }
                gathered
            }
            _ => Gathered::Not,
        }
    }

    /// Performs a write that could not be buffered. Invalidates overlapping pages, so that their write-back
    /// cannot undo it.
    pub(super) async fn write_unbuffered(&self, mut request: WriteRequest, data: &Bytes) -> Outcome<usize> {
        let WriteRequest { id, offset, keeps_set_ids, caller, .. } = request;
        // FUSE passes the flags of the descriptor, and not those of the call. But an append comes with the end
        // of the file as its offset, so only other offsets need a look at the caller.
        if request.appends()
            && self.view.inodes().with_view(id, |view| view.visible_length()) != Some(offset)
            && caller.overrides_append().await
        {
            // The dirty mark is that of an append, which is durable before its reply.
            request.flags = request.flags & !libc::O_APPEND | libc::O_DSYNC;
        }

        self.rights()
            .clear_set_ids(id, keeps_set_ids)
            .await
            .inspect_err(|_| self.view.forget_contents(id))?;

        let range = offset..offset.saturating_add(data.len() as u64);
        let overwriting = request
            .can_overwrite()
            .then(|| self.view.begin_overwrite(id, range, Some(data.clone())))
            .flatten();
        let written = OverwriteGuard::run_invalidating(overwriting, self.write_to_file(request, data)).await;
        if written != Ok(data.len()) {
            self.view.forget_contents(id);
        }
        written
    }

    /// Returns how many bytes were written.
    async fn write_to_file(&self, request: WriteRequest, data: &[u8]) -> Outcome<usize> {
        let WriteRequest { id, handle, offset, .. } = request;
        let file = self.handles.open_file(id)?;
        self.pending.check_not_lost()?;
        if self.pending.must_send_before_write(id, offset.saturating_add(data.len() as u64)) {
            self.pending.flush_inode(id).await?;
        }
        if self.pending.new_files().has_unsent(id) {
            // The masters must get a deferred mode first, since it decides who may read the new data.
            self.pending.send_deferred(id).await;
        }

        let appends = request.appends();
        // A program retries a failed write, so it must not get the error of an earlier write. An append
        // always has its own result.
        let others = if appends { KnownErrors::ALL } else { file.known_errors() };
        let len = if appends {
            // The handle may have lost its file lock during the waits above.
            self.loss_checks().check_handle(id, handle)?;
            file.append(data).await.map(|_| data.len())?
        } else {
            self.write_what_fits(&file, request, data).await?
        };

        self.pending.on_written(id, offset.saturating_add(len as u64));
        if request.is_synchronous() || self.view.is_strict() {
            self.sync_write(id, handle, others).await?;
            self.pending.flush_all().await?;
        }
        Ok(len)
    }

    /// Writes chunk by chunk. If a later chunk is refused, the write is short, as on a local disk that
    /// becomes full, and the program gets the error when it writes the rest.
    async fn write_what_fits(&self, file: &OpenFile, request: WriteRequest, data: &[u8]) -> Outcome<usize> {
        let WriteRequest { id, handle, offset, flags, is_write_back, .. } = request;
        let mut done = 0;
        while done < data.len() {
            let at = offset + done as u64;
            let part = match file.room_for(at, data.len() - done).await {
                Ok(room) => &data[done..done + room],
                // The kernel ignores a short count for write-backs, so these must fail instead.
                Err(_) if done > 0 && !is_write_back => break,
                Err(error) => return Err(error.into()),
            };
            // The handle may have lost its file lock during the wait for space.
            self.loss_checks().check_handle(id, handle)?;
            match flags & libc::O_DIRECT {
                0 => file.write(at, part).await?,
                _ => file.write_visibly(at, part).await?,
            }
            done += part.len();
        }
        Ok(done)
    }

    pub async fn allocate(
        self: Arc<Self>,
        id: FileId,
        handle: FileHandle,
        range: Range<u64>,
        mode: i32,
        change: RangeChange,
    ) -> Outcome<()> {
        let RangeChange { call, keeps_set_ids, unsaved } = change;
        let mount = self.clone();
        if mode & !(libc::FALLOC_FL_KEEP_SIZE | ZEROING_MODES) != 0 {
            return Err(Errno::EOPNOTSUPP);
        }
        let extends = mode & libc::FALLOC_FL_KEEP_SIZE == 0;
        let writing = extends.then(|| self.view.begin_write(id, range.end, WritePath::Direct)).flatten();
        let allocated = async move {
            self.rights().clear_set_ids(id, keeps_set_ids).await?;
            let overwriting = (mode & ZEROING_MODES != 0)
                .then(|| self.view.begin_overwrite(id, range.clone(), None))
                .flatten();
            OverwriteGuard::run_invalidating(
                overwriting,
                self.saver().with_dirty_mark(id, unsaved, self.zero_or_extend(id, handle, range, mode)),
            )
            .await
        };
        WriteGuard::finish(writing, mount.calls().run(call, allocated, drop).await).await
    }

    async fn zero_or_extend(
        &self,
        id: FileId,
        handle: FileHandle,
        range: Range<u64>,
        mode: i32,
    ) -> Outcome<()> {
        let file = self.handles.open_file(id)?;
        self.view.forget_contents(id);
        let _guard = self.pending.flush_for_change(&[], &[id]).await?;

        let others = file.known_errors();
        if mode & ZEROING_MODES == 0 {
            // Programs allocate to learn early that their data will not fit.
            self.client.check_room(id, file.length().await?, range.clone()).await?;
        }

        // A quota can refuse this step, and the data must be unchanged then.
        if mode & libc::FALLOC_FL_KEEP_SIZE == 0 {
            file.extend(range.end).await?;
        }
        if mode & ZEROING_MODES != 0 {
            file.zero(range).await?;
        }

        if self.view.is_strict() {
            self.sync_write(id, handle, others).await?;
        }
        Ok(())
    }
}
