//! Replies to the kernel with names and attributes, chooses their TTLs, and records what was sent.

use crate::CacheMode;
use crate::kernel::attr::{KernelAttr, Ttls, dot_attr, duration, file_attr, rejected_attr};
use crate::kernel::{CallingProcess, EntryName, Errno, Outcome, invalidates_negative_entries};
use crate::view::KernelView;
use client::file_view::Age;
use client::{Attr, DirEntry, FileKind, boot_time};
use common::limits::NAME_BYTES_MAX;
use common::{FileId, Time};
use fuser::{
    FileAttr, FileHandle, FopenFlags, Generation, INodeNo, ReplyAttr, ReplyCreate, ReplyDirectoryPlus,
    ReplyEmpty, ReplyEntry, ReplyStatfs,
};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// TTL of names and attributes in snapshots, which never change.
const SNAPSHOT_TTL: Duration = Duration::from_secs(1);
/// The unit of `statfs`, in bytes.
const BLOCK_BYTES: u32 = 4096;

/// A thread's request to look up or create a name.
#[derive(Clone)]
pub struct EntryRequest {
    pub name: EntryName,
    pub thread: u32,
    pub requested_at: Instant,
}

impl EntryRequest {
    pub fn new(place: EntryName, caller: CallingProcess) -> EntryRequest {
        EntryRequest { name: place, thread: caller.0, requested_at: Instant::now() }
    }
}

/// A directory entry for a `readdirplus` reply.
pub struct ListedEntry {
    /// The directory position after this entry.
    pub next_position: u64,
    pub name: Vec<u8>,
    pub stat: KernelAttr,
    pub validity: NameValidity,
}

impl ListedEntry {
    /// An entry of which the kernel caches nothing.
    pub fn uncached(next_position: u64, entry: DirEntry) -> ListedEntry {
        let stat = KernelAttr::inexact(entry.known.attr);
        ListedEntry { next_position, name: entry.name, stat, validity: NameValidity::Unknown }
    }
}

/// What the mount knows of a listed name, and so what the kernel may keep.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum NameValidity {
    /// The name may lead elsewhere by now. The kernel keeps neither name nor attributes.
    Unknown,
    /// The name has just led to this inode. The kernel keeps it for as long as the attributes.
    Current,
    /// The name leads to this inode in a delegated directory. The kernel keeps it even without attributes.
    Delegated,
}

/// The figures of `statfs`, in bytes.
#[derive(Clone, Copy)]
pub struct StatfsSpace {
    pub total: u64,
    pub free: u64,
}

impl KernelView {
    /// Records and returns the attributes and TTLs for a reply that is about to be sent.
    fn prepare_attr(&self, place: Option<&EntryName>, stat: &KernelAttr) -> (FileAttr, Ttls) {
        if stat.attr.kind == FileKind::File {
            self.handles.early_reads().discard_if_stale(&stat.attr);
        }
        self.inodes.record_permissions(&stat.attr);
        let stat = self.with_kernel_length(stat.clone());
        (FileAttr { ino: self.ino(stat.attr.file), ..file_attr(&stat.attr) }, self.ttls(place, &stat))
    }

    /// Like `prepare_attr`, for a reply that can lead the kernel to an inode in its cache. The kernel would keep
    /// that inode's access control list under the new attributes. Without a TTL, it requests both again.
    fn prepare_inode(&self, place: Option<&EntryName>, stat: &KernelAttr) -> (FileAttr, Ttls) {
        let (attr, mut ttls) = self.prepare_attr(place, stat);
        if self.inodes.may_have_old_acl(stat.attr.file) {
            ttls.attr = Duration::ZERO;
        }
        (attr, ttls)
    }

    /// Like `prepare_inode`, but also counts the lookup and records the name.
    fn prepare_entry(&self, place: &EntryName, stat: &KernelAttr) -> (FileAttr, Ttls) {
        self.inodes.count_lookup(stat.attr.file);
        let (attr, ttls) = self.prepare_inode(Some(place), stat);
        self.inodes.record_name(place, stat.attr.file, &attr);
        (attr, ttls)
    }

