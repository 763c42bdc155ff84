//! What the kernel may keep of this mount's answers, and how it drops that when another client is about to change it.

use crate::Cache;
use crate::kernel::attr::file_attr;
use crate::state::{EntryName, Mount};
use client::file_view::Age;
use client::{Attr, DropInKernel, FileKind, KernelDrop};
use common::limits::CACHE_MS;
use common::{FileId, Span, Time};
use fuser::{
    FileAttr, FileHandle, FopenFlags, Generation, INodeNo, Notifier, ReplyAttr, ReplyCreate, ReplyEntry,
};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// What is in a snapshot never changes.
const SNAPSHOT: Duration = Duration::from_secs(1);
/// For how long the kernel may keep names in delegated directories. They are dropped before the directory is returned.
const DELEGATED: Span = Span::from_ms(CACHE_MS);
/// If an answer has taken longer than this to reach the kernel, it drops what the answer contains: it would keep that for
/// too long.
const LATE: Duration = Duration::from_millis(25);
/// Shortest wait for the lock of a directory. A program that waits for a processor can use a name after its time.
const LOCK_WAIT_MIN: Duration = Duration::from_millis(2);
/// How often to look whether the kernel knows an inode by now.
const LOOK_AGAIN: Duration = Duration::from_micros(200);

/// The way to the kernel.
pub struct Kernel {
    pub notifier: Notifier,
    device: OwnedFd,
}

/// Attributes for the kernel.
#[derive(Clone, Debug)]
pub struct KernelAttr {
    pub attr: Attr,
    /// The log time at which the masters have read them. With 0, the kernel keeps them only if their directory
    /// is delegated.
    pub read_ns: u64,
    /// Whether length and times are current. Otherwise the kernel has to ask again if it needs attributes.
    pub is_exact: bool,
    /// When the length of a file was measured.
    pub age: Age,
}

impl KernelAttr {
    pub fn exact(attr: Attr, read_ns: u64) -> KernelAttr {
        KernelAttr { attr, read_ns, is_exact: true, age: Age::Unknown }
    }

    pub fn inexact(attr: Attr) -> KernelAttr {
        KernelAttr { attr, read_ns: 0, is_exact: false, age: Age::Unknown }
    }

    pub fn aged(self, age: Age) -> KernelAttr {
        KernelAttr { age, ..self }
    }

    /// Decides what keeps an answer of the masters right. No cache has a delegated directory, so there it is the
    /// delegation, if it was held since before the question.
    pub fn read_under(self, was_delegated: bool) -> KernelAttr {
        match self.read_ns {
            _ if was_delegated => KernelAttr { read_ns: 0, ..self },
            0 if self.attr.file.snapshot_and_file().0 == 0 => KernelAttr { is_exact: false, ..self },
            _ => self,
        }
    }
}

/// For how long the kernel may keep a name, and the attributes of its inode.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ttls {
    pub name: Duration,
    pub attr: Duration,
}

impl Kernel {
    pub fn new(notifier: Notifier, device: impl AsFd) -> io::Result<Kernel> {
        Ok(Kernel { notifier, device: device.as_fd().try_clone_to_owned()? })
    }

    /// Has the kernel drop the attributes of an inode, but no pages. Returns whether it knows the inode: `Notifier` does not
    /// tell.
    fn drop_attr(&self, ino: INodeNo) -> bool {
        /// `FUSE_NOTIFY_INVAL_INODE`
        const DROP: i32 = 2;
        const LENGTH: u32 = 40;
        let (offset, length) = (-1_i64, 0_i64);
        let mut message = Vec::with_capacity(LENGTH as usize);
        message.extend(LENGTH.to_ne_bytes());
        message.extend(DROP.to_ne_bytes());
        message.extend(0_u64.to_ne_bytes());
        message.extend(ino.0.to_ne_bytes());
        message.extend(offset.to_ne_bytes());
        message.extend(length.to_ne_bytes());
        rustix::io::write(&self.device, &message) != Err(Errno::NOENT)
    }
}

/// Has the kernel of a mount drop names and attributes.
pub fn drops(mount: Weak<Mount>) -> DropInKernel {
    Box::new(move |what| {
        let mount = mount.upgrade();
        Box::pin(async move {
            if let Some(mount) = mount {
                mount.drop_in_kernel(what).await;
            }
        })
    })
}

fn duration(span: Span) -> Duration {
    Duration::from_nanos(span.0)
}

