//! Quotas, which limit the entries and bytes below a directory (`Tree::totals`), together with what the
//! ledger charges to it.

pub(crate) mod admission;
pub(crate) mod credit;
mod links;
mod room;

use crate::snapshots::PathTarget;
use crate::tree::refuse;
use crate::tree::totals::Totals;
use crate::{Answer, ClientScope, Metadata, page};
use common::wire::client_master::{MasterReply, Quota, QuotaItem, Usage};
use common::{Code, FileId};
use std::ops::Bound;

impl Metadata {
    /// Sets the quota of a directory. An empty one removes it.
    pub(crate) fn set_quota(&mut self, path: &[u8], quota: &Quota) -> Answer<MasterReply> {
        let id = self.tree.directory_at(path)?;
        if *quota == Quota::default() {
            self.quotas.remove(&id);
        } else {
            self.quotas.insert(id, *quota);
            self.reassign_links_in(id);
        }
        self.usage_of(path).map(MasterReply::Usage)
    }

    /// The totals of the inode at a path, and its quota.
    pub fn usage_of(&self, path: &[u8]) -> Answer<Usage> {
        let PathTarget::Inode(id) = self.resolve_path(path)? else { return refuse(Code::ReadOnly, path) };
        Ok(self.usage_of_inode(id))
    }

    /// A page of the directories that have a quota, without deleted ones. A limited client gets only those
    /// within its root.
    pub(crate) fn quotas_for(&self, by: Option<&ClientScope>, after: FileId, limit: usize) -> Vec<QuotaItem> {
        let rest = self.quotas.range((Bound::Excluded(after), Bound::Unbounded)).map(|(id, _)| *id);
        let is_shown =
            |id: &FileId| self.tree.is_live(*id) && by.is_none_or(|by| self.is_within(by.root, *id));
        let directories: Vec<FileId> = rest.filter(is_shown).take(limit).collect();
        let item = |(directory, path)| QuotaItem { directory, path, usage: self.usage_of_inode(directory) };
        page(self.tree.paths_of(&directories).map(item), limit, |item| item.path.len())
    }

    /// The totals and the quota of an inode that exists, in the live tree or in a snapshot.
    pub(super) fn usage_of_inode(&self, id: FileId) -> Usage {
        let (tree, inner) = self.tree_of(id).expect("the caller found it");
        let Totals { entries, bytes } =
            if tree.is_directory(inner) { tree.totals_of(inner) } else { tree.subtree_totals(inner) };
        let quota = self.quotas.get(&id).copied().unwrap_or_default();
        Usage { entries, bytes: bytes.try_into().unwrap_or(u64::MAX), quota }
    }
}
