//! A map from ids to inodes. Up to half of a hash table is empty, so the inodes are in an array without gaps,
//! and the hash table has only their positions.

use super::Inode;
use common::FileId;
use hashbrown::HashTable;
use std::hash::{BuildHasher, RandomState};

#[derive(Default)]
pub(super) struct InodeRows {
    rows: Vec<Inode>,
    /// The position of each row, under the hash of its id.
    positions: HashTable<u32>,
    hasher: RandomState,
}

impl InodeRows {
    fn position(&self, id: FileId) -> Option<usize> {
        let at = self.positions.find(self.hasher.hash_one(id), |at| self.rows[*at as usize].id == id)?;
        Some(*at as usize)
    }

    pub fn get(&self, id: FileId) -> Option<&Inode> {
        self.position(id).map(|at| &self.rows[at])
    }

    pub fn get_mut(&mut self, id: FileId) -> Option<&mut Inode> {
        self.position(id).map(|at| &mut self.rows[at])
    }

    pub fn get_or_insert_with(&mut self, id: FileId, new: impl FnOnce() -> Inode) -> &mut Inode {
        let InodeRows { rows, positions, hasher } = self;
        let id_at = |at: &u32| rows[*at as usize].id;
        let entry =
            positions.entry(hasher.hash_one(id), |at| id_at(at) == id, |at| hasher.hash_one(id_at(at)));
        let end =
            u32::try_from(rows.len()).expect("each inode has a slot of the journal, whose number is a `u32`");
        let at = *entry.or_insert(end).get();
        if at == end {
            rows.push(new());
        }
        &mut rows[at as usize]
    }

    pub fn remove(&mut self, id: FileId) {
        let InodeRows { rows, positions, hasher } = self;
        let Ok(entry) = positions.find_entry(hasher.hash_one(id), |at| rows[*at as usize].id == id) else {
            return;
        };
        let (gap, _) = entry.remove();
        rows.swap_remove(gap as usize);
        if let Some(moved) = rows.get(gap as usize) {
            let position = positions.find_mut(hasher.hash_one(moved.id), |at| *at as usize == rows.len());
            *position.expect("each row has a position") = gap;
        }
    }

    pub fn reserve(&mut self, count: usize) {
        self.rows.reserve(count);
        self.positions.reserve(count, |at| self.hasher.hash_one(self.rows[*at as usize].id));
    }

    pub fn iter(&self) -> impl Iterator<Item = &Inode> {
        self.rows.iter()
    }

    /// The spare capacity of the array does not count: it takes no memory until it is written.
    #[cfg(test)]
    pub fn resident_bytes(&self) -> usize {
        size_of_val(&self.rows[..]) + self.positions.allocation_size()
    }
}
