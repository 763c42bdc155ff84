//! The trash, and files without a name: both stay for a while, and are then deleted in bounded steps.

use crate::tree::inode::{Body, NOWHERE};
use crate::tree::name::Name;
use crate::tree::totals::Totals;
use crate::{Answer, ExpiredBefore, Limits, Metadata, ROOT, page};
use bincode::{Decode, Encode};
use common::limits::{
    CHUNK_BYTES_MAX, LINKS_MAX, ORPHAN_MS, ORPHAN_UNEXTENDED_FULL_MS, ORPHAN_UNEXTENDED_MS,
};
use common::wire::access::LIMITS_RULES;
use common::wire::chunk_master::Register;
use common::wire::client_master::TrashEntry;
use common::wire::path::Route;
use common::{ChunkHandle, Code, FileId, Refusal};
use imbl::OrdMap;
use std::collections::BTreeMap;
use std::ops::Bound;

/// Since this version, the trash keeps each deleted name, also if the file has others. What was deleted in a directory
/// is found by its old path after the directory was deleted, too.
pub(crate) const NAMES_RULES: u16 = 8;

/// Since this version, a limited client finds what was deleted in its directory by a path that began above it.
const PATH_FROM_ABOVE_RULES: u16 = 10;

/// How many deletions above each other are searched for a path. `rm -r` on a mount deletes a directory after what is
/// in it, so a deep tree has many.
const DELETIONS_MAX: usize = 100;

/// A deleted file or tree, or one of a file's names.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Trashed {
    /// The path it had; empty if it cannot be restored.
    pub(crate) path: Vec<u8>,
    /// Wall clock at its deletion, nanoseconds since 1970.
    pub(crate) deleted_ns: i64,
}

impl Trashed {
    /// The path that it had, from the root. A path that starts at an inode is completed, if that has a path
    /// now.
    fn path_before(&self, mut path_of: impl FnMut(FileId) -> Option<Vec<u8>>) -> Vec<u8> {
        let told = Route::of(&self.path).ok();
        let above = told.as_ref().and_then(|route| path_of(route.from));
        match (above, told) {
            (Some(above), Some(Route { names, .. })) => {
                let above = if above == b"/" { vec![] } else { above };
                std::iter::once(&above[..]).chain(names).collect::<Vec<_>>().join(&b'/')
            }
            _ => self.path.clone(),
        }
    }
}

/// The value of `ExpiredBefore::open_ns` at a time. Files that no client has asked to keep go sooner while
/// their space is needed.
pub fn open_before(now_ns: u64, is_space_needed: bool) -> u64 {
    let ms = if is_space_needed {
        ORPHAN_MS - ORPHAN_UNEXTENDED_MS + ORPHAN_UNEXTENDED_FULL_MS
    } else {
        ORPHAN_MS
    };
    now_ns.saturating_sub(ms * 1_000_000)
}

/// The space of the trash is needed when a store is fuller than this, in thousandths.
pub const CROWDED_PER_MILLE: u64 = 900;

/// Why a file without a name is kept for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) enum UnnamedReason {
    /// It has no name yet: a client is writing it.
    Upload,
    /// It has lost its name, and a client may have it open.
    Open,
    /// Like `Open`, and it is in the trash, too.
    Trashed,
}

/// The time to record for a file that loses its name now: it expires after `ORPHAN_UNEXTENDED_MS`, unless a
/// client asks to keep it.
fn unextended_since(now: u64) -> u64 {
    now.saturating_sub((ORPHAN_MS - ORPHAN_UNEXTENDED_MS) * 1_000_000)
}

/// Files without a name that must not be deleted yet. They expire if no client writes to them or asks to keep
/// them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Unnamed {
    /// The log time of the last write or request to keep it, and why it stays.
    files: OrdMap<FileId, (u64, UnnamedReason)>,
    by_time: OrdMap<(bool, u64, FileId), ()>,
}

impl Unnamed {
    pub fn contains(&self, file: FileId) -> bool {
        self.files.contains_key(&file)
    }

    /// Whether a file may get a name. One that is in the trash has to be restored from there.
    pub fn can_be_named(&self, file: FileId) -> bool {
        self.files.get(&file).is_some_and(|(_, why)| *why != UnnamedReason::Trashed)
    }