impl Mount {
    async fn drop_in_kernel(self: Arc<Self>, drop: KernelDrop) {
        let KernelDrop { names, inodes, expired, expire_from, until, .. } = drop;
        let left = duration(until.since(client::boot_time())).max(LOCK_WAIT_MIN);
        let mount = self.clone();
        // The kernel may have to write pages of an inode that it is about to forget, and this mount has to answer that.
        let attrs = tokio::task::spawn_blocking(move || {
            let Some(kernel) = mount.kernel.get() else { return };
            for (inode, on_its_way) in inodes {
                while !kernel.drop_attr(mount.ino(inode))
                    && (inode == mount.root || mount.kernel_inodes.contains(inode))
                    && client::boot_time() < on_its_way
                {
                    std::thread::sleep(LOOK_AGAIN);
                }
            }
        });
        // Each waits for the lock of its directory, but not longer than the kernel uses the name.
        let names = names.into_iter().map(|(directory, name)| self.drop_name(directory, name));
        let names = futures::future::join(
            futures::future::join_all(names),
            self.expire_all(expired, expire_from, until),
        );
        let (_, _) = tokio::join!(attrs, tokio::time::timeout(left, names));
    }

    /// Has the kernel ask again for names from this time on. A kernel that cannot do that uses them until `until`.
    async fn expire_all(self: &Arc<Self>, names: Vec<(FileId, Vec<u8>)>, from: Time, until: Time) {
        if names.is_empty() {
            return;
        }
        let mount = self.clone();
        let expired = tokio::task::spawn_blocking(move || {
            let Some(kernel) = mount.kernel.get() else { return true };
            std::thread::sleep(duration(from.since(client::boot_time())));
            names.iter().all(|(directory, name)| {
                let expired = kernel.notifier.expire_entry(mount.ino(*directory), OsStr::from_bytes(name));
                !expired.is_err_and(|error| error.raw_os_error() == Some(libc::ENOTSUP))
            })
        });
        if !expired.await.unwrap_or(false) {
            tokio::time::sleep(duration(until.since(client::boot_time()))).await;
        }
    }

    /// Has the kernel drop the attributes of a file that a program is using. That never waits.
    pub fn drop_attr_of_open(&self, id: FileId) {
        if let Some(kernel) = self.kernel.get() {
            kernel.drop_attr(self.ino(id));
        }
    }

    /// Has the kernel drop a name that leads elsewhere now. It waits for the lock of the directory, also if this is cancelled.
    pub async fn drop_name(&self, directory: FileId, name: Vec<u8>) {
        let (place, directory) = ((directory, name), self.ino(directory));
        self.known_names.remove(&place);
        self.notify_kernel(move |kernel| kernel.inval_entry(directory, OsStr::from_bytes(&place.1))).await;
    }

    /// Has the kernel ask again for a name that may still be right. Unlike `drop_name`, this does not affect what is mounted
    /// there, nor programs whose working directory it is.
    pub async fn expire_name(&self, directory: FileId, name: Vec<u8>, is_directory: bool) {
        let directory = self.ino(directory);
        self.notify_kernel(move |kernel| match kernel.expire_entry(directory, OsStr::from_bytes(&name)) {
            // Older kernels cannot do it.
            Err(error) if error.raw_os_error() == Some(libc::ENOTSUP) && !is_directory => {
                kernel.inval_entry(directory, OsStr::from_bytes(&name))
            }
            done => done,
        })
        .await;
    }

    /// The attributes for an answer that the kernel gets now, and for how long it may keep them and their name.
    pub fn answer(&self, place: Option<&EntryName>, stat: &KernelAttr) -> (FileAttr, Ttls) {
        if stat.attr.kind == FileKind::File {
            self.handles.early_reads.check(&stat.attr);
        }
        if stat.attr.kind != FileKind::Directory {
            self.set_ids.record_mode(stat.attr.file, stat.attr.mode);
        }
        if let Some(acls) = &self.acls {
            acls.record_sent(&stat.attr);
        }
        let stat = self.with_kernel_length(stat.clone());
        (FileAttr { ino: self.ino(stat.attr.file), ..file_attr(&stat.attr) }, self.ttls(place, &stat))
    }

    fn ttls(&self, place: Option<&EntryName>, stat: &KernelAttr) -> Ttls {
        let Attr { file, kind, .. } = stat.attr;
        if place.is_none() && !stat.is_exact {
            return Ttls::default();
        }
        let directory = place.map(|(directory, name)| (*directory, &name[..]));
        let mut ttls = match (file.snapshot_and_file().0, stat.read_ns) {
            (0, 0) => self.delegated_ttls(directory, file),
            (0, read_ns) => {
                let ttls = self.client.kernel_times(directory, Some(file), read_ns);
                Ttls { name: duration(ttls.name), attr: duration(ttls.attr) }
            }
            _ => {
                let in_snapshot =
                    |(at, _): (FileId, &[u8])| (1..FileId::SNAPSHOT_MAX).contains(&at.snapshot_and_file().0);
                let name = if directory.is_some_and(in_snapshot) { SNAPSHOT } else { Duration::ZERO };
                Ttls { name, attr: SNAPSHOT }
            }
        };
        if !stat.is_exact || (self.cache == Cache::Strict && kind == FileKind::File) {
            // Only its primary knows the length.
            ttls.attr = Duration::ZERO;
        }
        ttls
    }