    fn ttls(&self, place: Option<&EntryName>, stat: &KernelAttr) -> Ttls {
        let Attr { file, kind, .. } = stat.attr;
        if place.is_none() && !stat.is_exact || self.is_caching_paused.load(Ordering::Acquire) {
            return Ttls::default();
        }

        let cached = place.filter(|_| self.caches_names());
        let mut ttls = match (file.snapshot_and_file().0, stat.read_at_ns) {
            (0, 0) => self.pending.delegated_ttls(cached, file),
            (0, read_ns) => {
                let ttls = self.client.cached_names().kernel_times(
                    cached.map(EntryName::as_key),
                    Some(file),
                    read_ns,
                );
                Ttls { name: duration(ttls.name), attr: duration(ttls.attr) }
            }
            _ => {
                let in_snapshot =
                    |at: &EntryName| (1..FileId::SNAPSHOT_MAX).contains(&at.directory.snapshot_and_file().0);
                let name = if cached.is_some_and(in_snapshot) { SNAPSHOT_TTL } else { Duration::ZERO };
                Ttls { name, attr: SNAPSHOT_TTL }
            }
        };

        if !stat.is_exact || (self.cache == CacheMode::Strict && kind == FileKind::File) {
            // Only the primary of the last chunk knows the file's length.
            ttls.attr = Duration::ZERO;
        }
        if self.is_exported && !stat.has_current_pages && self.handles.has_handles(file) {
            // An NFS server would get these attributes from the kernel, and its clients would keep old pages
            // under them.
            ttls.attr = Duration::ZERO;
        }
        if self.handles.has_lost_handle(file) {
            // Force a `getattr` before each read from the page cache, so that a failed handle gets its error.
            ttls.attr = Duration::ZERO;
        }
        ttls
    }

    /// The attributes for the reply about an inode that this mount has just created.
    fn new_inode_attr(&self, place: &EntryName, attr: Attr) -> KernelAttr {
        self.recent_names.record(&attr, place.clone(), None);
        let (attr, read_ns) = self.client.cached_names().known_attr(attr.file).unwrap_or((attr, 0));
        KernelAttr::exact(attr, read_ns)
    }

    pub fn reply_entry(self: &Arc<Self>, reply: ReplyEntry, request: &EntryRequest, stat: &KernelAttr) {
        let began = Instant::now();
        let (attr, ttls) = self.prepare_entry(&request.name, stat);
        if ttls.attr.is_zero() && stat.read_at_ns > 0 {
            self.getattr_cache.record(request.thread, request.requested_at, stat.clone());
        }
        reply.entry_with_ttls(&ttls.attr, &ttls.name, &attr, self.generations.of(attr.ino));
        self.invalidate_if_late(began, Some(&request.name), Some(&stat.attr));
    }

    /// Replies to a lookup of `.` or `..`, which gives the kernel an inode, but no name.
    pub fn reply_unnamed(self: &Arc<Self>, reply: ReplyEntry, stat: &KernelAttr) {
        self.inodes.count_lookup(stat.attr.file);
        let began = Instant::now();
        let (attr, ttls) = self.prepare_inode(None, stat);
        reply.entry_with_ttls(&ttls.attr, &Duration::ZERO, &attr, self.generations.of(attr.ino));
        self.invalidate_if_late(began, None, Some(&stat.attr));
    }

    pub fn reply_new_inode(self: &Arc<Self>, reply: ReplyEntry, request: &EntryRequest, attr: Attr) {
        self.reply_entry(reply, request, &self.new_inode_attr(&request.name, attr));
    }

