//! Space usage as `cairn df --accounts` shows it. The cluster's totals scan the whole trash, so call this on
//! a clone of the state.

use super::Trees;
use crate::state::namespace::unnamed::UnnamedReason;
use crate::tree::inode::NO_PARENT;
use crate::{ClientScope, Namespace, ROOT};
use common::FileId;
use common::limits::{LIST_PAGE_MAX, ORPHAN_UNEXTENDED_FULL_MS};
use common::wire::client_master::QuotaItem;
use common::wire::space::{Accounts, AccountsPage, QuotaAccounts};
use std::collections::BTreeMap;

/// Byte totals by directory, each including its subdirectories.
#[derive(Default)]
struct SubtreeBytes(BTreeMap<FileId, u128>);

impl SubtreeBytes {
    fn new(namespace: &Namespace, amounts: impl Iterator<Item = (FileId, u128)>) -> SubtreeBytes {
        let mut below = SubtreeBytes::default();
        for (directory, bytes) in amounts {
            namespace.tree().upwards(directory).for_each(|at| *below.0.entry(at).or_default() += bytes);
        }
        below
    }

    fn of(&self, directory: FileId) -> u128 {
        self.0.get(&directory).copied().unwrap_or(0)
    }
}

#[derive(Default)]
struct UnnamedBytes {
    unfinished: u128,
    open: u128,
    deleted: u128,
}

impl Trees<'_> {
    /// Answers `MasterRequest::Accounts` at this log time. `by` is the client if it is limited to a
    /// directory.
    pub fn accounts(self, by: Option<&ClientScope>, after: FileId, limit: u32, now_ns: u64) -> AccountsPage {
        let buckets = self
            .namespace
            .tree()
            .uploads()
            .after(NO_PARENT)
            .filter(|bucket| !self.namespace.tree().is_in_uploads(*bucket));
        let parts = |bucket| {
            self.namespace
                .tree()
                .uploads_in(bucket, usize::MAX)
                .map(|(upload, _)| self.namespace.quotas().cost(self.step, upload).bytes)
                .sum()
        };
        let uploads = SubtreeBytes::new(self.namespace, buckets.map(|bucket| (bucket, parts(bucket))));

        // Hide snapshot usage from limited clients: it also depends on files that have left their directory.
        let kept = self.history.snapshots().values().filter(|_| by.is_none());
        let snapshots = SubtreeBytes::new(
            self.namespace,
            kept.map(|snapshot| (snapshot.head.root, snapshot.head.kept_bytes.into())),
        );

        let accounts = |directory: FileId, nameless: UnnamedBytes| {
            let short = |bytes: u128| u64::try_from(bytes).unwrap_or(u64::MAX);
            Accounts {
                unfinished_puts: short(nameless.unfinished + uploads.of(directory)),
                files: short(
                    self.namespace
                        .quotas()
                        .usage_below(self.step, directory)
                        .bytes
                        .saturating_sub(uploads.of(directory)),
                ),
                open_deleted: short(nameless.open),
                trash: short(nameless.deleted),
                snapshots: short(snapshots.of(directory)),
            }
        };

        let of_quota = |QuotaItem { directory, path, usage }| {
            let sums = self.namespace.ledger().sums(directory);
            let nameless = UnnamedBytes {
                unfinished: (sums.active_puts + sums.silent_puts).bytes,
                open: sums.open_files.bytes,
                deleted: sums.deleted.bytes,
            };
            QuotaAccounts { directory, path, quota: usage.quota, accounts: accounts(directory, nameless) }
        };

        let quotas = self.quotas_for(by, after, limit.clamp(1, LIST_PAGE_MAX) as usize);
        let shows_cluster = after == NO_PARENT && by.is_none_or(|by| by.root == ROOT);
        AccountsPage {
            cluster: shows_cluster.then(|| accounts(ROOT, self.all_unnamed_bytes(now_ns))),
            quotas: quotas.into_iter().map(of_quota).collect(),
        }
    }

    /// Adds up all unnamed and deleted files, whether a quota applies or not.
    fn all_unnamed_bytes(self, now_ns: u64) -> UnnamedBytes {
        let tree = self.namespace.tree();
        let reported_ns = now_ns.saturating_sub(ORPHAN_UNEXTENDED_FULL_MS * 1_000_000);
        let is_top = |id: &FileId| tree.inodes().get(id).is_some_and(|inode| inode.parent == NO_PARENT);
        let trashed =
            self.namespace.trash().files().filter(|id| is_top(id) && !self.namespace.unnamed().contains(*id));
        let mut all = UnnamedBytes {
            deleted: trashed.map(|id| self.namespace.quotas().cost(self.step, id).bytes).sum(),
            ..UnnamedBytes::default()
        };

        for (id, (at_ns, why)) in
            self.namespace.unnamed().iter().filter(|(id, _)| tree.inodes().contains_key(id))
        {
            let bytes = self.namespace.quotas().cost(self.step, id).bytes;
            if matches!(why, UnnamedReason::Upload | UnnamedReason::Put) {
                all.unfinished += bytes.max(self.namespace.ledger().booking(id).other_files.totals().bytes);
                continue;
            }
            all.deleted += if is_top(&id) { bytes } else { 0 };
            let is_open = *at_ns >= reported_ns && tree.file(id).is_some() && tree.top_ancestor(id) != ROOT;
            all.open += if is_open { bytes } else { 0 };
        }
        UnnamedBytes { deleted: all.deleted.saturating_sub(all.open), ..all }
    }
}
