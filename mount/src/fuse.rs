//! Receives the kernel's requests, and translates them into operations of `Mount`.

pub(crate) mod metrics;
pub(crate) mod read_dispatch;

use crate::directories::Listed;
use crate::kernel::attr::{dot_attr, exact_nanos, file_type, kind_of, rejected_attr};
use crate::kernel::errno::{Errno, Outcome};
use crate::kernel::identity::{IDENTITY_XATTR, Identity};
use crate::kernel::process::{CallingProcess, LockKind, check_wanted, while_wanted};
use crate::locks::LockRequest;
use crate::state::{EntryName, Mount};
use crate::view::file_views::Writing;
use crate::view::invalidation::{KernelAttr, Ttls};
use crate::{BACKGROUND_MAX, Cache, REQUEST_BYTES_MAX};
use client::file_view::{Age, FileView, WritePath};
use client::write_behind::NewNode;
use client::{Attr, Changes, FileKind, Gathered, KnownErrors, Owner, SetTime, begin, boot_time};
use common::wire::client_master::{ACL_XATTRS, ExpectedKind};
use common::wire::path::inode_path;
use common::{FileId, LockRange, Lockable};
use fuser::{
    BsdFileFlags, CopyFileRangeFlags, FileHandle, Filesystem, FopenFlags, Generation, INodeNo, InitFlags,
    KernelConfig, LockOwner, OpenFlags, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory,
    ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite,
    ReplyXattr, Request, TimeOrNow, WriteFlags,
};
use metrics::{Op, Requests, TimedReply, Timing};
use read_dispatch::Reads;
use std::ffi::OsStr;
use std::future::Future;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};
use tokio::runtime::Handle;
use tokio::time::timeout;

/// The extended attribute with a program's capabilities. It is not supported. Kernels without
/// `FUSE_HANDLE_KILLPRIV_V2` request it before each write.
const CAPABILITY: &[u8] = b"security.capability";
/// Extended attributes that are supported, besides access control lists.
const XATTRS: [&[u8]; 3] = [b"user.", b"trusted.", b"security."];

/// An attribute that no inode has. The answer comes when the masters have all changes of this mount. Unlike `fsync`, the
/// question needs no master if there are none.
pub const SYNC_XATTR: &str = "system.cairn.sync";

/// If the masters are silent for this long, the mounted directory has its last known attributes, and the file system its
/// last known space. Otherwise umount(8) would wait for the masters, too.
const ROOT_WAIT: Duration = Duration::from_secs(5);

/// Maximum of bytes per `copy_file_range`. Programs call again for the rest, and can be interrupted in
/// between.
const CLONE_BYTES_MAX: u64 = 1 << 30;

/// Answers the kernel's requests.
pub struct Dispatcher {
    mount: Arc<Mount>,
    runtime: Handle,
    reads: Arc<Reads>,
    requests: Option<Arc<Requests>>,
    identity: Identity,
}

fn owner(owner: fuser::Owner) -> Owner {
    Owner { uid: owner.uid, gid: owner.gid }
}

/// The user of a program; none for root, who may remove other users' files. If the kernel does not say (only
/// on idmapped mounts, which this file system does not request), a user who owns nothing.
fn user(req: &Request) -> Option<u32> {
    Some(req.uid().unwrap_or(u32::MAX)).filter(|uid| *uid != 0)
}

/// Whether a program may write to a file without removing its set-id bits. The kernel tells this for writes
/// and truncations. For other requests, root counts as having `CAP_FSETID`, and nobody else.
fn keeps_set_ids(req: &Request) -> bool {
    req.uid() == Some(0)
}

/// A time to be set; `EINVAL` if it cannot be stored.
fn set_time(time: Option<TimeOrNow>) -> Outcome<SetTime> {
    Ok(match time {
        None => SetTime::Keep,
        Some(TimeOrNow::Now) => SetTime::Now,
        Some(TimeOrNow::SpecificTime(time)) => SetTime::At(exact_nanos(time).ok_or(Errno::EINVAL)?),
    })
}

impl Dispatcher {
    /// Must be called within a runtime, which carries out what has to wait.
    pub fn new(mount: Arc<Mount>, requests: Option<Arc<Requests>>, root: &[u8]) -> io::Result<Dispatcher> {
        let identity = Identity::new(&mount.client, mount.root, root);
        let reads = Reads::new(mount.clone())?;
        Ok(Dispatcher { mount, runtime: Handle::current(), reads, requests, identity })
    }

    /// Begins to answer a request, and to measure it.
    fn time(&self, req: &Request, op: Op) -> Timing {
        if Handle::try_current().is_err() {
            // The threads that take requests belong to the runtime from then on: an answer may begin tasks.
            std::mem::forget(self.runtime.enter());
        }
        if op != Op::Getattr {
            self.mount.repeated_getattr.next(req.pid(), None);
        }
        Timing::begin(&self.requests, op)
    }

