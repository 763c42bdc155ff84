//! Quotas, which limit the entries and bytes below a directory (`Tree::totals`), together with what the
//! ledger charges to it.

pub(crate) mod admission;
pub(crate) mod credit;
mod links;
pub(crate) mod refusals;
mod room;

use super::Namespace;
use crate::Answer;
use crate::state::Step;
use common::FileId;
use common::wire::client_master::Quota;

impl Namespace {
    /// Sets the quota of a directory. An empty one removes it.
    pub(crate) fn set_quota(&mut self, step: Step, path: &[u8], quota: &Quota) -> Answer<()> {
        let id = self.tree.directory_at(path)?;
        if *quota == Quota::default() {
            self.quotas.remove(&id);
        } else {
            self.quotas.insert(id, *quota);
            self.reassign_links_in(step, id);
        }
        Ok(())
    }

    /// The nearest directory with a quota, from this one upwards.
    pub(crate) fn nearest_quota(&self, directory: FileId) -> Option<FileId> {
        self.tree.inodes().get(&directory)?;
        self.tree.upwards(directory).find(|at| self.quotas.contains_key(at))
    }
}