    /// Whether a file has no name yet.
    pub fn is_upload(&self, file: FileId) -> bool {
        self.files.get(&file).is_some_and(|(_, why)| *why == UnnamedReason::Upload)
    }

    /// Extends the time of a file that is here.
    pub fn keep(&mut self, file: FileId, now: u64) {
        if let Some((_, why)) = self.files.get(&file).copied() {
            self.put(file, now, why);
        }
    }

    pub fn put(&mut self, file: FileId, now: u64, why: UnnamedReason) {
        self.remove(file);
        self.files.insert(file, (now, why));
        self.by_time.insert((why == UnnamedReason::Upload, now, file), ());
    }

    /// Adds a file that has just lost its name, and that no client has asked to keep yet.
    pub fn put_orphan(&mut self, file: FileId, now: u64) {
        self.put(file, unextended_since(now), UnnamedReason::Open);
    }

    /// Whether there is a file that no client has asked to keep.
    fn has_unextended(&self, now: u64) -> bool {
        let first = self.by_time.range((false, 0, FileId(0))..).next();
        first.is_some_and(|((upload, at, _), ())| !upload && *at <= unextended_since(now))
    }

    /// Removes a file, and returns why it was kept, if it was.
    pub fn remove(&mut self, file: FileId) -> Option<UnnamedReason> {
        let (at, why) = self.files.remove(&file)?;
        self.by_time.remove(&(why == UnnamedReason::Upload, at, file));
        Some(why)
    }

    /// A file that has expired, if there is one.
    pub fn expired(&self, before: &ExpiredBefore) -> Option<FileId> {
        let oldest = |upload| self.by_time.range((upload, 0, FileId(0))..).next().map(|(key, ())| *key);
        let uploads = oldest(true).filter(|(_, at, _)| *at < before.uploads_ns);
        let open = oldest(false).filter(|(upload, at, _)| !upload && *at < before.open_ns);
        uploads.or(open).map(|(_, _, file)| file)
    }

    pub fn iter(&self) -> impl Iterator<Item = (FileId, &(u64, UnnamedReason))> {
        self.files.iter().map(|(file, held)| (*file, held))
    }
}

impl Metadata {
    /// Clients have these files open: those without a name are kept for longer. The masters have no list of open files, since
    /// each `open` and `close` would be an entry of their log.
    pub(crate) fn keep_orphans(&mut self, files: &[FileId]) {
        for file in self.orphans_among(files) {
            match self.unnamed.contains(file) {
                true => self.unnamed.keep(file, self.clock_ns),
                false => self.unnamed.put(file, self.clock_ns, UnnamedReason::Trashed),
            }
        }
    }

    /// Those of these files that exist and have no name.
    pub fn orphans_among(&self, files: &[FileId]) -> Vec<FileId> {
        let nameless =
            |file: &&FileId| self.tree.file(**file).is_some() && self.tree.inodes[*file].parent == NOWHERE;
        files.iter().filter(nameless).copied().collect()
    }

    pub(crate) fn put_trash(&mut self, key: (u64, FileId), trashed: Trashed) {
        self.trash.insert(key, trashed);
        self.trashed.insert((key.1, key.0), ());
    }

    pub(crate) fn take_trash(&mut self, key: (u64, FileId)) {
        self.trash.remove(&key);
        self.trashed.remove(&(key.1, key.0));
    }

    /// When a file was last moved into the trash, if it is there.
    fn last_trashed(&self, file: FileId) -> Option<u64> {
        self.trashed.range((file, 0)..=(file, u64::MAX)).next_back().map(|((_, at), ())| *at)
    }

    /// Whether an entry of the trash is only a name of a file that exists without it: the file has another name, or
    /// lost one later.
    fn is_spare_name(&self, (at, file): (u64, FileId)) -> bool {
        self.tree.inodes.contains_key(&file)
            && (self.tree.names(file) > 0 || self.last_trashed(file) > Some(at))
    }

