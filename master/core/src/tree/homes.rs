//! Which of its directories a file with several names belongs to.
//!
//! The *owning directory* (`Inode::parent`) has the file in its totals. The *home* gives the file its policies
//! and its path. Both are the same, unless the owning directory lies in a deleted tree: one log entry cannot
//! find all files of a large tree.

use super::Tree;
use super::inode::NO_PARENT;
use common::{Feature, FileId, Rules};

/// A name that a rename has taken from its directory, and not yet put into the new one.
#[must_use]
pub(crate) struct MovingName {
    inode: FileId,
    from: FileId,
    /// The position of `from` among the directories of a file with several names.
    rank: Option<usize>,
    is_from_owner: bool,
}

impl Tree {
    /// The owning directory of an inode if that is live, or else the first live directory with a name for it.
    /// If all names are in deleted trees, it is the owning directory; without a name there is none.
    pub fn home(&self, id: FileId) -> Option<FileId> {
        let owner = Some(self.inodes.get(&id)?.parent).filter(|owner| *owner != NO_PARENT)?;
        if self.links_by_dir(id).len() < 2 || self.is_live(owner) {
            return Some(owner);
        }
        self.first_live_directory(id).or(Some(owner))
    }

    /// The directories of a file with several names, the earliest first, each with its number of names. The
    /// list is empty for other inodes.
    pub fn links_by_dir(&self, id: FileId) -> &[(FileId, u32)] {
        self.extras.get(&id).map_or(&[], |extra| &extra.links_by_dir)
    }

    /// The earliest live directory of a file with several names.
    pub fn first_live_directory(&self, id: FileId) -> Option<FileId> {
        self.links_by_dir(id).iter().map(|(at, _)| *at).find(|at| self.is_live(*at))
    }

    /// Makes the home of a file its owning directory, so that the file no longer counts as deleted.
    pub fn move_usage_home(&mut self, id: FileId) {
        if let Some(home) = self.home(id).filter(|home| *home != self.inodes[&id].parent) {
            self.move_usage_to(id, home);
        }
    }

    /// Begins a rename, which `put_name` ends.
    pub fn take_name(&mut self, from: FileId, name: &[u8], now: i64) -> MovingName {
        let inode = self.child(from, name).expect("the caller looked the name up");
        let rank = self.rank(inode, from);
        let is_from_owner = self.inodes[&inode].parent == from;
        self.unlink(from, name, now);
        MovingName { inode, from, rank, is_from_owner }
    }

    /// Ends a rename. If the old directory had no other name for the file, the new one takes its place: its
    /// rank, and its ownership.
    pub fn put_name(&mut self, rules: Rules, moving: MovingName, to: FileId, name: Vec<u8>, now: i64) {
        let MovingName { inode, from, rank, is_from_owner } = moving;
        self.link(to, name, inode, now);
        let Some(rank) = rank.filter(|_| rules.has(Feature::Homes)) else { return };
        let heir = if self.rank(inode, from).is_some() { from } else { to };
        if let Some(later) = self.rank(inode, heir).filter(|present| *present > rank) {
            self.change_extra(inode, |extra| extra.links_by_dir[rank..=later].rotate_right(1));
        }
        if is_from_owner {
            self.move_usage_to(inode, heir);
        }
    }

    /// Makes a directory the earliest of a file with several names.
    pub fn rank_first(&mut self, id: FileId, directory: FileId) {
        if let Some(rank) = self.rank(id, directory) {
            self.change_extra(id, |extra| extra.links_by_dir[..=rank].rotate_right(1));
        }
    }

    fn rank(&self, id: FileId, directory: FileId) -> Option<usize> {
        self.links_by_dir(id).iter().position(|(at, _)| *at == directory)
    }
}
