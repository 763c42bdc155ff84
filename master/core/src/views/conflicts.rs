//! Finds the directory delegations with which a request conflicts.

use crate::requests::PathUse;
use crate::{DelegationConflict, Description, Metadata, ROOT, Requester, describe, describe_mutation};
use common::wire::client_master::snapshots::MirrorState;
use common::wire::client_master::{MasterRequest, Mutation};
use common::wire::path::Route;
use common::{Feature, FileId, Mutant};

impl Metadata {
    /// The first delegation of another client that a request needs. Requests about the data of files need
    /// none: a client that knows the inode of a file has looked it up before.
    pub fn delegation_conflict(&self, by: Requester, request: &MasterRequest) -> Option<DelegationConflict> {
        self.has_delegations().then(|| self.first_conflict(by, &describe(request)))?
    }

    /// The first delegation of another client with which a mutation conflicts.
    pub fn mutation_conflict(&self, by: Requester, mutation: &Mutation) -> Option<DelegationConflict> {
        self.has_delegations().then(|| self.first_conflict(by, &describe_mutation(mutation)))?
    }

    fn first_conflict(&self, by: Requester, request: &Description) -> Option<DelegationConflict> {
        let found = request.paths.iter().find_map(|used| self.conflict_at(by, &used.path, used.usage));
        found.or_else(|| request.conflict_finder.as_ref()?(self, by))
    }

    /// The first delegation that prevents this use of a path.
    pub(crate) fn conflict_at(&self, by: Requester, path: &[u8], how: PathUse) -> Option<DelegationConflict> {
        if how == PathUse::ReadsPolicy || how == PathUse::LooksUp && Mutant::LookupUnrecalled.on() {
            return None;
        }
        let conflict = |directory: FileId| {
            let holder = self.delegated_to(directory)?;
            let is_own = self.delegations.is_same_client(by, holder);
            (!is_own).then_some(DelegationConflict { holder, directory, recalls_all: false })
        };
        let Route { from, names } = Route::of(path).ok()?;
        let mut at = from;
        for name in names {
            if let Some(found) = conflict(at) {
                return Some(found);
            }
            at = self.tree.child(at, name)?;
        }
        let inode = self.tree.inodes().get(&at)?;
        if !matches!(inode.body, crate::Body::Directory { .. }) {
            return self.tree.parents(at).into_iter().find_map(conflict);
        }
        let is_within_limit = || self.tree.upwards(at).skip(1).any(|above| self.access.is_client_root(above));
        match how {
            PathUse::ReadsPolicy | PathUse::LooksUp => None,
            // The tree may be moved out of the root of a limited holder.
            PathUse::Moves if self.rules.has(Feature::WideDelegations) && is_within_limit() => {
                self.conflict_below(at)
            }
            // Without quotas, policies and snapshots, a move changes nothing for the holders below. Otherwise
            // they must be recalled, too.
            PathUse::Moves
                if self.quotas.is_empty() && self.snapshots.is_empty() && self.tree.policies().is_empty() =>
            {
                conflict(at)
            }
            PathUse::Moves => self.conflict_below(at),
            PathUse::ReadsDirectory
            | PathUse::SetsAttributes
            | PathUse::CreatesIfMissing
            | PathUse::Creates => conflict(at),
            PathUse::Removes | PathUse::SetsAcl if Mutant::OwnRemoved.on() => conflict(at),
            // Recall even the requester's own delegation: other programs of that client could
            // create names there that the masters do not know yet.
            PathUse::Removes | PathUse::SetsAcl => {
                let holder = self.delegated_to(at)?;
                Some(DelegationConflict { holder, directory: at, recalls_all: false })
            }
            PathUse::ReadsTree | PathUse::RemovesTree => self.conflict_below(at),
        }
    }

    /// A delegation that must end before the directory at a path gets this record of mirrors.
    pub(crate) fn conflict_of_mirrors(&self, path: &[u8], new: &MirrorState) -> Option<DelegationConflict> {
        let is_guarded = new.receives() && self.rules.has(Feature::GuardedTransfers);
        self.conflict_below(self.tree.resolve(path).ok().filter(|_| is_guarded)?)
    }

    /// Any delegation at or below a directory, even the requester's own: an operation on a tree must see all
    /// earlier changes in it.
    pub fn conflict_below(&self, root: FileId) -> Option<DelegationConflict> {
        let is_below = |at: FileId| root == ROOT || self.tree.encloses(root, at);
        let mut found = self.delegations.directories.iter().filter(|(directory, _)| is_below(**directory));
        found.next().map(|(&directory, &holder)| DelegationConflict { holder, directory, recalls_all: true })
    }
}
