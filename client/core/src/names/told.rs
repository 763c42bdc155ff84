//! Tracks the names and attributes that the kernel got in replies, and may still have in its cache.

use super::{KernelDrop, NameIn};
use common::{FileId, Span, Time};
use std::collections::{BTreeMap, BTreeSet};

/// Expired entries are pruned when the number of entries has doubled since the last pruning, and is at least
/// this.
const TOLD_MIN: usize = 1024;
/// A reply reaches the kernel within this time, unless the whole machine stalls.
const ON_ITS_WAY: Span = Span::from_ms(50);

/// The kernel starts a reply's timeout only when the calling program runs again. So replies are remembered
/// this much longer.
const SLOW_PROGRAM: Span = Span::from_ms(2000);

/// The last answer to the kernel about a name or an inode.
#[derive(Clone, Copy, Debug)]
struct Answer {
    number: u64,
    at: Time,
    until: Time,
}

/// The latest reply about each name and inode that the kernel may still cache.
#[derive(Debug, Default)]
pub(super) struct Told {
    names: BTreeMap<NameIn, Answer>,
    /// Attributes, and the directory with which they are cached.
    inodes: BTreeMap<FileId, (FileId, Answer)>,
    /// An index of `inodes`, as pairs of directory and inode.
    homes: BTreeSet<(FileId, FileId)>,
    last: u64,
    left: usize,
}

impl Told {
    fn answer(&mut self, now: Time, until: Time) -> Option<Answer> {
        self.last += 1;
        if self.names.len() + self.inodes.len() >= TOLD_MIN.max(2 * self.left) {
            self.names.retain(|_, answer| answer.until + SLOW_PROGRAM > now);
            self.inodes.retain(|_, (_, answer)| answer.until + SLOW_PROGRAM > now);
            let inodes = &self.inodes;
            self.homes.retain(|(_, inode)| inodes.contains_key(inode));
            self.left = self.names.len() + self.inodes.len();
        }
        (until > now).then_some(Answer { number: self.last, at: now, until })
    }

    /// Records that the kernel may cache a name up to `until`.
    pub fn add_name(&mut self, now: Time, place: NameIn, until: Time) {
        if let Some(answer) = self.answer(now, until) {
            self.names.insert(place, answer);
        }
    }

    /// Records that the kernel may cache the attributes of an inode up to `until`.
    pub fn add_attr(&mut self, now: Time, inode: FileId, home: FileId, until: Time) {
        if let Some(answer) = self.answer(now, until) {
            if let Some((before, _)) = self.inodes.insert(inode, (home, answer)) {
                self.homes.remove(&(before, inode));
            }
            self.homes.insert((home, inode));
        }
    }

    /// Records that the kernel has evicted a name by itself.
    pub fn forget_name(&mut self, place: &NameIn) {
        self.names.remove(place);
    }

    /// Until when the kernel may use a name.
    pub fn until(&self, now: Time, place: &NameIn) -> Option<Time> {
        self.names.get(place).map(|answer| answer.until).filter(|until| *until > now)
    }

    /// Builds an invalidation for those of the names and inodes that the kernel still caches.
    pub fn drop(&self, now: Time, number: u64, names: Vec<NameIn>, inodes: Vec<FileId>) -> KernelDrop {
        let mut drop = KernelDrop {
            number,
            lease: None,
            names: vec![],
            expired: vec![],
            expire_from: now,
            inodes: vec![],
            until: now,
            last: self.last,
        };
        for place in names {
            if let Some(answer) = self.names.get(&place).filter(|answer| answer.until > now) {
                drop.until = drop.until.max(answer.until);
                drop.names.push(place);
            }
        }
        for inode in inodes {
            if let Some((_, answer)) = self.inodes.get(&inode).filter(|(_, answer)| answer.until > now) {
                drop.until = drop.until.max(answer.until);
                drop.inodes.push((inode, answer.at + ON_ITS_WAY));
            }
        }
        drop
    }

    /// Like `invalidation`, for a change by another client: also covers timed-out replies, which a slow
    /// program may have received only now. The kernel holds the directory's lock until the program has the
    /// reply, so the expiry of the name waits for that.
    pub fn drop_late(&self, now: Time, number: u64, names: Vec<NameIn>, inodes: Vec<FileId>) -> KernelDrop {
        let mut drop = self.drop(now, number, names.clone(), vec![]);
        drop.expired = names.into_iter().filter(|place| !drop.names.contains(place)).collect();
        inodes.into_iter().for_each(|inode| self.add_inode(&mut drop, inode));
        drop
    }

    fn add_inode(&self, drop: &mut KernelDrop, inode: FileId) {
        if let Some((_, answer)) = self.inodes.get(&inode) {
            drop.until = drop.until.max(answer.until);
            drop.inodes.push((inode, answer.at + ON_ITS_WAY));
        }
    }

    /// Adds to an invalidation all names in a directory, which only need revalidating, and all inodes that
    /// are cached with the directory.
    pub fn add_directory(&self, drop: &mut KernelDrop, directory: FileId) {
        for (place, answer) in self.names.range((directory, vec![])..(FileId(directory.0 + 1), vec![])) {
            drop.until = drop.until.max(answer.until);
            drop.expire_from = drop.expire_from.max(answer.at + ON_ITS_WAY);
            drop.expired.push(place.clone());
        }
        for (_, inode) in self.homes.range((directory, FileId(0))..=(directory, FileId(u64::MAX))) {
            self.add_inode(drop, *inode);
        }
    }

    /// Forgets the entries that the kernel has invalidated, unless it has got a newer reply for them since.
    pub fn dropped(&mut self, drop: &KernelDrop) {
        for place in drop.names.iter().chain(&drop.expired) {
            if self.names.get(place).is_some_and(|answer| answer.number <= drop.last) {
                self.names.remove(place);
            }
        }
        for (inode, _) in &drop.inodes {
            let home = self.inodes.get(inode).filter(|(_, answer)| answer.number <= drop.last);
            if let Some(home) = home.map(|(home, _)| *home) {
                self.inodes.remove(inode);
                self.homes.remove(&(home, *inode));
            }
        }
    }
}
