//! Invalidates the kernel's cached names, attributes and pages, mostly because another client is about to
//! change them.

use crate::kernel::EntryName;
use crate::kernel::attr::duration;
use crate::kernel::connection::InitOffer;
use crate::kernel::isolation::NotifierPool;
use crate::view::KernelView;
use client::{Attr, KernelInvalidation, boot_time};
use common::limits::CACHE_MS;
use common::{FileId, Span, Time};
use fuser::{INodeNo, Notifier};
use futures::future::join_all;
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// A reply that took longer than this to reach the kernel is invalidated, since its TTL would expire too
/// late.
const LATE_REPLY_AFTER: Duration = Duration::from_millis(25);
/// Minimum time that an invalidation waits for a directory's lock. A preempted program can still use a name
/// after its TTL.
const DIRECTORY_LOCK_WAIT_MIN: Duration = Duration::from_millis(2);
/// Interval between attempts to invalidate an inode whose reply is still in flight.
const RETRY_DELAY: Duration = Duration::from_micros(200);

pub struct KernelNotifier {
    notifier: Notifier,
    pool: Arc<NotifierPool>,
    device: OwnedFd,
    can_expire_names: bool,
}

impl KernelNotifier {
    /// Invalidates an inode's attributes, but not its pages. Returns whether the kernel knows the inode,
    /// which `Notifier` does not report.
    fn invalidate_attr(&self, ino: INodeNo) -> bool {
        /// `FUSE_NOTIFY_INVAL_INODE`
        const INVAL_INODE: i32 = 2;
        const LENGTH: u32 = 40;
        let offset = -1_i64;
        let length = 0_i64;

        let mut message = Vec::with_capacity(LENGTH as usize);
        message.extend(LENGTH.to_ne_bytes());
        message.extend(INVAL_INODE.to_ne_bytes());
        message.extend(0_u64.to_ne_bytes());
        message.extend(ino.0.to_ne_bytes());
        message.extend(offset.to_ne_bytes());
        message.extend(length.to_ne_bytes());
        rustix::io::write(&self.device, &message) != Err(rustix::io::Errno::NOENT)
    }
}

impl KernelView {
    /// Enables notifications to the kernel. Call this once the file system is mounted.
    pub fn connect_notifier(
        &self,
        notifier: Notifier,
        device: impl AsFd,
        offer: InitOffer,
    ) -> io::Result<()> {
        let isolation = Arc::new(NotifierPool::new(device.as_fd()));
        let device = device.as_fd().try_clone_to_owned()?;
        let can_expire_names = offer.can_expire_names();
        if !can_expire_names {
            tracing::info!(
                "this kernel cannot expire names, so it caches none; with Linux 6.5, paths are faster"
            );
        }
        let _ = self.kernel.set(KernelNotifier { notifier, pool: isolation, device, can_expire_names });
        Ok(())
    }

    /// Whether the kernel may cache positive and negative lookups. That requires support for expiring names:
    /// invalidating a valid name instead would unmount what is mounted there, and show open files as deleted.
    /// Otherwise the mount answers each lookup from its own cache.
    pub(super) fn caches_names(&self) -> bool {
        self.kernel.get().is_some_and(|kernel| kernel.can_expire_names)
    }

    /// Stops the kernel's caching of names and attributes, and waits until all TTLs have expired. The next
    /// worker could not invalidate these entries.
    pub async fn pause_caching(&self) {
        self.is_caching_paused.store(true, Ordering::Release);
        self.client.cached_names().pause_cache(true);
        // Names in delegated directories do not depend on the lease.
        let delegated = boot_time() + Span::from_ms(CACHE_MS);
        let left = || duration(delegated.max(self.client.cached_names().cached_until()).since(boot_time()));
        while !left().is_zero() {
            tokio::time::sleep(left()).await;
        }
    }

    pub fn resume_caching(&self) {
        self.client.cached_names().pause_cache(false);
        self.is_caching_paused.store(false, Ordering::Release);
    }

    /// Forgets each of these deleted files that the kernel does not know. A crashed worker may have counted a
    /// reply without sending it, or lost a `forget` request.
    pub async fn forget_unknown_inodes(self: &Arc<Self>, files: Vec<FileId>) {
        let view = self.clone();
        let _ = client::task::spawn_blocking(move || {
            let Some(kernel) = view.kernel.get() else { return };
            let unknown = files.into_iter().filter(|file| !kernel.invalidate_attr(view.ino(*file)));
            unknown.for_each(|file| view.inodes.forget(file, u64::MAX));
        })
        .await;
    }

