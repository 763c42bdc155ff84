//! A model of a machine's kernel: its dentry and attribute caches, and its directory locks.

use super::World;
use client_core::names::NameIn;
use common::wire::client_master::Attr;
use common::{FileId, Span, Time};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};

/// A name that the kernel knows.
#[derive(Clone, Copy, Debug)]
pub struct Dentry {
    pub inode: Option<FileId>,
    /// The kernel uses the entry without revalidation until this time.
    pub valid_until: Time,
    /// Distinguishes this entry from a later one with the same name.
    pub id: u64,
}

#[derive(Clone, Debug, Default)]
pub struct Inode {
    pub attr: Option<Attr>,
    pub valid_until: Time,
    /// Sequence number of the last invalidation. Replies to earlier requests are ignored.
    pub invalidated_at: u64,
}

/// The lock of a directory. It is granted in the order of requests.
#[derive(Debug, Default)]
struct DirectoryLock {
    queue: VecDeque<(u64, bool)>,
    readers: u32,
    is_exclusive: bool,
}

#[derive(Debug, Default)]
pub struct Kernel {
    pub names: RefCell<BTreeMap<NameIn, Dentry>>,
    pub inodes: RefCell<BTreeMap<FileId, Inode>>,
    locks: RefCell<BTreeMap<FileId, DirectoryLock>>,
}

impl Kernel {
    /// Waits for the lock of a directory, at most until `until`. Returns whether the lock was acquired.
    pub async fn lock(&self, world: &World, directory: FileId, is_exclusive: bool, until: Time) -> bool {
        let id = world.tasks.unique_id();
        self.locks.borrow_mut().entry(directory).or_default().queue.push_back((id, is_exclusive));
        loop {
            if self.try_lock(directory, id) {
                return true;
            }
            if until < Time::NEVER {
                world.last_blocked_at.set(world.tasks.now());
            }
            if world.tasks.now() >= until {
                let mut locks = self.locks.borrow_mut();
                locks.get_mut(&directory).expect("just added").queue.retain(|(other, _)| *other != id);
                return false;
            }
            world.tasks.sleep(Span(world.tasks.random(10_000..100_000))).await;
        }
    }

    fn try_lock(&self, directory: FileId, id: u64) -> bool {
        let mut locks = self.locks.borrow_mut();
        let lock = locks.get_mut(&directory).expect("it was requested");
        let Some((first, is_exclusive)) = lock.queue.front().copied() else { return false };
        let is_free = !lock.is_exclusive && (lock.readers == 0 || !is_exclusive);
        if first != id || !is_free {
            return false;
        }
        lock.queue.pop_front();
        if is_exclusive {
            lock.is_exclusive = true
        } else {
            lock.readers += 1
        }
        true
    }

    pub fn unlock(&self, directory: FileId) {
        let mut locks = self.locks.borrow_mut();
        let lock = locks.get_mut(&directory).expect("it is locked");
        if lock.is_exclusive { lock.is_exclusive = false } else { lock.readers -= 1 }
    }

    /// Caches attributes, unless they were invalidated after the sequence number `requested`.
    pub fn cache_attr(&self, attr: &Attr, until: Time, requested: u64) {
        let mut inodes = self.inodes.borrow_mut();
        let inode = inodes.entry(attr.file).or_default();
        if inode.invalidated_at <= requested {
            inode.attr = Some(attr.clone());
            inode.valid_until = until;
        }
    }

    /// Invalidates attributes. Returns whether the kernel knows the inode.
    pub fn invalidate_attr(&self, world: &World, inode: FileId) -> bool {
        let mut inodes = self.inodes.borrow_mut();
        let Some(known) = inodes.get_mut(&inode) else { return false };
        known.valid_until = Time(0);
        known.invalidated_at = world.tasks.unique_id();
        true
    }
}
