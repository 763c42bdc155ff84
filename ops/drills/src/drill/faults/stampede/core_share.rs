//! Limits processes to a share of one core, by a control group of version 1 or 2.

use anyhow::Context;
use ops::cannot_run::CannotRun;
use std::path::{Path, PathBuf};

const ROOT: &str = "/sys/fs/cgroup";
/// A process that has used its share stands still for the rest of this period, in microseconds.
const PERIOD_US: u32 = 20_000;

/// A control group, which is removed when this is dropped.
pub(super) struct CoreShare {
    group: PathBuf,
}

fn write(path: PathBuf, text: impl ToString) -> anyhow::Result<()> {
    std::fs::write(&path, text.to_string()).with_context(|| format!("write {}", path.display()))
}

impl CoreShare {
    pub fn new(percent: u32) -> anyhow::Result<CoreShare> {
        let controller = Path::new(ROOT).join("cpu");
        let is_version_1 = controller.join("tasks").exists();
        let parent = if is_version_1 { controller } else { ROOT.into() };
        let group = parent.join(format!("cairn-drill-{:08x}", rand::random::<u32>()));
        let needs = || {
            CannotRun("limit the masters; it needs root and the `cpu` controller of control groups".into())
        };
        std::fs::create_dir(&group)
            .with_context(|| format!("make {}", group.display()))
            .with_context(needs)?;

        let share = CoreShare { group };
        let quota_us = PERIOD_US * percent / 100;
        if is_version_1 {
            write(share.group.join("cpu.cfs_period_us"), PERIOD_US).with_context(needs)?;
            write(share.group.join("cpu.cfs_quota_us"), quota_us).with_context(needs)?;
        } else {
            write(share.group.join("cpu.max"), format!("{quota_us} {PERIOD_US}")).with_context(needs)?;
        }
        Ok(share)
    }

    pub fn confine(&self, pid: u32) -> anyhow::Result<()> {
        write(self.group.join("cgroup.procs"), pid)
    }

    /// Lets all its processes have whole cores again.
    pub fn release(&self) -> anyhow::Result<()> {
        let members = std::fs::read_to_string(self.group.join("cgroup.procs"))?;
        members.lines().try_for_each(|pid| write(self.group.with_file_name("cgroup.procs"), pid))
    }
}

impl Drop for CoreShare {
    fn drop(&mut self) {
        if let Err(error) = self.release().and_then(|()| Ok(std::fs::remove_dir(&self.group)?)) {
            tracing::error!(%error, group = %self.group.display(), "the drill's control group stays");
        }
    }
}
