//! Finds the files below a directory that lack the policy which is asked of them, and the space that they
//! would need. Pages follow the inode numbers, so that no rename hides a file between two pages.

use super::Contents;
use super::adoption::Adoption;
use crate::state::storage::stores::fullness::uncrowded_bytes;
use crate::tree::{Tree, require_at};
use crate::{Answer, Chunk};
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
    contents: Contents,
    survey: &PolicySurvey,
    wall_ns: i64,
    steps_max: usize,
) -> Answer<SurveyPage> {
    let tree = contents.namespace.tree();
    let path = inode_path(survey.directory);
    let root = tree.directory_at(&path)?;
    require_at(tree.is_live(root), Code::NotFound, &path)?;
    let mut namespace = contents.namespace.clone();
    if let Some(policy) = &survey.proposed {
        namespace.set_policy(contents.step, contents.storage, &path, policy)?;
    }
    let contents = Contents { namespace: &namespace, ..contents };
    let surveyor =
        Surveyor { contents, root, wall_ns, is_below: BTreeMap::new(), labels: BTreeMap::new(), steps: 0 };
    Ok(match inodes_of_small_tree(tree, root, steps_max) {
        Some(all) => surveyor.page(steps_max, &mut all.into_iter().filter(|id| *id >= survey.from)),
        None => surveyor.page(steps_max, &mut tree.inodes().iter_from(survey.from).map(|(id, _)| id)),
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
    contents: Contents<'a>,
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
            let names =
                if self.contents.namespace.tree().file(id).is_some() { self.names_below(id) } else { 0 };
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
        let tree = self.contents.namespace.tree();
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
        let contents = self.contents;
        let Some(adoption) = Adoption::of(contents, file) else { return false };
        let stamp = contents.namespace.stamp_of(contents.namespace.tree(), file);
        let mut differs = *stamp != adoption.stamp;
        for handle in contents.namespace.handles_of(file) {
            self.steps += 1;
            let chunk = &contents.storage.chunks()[&handle];
            let before = contents.storage.wished_replicas(handle);
            let after = adoption.replicas_of(contents.storage, handle);
            differs |= after != before;
            if chunk.code().is_none() && (after > before || stamp.label != adoption.stamp.label) {
                let own = adoption.stamp.label.as_deref().unwrap_or("");
                let label = contents.cold_label(handle, chunk, self.wall_ns).unwrap_or(own);
                let demand =
                    self.labels.entry(label.into()).or_insert_with(|| LabelDemand::new(contents, label));
                demand.add(contents, label, chunk, after.into());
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
    fn new(contents: Contents, label: &str) -> LabelDemand {
        let mut demand = LabelDemand::default();
        for (_, store) in contents
            .storage
            .stores()
            .in_use()
            .filter(|(id, _)| contents.storage.stores().is_in_label(*id, label))
        {
            let free = uncrowded_bytes(store.register.capacity).saturating_sub(store.register.used);
            let sum = demand.free_bytes.entry(store.server).or_default();
            *sum = sum.saturating_add(free);
        }
        demand
    }

    fn add(&mut self, contents: Contents, label: &str, chunk: &Chunk, replicas: usize) {
        let storage = contents.storage;
        let within = storage
            .chunks()
            .holders(chunk)
            .replicas()
            .iter()
            .filter(|id| storage.stores().is_in_label(**id, label));
        let holders: Vec<ServerId> = within.filter_map(|id| Some(storage.stores().get(id)?.server)).collect();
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
