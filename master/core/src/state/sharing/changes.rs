//! Recent changes by clients. When a program opens a file, its mount asks what other clients have changed, so
//! that its kernel invalidates outdated cache entries.

use super::Sharing;
use crate::Namespace;
use crate::state::Step;
use common::limits::CHANGES_KEPT_MS;
use common::wire::client_master::{CHANGED_FILES_MAX, ChangedFiles};
use common::{ClientId, FileId};
use imbl::Vector;
use std::collections::{BTreeMap, BTreeSet};

/// Limit for remembered changes: more than the masters' log takes within `CHANGES_KEPT_MS`.
const CHANGES_MAX: usize = 65_536;

/// The latest changes that this master has applied. They are not part of the Raft snapshot.
#[derive(Clone, Debug, Default)]
pub struct RecentChanges {
    /// In order of time.
    changes: Vector<Change>,
    /// All changes after this log time are included.
    complete_since_ns: u64,
}

/// A change of an inode by a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Change {
    at_ns: u64,
    client: ClientId,
    file: FileId,
    /// Whether the inode got or lost a name. Otherwise only the inode itself has changed.
    is_name_change: bool,
}

impl RecentChanges {
    /// An empty history, which knows nothing of changes up to this log time.
    pub(crate) fn from(clock_ns: u64) -> RecentChanges {
        RecentChanges { changes: Vector::new(), complete_since_ns: clock_ns }
    }

    fn push(&mut self, change: Change) {
        // Creating many files in one directory changes that directory each time: keep the last of equal
        // changes.
        if self.changes.back().is_some_and(|last| Change { at_ns: change.at_ns, ..*last } == change) {
            self.changes.pop_back();
        }
        self.changes.push_back(change);
        if self.changes.len() > CHANGES_MAX {
            self.complete_since_ns = self.changes.pop_front().expect("there are many").at_ns;
        }
    }
}

impl Sharing {
    /// Records the inodes that a client has changed in this log entry. Inodes from `next` on are new, and in
    /// no cache.
    pub(crate) fn remember_changes(
        &mut self,
        step: Step,
        namespace: &Namespace,
        by: Option<ClientId>,
        next: u64,
    ) {
        if let Some(by) = by {
            for (file, is_name) in
                namespace.tree().changed_inodes().iter().copied().filter(|(file, _)| file.0 < next)
            {
                self.recent_changes.push(Change {
                    at_ns: step.clock_ns,
                    client: by,
                    file,
                    is_name_change: is_name,
                });
            }
        }
    }

    /// Whether the last entry has changed any inode that had existed before.
    pub(crate) fn last_entry_changed_inodes(&self, step: Step) -> bool {
        self.recent_changes.changes.back().is_some_and(|last| last.at_ns == step.clock_ns)
    }

    /// The inodes that clients have changed after a log time, without those that were new. `None` if there
    /// are too many, or not all of them are remembered.
    pub(crate) fn inodes_changed_since(&self, step: Step, since_ns: u64) -> Option<Vec<FileId>> {
        let recent = &self.recent_changes;
        let later = recent.changes.iter().rev().take_while(|change| change.at_ns > since_ns);
        let files: BTreeSet<FileId> = later.map(|change| change.file).collect();
        // The log is shorter than it was if the masters were restored from a backup.
        let is_known = (recent.complete_since_ns..=step.clock_ns).contains(&since_ns);
        let is_known = is_known && files.len() <= CHANGED_FILES_MAX;
        is_known.then(|| files.into_iter().collect())
    }