    /// Carries out a request on the runtime, so that its waits do not block the thread that takes requests.
    fn spawn<F: Future<Output = ()> + Send + 'static>(
        &self,
        timing: Timing,
        f: impl FnOnce(Arc<Mount>) -> F + Send + 'static,
    ) {
        let mount = self.mount.clone();
        begin(&self.runtime, async move {
            f(mount).await;
            drop(timing);
        });
    }

    /// Creates an inode with this name.
    fn make<F>(
        &self,
        timing: Timing,
        req: &Request,
        reply: ReplyEntry,
        place: EntryName,
        f: impl FnOnce(Arc<Mount>, EntryName) -> F,
    ) where
        F: Future<Output = Outcome<Attr>> + Send + 'static,
    {
        let caller = (req.pid(), Instant::now());
        let done = CallingProcess(caller.0).finish(f(self.mount.clone(), place.clone()), drop);
        self.spawn(timing, async move |mount| match done.await {
            Ok(attr) => {
                let stat = mount.made(place.clone(), attr);
                mount.reply_entry(reply, place, &stat, caller);
            }
            Err(e) => reply.error(e.into()),
        });
    }

    fn empty<F>(&self, timing: Timing, req: &Request, reply: ReplyEmpty, f: impl FnOnce(Arc<Mount>) -> F)
    where
        F: Future<Output = Outcome<()>> + Send + 'static,
    {
        let done = CallingProcess(req.pid()).finish(f(self.mount.clone()), drop);
        self.spawn(timing, async move |_| give(reply, done.await));
    }

    /// Removes a name.
    fn remove<F>(
        &self,
        timing: Timing,
        req: &Request,
        reply: ReplyEmpty,
        (parent, name): EntryName,
        f: impl FnOnce(Arc<Mount>, Vec<u8>) -> F,
    ) where
        F: Future<Output = Outcome<()>> + Send + 'static,
    {
        let done = f(self.mount.clone(), name.clone());
        self.empty(timing, req, reply, async move |mount| {
            done.await?;
            // Otherwise it would have to drop the name when the directory is returned to the masters. If that happens while
            // a program removes the directory, the kernel holds its lock.
            if check_wanted().is_ok() {
                let place = (parent, name);
                mount.known_names.remove(&place);
                mount.client.has_removed(&place);
            }
            Ok(())
        });
    }
}

fn give(reply: ReplyEmpty, outcome: Outcome<()>) {
    match outcome {
        Ok(()) => reply.ok(),
        Err(e) => reply.error(e.into()),
    }
}

async fn give_written(reply: ReplyWrite, writing: Option<Writing>, len: Outcome<u32>) {
    if let Some(writing) = writing.filter(|_| len.is_ok()) {
        writing.finish().await;
    }
    match len {
        Ok(len) => reply.written(len),
        Err(e) => reply.error(e.into()),
    }
}

fn give_xattr(reply: ReplyXattr, size: u32, value: Outcome<Vec<u8>>) {
    match value {
        Err(e) => reply.error(e.into()),
        Ok(value) if size == 0 => reply.size(value.len() as u32),
        Ok(value) if value.len() > size as usize => reply.error(Errno::ERANGE.into()),
        Ok(value) => reply.data(&value),
    }
}

impl Mount {
    /// Whether files can have an extended attribute of this name.
    fn has_xattr(&self, name: &[u8]) -> bool {
        let is_known = name != CAPABILITY && XATTRS.iter().any(|kind| name.starts_with(kind));
        is_known || self.acls.is_some() && ACL_XATTRS.contains(&name)
    }

    /// The permission bits of a new inode. If it inherits an access control list, that applies in place of the umask.
    fn new_mode(&self, parent: FileId, mode: u32, umask: u32) -> u32 {
        let inherits = self.acls.as_ref().is_some_and(|acls| acls.are_inherited(parent));
        if inherits { mode & 0o7777 } else { mode & !umask & 0o7777 }
    }
}

