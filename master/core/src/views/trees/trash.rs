//! The trash as a client sees it: its entries, and the paths that they had.

use super::Trees;
use crate::state::namespace::originals::{MissingDirectories, Original};
use crate::state::namespace::trash::{TrashKey, TrashRecord};
use crate::tree::refuse;
use crate::{Answer, ClientScope, ROOT, page};
use common::wire::client_master::TrashEntry;
use common::wire::path::Route;
use common::{Code, Feature, FileId};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of separately deleted ancestors that are followed to reconstruct a path. `rm -r` on a mount
/// deletes each directory on its own, so a deep tree has many.
const DELETED_ANCESTORS_MAX: usize = 100;

impl Trees<'_> {
    /// Selects the files that exist, but have no name or only names in deleted trees.
    pub fn orphans_among(self, files: &[FileId]) -> Vec<FileId> {
        let tree = self.namespace.tree();
        // Memoize: a request can repeat a file, and a file can have thousands of names in one deep directory.
        let mut orphans = BTreeMap::new();
        let mut live = BTreeMap::new();
        let mut counts = |parent: FileId| {
            !self.step.has(Feature::TrashGrace) || *live.entry(parent).or_insert_with(|| tree.is_live(parent))
        };
        let mut is_orphan =
            |file| tree.file(file).is_some() && !tree.parents(file).into_iter().any(&mut counts);
        files
            .iter()
            .copied()
            .filter(|file| *orphans.entry(*file).or_insert_with(|| is_orphan(*file)))
            .collect()
    }

    /// A page of the trash, oldest first. A limited client gets only what it may see.
    pub(crate) fn trash_for(
        self,
        by: Option<&ClientScope>,
        after: TrashKey,
        limit: usize,
    ) -> Vec<TrashEntry> {
        let visible =
            self.namespace.trash().restorable(after).filter(|(key, t)| self.may_see_trashed(by, **key, t));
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
    pub(crate) fn may_see(self, by: Option<&ClientScope>, inode: FileId) -> bool {
        by.is_none_or(|by| self.is_within(by.root, inode))
    }

    fn may_see_trashed(self, by: Option<&ClientScope>, key: TrashKey, trashed: &TrashRecord) -> bool {
        let directory = || Route::of(&trashed.path).map_or(ROOT, |route| route.from);
        self.may_see(by, key.1)
            && (by.is_none()
                || !self.namespace.trash().is_extra_link(self.namespace.tree(), key)
                || self.may_see(by, directory()))
    }

    /// The path that an entry of the trash had, as far as the client may see that. `known` remembers the
    /// paths of directories: for this client, and for one without a limit.
    pub(crate) fn trashed_path(
        self,
        by: Option<&ClientScope>,
        trashed: &TrashRecord,
        known: &mut BTreeMap<(FileId, bool), Option<Vec<u8>>>,
    ) -> Vec<u8> {
        let mut path_for = |by: Option<&ClientScope>, from| {
            let path = known.entry((from, by.is_some()));
            path.or_insert_with(|| self.visible_path(by, from, DELETED_ANCESTORS_MAX)).clone()
        };
        // The path of an object begins at its bucket, of which the client may see only a part.
        if let Some(limits) = by.filter(|_| self.step.has(Feature::TrashPathsFromAbove))
            && let Ok(route) = Route::of(&trashed.path)
            && self.namespace.tree().ancestors(limits.root).any(|directory| directory == route.from)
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
    fn visible_path(self, by: Option<&ClientScope>, directory: FileId, deletions: usize) -> Option<Vec<u8>> {
        if !self.may_see(by, directory) {
            return None;
        }
        if !self.step.has(Feature::TrashKeepsNames) {
            return self.namespace.tree().path_of(directory);
        }
        match self.namespace.tree().path_from_top(directory)? {
            (ROOT, path) if path.is_empty() => Some(b"/".to_vec()),
            (ROOT, path) => Some(path),
            (top, path) => {
                let deletions = deletions.checked_sub(1)?;
                let key = (self.namespace.trash().last_trashed(top)?, top);
                let deleted = self.namespace.trash().entries().get(&key).filter(|t| !t.path.is_empty())?;
                Some([deleted.original_path(|from| self.visible_path(by, from, deletions)), path].concat())
            }
        }
    }

    /// The newest entry of the trash that had this path, of those that the client may see.
    pub(crate) fn newest_trashed(self, by: Option<&ClientScope>, path: &[u8]) -> Answer<TrashKey> {
        let route = Route::of(path)?;
        let same = |t: &TrashRecord| {
            let known = Route::of(&t.path);
            // Compare the names first: they usually differ, and finding the path of a directory takes long.
            known.is_ok_and(|known| known.names.last() == route.names.last())
                && Route::of(&self.trashed_path(by, t, &mut BTreeMap::new()))
                    .is_ok_and(|known| known == route)
        };
        let mut newest_first = self.namespace.trash().restorable((0, FileId(0))).rev();
        let newest = newest_first.find(|(key, t)| same(t) && self.may_see_trashed(by, **key, t));
        newest.map_or_else(|| refuse(Code::NotInTrash, path), |(key, _)| Ok(*key))
    }

    /// The directories that are missing above `to`, where an entry of the trash is to be restored, each with its
    /// original. Empty if the path is invalid, and before `Feature::FaithfulRestores`.
    pub(crate) fn missing_directories(
        self,
        by: Option<&ClientScope>,
        key: TrashKey,
        to: &[u8],
    ) -> MissingDirectories {
        let tree = self.namespace.tree();
        let mut missing = MissingDirectories { below: ROOT, originals: vec![], has_settings: by.is_none() };
        let Ok(Route { from, mut names }) = Route::of(to) else { return missing };
        if !self.step.has(Feature::FaithfulRestores) || !tree.inodes().contains_key(&from) {
            return missing;
        }

        names.pop();
        missing.below = from;
        let mut existing = 0;
        while let Some(child) = names.get(existing).and_then(|name| tree.child(missing.below, name)) {
            missing.below = child;
            existing += 1;
        }
        if existing == names.len() || !tree.is_directory(missing.below) || !tree.is_live(missing.below) {
            return missing;
        }

        // The search begins at the top, since an existing directory may itself stand for a deleted one.
        let former = &names[..self.shared_depth(key, from, &names)];
        let deleted = self.directories_deleted_since(by, key, from, former);
        let known = self.former_ancestors(key);
        let trashed = Route::of(&self.namespace.trash().entries()[&key].path);
        let is_s3_key = trashed.is_ok_and(|route| route.from != ROOT && route.names.len() > 1);
        let mut above: Option<TrashKey> = None;
        for (depth, name) in names.iter().enumerate() {
            // A directory has left with the tree above it, or before that.
            let is_in_time = |at: u64| above.is_none_or(|(until, _)| at <= until);
            let entries = deleted.iter().filter(|(of, (at, _))| *of == depth && is_in_time(*at));
            let inner = above.and_then(|(at, directory)| Some((at, tree.child(directory, name)?)));
            let candidates =
                entries.map(|(_, key)| *key).chain(inner.filter(|(_, id)| tree.is_directory(*id)));
            above = candidates.min_by_key(|(_, id)| !known.contains(id));

            let original = match above {
                _ if depth < existing => continue,
                _ if depth >= former.len() => Original::None,
                Some((_, id)) => Original::Deleted(id),
                None if is_s3_key => Original::None,
                None => Original::Unknown,
            };
            missing.originals.push((name.to_vec(), original));
        }
        missing
    }

    /// How many of these directories, which begin at `from`, an entry of the trash had above it.
    fn shared_depth(self, key: TrashKey, from: FileId, names: &[&[u8]]) -> usize {
        let former = self.trashed_path(None, &self.namespace.trash().entries()[&key], &mut BTreeMap::new());
        let start = self.namespace.tree().path_of(from).unwrap_or_default();
        let (Ok(former), Ok(start)) = (Route::of(&former), Route::of(&start)) else { return names.len() };
        let rest = former.names.strip_prefix(&start.names[..]).unwrap_or_default();
        rest.iter().zip(names).take_while(|(old, new)| old == new).count()
    }

    /// The directories that were deleted along a path since an entry of the trash, oldest first. Each comes
    /// with the index of its name in `names`, which begin in the live directory `below`.
    fn directories_deleted_since(
        self,
        by: Option<&ClientScope>,
        since: TrashKey,
        below: FileId,
        names: &[&[u8]],
    ) -> Vec<(usize, TrashKey)> {
        let tree = self.namespace.tree();
        let start = tree.path_of(below).unwrap_or_default();
        let Ok(start) = Route::of(&start) else { return vec![] };
        let sought: BTreeSet<&[u8]> = names.iter().copied().collect();
        let mut known = BTreeMap::new();

        let later = self.namespace.trash().restorable((since.0.saturating_sub(1), FileId(u64::MAX)));
        let found = later.filter_map(|(key, trashed)| {
            let is_candidate = key.1 != since.1
                && sought.contains(Route::of(&trashed.path).ok()?.names.last()?)
                && tree.inodes().contains_key(&key.1)
                && tree.is_directory(key.1)
                && self.may_see_trashed(by, *key, trashed);
            let path = is_candidate.then(|| self.trashed_path(None, trashed, &mut known))?;
            let route = Route::of(&path).ok().filter(|route| route.from == ROOT)?;
            let rest = route.names.strip_prefix(&start.names[..]).filter(|rest| names.starts_with(rest))?;
            Some((rest.len().checked_sub(1)?, *key))
        });
        found.collect()
    }

    /// The directories that are known to have been above an entry of the trash. A path alone can mislead, since
    /// several directories may have had it.
    fn former_ancestors(self, mut key: TrashKey) -> BTreeSet<FileId> {
        let tree = self.namespace.tree();
        let trash = self.namespace.trash();
        let mut all = BTreeSet::new();
        for _ in 0..DELETED_ANCESTORS_MAX {
            let Some(route) = trash.entries().get(&key).and_then(|it| Route::of(&it.path).ok()) else {
                break;
            };
            all.extend(tree.upwards(route.from));
            let top = tree.top_ancestor(route.from);
            let Some(at) = trash.last_trashed(top) else { break };
            key = (at, top);
        }
        all
    }
}
