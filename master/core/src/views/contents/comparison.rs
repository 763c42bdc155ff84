//! Finds the changes that turn one version of a directory's tree into another.
//!
//! Names and attributes come from the parts of the two trees that are not shared. Data has changed only where
//! a file has other chunks or lengths, or where a fork replaces a chunk in one version alone. Times prove
//! nothing about data, since programs set them back.
//!
//! The changes and their order depend on names and attributes alone, not on ids. So a new leader can continue
//! a list, and a receiver can compare the list of its copy with that of the original.

use super::Contents;
use super::walk::{KeptPath, KeptPaths, Subtree, Visit, Walk};
use crate::tree::Tree;
use crate::tree::inode::{Body, FilePart, Origin};
use crate::{Answer, ClientScope};
use common::wire::client_master::FileKind;
use common::wire::client_master::differences::{
    Change, Difference, DifferenceQuery, InodeAttributes, InodeChange, Step, TreeVersion,
};
use common::{ChunkHandle, FileId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// What has changed of an inode that both sides have.
#[derive(Clone, Copy, Default)]
struct Changed {
    attributes: bool,
    data: bool,
}

/// The new names of an inode that both sides have.
#[derive(Default)]
struct NewNames {
    /// The slot and the path of each.
    slots: VecDeque<(u64, KeptPath)>,
    /// How many names the inode loses. As many of the new ones are moves, and the others are links.
    lost: usize,
}

type Emit<'a> = &'a mut dyn FnMut(Difference) -> Answer<()>;

/// Two versions of a tree. A comparison keeps nothing else of the masters' state alive, so it can wait long
/// for its reader.
pub struct Comparison {
    base: Subtree,
    goal: Subtree,
    changed: BTreeMap<FileId, Changed>,
}

/// The number of a snapshot, or 0 for the live tree.
fn number_of(version: TreeVersion) -> u64 {
    if let TreeVersion::Snapshot(number) = version { number } else { 0 }
}

impl Contents<'_> {
    /// Checks that a client may compare these versions. Returns the number of the later snapshot, or 0.
    pub fn check_comparison(self, by: Option<&ClientScope>, query: &DifferenceQuery) -> Answer<u64> {
        self.trees().require_visible_directory(by, query.directory)?;
        for version in [query.base, query.goal] {
            if let TreeVersion::Snapshot(number) = version {
                self.history.require_snapshot_of(query.directory, number)?;
            }
        }
        Ok(number_of(query.base).max(number_of(query.goal)))
    }

    /// Compares two versions that `check_comparison` has accepted in this state. The time grows with the
    /// changes in the whole cluster.
    pub fn compare(self, query: &DifferenceQuery) -> Comparison {
        let [base, goal] = [query.base, query.goal].map(|version| match version {
            TreeVersion::Empty => Subtree::new(Tree::new(), None),
            TreeVersion::Snapshot(number) => {
                Subtree::new(self.history.snapshots()[&number].tree.clone(), Some(query.directory))
            }
            TreeVersion::Live => Subtree::new(self.namespace.tree().clone(), Some(query.directory)),
        });

        let mut changed = BTreeMap::new();
        if !base.is_empty() && !goal.is_empty() {
            let old = base.tree();
            let new = goal.tree();
            let inodes = new.inodes().diff_from(old.inodes()).map(|(id, _)| id);
            let extras = new.extras().diff_from(old.extras()).map(|(id, _)| id);
            let tags = new.tags().diff_from(old.tags()).map(|(id, _)| id);
            let all = inodes.chain(extras).chain(tags).chain(self.files_forked_between(query));
            for id in all.filter(|id| base.contains(*id) && goal.contains(*id)).collect::<BTreeSet<_>>() {
                let attributes = attributes_of(old, id) != attributes_of(new, id);
                let data = self.parts_as_of(query.base, old, id) != self.parts_as_of(query.goal, new, id);
                if attributes || data {
                    changed.insert(id, Changed { attributes, data });
                }
            }
        }
        Comparison { base, goal, changed }
    }

    fn files_forked_between(self, query: &DifferenceQuery) -> impl Iterator<Item = FileId> {
        let [a, b] = [query.base, query.goal].map(|version| {
            (if version == TreeVersion::Live { u64::MAX } else { number_of(version) }, ChunkHandle::HOLE)
        });
        let kept = self.history.snapshots().tables().kept_chunks.range(a.min(b)..=a.max(b));
        kept.filter_map(|((_, handle), ())| Some(self.storage.chunks().get(handle)?.file))
    }

    /// The chunks that have the data of a file in one version. Neither a late report of a length nor a seal
    /// makes two versions differ.
    fn parts_as_of(self, version: TreeVersion, tree: &Tree, id: FileId) -> Vec<FilePart> {
        let number = number_of(version);
        let parts = tree.file(id).into_iter().flat_map(|file| file.parts());
        let mut parts: Vec<FilePart> = parts
            .map(|part| FilePart { handle: self.history.chunk_as_of(number, part.handle), ..*part })
            .collect();
        if let Some((last, (_, chunk))) =
            parts.last_mut().zip(self.open_chunk_in(number, &tree.inodes()[&id]))
        {
            last.length = chunk.length;
        }
        parts
    }
}

