//! Guards the directories that belong to a receiver. The copy of a mirror refuses the changes of all others.
//! Any other directory takes them during a transfer or a rollback, and records that the transfer is
//! disturbed.

use crate::requests::keys::{keys_of_deletions, keys_of_put};
use crate::requests::{Description, FileUse, PathUse};
use crate::state::history::retention::is_receiver;
use crate::{Access, Answer, ClientScope, History, Keys, Namespace, Step, Storage};
use common::wire::client_master::snapshots::MirrorState;
use common::wire::client_master::{Mutation, WriteReport};
use common::{ClientId, Code, Feature, FileId, Refusal};
use std::collections::BTreeSet;

/// Judges changes in directories that receive a mirror or a rollback.
#[derive(Clone, Copy)]
pub(crate) struct Transfers<'s> {
    pub(crate) namespace: &'s Namespace,
    pub(crate) storage: &'s Storage,
    pub(crate) history: &'s History,
    pub(crate) access: &'s Access,
    pub(crate) step: Step,
}

impl<'s> Transfers<'s> {
    /// Returns the directories whose transfers a change disturbs, if it succeeds.
    ///
    /// # Errors
    /// `ReadOnly` if it would change a copy.
    pub(crate) fn admit(
        self,
        sender: Option<ClientId>,
        by: Option<&ClientScope>,
        mutation: &Mutation,
        change: &Description,
    ) -> Answer<BTreeSet<FileId>> {
        let mut disturbed = BTreeSet::new();
        if self.history.retention().receiving().is_empty() || !self.step.has(Feature::GuardedTransfers) {
            return Ok(disturbed);
        }
        // A report is about data that the stores have taken already.
        let can_be_refused = !matches!(mutation, Mutation::ReportWrites { .. });
        for inode in self.changed_inodes(sender, by, mutation, change) {
            for (directory, mirrors) in self.receiving_above(inode) {
                if is_receiver(mirrors, sender) {
                    continue;
                }
                if can_be_refused && mirrors.is_copy() {
                    return Err(Refusal::new(Code::ReadOnly, "the copy of a mirror"));
                }
                disturbed.insert(directory);
            }
        }
        Ok(disturbed)
    }

    /// Whether a report must be ignored. Clients also report the time of a write that then fails, and in a
    /// copy only an append to an open chunk can succeed.
    pub(crate) fn is_of_refused_write(self, sender: Option<ClientId>, report: &WriteReport) -> bool {
        let grows =
            |(handle, length)| self.storage.chunks().find(handle).is_ok_and(|chunk| length > chunk.length);
        !self.history.retention().receiving().is_empty()
            && self.step.has(Feature::GuardedTransfers)
            && !report.open.is_some_and(grows)
            && self
                .receiving_above(report.file)
                .any(|(_, mirrors)| mirrors.is_copy() && !is_receiver(mirrors, sender))
    }

    /// The directories around an inode that belong to a receiver. A file lies where its home is.
    fn receiving_above(self, inode: FileId) -> impl Iterator<Item = (FileId, &'s MirrorState)> {
        let above = self
            .namespace
            .tree()
            .home(inode)
            .into_iter()
            .flat_map(|home| self.namespace.tree().upwards(home));
        let receiving = above.chain([inode]).filter(|at| self.history.retention().receiving().contains(at));
        receiving.filter_map(|at| Some((at, self.history.retention().mirrors_of(at)?)))
    }

    fn changed_inodes(
        self,
        sender: Option<ClientId>,
        by: Option<&ClientScope>,
        mutation: &Mutation,
        change: &Description,
    ) -> Vec<FileId> {
        match mutation {
            Mutation::PutObject(put) => self.keys().ends_of_keys(by, &put.bucket, keys_of_put(put)),
            Mutation::DeleteObjects(all) => self.keys().ends_of_keys(by, &all.bucket, keys_of_deletions(all)),
            Mutation::ReportWrites { files } => {
                let timed = files.iter().filter(|report| report.mtime_ns.is_some());
                timed
                    .filter(|report| !self.is_of_refused_write(sender, report))
                    .map(|report| report.file)
                    .collect()
            }
            // A put is refused before its data is sent.
            Mutation::BeginPut { path, .. } | Mutation::CreateUnnamed { like: path, .. } => {
                self.changed_at(path, PathUse::Creates)
            }
            _ => {
                let by_path = change.paths.iter().flat_map(|used| self.changed_at(&used.path, used.usage));
                let by_id = change.files.iter().filter(|(_, how)| *how != FileUse::Reads);
                by_path.chain(by_id.map(|(file, _)| *file)).collect()
            }
        }
    }

    fn changed_at(self, path: &[u8], how: PathUse) -> Vec<FileId> {
        use PathUse::*;
        let Ok((parent, end)) = self.namespace.tree().existing_end(path) else { return vec![] };
        let exists = self.namespace.tree().resolve(path).is_ok();
        match how {
            ReadsPolicy | LooksUp | ReadsDirectory | ReadsTree => vec![],
            _ if !exists => vec![end],
            CreatesIfMissing => vec![],
            // A put also replaces the contents under the file's other names.
            SetsAttributes | SetsAcl | Creates => parent.into_iter().chain([end]).collect(),
            Removes | RemovesTree | Moves => parent.into_iter().collect(),
        }
    }

    fn keys(self) -> Keys<'s> {
        let Self { namespace, history, access, step, .. } = self;
        Keys { namespace, history, access, step }
    }
}