    /// Replies to `create` with the new file and its handle. The call started at `requested_at`.
    pub fn reply_created(
        self: &Arc<Self>,
        reply: ReplyCreate,
        request: &EntryRequest,
        attr: Attr,
        requested_at: Time,
        handle: FileHandle,
        flags: FopenFlags,
    ) {
        let began = Instant::now();
        let stat = self.new_inode_attr(&request.name, attr).with_age(Age::Fresh(requested_at));
        let (attr, ttls) = self.prepare_entry(&request.name, &stat);
        let time = ttls.name.min(ttls.attr);
        if time.is_zero() {
            self.getattr_cache.record(request.thread, request.requested_at, stat.clone());
        }
        reply.created(&time, &attr, self.generations.of(attr.ino), handle, flags);
        self.invalidate_if_late(began, Some(&request.name), Some(&stat.attr));
    }

    pub fn reply_attr(self: &Arc<Self>, reply: ReplyAttr, stat: &KernelAttr) {
        if stat.attr.file == self.root {
            self.root_attr.lock().clone_from(&stat.attr);
        }
        let began = Instant::now();
        let (attr, ttls) = self.prepare_attr(None, stat);
        self.inodes.record_attr(stat.attr.file, &attr);
        reply.attr(&ttls.attr, &attr);
        self.invalidate_if_late(began, None, Some(&stat.attr));
    }

    /// Replies to `getattr` of the mounted directory with its last known attributes.
    pub fn reply_last_root_attr(&self, reply: ReplyAttr) {
        let last = self.root_attr.lock().clone();
        self.reply_uncached(reply, last);
    }

    pub fn reply_getattr(self: &Arc<Self>, reply: ReplyAttr, id: FileId, found: Outcome<KernelAttr>) {
        match found {
            Ok(stat) => self.reply_attr(reply, &stat),
            // The masters keep an unlinked inode only if it is a regular file. For other kinds, report the
            // last known attributes.
            Err(Errno::ESTALE)
                if let Some(last) = self.inodes.last_attr(id).filter(|_| id.snapshot_and_file().0 == 0) =>
            {
                reply.attr(&Duration::ZERO, &FileAttr { nlink: 0, ..last });
            }
            Err(e) => reply.error(e.into()),
        }
    }

    /// Replies to a `setattr` that started at `began`, and may have truncated the file to `size`.
    pub fn reply_setattr(
        &self,
        reply: ReplyAttr,
        id: FileId,
        size: Option<u64>,
        began: Time,
        changed: Outcome<Attr>,
    ) {
        self.getattr_cache.forget(id);
        if let Some(size) = size.filter(|_| changed.is_ok()) {
            self.inodes.with_view(id, |view| view.truncated(boot_time(), began, size));
        }
        match changed {
            // Older kernels would cache these attributes even if another client has changed them since.
            Ok(attr) => self.reply_uncached(reply, attr),
            Err(e) => reply.error(e.into()),
        }
    }

    fn reply_uncached(&self, reply: ReplyAttr, attr: Attr) {
        let id = attr.file;
        if id == self.root {
            self.root_attr.lock().clone_from(&attr);
        }
        let (attr, _) = self.prepare_attr(None, &KernelAttr::inexact(attr));
        self.inodes.record_attr(id, &attr);
        reply.attr(&Duration::ZERO, &attr);
    }

    pub fn reply_lookup(
        self: &Arc<Self>,
        reply: ReplyEntry,
        request: &EntryRequest,
        found: Outcome<KernelAttr>,
    ) {
        match found {
            Ok(stat) => self.reply_entry(reply, request, &stat),
            Err(Errno::ENOENT) => self.reply_absent(reply, &request.name),
            Err(e) => reply.error(e.into()),
        }
    }

    fn reply_absent(self: &Arc<Self>, reply: ReplyEntry, place: &EntryName) {
        self.inodes.remove_name(place);
        let began = Instant::now();
        let cached = (self.caches_names() && invalidates_negative_entries()).then_some(place.as_key());
        let time = duration(self.client.cached_names().kernel_times(cached, None, 0).name);
        if time.is_zero() {
            return reply.error(fuser::Errno::ENOENT);
        }
        reply.entry_with_ttls(&Duration::ZERO, &time, &dot_attr(INodeNo(0)), Generation(0));
        self.invalidate_if_late(began, Some(place), None);
    }

