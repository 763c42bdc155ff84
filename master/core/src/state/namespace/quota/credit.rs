//! Quota credit: the part of unfinished puts and uploads that a quota does not count, because it will not
//! remain.
//!
//! - An object, the uploads that will replace it, and the puts to its key count only with the largest of
//!   them. The largest put is also set against the other puts, because a writer may retry before the masters
//!   notice its first failure.
//! - An upload counts as one entry. Its parts are free as far as they have S3's minimum size; otherwise a
//!   tenant could keep any number of files there.
//!
//! Credit is only computed when a quota would otherwise refuse a change, so it needs no state.

use super::Quotas;
use super::admission::{DemandKind, QuotaDemand};
use crate::tree::Tree;
use crate::tree::inode::NO_PARENT;
use crate::tree::totals::Totals;
use bincode::{Decode, Encode};
use common::FileId;
use common::limits::NAME_BYTES_MAX;
use std::collections::{BTreeMap, BTreeSet};

/// The least size of each part of an upload but the last.
const PART_BYTES_MIN: u128 = 5 << 20;
/// Maximum number of path components that one check follows for buckets, for uploads, and for puts. The rest
/// gets no credit.
const SEARCHED_NAMES_MAX: usize = 5000;

/// The remaining work budget of a check. It is needed because tenants choose the depth of their directories
/// and keys.
struct SearchBudget(usize);

impl SearchBudget {
    /// Deducts the depth of `directory` and the components of `path`. Returns whether any budget is left.
    fn spend(&mut self, tree: &Tree, directory: FileId, path: &[u8]) -> bool {
        let names = path.iter().filter(|byte| **byte == b'/').count() + path.len() / NAME_BYTES_MAX;
        self.0 = self.0.saturating_sub(tree.upwards(directory).take(self.0).count() + names);
        self.0 > 0
    }
}

/// The place where a file is to get its name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) struct Destination {
    /// The deepest existing directory on the path.
    directory: FileId,
    /// The rest of the path, relative to `directory`.
    relative_path: Vec<u8>,
}

impl Destination {
    /// Follows these names from a directory.
    pub fn new(tree: &Tree, mut directory: FileId, mut names: &[&[u8]]) -> Destination {
        while let Some((name, rest)) = names.split_first()
            && let Some(child) = tree.child(directory, name).filter(|child| tree.is_directory(*child))
        {
            directory = child;
            names = rest;
        }
        Destination { directory, relative_path: names.join(&b'/') }
    }

    fn of_key(tree: &Tree, directory: FileId, key: &[u8]) -> Destination {
        Destination::new(tree, directory, &Vec::from_iter(key.split(|byte| *byte == b'/')))
    }

    /// Resolves the destination again, since missing directories may have been created.
    fn resolve_again(&self, tree: &Tree) -> Destination {
        Destination::of_key(tree, self.directory, &self.relative_path)
    }

    pub fn directory(&self) -> FileId {
        self.directory
    }
}

/// The bytes of the uploads and puts that compete for one destination.
#[derive(Default)]
struct CompetingWrites {
    upload_bytes: u128,
    put_bytes: u128,
    largest_put: u128,
}

impl CompetingWrites {
    /// The bytes that the quota does not count, given the size of the existing object.
    fn credit(&self, object: u128) -> u128 {
        let other_puts = self.put_bytes.saturating_sub(self.largest_put);
        let counted = object.max(self.upload_bytes).max(self.largest_put).max(other_puts);
        (object + self.upload_bytes + self.put_bytes).saturating_sub(counted)
    }
}

impl Quotas<'_> {
    /// The credit of a quota for a change with this demand, after the change has added `added`.
    pub(crate) fn credit(self, quota: FileId, demand: &QuotaDemand, added: Totals) -> Totals {
        let mut rivals: BTreeMap<Destination, CompetingWrites> = BTreeMap::new();
        let mut entries = 0;

        // Search the quota's own directory first, since it usually is the bucket.
        let [mut for_buckets, mut for_uploads, mut for_puts] = [SEARCHED_NAMES_MAX; 3].map(SearchBudget);
        let others = self
            .tree
            .uploads()
            .after(NO_PARENT)
            .take_while(|bucket| for_buckets.spend(self.tree, *bucket, b""));
        let others = others.filter(|bucket| *bucket != quota && self.tree.encloses(quota, *bucket));
        let buckets = std::iter::once(quota).chain(others).filter(|bucket| !self.tree.is_in_uploads(*bucket));
        let uploads = buckets.flat_map(|bucket| {
            self.tree
                .uploads_in(bucket, SEARCHED_NAMES_MAX)
                .enumerate()
                .map(move |(n, upload)| (bucket, n == 0, upload))
        });
        let uploads = uploads.take_while(|(bucket, _, (_, key))| for_uploads.spend(self.tree, *bucket, key));

        for (bucket, is_first, (upload, key)) in uploads {
            let is_goal = matches!(demand.kind, DemandKind::NewName { directory, .. } if directory == upload);
            let parts = self.tree.totals_of(upload) + if is_goal { added } else { Totals::NOTHING };
            // The bucket's uploads directory does not count as an entry either.
            entries +=
                u128::from(parts.entries).min(parts.bytes / PART_BYTES_MIN + 1) as u64 + u64::from(is_first);
            rivals.entry(Destination::of_key(self.tree, bucket, key)).or_default().upload_bytes +=
                parts.bytes;
        }

        if !matches!(demand.kind, DemandKind::NewName { .. }) {
            for (file, put) in self.ledger.puts_of(quota) {
                if !for_puts.spend(self.tree, put.destination.directory, &put.destination.relative_path) {
                    break;
                }
                let bytes = self.ledger.booking(file).unfinished_bytes();
                let rivals = rivals.entry(put.destination.resolve_again(self.tree)).or_default();
                rivals.put_bytes += bytes;
                rivals.largest_put = rivals.largest_put.max(bytes);
            }
        }
        if let DemandKind::Put { destination, bytes } = demand.kind {
            let rivals = rivals.entry(destination.resolve_again(self.tree)).or_default();
            rivals.put_bytes += added.bytes;
            rivals.largest_put = rivals.largest_put.max(bytes + added.bytes);
        }

        // A file with several names gives its credit once.
        let mut replaced = BTreeSet::new();
        let credits = rivals.iter().map(|(destination, rivals)| {
            let object = self.replaced_file(quota, destination).filter(|file| replaced.insert(*file));
            rivals.credit(object.map_or(0, |file| self.tree.subtree_totals(file).bytes))
        });
        Totals { entries, bytes: credits.sum() }
    }

    /// The file at a destination, if this quota counts it.
    fn replaced_file(
        self,
        quota: FileId,
        Destination { directory, relative_path: rest }: &Destination,
    ) -> Option<FileId> {
        let file = self.tree.child(*directory, rest).filter(|file| self.tree.file(*file).is_some())?;
        let owner = self.tree.inodes()[&file].parent;
        // Replacing a part earns no credit. Otherwise a chain of uploads that replace each other's parts
        // would cost nothing.
        (self.tree.encloses(quota, owner) && !self.tree.is_in_uploads(owner)).then_some(file)
    }
}
