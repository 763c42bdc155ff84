//! What the masters know of the backups of their state. Clients make them, and tell the masters.

use crate::ClusterId;
use bincode::{Decode, Encode};

/// The promise of a backup in each period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BackupSchedule {
    pub period_ms: u64,
    /// When the schedule began, in nanoseconds since 1970.
    pub began_ns: i64,
    /// When its last backup was taken.
    pub last_ns: Option<i64>,
}

/// The last backups. All times are those of the masters, in nanoseconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackupRecord {
    /// When the last complete backup was taken, by the schedule or by hand.
    pub last_ns: Option<i64>,
    pub schedule: Option<BackupSchedule>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum BackupChange {
    /// Begins the schedule, or changes its period.
    Schedule {
        period_ms: u64,
    },
    EndSchedule,
    /// A backup is complete, verified and durable.
    Made {
        taken_ns: i64,
        is_scheduled: bool,
    },
}

/// The leader's answer to `MasterRequest::BackupStatus`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BackupStatus {
    pub cluster: ClusterId,
    /// The masters' present time.
    pub now_ns: i64,
    pub record: BackupRecord,
}

impl BackupSchedule {
    /// For how long there has been no scheduled backup. A time in the future counts by its distance, too, or one
    /// wrong clock would hide the end of the backups.
    pub fn waiting_ms(&self, now_ns: i64) -> u64 {
        self.last_ns.unwrap_or(self.began_ns).abs_diff(now_ns) / 1_000_000
    }

    /// For how long the next backup has been late, which it is after one and a half periods.
    pub fn late_ms(&self, now_ns: i64) -> Option<u64> {
        self.waiting_ms(now_ns).checked_sub(self.period_ms.saturating_add(self.period_ms / 2))
    }
}

impl BackupRecord {
    /// The age of the last backup.
    pub fn age_ms(&self, now_ns: i64) -> Option<u64> {
        self.last_ns.map(|last_ns| now_ns.saturating_sub(last_ns).max(0) as u64 / 1_000_000)
    }

    /// Applies a change. The last report wins over a later time, which a wrong clock may have given.
    pub fn apply(&mut self, change: BackupChange, now_ns: i64) {
        match change {
            BackupChange::Schedule { period_ms } => {
                let new = BackupSchedule { period_ms, began_ns: now_ns, last_ns: None };
                self.schedule.get_or_insert(new).period_ms = period_ms;
            }
            BackupChange::EndSchedule => self.schedule = None,
            BackupChange::Made { taken_ns, is_scheduled } => {
                self.last_ns = Some(taken_ns);
                if let Some(schedule) = self.schedule.as_mut().filter(|_| is_scheduled) {
                    schedule.last_ns = Some(taken_ns);
                }
            }
        }
    }
}