    /// The same for what only this mount can change at present.
    fn delegated_ttls(&self, place: Option<(FileId, &[u8])>, inode: FileId) -> Ttls {
        let Some(sender) = &self.sender else { return Ttls::default() };
        let (now, mut core) = (sender.now(), sender.core());
        let until: Time = core.valid_until().min(now + DELEGATED);
        let left = duration(until.since(now));
        let mut ttls = Ttls::default();
        if let Some((directory, name)) = place.filter(|(directory, _)| core.holds(*directory, now)) {
            self.client.tell_kernel(directory, Some(name), inode, until);
            ttls.name = left;
        } else if place.is_some() {
            // The name of a delegated directory can be in one that is not, and so in the cache.
            ttls.name = duration(self.client.kernel_times(place, Some(inode), 0).name);
        }
        if let Some(home) = core.home(inode, now) {
            self.client.tell_kernel(home, None, inode, until);
            ttls.attr = left;
        }
        ttls
    }

    /// Answers the kernel with a name that a thread has looked up or made. `caller` is the thread, and when it asked.
    pub fn reply_entry(
        self: &Arc<Self>,
        reply: ReplyEntry,
        place: EntryName,
        stat: &KernelAttr,
        caller: (u32, Instant),
    ) {
        let began = Instant::now();
        self.kernel_inodes.tell(stat.attr.file);
        let (attr, ttls) = self.answer(Some(&place), stat);
        self.known_names.tell(&place, stat.attr.file, &attr);
        if ttls.attr.is_zero() && stat.read_ns > 0 {
            self.repeated_getattr.record(caller, stat.clone());
        }
        reply.entry_with_ttls(&ttls.attr, &ttls.name, &attr, Generation(0));
        self.expire_late(began, Some(&place), Some(&stat.attr));
    }

    /// Answers the kernel with a file that was just created and opened.
    pub fn reply_created(
        self: &Arc<Self>,
        reply: ReplyCreate,
        place: EntryName,
        (attr, asked): (Attr, Time),
        (handle, flags): (FileHandle, FopenFlags),
        caller: (u32, Instant),
    ) {
        let (began, stat) = (Instant::now(), self.made(place.clone(), attr).aged(Age::Fresh(asked)));
        self.kernel_inodes.tell(stat.attr.file);
        let (attr, ttls) = self.answer(Some(&place), &stat);
        self.known_names.tell(&place, stat.attr.file, &attr);
        let time = ttls.name.min(ttls.attr);
        if time.is_zero() {
            self.repeated_getattr.record(caller, stat.clone());
        }
        reply.created(&time, &attr, Generation(0), handle, flags);
        self.expire_late(began, Some(&place), Some(&stat.attr));
    }

    /// Answers the kernel with attributes.
    pub fn reply_attr(self: &Arc<Self>, reply: ReplyAttr, stat: &KernelAttr) {
        if stat.attr.file == self.root {
            self.root_attr.lock().expect("never poisoned").clone_from(&stat.attr);
        }
        let (began, (attr, ttls)) = (Instant::now(), self.answer(None, stat));
        self.known_names.tell_attr(stat.attr.file, &attr);
        reply.attr(&ttls.attr, &attr);
        self.expire_late(began, None, Some(&stat.attr));
    }

    /// Answers the kernel that a name does not exist.
    pub fn reply_absent(self: &Arc<Self>, reply: ReplyEntry, place: EntryName) {
        self.known_names.remove(&place);
        let directory = place.0;
        let began = Instant::now();
        let time = duration(self.client.kernel_times(Some((directory, &place.1)), None, 0).name);
        if time.is_zero() || !crate::kernel::drops_absent_names() {
            return reply.error(fuser::Errno::ENOENT);
        }
        let nothing = FileAttr { ino: INodeNo(0), ..crate::kernel::attr::dot_attr(INodeNo(0)) };
        reply.entry_with_ttls(&Duration::ZERO, &time, &nothing, Generation(0));
        self.expire_late(began, Some(&place), None);
    }

    /// The kernel counts its time from when it gets an answer. If this thread stood still meanwhile, that is too late.
    pub fn expire_late(self: &Arc<Self>, began: Instant, place: Option<&EntryName>, attr: Option<&Attr>) {
        if began.elapsed() > LATE {
            let (mount, place, inode) = (self.clone(), place.cloned(), attr.map(|attr| attr.file));
            let is_directory = attr.is_some_and(|attr| attr.kind == FileKind::Directory);
            tokio::spawn(async move {
                if let Some(inode) = inode {
                    mount.drop_pages(inode, -1, 0).await;
                }
                if let Some((directory, name)) = place {
                    mount.expire_name(directory, name, is_directory).await;
                }
            });
        }
    }
}