    /// The inodes that other clients have changed after a log time, but at most `CHANGES_KEPT_MS` ago.
    /// `files` is `None` if there are too many, or not all are remembered. A limited client does not get
    /// purged inodes, whose former location is unknown.
    pub(crate) fn changes_by_others(
        &self,
        step: Step,
        is_visible: &dyn Fn(FileId) -> bool,
        client: ClientId,
        since_ns: u64,
    ) -> ChangedFiles {
        let recent = &self.recent_changes;
        let since_ns = since_ns.max(step.clock_ns.saturating_sub(CHANGES_KEPT_MS * 1_000_000));
        let mut files = BTreeMap::new();
        let later = recent.changes.iter().rev().take_while(|change| change.at_ns > since_ns);
        for change in later.filter(|change| change.client != client) {
            *files.entry(change.file).or_default() |= change.is_name_change;
        }
        files.retain(|file, _| is_visible(*file));
        let is_known = since_ns >= recent.complete_since_ns && files.len() <= CHANGED_FILES_MAX;
        ChangedFiles { until_ns: step.clock_ns, files: is_known.then(|| files.into_iter().collect()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, LogCommand, Metadata};
    use common::RequestId;
    use common::wire::client_master::{ExpectedKind, Mutation, Owner, SetTime};

    /// Applies a mutation of a client at a log time, in milliseconds.
    fn apply(state: &mut Metadata, client: u128, seq: u64, ms: u64, mutation: Mutation) {
        let request = RequestId { client: ClientId(client), seq };
        let command = Command::Mutate { request, lowest: seq.min(1), mutation };
        state.apply(&LogCommand { log_time_ns: ms * 1_000_000, wall_ns: 5, salt: 1, command });
    }

    fn mkdir(path: &str) -> Mutation {
        Mutation::Mkdir { path: path.into(), parents: false, mode: 0o755, owner: Owner::default() }
    }

    fn chmod(path: &str) -> Mutation {
        let atime = SetTime::Keep;
        let mtime = SetTime::Keep;
        Mutation::SetAttr { path: path.into(), mode: Some(0o700), atime, mtime, uid: None, gid: None }
    }

    #[test]
    fn clients_learn_which_known_inodes_others_have_changed() {
        let mut state = Metadata::new();
        apply(&mut state, 1, 1, 1, mkdir("/a"));
        let first = state.caches().changes_for(None, ClientId(2), 0);
        assert_eq!(first.files, Some(vec![(FileId::ROOT, false)]), "new inodes are in no cache");
        assert_eq!(
            state.caches().changes_for(None, ClientId(1), 0).files,
            Some(vec![]),
            "a client's own changes are left out"
        );
        assert_eq!(state.caches().changes_for(None, ClientId(2), first.until_ns).files, Some(vec![]));

        let a = state.lookup().stat(b"/a").unwrap().file;
        apply(&mut state, 1, 2, 2, chmod("/a"));
        let second = state.caches().changes_for(None, ClientId(2), first.until_ns);
        assert_eq!(second.files, Some(vec![(a, false)]));

        let unlink = Mutation::Unlink { path: "/a".into(), recursive: false, only: ExpectedKind::Anything };
        apply(&mut state, 1, 3, 3, unlink);
        let third = state.caches().changes_for(None, ClientId(2), second.until_ns);
        assert_eq!(third.files, Some(vec![(FileId::ROOT, false), (a, true)]));
    }

    #[test]
    fn changes_that_no_cache_can_still_contain_are_left_out() {
        let mut state = Metadata::new();
        apply(&mut state, 1, 1, 1, mkdir("/a"));
        apply(&mut state, 3, 1, 2 + CHANGES_KEPT_MS, mkdir("/a/b"));
        let a = state.lookup().stat(b"/a").unwrap().file;
        assert_eq!(state.caches().changes_for(None, ClientId(2), 0).files, Some(vec![(a, false)]));
    }

    #[test]
    fn the_answer_says_if_not_all_changes_are_remembered() {
        let mut recent = RecentChanges::from(5);
        let change =
            |at_ns| Change { at_ns, client: ClientId(1), file: FileId(at_ns % 2), is_name_change: false };
        recent.push(change(7));
        recent.push(Change { at_ns: 8, ..change(7) });
        assert_eq!(recent.changes.len(), 1, "equal changes are merged");

        let mut state = Metadata::new();
        state.apply(&LogCommand {
            log_time_ns: 9,
            wall_ns: 5,
            salt: 1,
            command: Command::Rules { number: 0 },
        });
        state.sharing_mut().recent_changes = recent;
        assert_eq!(state.caches().changes_for(None, ClientId(2), 4).files, None);
        assert_eq!(state.caches().changes_for(None, ClientId(2), 5).files, Some(vec![(FileId(1), false)]));

        (0..=CHANGES_MAX as u64).for_each(|n| state.sharing_mut().recent_changes.push(change(10 + n)));
        assert_eq!(state.sharing().recent_changes.changes.len(), CHANGES_MAX);
        assert_eq!(state.caches().changes_for(None, ClientId(2), 9).files, None);
    }
}
