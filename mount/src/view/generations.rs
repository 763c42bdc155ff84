//! The generation numbers of inodes. A file handle of NFS consists of an inode number and its generation, and
//! the kernel refuses a handle in which they do not match.
//!
//! Inode numbers are small, and each cluster uses the same ones. So the generation is a hash with the cluster's
//! id as its key: it is equal on all mounts, a handle from another cluster is stale, and a client cannot count
//! its way to the files in a directory that it may not enter. Handles outlive upgrades, so the hash must stay.

use common::ClusterId;
use fuser::{Generation, INodeNo};
use siphasher::sip::SipHasher24;
use std::sync::OnceLock;

#[derive(Default)]
pub struct Generations(OnceLock<ClusterId>);

impl Generations {
    /// Until this is called, all generations are 0. They must stay so in a mount that an earlier build has
    /// begun, or the kernel would fail its open files.
    pub fn enable(&self, cluster: ClusterId) {
        self.0.get_or_init(|| cluster);
    }

    pub fn of(&self, ino: INodeNo) -> Generation {
        // The kernel keeps 32 bits, and requires 0 for the root.
        let hash =
            |cluster: &ClusterId| SipHasher24::new_with_keys(cluster.0, 0).hash(&ino.0.to_le_bytes()) >> 32;
        Generation(self.0.get().filter(|_| ino != INodeNo::ROOT).map_or(0, hash))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generations_keep_their_values() {
        let generations = Generations::default();
        assert_eq!(generations.of(INodeNo(7)).0, 0);
        generations.enable(ClusterId(0xab));
        assert_eq!([1, 7].map(|ino| generations.of(INodeNo(ino)).0), [0, 0x2ea7_796c]);
    }
}
