//! Receives the kernel's requests, translates them into operations of `Mount`, and answers with the results.
//! It has no state of files or names, and sends nothing to a server itself. It may import all other folders.
//!
//! `call` admits each request. `lookups`, `listings`, `xattrs` and `read_dispatch` answer those that take
//! several steps, and `nfs` has the rules for NFS servers.

pub(crate) mod admission;
mod call;
mod listings;
mod lookups;
pub(crate) mod metrics;
mod nfs;
mod read_dispatch;
pub(crate) mod settings;
pub(crate) mod xattrs;

use crate::Options;
use crate::handles::{is_writer, new_handle};
use crate::kernel::attr::{KernelAttr, exact_nanos};
use crate::kernel::callers::Callers;
use crate::kernel::connection::request_id;
use crate::kernel::identity::MountIdentity;
use crate::kernel::{CallingProcess, Capability, EntryName, Errno, Interrupts};
use crate::locks::table::LockRequest;
use crate::operations::Mount;
use crate::operations::copies::RangeCopy;
use crate::operations::names::NewInode;
use crate::operations::writes::{WriteRequest, WriteStart, ZEROING_MODES};
use crate::operations::xattrs::XattrCaller;
use crate::view::KernelView;
use crate::view::replies::EntryRequest;
use admission::{Admission, ReplayPolicy};
use call::Reply;
use client::file_view::{Age, FileView, WritePath};
use client::{Changes, FileKind, Owner, SetTime, boot_time};
use common::{LockRange, Lockable};
use fuser::{
    CopyFileRangeFlags, FallocateFlags, FileHandle, FileType, Filesystem, FopenFlags, INodeNo, KernelConfig,
    LockOwner, LockType, Mode, OpenFlags, RenameFlags, ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyLock, ReplyLseek, ReplyOpen,
    ReplyStatfs, ReplyWrite, ReplyXattr, Request, RequestId, SecurityContext, SetAttr, TimeOrNow, Whence,
    WriteFlags, XattrFlags,
};
use metrics::{Op, RequestMetrics};
use read_dispatch::{PendingReply, ReadDispatcher, ReadRequest};
use settings::FuseSettings;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::timeout;

/// After this timeout, `getattr` of the mounted directory and `statfs` return their last known results.
/// Otherwise umount(8) would block on unreachable masters.
const CACHED_REPLY_AFTER: Duration = Duration::from_secs(5);

pub struct Dispatcher {
    mount: Arc<Mount>,
    view: Arc<KernelView>,
    runtime: Handle,
    reads: Arc<ReadDispatcher>,
    metrics: Option<Arc<RequestMetrics>>,
    identity: MountIdentity,
    settings: FuseSettings,
    interrupts: Arc<Interrupts>,
    admission: Arc<Admission>,
    callers: Callers,
}

/// The caller's uid, or `None` for root, who may remove other users' files. A missing uid (only on idmapped
/// mounts, which are not enabled) becomes one that owns nothing.
fn non_root_uid(req: &Request) -> Option<u32> {
    Some(req.uid().unwrap_or(u32::MAX)).filter(|uid| *uid != 0)
}

/// Whether a program may write to a file without removing its set-id bits. The kernel reports this for writes
/// and truncations. For other requests, root counts as having `CAP_FSETID`, and nobody else.
fn keeps_set_ids(req: &Request) -> bool {
    req.uid() == Some(0)
}

/// A time to be set; `None` if it cannot be stored.
fn to_set_time(time: Option<TimeOrNow>) -> Option<SetTime> {
    match time {
        None => Some(SetTime::Keep),
        Some(TimeOrNow::Now) => Some(SetTime::Now),
        Some(TimeOrNow::SpecificTime(time)) => exact_nanos(time).map(SetTime::At),
    }
}

impl Dispatcher {
    /// Must be called within a tokio runtime, which then runs the operations that have to wait.
    pub fn new(
        mount: Arc<Mount>,
        admission: Arc<Admission>,
        identity: MountIdentity,
        options: &Options,
    ) -> Dispatcher {
        let view = mount.view().clone();
        let reads = ReadDispatcher::new(mount.clone());
        let requests = options.metrics.clone();
        let settings = FuseSettings::new(options);
        let runtime = Handle::current();
        let interrupts = Arc::default();
        Dispatcher {
            mount,
            view,
            runtime,
            reads,
            metrics: requests,
            identity,
            settings,
            interrupts,
            admission,
            callers: Callers::new(options.nfs),
        }
    }

