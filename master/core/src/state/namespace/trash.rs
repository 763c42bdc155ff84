//! The trash, and the deletion of everything that has expired, in bounded steps.

use crate::namespace::ledger::freed::trash_may_free_more;
use crate::namespace::unnamed::UnnamedReason;
use crate::tree::inode::{Body, NO_PARENT};
use crate::tree::totals::Totals;
use crate::tree::{Tree, refuse, require_at};
use crate::{Answer, ClientScope, ExpiryCutoffs, Metadata, ROOT, page};
use bincode::{Decode, Encode};
use common::limits::{LINKS_MAX, TRASH_MS};
use common::wire::client_master::TrashEntry;
use common::wire::path::Route;
use common::{ChunkHandle, Code, Feature, FileId, Rules};
use imbl::{OrdMap, OrdSet};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// Maximum number of separately deleted ancestors that are followed to reconstruct a path. `rm -r` on a mount
/// deletes each directory on its own, so a deep tree has many.
const DELETED_ANCESTORS_MAX: usize = 100;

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
    fn original_path(&self, mut path_of: impl FnMut(FileId) -> Option<Vec<u8>>) -> Vec<u8> {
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
    /// Trash from before this log time cannot be restored. `Metadata::trash_cutoff_ns` says when it is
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
    fn restorable(&self, after: TrashKey) -> impl DoubleEndedIterator<Item = (&TrashKey, &TrashRecord)> {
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
    fn expired(&self, before: &ExpiryCutoffs, rules: Rules) -> Option<TrashKey> {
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

impl Metadata {
    /// Keeps the deleted files that a client reports as open for longer. The masters have no list of open
    /// files, since each `open` and `close` would need a log entry.
    pub(crate) fn keep_orphans(&mut self, files: &[FileId]) {
        for file in self.orphans_among(files) {
            if self.unnamed.contains(file) {
                self.on_writer_seen(file)
            } else {
                self.unnamed.put(file, self.clock_ns, UnnamedReason::Trashed)
            }
            if !self.ledger.is_empty() && !self.unnamed.is_upload(file) {
                self.ledger.report_open(self.tree.top_ancestor(file), file, self.clock_ns);
            }
        }
    }

    /// Selects the files that exist, but have no name or only names in deleted trees.
    pub fn orphans_among(&self, files: &[FileId]) -> Vec<FileId> {
        // Memoize: a request can repeat a file, and a file can have thousands of names in one deep directory.
        let mut orphans = BTreeMap::new();
        let mut live = BTreeMap::new();
        let mut counts = |parent: FileId| {
            !self.rules.has(Feature::TrashGrace)
                || *live.entry(parent).or_insert_with(|| self.tree.is_live(parent))
        };
        let mut is_orphan =
            |file| self.tree.file(file).is_some() && !self.tree.parents(file).into_iter().any(&mut counts);
        files
            .iter()
            .copied()
            .filter(|file| *orphans.entry(*file).or_insert_with(|| is_orphan(*file)))
            .collect()
    }

    /// The value of `ExpiryCutoffs::trash_ns` at a time. Trash that was emptied stays until it is older than
    /// `claimed_ns` (`report_cutoff_ns`), since programs may have its files open.
    pub fn trash_cutoff_ns(&self, now_ns: u64, claimed_ns: u64) -> u64 {
        now_ns.saturating_sub(TRASH_MS * 1_000_000).max(self.trash.emptied_ns.min(claimed_ns))
    }

    /// Whether an entry of the trash is only a name of a file that exists without it: the file has another
    /// name, or lost one later.
    pub(crate) fn is_extra_link(&self, key: TrashKey) -> bool {
        let (at, file) = key;
        self.tree.inodes().contains_key(&file)
            && (self.tree.link_count(file) > 0 || self.trash.last_trashed(file) > Some(at))
    }

    /// Deletes a file that has no name yet, at once.
    pub(crate) fn delete_unnamed(&mut self, file: FileId, now: i64) {
        self.unnamed.remove(file);
        self.delete_trashed(0, file, now);
    }

    /// Deletes files that have no name in the live tree at once, with their entries in the trash and their
    /// names in deleted directories.
    /// Returns the paths of the trash entries that held them.
    pub(crate) fn purge(&mut self, files: &BTreeSet<FileId>, now: i64) -> Vec<Vec<u8>> {
        let tops: BTreeSet<FileId> =
            files.iter().flat_map(|file| [*file, self.tree.top_ancestor(*file)]).collect();
        let mut known = BTreeMap::new();
        let entries = self.trash.restorable((0, FileId(0))).filter(|((_, top), _)| tops.contains(top));
        let paths = entries.map(|(_, entry)| self.trashed_path(None, entry, &mut known)).collect();
        let directories: BTreeSet<FileId> = files.iter().flat_map(|file| self.tree.parents(*file)).collect();
        for directory in directories {
            let entries = self.tree.entries(directory).filter(|(file, _)| files.contains(file));
            for name in entries.map(|(_, name)| name.to_vec()).collect::<Vec<_>>() {
                self.tree.unlink(directory, &name, now);
            }
        }
        for &file in files {
            while let Some(at) = self.trash.last_trashed(file) {
                self.take_from_trash((at, file));
            }
            self.delete_unnamed(file, now);
        }
        paths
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
            if !self.is_extra_link(key) {
                self.trash.mark_for_deletion(key.1);
            }
            self.take_from_trash(key);
        }
    }

    fn take_from_trash(&mut self, key: TrashKey) {
        self.trash.take(key);
        self.ledger.mark_dirty(key.1);
    }

    /// A page of the trash, oldest first. A limited client gets only what it may see.
    pub(crate) fn trash_for(
        &self,
        by: Option<&ClientScope>,
        after: TrashKey,
        limit: usize,
    ) -> Vec<TrashEntry> {
        let visible = self.trash.restorable(after).filter(|(key, t)| self.may_see_trashed(by, **key, t));
        // Entries that were in one directory differ only in their names, so its path is looked up once.
        let mut known = BTreeMap::new();
        let entry = |((log_ns, file), t): (&TrashKey, &TrashRecord)| TrashEntry {
            file: *file,
            path: self.trashed_path(by, t, &mut known),
            deleted_ns: t.deleted_ns,
            log_ns: *log_ns,
        };
        page(visible.map(entry), limit, |t| t.path.len())
    }

    /// Whether a client may see an inode; `by` is `None` if it may see the whole tree.
    fn may_see(&self, by: Option<&ClientScope>, inode: FileId) -> bool {
        by.is_none_or(|by| self.is_within(by.root, inode))
    }

    fn may_see_trashed(&self, by: Option<&ClientScope>, key: TrashKey, trashed: &TrashRecord) -> bool {
        let directory = || Route::of(&trashed.path).map_or(ROOT, |route| route.from);
        self.may_see(by, key.1) && (by.is_none() || !self.is_extra_link(key) || self.may_see(by, directory()))
    }

    /// The path that an entry of the trash had, as far as the client may see that. `known` remembers the
    /// paths of directories: for this client, and for one without a limit.
    fn trashed_path(
        &self,
        by: Option<&ClientScope>,
        trashed: &TrashRecord,
        known: &mut BTreeMap<(FileId, bool), Option<Vec<u8>>>,
    ) -> Vec<u8> {
        let mut path_for = |by: Option<&ClientScope>, from| {
            let path = known.entry((from, by.is_some()));
            path.or_insert_with(|| self.visible_path(by, from, DELETED_ANCESTORS_MAX)).clone()
        };
        // The path of an object begins at its bucket, of which the client may see only a part.
        if let Some(limits) = by.filter(|_| self.rules.has(Feature::TrashPathsFromAbove))
            && let Ok(route) = Route::of(&trashed.path)
            && self.tree.ancestors(limits.root).any(|directory| directory == route.from)
            && let Some(own) = path_for(by, limits.root)
        {
            let whole = trashed.original_path(|from| path_for(None, from));
            if whole.strip_prefix(&own[..]).is_some_and(|rest| rest.starts_with(b"/")) {
                return whole;
            }
        }
        trashed.original_path(|from| path_for(by, from))
    }

    /// The current or former path of a directory, if the client may see it. Follows at most `deletions`
    /// deleted ancestors.
    fn visible_path(&self, by: Option<&ClientScope>, directory: FileId, deletions: usize) -> Option<Vec<u8>> {
        if !self.may_see(by, directory) {
            return None;
        }
        if !self.rules.has(Feature::TrashKeepsNames) {
            return self.tree.path_of(directory);
        }
        match self.tree.path_from_top(directory)? {
            (ROOT, path) if path.is_empty() => Some(b"/".to_vec()),
            (ROOT, path) => Some(path),
            (top, path) => {
                let deletions = deletions.checked_sub(1)?;
                let key = (self.trash.last_trashed(top)?, top);
                let deleted = self.trash.entries.get(&key).filter(|t| !t.path.is_empty())?;
                Some([deleted.original_path(|from| self.visible_path(by, from, deletions)), path].concat())
            }
        }
    }

    /// The newest entry of the trash that had this path, of those that the client may see.
    pub(crate) fn newest_trashed(&self, by: Option<&ClientScope>, path: &[u8]) -> Answer<TrashKey> {
        let route = Route::of(path)?;
        let same = |t: &TrashRecord| {
            let known = Route::of(&t.path);
            // Compare the names first: they usually differ, and finding the path of a directory takes long.
            known.is_ok_and(|known| known.names.last() == route.names.last())
                && Route::of(&self.trashed_path(by, t, &mut BTreeMap::new()))
                    .is_ok_and(|known| known == route)
        };
        let mut newest_first = self.trash.restorable((0, FileId(0))).rev();
        let newest = newest_first.find(|(key, t)| same(t) && self.may_see_trashed(by, **key, t));
        newest.map_or_else(|| refuse(Code::NotInTrash, path), |(key, _)| Ok(*key))
    }

    /// Restores the newest entry of the trash that had this path. `by` is the client if it is limited to a
    /// directory.
    pub(crate) fn undelete(
        &mut self,
        by: Option<&ClientScope>,
        path: &[u8],
        to: &[u8],
        now: i64,
    ) -> Answer<FileId> {
        let key = self.newest_trashed(by, path)?;
        let (parent, name) = self.parent_of(to, true, now)?;
        require_at(self.tree.child(parent, &name).is_none(), Code::Exists, to)?;
        match self.tree.link_count(key.1) {
            0 => self.check_name_quotas(key.1, parent, Totals::NOTHING, self.quota_cost(key.1))?,
            LINKS_MAX.. => return refuse(Code::TooManyLinks, path),
            _ => {}
        }
        self.trash.take(key);
        // Cancel a pending purge: another name of the file may have been in a directory that is being
        // deleted.
        self.trash.take((0, key.1));
        self.forget_unnamed(key.1);
        self.tree.link(parent, name, key.1, now);
        self.return_links_to(key.1);
        Ok(key.1)
    }

    /// Deletes what is older than the given log times, at most `budget` inodes.
    pub(crate) fn expire(&mut self, before: &ExpiryCutoffs, budget: u32, now: i64) {
        self.clients.remove_idle_clients(before.clients_ns, budget);
        self.sweep_snapshots(budget);
        self.removals.drop_deletions_of_lost_stores(&self.stores, budget);
        self.expire_clones(budget);
        for _ in 0..budget {
            let Some(file) = self.unnamed.expired(before) else { break };
            if self.unnamed.remove(file) != Some(UnnamedReason::Trashed) {
                self.discard_unnamed(file);
            }
        }
        for _ in 0..budget {
            let Some((at, file)) = self.trash.expired(before, self.rules) else { break };
            self.delete_trashed(at, file, now);
        }
    }

    /// Whether `expire` would find work, given these log times.
    pub fn has_expired(&self, before: &ExpiryCutoffs) -> bool {
        self.trash.expired(before, self.rules).is_some()
            || self.snapshots.leftover_chunk().is_some()
            || self.removals.deletions_on(self.stores.declared_lost()).next().is_some()
            || self.expired_clone().is_some()
            || self.unnamed.expired(before).is_some()
            || self.clients.all().values().any(|c| c.last_request_ns < before.clients_ns)
    }

    /// Whether deleted files still take space that can become free: in the trash, which is emptied when
    /// stores are crowded; as files that no client seems to have open; or on a store that has to delete them.
    pub fn has_reclaimable_space(&self) -> bool {
        self.has_reclaimable_space_after(0)
    }

    /// Like `has_reclaimable_space`, but ignores trash up to this log time
    /// (`ReclaimFinding::exhausted_until_ns`).
    pub fn has_reclaimable_space_after(&self, useless_until_ns: u64) -> bool {
        let in_service = self.stores.keys().copied().filter(|id| self.stores.is_up(*id));
        trash_may_free_more(&self.trash, useless_until_ns)
            || self.unnamed.has_unrenewed_orphans(self.clock_ns)
            || self.removals.deletions_on(in_service).next().is_some()
    }

    /// Deletes one inode of the trash. The entries of a directory are marked for deletion one by one first.
    fn delete_trashed(&mut self, at: u64, file: FileId, now: i64) {
        let Some(inode) = self.tree.inodes().get(&file).cloned() else {
            return self.take_from_trash((at, file));
        };
        if self.rules.has(Feature::TrashKeepsNames) && self.is_extra_link((at, file)) {
            return self.take_from_trash((at, file));
        }
        if self.unnamed.contains(file) {
            // A client has the file open, so its deletion waits until it is closed.
            self.take_from_trash((at, file));
            return self.unnamed.put(file, self.clock_ns, UnnamedReason::Open);
        }
        if let Body::Directory { entries: 1.., .. } = inode.body {
            let (child, name) =
                self.tree.entries(file).next().expect("a directory that counts entries has one");
            let name = name.to_vec();
            // The entry may have another name elsewhere, and its change time must not go back. Earlier
            // versions set it to the modification time of the directory.
            let now = if !self.rules.has(Feature::LimitedClients) { inode.mtime_ns } else { now };
            if !self.tree.unlink(file, &name, now).1 {
                self.record_orphan_root(child, file);
                self.charge_to_quotas(child, file);
                self.trash.mark_for_deletion(child);
            }
            return;
        }
        if let Body::File(chunks) = &inode.body {
            for part in chunks.parts().iter().filter(|p| p.handle != ChunkHandle::HOLE) {
                self.release_chunk(part.handle);
            }
        }
        self.take_from_trash((at, file));
        self.tree.remove_inode(file);
        self.quotas.remove(&file);
        self.erasure_policies.remove(&file);
        self.cold_policies.remove(&file);
        self.retention.forget_directory(file);
        self.lifecycles.remove(file);
        self.forget_orphan_root(file);
    }

    pub fn trash_count(&self) -> u64 {
        self.trash.entries.len() as u64
    }
}