    pub(crate) fn move_to_trash(&mut self, file: FileId, path: &[u8], deleted_ns: i64) {
        let path = path.to_vec();
        // One log entry can delete several names of a file. The last one stays the newest, and none is newer than a
        // directory that is deleted after them.
        if let Some(earlier) = self.trash.get(&(self.clock_ns, file)).cloned() {
            let free = (1..self.clock_ns).rev().find(|at| !self.trash.contains_key(&(*at, file)));
            free.into_iter().for_each(|at| self.put_trash((at, file), earlier.clone()));
        }
        self.put_trash((self.clock_ns, file), Trashed { path, deleted_ns });
    }

    /// Marks an inode for deletion at the next opportunity. It cannot be restored.
    pub(crate) fn mark_for_deletion(&mut self, file: FileId) {
        self.put_trash((0, file), Trashed { path: vec![], deleted_ns: 0 });
    }

    /// Deletes a file that has no name yet, at once.
    pub(crate) fn delete_unnamed(&mut self, file: FileId, now: i64) {
        self.unnamed.remove(file);
        self.delete_trashed(0, file, now);
    }

    /// What can be restored, oldest first, after this entry. That excludes inodes that are marked for
    /// deletion (time 0), and trash from before the trash was last emptied.
    fn visible_trash(
        &self,
        after: (u64, FileId),
    ) -> impl DoubleEndedIterator<Item = (&(u64, FileId), &Trashed)> {
        let from = after.max((self.emptied_ns.max(1) - 1, FileId(u64::MAX)));
        let visible = self.trash.range((Bound::Excluded(from), Bound::Unbounded));
        visible.filter(|(_, t)| !t.path.is_empty())
    }

    /// A page of the trash, oldest first.
    pub fn list_trash(&self, after: (u64, FileId), limit: usize) -> Vec<TrashEntry> {
        self.trash_for(None, after, limit)
    }

    /// The same, with only what a limited client may see.
    pub(crate) fn trash_for(
        &self,
        by: Option<&Limits>,
        after: (u64, FileId),
        limit: usize,
    ) -> Vec<TrashEntry> {
        let visible = self.visible_trash(after).filter(|(key, t)| self.may_see_trashed(by, **key, t));
        // Entries that were in one directory differ only in their names, so its path is looked up once.
        let mut known = BTreeMap::new();
        let entry = |((log_ns, file), t): (&(u64, FileId), &Trashed)| TrashEntry {
            file: *file,
            path: self.trashed_path(by, t, &mut known),
            deleted_ns: t.deleted_ns,
            log_ns: *log_ns,
        };
        page(visible.map(entry), limit, |t| t.path.len())
    }

    /// Whether a client may see an inode; `by` is `None` if it may see the whole tree.
    fn may_see(&self, by: Option<&Limits>, inode: FileId) -> bool {
        by.is_none_or(|by| self.is_within(by.root, inode))
    }

    /// Whether a client may see an entry of the trash.
    fn may_see_trashed(&self, by: Option<&Limits>, key: (u64, FileId), trashed: &Trashed) -> bool {
        let directory = || Route::of(&trashed.path).map_or(ROOT, |route| route.from);
        self.may_see(by, key.1) && (by.is_none() || !self.is_spare_name(key) || self.may_see(by, directory()))
    }

    /// The path that an entry of the trash had, as far as the client may see that. `known` remembers the paths of
    /// directories: for this client, and for one without a limit.
    fn trashed_path(
        &self,
        by: Option<&Limits>,
        trashed: &Trashed,
        known: &mut BTreeMap<(FileId, bool), Option<Vec<u8>>>,
    ) -> Vec<u8> {
        let mut path_for = |by: Option<&Limits>, from| {
            known
                .entry((from, by.is_some()))
                .or_insert_with(|| self.path_within(by, from, DELETIONS_MAX))
                .clone()
        };
        // The path of an object begins at its bucket, of which the client may see only a part.
        if let Some(limits) = by.filter(|_| self.rules >= PATH_FROM_ABOVE_RULES)
            && let Ok(route) = Route::of(&trashed.path)
            && self.tree.above(limits.root).any(|directory| directory == route.from)
            && let Some(own) = path_for(by, limits.root)
        {
            let whole = trashed.path_before(|from| path_for(None, from));
            if whole.strip_prefix(&own[..]).is_some_and(|rest| rest.starts_with(b"/")) {
                return whole;
            }
        }
        trashed.path_before(|from| path_for(by, from))
    }

