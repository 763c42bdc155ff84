//! The trash: deleted names, which can be restored until they expire. `ops::expiry` then deletes their files.

use super::Namespace;
use crate::state::Step;
use crate::tree::inode::NO_PARENT;
use crate::tree::totals::Totals;
use crate::tree::{Tree, refuse, require_at};
use crate::{Answer, ExpiryCutoffs};
use bincode::{Decode, Encode};
use common::limits::{LINKS_MAX, TRASH_MS};
use common::wire::path::Route;
use common::{Code, Feature, FileId, Rules};
use imbl::{OrdMap, OrdSet};
use std::collections::BTreeSet;
use std::ops::Bound;

/// An entry of the trash: the log time of the deletion, and the inode.
pub(crate) type TrashKey = (u64, FileId);

/// A deleted file or tree, or one of a file's names.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct TrashRecord {
    /// The path before the deletion; empty if the entry cannot be restored.
    pub(crate) path: Vec<u8>,
    /// Wall clock at its deletion, nanoseconds since 1970.
    pub(crate) deleted_ns: i64,
}

impl TrashRecord {
    /// The absolute path before the deletion. A path that starts at an inode is completed with `path_of`, if
    /// possible.
    pub(crate) fn original_path(&self, mut path_of: impl FnMut(FileId) -> Option<Vec<u8>>) -> Vec<u8> {
        let route = Route::of(&self.path).ok();
        let above = route.as_ref().and_then(|route| path_of(route.from));
        match (above, route) {
            (Some(above), Some(Route { names, .. })) => {
                let above = if above == b"/" { vec![] } else { above };
                std::iter::once(&above[..]).chain(names).collect::<Vec<_>>().join(&b'/')
            }
            _ => self.path.clone(),
        }
    }
}

/// Deleted files and trees that are not purged yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trash {
    /// Ordered by the log time of the deletion. Time 0 marks an inode that is to be purged, and cannot be
    /// restored.
    entries: OrdMap<TrashKey, TrashRecord>,
    by_file: OrdMap<(FileId, u64), ()>,
    /// The nearest directory that had a quota, for the entries that were deleted below one.
    quotas: OrdMap<TrashKey, FileId>,
    by_quota: OrdSet<(FileId, TrashKey)>,
    /// The number of entries for each directory with a quota.
    counts_by_quota: OrdMap<FileId, u64>,
    /// Trash from before this log time cannot be restored. `Namespace::trash_cutoff_ns` says when it is
    /// deleted.
    emptied_ns: u64,
}

impl Trash {
    pub fn entries(&self) -> &OrdMap<TrashKey, TrashRecord> {
        &self.entries
    }

    pub fn emptied_ns(&self) -> u64 {
        self.emptied_ns
    }

    pub fn empty_before(&mut self, ns: u64) {
        self.emptied_ns = self.emptied_ns.max(ns);
    }

    pub fn put(&mut self, key: TrashKey, trashed: TrashRecord) {
        self.entries.insert(key, trashed);
        self.by_file.insert((key.1, key.0), ());
    }

    /// Removes an entry. Returns the quota to whose trash it belonged.
    fn take(&mut self, key: TrashKey) -> Option<FileId> {
        self.entries.remove(&key);
        self.by_file.remove(&(key.1, key.0));
        let quota = self.quotas.remove(&key)?;
        self.by_quota.remove(&(quota, key));
        match self.count_of(quota) - 1 {
            0 => self.counts_by_quota.remove(&quota),
            count => self.counts_by_quota.insert(quota, count),
        };
        Some(quota)
    }

    /// Assigns an entry that has no quota yet to a quota's trash.
    pub fn set_quota(&mut self, key: TrashKey, quota: Option<FileId>) {
        if let Some(quota) = quota {
            self.quotas.insert(key, quota);
            self.by_quota.insert((quota, key));
            *self.counts_by_quota.entry(quota).or_default() += 1;
        }
    }

    pub fn quotas_of_entries(&self) -> &OrdMap<TrashKey, FileId> {
        &self.quotas
    }

    pub fn quota_of(&self, key: TrashKey) -> Option<FileId> {
        self.quotas.get(&key).copied()
    }

    /// The directories that have a trash of their own.
    pub fn quotas(&self) -> impl Iterator<Item = FileId> {
        self.counts_by_quota.keys().copied()
    }

