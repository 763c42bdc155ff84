//! Access to the tables of a `Tree` from outside this folder: read-only views, and writes of single rows.
//! These writes update no totals, and record no change for the caches of mounts.

use super::{AttributeTotals, DataTimes, Inode, Name, PackedMap, RareAttrs, Tags, Totals, Tree, UploadIndex};
use common::FileId;
use common::wire::client_master::Policy;
use common::wire::objects::ContentTag;
use imbl::OrdMap;
use std::sync::Arc;

impl Tree {
    pub fn inodes(&self) -> &PackedMap<FileId, Inode> {
        &self.inodes
    }

    pub fn dentries(&self) -> &OrdMap<(FileId, Name), FileId> {
        &self.dentries
    }

    pub fn policies(&self) -> &OrdMap<FileId, Policy> {
        &self.policies
    }

    pub fn totals(&self) -> &OrdMap<FileId, Totals> {
        &self.totals
    }

    pub fn extras(&self) -> &OrdMap<FileId, Arc<RareAttrs>> {
        &self.extras
    }

    pub fn tags(&self) -> &Tags {
        &self.tags
    }

    pub fn data_times(&self) -> &DataTimes {
        &self.data_times
    }

    pub fn uploads(&self) -> &UploadIndex {
        &self.uploads
    }

    pub fn changed_inodes(&self) -> &[(FileId, bool)] {
        &self.changed_inodes
    }

    pub fn clear_changed(&mut self) {
        self.changed_inodes.clear();
    }

    pub fn take_resized_orphans(&mut self) -> Vec<FileId> {
        std::mem::take(&mut self.resized_orphans)
    }

    /// Adds an unnamed inode, or replaces an inode by one with the same parent and length.
    pub fn put_inode(&mut self, id: FileId, inode: Inode) {
        self.inodes.insert(id, inode);
    }

    /// Removes an inode that has no name and no entries, with its rows in the other tables.
    pub fn remove_inode(&mut self, id: FileId) {
        self.inodes.remove(&id);
        self.policies.remove(&id);
        self.extras.remove(&id);
        self.on_data_changed(id);
    }

    pub fn set_policy(&mut self, directory: FileId, policy: Policy) {
        self.policies.insert(directory, policy);
    }

    /// Gives a file the policy that has this number in `FilePolicies`.
    pub fn set_file_policy(&mut self, file: FileId, number: u32) {
        self.inodes.get_mut(&file).expect("the inode exists").policy = number;
    }

    pub fn set_tag(&mut self, id: FileId, tag: Option<ContentTag>) {
        self.tags.set(id, tag);
    }

    /// Applies rows from a Raft snapshot. As in the other `restore_` methods, `None` removes a row.
    pub fn restore_inodes(&mut self, rows: impl IntoIterator<Item = (FileId, Option<Inode>)>) {
        for (id, inode) in rows {
            match inode {
                Some(inode) => self.inodes.insert(id, inode),
                None => self.inodes.remove(&id),
            };
        }
    }

    pub fn restore_dentries(&mut self, rows: impl IntoIterator<Item = ((FileId, Vec<u8>), Option<FileId>)>) {
        let named = rows.into_iter().map(|((parent, name), child)| ((parent, Name::new(&name)), child));
        apply_diff(&mut self.dentries, named);
    }

    pub fn restore_policies(&mut self, rows: impl IntoIterator<Item = (FileId, Option<Policy>)>) {
        apply_diff(&mut self.policies, rows);
    }

    pub fn restore_totals(&mut self, rows: impl IntoIterator<Item = (FileId, Option<Totals>)>) {
        apply_diff(&mut self.totals, rows);
    }

    pub fn restore_extra(&mut self, id: FileId, extra: Option<Arc<RareAttrs>>) {
        apply_diff(&mut self.extras, [(id, extra)]);
    }

    /// Computes the derived tables, which a Raft snapshot does not contain.
    pub fn rebuild_indexes(&mut self) {
        self.uploads = UploadIndex::of(self);
        self.attribute_totals = AttributeTotals::of(self);
    }

    /// Panics if a derived table is out of date.
    pub fn check_indexes(&self) {
        assert_eq!(self.uploads, UploadIndex::of(self), "the index of uploads is wrong");
        assert_eq!(self.attribute_totals, AttributeTotals::of(self), "wrong totals of attributes");
    }
}

fn apply_diff<K: Ord + Clone, V: Clone>(
    map: &mut OrdMap<K, V>,
    rows: impl IntoIterator<Item = (K, Option<V>)>,
) {
    for (key, value) in rows {
        match value {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
    }
}
