//! Restores `History` from the parts of an encoded state.

use super::History;
use super::snapshots::{Snapshot, SnapshotTables, Snapshots};
use crate::state::parts::Part;
use crate::tree::Tree;
use common::Code;

/// A `History` whose snapshots are still being decoded.
pub(crate) struct HistoryBuilder {
    history: History,
    snapshots: SnapshotTables,
    /// The snapshot whose tree is being decoded.
    latest: Option<u64>,
}

impl HistoryBuilder {
    pub(crate) fn new() -> HistoryBuilder {
        let history = History::new();
        HistoryBuilder { snapshots: history.snapshots.tables().clone(), history, latest: None }
    }

    /// Takes the rows of a part, or returns the part if it belongs to another owner.
    /// The first snapshot is encoded as its differences from the `live` tree.
    pub(crate) fn take_part(&mut self, part: Part, live: &Tree) -> Result<Option<Part>, Code> {
        match part {
            Part::ExtraDiff(id, extra) => self.latest_tree()?.restore_extra(id, extra),
            Part::NextSnapshot(next) => self.snapshots.next_snapshot = next,
            Part::Snapshot(number, head) => {
                let base = self.latest.map_or(live, |n| &self.snapshots.snapshots[&n].tree);
                let snapshot = Snapshot { head, tree: base.clone() };
                self.snapshots.snapshots.insert(number, snapshot);
                self.latest = Some(number);
            }
            Part::InodesDiff(list) => self.latest_tree()?.restore_inodes(list),
            Part::DentriesDiff(list) => self.latest_tree()?.restore_dentries(list),
            Part::PoliciesDiff(list) => self.latest_tree()?.restore_policies(list),
            Part::TotalsDiff(list) => self.latest_tree()?.restore_totals(list),
            Part::KeptChunks(list) => self.snapshots.kept_chunks.extend(list),
            Part::Forks(list) => self.snapshots.forks.extend(list),
            Part::PendingFork(list) => self.snapshots.pending_forks.extend(list),
            Part::ForkStores(list) => self.snapshots.fork_stores.extend(list),
            Part::Clones(list) => self.history.clones.extend(list),
            Part::Backups(record) => self.history.backups = record,
            Part::SnapshotMarks(list) => self.history.retention.restore_marks(list),
            Part::DirectoryPlans(list) => self.history.retention.restore_plans(list),
            Part::TagsDiff(list) => {
                let tree = self.latest_tree()?;
                list.into_iter().for_each(|(id, tag)| tree.set_tag(id, tag));
            }
            other => return Ok(Some(other)),
        }
        Ok(None)
    }

    fn latest_tree(&mut self) -> Result<&mut Tree, Code> {
        let snapshot = self.latest.and_then(|number| self.snapshots.snapshots.get_mut(&number));
        snapshot.map(|s| &mut s.tree).ok_or(Code::BadBody)
    }

    pub(crate) fn finish(self) -> History {
        History { snapshots: Snapshots::restore(self.snapshots), ..self.history }
    }
}