    fn entry_name(&self, parent: INodeNo, name: &OsStr) -> EntryName {
        EntryName { directory: self.view.file_id(parent), name: name.as_bytes().to_vec() }
    }

    fn check_handle(&self, ino: INodeNo, handle: FileHandle) -> Result<(), fuser::Errno> {
        Ok(self.mount.loss_checks().check_handle(self.view.file_id(ino), handle)?)
    }

    /// Locks a range, or unlocks it if `kind` says so.
    fn change_lock(&self, req: &Request, wanted: LockRequest, kind: LockType, reply: ReplyEmpty) {
        let Some((call, reply)) = self.admit(req, Op::Setlk, reply) else { return };
        let LockRequest { target, owner, range, .. } = wanted;
        if kind == LockType::Unlock {
            return call.run_and_reply(reply, async move |mount| {
                mount.locks().unlock(target, owner, range.first, range.last).await
            });
        }
        let lock = move |mount: Arc<Mount>| async move { mount.lock(wanted).await };
        if !wanted.is_blocking {
            return call.run_and_reply(reply, lock);
        }
        // As on a local disk, a handled signal ends only a call that may wait for a lock.
        let watched = self.interrupts.watch(req.request_id().0, lock(self.mount.clone()));
        let locked = self.mount.calls().run(call.work.clone(), watched, drop);
        call.answer(reply, locked, |reply, _, ()| reply.ok());
    }
}