fn attributes_of(tree: &Tree, id: FileId) -> InodeAttributes {
    let inode = &tree.inodes()[&id];
    let extra = tree.extras().get(&id);
    let origin = Some(inode.origin()).filter(|origin| *origin != Origin::FileApi && tree.is_directory(id));
    InodeAttributes {
        mode: inode.mode(),
        uid: inode.uid,
        gid: inode.gid,
        atime_ns: extra.and_then(|extra| extra.atime_ns).unwrap_or(inode.mtime_ns),
        mtime_ns: inode.mtime_ns,
        xattrs: extra.map_or(vec![], |extra| extra.xattrs.clone()),
        tag: tree.tags().get(id),
        has_key: origin.map(|origin| origin == Origin::DirectoryKey),
    }
}

impl Comparison {
    /// Passes each change to `emit`, and stops at its first error. New and removed trees take no memory,
    /// except for the paths of their files with several names.
    pub fn list(&self, emit: Emit) -> Answer<()> {
        let mut old = Walk::new(&self.base, &self.goal);
        let mut new = Walk::new(&self.goal, &self.base);
        let mut changed = self.changed.clone();
        let mut new_names = BTreeMap::new();
        let mut paths = KeptPaths::default();

        if !self.base.is_empty() && !self.goal.is_empty() {
            for ((directory, name), _) in self.goal.tree().dentries().diff_from(self.base.tree().dentries()) {
                if self.base.contains(directory)
                    && self.goal.contains(directory)
                    && self.base.child(directory, name) != self.goal.child(directory, name)
                {
                    old.mark_name(directory, name);
                    new.mark_name(directory, name);
                    changed.entry(directory).or_default();
                }
            }
            changed.keys().for_each(|id| new.mark_inode(*id));
            new_names = find_new_names(&old, &new, &mut paths)?;
        }

        self.list_in_base(old, new_names, paths, emit)?;
        self.list_in_goal(&new, changed, emit)
    }

    fn list_in_base(
        &self,
        mut walk: Walk,
        mut new_names: BTreeMap<FileId, NewNames>,
        paths: KeptPaths,
        emit: Emit,
    ) -> Answer<()> {
        let length = |side: &Subtree, id| side.tree().file(id).map_or(0, |file| file.length());
        let shrinks = |id: &FileId| length(&self.goal, *id) < length(&self.base, *id);
        let mut shorter: BTreeSet<FileId> = self.changed.keys().copied().filter(shrinks).collect();
        let linked = new_names.iter().filter(|(_, names)| names.slots.len() > names.lost).map(|(id, _)| id);
        shorter.iter().chain(linked).for_each(|id| walk.mark_inode(*id));

        walk.run(&mut |path, Visit { id, has_same_name, is_done, .. }| {
            if !is_done {
                return Ok(());
            }
            if shorter.remove(&id) {
                emit(self.difference(path, id, Step::Shrink { length: length(&self.goal, id) }))?;
            }

            if let Some(NewNames { slots, lost }) = new_names.get_mut(&id) {
                while (slots.len() > *lost || !has_same_name)
                    && let Some((slot, destination)) = slots.pop_front()
                {
                    let keeps_name = slots.len() >= *lost;
                    emit(Difference {
                        destination: paths.get(destination),
                        ..self.difference(path, id, Step::Detach { slot, keeps_name })
                    })?;
                    if !keeps_name {
                        return Ok(());
                    }
                }
            }

            if has_same_name {
                return Ok(());
            }
            emit(self.difference(path, id, Step::Remove { is_directory: self.base.tree().is_directory(id) }))
        })
    }