    pub fn count_of(&self, quota: FileId) -> u64 {
        self.counts_by_quota.get(&quota).copied().unwrap_or(0)
    }

    /// The entries in a quota's trash, oldest first.
    pub fn entries_of(&self, quota: FileId) -> impl Iterator<Item = TrashKey> {
        let rest = self.by_quota.range((quota, (0, FileId(0)))..);
        rest.take_while(move |(of, _)| *of == quota).map(|(_, key)| *key)
    }

    /// Each inode that has entries, once.
    pub fn files(&self) -> impl Iterator<Item = FileId> {
        let mut last = None;
        self.by_file.keys().map(|(file, _)| *file).filter(move |file| last.replace(*file) != Some(*file))
    }

    /// When a file was last moved into the trash, if it is there.
    pub fn last_trashed(&self, file: FileId) -> Option<u64> {
        self.by_file.range((file, 0)..=(file, u64::MAX)).next_back().map(|((_, at), ())| *at)
    }

    /// Whether an entry of the trash is only a name of a file that exists without it: the file has another
    /// name, or lost one later.
    pub(crate) fn is_extra_link(&self, tree: &Tree, key: TrashKey) -> bool {
        let (at, file) = key;
        tree.inodes().contains_key(&file) && (tree.link_count(file) > 0 || self.last_trashed(file) > Some(at))
    }

    /// Adds an entry, to the trash of this quota if there is one.
    pub fn add(&mut self, key: TrashKey, trashed: TrashRecord, quota: Option<FileId>) {
        let (clock_ns, file) = key;
        // One log entry can delete several names of a file, whose keys would collide. Backdate the earlier
        // name, so that the order of deletions is kept.
        if let Some(earlier) = self.entries.get(&(clock_ns, file)).cloned() {
            let free = (1..clock_ns).rev().find(|at| !self.entries.contains_key(&(*at, file)));
            let quota = self.take(key);
            if let Some(at) = free {
                self.put((at, file), earlier);
                self.set_quota((at, file), quota);
            }
        }
        self.put(key, trashed);
        self.set_quota(key, quota);
    }

    /// Marks an inode for deletion at the next opportunity. It cannot be restored.
    pub fn mark_for_deletion(&mut self, file: FileId) {
        self.put((0, file), TrashRecord { path: vec![], deleted_ns: 0 });
    }

    /// The restorable entries, oldest first, after this entry. That excludes inodes that are marked for
    /// deletion (time 0), and trash from before the trash was last emptied.
    pub(crate) fn restorable(
        &self,
        after: TrashKey,
    ) -> impl DoubleEndedIterator<Item = (&TrashKey, &TrashRecord)> {
        let from = after.max((self.emptied_ns.max(1) - 1, FileId(u64::MAX)));
        let visible = self.entries.range((Bound::Excluded(from), Bound::Unbounded));
        visible.filter(|(_, t)| !t.path.is_empty())
    }

    /// Restarts the retention period of all entries after a recovery, since users may have restored them
    /// after the recovered state.
    pub fn restart_retention(&mut self, clock_ns: u64) {
        let from = (self.emptied_ns.max(1), FileId(0));
        let visible: Vec<_> =
            self.entries.range(from..).map(|(key, trashed)| (*key, trashed.clone())).collect();
        // Keep the entries' order, by which the newest entry for a path is found.
        let times = clock_ns.saturating_sub(visible.len() as u64)..;
        let quotas: Vec<_> = visible.iter().map(|(key, _)| self.take(*key)).collect();
        for (((key, trashed), quota), at) in visible.into_iter().zip(quotas).zip(times) {
            let key = (at.max(key.0), key.1);
            self.take(key);
            self.put(key, trashed);
            self.set_quota(key, quota);
        }
    }

    /// The oldest entry, if it has expired.
    pub(crate) fn expired(&self, before: &ExpiryCutoffs, rules: Rules) -> Option<TrashKey> {
        let (key, _) = self.entries.get_min()?;
        let is_emptied_at_once = !rules.has(Feature::TrashGrace) && key.0 < self.emptied_ns;
        (key.0 == 0 || key.0 < before.trash_ns || is_emptied_at_once).then_some(*key)
    }

