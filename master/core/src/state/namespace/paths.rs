//! Finds or creates the directory of a new name, and exchanges two names.

use super::Namespace;
use crate::Answer;
use crate::requests::UsedPath;
use crate::state::Step;
use crate::tree::inode::Inode;
use crate::tree::totals::Totals;
use crate::tree::{or_not_found, refuse, require_at, route};
use common::wire::client_master::MasterReply;
use common::wire::path::Route;
use common::{Code, FileId};

impl Namespace {
    /// Whether a change creates missing directories on its path.
    pub(crate) fn makes_parents(&self, used: &UsedPath) -> bool {
        let UsedPath { path, makes_parents: true, .. } = used else { return false };
        let Ok(Route { from, names }) = route(path) else { return false };
        names.split_last().is_some_and(|(_, dirs)| self.tree.walk(from, dirs, path).is_err())
    }

    /// The directory of the last name in a path, and that name. With `make`, missing directories are created.
    pub(crate) fn parent_of(
        &mut self,
        step: Step,
        path: &[u8],
        make: bool,
        now: i64,
    ) -> Answer<(FileId, Vec<u8>)> {
        let Route { from, names } = route(path)?;
        let Some((last, dirs)) = names.split_last() else { return refuse(Code::BadName, path) };
        let mut at = self.tree.walk(from, &[], path)?;
        require_at(self.tree.is_directory(at), Code::NotADirectory, path)?;
        require_at(self.tree.is_live(at), Code::NotFound, path)?;

        let mut missing = dirs.len();
        for (i, name) in dirs.iter().enumerate() {
            match self.tree.child(at, name) {
                Some(child) if self.tree.is_directory(child) => at = child,
                Some(_) => return refuse(Code::NotADirectory, path),
                None if make => {
                    missing = i;
                    break;
                }
                None => return refuse(Code::NotFound, path),
            }
        }

        if missing < dirs.len() {
            let made = Totals::of_entries((dirs.len() - missing) as u64);
            self.quotas().check_change(step, at, Totals::NOTHING, made, |_| false)?;
        }
        for name in &dirs[missing..] {
            let id = self.new_inode(Inode::directory(0o755, now));
            self.tree.link(at, name.to_vec(), id, now);
            self.inherit_acl(step, at, id);
            at = id;
        }
        Ok((at, last.to_vec()))
    }

    pub(crate) fn exchange(
        &mut self,
        step: Step,
        user: Option<u32>,
        a: &[u8],
        b: &[u8],
        now: i64,
    ) -> Answer<MasterReply> {
        let (one_parent, one_name) = self.parent_of(step, a, false, now)?;
        let (other_parent, other_name) = self.parent_of(step, b, false, now)?;
        let one = or_not_found(self.tree.child(one_parent, &one_name), a)?;
        let other = or_not_found(self.tree.child(other_parent, &other_name), b)?;
        if one == other {
            return Ok(MasterReply::Done);
        }

        self.tree.check_sticky_bit(user, one_parent, one, a)?;
        self.tree.check_sticky_bit(user, other_parent, other, b)?;
        self.tree.refuse_move_into_itself(one, other_parent, b)?;
        self.tree.refuse_move_into_itself(other, one_parent, a)?;

        let quotas = self.quotas();
        let weights = [one, other].map(|id| quotas.cost(step, id));
        let both = |at: FileId| self.tree.upwards(at).collect::<Vec<_>>();
        let above_one = both(one_parent);
        let above_other = both(other_parent);
        quotas.check_change(step, other_parent, weights[1], weights[0], |dir| above_one.contains(&dir))?;
        quotas.check_change(step, one_parent, weights[0], weights[1], |dir| above_other.contains(&dir))?;

        let one = self.tree.take_name(one_parent, &one_name, now);
        let other = self.tree.take_name(other_parent, &other_name, now);
        self.tree.put_name(step.rules, other, one_parent, one_name, now);
        self.tree.put_name(step.rules, one, other_parent, other_name, now);
        Ok(MasterReply::Done)
    }
}
