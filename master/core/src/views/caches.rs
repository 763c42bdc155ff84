//! Determines which entries in the mounts' caches a change affects.

mod objects;

use crate::requests::{FileUse, PathUse, describe_mutation};
use crate::state::sharing::truncations::Truncation;
use crate::tree::Tree;
use crate::{ClientScope, History, Namespace, Sharing, Step, Storage, Trees};
use common::wire::chunk_master::TruncationCursor;
use common::wire::client_master::{ChangedFiles, Mutation, SNAPSHOT_DIR};
use common::wire::delegation::{Change, ChangeKind};
use common::wire::path::Route;
use common::{ChunkHandle, ClientId, FileId, StoreId};

/// A cache entry of mounts (a name or an inode's attributes) that a change affects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AffectedEntry {
    /// The directory under which mounts cache the entry. The attributes of a file belong to each directory
    /// that names it, and those of a directory to itself. With a name, the attributes of the directory change
    /// as well.
    pub directory: FileId,
    /// The name that appears, leads elsewhere or disappears.
    pub name: Option<Vec<u8>>,
    /// The inode that has the name, or whose attributes change.
    pub inode: Option<FileId>,
    pub kind: CacheEffect,
}

/// How a change affects a cache entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CacheEffect {
    /// The entry stays as it is, but the change's path leads through it.
    Traversed,
    /// The entry changes, but path resolution does not depend on it.
    Changed,
    /// The entry changes, and path resolution depends on it: a directory's mode or owner, or a subdirectory's
    /// name.
    ChangedForPaths,
    /// The whole directory is delegated to one client.
    Delegated,
    /// A subtree is moved out of this directory, so clients that are limited to the directory may no longer
    /// see it.
    MovedOut,
    /// An implicit directory, which disappears with its last entry, loses entries. Changes that could empty
    /// it together are serialized, or none of them would know that it removes the directory.
    Shrinks {
        /// The number of entries that the change removes.
        by: u64,
        /// The number of entries before the change.
        of: u64,
    },
}

impl CacheEffect {
    /// Whether mounts must invalidate the entry. The other kinds only order changes, or end leases.
    pub fn needs_invalidation(self) -> bool {
        matches!(self, CacheEffect::Changed | CacheEffect::ChangedForPaths | CacheEffect::Delegated)
    }
}

/// The cacheable parts of a lookup's result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheableLookup {
    /// The directory and the last name, if the path has one.
    pub name: Option<(FileId, Vec<u8>)>,
    pub inode: Option<FileId>,
    pub is_directory: bool,
    /// The directory under which the inode's attributes are cached. `None` for a file that has no name, or is
    /// being overwritten.
    pub attr_directory: Option<FileId>,
}

/// Collects the cache entries that a change affects.
pub(crate) struct AffectedEntries<'a> {
    pub trees: Trees<'a>,
    tree: &'a Tree,
    pub list: Vec<AffectedEntry>,
}

