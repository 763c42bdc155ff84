//! Quotas and hard links. A file counts only in its owning directory, however many names it has. So that it
//! counts towards the quotas of all its names, the owning directory is one to which all these quotas apply.
//! After each change of names, the files that it affects get such a directory. The change is refused if that
//! exceeds a quota, or if a file would have names under two quotas of which neither contains the other.
//!
//! With or without quotas, a file that has a live name does not count in a deleted tree.

use super::{Quotas, QuotasMut};
use crate::requests::{Description, PathUse, UsedPath};
use crate::state::Step;
use crate::tree::route;
use crate::{Answer, ROOT};
use common::wire::client_master::Mutation;
use common::wire::objects::Source;
use common::{Feature, FileId, Refusal};
use std::collections::BTreeSet;

/// Maximum number of names that one log entry searches for hard links. Files beyond the limit keep their
/// owning directory until one of their names changes.
const SEARCHED_NAMES_MAX: usize = 100_000;

impl QuotasMut<'_> {
    /// Gives hard-linked files their owning directory after a change. Given the state `before`, this may
    /// refuse the change, and the caller must then restore that state.
    pub(crate) fn reassign_links(
        &mut self,
        step: Step,
        before: Option<Quotas>,
        change: &Description,
    ) -> Answer<()> {
        let has_homes = step.has(Feature::Homes);
        if !has_homes && !self.read().has_link_quotas(step) {
            return Ok(());
        }

        let renamed = self.tree.changed_inodes().iter().filter(|(_, is_name)| *is_name).map(|(id, _)| *id);
        let renamed: BTreeSet<FileId> = renamed.filter(|id| self.tree.inodes().contains_key(id)).collect();
        let has_crossed = |id: &FileId| {
            let is_deleted = || has_homes && self.tree.link_count(*id) == 0;
            let has_other_quotas =
                |before: Quotas| before.live_quotas_above(*id) != self.read().live_quotas_above(*id);
            self.tree.is_directory(*id) && (is_deleted() || before.is_some_and(has_other_quotas))
        };
        let mut files = self.read().linked_files_in(renamed.iter().copied().filter(has_crossed).collect());
        files.extend(renamed.into_iter().filter(|id| self.tree.link_count(*id) > 1));

        if has_homes {
            files.iter().for_each(|file| self.tree.move_usage_home(*file));
        }

        if !self.read().has_link_quotas(step) {
            return Ok(());
        }
        if let Some(before) = before.filter(|_| !step.passes_quotas) {
            self.admit_links(step, before, &files, change)?;
        }
        files.into_iter().for_each(|file| self.choose_owning_dir(file));
        Ok(())
    }

    /// Gives a restored tree the hard-linked files back that other directories have owned since its deletion.
    /// Where that would change their quotas, `reassign_links` decides.
    pub(crate) fn return_links_to(&mut self, step: Step, restored: FileId) {
        if !step.has(Feature::Homes) {
            return;
        }
        for file in self.read().linked_files_in(vec![restored]) {
            let quotas = self.read().live_quotas_above(self.tree.inodes()[&file].parent);
            let may_own = |at: &FileId| {
                self.tree.encloses(restored, *at) && self.read().live_quotas_above(*at) == quotas
            };
            if let Some(first) = self.tree.first_live_directory(file).filter(may_own) {
                self.tree.move_usage_to(file, first);
            }
        }
    }

    /// Makes one of a file's directories its home, as far as it then counts towards the same quotas.
    pub(crate) fn return_home(&mut self, file: FileId, directory: FileId) {
        let owner = self.tree.inodes()[&file].parent;
        self.tree.rank_first(file, directory);
        if self.read().live_quotas_above(owner) == self.read().live_quotas_above(directory) {
            self.tree.move_usage_to(file, directory);
        }
    }

    /// Makes hard-linked files with a name below this directory count towards its new quota, even if they
    /// exceed it.
    pub(super) fn reassign_links_in(&mut self, step: Step, directory: FileId) {
        if self.read().has_link_quotas(step) {
            let files = self.read().linked_files_in(vec![directory]);
            files.into_iter().for_each(|file| self.choose_owning_dir(file));
        }
    }

    /// Counts the files that have come under further quotas, and refuses if that is impossible.
    fn admit_links(
        &mut self,
        step: Step,
        before: Quotas,
        files: &BTreeSet<FileId>,
        change: &Description,
    ) -> Answer<()> {
        // A replaced name frees nothing if its file has another one.
        let directories = change.paths.iter().filter_map(|used| {
            let route = route(&used.path).ok()?;
            self.tree.walk(route.from, route.names.split_last()?.1, &used.path).ok()
        });
        let mut affected: BTreeSet<FileId> =
            directories.flat_map(|at| self.read().live_quotas_above(at)).collect();

        for file in files.iter().copied() {
            let old = before.quotas_of_names(file);
            let new = self.read().quotas_of_names(file);
            // Skip a file that gains no quota and was already split between unrelated quotas. Other files
            // need the check, since a move can separate nested quotas.
            if new.is_subset(&old) && !before.counts_towards(file, &old) {
                continue;
            }
            self.choose_owning_dir(file);
            if !self.read().counts_towards(file, &new) {
                return Err(Refusal::of_separate_quotas());
            }
            affected.extend(new.difference(&old));
        }

        affected.into_iter().try_for_each(|directory| {
            let old = before.usage(step, directory);
            let new = self.read().usage(step, directory);
            before
                .check_change(step, directory, old, new, |at| at != directory)
                .inspect_err(|_| self.refusals.on_failed_check(directory))
        })
    }

    /// Makes the parent with the most quotas the file's owning directory, provided that all its current
    /// quotas still apply.
    fn choose_owning_dir(&mut self, file: FileId) {
        let owner = self.tree.inodes()[&file].parent;
        let mut chosen = owner;
        let mut quotas = self.read().live_quotas_above(owner);
        for directory in self.tree.parents(file) {
            let more = self.read().live_quotas_above(directory);
            if more.len() > quotas.len() && more.ends_with(&quotas) {
                chosen = directory;
                quotas = more;
            }
        }
        if chosen != owner {
            // Programs see no change of the file, so mounts have nothing to invalidate.
            self.tree.move_usage_to(file, chosen);
        }
    }
}

