//! Proves in constant memory that a copy has had the changes of a stream, and no others.
//!
//! After a transfer, the masters of the copy must list the same changes as those of the source did. Only
//! changes of data may be missing, since a write may have left all bytes as they were.

use crate::record::digest;
use common::wire::client_master::differences::{Change, InodeChange, Step};

/// Changes are summed up by their paths in this many sums, so that a wrong sum points to few paths.
const SUMS: usize = 1 << 16;
/// The size of the Bloom filter of the old files with new data. After a million such files, one in 5,000 other
/// files passes for one of them.
const FILTER_BITS: u64 = 1 << 25;
const FILTER_PROBES: u64 = 4;

pub struct Tally {
    sums: Vec<u64>,
    written: Vec<u8>,
}

/// The traces that a change leaves in a tally.
struct Marks {
    /// What the change adds to its sum.
    amount: u64,
    filter_bits: Vec<usize>,
}

fn marks_of(change: &Change) -> Marks {
    match &change.step {
        // Whether a file seems to shrink depends on the lengths that were reported.
        Step::Shrink { .. } => Marks { amount: 0, filter_bits: vec![] },
        Step::Inode(inode) if inode.has_new_data && !inode.is_new => {
            let step = Step::Inode(Box::new(InodeChange { has_new_data: false, ..(**inode).clone() }));
            let hash = digest(&Change { path: change.path.clone(), step });
            let bits = (0..FILTER_PROBES)
                .map(|probe| (hash.wrapping_add(probe * (hash >> 32)) % FILTER_BITS) as usize);
            Marks { amount: if inode.has_new_attributes { hash } else { 0 }, filter_bits: bits.collect() }
        }
        _ => Marks { amount: digest(change), filter_bits: vec![] },
    }
}

fn sum_index(change: &Change) -> usize {
    digest(&change.path) as usize % SUMS
}

impl Tally {
    pub fn new() -> Tally {
        Tally { sums: vec![0; SUMS], written: vec![0; FILTER_BITS as usize / 8] }
    }

    /// Adds a change of the stream.
    pub fn expect(&mut self, change: &Change) {
        let Marks { amount, filter_bits } = marks_of(change);
        let sum = &mut self.sums[sum_index(change)];
        *sum = sum.wrapping_add(amount);
        filter_bits.into_iter().for_each(|bit| self.written[bit / 8] |= 1 << (bit % 8));
    }

    /// Takes off a change that the copy has had.
    pub fn find(&mut self, change: &Change) {
        let Marks { amount, filter_bits } = marks_of(change);
        let sum = &mut self.sums[sum_index(change)];
        let has_foreign_data =
            filter_bits.into_iter().any(|bit| self.written[bit / 8] & (1 << (bit % 8)) == 0);
        *sum = sum.wrapping_sub(amount).wrapping_add(has_foreign_data.into());
    }

    pub fn is_balanced(&self) -> bool {
        self.sums.iter().all(|sum| *sum == 0)
    }

    /// Whether a change of the copy may be the reason why the tally is not balanced.
    pub fn is_suspect(&self, change: &Change) -> bool {
        self.sums[sum_index(change)] != 0
    }
}
