//! Finds the files below a directory that lack the policy which is asked of them, and the space that they
//! would need. Pages follow the inode numbers, so that no rename hides a file between two pages.

use super::adoption::Adoption;
use crate::stores::fullness::uncrowded_bytes;
use crate::tree::{Tree, require_at};
use crate::{Answer, Chunk, Metadata};
use common::wire::path::inode_path;
use common::wire::space::{Growth, PolicySurvey, ServerRoom, SurveyPage};
use common::{Code, FileId, ServerId};
use std::collections::BTreeMap;

/// Answers `MasterRequest::Survey` at this time of the wall clock. That can take long, so call it on a clone
/// of the state. A page ends after `steps_max` inodes, links and chunks together, though never within a file.
///
/// # Errors
/// The directory is deleted, or the proposed policy would be refused.
pub fn survey_policies(
    state: &Metadata,
    survey: &PolicySurvey,
    wall_ns: i64,
    steps_max: usize,
) -> Answer<SurveyPage> {
    let path = inode_path(survey.directory);
    let root = state.tree.directory_at(&path)?;
    require_at(state.tree.is_live(root), Code::NotFound, &path)?;
    let mut state = state.clone();
    if let Some(policy) = &survey.proposed {
        state.set_policy(&path, policy)?;
    }
    let surveyor = Surveyor {
        state: &state,
        root,
        wall_ns,
        is_below: BTreeMap::new(),
        labels: BTreeMap::new(),
        steps: 0,
    };
    Ok(match inodes_of_small_tree(&state.tree, root, steps_max) {
        Some(all) => surveyor.page(steps_max, &mut all.into_iter().filter(|id| *id >= survey.from)),
        None => surveyor.page(steps_max, &mut state.tree.inodes().iter_from(survey.from).map(|(id, _)| id)),
    })
}

/// The inodes below a directory in the order of their numbers, if they are few. That spares a small directory
/// the scan of all inodes.
fn inodes_of_small_tree(tree: &Tree, root: FileId, names_max: usize) -> Option<Vec<FileId>> {
    if tree.totals_of(root).entries > names_max as u64 {
        return None;
    }
    let mut directories = vec![root];
    let mut all = vec![];
    while let Some(directory) = directories.pop() {
        for (id, _) in tree.entries(directory) {
            // The totals lack the files that other directories own.
            if all.len() == names_max {
                return None;
            }
            all.push(id);
            directories.extend(tree.is_directory(id).then_some(id));
        }
    }
    common::cold::sort(&mut all);
    all.dedup();
    Some(all)
}

/// Collects one page.
struct Surveyor<'a> {
    state: &'a Metadata,
    root: FileId,
    wall_ns: i64,
    /// Whether each directory that was met lies within `root`.
    is_below: BTreeMap<FileId, bool>,
    labels: BTreeMap<String, LabelDemand>,
    steps: usize,
}

impl Surveyor<'_> {
    fn page(mut self, steps_max: usize, inodes: &mut dyn Iterator<Item = FileId>) -> SurveyPage {
        let mut page = SurveyPage::default();
        for id in inodes {
            if self.steps >= steps_max {
                page.next = Some(id);
                break;
            }
            self.steps += 1;
            let names = if self.state.tree.file(id).is_some() { self.names_below(id) } else { 0 };
            page.names += names;
            if names > 0 && self.examine(id) {
                page.files.push(id);
            }
        }
        page.growth = self.labels.into_iter().map(|(label, demand)| demand.into_growth(label)).collect();
        page
    }

    /// How many names a file has below the surveyed directory.
    fn names_below(&mut self, file: FileId) -> u64 {
        let tree = &self.state.tree;
        let several = tree.links_by_dir(file);
        let single = [(tree.inodes()[&file].parent, 1)];
        self.steps += several.len();
        let directories = if several.is_empty() { &single } else { several };
        let mut is_below = |at| *self.is_below.entry(at).or_insert_with(|| tree.encloses(self.root, at));
        directories.iter().filter(|(at, _)| is_below(*at)).map(|(_, names)| u64::from(*names)).sum()
    }

    /// Counts the space that the adoption of a file needs, and returns whether it would change anything. The
    /// stamp alone cannot tell, since an interrupted adoption has left later chunks as they were.
    fn examine(&mut self, file: FileId) -> bool {
        let state = self.state;
        let Some(adoption) = Adoption::of(state, file) else { return false };
        let stamp = state.stamp_of(&state.tree, file);
        let mut differs = *stamp != adoption.stamp;
        for handle in state.handles_of(file) {
            self.steps += 1;
            let chunk = &state.chunks[&handle];
            let before = state.wished_replicas(handle);
            let after = adoption.replicas_of(state, handle);
            differs |= after != before;
            if chunk.code().is_none() && (after > before || stamp.label != adoption.stamp.label) {
                let own = adoption.stamp.label.as_deref().unwrap_or("");
                let label = state.cold_label(handle, chunk, self.wall_ns).unwrap_or(own);
                let demand =
                    self.labels.entry(label.into()).or_insert_with(|| LabelDemand::new(state, label));
                demand.add(state, label, chunk, after.into());
            }
        }
        differs
    }
}

/// The new replicas that the stores of one label would get.
#[derive(Default)]
struct LabelDemand {
    /// The bytes that each server can take before its stores are crowded.
    free_bytes: BTreeMap<ServerId, u64>,
    needed_bytes: u64,
    /// The length of the chunks that need a replica, and of those among them that each server has already.
    chunk_bytes: u64,
    held_bytes: BTreeMap<ServerId, u64>,
}

impl LabelDemand {
    fn new(state: &Metadata, label: &str) -> LabelDemand {
        let mut demand = LabelDemand::default();
        for (_, store) in state.stores.in_use().filter(|(id, _)| state.stores.is_in_label(*id, label)) {
            let free = uncrowded_bytes(store.register.capacity).saturating_sub(store.register.used);
            let sum = demand.free_bytes.entry(store.server).or_default();
            *sum = sum.saturating_add(free);
        }
        demand
    }

    fn add(&mut self, state: &Metadata, label: &str, chunk: &Chunk, replicas: usize) {
        let within =
            state.chunks.holders(chunk).replicas().iter().filter(|id| state.stores.is_in_label(**id, label));
        let holders: Vec<ServerId> = within.filter_map(|id| Some(state.stores.get(id)?.server)).collect();
        let lacking = replicas.min(self.free_bytes.len()).saturating_sub(holders.len());
        if lacking > 0 {
            self.needed_bytes += chunk.length * lacking as u64;
            self.chunk_bytes += chunk.length;
            for server in holders {
                *self.held_bytes.entry(server).or_default() += chunk.length;
            }
        }
    }

    fn into_growth(self, label: String) -> Growth {
        let room = |(server, free_bytes)| {
            let held = self.held_bytes.get(&server).copied().unwrap_or(0);
            ServerRoom { server, free_bytes, eligible_bytes: self.chunk_bytes.saturating_sub(held) }
        };
        Growth {
            label,
            needed_bytes: self.needed_bytes,
            servers: self.free_bytes.into_iter().map(room).collect(),
        }
    }
}
