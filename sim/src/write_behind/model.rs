//! The reference: one tree, in which every change takes effect at once.

use common::wire::client_master::FileKind;
use common::wire::delegation::{Change, ChangeKind, Place};
use common::{ClientId, Code, FileId};
use std::collections::BTreeMap;
use std::fmt;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub kind: FileKind,
    pub mode: u32,
    pub entries: BTreeMap<Vec<u8>, FileId>,
}

/// A change of names or attributes.
#[derive(Clone)]
pub enum Op {
    Make { place: Place, inode: FileId, kind: FileKind, mode: u32 },
    Remove { place: Place, recursive: bool },
    Rename { from: Place, to: Place, replace: bool },
    SetMode { inode: FileId, mode: u32 },
    Link { inode: FileId, place: Place },
}

fn place_text(place: &Place) -> String {
    format!("{}/{}", place.directory, String::from_utf8_lossy(&place.name))
}

impl fmt::Debug for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Op::Make { place, inode, kind, .. } => {
                write!(f, "make {} ({inode}, {kind:?})", place_text(place))
            }
            Op::Remove { place, recursive: false } => write!(f, "remove {}", place_text(place)),
            Op::Remove { place, recursive: true } => {
                write!(f, "remove {} with its content", place_text(place))
            }
            Op::Rename { from, to, .. } => write!(f, "rename {} to {}", place_text(from), place_text(to)),
            Op::Link { inode, place } => write!(f, "link {inode} to {}", place_text(place)),
            Op::SetMode { inode, mode } => write!(f, "mode {mode:o} for {inode}"),
        }
    }
}

pub fn describe(changes: &[Change]) -> String {
    let one = |change: &Change| match &change.kind {
        ChangeKind::Make { inode, place, .. } => format!("make {} ({inode})", place_text(place)),
        ChangeKind::Name { file, place, length, .. } => {
            format!("name {} ({file}, {length} B)", place_text(place))
        }
        ChangeKind::SetAttr { inode, .. } => format!("attributes of {inode}"),
        ChangeKind::Rename { from, to } => format!("rename {} to {}", place_text(from), place_text(to)),
        ChangeKind::Unlink { place } => format!("remove {}", place_text(place)),
        ChangeKind::Link { file, place } => format!("link {file} to {}", place_text(place)),
        ChangeKind::Discard { file } => format!("discard {file}"),
    };
    changes.iter().map(one).collect::<Vec<_>>().join(", ")
}

/// The change of a mount that has a delegation: the mount's id, and the number of the change.
pub type DelayedChangeId = Option<(ClientId, u64)>;

/// Placeholder number for a change that was merged into the pending creation of its file.
pub const MERGED_CHANGE: u64 = 0;

#[derive(Clone, Debug)]
pub struct Model {
    nodes: BTreeMap<FileId, Node>,
    /// All changes, in the order in which they took effect.
    history: Vec<(DelayedChangeId, Op)>,
}

impl Default for Model {
    fn default() -> Model {
        let root = Node { kind: FileKind::Directory, mode: 0o755, entries: BTreeMap::new() };
        Model { nodes: BTreeMap::from([(FileId::ROOT, root)]), history: vec![] }
    }
}

impl Model {
    pub fn node(&self, inode: FileId) -> Option<&Node> {
        self.nodes.get(&inode)
    }

    pub fn directory(&self, inode: FileId) -> Option<&Node> {
        self.node(inode).filter(|node| node.kind == FileKind::Directory)
    }

    pub fn look_up(&self, place: &Place) -> Option<FileId> {
        self.directory(place.directory)?.entries.get(&place.name).copied()
    }

    pub fn apply(&mut self, by: DelayedChangeId, op: Op) -> Result<(), Code> {
        self.change(&op)?;
        let by = match (&op, by) {
            (Op::SetMode { inode, .. }, Some((_, MERGED_CHANGE))) => {
                let made = self.history.iter().rev().find_map(|(by, op)| match op {
                    Op::Make { inode: new, .. } if new == inode => Some(*by),
                    _ => None,
                });
                made.expect("the file was created")
            }
            _ => by,
        };
        self.history.push((by, op));
        Ok(())
    }

