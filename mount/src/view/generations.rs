//! The generation numbers of inodes. A file handle of NFS consists of an inode number and its generation, and
//! the kernel refuses a handle in which they do not match.
//!
//! Inode numbers are small, and each cluster uses the same ones. So the generation is a hash with the cluster's
//! id as its key: it is equal on all mounts, a handle from another cluster is stale, and a client cannot count
//! its way to the files in a directory that it may not enter. Handles outlive upgrades, so the hash must stay.

use common::ClusterId;
use fuser::{Generation, INodeNo};
use siphasher::sip::SipHasher24;

pub struct Generations(Option<ClusterId>);

impl Generations {
    /// Without a key, all generations are 0. That is the default, because overlayfs has stored such handles of
    /// earlier versions, and refuses a lower directory whose handle has changed.
    pub fn new(key: Option<ClusterId>) -> Generations {
        Generations(key)
    }

    pub fn of(&self, ino: INodeNo) -> Generation {
        // The kernel keeps 32 bits, and requires 0 for the root.
        let hash =
            |cluster: ClusterId| SipHasher24::new_with_keys(cluster.0, 0).hash(&ino.0.to_le_bytes()) >> 32;
        Generation(self.0.filter(|_| ino != INodeNo::ROOT).map_or(0, hash))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generations_keep_their_values() {
        assert_eq!(Generations::new(None).of(INodeNo(7)).0, 0);
        let generations = Generations::new(Some(ClusterId(0xab)));
        assert_eq!([1, 7].map(|ino| generations.of(INodeNo(ino)).0), [0, 0x2ea7_796c]);
    }
}
