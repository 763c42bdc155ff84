//! Clients that cannot destroy history, which is the snapshots and the trash.
//!
//! Such a client is a limited one (`limits.rs`), also if its directory is `/`. So it cannot delete snapshots
//! or empty the trash, and stores let it write only to the chunks of present files, never to those that
//! snapshots keep. It cannot take snapshots either, since a script that keeps the latest ones would then
//! delete the real ones. This module adds these rules:
//!
//! - Each name that it removes or replaces goes into the trash, whatever the request and the policy say.
//! - It cannot move anything to a place where others delete for good: a directory without a trash, or the
//!   uploads that gateways remove after a week.
//! - It cannot move a directory with snapshots, since a script for another directory could then delete them.
//! - Where it can write, objects that expire by a lifecycle rule go into the trash.
//!
//! It can still overwrite and truncate files, also those in the trash, since programs use files that they
//! have deleted.

use super::Limits;
use crate::state::access::refuse;
use crate::{Answer, ClientScope};
use common::wire::client_master::{Mutation, NameChange};
use common::wire::objects::{Source, UPLOADS};
use common::wire::path::Route;
use common::{Code, FileId};

/// The ways in which a name could be deleted permanently, bypassing the trash.
#[derive(Clone, Copy)]
struct DeletionRisk {
    has_no_trash: bool,
    /// The trash is off here or further up, where one delete can take the whole tree.
    is_below_no_trash: bool,
    is_in_uploads: bool,
}

impl DeletionRisk {
    /// The exposure of a trash entry: it may be restored to any directory with a trash, even if the trash is
    /// off in `/`.
    const OF_TRASH_ENTRY: DeletionRisk =
        DeletionRisk { has_no_trash: false, is_below_no_trash: true, is_in_uploads: false };
}

impl Limits<'_> {
    /// Refuses a change by which a `--keep-history` client would destroy snapshots or trash, directly or
    /// through other clients.
    pub(super) fn guard_history(self, by: &ClientScope, mutation: &Mutation) -> Answer<()> {
        let tree = self.namespace.tree();
        if !self.access.keeps_history(by.client) {
            return Ok(());
        }

        let cannot = |what: &str, remedy: &str| {
            let why = format!("{} was added with --keep-history, so it cannot {what}; {remedy}", by.client);
            refuse(Code::NoRight, why)
        };
        let others = "use the credential file of an administrator";

        let moves = |from: Option<DeletionRisk>, to: &[u8]| match from.zip(self.deletion_risk(by, to)) {
            Some((from, to))
                if to.has_no_trash && !from.has_no_trash
                    || to.is_below_no_trash && !from.is_below_no_trash =>
            {
                cannot("move or link anything into a directory whose trash is off", "make a copy instead")
            }
            Some((from, to)) if to.is_in_uploads && !from.is_in_uploads => cannot(
                &format!("move or link anything into {UPLOADS}, which gateways empty"),
                "make a copy instead",
            ),
            _ => Ok(()),
        };

        let at = |path: &[u8]| self.deletion_risk(by, path);
        let has_snapshots = |path: &[u8]| {
            let id = tree.resolve(path).ok();
            let directory = id.filter(|id| tree.is_directory(*id) && self.trees().is_within(by.root, *id));
            directory.is_some_and(|id| self.trees().refuse_with_snapshots(id, path).is_err())
        };
        let renames = |from: &[u8], to: &[u8]| {
            if has_snapshots(from) {
                cannot("move a directory that has snapshots", others)
            } else {
                moves(at(from), to)
            }
        };

        match mutation {
            Mutation::Snapshot { .. } => cannot("take snapshots, which could displace older ones", others),
            Mutation::DeleteSnapshot { .. } => cannot("delete snapshots", others),
            Mutation::Delegation(_) => cannot("delay its changes", "mount without write-behind"),
            Mutation::EmptyTrash { .. } => cannot("empty the trash", others),
            // A file with neither a name nor a trash entry needs no protection.
            Mutation::Link { from, .. }
                if tree.resolve(from).is_ok_and(|file| self.namespace.unnamed().can_be_named(file)) =>
            {
                Ok(())
            }
            Mutation::Rename { from, to, .. }
            | Mutation::Replace { from, to }
            | Mutation::Link { from, to }
            | Mutation::ByUser { change: NameChange::Rename { from, to, .. }, .. } => renames(from, to),
            Mutation::Exchange { a, b } | Mutation::ByUser { change: NameChange::Exchange { a, b }, .. } => {
                renames(a, b).and_then(|()| renames(b, a))
            }
            Mutation::Undelete { to, .. } if moves(Some(DeletionRisk::OF_TRASH_ENTRY), to).is_err() => {
                cannot("restore anything to where deletes are final", "name a directory whose trash is on")
            }
            Mutation::PutObject(put) => {
                let Source::Moved { from } = &put.source else { return Ok(()) };
                let [from, to] = [from, &put.key].map(|key| [&put.bucket.path[..], key].join(&b'/'));
                // Bucket path and key together can exceed the maximum length of a path.
                if Route::of(&from).is_err() || Route::of(&to).is_err() {
                    return cannot("move an object with this key", "make a copy instead");
                }
                renames(&from, &to)
            }
            _ => Ok(()),
        }
    }

    /// How the last name of a path, existing or not, could be deleted permanently. `None` if the path is
    /// invalid or leaves the client's directory, for which the change is refused anyway.
    fn deletion_risk(self, by: &ClientScope, path: &[u8]) -> Option<DeletionRisk> {
        let tree = self.namespace.tree();
        let Route { from, names } = Route::of(path).ok()?;
        let directories = &names[..names.len().saturating_sub(1)];
        let found = directories.iter().try_fold(from, |at, name| tree.child(at, name).ok_or(at));
        let (Ok(deepest) | Err(deepest)) = found;
        let uploads = UPLOADS.as_bytes();
        let is_uploads = |(child, parent): (FileId, FileId)| tree.child(parent, uploads) == Some(child);
        let mut upwards = tree.upwards(deepest).zip(tree.ancestors(deepest));
        let is_off = |at: FileId| tree.policies().get(&at).is_some_and(|own| own.trash == Some(false));
        self.trees().is_within(by.root, deepest).then(|| DeletionRisk {
            has_no_trash: tree.policy_of(deepest).trash == Some(false),
            is_below_no_trash: is_off(deepest) || tree.ancestors(deepest).any(is_off),
            is_in_uploads: names.contains(&uploads) || upwards.any(is_uploads),
        })
    }
}
