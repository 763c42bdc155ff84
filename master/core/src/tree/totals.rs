//! The entries and bytes below each directory. They are updated with each change, so reading them takes no
//! time.

use super::Tree;
use crate::ROOT;
use crate::tree::inode::Body;
use bincode::{Decode, Encode};
use common::FileId;

/// The number of inodes, and the bytes of files. Holes count as bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Totals {
    pub entries: u64,
    /// The lengths of sparse files together can exceed 64 bits.
    pub bytes: u128,
}

impl Totals {
    pub const NOTHING: Totals = Totals { entries: 0, bytes: 0 };
    /// A new file that will get data, so at least one byte.
    pub const NEW_FILE: Totals = Totals { entries: 1, bytes: 1 };
    /// A new chunk that will get data, so at least one byte.
    pub const NEW_CHUNK: Totals = Totals { entries: 0, bytes: 1 };

    pub fn of_entries(entries: u64) -> Totals {
        Totals { entries, bytes: 0 }
    }

    pub fn of_bytes(bytes: u64) -> Totals {
        Totals { entries: 0, bytes: bytes.into() }
    }
}

impl std::ops::Add for Totals {
    type Output = Totals;

    fn add(self, other: Totals) -> Totals {
        Totals { entries: self.entries + other.entries, bytes: self.bytes + other.bytes }
    }
}

/// Saturates at zero.
impl std::ops::Sub for Totals {
    type Output = Totals;

    fn sub(self, other: Totals) -> Totals {
        Totals {
            entries: self.entries.saturating_sub(other.entries),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }
}

impl Tree {
    /// The totals of everything below a directory.
    pub fn totals_of(&self, directory: FileId) -> Totals {
        self.totals.get(&directory).copied().unwrap_or_default()
    }

    /// An inode's contribution to the totals of its directory: itself, and everything below it.
    pub fn subtree_totals(&self, id: FileId) -> Totals {
        match &self.inodes[&id].body {
            Body::File(file) => Totals { entries: 1, bytes: file.length().into() },
            Body::Directory { .. } => {
                let below = self.totals_of(id);
                Totals { entries: below.entries + 1, ..below }
            }
            Body::Symlink { .. } | Body::Special { .. } => Totals::of_entries(1),
        }
    }

    /// Notes for the ledger that the totals of a deleted tree have changed. `upwards` is an inode with its
    /// ancestors.
    pub(super) fn note_resized_orphan(&mut self, upwards: &[FileId]) {
        self.resized_orphans.extend(upwards.last().filter(|top| **top != ROOT));
    }

    /// Updates the totals of a directory, and of all directories above it.
    pub(super) fn update_totals(&mut self, directory: FileId, minus: Totals, plus: Totals) {
        if minus == plus {
            return;
        }
        let all: Vec<FileId> = self.upwards(directory).collect();
        self.note_resized_orphan(&all);
        for id in all {
            let before = self.totals_of(id);
            let now = Totals {
                entries: (before.entries + plus.entries)
                    .checked_sub(minus.entries)
                    .expect("entries are counted"),
                bytes: (before.bytes + plus.bytes).checked_sub(minus.bytes).expect("bytes are counted"),
            };
            if now == Totals::NOTHING {
                self.totals.remove(&id)
            } else {
                self.totals.insert(id, now)
            };
        }
    }
}