    /// The path of a directory, if the client may see that: the present one, or the one that it had when it was
    /// deleted, through at most this many deletions.
    fn path_within(&self, by: Option<&Limits>, directory: FileId, deletions: usize) -> Option<Vec<u8>> {
        if !self.may_see(by, directory) {
            return None;
        }
        if self.rules < NAMES_RULES {
            return self.tree.path_of(directory);
        }
        match self.tree.path_from_top(directory)? {
            (ROOT, path) if path.is_empty() => Some(b"/".to_vec()),
            (ROOT, path) => Some(path),
            (top, path) => {
                let deletions = deletions.checked_sub(1)?;
                let deleted =
                    self.trash.get(&(self.last_trashed(top)?, top)).filter(|t| !t.path.is_empty())?;
                Some([deleted.path_before(|from| self.path_within(by, from, deletions)), path].concat())
            }
        }
    }

    /// The newest entry of the trash that had this path, of those that the client may see.
    pub(crate) fn newest_trashed(&self, by: Option<&Limits>, path: &[u8]) -> Answer<(u64, FileId)> {
        let route = Route::of(path)?;
        let same = |t: &Trashed| {
            let known = Route::of(&t.path);
            // Compare the names first: they usually differ, and finding the path of a directory takes long.
            known.is_ok_and(|known| known.names.last() == route.names.last())
                && Route::of(&self.trashed_path(by, t, &mut BTreeMap::new()))
                    .is_ok_and(|known| known == route)
        };
        let mut newest_first = self.visible_trash((0, FileId(0))).rev();
        let newest = newest_first.find(|(key, t)| same(t) && self.may_see_trashed(by, **key, t));
        match newest {
            Some((key, _)) => Ok(*key),
            None => Err(Refusal::new(Code::NotInTrash, String::from_utf8_lossy(path))),
        }
    }

    /// Restores the newest entry of the trash that had this path. `by` is the client if it is limited to a
    /// directory.
    pub(crate) fn undelete(
        &mut self,
        by: Option<&Limits>,
        path: &[u8],
        to: &[u8],
        now: i64,
    ) -> Answer<FileId> {
        let key = self.newest_trashed(by, path)?;
        let (parent, name) = self.parent_of(to, true, now)?;
        if self.tree.child(parent, &name).is_some() {
            return Err(Refusal::new(Code::Exists, String::from_utf8_lossy(to)));
        }
        match self.tree.names(key.1) {
            0 => self.within_quotas(parent, Totals::NOTHING, self.tree.weight(key.1), |_| false)?,
            LINKS_MAX.. => return Err(Refusal::new(Code::TooManyLinks, String::from_utf8_lossy(path))),
            _ => {}
        }
        self.take_trash(key);
        // Another of its names may have been in a directory that is being deleted.
        self.take_trash((0, key.1));
        self.unnamed.remove(key.1);
        self.homes.remove(&key.1);
        self.tree.link(parent, name, key.1, now);
        Ok(key.1)
    }

    /// Deletes what is older than the given log times, at most `budget` inodes.
    pub(crate) fn expire(&mut self, before: &ExpiredBefore, budget: u32, now: i64) {
        let trash_ns = before.trash_ns.max(self.emptied_ns);
        self.end_idle_clients(before.clients_ns, budget);
        self.sweep_snapshots(budget);
        self.drop_deletions_of_lost_stores(budget);
        self.expire_clones(budget);
        for _ in 0..budget {
            let Some(file) = self.unnamed.expired(before) else {
                break;
            };
            if self.unnamed.remove(file) != Some(UnnamedReason::Trashed) {
                self.mark_for_deletion(file);
            }
        }
        for _ in 0..budget {
            let Some(((at, file), _)) = self.trash.get_min().cloned() else {
                break;
            };
            if at > 0 && at >= trash_ns {
                break;
            }
            self.delete_trashed(at, file, now);
        }
    }

