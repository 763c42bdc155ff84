//! Finds the journal's record of a name that the kernel knows. That record is the only copy of the name.

use crate::journal::{CompactRecords, RecordId, RecordKind, padded_words};
use crate::kernel::EntryName;
use common::FileId;
use hashbrown::HashTable;
use std::hash::{BuildHasher, Hasher, RandomState};

/// The record of a name has two words before its text: the directory and the inode.
const NAME_WORDS: usize = 2;

pub(super) fn new_record(records: &mut CompactRecords, place: &EntryName, id: FileId) -> RecordId {
    records.add(RecordKind::Name, &[place.directory.0, id.0], &place.name)
}

pub(super) fn directory_of(records: &CompactRecords, name: RecordId) -> FileId {
    FileId(records.word(name, 0))
}

pub(super) fn inode_of(records: &CompactRecords, name: RecordId) -> FileId {
    FileId(records.word(name, 1))
}

pub(super) fn place_of(records: &CompactRecords, name: RecordId) -> EntryName {
    EntryName { directory: directory_of(records, name), name: records.text(name, NAME_WORDS) }
}

fn hash(state: &RandomState, directory: FileId, text: impl Iterator<Item = u64>) -> u64 {
    let mut hasher = state.build_hasher();
    hasher.write_u64(directory.0);
    text.for_each(|word| hasher.write_u64(word));
    hasher.finish()
}

fn hash_record(state: &RandomState, records: &CompactRecords, name: RecordId) -> u64 {
    hash(state, directory_of(records, name), records.padded_text(name, NAME_WORDS))
}

/// The records of names, under the hash of their directory and text.
#[derive(Default)]
pub(super) struct NameIndex {
    names: HashTable<RecordId>,
    hasher: RandomState,
}

impl NameIndex {
    pub fn find(&self, records: &CompactRecords, place: &EntryName) -> Option<RecordId> {
        let EntryName { directory, name: text } = place;
        let matches = |name: &RecordId| {
            directory_of(records, *name) == *directory && records.has_text(*name, NAME_WORDS, text)
        };
        self.names.find(hash(&self.hasher, *directory, padded_words(text)), matches).copied()
    }

    /// Adds a name that the index does not have.
    pub fn insert(&mut self, records: &CompactRecords, name: RecordId) {
        let hash = |name: &RecordId| hash_record(&self.hasher, records, *name);
        self.names.insert_unique(hash(&name), name, hash);
    }

    /// Removes a name from the index and from the journal.
    pub fn remove(&mut self, records: &mut CompactRecords, name: RecordId) {
        let entry = self.names.find_entry(hash_record(&self.hasher, records, name), |other| *other == name);
        entry.expect("each name of an inode is in the index").remove();
        records.remove(name);
    }

    pub fn reserve(&mut self, records: &CompactRecords, count: usize) {
        self.names.reserve(count, |name| hash_record(&self.hasher, records, *name));
    }

    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.names.len()
    }

    #[cfg(test)]
    pub fn resident_bytes(&self) -> usize {
        self.names.allocation_size()
    }
}
