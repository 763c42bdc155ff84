//! Access to the tables of a `Tree` from outside this folder: read-only views, and writes of single rows.
//! These writes update no totals, and record no change for the caches of mounts.

use super::tags::PackedTag;
use super::{
    AttributeTotals, DataTimes, Dentry, Inode, Names, PackedMap, RareAttrs, Tags, Totals, Tree, UploadIndex,
};
use common::FileId;
use common::wire::client_master::Policy;
use common::wire::objects::ContentTag;
use imbl::OrdMap;
use std::sync::Arc;

/// The tables of a tree that a Raft snapshot saves in pages.
#[derive(Default)]
pub(crate) struct PagedTables {
    pub inodes: PackedMap<FileId, Inode>,
    pub dentries: Names,
    pub totals: PackedMap<FileId, Totals>,
    pub extras: PackedMap<FileId, Arc<RareAttrs>>,
    pub tags: PackedMap<FileId, PackedTag>,
    pub data_times: PackedMap<FileId, u32>,
}

impl Tree {
    /// A tree with these tables, and no policies. Its derived tables are empty until `rebuild_indexes`.
    pub fn restore(tables: PagedTables) -> Tree {
        Tree {
            inodes: tables.inodes,
            dentries: tables.dentries,
            policies: OrdMap::new(),
            totals: tables.totals,
            attribute_totals: AttributeTotals::default(),
            extras: tables.extras,
            tags: Tags::new(tables.tags),
            data_times: DataTimes::new(tables.data_times),
            uploads: UploadIndex::default(),
            changed_inodes: vec![],
            resized_orphans: vec![],
        }
    }

    pub fn inodes(&self) -> &PackedMap<FileId, Inode> {
        &self.inodes
    }

    pub fn dentries(&self) -> &Names {
        &self.dentries
    }

    pub fn policies(&self) -> &OrdMap<FileId, Policy> {
        &self.policies
    }

    pub fn totals(&self) -> &PackedMap<FileId, Totals> {
        &self.totals
    }

    pub fn extras(&self) -> &PackedMap<FileId, Arc<RareAttrs>> {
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
        rows.into_iter().for_each(|(id, inode)| self.inodes.set(id, inode));
    }

    pub fn restore_dentries(&mut self, rows: impl IntoIterator<Item = ((FileId, Vec<u8>), Option<FileId>)>) {
        for ((directory, name), child) in rows {
            match child {
                Some(child) => self.dentries.insert(Dentry { directory, name: &name, child }),
                None => self.dentries.remove(directory, &name),
            };
        }
    }

    pub fn restore_policies(&mut self, rows: impl IntoIterator<Item = (FileId, Option<Policy>)>) {
        for (id, policy) in rows {
            match policy {
                Some(policy) => self.policies.insert(id, policy),
                None => self.policies.remove(&id),
            };
        }
    }

    pub fn restore_totals(&mut self, rows: impl IntoIterator<Item = (FileId, Option<Totals>)>) {
        rows.into_iter().for_each(|(id, totals)| self.totals.set(id, totals));
    }

    pub fn restore_extra(&mut self, id: FileId, extra: Option<Arc<RareAttrs>>) {
        self.extras.set(id, extra);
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
