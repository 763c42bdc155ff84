//! Quotas, which limit the entries and bytes below a directory (`Tree::totals`), together with what the
//! ledger charges to it.
//!
//! `Namespace` lends `Quotas` for questions and checks, and `QuotasMut` for changes.

pub(crate) mod admission;
mod charges;
pub(crate) mod credit;
mod links;
pub(crate) mod refusals;
mod room;
mod trash_limits;

use super::Namespace;
use super::ledger::books::Ledger;
use super::trash::Trash;
use super::unnamed::UnnamedFiles;
use crate::Answer;
use crate::state::Step;
use crate::tree::Tree;
use common::FileId;
use common::wire::client_master::Quota;
use imbl::OrdMap;
use refusals::QuotaRefusals;

/// Says what the quotas count, and what they allow.
#[derive(Clone, Copy)]
pub(crate) struct Quotas<'a> {
    limits: &'a OrdMap<FileId, Quota>,
    ledger: &'a Ledger,
    tree: &'a Tree,
    refusals: &'a QuotaRefusals,
    unnamed: &'a UnnamedFiles,
    trash: &'a Trash,
}

/// Sets quotas, and decides towards which of them an inode counts.
pub(crate) struct QuotasMut<'a> {
    limits: &'a mut OrdMap<FileId, Quota>,
    ledger: &'a mut Ledger,
    /// Quotas change no name here, but they choose the owning directories of hard-linked files.
    tree: &'a mut Tree,
    refusals: &'a QuotaRefusals,
    unnamed: &'a UnnamedFiles,
    trash: &'a Trash,
}

impl Namespace {
    pub(crate) fn quotas(&self) -> Quotas<'_> {
        let Namespace { quotas, ledger, tree, quota_refusals, unnamed, trash, .. } = self;
        Quotas { limits: quotas, ledger, tree, refusals: quota_refusals, unnamed, trash }
    }

    pub(crate) fn quotas_mut(&mut self) -> QuotasMut<'_> {
        let Namespace { quotas, ledger, tree, quota_refusals, unnamed, trash, .. } = self;
        QuotasMut { limits: quotas, ledger, tree, refusals: quota_refusals, unnamed, trash }
    }
}

impl<'a> Quotas<'a> {
    /// The limits of each directory that has a quota, even if it is deleted.
    pub(crate) fn limits(self) -> &'a OrdMap<FileId, Quota> {
        self.limits
    }

    pub(crate) fn is_empty(self) -> bool {
        self.limits.is_empty()
    }

    /// Whether a directory has a quota of its own.
    pub(crate) fn is_set_on(self, directory: FileId) -> bool {
        self.limits.contains_key(&directory)
    }

    /// The nearest directory with a quota, from this one upwards.
    pub(crate) fn nearest(self, directory: FileId) -> Option<FileId> {
        self.tree.inodes().get(&directory)?;
        self.tree.upwards(directory).find(|at| self.limits.contains_key(at))
    }
}

impl QuotasMut<'_> {
    /// Sets the quota of a directory. An empty one removes it.
    pub(crate) fn set(&mut self, step: Step, path: &[u8], quota: &Quota) -> Answer<()> {
        let id = self.tree.directory_at(path)?;
        if *quota == Quota::default() {
            self.limits.remove(&id);
        } else {
            self.limits.insert(id, *quota);
            self.reassign_links_in(step, id);
        }
        Ok(())
    }

    /// Gives a directory the quota that `old` still has, unless it has one of its own.
    pub(super) fn copy(&mut self, step: Step, directory: FileId, old: FileId) -> Answer<()> {
        match self.limits.get(&old).copied().filter(|_| !self.limits.contains_key(&directory)) {
            Some(quota) => self.set(step, &common::wire::path::inode_path(directory), &quota),
            None => Ok(()),
        }
    }

    fn read(&self) -> Quotas<'_> {
        let QuotasMut { limits, ledger, tree, refusals, unnamed, trash } = self;
        Quotas { limits, ledger, tree, refusals, unnamed, trash }
    }
}
