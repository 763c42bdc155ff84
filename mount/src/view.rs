//! `KernelView` tracks the contents of the kernel's caches, as far as this mount's replies determine them:
//! inodes, names, lengths and permissions. Every reply with attributes and every invalidation goes through
//! it. It never sends a request to a server. It may import `pending`, `handles`, `kernel` and `journal`.

mod create_retries;
pub(crate) mod file_views;
mod generations;
pub(crate) mod inodes;
mod invalidation;
mod rename_race;
mod repeated_getattr;
pub(crate) mod replies;

use crate::handles::{Handles, is_writer};
use crate::journal::{InheritedRecords, Journal};
use crate::pending::PendingChanges;
use crate::{CacheMode, Options};
use client::{Attr, Client};
use common::FileId;
use common::wire::client_master::ACL_XATTRS;
use create_retries::CreateRetries;
use fuser::{FileHandle, INodeNo, Mode};
use futures::future::{FutureExt, OptionFuture};
use generations::Generations;
use inodes::KernelInodes;
use invalidation::KernelNotifier;
use parking_lot::Mutex;
use rename_race::RecentNames;
use repeated_getattr::GetattrCache;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::sync::SetOnce;

pub struct KernelView {
    /// Used only for the client's name cache, which decides what the kernel may cache.
    client: Client,
    handles: Arc<Handles>,
    pending: Arc<PendingChanges>,
    cache: CacheMode,
    is_exported: bool,
    /// The mounted directory, which the kernel calls inode 1.
    root: FileId,
    root_attr: Mutex<Attr>,
    last_statfs: Mutex<Option<replies::StatfsSpace>>,
    inodes: KernelInodes,
    generations: Generations,
    /// Whether the masters support access control lists. Earlier builds do not.
    has_acls: bool,
    recent_names: RecentNames,
    create_retries: CreateRetries,
    getattr_cache: GetattrCache,
    /// Whether replies get a TTL of zero, because this worker is about to exit.
    is_caching_paused: AtomicBool,
    /// Set once the file system is mounted.
    kernel: SetOnce<KernelNotifier>,
}

impl KernelView {
    /// Also enables the client's name cache, with this view as its invalidation callback.
    pub fn new(
        client: &Client,
        journal: Arc<Journal>,
        handles: Arc<Handles>,
        pending: Arc<PendingChanges>,
        root_attr: Attr,
        options: &Options,
        has_acls: bool,
    ) -> Arc<KernelView> {
        let view = Arc::new(KernelView {
            client: client.clone(),
            handles,
            pending,
            cache: options.cache,
            is_exported: options.nfs,
            root: root_attr.file,
            root_attr: Mutex::new(root_attr),
            last_statfs: Mutex::default(),
            inodes: KernelInodes::new(journal),
            generations: Generations::new(options.nfs.then(|| client.cluster_id())),
            has_acls,
            recent_names: RecentNames::default(),
            create_retries: CreateRetries::default(),
            getattr_cache: GetattrCache::default(),
            is_caching_paused: AtomicBool::new(false),
            kernel: SetOnce::new(),
        });

        let weak = Arc::downgrade(&view);
        client.cached_names().cache_names(Box::new(move |what| {
            let dropped = OptionFuture::from(weak.upgrade().map(|view| view.invalidate(what)));
            Box::pin(dropped.map(drop))
        }));
        view
    }

    /// Restores the previous worker's record of the kernel's caches and open handles.
    pub fn resume(&self, inherited: &mut InheritedRecords, handles: &[(FileId, FileHandle)]) {
        self.inodes.resume(inherited, handles.iter().map(|(file, handle)| (*file, is_writer(*handle))));
        // The kernel knows the mounted directory without a lookup.
        self.inodes.count_lookup(self.root);
    }

    pub fn root(&self) -> FileId {
        self.root
    }

    pub fn file_id(&self, ino: INodeNo) -> FileId {
        if ino == INodeNo::ROOT { self.root } else { FileId(ino.0) }
    }

    fn ino(&self, id: FileId) -> INodeNo {
        if id == self.root { INodeNo::ROOT } else { INodeNo(id.0) }
    }

    pub fn inodes(&self) -> &KernelInodes {
        &self.inodes
    }

    pub fn recent_names(&self) -> &RecentNames {
        &self.recent_names
    }

    pub fn getattr_cache(&self) -> &GetattrCache {
        &self.getattr_cache
    }

    pub fn create_retries(&self) -> &CreateRetries {
        &self.create_retries
    }

    /// Whether the mount has `CacheMode::Strict`.
    pub fn is_strict(&self) -> bool {
        self.cache == CacheMode::Strict
    }

    pub fn has_acls(&self) -> bool {
        self.has_acls
    }

    /// The owner of an inode in the last reply to the kernel.
    pub fn kernel_owner(&self, id: FileId) -> Option<u32> {
        if id == self.root {
            return Some(self.root_attr.lock().uid);
        }
        self.inodes.with_view(id, |view| view.owner()).unwrap_or_else(|| Some(self.inodes.last_attr(id)?.uid))
    }

    /// The permission bits of a new inode. An inherited access control list replaces the umask.
    pub fn new_inode_mode(&self, parent: FileId, mode: Mode, umask: Mode) -> u32 {
        let inherits = self.has_acls && !self.inodes.lacks_acl(parent, ACL_XATTRS[1]);
        (if inherits { mode } else { mode - umask }).bits().into()
    }

    /// Discards the cached contents and attributes of a file, after any change other than a sequential write.
    pub fn forget_contents(&self, id: FileId) {
        self.getattr_cache.forget(id);
        self.pending.new_file_cache().iter().for_each(|contents| contents.forget(id));
    }
}