    fn list_in_goal(&self, walk: &Walk, mut changed: BTreeMap<FileId, Changed>, emit: Emit) -> Answer<()> {
        let tree = self.goal.tree();
        let mut slot = 0;
        let mut first_paths = BTreeMap::<FileId, KeptPath>::new();
        let mut paths = KeptPaths::default();

        walk.run(&mut |path, Visit { id, is_shared, has_same_name, is_done }| {
            let is_directory = tree.is_directory(id);
            let step = match (is_done, is_shared) {
                (false, true) if !has_same_name => {
                    slot += 1;
                    Step::Attach { slot }
                }
                (false, false) if is_directory => Step::MakeDirectory,
                (false, _) => return Ok(()),
                (true, true) => {
                    // A receiver disturbs the attributes of these directories, and has to set them again.
                    let is_touched = is_directory && (!has_same_name || path.is_empty());
                    let Some(what) = changed.remove(&id).or(is_touched.then(Changed::default)) else {
                        return Ok(());
                    };
                    self.inode_step(id, Some(what))
                }
                (true, false) if first_paths.contains_key(&id) => {
                    Step::Link { existing: paths.get(first_paths[&id]) }
                }
                (true, false) => {
                    if tree.link_count(id) > 1 {
                        first_paths.insert(id, paths.keep(path));
                    }
                    self.inode_step(id, None)
                }
            };
            emit(self.difference(path, id, step))
        })
    }

    /// The state of an inode in the goal. `changed` is `None` for a new one.
    fn inode_step(&self, id: FileId, changed: Option<Changed>) -> Step {
        let (kind, length, target, device) = match &self.goal.tree().inodes()[&id].body {
            Body::File(file) => (FileKind::File, file.length(), vec![], 0),
            Body::Directory { .. } => (FileKind::Directory, 0, vec![], 0),
            Body::Symlink { target } => (FileKind::Symlink, 0, target.to_vec(), 0),
            Body::Special { kind, device } => (*kind, 0, vec![], *device),
        };
        Step::Inode(Box::new(InodeChange {
            kind,
            is_new: changed.is_none(),
            has_new_attributes: changed.is_none_or(|changed| changed.attributes),
            has_new_data: changed.map_or(kind == FileKind::File, |changed| changed.data),
            length,
            target,
            device,
            attributes: attributes_of(self.goal.tree(), id),
        }))
    }

    fn difference(&self, path: &[u8], file: FileId, step: Step) -> Difference {
        // A removed file may still exist, where the client must not see it.
        let has_length = matches!(step, Step::Shrink { .. } | Step::Inode(_));
        let is_open = has_length && self.goal.tree().inodes()[&file].has_open_chunk;
        Difference { change: Change { path: path.to_vec(), step }, file, is_open, destination: vec![] }
    }
}

/// Numbers the new names of the inodes that both sides have, from 1 and in the order of the goal.
fn find_new_names(old: &Walk, new: &Walk, paths: &mut KeptPaths) -> Answer<BTreeMap<FileId, NewNames>> {
    let mut all = BTreeMap::<FileId, NewNames>::new();
    let mut slot = 0;
    let is_other_name = |visit: Visit| !visit.is_done && visit.is_shared && !visit.has_same_name;
    new.run(&mut |path, visit| {
        if is_other_name(visit) {
            slot += 1;
            all.entry(visit.id).or_default().slots.push_back((slot, paths.keep(path)));
        }
        Ok(())
    })?;
    old.run(&mut |_, visit| {
        if let Some(names) = all.get_mut(&visit.id).filter(|_| is_other_name(visit)) {
            names.lost += 1;
        }
        Ok(())
    })?;
    Ok(all)
}
