//! Finds the directory delegations with which a request conflicts.

use crate::requests::PathUse;
use crate::requests::keys::{UsedKey, used_key};
use crate::tree::uploads::is_uploads;
use crate::views::objects::Objects;
use crate::views::objects::list::{Listing, split_prefix};
use crate::{
    Access, DelegationConflict, Description, History, Keys, Namespace, ROOT, Requester, Sharing, Step,
    Storage, describe, describe_mutation,
};
use common::wire::client_master::snapshots::MirrorState;
use common::wire::client_master::{MasterRequest, Mutation};
use common::wire::objects::{BucketRef, ListObjects, StatObject};
use common::wire::path::{Route, entry_path};
use common::{Code, Feature, FileId, Mutant};

/// Finds the delegation that a request must wait for.
#[derive(Clone, Copy)]
pub struct Conflicts<'s> {
    pub(crate) namespace: &'s Namespace,
    pub(crate) storage: &'s Storage,
    pub(crate) history: &'s History,
    pub(crate) sharing: &'s Sharing,
    pub(crate) access: &'s Access,
    pub(crate) step: Step,
}

impl<'s> Conflicts<'s> {
    /// The first delegation of another client that a request needs. Requests about the data of files need
    /// none: a client that knows the inode of a file has looked it up before.
    pub fn delegation_conflict(self, by: Requester, request: &MasterRequest) -> Option<DelegationConflict> {
        self.sharing.has_delegations().then(|| self.first_conflict(by, &describe(request)))?
    }

    /// The first delegation of another client with which a mutation conflicts.
    pub fn mutation_conflict(self, by: Requester, mutation: &Mutation) -> Option<DelegationConflict> {
        self.sharing.has_delegations().then(|| self.first_conflict(by, &describe_mutation(mutation)))?
    }

    fn first_conflict(self, by: Requester, request: &Description) -> Option<DelegationConflict> {
        let found = request.paths.iter().find_map(|used| self.conflict_at(by, &used.path, used.usage));
        found.or_else(|| request.conflict_finder.as_ref()?(self, by))
    }

    /// The first delegation that prevents this use of a path.
    fn conflict_at(self, by: Requester, path: &[u8], how: PathUse) -> Option<DelegationConflict> {
        let tree = self.namespace.tree();
        if how == PathUse::ReadsPolicy || how == PathUse::LooksUp && Mutant::LookupUnrecalled.on() {
            return None;
        }

        let conflict = |directory: FileId| {
            let holder = self.sharing.delegated_to(directory)?;
            let is_own = self.sharing.delegations().is_same_client(by, holder);
            (!is_own).then_some(DelegationConflict { holder, directory, recalls_all: false })
        };

        let Route { from, names } = Route::of(path).ok()?;
        let mut at = from;
        for name in names {
            if let Some(found) = conflict(at) {
                return Some(found);
            }
            at = tree.child(at, name)?;
        }

        let inode = tree.inodes().get(&at)?;
        if !matches!(inode.body, crate::Body::Directory { .. }) {
            return tree.parents(at).into_iter().find_map(conflict);
        }

        let is_within_limit = || tree.upwards(at).skip(1).any(|above| self.access.is_client_root(above));
        match how {
            PathUse::ReadsPolicy | PathUse::LooksUp => None,
            // The tree may be moved out of the root of a limited holder.
            PathUse::Moves if self.step.has(Feature::WideDelegations) && is_within_limit() => {
                self.conflict_below(at)
            }
            // Without quotas, policies and snapshots, a move changes nothing for the holders below. Otherwise
            // they must be recalled, too.
            PathUse::Moves
                if self.namespace.quotas().is_empty()
                    && self.history.snapshots().is_empty()
                    && tree.policies().is_empty() =>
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
                let holder = self.sharing.delegated_to(at)?;
                Some(DelegationConflict { holder, directory: at, recalls_all: false })
            }
            PathUse::ReadsTree | PathUse::RemovesTree => self.conflict_below(at),
        }
    }

    /// A delegation that must end before the directory at a path gets this record of mirrors.
    pub(crate) fn conflict_of_mirrors(self, path: &[u8], new: &MirrorState) -> Option<DelegationConflict> {
        let is_guarded = new.receives() && self.step.has(Feature::GuardedTransfers);
        self.conflict_below(self.namespace.tree().resolve(path).ok().filter(|_| is_guarded)?)
    }

    /// Any delegation at or below a directory, even the requester's own: an operation on a tree must see all
    /// earlier changes in it.
    pub fn conflict_below(self, root: FileId) -> Option<DelegationConflict> {
        let is_below = |at: FileId| root == ROOT || self.namespace.tree().encloses(root, at);
        let mut found =
            self.sharing.delegations().directories().iter().filter(|(directory, _)| is_below(**directory));
        found.next().map(|(&directory, &holder)| DelegationConflict { holder, directory, recalls_all: true })
    }

    /// The first delegation on the paths of these keys. Keys outside the directory of the request's S3 key
    /// are ignored.
    pub(crate) fn conflict_of_keys<'a>(
        self,
        bucket: &BucketRef,
        keys: impl IntoIterator<Item = UsedKey<'a>>,
    ) -> Option<DelegationConflict> {
        let resolved = self.keys().resolve_bucket(None, bucket).ok()?;
        let is_allowed = |UsedKey { names, .. }: &UsedKey| {
            names.first().is_some_and(|name| is_uploads(name))
                || !self
                    .keys()
                    .walk_allowed(&resolved, names, b"")
                    .is_err_and(|refusal| refusal.code == Code::NoRight)
        };
        keys.into_iter().filter(is_allowed).find_map(|UsedKey { names, how }| {
            self.conflict_at(Requester::Other, &bucket.path, PathUse::LooksUp).or_else(|| {
                let path = entry_path(self.namespace.tree().resolve(&bucket.path).ok()?, &names.join(&b'/'));
                self.conflict_at(Requester::Other, &path, how)
            })
        })
    }

    pub(crate) fn conflict_of_stat(self, request: &StatObject) -> Option<DelegationConflict> {
        match &request.key[..] {
            [] => self.conflict_at(Requester::Other, &request.bucket.path, PathUse::LooksUp),
            key => self.conflict_of_keys(&request.bucket, used_key(key, PathUse::ReadsDirectory)),
        }
    }

    /// A page ends before a delegated directory, so a listing only recalls a directory with which its page
    /// would begin.
    pub(crate) fn conflict_of_listing(self, request: &ListObjects) -> Option<DelegationConflict> {
        let top = UsedKey { names: split_prefix(&request.prefix).0, how: PathUse::ReadsDirectory };
        self.conflict_of_keys(&request.bucket, [top]).or_else(|| {
            match self.objects().listing(None, request, 1).ok()? {
                Listing::Page(_) => None,
                Listing::Delegated(directory) => Some(DelegationConflict {
                    holder: self.sharing.delegated_to(directory)?,
                    directory,
                    recalls_all: false,
                }),
            }
        })
    }

    fn keys(self) -> Keys<'s> {
        let Self { namespace, history, access, step, .. } = self;
        Keys { namespace, history, access, step }
    }

    fn objects(self) -> Objects<'s> {
        let Self { namespace, storage, history, sharing, access, step } = self;
        Objects { namespace, storage, history, sharing, access, step }
    }
}
