//! The cached names that a put or deletion of objects makes invalid.

use super::AffectedEntries;
use crate::requests::PathUse;
use crate::requests::keys::UsedKey;
use crate::tree::inode::Origin;
use crate::{AffectedEntry, CacheEffect};
use common::FileId;
use common::wire::objects::BucketRef;
use common::wire::path::{Route, entry_path};
use std::collections::{BTreeMap, BTreeSet};

/// The names that a change removes from implicit directories, which disappear with their last entry.
type RemovedNames<'a> = BTreeMap<FileId, BTreeSet<&'a [u8]>>;

impl AffectedEntries<'_> {
    /// Adds the cache entries for these keys, and for the implicit directories that may be removed with them.
    pub fn add_keys<'k>(&mut self, bucket: &BucketRef, keys: impl Iterator<Item = UsedKey<'k>>) {
        let mut keys = keys.peekable();
        let Some(bucket) = keys.peek().and_then(|_| self.add_traversed(&bucket.path)) else { return };
        let mut removed = RemovedNames::new();
        for UsedKey { names, how } in keys {
            self.add_name(&entry_path(bucket, &names.join(&b'/')));
            if how != PathUse::Creates {
                self.add_pruned_dirs(bucket, &names, &mut removed);
            }
        }
        for (directory, names) in removed {
            let of = self.trees.entry_count(directory).expect("it has entries");
            let kind = CacheEffect::Shrinks { by: names.len() as u64, of };
            self.list.push(AffectedEntry { directory, name: None, inode: None, kind });
        }
    }

    /// Adds the components of a path as traversed, up to the first missing one. Returns the inode at its end.
    fn add_traversed(&mut self, path: &[u8]) -> Option<FileId> {
        let Route { from, names } = Route::of(path).ok()?;
        names.into_iter().try_fold(from, |directory, name| {
            let inode = self.trees.namespace.tree().child(directory, name);
            let name = Some(name.to_vec());
            let kind = CacheEffect::Traversed;
            self.list.push(AffectedEntry { directory, name, inode, kind });
            inode
        })
    }

    /// Adds the implicit directories that become empty if this key is removed. Directories with a quota or
    /// other settings are included, since they can lose those before the change is applied.
    fn add_pruned_dirs<'k>(&mut self, bucket: FileId, names: &[&'k [u8]], removed: &mut RemovedNames<'k>) {
        let trees = self.trees;
        let path_inodes = trees.inodes_along(bucket, names);
        if path_inodes.len() <= names.len() {
            return;
        }

        for (depth, directory) in path_inodes[..names.len()].iter().enumerate().rev() {
            if trees
                .namespace
                .tree()
                .inodes()
                .get(directory)
                .is_none_or(|inode| inode.origin() != Origin::Put)
            {
                return;
            }

            let gone = removed.entry(*directory).or_default();
            gone.insert(names[depth]);
            if depth == 0 || Some(gone.len() as u64) < trees.entry_count(*directory) {
                return;
            }
            self.add_name(&entry_path(path_inodes[depth - 1], names[depth - 1]));
        }
    }
}