    /// Whether `expire` would find work, given these log times.
    pub fn has_expired(&self, before: &ExpiredBefore) -> bool {
        let trash_ns = before.trash_ns.max(self.emptied_ns);
        let trash = self.trash.get_min().is_some_and(|((at, _), _)| *at == 0 || *at < trash_ns);
        trash
            || self.has_leftovers()
            || self.has_deletions_of_lost_stores()
            || self.expired_clone().is_some()
            || self.unnamed.expired(before).is_some()
            || self.clients.values().any(|c| c.seen_ns < before.clients_ns)
    }

    /// By how many bytes the stores in service are too full, together.
    pub fn crowd(&self) -> u128 {
        let in_service = self.all_stores().filter(|(_, store)| store.session().is_some());
        let registers = in_service.map(|(_, store)| &store.register);
        let excess = |r: &Register| {
            // The limit is lower for a small store, which gets new chunks only while there is space for two.
            let most =
                (r.capacity / 1000 * CROWDED_PER_MILLE).min(r.capacity.saturating_sub(2 * CHUNK_BYTES_MAX));
            r.used.saturating_sub(most)
        };
        registers.map(excess).map(u128::from).sum()
    }

    /// Whether deleted files still take space that can become free: in the trash, which is emptied when
    /// stores are crowded; as files that no client seems to have open; or on a store that has to delete them.
    pub fn has_reclaimable_space(&self) -> bool {
        let deletes =
            |id| self.deletions.range((id, ChunkHandle(0))..=(id, ChunkHandle(u64::MAX))).next().is_some();
        !self.trash.is_empty()
            || self.unnamed.has_unextended(self.clock_ns)
            || self.all_stores().any(|(id, store)| store.session().is_some() && deletes(id))
    }

    /// If stores are crowded: the log time before which trash has to go to free enough space. At most
    /// `budget` entries are older than that.
    pub fn trash_to_delete_early(&self, budget: usize) -> Option<u64> {
        let mut wanted = self.crowd();
        let mut before = None;
        for (key, _) in self.trash.iter().take(budget) {
            if wanted == 0 {
                break;
            }
            before = Some(key.0 + 1);
            if !self.is_spare_name(*key) {
                wanted = wanted.saturating_sub(self.tree.weight(key.1).bytes);
            }
        }
        before
    }

    /// Deletes one inode of the trash. The entries of a directory are marked for deletion one by one first.
    fn delete_trashed(&mut self, at: u64, file: FileId, now: i64) {
        let Some(inode) = self.tree.inodes.get(&file).cloned() else {
            self.take_trash((at, file));
            return;
        };
        if self.rules >= NAMES_RULES && self.is_spare_name((at, file)) {
            return self.take_trash((at, file));
        }
        if self.unnamed.contains(file) {
            // A client has it open. It is deleted when none has.
            let seen = self.clock_ns;
            self.take_trash((at, file));
            self.unnamed.put(file, seen, UnnamedReason::Open);
            return;
        }
        if let Body::Directory { entries: 1.., .. } = inode.body {
            let range = (file, Name::new(&[]))..;
            let child = self.tree.dentries.range(range).next().map(|(k, v)| (k.clone(), *v));
            let ((parent, name), child) = child.expect("a directory that counts entries has one");
            assert_eq!(parent, file);
            // The entry may have another name elsewhere, and its change time must not go back. Earlier versions
            // set it to the modification time of the directory.
            let now = if self.rules < LIMITS_RULES { inode.mtime_ns } else { now };
            if !self.tree.unlink(parent, name.bytes(), now).1 {
                self.remember_home(child, parent);
                self.mark_for_deletion(child);
            }
            return;
        }
        if let Body::File(chunks) = &inode.body {
            for part in chunks.parts().iter().filter(|p| p.handle != ChunkHandle::HOLE) {
                self.release_chunk(part.handle);
            }
        }
        self.take_trash((at, file));
        self.tree.inodes.remove(&file);
        self.tree.policies.remove(&file);
        self.tree.extras.remove(&file);
        self.tree.tags.set(file, None);
        self.quotas.remove(&file);
        self.forget_home(file);
    }
}