impl Filesystem for Dispatcher {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        self.settings.negotiate(config, self.view.has_acls());
        Ok(())
    }

    fn interrupt(&self, _req: &Request, request: RequestId) -> Result<(), fuser::Errno> {
        self.interrupts.interrupt(request.0);
        Ok(())
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let Some((call, reply)) = self.admit(req, Op::Lookup, reply) else { return };
        lookups::lookup(call, self.view.file_id(parent), name, reply);
    }

    fn forget(&self, _req: &Request, ino: INodeNo, nlookup: u64) {
        self.view.inodes().forget(self.view.file_id(ino), nlookup);
    }

    fn getattr(&self, req: &Request, ino: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        let Some((call, reply)) = self.admit(req, Op::Getattr, reply) else { return };
        self.view.recent_names().on_getattr(req.pid());
        lookups::getattr(call, req, ino, fh, &self.settings, reply);
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        wanted: SetAttr,
        fh: Option<FileHandle>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let Some((call, reply)) = self.admit(req, Op::Setattr, reply) else { return };
        let SetAttr { uid, gid, size, atime, mtime, .. } = wanted;
        let mode = wanted.mode.map(|mode| mode.bits().into());
        let id = self.view.file_id(ino);
        let call = call.on_possibly_open(id).under_locks(Some(id), size.is_some());
        if let Some(Err(e)) = fh.map(|fh| self.check_handle(ino, fh)) {
            return reply.error(e);
        }

        let (Some(atime), Some(mtime)) = (to_set_time(atime), to_set_time(mtime)) else {
            return reply.error(fuser::Errno::EINVAL);
        };
        let changes = Changes { mode, uid, gid, atime, mtime };
        let thread = req.pid();
        let began = boot_time();
        let sets_time = [atime, mtime].iter().any(|time| matches!(time, SetTime::At(_)));
        let owner =
            non_root_uid(req).filter(|_| size.is_none() && (mode.or(uid).or(gid).is_some() || sets_time));
        let or_has = if uid.or(gid).is_some() { Capability::Chown } else { Capability::Fowner };

        let set = call.run(async move |mount| {
            let caller = mount.rights().check_still_owner(id, owner, thread, or_has).await?;
            if size.is_some() {
                mount.loss_checks().check_no_lost_data(id).await?;
            }
            mount.attr_writer().set_attr(id, size, changes, !kill_suid_gid, caller).await
        });
        call.spawn(async move |mount| mount.view().reply_setattr(reply, id, size, began, set.await));
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        let Some((call, reply)) = self.admit(req, Op::Readlink, reply) else { return };
        let id = self.view.file_id(ino);
        let call = call.on(id);
        let target = call.run(async move |mount| mount.stats().link_target(id).await);
        call.answer(reply, target, |reply, _, target| reply.data(&target));
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        maker: fuser::Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let Some((call, reply)) = self.admit(req, Op::Mknod, reply) else { return };
        let place = self.entry_name(parent, name);
        let new = match kind {
            FileType::RegularFile => NewInode::EmptyFile,
            FileType::NamedPipe => NewInode::Special(FileKind::Fifo, rdev),
            FileType::Socket => NewInode::Special(FileKind::Socket, rdev),
            FileType::CharDevice => NewInode::Special(FileKind::CharacterDevice, rdev),
            FileType::BlockDevice => NewInode::Special(FileKind::BlockDevice, rdev),
            FileType::Directory | FileType::Symlink => return reply.error(fuser::Errno::EINVAL),
        };
        let mode = self.view.new_inode_mode(place.directory, mode, umask);
        call.make_inode(reply, place, new, mode, maker);
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        maker: fuser::Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let Some((call, reply)) = self.admit(req, Op::Mkdir, reply) else { return };
        let place = self.entry_name(parent, name);
        let mode = self.view.new_inode_mode(place.directory, mode, umask);
        call.make_inode(reply, place, NewInode::Directory, mode, maker);
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let Some((call, reply)) = self.admit(req, Op::Unlink, reply) else { return };
        let place = self.entry_name(parent, name);
        let user = non_root_uid(req);
        let call = call.on(place.directory).unlinking(&place).under_locks(None, true);
        let thread = call.caller.0;
        call.run_and_reply(reply, async move |mount| mount.names().remove(&place, false, user, thread).await);
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let Some((call, reply)) = self.admit(req, Op::Rmdir, reply) else { return };
        let place = self.entry_name(parent, name);
        let user = non_root_uid(req);
        let call = call.on(place.directory).unlinking(&place).under_locks(None, true);
        let thread = call.caller.0;
        call.run_and_reply(reply, async move |mount| mount.names().remove(&place, true, user, thread).await);
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        maker: fuser::Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let Some((call, reply)) = self.admit(req, Op::Symlink, reply) else { return };
        let place = self.entry_name(parent, name);
        call.make_inode(
            reply,
            place,
            NewInode::Symlink(target.as_os_str().as_bytes().to_vec()),
            0o777,
            maker,
        );
    }

    fn rename(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _maker: Option<fuser::Owner>,
        reply: ReplyEmpty,
    ) {
        let Some((call, reply)) = self.admit(req, Op::Rename, reply) else { return };
        let user = non_root_uid(req);
        let old = self.entry_name(parent, name);
        let new = self.entry_name(newparent, newname);
        let call = call.on(old.directory).on(new.directory).unlinking(&new).under_locks(None, true);
        let from = old.clone();
        let to = new.clone();
        let exchanges = flags.contains(RenameFlags::RENAME_EXCHANGE);
        let renamed = call.run(async move |mount| mount.names().rename(from, to, flags, user).await);
        call.spawn(async move |mount| match renamed.await {
            Ok(()) => mount.view().reply_renamed(reply, old, new, exchanges).await,
            Err(e) => reply.error(e.into()),
        });
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let Some((call, reply)) = self.admit(req, Op::Link, reply) else { return };
        let id = self.view.file_id(ino);
        let place = self.entry_name(newparent, newname);
        let call = call.on(id).on(place.directory);
        let request = EntryRequest::new(place.clone(), call.caller);
        let age = Age::Fresh(boot_time());
        // Use a TTL of zero: the kernel would cache these attributes even if another client has changed them
        // since.
        let stat = call.run(async move |mount| {
            Ok(KernelAttr::exact(mount.names().link(id, place).await?, 0).with_age(age))
        });
        call.answer(reply, stat, move |reply, view, stat| view.reply_entry(reply, &request, &stat));
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        let Some((call, reply)) = self.admit(req, Op::Open, reply) else { return };
        let id = self.view.file_id(ino);
        let call = call.on(id);
        let handle = new_handle(request_id(req).0, flags.0);
        let open_flags = self.settings.open_flags(flags.0);
        let opened = call.checked(self.mount.clone().open(id, handle, flags.0, call.work.clone()));
        call.answer(reply, opened, move |reply, _, ()| reply.opened(handle, open_flags));
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        OpenFlags(flags): OpenFlags,
        _kill_suid_gid: bool,
        maker: fuser::Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let Some((call, reply)) = self.admit(req, Op::Create, reply) else { return };
        let place = self.entry_name(parent, name);
        let call = call.on(place.directory);

        let mode = self.view.new_inode_mode(place.directory, mode, umask);
        let owner = Owner { uid: maker.uid, gid: maker.gid };
        let request = EntryRequest::new(place.clone(), call.caller);
        let began = boot_time();
        let handle = new_handle(request_id(req).0, flags);
        let exclusive = flags & libc::O_EXCL != 0;
        let open_flags = self.settings.page_cache_flags(flags, true);

        let made =
            call.checked(self.mount.clone().create(place, mode, owner, handle, exclusive, call.work.clone()));
        call.answer(reply, made, move |reply, view, attr| {
            view.reply_created(reply, &request, attr, began, handle, open_flags)
        });
    }

    fn read(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let Some((call, reply)) = self.admit(req, Op::Read, reply) else { return };
        let id = self.view.file_id(ino);
        let must_wait = self.mount.calls().must_wait(id);
        if let Err(e) = self.check_handle(ino, fh) {
            return reply.error(e);
        }
        // The kernel passes a lock owner only for direct I/O, so a read without one fills the page cache.
        if lock_owner.is_none() {
            let range = offset..offset.saturating_add(size.into());
            self.view.inodes().with_view(id, |view| view.begin_fill(boot_time(), range, req.pid()));
        }
        let wanted = ReadRequest { id, offset, size, caller: call.caller, user: call.user };
        if must_wait {
            let call = call.on_open(id);
            let earlier = call.run(async move |mount| mount.loss_checks().check_handle(id, fh));
            return self.reads.answer_after(earlier, wanted, PendingReply::new(reply, call.ticket));
        }
        self.reads.answer(wanted, PendingReply::new(reply, call.ticket));
    }

    fn write(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let repeat = if flags.0 & libc::O_APPEND == 0 { ReplayPolicy::Safe } else { ReplayPolicy::Never };
        let is_write_back = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        // Recent kernels name the thread that happened to start a write-back. But the page has the changes of
        // all programs, and is never sent again, so the death of that thread must not end the write.
        let caller = if is_write_back { CallingProcess::KERNEL } else { CallingProcess(req.pid()) };
        let Some((call, reply)) = self.admit_as(req, Op::Write, repeat, caller, reply) else { return };
        let id = self.view.file_id(ino);
        let mut call = call.on_open(id).under_locks(Some(id), false);

        let request = WriteRequest {
            id,
            handle: fh,
            offset,
            flags: flags.0,
            is_from_nfs: call.is_from_nfs(),
            // The kernel passes a lock owner only for writes that bypass the page cache.
            path: if lock_owner.is_some() { WritePath::Direct } else { WritePath::Buffered },
            is_write_back,
            keeps_set_ids: !write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID),
            caller: call.caller,
        };

        let path = request.path;
        let len = data.len();
        let answer = move |view: &KernelView, reply: ReplyWrite, written: Result<usize, Errno>| {
            if path == WritePath::Buffered && written != Ok(len) {
                view.inodes().with_view(id, FileView::write_failed);
            }
            match written {
                Ok(len) => reply.written(len as u32),
                Err(errno) => reply.fail(errno),
            }
        };

        if let Err(errno) = self.mount.loss_checks().check_handle(id, fh) {
            return answer(&self.view, reply, Err(errno));
        }
        match self.mount.write(request, call.work.clone(), data) {
            WriteStart::Done => reply.written(data.len() as u32),
            WriteStart::Pending(rest) => {
                if request.can_overwrite() {
                    call.ticket.count_as_overwrite();
                }
                call.spawn(async move |mount| answer(mount.view(), reply, rest.await))
            }
        }
    }

    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        let Some((call, reply)) = self.admit(req, Op::Flush, reply) else { return };
        let id = self.view.file_id(ino);
        if is_writer(fh) {
            self.mount.calls().on_writer_closing(id, call.caller);
        }
        let Some(rest) = self.mount.close_descriptor(id, fh, owner.0) else { return reply.ok() };
        let closed = call.caller.run_close(self.mount.clone().close_keeping_error(id, fh, call.caller, rest));
        call.answer(reply, closed, |reply, _, ()| reply.ok());
    }

    fn release(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let Some((call, reply)) = self.admit(req, Op::Release, reply) else { return };
        let id = self.view.file_id(ino);
        let Some(rest) = self.mount.release(id, fh) else { return reply.ok() };
        call.answer(reply, rest, |reply, _, ()| reply.ok());
    }

    fn getlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        reply: ReplyLock,
    ) {
        let Some((call, reply)) = self.admit(req, Op::Getlk, reply) else { return };
        let target = Lockable { file: self.view.file_id(ino), flock: false };
        let range = LockRange { first: start, last: end, exclusive: kind == LockType::Write };
        let wanted = LockRequest {
            target,
            range,
            owner: lock_owner.0,
            handle: fh.0,
            // The kernel does not say who asks.
            pid: 0,
            descent: None,
            is_blocking: false,
        };
        let conflict = call.run(async move |mount| mount.find_conflict(wanted).await);
        call.answer(reply, conflict, move |reply, _, conflict| {
            let Some((range, pid)) = conflict else { return reply.locked(start, end, LockType::Unlock, 0) };
            let kind = if range.exclusive { LockType::Write } else { LockType::Read };
            // The kernel accepts no greater offset.
            reply.locked(range.first, range.last.min(i64::MAX as u64), kind, pid);
        });
    }

    fn setlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let target = Lockable { file: self.view.file_id(ino), flock: false };
        let range = LockRange { first: start, last: end, exclusive: kind == LockType::Write };
        let wanted = LockRequest {
            target,
            range,
            owner: lock_owner.0,
            handle: fh.0,
            pid,
            descent: None,
            is_blocking: sleep,
        };
        self.change_lock(req, wanted, kind, reply);
    }

    fn flock(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        kind: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let target = Lockable { file: self.view.file_id(ino), flock: true };
        let range = LockRange { first: 0, last: i64::MAX as u64, exclusive: kind == LockType::Write };
        let wanted = LockRequest {
            target,
            range,
            owner: lock_owner.0,
            handle: fh.0,
            pid,
            descent: None,
            is_blocking: sleep,
        };
        self.change_lock(req, wanted, kind, reply);
    }

    fn fsync(&self, req: &Request, ino: INodeNo, fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let Some((call, reply)) = self.admit(req, Op::Fsync, reply) else { return };
        let id = self.view.file_id(ino);
        if let Some(report) = self.mount.loss_checks().report_loss(id, fh) {
            reply.fail(report.errno());
            return drop(report);
        }
        let call = call.on_open(id);
        let synced = call.run(async move |mount| {
            mount.loss_checks().check_handle(id, fh)?;
            mount.fsync(id, fh).await
        });
        call.spawn(async move |mount| {
            let Err(errno) = synced.await else { return reply.ok() };
            let report = mount.loss_checks().report_fsync_failure(id, fh, errno);
            reply.fail(errno);
            drop(report);
        });
    }

    fn opendir(&self, req: &Request, ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        let Some((_call, reply)) = self.admit(req, Op::Opendir, reply) else { return };
        let handle = new_handle(request_id(req).0, libc::O_RDONLY);
        self.mount.directories().open(handle, self.view.file_id(ino));
        reply.opened(handle, FopenFlags::empty());
    }

    fn readdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        let Some((call, reply)) = self.admit(req, Op::Readdir, reply) else { return };
        listings::readdir(call, self.view.file_id(ino), fh, offset, reply);
    }

    fn readdirplus(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        let Some((call, reply)) = self.admit(req, Op::Readdirplus, reply) else { return };
        listings::readdirplus(call, self.view.file_id(ino), fh, offset, reply);
    }

    fn releasedir(&self, req: &Request, _ino: INodeNo, fh: FileHandle, _flags: OpenFlags, reply: ReplyEmpty) {
        let Some((_call, reply)) = self.admit(req, Op::Releasedir, reply) else { return };
        self.mount.directories().close(fh);
        reply.ok();
    }

    fn fsyncdir(&self, req: &Request, ino: INodeNo, _fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let Some((call, reply)) = self.admit(req, Op::Fsync, reply) else { return };
        if !self.mount.pending().has_write_behind() {
            // Metadata changes are durable at a majority of the masters before they are answered.
            return reply.ok();
        }
        call.run_and_reply(reply, async move |mount| match ino {
            INodeNo::ROOT => mount.saver().sync_mount().await,
            _ => mount.pending().flush_all().await,
        });
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let Some((call, reply)) = self.admit(req, Op::Statfs, reply) else { return };
        let id = self.view.file_id(ino);
        let root = self.identity.root_id;
        let space = call.run(async move |mount| mount.space(id, root).await);
        call.spawn(async move |mount| {
            let space = timeout(CACHED_REPLY_AFTER, space).await;
            mount.view().reply_statfs(reply, id, space.ok().and_then(Result::ok));
        });
    }

    fn setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let Some((call, reply)) = self.admit(req, Op::Setxattr, reply) else { return };
        let id = self.view.file_id(ino);
        let call = call.on_possibly_open(id).under_locks(Some(id), false);

        let name = name.as_bytes().to_vec();
        let value = value.to_vec();
        if !xattrs::is_supported(&self.view, &name) {
            return reply.error(fuser::Errno::EOPNOTSUPP);
        }

        let exists = match flags {
            XattrFlags::XATTR_CREATE => Some(false),
            XattrFlags::XATTR_REPLACE => Some(true),
            _ => None,
        };
        let caller = XattrCaller {
            thread: req.pid(),
            uid: non_root_uid(req),
            gid: req.gid(),
            keeps_set_ids: keeps_set_ids(req),
        };
        call.run_and_reply(reply, async move |mount| {
            mount.xattrs().set_xattr(id, &name, &value, exists, caller).await
        });
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let Some((call, reply)) = self.admit(req, Op::Getxattr, reply) else { return };
        xattrs::get(call, self.view.file_id(ino), name, size, &self.identity, reply);
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let Some((call, reply)) = self.admit(req, Op::Listxattr, reply) else { return };
        xattrs::list(call, req, self.view.file_id(ino), size, reply);
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let Some((call, reply)) = self.admit(req, Op::Removexattr, reply) else { return };
        let id = self.view.file_id(ino);
        let name = name.as_bytes().to_vec();
        let call = call.on_possibly_open(id).under_locks(Some(id), false);
        if !xattrs::is_supported(&self.view, &name) {
            return reply.error(fuser::Errno::EOPNOTSUPP);
        }
        let uid = non_root_uid(req);
        let thread = req.pid();
        call.run_and_reply(reply, async move |mount| {
            mount.xattrs().remove_xattr(id, &name, uid, thread).await
        });
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let Some((call, reply)) = self.admit(req, Op::Fallocate, reply) else { return };
        let mode = mode.bits();
        let id = self.view.file_id(ino);
        let call = call.on_open(id).under_locks(Some(id), mode & ZEROING_MODES != 0);
        if let Err(e) = self.check_handle(ino, fh) {
            return reply.error(e);
        }
        let Some(end) = offset.checked_add(length) else { return reply.fail(Errno::EFBIG) };
        let done =
            self.mount.clone().allocate(id, fh, offset..end, mode, call.range_change(keeps_set_ids(req)));
        let done = call.synced_for_nfs(id, fh, done);
        call.answer(reply, done, |reply, _, ()| reply.ok());
    }

    fn copy_file_range(
        &self,
        req: &Request,
        ino_in: INodeNo,
        fh_in: FileHandle,
        offset_in: u64,
        ino_out: INodeNo,
        fh_out: FileHandle,
        offset_out: u64,
        len: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        let Some((call, reply)) = self.admit(req, Op::CopyFileRange, reply) else { return };
        let from = self.view.file_id(ino_in);
        let to = self.view.file_id(ino_out);
        let call = call.on_open(from).on_open(to).under_locks(Some(to), false);
        if let Err(e) = self.check_handle(ino_in, fh_in).and(self.check_handle(ino_out, fh_out)) {
            return reply.error(e);
        }
        let range = offset_in..offset_in.saturating_add(len);
        let copy = RangeCopy { from, range, to, handle: fh_out, at: offset_out };
        let copied = copy.run(self.mount.clone(), call.range_change(keeps_set_ids(req)));
        let copied = call.synced_for_nfs(to, fh_out, copied);
        call.answer(reply, copied, |reply, _, len| reply.copied(len));
    }

    fn lseek(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let Some((call, reply)) = self.admit(req, Op::Lseek, reply) else { return };
        let id = self.view.file_id(ino);
        let call = call.on_open(id);
        let found = call.run(async move |mount| {
            let found = mount.seek(id, offset, whence == Whence::Data).await?;
            found.filter(|at| i64::try_from(*at).is_ok()).ok_or(Errno::ENXIO)
        });
        call.answer(reply, found, |reply, _, at| reply.offset(at));
    }
}
