//! Computes the stamp and the replicas that a file gets when it adopts the policy of its directory.

use super::Contents;
use crate::Storage;
use common::limits::MIN_REPLICAS;
use common::wire::client_master::Policy;
use common::wire::space::ADOPTED_CHUNKS_MAX;
use common::{ChunkHandle, Feature, FileId};

/// A file with several names adopts the highest replication of its home, and of at most this many of its
/// directories.
const LINK_PARENTS_MAX: usize = 64;

/// What a file gets when it adopts the policy that is asked of it.
pub(crate) struct Adoption {
    pub stamp: Policy,
    /// Each chunk wants at least this many replicas.
    replicas: u8,
    /// A chunk keeps up to this many of the replicas that it has. That is never one alone, since the survivor
    /// is unverified, and may be damaged.
    kept_max: u8,
}

impl Adoption {
    /// `None` unless the inode is a file with a live name.
    pub fn of(contents: Contents, file: FileId) -> Option<Adoption> {
        let tree = contents.namespace.tree();
        tree.file(file)?;
        let Policy { replication, label, .. } = contents.namespace.asked_of(tree, file)?.policy();
        let directories = tree.links_by_dir(file);
        let others = directories
            .iter()
            .take(LINK_PARENTS_MAX)
            .filter_map(|(at, _)| contents.namespace.asked_of(tree, *at));
        let asked = others.map(|asked| asked.policy().replication).fold(replication, Ord::max);

        // A file with several names loses no replicas: the administrator may not know its other names.
        let floor = contents.namespace.replication_floor(file);
        let may_withdraw =
            contents.step.has(Feature::WithdrawnWishes) && directories.len() <= LINK_PARENTS_MAX;
        let chunks = contents.namespace.handles_of(file).take(ADOPTED_CHUNKS_MAX as usize);
        let had = chunks.map(|handle| contents.storage.attained_replicas(handle)).max();
        let kept = if may_withdraw && had.is_some() { floor.min(had) } else { floor };

        let stamp =
            Policy { replication: asked.max(kept), label, ..contents.namespace.stamp_of(tree, file).clone() };
        let replicas = if may_withdraw { asked } else { stamp.replication };
        Some(Adoption {
            stamp,
            replicas: replicas.expect("an effective policy is complete"),
            kept_max: floor.unwrap_or(0).max(MIN_REPLICAS as u8),
        })
    }

    /// The number of replicas that a chunk of the file wants afterwards.
    pub fn replicas_of(&self, storage: &Storage, handle: ChunkHandle) -> u8 {
        self.replicas.max(storage.attained_replicas(handle).min(self.kept_max))
    }
}