impl Quotas<'_> {
    fn has_link_quotas(self, step: Step) -> bool {
        step.has(Feature::LinkQuotas) && !self.limits.is_empty()
    }

    /// Whether `reassign_links` needs the state from before a change.
    pub(crate) fn may_move_links(self, step: Step, mutation: &Mutation, change: &Description) -> bool {
        let has_links = |used: &UsedPath| match self.tree.resolve(&used.path) {
            Ok(id) if self.tree.is_directory(id) => {
                matches!(used.usage, PathUse::Moves | PathUse::RemovesTree)
            }
            Ok(id) => self.tree.link_count(id) > 1,
            Err(_) => false,
        };
        self.has_link_quotas(step)
            && match mutation {
                Mutation::Link { .. } | Mutation::Undelete { .. } => true,
                Mutation::PutObject(put) => matches!(put.source, Source::Moved { .. }),
                _ => change.paths.iter().any(has_links),
            }
    }

    /// The quota directories at or above `directory`, nearest first. Empty for a deleted directory.
    fn live_quotas_above(self, directory: FileId) -> Vec<FileId> {
        let mut all: Vec<FileId> = self.tree.upwards(directory).collect();
        let is_live = all.last() == Some(&ROOT);
        all.retain(|at| is_live && self.limits.contains_key(at));
        all
    }

    /// The quotas that apply to any of a file's names.
    fn quotas_of_names(self, file: FileId) -> BTreeSet<FileId> {
        self.tree.parents(file).into_iter().flat_map(|directory| self.live_quotas_above(directory)).collect()
    }

    /// Whether a file counts towards all of these quotas, which are those of its names.
    fn counts_towards(self, file: FileId, quotas: &BTreeSet<FileId>) -> bool {
        self.tree
            .inodes()
            .get(&file)
            .is_some_and(|inode| self.live_quotas_above(inode.parent).len() >= quotas.len())
    }

    /// The files in these trees that have names in several directories.
    fn linked_files_in(self, mut directories: Vec<FileId>) -> BTreeSet<FileId> {
        let mut files = BTreeSet::new();
        let mut searched = 0;
        while let Some(directory) = directories.pop() {
            for (id, _) in self.tree.entries(directory) {
                let parents = self.tree.links_by_dir(id).len();
                let is_found = parents > 1 && files.insert(id);
                searched += if is_found { parents } else { 1 };
                if searched > SEARCHED_NAMES_MAX {
                    return files;
                }
                if self.tree.is_directory(id) {
                    directories.push(id);
                }
            }
        }
        files
    }
}