impl AffectedEntries<'_> {
    /// Adds a path's last name (or its first missing one) and that inode's attributes as changed, and the
    /// names before it as traversed.
    pub fn add_name(&mut self, path: &[u8]) {
        let Ok(Route { from: mut at, names }) = Route::of(path) else { return };
        for (n, name) in names.iter().enumerate() {
            let inode = self.tree.child(at, name);
            let is_passed = inode.is_some() && n + 1 < names.len();
            let kind = match inode.is_some_and(|inode| self.tree.is_directory(inode)) {
                _ if is_passed => CacheEffect::Traversed,
                true => CacheEffect::ChangedForPaths,
                false => CacheEffect::Changed,
            };
            self.list.push(AffectedEntry { directory: at, name: Some(name.to_vec()), inode, kind });
            match inode.filter(|_| is_passed) {
                Some(inode) => at = inode,
                None => return self.add_attr_except(inode, false, Some(at)),
            }
        }
    }

    /// Adds an inode's attributes. `changes_permissions` says whether its mode or owner changes.
    pub fn add_attr(&mut self, inode: Option<FileId>, changes_permissions: bool) {
        self.add_attr_except(inode, changes_permissions, None);
    }

    /// Adds an inode's attributes under each of its directories except `named`, which is in the list already.
    fn add_attr_except(&mut self, inode: Option<FileId>, changes_permissions: bool, named: Option<FileId>) {
        let Some(inode) = inode.filter(|inode| self.tree.inodes().contains_key(inode)) else { return };
        let is_directory = self.tree.is_directory(inode);
        let kind = if is_directory && changes_permissions {
            CacheEffect::ChangedForPaths
        } else {
            CacheEffect::Changed
        };
        let homes = if is_directory { vec![inode] } else { self.tree.parents(inode) };
        for directory in homes.into_iter().filter(|home| Some(*home) != named) {
            self.list.push(AffectedEntry { directory, name: None, inode: Some(inode), kind });
        }
    }

    /// Adds the directories out of which a directory is moved when it gets the path `to`. Moved files need
    /// nothing: each request for their data is checked.
    fn add_moved_out(&mut self, moved: Option<FileId>, to: &[u8]) {
        let Some(moved) = moved.filter(|moved| self.tree.is_directory(*moved)) else { return };
        let Ok(Route { from: mut new, mut names }) = Route::of(to) else { return };
        names.pop();
        // `undelete` creates the directories that are missing.
        for name in names {
            let Some(next) = self.tree.child(new, name) else { break };
            new = next;
        }
        let roots = self.trees.namespace.client_roots();
        let stays: Vec<FileId> = roots.enclosing_dirs(new).collect();
        let left = roots.enclosing_dirs(moved).skip(1).filter(|at| !stays.contains(at));
        let place =
            |directory| AffectedEntry { directory, name: None, inode: None, kind: CacheEffect::MovedOut };
        self.list.extend(left.map(place));
    }

    /// Adds the attributes of the inode at a path as changed, and the path's names as traversed.
    pub fn add_attr_at(&mut self, path: &[u8]) {
        let Ok(Route { from: mut at, names }) = Route::of(path) else { return };
        for name in names {
            let Some(inode) = self.tree.child(at, name) else { return };
            let name = Some(name.to_vec());
            let kind = CacheEffect::Traversed;
            self.list.push(AffectedEntry { directory: at, name, inode: Some(inode), kind });
            at = inode;
        }
        self.add_attr(Some(at), true);
    }

    /// Adds all hard links of the file with the first changed name, since they can get the new contents, too.
    pub fn add_other_names(&mut self) {
        let last = self.list.iter().find(|place| place.kind != CacheEffect::Traversed);
        if let Some((at, inode)) = last.and_then(|place| Some((place.directory, place.inode?)))
            && self.tree.parents(inode).len() > 1
        {
            for (directory, name) in self.tree.names_of(inode, at, &[]) {
                let name = Some(name);
                let inode = Some(inode);
                self.list.push(AffectedEntry { directory, name, inode, kind: CacheEffect::Changed });
            }
        }
    }

    /// Adds the attributes of the inode that was last deleted at `path`, and the directories that it leaves
    /// when restored as `to`.
    pub fn add_restored(&mut self, path: &[u8], to: &[u8]) {
        let inode = self.trees.newest_trashed(None, path).ok().map(|(_, inode)| inode);
        self.add_attr(inode, false);
        self.add_moved_out(inode, to);
    }

    /// Adds the attributes of the file to which a cloned chunk is appended.
    pub fn add_clone_target(&mut self, fork: ChunkHandle) {
        self.add_attr(self.trees.history.clones().get(&fork).map(|clone| clone.file), false);
    }

    /// Adds the attributes of open files in deleted trees. When the tree is purged, these files lose their
    /// names without an invalidation, and later changes reach no cache. So they are invalidated now, and not
    /// cached again (`cacheable_lookup`).
    pub fn add_orphans(&mut self, files: &[FileId]) {
        self.trees.orphans_among(files).into_iter().for_each(|file| self.add_attr(Some(file), false));
    }

    pub fn add_delegated(&mut self, directory: FileId) {
        self.list.push(AffectedEntry { directory, name: None, inode: None, kind: CacheEffect::Delegated });
    }

    /// Adds the attributes of the inodes that a batch changes. The delegated directories themselves are in no
    /// cache.
    pub fn add_batch(&mut self, changes: &[Change]) {
        for change in changes {
            let (names, inode) = match &change.kind {
                ChangeKind::SetAttr { inode, .. } | ChangeKind::Link { file: inode, .. } => {
                    ([None, None], Some(*inode))
                }
                ChangeKind::Rename { from, to } => ([Some(from), Some(to)], None),
                ChangeKind::Unlink { place } => ([Some(place), None], None),
                ChangeKind::Make { .. } | ChangeKind::Name { .. } | ChangeKind::Discard { .. } => continue,
            };
            self.add_attr(inode, true);
            for place in names.into_iter().flatten() {
                self.add_attr(self.tree.child(place.directory, &place.name), false);
            }
        }
    }
}

/// Says what mounts may cache, and what mounts and stores must forget.
#[derive(Clone, Copy)]
pub struct Caches<'s> {
    pub(crate) namespace: &'s Namespace,
    pub(crate) storage: &'s Storage,
    pub(crate) history: &'s History,
    pub(crate) sharing: &'s Sharing,
    pub(crate) step: Step,
}

