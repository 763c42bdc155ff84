//! Which inodes have access control lists. The kernel asks for the list of an inode each time that it checks the
//! permissions of anybody but the owner, and hardly any inode has one. So the mount answers from the attributes that it
//! has sent before.

use client::{Attr, FileKind};
use common::FileId;
use common::wire::client_master::{ACL_XATTRS, DESCRIBED, OVERWRITING};
use std::collections::HashMap;
use std::sync::Mutex;

/// Inodes that the kernel has forgotten are removed when there are this many, and then each time that their number has
/// doubled.
const CLEANUP_FROM: usize = 4096;

/// The inodes with lists.
#[derive(Default)]
pub struct Acls(Mutex<State>);

#[derive(Default)]
struct State {
    /// Those that the kernel knows, and some that it has forgotten: a `FORGET` can arrive after a newer lookup.
    inodes: HashMap<FileId, Lists>,
    /// How many there were after the last cleanup.
    cleaned: usize,
}

#[derive(Default)]
struct Lists {
    /// A bit for each of `ACL_XATTRS`, as in `Attr::device`.
    bits: u32,
    is_forgotten: bool,
}

fn bit(name: &[u8]) -> u32 {
    ACL_XATTRS.iter().position(|known| *known == name).map_or(0, |at| 1 << at)
}

impl Acls {
    /// The kernel is told these attributes.
    pub fn record_sent(&self, attr: &Attr) {
        let mut state = self.0.lock().expect("never poisoned");
        let file = attr.file;
        match attr.device & !(OVERWRITING | DESCRIBED) {
            0 => drop(state.inodes.remove(&file)),
            bits if matches!(attr.kind, FileKind::File | FileKind::Directory) => {
                state.inodes.insert(file, Lists { bits, is_forgotten: false });
            }
            _ => {}
        }
    }

    /// An extended attribute was set. The kernel can ask for it before it gets new attributes.
    pub fn set(&self, file: FileId, name: &[u8]) {
        if bit(name) != 0 {
            self.0.lock().expect("never poisoned").inodes.entry(file).or_default().bits |= bit(name);
        }
    }

    /// The kernel has forgotten an inode, unless it has looked it up again meanwhile.
    pub fn forget(&self, file: FileId) {
        let mut state = self.0.lock().expect("never poisoned");
        if let Some(lists) = state.inodes.get_mut(&file) {
            lists.is_forgotten = true;
        }
        if state.inodes.len() >= CLEANUP_FROM.max(2 * state.cleaned) {
            state.inodes.retain(|_, lists| !lists.is_forgotten);
            state.cleaned = state.inodes.len();
        }
    }

    fn has(&self, file: FileId, bit: u32) -> bool {
        self.0.lock().expect("never poisoned").inodes.get(&file).is_some_and(|lists| lists.bits & bit != 0)
    }

    /// Whether this is the attribute of a list that an inode does not have.
    pub fn lacks(&self, file: FileId, name: &[u8]) -> bool {
        bit(name) != 0 && !self.has(file, bit(name))
    }

    /// Whether new inodes in a directory inherit a list.
    pub fn are_inherited(&self, directory: FileId) -> bool {
        self.has(directory, bit(ACL_XATTRS[1]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::attr::ATTR;

    #[test]
    fn only_inodes_with_lists_are_asked_for() {
        let (acls, file) = (Acls::default(), ATTR.file);
        let [access, default] = ACL_XATTRS;
        assert!(acls.lacks(file, access) && !acls.lacks(file, b"user.a"));
        acls.set(file, access);
        assert!(!acls.lacks(file, access) && acls.lacks(file, default) && !acls.are_inherited(file));
        acls.record_sent(&Attr { device: 2, ..ATTR });
        assert!(acls.lacks(file, access) && acls.are_inherited(file));
        acls.record_sent(&ATTR);
        assert!(!acls.are_inherited(file));
        acls.record_sent(&Attr { device: 2, kind: FileKind::BlockDevice, ..ATTR });
        assert!(acls.lacks(file, default), "that is the number of a device");
        acls.set(file, access);
        for n in 0..3 * CLEANUP_FROM as u64 {
            acls.set(FileId(100 + n), access);
            acls.forget(FileId(100 + n));
        }
        assert!(!acls.lacks(file, access) && acls.0.lock().unwrap().inodes.len() <= CLEANUP_FROM);
    }
}
