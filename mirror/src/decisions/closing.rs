//! Decides which inodes a transfer makes private before anything arrives.
//!
//! An inode gets its attributes after its contents. Until then it would show new data under its old rights, or
//! old data in a new place. So a stream begins with a closing for each such inode, and the inode's own change
//! opens it again. A closing has the form of a `Step::Shrink` to a length that no file exceeds, which earlier
//! receivers ignore.

use crate::record::digest;
use common::FileId;
use common::wire::client_master::differences::{Change, Difference, InodeAttributes, Step};
use common::wire::client_master::{ACL_XATTRS, FileKind};
use std::collections::{BTreeMap, BTreeSet};

const CLOSES_PATH: u64 = u64::MAX;
/// Only the last change may have an empty path. So the closing of the top directory has any name.
const CLOSES_TOP: u64 = u64::MAX - 1;

fn closing_of(path: Vec<u8>) -> Change {
    let (path, length) = if path.is_empty() { (b"top".into(), CLOSES_TOP) } else { (path, CLOSES_PATH) };
    Change { path, step: Step::Shrink { length } }
}

/// The path that a change makes private, if it is a closing.
pub fn closed_path(change: &Change) -> Option<&[u8]> {
    match change.step {
        Step::Shrink { length: CLOSES_PATH } => Some(&change.path),
        Step::Shrink { length: CLOSES_TOP } => Some(&[]),
        _ => None,
    }
}

/// A digest of all that says who may use an inode.
fn rights_of(attributes: &InodeAttributes) -> u64 {
    let acl = attributes.xattrs.iter().find(|(name, _)| name == ACL_XATTRS[0]);
    digest(&(attributes.mode, attributes.uid, attributes.gid, acl))
}

/// What the goal has of the inodes that the base has, too.
#[derive(Default)]
pub struct Closings {
    rights: BTreeMap<FileId, u64>,
    moved: BTreeSet<FileId>,
}

impl Closings {
    /// Adds a difference from the base to the goal.
    pub fn add(&mut self, difference: &Difference) {
        match &difference.change.step {
            Step::Attach { .. } => _ = self.moved.insert(difference.file),
            Step::Inode(inode) if !inode.is_new => {
                self.rights.insert(difference.file, rights_of(&inode.attributes));
            }
            _ => {}
        }
    }

    /// The closing, if any, for a difference from the goal back to the base, which has the path and the rights
    /// of the base. Only inodes that the transfer will open again get one.
    pub fn of(&self, back: Difference) -> Option<Change> {
        let Step::Inode(old) = &back.change.step else { return None };
        let has_other_rights = *self.rights.get(&back.file)? != rights_of(&old.attributes);
        let has_old_contents = old.has_new_data || old.kind == FileKind::Directory;
        let must_close = has_other_rights || has_old_contents && self.moved.contains(&back.file);
        must_close.then(|| closing_of(back.change.path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::wire::client_master::differences::InodeChange;

    fn difference(path: &str, step: Step) -> Difference {
        Difference {
            change: Change { path: path.into(), step },
            file: FileId(7),
            is_open: false,
            destination: vec![],
        }
    }

    fn inode(path: &str, has_new_data: bool, attributes: InodeAttributes) -> Difference {
        let inode = InodeChange {
            kind: FileKind::File,
            is_new: false,
            has_new_attributes: true,
            has_new_data,
            length: 0,
            target: vec![],
            device: 0,
            attributes,
        };
        difference(path, Step::Inode(Box::new(inode)))
    }

    #[test]
    fn an_inode_is_closed_if_its_rights_change_or_its_old_contents_move() {
        let is_closed = |path: &str, is_moved: bool, has_new_data: bool, new: InodeAttributes| {
            let mut closings = Closings::default();
            if is_moved {
                closings.add(&difference("new", Step::Attach { slot: 1 }));
            }
            closings.add(&inode("new", has_new_data, new));
            let closing = closings.of(inode(path, has_new_data, InodeAttributes::default()));
            closing.inspect(|it| assert_eq!(closed_path(it), Some(path.as_bytes()))).is_some()
        };
        let same = InodeAttributes::default;
        let with = |name: &[u8]| InodeAttributes { xattrs: vec![(name.into(), vec![1])], ..same() };
        for path in ["", "top", "a/b"] {
            assert!(is_closed(path, false, false, InodeAttributes { mode: 0o600, ..same() }));
        }
        assert!(is_closed("a", false, false, InodeAttributes { uid: 1, ..same() }));
        assert!(is_closed("a", false, false, InodeAttributes { gid: 1, ..same() }));
        assert!(is_closed("a", false, false, with(ACL_XATTRS[0])));
        assert!(is_closed("a", true, true, same()));
        assert!(!is_closed("a", true, false, InodeAttributes { mtime_ns: 1, ..same() }));
        assert!(!is_closed("a", false, true, with(b"user.a")));
    }
}
