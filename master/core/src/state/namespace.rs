//! `Namespace` owns the live tree, the settings of its directories, and the files that have no name.
//!
//! `policies`, `quota` and `lifecycle` have the settings. A file without a name is in `unnamed` or `trash`,
//! and `ledger` charges it to quotas. Changes that also concern chunks or delegations are in `ops`.

pub(crate) mod acl;
pub(crate) mod attributes;
mod check;
mod client_roots;
pub(crate) mod descriptions;
pub(crate) mod files;
pub(crate) mod ledger;
pub(crate) mod lifecycle;
pub(crate) mod originals;
mod paths;
pub(crate) mod policies;
pub(crate) mod quota;
mod restore;
pub(crate) mod trash;
pub(crate) mod unnamed;

use crate::tree::Tree;
use crate::tree::inode::Inode;
use crate::tree::policies::FilePolicies;
use common::FileId;
use common::wire::client_master::Quota;
use common::wire::erasure::ErasurePolicy;
use common::wire::space::ColdPolicy;
use imbl::OrdMap;
use ledger::books::Ledger;
use lifecycle::Lifecycles;
use quota::refusals::QuotaRefusals;
use trash::Trash;
use unnamed::UnnamedFiles;

/// Names, inodes and the settings of directories.
#[derive(Clone, Debug)]
pub struct Namespace {
    next_file: u64,
    tree: Tree,
    file_policies: FilePolicies,
    /// The erasure policies of directories, which the files below them inherit.
    erasure_policies: OrdMap<FileId, ErasurePolicy>,
    cold_policies: OrdMap<FileId, ColdPolicy>,
    lifecycles: Lifecycles,
    quotas: OrdMap<FileId, Quota>,
    quota_refusals: QuotaRefusals,
    ledger: Ledger,
    trash: Trash,
    unnamed: UnnamedFiles,
    /// For each unnamed inode, the nearest client root above it when it lost its name. Empty while no client
    /// is limited.
    orphan_roots: OrdMap<FileId, FileId>,
}

impl Namespace {
    /// A namespace with this tree and nothing else.
    pub(crate) fn new(tree: Tree) -> Namespace {
        Namespace {
            next_file: FileId::ROOT.0 + 1,
            tree,
            file_policies: Default::default(),
            erasure_policies: Default::default(),
            cold_policies: Default::default(),
            lifecycles: Default::default(),
            quotas: Default::default(),
            quota_refusals: Default::default(),
            ledger: Default::default(),
            trash: Default::default(),
            unnamed: Default::default(),
            orphan_roots: Default::default(),
        }
    }

    pub(crate) fn next_file(&self) -> u64 {
        self.next_file
    }

    pub(crate) fn tree(&self) -> &Tree {
        &self.tree
    }

    pub(crate) fn tree_mut(&mut self) -> &mut Tree {
        &mut self.tree
    }

    pub(crate) fn file_policies(&self) -> &FilePolicies {
        &self.file_policies
    }

    pub(crate) fn file_policies_mut(&mut self) -> &mut FilePolicies {
        &mut self.file_policies
    }

    pub(crate) fn erasure_policies(&self) -> &OrdMap<FileId, ErasurePolicy> {
        &self.erasure_policies
    }

    pub(crate) fn cold_policies(&self) -> &OrdMap<FileId, ColdPolicy> {
        &self.cold_policies
    }

    pub(crate) fn lifecycles(&self) -> &Lifecycles {
        &self.lifecycles
    }

    pub(crate) fn lifecycles_mut(&mut self) -> &mut Lifecycles {
        &mut self.lifecycles
    }

    pub(crate) fn quota_refusals(&self) -> &QuotaRefusals {
        &self.quota_refusals
    }

    pub(crate) fn quota_refusals_mut(&mut self) -> &mut QuotaRefusals {
        &mut self.quota_refusals
    }

    pub(crate) fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    pub(crate) fn ledger_mut(&mut self) -> &mut Ledger {
        &mut self.ledger
    }

    pub(crate) fn trash(&self) -> &Trash {
        &self.trash
    }

    pub(crate) fn trash_mut(&mut self) -> &mut Trash {
        &mut self.trash
    }

    pub(crate) fn unnamed(&self) -> &UnnamedFiles {
        &self.unnamed
    }

    pub(crate) fn unnamed_mut(&mut self) -> &mut UnnamedFiles {
        &mut self.unnamed
    }

    pub(crate) fn new_inode(&mut self, inode: Inode) -> FileId {
        let id = FileId(self.next_file);
        self.next_file += 1;
        self.tree.put_inode(id, inode);
        id
    }

    /// Makes the number of the latest new inode available again, after that inode was removed.
    pub(crate) fn give_back_inode_id(&mut self, id: FileId) {
        self.next_file = id.0;
    }

    /// Sets numbers of inodes aside, and returns the first.
    pub(crate) fn reserve_inode_ids(&mut self, count: u64) -> u64 {
        let first = self.next_file;
        self.next_file += count;
        first
    }
}