    /// Records that a program has removed a name, which also evicts it from the kernel's cache.
    pub fn on_name_removed(&self, place: &EntryName) {
        self.inodes.remove_name(place);
        self.client.cached_names().on_removed(&place.to_key());
    }

    /// Replies to a successful rename or exchange, which the kernel then applies to its own cache.
    pub async fn reply_renamed(&self, reply: ReplyEmpty, old: EntryName, new: EntryName, exchanges: bool) {
        // Expire a moved name if the masters would send no invalidation for it.
        let must_expire = |from: &EntryName, to: &EntryName| {
            self.client.cached_names().on_moved(&from.to_key(), &to.to_key())
                && !self.pending.holds_delegation(to.directory)
        };
        let expires_new = must_expire(&old, &new);
        let expires_old = exchanges && must_expire(&new, &old);
        self.inodes.rename(&old, &new, exchanges);
        reply.ok();
        if expires_new {
            self.expire_name(new.directory, new.name).await;
        }
        if expires_old {
            self.expire_name(old.directory, old.name).await;
        }
    }

    /// `.` and `..` of a directory from an offset on, each with the offset after it and its inode.
    pub fn dot_entries(
        &self,
        id: FileId,
        offset: u64,
    ) -> impl Iterator<Item = (u64, INodeNo, &'static str)> + use<> {
        // The mounted directory is its own parent, as on other file systems.
        let parent = self.inodes.names_of(id).pop().map_or(id, |place| place.directory);
        [(1, self.ino(id), "."), (2, self.ino(parent), "..")].into_iter().skip(offset as usize)
    }

    /// Adds as many entries as fit to a `readdirplus` reply. Returns their number, and the entries that the
    /// kernel will cache: pass these to `invalidate_if_late` after the reply.
    pub fn add_entries(
        &self,
        reply: &mut ReplyDirectoryPlus,
        directory: FileId,
        entries: Vec<ListedEntry>,
    ) -> (usize, Vec<(EntryName, Attr)>) {
        let mut fitted = 0;
        let mut sent = vec![];
        for ListedEntry { next_position: next, name, stat, validity } in entries {
            let place = EntryName { directory, name };
            let id = stat.attr.file;
            self.inodes.count_lookup(id);
            let (attr, ttls) = match validity {
                NameValidity::Unknown => (rejected_attr(&stat.attr), Ttls::default()),
                NameValidity::Current => {
                    let (attr, ttls) = self.prepare_inode(stat.is_exact.then_some(&place), &stat);
                    let time = ttls.name.min(ttls.attr);
                    (attr, Ttls { name: time, attr: time })
                }
                NameValidity::Delegated => self.prepare_inode(Some(&place), &stat),
            };

            let name = OsStr::from_bytes(&place.name);
            let generation = self.generations.of(attr.ino);
            if reply.add_with_ttls(next + 2, name, &ttls.attr, &ttls.name, &attr, generation) {
                self.inodes.forget(id, 1);
                break;
            }

            fitted += 1;
            if validity != NameValidity::Unknown {
                self.inodes.record_name(&place, id, &attr);
                sent.push((place, stat.attr));
            }
        }
        (fitted, sent)
    }

    /// Replies to `statfs`. Without `space`, uses the last known figures of the mounted directory.
    pub fn reply_statfs(&self, reply: ReplyStatfs, id: FileId, space: Option<StatfsSpace>) {
        let mut last = self.last_statfs.lock();
        *last = if id == self.root { space.or(*last) } else { last.or(space) };
        let Some(StatfsSpace { total, free }) = space.or(*last) else {
            return reply.error(fuser::Errno::EIO);
        };
        let blocks = total / u64::from(BLOCK_BYTES);
        let free = free / u64::from(BLOCK_BYTES);
        let inodes = u32::MAX.into();
        reply.statfs(blocks, free, free, inodes, inodes, BLOCK_BYTES, NAME_BYTES_MAX as u32, BLOCK_BYTES);
    }
}
