//! Finds out that the scheduled backups of the metadata have stopped.

use super::findings::problem;
use super::{Finding, LeaderView};
use crate::Metadata;
use common::problem::ProblemCode;
use common::units::format_age;
use common::wire::health::Severity;

pub(super) fn late_backup(state: &Metadata, view: &LeaderView) -> Option<Finding> {
    let schedule = state.history().backups().schedule?;
    let late_ms = schedule.late_ms(view.wall_ns)?;
    let waiting = format_age(schedule.waiting_ms(view.wall_ns));
    let item =
        format!("no scheduled backup for {waiting}, with a period of {}", format_age(schedule.period_ms));
    let remedy = "Read why the backups fail: `journalctl -u cairn-backup` on a master, or the log of their job on \
                  Kubernetes. If you have switched them off, type `cairn admin backup --end-schedule`.";
    Some(problem(ProblemCode::BackupLate, Severity::Warning, 1, late_ms, vec![item], remedy))
}
