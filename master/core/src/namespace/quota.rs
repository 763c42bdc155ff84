//! Quotas, which limit the entries and bytes below a directory (`Tree::totals`).

mod links;

use crate::snapshots::PathTarget;
use crate::tree::inode::{FileBody, NOWHERE};
use crate::tree::refuse;
use crate::tree::totals::Totals;
use crate::{Answer, Limits, Metadata, page};
use common::limits::CHUNK_BYTES_UNIT;
use common::wire::client_master::{MasterReply, Quota, QuotaItem, Space, Usage};
use common::{Code, Feature, FileId, Refusal};
use std::ops::Bound;

/// Writers may extend a file by this fraction of what is left of a quota (1/64) before they ask again.
const SHARES: u64 = 64;
/// The lengths of such chunks are multiples of this, in bytes.
const SHORT_UNIT: u64 = 64 * 1024;

impl Metadata {
    /// The length up to which the last chunk of a file may grow, as its writers are told. Within a chunk,
    /// they extend the file without asking the masters, so many files together could exceed a quota by a
    /// whole chunk each. Therefore chunks are shorter where little is left.
    pub(crate) fn chunk_bytes_within_quota(&self, parent: FileId, file: &FileBody, whole: u64) -> u64 {
        if !self.rules.has(Feature::ShortChunks) || self.quotas.is_empty() || parent == NOWHERE {
            return whole;
        }
        let Some((_, rest)) = self.tightest_quota(parent) else { return whole };
        // Not much less than what programs write at a time, because each new chunk takes a request to the
        // masters.
        let share = (rest / SHARES / SHORT_UNIT * SHORT_UNIT).max(SHORT_UNIT);
        // Existing data of the last chunk can still be overwritten.
        let last = file.parts().last().map_or(0, |part| part.length);
        let bytes = share.max(last);
        // Avoid lengths that a policy can set, so that a mount can tell that the file's other chunks may be
        // longer.
        let is_whole = bytes.is_multiple_of(CHUNK_BYTES_UNIT);
        (if is_whole { bytes + SHORT_UNIT } else { bytes }).min(whole)
    }

    /// Of the quotas that limit the bytes in a directory, the one with the least left: its limit, and what is
    /// left.
    pub(crate) fn tightest_quota(&self, directory: FileId) -> Option<(u64, u64)> {
        let limits = self.tree.upwards(directory).filter_map(|id| {
            let max = self.quotas.get(&id)?.bytes?;
            let used = u64::try_from(self.tree.totals_of(id).bytes).unwrap_or(u64::MAX);
            Some((max, max.saturating_sub(used)))
        });
        limits.min_by_key(|(_, rest)| *rest)
    }

    /// Checks the quotas for a change in a directory that removes `minus` and adds `plus`. Directories that
    /// `skip` selects contain both already. A change that only shrinks is always allowed.
    pub(crate) fn within_quotas(
        &self,
        directory: FileId,
        minus: Totals,
        plus: Totals,
        skip: impl Fn(FileId) -> bool,
    ) -> Answer<()> {
        if self.quotas.is_empty() {
            return Ok(());
        }
        for id in self.tree.upwards(directory).filter(|id| !skip(*id)) {
            let Some(quota) = self.quotas.get(&id) else { continue };
            let now = self.tree.totals_of(id);
            let over = |max: Option<u64>, now: u128, minus: u128, plus: u128| {
                max.filter(|max| plus > minus && now + plus - minus > u128::from(*max))
            };
            let entries = over(quota.entries, now.entries.into(), minus.entries.into(), plus.entries.into());
            let bytes = over(quota.bytes, now.bytes, minus.bytes, plus.bytes);
            let about = match (entries, bytes) {
                (Some(max), _) => format!("it holds {} of {max} entries", now.entries),
                (_, Some(max)) => format!("it holds {} of {max} bytes", now.bytes),
                _ => continue,
            };
            return Err(Refusal::new(Code::QuotaExceeded, about));
        }
        Ok(())
    }

    /// Sets the quota of a directory. An empty one removes it.
    pub(crate) fn set_quota(&mut self, path: &[u8], quota: &Quota) -> Answer<MasterReply> {
        let id = self.tree.directory_at(path)?;
        if *quota == Quota::default() {
            self.quotas.remove(&id);
        } else {
            self.quotas.insert(id, *quota);
            self.count_links_in(id);
        }
        self.usage_of(path).map(MasterReply::Usage)
    }

    /// The totals of the inode at a path, and its quota.
    pub fn usage_of(&self, path: &[u8]) -> Answer<Usage> {
        let PathTarget::Inode(id) = self.find(path)? else { return refuse(Code::ReadOnly, path) };
        Ok(self.usage_of_inode(id))
    }

    /// A page of the directories that have a quota, without deleted ones. A limited client gets only those
    /// within its root.
    pub(crate) fn quotas_for(&self, by: Option<&Limits>, after: FileId, limit: usize) -> Vec<QuotaItem> {
        let rest = self.quotas.range((Bound::Excluded(after), Bound::Unbounded)).map(|(id, _)| *id);
        let is_shown =
            |id: &FileId| self.tree.is_live(*id) && by.is_none_or(|by| self.is_within(by.root, *id));
        let directories: Vec<FileId> = rest.filter(is_shown).take(limit).collect();
        let item = |(directory, path)| QuotaItem { directory, path, usage: self.usage_of_inode(directory) };
        page(self.tree.paths_of(&directories).map(item), limit, |item| item.path.len())
    }

    /// The totals and the quota of an inode that exists, in the live tree or in a snapshot.
    fn usage_of_inode(&self, id: FileId) -> Usage {
        let (tree, inner) = self.view(id).expect("the caller found it");
        let Totals { entries, bytes } = match tree.is_directory(inner) {
            true => tree.totals_of(inner),
            false => tree.weight(inner),
        };
        let quota = self.quotas.get(&id).copied().unwrap_or_default();
        Usage { entries, bytes: bytes.try_into().unwrap_or(u64::MAX), quota }
    }

    /// The total and the free space at a path.
    pub fn space_at(&self, path: &[u8]) -> Answer<Space> {
        let policy = self.tree.policy_at(path)?;
        let space = self.stores.space_for(self.stores.replicas_for(&policy), &policy);
        let id = self.tree.resolve(path)?;
        Ok(match self.tightest_quota(id) {
            Some((max, rest)) if rest < space.free => Space { total: max, free: rest },
            Some((max, _)) => Space { total: max.min(space.total), ..space },
            None => space,
        })
    }
}
