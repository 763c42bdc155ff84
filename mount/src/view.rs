//! `KernelView` owns what the kernel has in its caches, as far as this mount's answers tell: inodes, names,
//! lengths and rights. Each answer with attributes and each invalidation goes through it. It never sends a
//! request to a server. It may import `pending`, `handles`, `kernel` and `journal`.

pub(crate) mod file_views;
mod inodes;
mod invalidation;
mod rename_race;
mod repeated_getattr;
pub(crate) mod replies;

use crate::Cache;
use crate::handles::{Handles, is_writer};
use crate::journal::{Inherited, Journal};
use crate::pending::Pending;
use client::{Attr, Client};
use common::FileId;
use common::wire::client_master::ACL_XATTRS;
use fuser::{FileHandle, INodeNo};
use futures::future::{FutureExt, OptionFuture};
use inodes::KernelInodes;
use invalidation::Kernel;
use rename_race::MovedNames;
use repeated_getattr::RepeatedGetattr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};

pub struct KernelView {
    /// Only for its cache of names, which decides what the kernel may cache.
    client: Client,
    handles: Arc<Handles>,
    pending: Arc<Pending>,
    cache: Cache,
    /// The mounted directory, which the kernel calls inode 1.
    root: FileId,
    /// Its last known attributes.
    root_attr: Mutex<Attr>,
    /// Its size and free space, as far as a program has asked for them.
    last_space: Mutex<Option<(u64, u64)>>,
    inodes: KernelInodes,
    /// Masters of an earlier build do not know access control lists.
    has_acls: bool,
    moved_names: MovedNames,
    repeated_getattr: RepeatedGetattr,
    /// Whether the kernel may cache no answer, since this worker is about to end.
    is_paused: AtomicBool,
    /// Set once the file system is mounted.
    kernel: OnceLock<Kernel>,
}

impl KernelView {
    /// From now on, the client caches names, and invalidates them here.
    pub fn new(
        client: &Client,
        journal: Arc<Journal>,
        handles: Arc<Handles>,
        pending: Arc<Pending>,
        root_attr: Attr,
        cache: Cache,
        has_acls: bool,
    ) -> Arc<KernelView> {
        let view = Arc::new(KernelView {
            client: client.clone(),
            handles,
            pending,
            cache,
            root: root_attr.file,
            root_attr: Mutex::new(root_attr),
            last_space: Mutex::default(),
            inodes: KernelInodes::new(journal),
            has_acls,
            moved_names: MovedNames::default(),
            repeated_getattr: RepeatedGetattr::default(),
            is_paused: AtomicBool::new(false),
            kernel: OnceLock::new(),
        });
        let weak = Arc::downgrade(&view);
        client.cache_names(Box::new(move |what| {
            let dropped = OptionFuture::from(weak.upgrade().map(|view| view.invalidate(what)));
            Box::pin(dropped.map(drop))
        }));
        view
    }

    /// Continues with what the last worker has told the kernel, and with its handles.
    pub fn resume(&self, inherited: &mut Inherited, handles: &[(FileId, FileHandle)]) {
        self.inodes.resume(inherited, handles.iter().map(|(file, handle)| (*file, is_writer(*handle))));
        // The kernel knows the mounted directory without a lookup.
        self.inodes.count_answer(self.root);
    }

    pub fn id(&self, ino: INodeNo) -> FileId {
        if ino == INodeNo::ROOT { self.root } else { FileId(ino.0) }
    }

    fn ino(&self, id: FileId) -> INodeNo {
        if id == self.root { INodeNo::ROOT } else { INodeNo(id.0) }
    }

    pub fn inodes(&self) -> &KernelInodes {
        &self.inodes
    }

    pub fn moved_names(&self) -> &MovedNames {
        &self.moved_names
    }

    pub fn repeated_getattr(&self) -> &RepeatedGetattr {
        &self.repeated_getattr
    }

    pub fn has_acls(&self) -> bool {
        self.has_acls
    }

    /// The permission bits of a new inode. If it inherits an access control list, that applies in place of the umask.
    pub fn new_mode(&self, parent: FileId, mode: u32, umask: u32) -> u32 {
        let inherits = self.has_acls && !self.inodes.lacks_acl(parent, ACL_XATTRS[1]);
        if inherits { mode & 0o7777 } else { mode & !umask & 0o7777 }
    }
}
