//! Decides which servers of a drill get disks of their own, and creates these.

use super::LoopDisk;
use crate::drill::disk_faults::{DISK_BYTES, MASTER_DISK_BYTES, VICTIM};
use crate::drill::faults::DrillKind;
use crate::drill::{DiskOptions, POWER_LOSS_DISK_BYTES, Setup};
use ops::cluster::{Cluster, Spec};

#[derive(Default)]
pub(in crate::drill) struct ServerDisks {
    disks: Vec<LoopDisk>,
    /// The names of the servers on each disk.
    servers: Vec<Vec<String>>,
}

impl ServerDisks {
    pub(in crate::drill) fn new(
        kind: DrillKind,
        spec: &Spec,
        setup: Setup<'_>,
    ) -> anyhow::Result<ServerDisks> {
        let DiskOptions { file_system, are_hard } = setup.disks;
        let home = |made: &ServerDisks| setup.home.join(format!("disk{}", made.disks.len()));
        let mut made = ServerDisks::default();
        let mut names = spec.names();
        for name in names.extract_if(.., |name| are_hard && name.starts_with("cs")) {
            let disk = LoopDisk::new_hard(&home(&made), DISK_BYTES, file_system, setup.binary)?;
            made.disks.push(disk);
            made.servers.push(vec![name]);
        }

        let (bytes, groups) = match kind {
            DrillKind::PowerLoss => (POWER_LOSS_DISK_BYTES, vec![names]),
            DrillKind::DiskPulled | DrillKind::DiskHang | DrillKind::SlowDisk if !are_hard => {
                (DISK_BYTES, vec![vec![VICTIM.to_owned()]])
            }
            DrillKind::LeaderHang => {
                let masters = names.into_iter().filter(|name| name.starts_with('m'));
                (MASTER_DISK_BYTES, masters.map(|name| vec![name]).collect())
            }
            _ => (0, vec![]),
        };
        for group in groups {
            let disk = LoopDisk::new(&home(&made), bytes, file_system)?;
            made.disks.push(disk);
            made.servers.push(group);
        }
        Ok(made)
    }

    /// All disks. If `VICTIM` has one, it is the first.
    pub fn all(&self) -> &[LoopDisk] {
        &self.disks
    }

    /// Moves the data directories of a new cluster to their disks.
    pub fn move_data_here(&self, cluster: &Cluster) -> anyhow::Result<()> {
        for (disk, names) in self.disks.iter().zip(&self.servers) {
            for name in names {
                disk.move_data_here(cluster, name)?;
                if disk.hard_disk().is_some() {
                    cluster.configure(name, "stores_on_disk", "1")?;
                }
            }
        }
        Ok(())
    }
}
