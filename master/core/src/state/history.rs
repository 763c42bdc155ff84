//! `History` owns the snapshots, the rules for how long they stay, and the forks of chunks that are being
//! made for snapshots and clones. `views::trees` reads it together with the live tree, and `ops::snapshots`
//! changes it together with the chunks. It also records the last backup of the state.

pub(crate) mod clones;
pub(crate) mod restore;
pub(crate) mod retention;
pub(crate) mod snapshots;

use clones::PendingClone;
use common::ChunkHandle;
use common::wire::client_master::backups::{BackupChange, BackupRecord};
use imbl::OrdMap;
use retention::Retention;
use snapshots::Snapshots;

/// Snapshots, and the forks that they and clones need.
#[derive(Clone, Debug)]
pub struct History {
    snapshots: Snapshots,
    retention: Retention,
    /// Unfinished clones, by the handle of the fork.
    clones: OrdMap<ChunkHandle, PendingClone>,
    backups: BackupRecord,
}

impl History {
    pub(crate) fn new() -> History {
        let tables = snapshots::SnapshotTables { next_snapshot: 1, ..Default::default() };
        History {
            snapshots: Snapshots::restore(tables),
            retention: Retention::default(),
            clones: OrdMap::new(),
            backups: BackupRecord::default(),
        }
    }

    pub(crate) fn snapshots(&self) -> &Snapshots {
        &self.snapshots
    }

    pub(crate) fn snapshots_mut(&mut self) -> &mut Snapshots {
        &mut self.snapshots
    }

    pub(crate) fn retention(&self) -> &Retention {
        &self.retention
    }

    pub(crate) fn retention_mut(&mut self) -> &mut Retention {
        &mut self.retention
    }

    pub(crate) fn clones(&self) -> &OrdMap<ChunkHandle, PendingClone> {
        &self.clones
    }

    pub fn backups(&self) -> BackupRecord {
        self.backups
    }

    pub(crate) fn change_backups(&mut self, change: BackupChange, wall_ns: i64) {
        self.backups.apply(change, wall_ns);
    }

    /// Drops unfinished forks and clones after a recovery, and skips numbers of snapshots.
    pub(crate) fn begin_generation(&mut self, skipped: u64) {
        self.snapshots.begin_generation(skipped);
        self.retention.begin_generation();
        self.clones.clear();
    }
}