    /// Carries out an invalidation that the client has received.
    pub(super) async fn invalidate(self: Arc<Self>, drop: KernelInvalidation) {
        let KernelInvalidation { names, inodes, expired, expire_from, until, .. } = drop;
        let left = duration(until.since(boot_time())).max(DIRECTORY_LOCK_WAIT_MIN);

        let view = self.clone();
        // This can block: the kernel may first write back pages of an inode that it evicts, and this mount
        // must serve those writes.
        let attrs = client::task::spawn_blocking(move || {
            let Some(kernel) = view.kernel.get() else { return };
            for (inode, in_flight_until) in inodes {
                while !kernel.invalidate_attr(view.ino(inode))
                    && view.inodes.contains(inode)
                    && boot_time() < in_flight_until
                {
                    std::thread::sleep(RETRY_DELAY);
                }
            }
        });

        // Each invalidation waits for its directory's lock, at most until the name's TTL expires.
        let names = names.into_iter().map(|(directory, name)| self.invalidate_name(directory, name));
        let names = futures::future::join(join_all(names), self.expire_names(expired, expire_from));
        let (_, _) = tokio::join!(attrs, tokio::time::timeout(left, names));
    }

    /// Waits until `from`, then expires these names, so that the kernel looks them up again.
    async fn expire_names(self: &Arc<Self>, names: Vec<(FileId, Vec<u8>)>, from: Time) {
        if names.is_empty() || !self.caches_names() {
            return;
        }
        let view = self.clone();
        let expire = move |kernel: Notifier| {
            std::thread::sleep(duration(from.since(boot_time())));
            // An error for one name must not keep the others from expiring.
            let mut outcome = Ok(());
            for (directory, name) in &names {
                outcome = kernel.expire_entry(view.ino(*directory), OsStr::from_bytes(name)).and(outcome);
            }
            outcome
        };
        self.notify_kernel(expire).await;
    }

    /// Invalidates the kernel's attributes of an inode that is in use. Never blocks.
    pub fn invalidate_open_attr(&self, id: FileId) {
        if let Some(kernel) = self.kernel.get() {
            kernel.invalidate_attr(self.ino(id));
        }
    }

    /// Invalidates a name that no longer leads to the cached inode. The notification waits for the
    /// directory's lock, even if this future is cancelled.
    pub async fn invalidate_name(&self, directory: FileId, name: Vec<u8>) {
        let place = EntryName { directory, name };
        let directory = self.ino(directory);
        self.inodes.remove_name(&place);
        self.notify_kernel(move |kernel| kernel.inval_entry(directory, OsStr::from_bytes(&place.name))).await;
    }

    /// Makes the kernel revalidate a name that may still be valid. Unlike `invalidate_name`, this does not
    /// affect what is mounted there, nor programs whose working directory it is.
    pub(super) async fn expire_name(&self, directory: FileId, name: Vec<u8>) {
        let directory = self.ino(directory);
        self.notify_kernel(move |kernel| kernel.expire_entry(directory, OsStr::from_bytes(&name))).await;
    }

    /// Invalidates a reply that was sent late. The kernel counts a TTL from the reply's arrival, so a stall
    /// of this thread would extend it.
    pub fn invalidate_if_late(
        self: &Arc<Self>,
        began: Instant,
        place: Option<&EntryName>,
        attr: Option<&Attr>,
    ) {
        if began.elapsed() > LATE_REPLY_AFTER {
            let place = place.filter(|_| self.caches_names()).cloned();
            let view = self.clone();
            let inode = attr.map(|attr| attr.file);
            client::task::spawn(async move {
                if let Some(inode) = inode {
                    view.invalidate_pages(inode, -1, 0).await;
                }
                if let Some(EntryName { directory, name }) = place {
                    view.expire_name(directory, name).await;
                }
            });
        }
    }

    /// Invalidates an inode's attributes, and writes back and invalidates its pages in a range. A `len` of 0
    /// means up to the end, and a negative `offset` no pages.
    pub async fn invalidate_pages(&self, id: FileId, offset: i64, len: i64) {
        let ino = self.ino(id);
        self.notify_kernel(move |kernel| kernel.inval_inode(ino, offset, len)).await;
    }

    /// Has the changes of a file's mappings written back, also those from before this worker. FUSE can do that
    /// only by invalidating the pages.
    pub async fn write_back(&self, id: FileId) {
        self.kernel.wait().await;
        self.invalidate_pages(id, 0, 0).await;
    }

    /// Extends the kernel's length of a file by storing the last byte, then invalidates that byte's page.
    pub async fn store_last_byte(&self, id: FileId, offset: u64, byte: u8) {
        let ino = self.ino(id);
        let store = move |kernel: Notifier| {
            let stored = kernel.store(ino, offset, &[byte]);
            kernel.inval_inode(ino, offset as i64, 1).and(stored)
        };
        self.notify_kernel(store).await;
    }

    /// Sends a notification to the kernel. It can block until other threads of this mount have answered
    /// requests. An error only means that the kernel has forgotten the entry already.
    async fn notify_kernel(&self, what: impl Fn(Notifier) -> io::Result<()> + Send + 'static) {
        let Some(kernel) = self.kernel.get() else { return };
        let notifier = kernel.notifier.clone();
        let isolation = kernel.pool.clone();
        let notify = move || isolation.run(move || what(notifier.clone()));
        if let Ok(Err(error)) = client::task::spawn_blocking(notify).await {
            tracing::debug!(%error, "the kernel had dropped this entry already");
        }
    }
}
