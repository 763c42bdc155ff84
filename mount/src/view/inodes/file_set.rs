//! An ordered set of file ids, as a sparse bitmap. Files that were created together have neighbouring ids,
//! so a member mostly takes far less than a byte.

use common::FileId;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

const WORD_BITS: u64 = u64::BITS as u64;

#[derive(Default)]
pub(super) struct FileSet {
    /// The words of the bitmap that are not zero, by their index.
    words: BTreeMap<u64, u64>,
}

impl FileSet {
    pub fn insert(&mut self, file: FileId) {
        *self.words.entry(file.0 / WORD_BITS).or_default() |= 1 << (file.0 % WORD_BITS);
    }

    /// Returns whether the file was in the set.
    pub fn remove(&mut self, file: FileId) -> bool {
        let Entry::Occupied(mut word) = self.words.entry(file.0 / WORD_BITS) else { return false };
        let before = *word.get();
        let bit = 1 << (file.0 % WORD_BITS);
        if before == bit {
            word.remove()
        } else {
            word.insert(before & !bit)
        };
        before & bit != 0
    }

    /// The files with ids above `after`, in ascending order.
    pub fn above(&self, after: FileId) -> impl Iterator<Item = FileId> {
        let files = self.words.range(after.0 / WORD_BITS..).flat_map(|(index, word)| {
            (0..WORD_BITS)
                .filter(move |bit| word >> bit & 1 != 0)
                .map(move |bit| FileId(index * WORD_BITS + bit))
        });
        files.skip_while(move |file| *file <= after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_come_in_order_and_leave_no_empty_words() {
        let mut set = FileSet::default();
        let files = [1, 63, 64, 65, 1 << 40, u64::MAX].map(FileId);
        files.iter().rev().for_each(|file| set.insert(*file));
        assert!(!set.remove(FileId(2)) && !set.remove(FileId(200)));
        assert_eq!(set.words.len(), 4);
        for (at, file) in files.iter().enumerate() {
            assert!(set.above(*file).eq(files[at + 1..].iter().copied()));
        }
        assert!(files.iter().all(|file| set.remove(*file)) && set.words.is_empty());
    }
}