impl Filesystem for Dispatcher {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // `FUSE_ATOMIC_O_TRUNC` is not among them. With it, the kernel opens and empties a file by one
        // request, but still writes back changed pages of older mappings at the same time: old data would
        // reappear behind the new data. Nor is `FUSE_WRITEBACK_CACHE`: the kernel would trust its own lengths and
        // times of files, although other machines can have changed them.
        let wanted = [
            InitFlags::FUSE_DO_READDIRPLUS,
            InitFlags::FUSE_READDIRPLUS_AUTO,
            InitFlags::FUSE_PARALLEL_DIROPS,
            InitFlags::FUSE_ASYNC_DIO,
            InitFlags::FUSE_AUTO_INVAL_DATA,
            InitFlags::FUSE_CACHE_SYMLINKS,
            InitFlags::FUSE_HANDLE_KILLPRIV_V2,
        ];
        for flag in wanted {
            // Older kernels do not have all of them.
            let _ = config.add_capabilities(flag);
        }
        let drops = config.add_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP).is_ok();
        self.mount.drops_direct.store(drops, Ordering::Relaxed);
        if self.mount.locks_everywhere {
            // If the mount does not request these, the kernel manages locks on this machine by itself.
            let _ = config.add_capabilities(InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS);
        }
        if self.mount.acls.is_some() {
            // The kernel checks access control lists, and leaves the umask to `new_mode`.
            let _ = config.add_capabilities(InitFlags::FUSE_POSIX_ACL | InitFlags::FUSE_DONT_MASK);
        }
        let _ = config.set_max_write(REQUEST_BYTES_MAX);
        let _ = config.set_max_readahead(REQUEST_BYTES_MAX);
        let _ = config.set_max_background(BACKGROUND_MAX);
        Ok(())
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let parent = self.mount.id(parent);
        let timing = self.time(req, Op::Lookup);
        let (name, thread) = (name.as_bytes().to_vec(), req.pid());
        let caller = (thread, Instant::now());
        match self.mount.known_name(parent, &name, thread) {
            Some(Some(stat)) => return self.mount.reply_entry(reply, (parent, name), &stat, caller),
            Some(None) => return self.mount.reply_absent(reply, (parent, name)),
            None => {}
        }
        let found = self.mount.clone().lookup(parent, name.clone(), thread);
        let found = CallingProcess(thread).finish(found, drop);
        self.spawn(timing, async move |mount| match found.await {
            Ok(stat) => mount.reply_entry(reply, (parent, name), &stat, caller),
            Err(Errno::ENOENT) => mount.reply_absent(reply, (parent, name)),
            Err(e) => reply.error(e.into()),
        });
    }

    fn forget(&self, _req: &Request, ino: INodeNo, nlookup: u64) {
        let ino = self.mount.id(ino);
        self.mount.kernel_inodes.forget(ino, nlookup);
        self.mount
            .known_names
            .forget(ino, || ino == self.mount.root || self.mount.kernel_inodes.contains(ino));
        let id = ino;
        self.mount.set_ids.forget(id);
        if let Some(acls) = &self.mount.acls {
            acls.forget(id);
        }
    }

    fn getattr(&self, req: &Request, ino: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        let ino = self.mount.id(ino);
        let (timing, id) = (self.time(req, Op::Getattr), ino);
        // The length of a file to which a program here writes changes all the time.
        let again = self.mount.repeated_getattr.next(req.pid(), Some(id));
        let again = again
            .filter(|stat| !self.mount.handles.is_written(id) && self.mount.has_kernel_length(&stat.attr));
        if let Some(stat) = again.or_else(|| self.mount.known(id)) {
            return self.mount.reply_attr(reply, &stat);
        }
        let caller = CallingProcess(req.pid());
        self.spawn(timing, async move |mount| {
            let here = mount.clone();
            let found = caller.finish(async move { here.stat_for_kernel(ino).await }, drop);
            let found = match mount.ino(ino) {
                INodeNo::ROOT => timeout(ROOT_WAIT, found).await,
                _ => Ok(found.await),
            };
            match found {
                Ok(Ok(stat)) => mount.reply_attr(reply, &stat),
                Ok(Err(Errno::ESTALE)) => match mount.attr_of_deleted(ino) {
                    Some(attr) => reply.attr(&Duration::ZERO, &attr),
                    None => reply.error(Errno::ESTALE.into()),
                },
                Ok(Err(e)) if ino != mount.root || e != Errno::EIO => reply.error(e.into()),
                _ => {
                    let last = mount.root_attr.lock().expect("never poisoned").clone();
                    reply.attr(&Duration::ZERO, &mount.answer(None, &KernelAttr::inexact(last)).0);
                }
            }
        });
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _ctime: Option<SystemTime>,
        _fh: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let ino = self.mount.id(ino);
        let timing = self.time(req, Op::Setattr);
        let (atime, mtime) = match (set_time(atime), set_time(mtime)) {
            (Ok(atime), Ok(mtime)) => (atime, mtime),
            (Err(e), _) | (_, Err(e)) => return reply.error(e.into()),
        };
        let changes = Changes { mode, uid, gid, atime, mtime };
        let (has_right, thread, began) = (!kill_suid_gid, req.pid(), boot_time());
        self.spawn(timing, async move |mount| {
            let (here, caller) = (mount.clone(), CallingProcess(thread));
            let set = async move { here.set_attr(ino, size, changes, has_right, thread).await };
            let set = caller.finish(set, drop).await;
            mount.repeated_getattr.forget(ino);
            if let Some(size) = size.filter(|_| set.is_ok()) {
                mount.kernel_inodes.view(ino, |view| view.truncated(boot_time(), began, size));
            }
            match set {
                // Older kernels would keep attributes from here although others have changed them since.
                Ok(attr) => reply.attr(&Duration::ZERO, &mount.answer(None, &KernelAttr::inexact(attr)).0),
                Err(e) => reply.error(e.into()),
            }
        });
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        let ino = self.mount.id(ino);
        let timing = self.time(req, Op::Readlink);
        let caller = CallingProcess(req.pid());
        self.spawn(timing, async move |mount| {
            let found = async move {
                if let Some(own) = mount.delegated_attr(ino).await? {
                    return Ok(own);
                }
                mount.flush_inode(ino).await?;
                mount.client.lookup(&inode_path(ino)).await.map_err(Errno::from)
            };
            match caller.finish(found, drop).await {
                Ok(attr) => reply.data(&attr.target),
                Err(e) => reply.error(e.into()),
            }
        });
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        rdev: u32,
        maker: fuser::Owner,
        reply: ReplyEntry,
    ) {
        let parent = self.mount.id(parent);
        let timing = self.time(req, Op::Mknod);
        let bits = self.mount.new_mode(parent, mode, umask);
        let (place, owner) = ((parent, name.as_bytes().to_vec()), owner(maker));
        self.make(timing, req, reply, place, async move |mount, (_, name)| {
            let path = mount.name_in(parent, &name)?;
            if kind_of(mode) == Some(FileKind::File)
                && let Some(made) =
                    mount.try_make_delayed((parent, &name), NewNode::File, (bits, owner)).await?
            {
                return Ok(made);
            }
            let _guard = mount.at_masters(&[(parent, &name)], &[]).await?;
            let made = match kind_of(mode) {
                Some(FileKind::File) => {
                    let made = while_wanted(mount.client.make_file(path, bits, owner, false)).await;
                    made.map(|seen| seen.attr)
                }
                Some(kind) => while_wanted(mount.client.make_special(path, kind, rdev, bits, owner)).await,
                None => return Err(Errno::EINVAL),
            };
            mount.check_outcome(parent, &made);
            made.map_err(Errno::from)
        });
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        maker: fuser::Owner,
        reply: ReplyEntry,
    ) {
        let parent = self.mount.id(parent);
        let timing = self.time(req, Op::Mkdir);
        let mode = self.mount.new_mode(parent, mode, umask);
        let (place, owner) = ((parent, name.as_bytes().to_vec()), owner(maker));
        self.make(timing, req, reply, place, async move |mount, (_, name)| {
            let path = mount.name_in(parent, &name)?;
            if let Some(made) =
                mount.try_make_delayed((parent, &name), NewNode::Directory, (mode, owner)).await?
            {
                return Ok(made);
            }
            let _guard = mount.at_masters(&[(parent, &name)], &[]).await?;
            let made = while_wanted(mount.client.make_directory(path, mode, owner)).await;
            mount.check_outcome(parent, &made);
            made.map_err(Errno::from)
        });
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let parent = self.mount.id(parent);
        let timing = self.time(req, Op::Unlink);
        let (place, user) = ((parent, name.as_bytes().to_vec()), user(req));
        self.remove(timing, req, reply, place, async move |mount, name| {
            let (path, place) = (mount.name_in(parent, &name)?, (parent, name));
            if mount.try_unlink_delayed(parent, &place.1, false).await?.is_some() {
                return Ok(());
            }
            let _guard = mount.at_masters(&[(parent, &place.1)], &[]).await?;
            mount.send_deferred_at(&place).await;
            let removed = while_wanted(mount.client.remove(path, ExpectedKind::NoDirectory, user)).await;
            mount.check_outcome(parent, &removed);
            removed.map(drop).map_err(Errno::from)
        });
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let parent = self.mount.id(parent);
        let timing = self.time(req, Op::Rmdir);
        let (place, user) = ((parent, name.as_bytes().to_vec()), user(req));
        self.remove(timing, req, reply, place, async move |mount, name| {
            let path = mount.name_in(parent, &name)?;
            if mount.try_unlink_delayed(parent, &name, true).await?.is_some() {
                return Ok(());
            }
            let _guard = mount.at_masters(&[(parent, &name)], &[]).await?;
            let removed = while_wanted(mount.client.remove(path, ExpectedKind::Directory, user)).await;
            mount.check_outcome(parent, &removed);
            removed.map(drop).map_err(Errno::from)
        });
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        maker: fuser::Owner,
        reply: ReplyEntry,
    ) {
        let parent = self.mount.id(parent);
        let timing = self.time(req, Op::Symlink);
        let (place, owner) = ((parent, name.as_bytes().to_vec()), owner(maker));
        let target = target.as_os_str().as_bytes().to_vec();
        self.make(timing, req, reply, place, async move |mount, (_, name)| {
            let path = mount.name_in(parent, &name)?;
            let node = NewNode::Symlink { target: target.clone() };
            if !target.is_empty()
                && let Some(made) = mount.try_make_delayed((parent, &name), node, (0o777, owner)).await?
            {
                return Ok(made);
            }
            let _guard = mount.at_masters(&[(parent, &name)], &[]).await?;
            let made = while_wanted(mount.client.make_symlink(path, &target, owner)).await;
            mount.check_outcome(parent, &made);
            made.map_err(Errno::from)
        });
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
        let parent = self.mount.id(parent);
        let newparent = self.mount.id(newparent);
        let timing = self.time(req, Op::Rename);
        let (old, new) = ((parent, name.as_bytes().to_vec()), (newparent, newname.as_bytes().to_vec()));
        let (here, caller, user) = (self.mount.clone(), CallingProcess(req.pid()), user(req));
        let places = (old.clone(), new.clone());
        let renamed = caller.finish(async move { here.rename(old, new, flags, user).await }, drop);
        self.spawn(timing, async move |mount| {
            let (renamed, (old, new)) = (renamed.await, places);
            let is_wrong = renamed.is_ok() && mount.must_expire_renamed(&old, &new);
            let swaps = flags.contains(RenameFlags::RENAME_EXCHANGE);
            let is_other_wrong = swaps && renamed.is_ok() && mount.must_expire_renamed(&new, &old);
            let is_directory = matches!(&renamed, Ok(Some(moved)) if moved.kind == FileKind::Directory);
            if renamed.is_ok() {
                mount.known_names.rename(&old, &new, swaps);
            }
            give(reply, renamed.map(drop));
            if is_wrong {
                mount.expire_name(new.0, new.1, is_directory).await;
            }
            if is_other_wrong {
                mount.expire_name(old.0, old.1, true).await;
            }
        });
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let ino = self.mount.id(ino);
        let newparent = self.mount.id(newparent);
        let timing = self.time(req, Op::Link);
        let (place, caller) = ((newparent, newname.as_bytes().to_vec()), (req.pid(), Instant::now()));
        self.spawn(timing, async move |mount| {
            let (here, new, age) = (mount.clone(), place.clone(), Age::Fresh(boot_time()));
            match CallingProcess(caller.0).finish(async move { here.link(ino, new).await }, drop).await {
                // The kernel would keep attributes from here although others have changed them since.
                Ok(attr) => mount.reply_entry(reply, place, &KernelAttr::exact(attr, 0).aged(age), caller),
                Err(e) => reply.error(e.into()),
            }
        });
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        let ino = self.mount.id(ino);
        let timing = self.time(req, Op::Open);
        // A handle that can only read has nothing to flush at its close, but the close also releases locks.
        let reads = flags.0 & libc::O_ACCMODE == libc::O_RDONLY && !self.mount.locks_everywhere;
        let close = if reads { FopenFlags::FOPEN_NOFLUSH } else { FopenFlags::empty() };
        let thread = req.pid();
        self.spawn(timing, async move |mount| {
            let (opens, unused, handle) = (mount.clone(), mount.clone(), mount.new_handle(flags.0));
            let opened = async move {
                opens.open(ino, handle, flags, thread).await?;
                opens.handles.mark_errors_known(ino, handle.0);
                Ok(())
            };
            match CallingProcess(thread).finish(opened, move |()| unused.close(ino, handle)).await {
                Ok(()) => reply.opened(handle, close | mount.page_flags(flags.0, false)),
                Err(e) => reply.error(e.into()),
            }
        });
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        _kill_suid_gid: bool,
        maker: fuser::Owner,
        reply: ReplyCreate,
    ) {
        let parent = self.mount.id(parent);
        let timing = self.time(req, Op::Create);
        let mode = self.mount.new_mode(parent, mode, umask);
        let (name, owner) = (name.as_bytes().to_vec(), owner(maker));
        let (thread, exclusive) = (req.pid(), flags & libc::O_EXCL != 0);
        let caller = (thread, Instant::now());
        self.spawn(timing, async move |mount| {
            let (here, unused, place) = (mount.clone(), mount.clone(), name.clone());
            let (handle, began) = (mount.new_handle(flags), boot_time());
            let opened = (handle, mount.page_flags(flags, true));
            let made = async move {
                match here.try_create_delayed((parent, &place), (mode, owner), handle).await {
                    // Another client has created it since the kernel looked.
                    Err(Errno::EEXIST) if !exclusive => Ok(None),
                    made => made,
                }
            };
            let close =
                move |made: Option<Attr>| made.into_iter().for_each(|attr| unused.close(attr.file, handle));
            match CallingProcess(thread).finish(made, close).await {
                Ok(Some(attr)) => {
                    return mount.reply_created(reply, (parent, name), (attr, began), opened, caller);
                }
                Ok(None) => {}
                Err(e) => return reply.error(e.into()),
            }
            let (here, place) = (mount.clone(), (parent, name.clone()));
            let made = async move { here.make_file((parent, &name), (mode, owner), exclusive, thread).await };
            match CallingProcess(thread).finish(made, drop).await {
                Ok(seen) => {
                    if mount.cache != Cache::Strict {
                        mount.deferred_attrs.on_created(seen.attr.clone(), place.clone(), thread);
                    }
                    mount.open_new(&seen, handle).await;
                    mount.reply_created(reply, place, (seen.attr, began), opened, caller);
                }
                Err(e) => reply.error(e.into()),
            }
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
        let ino = self.mount.id(ino);
        let timing = self.time(req, Op::Read);
        if let Err(e) = self.mount.locks.check(fh.0) {
            return reply.error(e.into());
        }
        // The kernel names a lock owner only if the data goes straight to a program.
        if lock_owner.is_none() {
            self.mount.kernel_inodes.view(ino, FileView::begin_fill);
        }
        let wanted = read_dispatch::ReadRequest { id: ino, offset, size, caller: CallingProcess(req.pid()) };
        self.reads.answer(wanted, TimedReply(reply, timing));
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
        let ino = self.mount.id(ino);
        let timing = self.time(req, Op::Write);
        if let Err(e) = self.mount.locks.check(fh.0) {
            return reply.error(e.into());
        }
        let (len, caller) = (data.len() as u32, CallingProcess(req.pid()));
        let is_write_back = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let data = &*if is_write_back { self.mount.written_back(ino, offset, data) } else { data.into() };
        if let Some(sender) = &self.mount.sender {
            // The masters choose the place of what is appended.
            let offset = if flags.0 & libc::O_APPEND == 0 { offset } else { u64::MAX };
            sender.contents.written(ino, offset, data);
        }
        // The kernel names a lock owner only if the data comes straight from a program. What it writes back from mappings
        // changes nothing that it knows.
        let path = if lock_owner.is_some() { WritePath::Direct } else { WritePath::Buffered };
        let writing = match is_write_back {
            true => None,
            false => self.mount.begin_write(ino, offset.saturating_add(len.into()), path),
        };
        let has_right = !write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        let can_overwrite = path == WritePath::Direct && flags.0 & libc::O_APPEND == 0;
        let must_wait = can_overwrite && self.mount.has_pages_from(ino, offset)
            || !has_right && self.mount.set_ids.mode_without_set_ids(ino).is_some();
        let gathered = if must_wait { Gathered::Not } else { self.mount.gather(ino, offset, data, flags) };
        match gathered {
            Gathered::Taken => match writing.and_then(Writing::written) {
                None => reply.written(len),
                Some(dropped) => self.spawn(timing, async move |_| {
                    dropped.await;
                    reply.written(len);
                }),
            },
            Gathered::Full => self.spawn(timing, async move |mount| {
                let sent = caller.finish(async move { mount.send_gathered(ino).await }, drop).await;
                give_written(reply, writing, sent.map(|()| len)).await;
            }),
            Gathered::Not => {
                let data = bytes::Bytes::copy_from_slice(data);
                self.spawn(timing, async move |mount| {
                    let written = async move {
                        mount.clear_set_ids(ino, has_right).await?;
                        let mut overwriting =
                            can_overwrite.then(|| mount.begin_overwrite(ino, offset, &data)).flatten();
                        if let Some(overwriting) = &mut overwriting {
                            overwriting.drop_pages().await;
                        }
                        let written = mount.write(ino, fh, offset, &data, flags).await;
                        if let Some(overwriting) = &mut overwriting {
                            overwriting.drop_pages().await;
                        }
                        written.inspect_err(|_| mount.forget_contents(ino))
                    };
                    give_written(reply, writing, caller.finish(written, drop).await.map(|()| len)).await;
                });
            }
        }
    }

    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        let ino = self.mount.id(ino);
        let timing = self.time(req, Op::Flush);
        // Checked before anything is sent: if locks were lost, this discards what was written under them.
        let checked = self.mount.locks.check(fh.0);
        let file = ino;
        let locked = self.mount.locks.has_locked(Lockable { file, flock: false }, owner.0);
        let known = self.mount.errors_before_close(file, fh);
        if !locked && checked.is_ok() {
            if let Some(sender) = self.mount.closes_later(file) {
                return self.spawn(timing, async move |_| {
                    sender.finish_file(file);
                    reply.ok();
                });
            }
            if self.mount.closes_clean(ino, known) {
                return reply.ok();
            }
        }
        let caller = CallingProcess(req.pid());
        self.spawn(timing, async move |mount| {
            let closed = async move {
                let flushed = checked.and(mount.flush(ino, known).await);
                // A close releases all `fcntl` locks of its process on the file, whichever handle they were
                // requested through.
                let unlocked = match locked {
                    true => mount.unlock(file, LockKind::Fcntl, owner.0, 0, u64::MAX).await,
                    false => Ok(()),
                };
                flushed.and(unlocked)
            };
            give(reply, caller.finish_close(closed).await);
        });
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
        let ino = self.mount.id(ino);
        let timing = self.time(req, Op::Release);
        let file = ino;
        if !self.mount.locks.knows(file, fh.0) && self.mount.has_unsent_name(file) {
            let sender = match self.mount.is_written_since_close(file) {
                true => self.mount.closes_later(file),
                false => None,
            };
            return self.spawn(timing, async move |mount| {
                match sender {
                    Some(sender) => sender.finish_file(file),
                    // Otherwise, its bytes are being sent, or this waits for them.
                    None if mount.is_written_since_close(file) => {
                        let _ = mount.flush(ino, KnownErrors::ALL).await;
                    }
                    None => {}
                }
                mount.close(file, fh);
                reply.ok();
            });
        }
        if self.mount.closes_clean(ino, KnownErrors::ALL) && !self.mount.locks.knows(file, fh.0) {
            self.mount.close(file, fh);
            return reply.ok();
        }
        // No program waits for this answer, so it must not contain the error that another one needs.
        self.spawn(timing, async move |mount| {
            // The program may have written through a mapping after its last close.
            let flushed = mount.flush(ino, KnownErrors::ALL).await;
            if let Ok(open) = mount.open_file(ino)
                && let Err(error) = open.end_emptying().await
            {
                tracing::warn!(%error, %file, "cannot tell the masters that a file was emptied");
            }
            mount.unlock_handle(file, fh.0).await;
            mount.close(file, fh);
            give(reply, flushed);
        });
    }

    fn getlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: i32,
        pid: u32,
        reply: ReplyLock,
    ) {
        let ino = self.mount.id(ino);
        let timing = self.time(req, Op::Getlk);
        let caller = CallingProcess(req.pid());
        let (file, kind) = (ino, LockKind::Fcntl);
        let range = LockRange { first: start, last: end, exclusive: typ == libc::F_WRLCK };
        let wanted = LockRequest { file, kind, range, owner: lock_owner.0, handle: fh.0, pid };
        let locked = self.mount.clone();
        let locked = async move { locked.locked(wanted, caller).await };
        self.spawn(timing, async move |_| match caller.finish(locked, drop).await {
            Ok(None) => reply.locked(start, end, libc::F_UNLCK, 0),
            Ok(Some((range, pid))) => {
                let kind = if range.exclusive { libc::F_WRLCK } else { libc::F_RDLCK };
                // The kernel accepts no greater offset.
                reply.locked(range.first, range.last.min(i64::MAX as u64), kind, pid);
            }
            Err(e) => reply.error(e.into()),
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
        typ: i32,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let ino = self.mount.id(ino);
        let timing = self.time(req, Op::Setlk);
        let caller = CallingProcess(req.pid());
        let (file, kind) = (ino, caller.kind_of_lock(start, end));
        if typ == libc::F_UNLCK {
            let owner = lock_owner.0;
            return self.empty(timing, req, reply, async move |mount| {
                mount.unlock(file, kind, owner, start, end).await
            });
        }
        let range = LockRange { first: start, last: end, exclusive: typ == libc::F_WRLCK };
        let wanted = LockRequest { file, kind, range, owner: lock_owner.0, handle: fh.0, pid };
        self.spawn(timing, async move |mount| {
            let here = mount.clone();
            let locked = async move { here.lock(wanted, sleep, caller).await };
            // A program that has ended must not hold the lock.
            let unlock = async move { mount.unlock(file, kind, wanted.owner, start, end).await };
            give(reply, caller.finish(locked, move |()| drop(tokio::spawn(unlock))).await);
        });
    }

    fn fsync(&self, req: &Request, ino: INodeNo, fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let ino = self.mount.id(ino);
        let timing = self.time(req, Op::Fsync);
        if let Err(e) = self.mount.locks.check(fh.0) {
            return reply.error(e.into());
        }
        self.empty(timing, req, reply, async move |mount| {
            let file = mount.sync(ino, fh).await?;
            file.end_emptying().await?;
            mount.flush_all().await
        });
    }

    fn opendir(&self, req: &Request, ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        let ino = self.mount.id(ino);
        let _timing = self.time(req, Op::Opendir);
        let handle = self.mount.new_handle(libc::O_RDONLY);
        self.mount.handles.open_directory(handle.0, ino);
        reply.opened(handle, FopenFlags::empty());
    }

    fn readdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let ino = self.mount.id(ino);
        let timing = self.time(req, Op::Readdir);
        let caller = CallingProcess(req.pid());
        self.spawn(timing, async move |mount| {
            let Some(listing) = mount.handles.directory(fh.0) else {
                return reply.error(Errno::EBADF.into());
            };
            for (next, ino, name) in mount.dots(ino, offset) {
                if reply.add(ino, next, fuser::FileType::Directory, name) {
                    return reply.ok();
                }
            }
            let names = async move { listing.names(&mount, offset.saturating_sub(2)).await };
            match caller.finish(names, drop).await {
                Err(e) => return reply.error(e.into()),
                Ok(rest) => {
                    for (next, found) in rest.iter() {
                        let attr = &found.known.attr;
                        let (ino, kind) = (INodeNo(attr.file.0), file_type(attr.kind));
                        if reply.add(ino, next + 2, kind, OsStr::from_bytes(&found.name)) {
                            break;
                        }
                    }
                }
            }
            reply.ok()
        });
    }

    fn readdirplus(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let ino = self.mount.id(ino);
        let timing = self.time(req, Op::Readdirplus);
        let caller = CallingProcess(req.pid());
        self.spawn(timing, async move |mount| {
            let Some(listing) = mount.handles.directory(fh.0) else {
                return reply.error(Errno::EBADF.into());
            };
            for (next, ino, name) in mount.dots(ino, offset) {
                if reply.add(ino, next, name, &Duration::ZERO, &dot_attr(ino), Generation(0)) {
                    return reply.ok();
                }
            }
            let listed = listing.clone();
            let here = mount.clone();
            let entries = async move { here.entries(&listed, offset.saturating_sub(2)).await };
            let entries = match caller.finish(entries, drop).await {
                Ok(entries) => entries,
                Err(e) => return reply.error(e.into()),
            };
            let (began, given, mut fitted, mut sent) = (Instant::now(), entries.len(), 0, vec![]);
            for Listed { next, name, stat, is_current } in entries {
                let (place, id) = ((ino, name), stat.attr.file);
                mount.kernel_inodes.tell(id);
                let (attr, ttls) = match is_current {
                    true => mount.answer(stat.is_exact.then_some(&place), &stat),
                    false => (rejected_attr(&stat.attr), Ttls::default()),
                };
                let time = ttls.name.min(ttls.attr);
                if reply.add(attr.ino, next + 2, OsStr::from_bytes(&place.1), &time, &attr, Generation(0)) {
                    mount.kernel_inodes.forget(id, 1);
                    break;
                }
                fitted += 1;
                if is_current {
                    mount.known_names.tell(&place, id, &attr);
                    sent.push((place, stat.attr));
                }
            }
            listing.fitted(fitted, fitted == given).await;
            reply.ok();
            sent.iter().for_each(|(place, attr)| mount.expire_late(began, Some(place), Some(attr)));
        });
    }

    fn releasedir(
        &self,
        _req: &Request,
        _ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.mount.handles.close_directory(fh.0);
        reply.ok();
    }

    fn fsyncdir(&self, req: &Request, _ino: INodeNo, _fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        if self.mount.sender.is_none() {
            // Metadata changes are durable at a majority of the masters before they are answered.
            return reply.ok();
        }
        let timing = self.time(req, Op::Fsync);
        self.empty(timing, req, reply, async move |mount| mount.flush_all().await);
    }

    fn statfs(&self, req: &Request, _ino: INodeNo, reply: ReplyStatfs) {
        let timing = self.time(req, Op::Statfs);
        let caller = CallingProcess(req.pid());
        self.spawn(timing, async move |mount| {
            let here = mount.clone();
            let space = timeout(ROOT_WAIT, caller.finish(async move { here.space().await }, drop)).await;
            let mut last = mount.last_space.lock().expect("never poisoned");
            if let Ok(Ok(space)) = space {
                *last = Some(space);
            }
            match last.ok_or(Errno::EIO) {
                Ok((capacity, free)) => {
                    const BLOCK: u32 = 4096;
                    let (blocks, free) = (capacity / u64::from(BLOCK), free / u64::from(BLOCK));
                    let names = common::limits::NAME_BYTES_MAX as u32;
                    reply.statfs(blocks, free, free, u32::MAX.into(), u32::MAX.into(), BLOCK, names, BLOCK);
                }
                Err(e) => reply.error(e.into()),
            }
        });
    }

    fn setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        _position: u32,
        reply: ReplyEmpty,
    ) {
        let ino = self.mount.id(ino);
        let timing = self.time(req, Op::Setxattr);
        let (name, value) = (name.as_bytes().to_vec(), value.to_vec());
        if !self.mount.has_xattr(&name) {
            return reply.error(Errno::EOPNOTSUPP.into());
        }
        let (thread, gid, has_right) = (req.pid(), req.gid(), keeps_set_ids(req));
        self.empty(timing, req, reply, async move |mount| {
            if name == ACL_XATTRS[0] && !has_right {
                mount.clear_foreign_set_gid(ino, thread, gid).await?;
            }
            if mount.set_mode_for_acl(ino, &name, &value, thread).await? {
                mount.repeated_getattr.forget(ino);
                return Ok(());
            }
            let there = match flags {
                libc::XATTR_CREATE => Some(false),
                libc::XATTR_REPLACE => Some(true),
                _ => None,
            };
            mount.set_xattr(ino, &name, Some(&value), there).await
        });
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let ino = self.mount.id(ino);
        let timing = self.time(req, Op::Getxattr);
        let name = name.as_bytes().to_vec();
        if name == IDENTITY_XATTR.as_bytes() {
            return give_xattr(reply, size, Ok(self.identity.encode()));
        }
        if name == SYNC_XATTR.as_bytes() {
            return self.spawn(timing, async move |mount| {
                reply.error(mount.flush_all().await.err().unwrap_or(Errno::ENODATA).into());
            });
        }
        if !self.mount.has_xattr(&name) {
            let is_known = name == CAPABILITY || name.starts_with(b"system.");
            return reply.error(if is_known { Errno::ENODATA } else { Errno::EOPNOTSUPP }.into());
        }
        if self.mount.acls.as_ref().is_some_and(|acls| acls.lacks(ino, &name)) {
            return reply.error(Errno::ENODATA.into());
        }
        let caller = CallingProcess(req.pid());
        self.spawn(timing, async move |mount| {
            let all = caller.finish(async move { mount.xattrs(ino).await }, drop).await;
            let found = all.and_then(|all| match all.into_iter().find(|(known, _)| *known == name) {
                Some((_, value)) => Ok(value),
                None => Err(Errno::ENODATA),
            });
            give_xattr(reply, size, found);
        });
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let ino = self.mount.id(ino);
        let timing = self.time(req, Op::Listxattr);
        let (caller, is_root) = (CallingProcess(req.pid()), user(req).is_none());
        self.spawn(timing, async move |mount| {
            let all = caller.finish(async move { mount.xattrs(ino).await }, drop).await;
            let seen = |name: &[u8]| is_root || !name.starts_with(b"trusted.");
            let names = all.map(|all| {
                all.into_iter()
                    .filter(|(name, _)| seen(name))
                    .flat_map(|(name, _)| [name, vec![0]].concat())
                    .collect()
            });
            give_xattr(reply, size, names);
        });
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let ino = self.mount.id(ino);
        let timing = self.time(req, Op::Removexattr);
        let name = name.as_bytes().to_vec();
        if !self.mount.has_xattr(&name) {
            return reply.error(Errno::EOPNOTSUPP.into());
        }
        self.empty(timing, req, reply, async move |mount| {
            match mount.set_xattr(ino, &name, None, Some(true)).await {
                // Each file has an access control list, if only in its permission bits.
                Err(Errno::ENODATA) if ACL_XATTRS.contains(&&name[..]) => Ok(()),
                removed => removed,
            }
        });
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let ino = self.mount.id(ino);
        let timing = self.time(req, Op::Fallocate);
        if let Err(e) = self.mount.locks.check(fh.0) {
            return reply.error(e.into());
        }
        let (has_right, caller, end) =
            (keeps_set_ids(req), CallingProcess(req.pid()), offset.saturating_add(length));
        self.spawn(timing, async move |mount| {
            // The kernel itself drops the pages of what is filled with zeros.
            let extends = mode & libc::FALLOC_FL_KEEP_SIZE == 0;
            let writing = extends.then(|| mount.begin_write(ino, end, WritePath::Direct)).flatten();
            let allocated = async move {
                mount.clear_set_ids(ino, has_right).await?;
                mount.allocate(ino, fh, offset, length, mode).await
            };
            let allocated = caller.finish(allocated, drop).await;
            if let Some(writing) = writing.filter(|_| allocated.is_ok()) {
                writing.finish().await;
            }
            give(reply, allocated);
        });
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
        reply: ReplyWrite,
    ) {
        let ino_in = self.mount.id(ino_in);
        let ino_out = self.mount.id(ino_out);
        let timing = self.time(req, Op::CopyFileRange);
        if let Err(e) = self.mount.locks.check(fh_in.0).and(self.mount.locks.check(fh_out.0)) {
            return reply.error(e.into());
        }
        let range = offset_in..offset_in.saturating_add(len.min(CLONE_BYTES_MAX));
        let (has_right, caller) = (keeps_set_ids(req), CallingProcess(req.pid()));
        self.spawn(timing, async move |mount| {
            let end = offset_out.saturating_add(range.end - range.start);
            let writing = mount.begin_write(ino_out, end, WritePath::Direct);
            let cloned = async move {
                mount.clear_set_ids(ino_out, has_right).await?;
                mount.clone_range(ino_in, range, ino_out, offset_out).await
            };
            // After `EOPNOTSUPP` the kernel copies the data itself, through its page cache.
            let len = caller
                .finish(cloned, drop)
                .await
                .and_then(|len| if len > 0 { Ok(len) } else { Err(Errno::EOPNOTSUPP) });
            let writing = writing.map(|writing| writing.ended_at(offset_out + len.unwrap_or(0)));
            give_written(reply, writing, len.map(|len| len as u32)).await;
        });
    }

    fn lseek(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: i64,
        whence: i32,
        reply: ReplyLseek,
    ) {
        let ino = self.mount.id(ino);
        let timing = self.time(req, Op::Lseek);
        let caller = CallingProcess(req.pid());
        self.spawn(timing, async move |mount| {
            let found = async move {
                let data = match whence {
                    libc::SEEK_DATA => true,
                    libc::SEEK_HOLE => false,
                    _ => return Err(Errno::EINVAL),
                };
                let from = u64::try_from(offset).map_err(|_| Errno::ENXIO)?;
                let found = mount.seek(ino, from, data).await?;
                found.and_then(|at| i64::try_from(at).ok()).ok_or(Errno::ENXIO)
            };
            match caller.finish(found, drop).await {
                Ok(at) => reply.offset(at),
                Err(e) => reply.error(e.into()),
            }
        });
    }
}