    /// The number of the last change of a mount.
    pub fn last_change_of(&self, holder: ClientId) -> u64 {
        let own = self.history.iter().rev().filter_map(|(by, _)| *by).filter(|(id, _)| *id == holder);
        own.map(|(_, number)| number).max().unwrap_or(0)
    }

    fn parent(&mut self, place: &Place) -> Result<&mut Node, Code> {
        let known = self.nodes.get_mut(&place.directory).ok_or(Code::NotFound)?;
        if known.kind == FileKind::Directory { Ok(known) } else { Err(Code::NotADirectory) }
    }

    fn remove(&mut self, inode: FileId) {
        let has_name = self.nodes.values().any(|node| node.entries.values().any(|other| *other == inode));
        if !has_name && let Some(node) = self.nodes.remove(&inode) {
            node.entries.into_values().for_each(|inode| self.remove(inode));
        }
    }

    fn is_within(&self, inode: FileId, root: FileId) -> bool {
        inode == root || self.nodes[&root].entries.values().any(|at| self.is_within(inode, *at))
    }

    fn change(&mut self, op: &Op) -> Result<(), Code> {
        match op {
            Op::Make { place, inode, kind, mode } => {
                let entries = &mut self.parent(place)?.entries;
                if entries.contains_key(&place.name) {
                    return Err(Code::Exists);
                }
                entries.insert(place.name.clone(), *inode);
                self.nodes.insert(*inode, Node { kind: *kind, mode: *mode, entries: BTreeMap::new() });
            }
            Op::Remove { place, recursive } => {
                let inode = *self.parent(place)?.entries.get(&place.name).ok_or(Code::NotFound)?;
                if !recursive && !self.nodes[&inode].entries.is_empty() {
                    return Err(Code::NotEmpty);
                }
                self.parent(place)?.entries.remove(&place.name);
                self.remove(inode);
            }
            Op::Rename { from, to, replace } => {
                let inode = *self.parent(from)?.entries.get(&from.name).ok_or(Code::NotFound)?;
                let old = self.parent(to)?.entries.get(&to.name).copied();
                if self.is_within(to.directory, inode) {
                    return Err(Code::BadArgument);
                }
                if let Some(old) = old.filter(|old| *old != inode) {
                    let is_directory = |inode| self.nodes[&inode].kind == FileKind::Directory;
                    match (is_directory(inode), is_directory(old)) {
                        _ if !replace => return Err(Code::Exists),
                        (true, false) => return Err(Code::NotADirectory),
                        (false, true) => return Err(Code::IsADirectory),
                        _ if !self.nodes[&old].entries.is_empty() => return Err(Code::NotEmpty),
                        _ => {}
                    }
                } else if old.is_some() {
                    // A rename between two hard links of one file keeps both names.
                    return if *replace { Ok(()) } else { Err(Code::Exists) };
                }
                self.parent(from)?.entries.remove(&from.name);
                self.parent(to)?.entries.insert(to.name.clone(), inode);
                old.into_iter().for_each(|old| self.remove(old));
            }
            Op::Link { inode, place } => {
                self.node(*inode).ok_or(Code::NotFound)?;
                let entries = &mut self.parent(place)?.entries;
                if entries.contains_key(&place.name) {
                    return Err(Code::Exists);
                }
                entries.insert(place.name.clone(), *inode);
            }
            Op::SetMode { inode, mode } => self.nodes.get_mut(inode).ok_or(Code::NotFound)?.mode = *mode,
        }
        Ok(())
    }

    /// Replays the history, keeping only the delayed changes for which `has` is true.
    ///
    /// # Panics
    /// A later change depends on an omitted change.
    pub fn filter_changes(&self, has: impl Fn(ClientId, u64) -> bool) -> Model {
        let mut model = Model::default();
        for (by, op) in &self.history {
            if by.is_none_or(|(holder, number)| has(holder, number)) {
                if let Err(code) = model.change(op) {
                    panic!("{op:?} by {by:?} needs a change that the masters do not have: {code:?}");
                }
                model.history.push((*by, op.clone()));
            }
        }
        model
    }

    pub fn change_count(&self) -> usize {
        self.history.len()
    }
}
