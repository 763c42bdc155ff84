//! Tracks the names and attributes that the kernel got in replies, and may still have in its cache.

use super::{KernelInvalidation, NameIn};
use common::{FileId, Span, Time};
use std::collections::{BTreeMap, BTreeSet};

/// Expired entries are pruned whenever the table has doubled in size, but not below this size.
const PRUNE_ENTRIES_MIN: usize = 1024;
/// A reply reaches the kernel within this time, unless the whole machine stalls.
const REPLY_DELIVERY_MAX: Span = Span::from_ms(50);

/// Extra time to remember a reply: the kernel starts its timeout only when the calling program runs again.
const SCHEDULING_DELAY_MAX: Span = Span::from_ms(2000);

#[derive(Clone, Copy, Debug)]
struct KernelReply {
    number: u64,
    sent_at: Time,
    expiry: Time,
}

/// An inode, and the directory with which it is cached. The inodes of one directory sort next to each other.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct InodeIn {
    directory: FileId,
    inode: FileId,
}

/// The latest reply about each name and inode that the kernel may still cache.
#[derive(Debug, Default)]
pub(super) struct KernelCacheEntries {
    names: BTreeMap<NameIn, KernelReply>,
    /// Attributes, and the directory with which they are cached.
    inodes: BTreeMap<FileId, (FileId, KernelReply)>,
    /// An index of `inodes`.
    by_directory: BTreeSet<InodeIn>,
    last_reply: u64,
    size_after_pruning: usize,
}

impl KernelCacheEntries {
    fn next_reply(&mut self, now: Time, until: Time) -> Option<KernelReply> {
        self.last_reply += 1;
        if self.names.len() + self.inodes.len() >= PRUNE_ENTRIES_MIN.max(2 * self.size_after_pruning) {
            self.names.retain(|_, reply| reply.expiry + SCHEDULING_DELAY_MAX > now);
            self.inodes.retain(|_, (_, reply)| reply.expiry + SCHEDULING_DELAY_MAX > now);
            let inodes = &self.inodes;
            self.by_directory.retain(|InodeIn { inode, .. }| inodes.contains_key(inode));
            self.size_after_pruning = self.names.len() + self.inodes.len();
        }
        (until > now).then_some(KernelReply { number: self.last_reply, sent_at: now, expiry: until })
    }

    pub fn add_name(&mut self, now: Time, place: NameIn, until: Time) {
        if let Some(reply) = self.next_reply(now, until) {
            self.names.insert(place, reply);
        }
    }

    /// Records that the kernel may cache the attributes of an inode up to `until`.
    pub fn add_attr(&mut self, now: Time, inode: FileId, home: FileId, until: Time) {
        if let Some(reply) = self.next_reply(now, until) {
            if let Some((before, _)) = self.inodes.insert(inode, (home, reply)) {
                self.by_directory.remove(&InodeIn { directory: before, inode });
            }
            self.by_directory.insert(InodeIn { directory: home, inode });
        }
    }

    /// Records that the kernel has evicted a name by itself.
    pub fn forget_name(&mut self, place: &NameIn) {
        self.names.remove(place);
    }

    /// Until when the kernel may use a name.
    pub fn name_expiry(&self, now: Time, place: &NameIn) -> Option<Time> {
        self.names.get(place).map(|reply| reply.expiry).filter(|until| *until > now)
    }

    /// Builds an invalidation for those of the names and inodes that the kernel still caches.
    pub fn invalidation(&self, now: Time, names: Vec<NameIn>, inodes: Vec<FileId>) -> KernelInvalidation {
        let mut stale = KernelInvalidation {
            number: 0,
            lease: None,
            names: vec![],
            expired: vec![],
            expire_from: now,
            inodes: vec![],
            until: now,
            last_reply: self.last_reply,
        };

        for place in names {
            if let Some(reply) = self.names.get(&place).filter(|reply| reply.expiry > now) {
                stale.until = stale.until.max(reply.expiry);
                stale.names.push(place);
            }
        }
        for inode in inodes {
            if let Some((_, reply)) = self.inodes.get(&inode).filter(|(_, reply)| reply.expiry > now) {
                stale.until = stale.until.max(reply.expiry);
                stale.inodes.push((inode, reply.sent_at + REPLY_DELIVERY_MAX));
            }
        }
        stale
    }

    /// Like `invalidation`, for a change by another client: also covers timed-out replies, which a slow
    /// program may have received only now. The kernel holds the directory's lock until the program has the
    /// reply, so the expiry of the name waits for that.
    pub fn remote_invalidation(
        &self,
        now: Time,
        names: Vec<NameIn>,
        inodes: Vec<FileId>,
    ) -> KernelInvalidation {
        let mut stale = self.invalidation(now, names.clone(), vec![]);
        stale.expired = names.into_iter().filter(|place| !stale.names.contains(place)).collect();
        inodes.into_iter().for_each(|inode| self.add_inode(&mut stale, inode));
        stale
    }

    fn add_inode(&self, stale: &mut KernelInvalidation, inode: FileId) {
        if let Some((_, reply)) = self.inodes.get(&inode) {
            stale.until = stale.until.max(reply.expiry);
            stale.inodes.push((inode, reply.sent_at + REPLY_DELIVERY_MAX));
        }
    }

    /// Adds to an invalidation all names in a directory, which only need revalidating, and all inodes that
    /// are cached with the directory.
    pub fn add_directory(&self, stale: &mut KernelInvalidation, directory: FileId) {
        for (place, reply) in self.names.range((directory, vec![])..(FileId(directory.0 + 1), vec![])) {
            stale.until = stale.until.max(reply.expiry);
            stale.expire_from = stale.expire_from.max(reply.sent_at + REPLY_DELIVERY_MAX);
            stale.expired.push(place.clone());
        }

        let first = InodeIn { directory, inode: FileId(0) };
        let last = InodeIn { directory, inode: FileId(u64::MAX) };
        for InodeIn { inode, .. } in self.by_directory.range(first..=last) {
            self.add_inode(stale, *inode);
        }
    }

    /// Forgets the entries that the kernel has invalidated, unless it has got a newer reply for them since.
    pub fn on_invalidated(&mut self, stale: &KernelInvalidation) {
        for place in stale.names.iter().chain(&stale.expired) {
            if self.names.get(place).is_some_and(|reply| reply.number <= stale.last_reply) {
                self.names.remove(place);
            }
        }
        for (inode, _) in &stale.inodes {
            let home = self.inodes.get(inode).filter(|(_, reply)| reply.number <= stale.last_reply);
            if let Some(home) = home.map(|(home, _)| *home) {
                self.inodes.remove(inode);
                self.by_directory.remove(&InodeIn { directory: home, inode: *inode });
            }
        }
    }
}