    /// Panics if the trash contradicts itself or the tree.
    pub fn check(&self, tree: &Tree, rules: Rules) {
        for (at, file) in self.entries.keys() {
            let named = tree.inodes().get(file).is_some_and(|inode| inode.parent != NO_PARENT);
            assert!(
                !named || *at > 0 && rules.has(Feature::TrashKeepsNames),
                "{file} lies in the trash, and has a name"
            );
        }
        let by_file = self.entries.keys().map(|(at, file)| (*file, *at)).collect::<BTreeSet<_>>();
        assert!(self.by_file.keys().eq(by_file.iter()), "the index of the trash is wrong");
        let mut rebuilt = Trash::default();
        for (key, quota) in &self.quotas {
            assert!(self.entries.contains_key(key), "{key:?} belongs to a quota, and is not in the trash");
            rebuilt.set_quota(*key, Some(*quota));
        }
        assert_eq!(
            (&rebuilt.by_quota, &rebuilt.counts_by_quota),
            (&self.by_quota, &self.counts_by_quota),
            "the trash of quotas is wrong"
        );
    }
}

impl Namespace {
    /// The value of `ExpiryCutoffs::trash_ns` at a time. Trash that was emptied stays until it is older than
    /// `claimed_ns` (`report_cutoff_ns`), since programs may have its files open.
    pub fn trash_cutoff_ns(&self, now_ns: u64, claimed_ns: u64) -> u64 {
        now_ns.saturating_sub(TRASH_MS * 1_000_000).max(self.trash.emptied_ns.min(claimed_ns))
    }

    /// Marks an unnamed file for deletion at the next opportunity.
    pub(crate) fn discard_unnamed(&mut self, file: FileId) {
        self.unnamed.remove(file);
        self.trash.mark_for_deletion(file);
        self.ledger.forget_put(file);
        self.ledger.mark_dirty(file);
    }

    /// Expires a trash entry early, if it still exists.
    pub(super) fn expire_trashed(&mut self, key: TrashKey) {
        if self.trash.entries.contains_key(&key) {
            if !self.trash.is_extra_link(&self.tree, key) {
                self.trash.mark_for_deletion(key.1);
            }
            self.take_from_trash(key);
        }
    }

    pub(crate) fn take_from_trash(&mut self, key: TrashKey) {
        self.trash.take(key);
        self.ledger.mark_dirty(key.1);
    }

    /// Restores the newest entry of the trash that had this path. `by` is the client if it is limited to a
    /// directory.
    pub(crate) fn undelete(
        &mut self,
        step: Step,
        key: TrashKey,
        path: &[u8],
        to: &[u8],
        now: i64,
    ) -> Answer<FileId> {
        let (parent, name) = self.parent_of(step, to, true, now)?;
        require_at(self.tree.child(parent, &name).is_none(), Code::Exists, to)?;
        match self.tree.link_count(key.1) {
            0 => {
                let cost = self.quotas().cost(step, key.1);
                self.quotas().check_name(step, key.1, parent, Totals::NOTHING, cost)?
            }
            LINKS_MAX.. => return refuse(Code::TooManyLinks, path),
            _ => {}
        }
        self.trash.take(key);
        // Cancel a pending purge: another name of the file may have been in a directory that is being
        // deleted.
        self.trash.take((0, key.1));
        self.forget_unnamed(key.1);
        self.tree.link(parent, name, key.1, now);
        self.quotas_mut().return_links_to(step, key.1);
        Ok(key.1)
    }

    pub fn trash_count(&self) -> u64 {
        self.trash.entries.len() as u64
    }

    /// Whether the current change puts what it deletes from this directory into the trash.
    pub(super) fn keeps_deleted(&self, step: Step, directory: FileId) -> bool {
        self.tree.has_trash(directory) || step.keeps_history
    }

    /// The path under which the trash keeps a name that is deleted by `path`, if it keeps it.
    pub(crate) fn path_in_trash(
        &self,
        step: Step,
        parent: FileId,
        name: &[u8],
        path: &[u8],
    ) -> Option<Vec<u8>> {
        if self.keeps_deleted(step, parent) {
            return Some(path.to_vec());
        }
        // An empty directory is kept, too: the paths of the files that a mount has deleted there begin at it.
        let id = self.tree.child(parent, name)?;
        (step.has(Feature::TrashOfAnyPolicy) && self.tree.switches_trash_on(id)).then(|| {
            // The path must not begin at a directory above, which would be deleted without a trace.
            let whole = self.tree.path_of(id).filter(|whole| Route::of(whole).is_ok());
            whole.unwrap_or_else(|| path.to_vec())
        })
    }
}