impl<'s> Caches<'s> {
    /// The cache entries that mounts must invalidate before a change is logged.
    pub fn affected_entries(self, mutation: &Mutation) -> Vec<AffectedEntry> {
        let change = describe_mutation(mutation);
        let mut places = AffectedEntries { trees: self.trees(), tree: self.namespace.tree(), list: vec![] };
        for used in &change.paths {
            match used.usage {
                PathUse::ReadsPolicy | PathUse::LooksUp | PathUse::ReadsDirectory | PathUse::ReadsTree => {}
                PathUse::SetsAttributes | PathUse::SetsAcl => places.add_attr_at(&used.path),
                // Entries below a removed directory need no invalidation: no path reaches them.
                PathUse::CreatesIfMissing
                | PathUse::Creates
                | PathUse::Removes
                | PathUse::RemovesTree
                | PathUse::Moves => places.add_name(&used.path),
            }
        }

        if let [a, b] = &change.paths[..]
            && (a.usage == PathUse::Moves || b.usage == PathUse::Moves)
        {
            places.add_moved_out(self.namespace.tree().resolve(&a.path).ok(), &b.path);
            places.add_moved_out(self.namespace.tree().resolve(&b.path).ok(), &a.path);
        }

        for (file, _) in change.files.iter().filter(|(_, how)| *how == FileUse::Writes) {
            places.add_attr(Some(*file), false);
        }
        let chunk = change.chunk.and_then(|(handle, _)| self.storage.chunks().get(&handle));
        places.add_attr(chunk.map(|chunk| chunk.file), false);

        if let Some(add) = &change.invalidation_finder {
            add(&mut places);
        }
        places.list
    }

    /// The cache entries that `Command::Overwritten` affects.
    pub fn entries_affected_by_chunk(self, handle: ChunkHandle) -> Vec<AffectedEntry> {
        let mut places = AffectedEntries { trees: self.trees(), tree: self.namespace.tree(), list: vec![] };
        places.add_attr(self.storage.chunks().get(&handle).map(|chunk| chunk.file), false);
        places.list
    }

    /// The parts of a lookup of this path that a mount could cache. Mounts look up one name at a time.
    pub fn cacheable_lookup(self, path: &[u8]) -> Option<CacheableLookup> {
        let tree = self.namespace.tree();
        let Route { from, names } = Route::of(path).ok()?;
        let (name, inode) = match names[..] {
            [] => (None, tree.inodes().contains_key(&from).then_some(from)),
            [name] if name != SNAPSHOT_DIR && tree.inodes().contains_key(&from) => {
                (Some((from, name.to_vec())), tree.child(from, name))
            }
            _ => return None,
        };
        let is_directory = inode.is_some_and(|inode| tree.is_directory(inode));
        let home = match (&name, inode) {
            (_, Some(inode)) if is_directory => Some(inode),
            (_, Some(inode)) if self.sharing.is_overwriting(inode) => None,
            (Some((directory, _)), Some(_)) => Some(*directory).filter(|at| tree.is_live(*at)),
            (None, Some(inode)) => tree.parents(inode).into_iter().find(|at| tree.is_live(*at)),
            (_, None) => None,
        };
        Some(CacheableLookup { name, inode, is_directory, attr_directory: home })
    }

    /// What other clients have changed since `since_ns`, as far as the caller may see it.
    pub(crate) fn changes_for(
        self,
        by: Option<&ClientScope>,
        client: ClientId,
        since_ns: u64,
    ) -> ChangedFiles {
        self.sharing.changes_by_others(self.step, &|file| self.trees().may_see(by, file), client, since_ns)
    }

    /// For a lease renewal: the store's new cursor, and its chunks that were truncated since `cursor`. The
    /// list is `None` if unknown, as for a cursor from another leader.
    pub fn truncations_for(
        self,
        store: StoreId,
        term: u64,
        cursor: TruncationCursor,
    ) -> (TruncationCursor, Option<Vec<ChunkHandle>>) {
        let since =
            if cursor.term == term { self.sharing.recent_truncations().since(cursor.number) } else { None };
        let affects_store = |truncation: &Truncation| match self.storage.chunk(truncation.handle) {
            Some(chunk) => {
                chunk.primary == store || self.storage.chunks().holders(chunk).replicas().contains(&store)
            }
            None => truncation.primary == store,
        };
        let handles = since.map(|truncations| {
            truncations.filter(affects_store).map(|truncation| truncation.handle).collect()
        });
        (TruncationCursor { term, number: self.sharing.recent_truncations().total_count() }, handles)
    }

    fn trees(self) -> Trees<'s> {
        Trees { namespace: self.namespace, history: self.history, step: self.step }
    }
}
