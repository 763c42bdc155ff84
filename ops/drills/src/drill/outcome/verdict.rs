//! Decides whether an error is a finding of a drill, or has kept it from running.

use client::{Code, Error};
use ops::cannot_run::CannotRun;
use std::fmt;
use std::io::ErrorKind;
use std::path::Path;

/// A disk with less free space counts as full, since stores refuse writes before the last byte is used.
const FREE_BYTES_MIN: u64 = 1 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Passed,
    /// The data is intact, but operations have failed, all writes have stood still, or the cluster has not
    /// recovered.
    PassedWithWarnings,
    /// A report was written while the drill ran, and no check had failed until then.
    Unfinished,
    Failed,
    CouldNotRun,
}

impl Verdict {
    pub fn of_error(error: &anyhow::Error) -> Verdict {
        if error.is::<CannotRun>() { Verdict::CouldNotRun } else { Verdict::Failed }
    }

    pub fn text(self) -> &'static str {
        match self {
            Verdict::Passed => "passed",
            Verdict::PassedWithWarnings => "passed with warnings",
            Verdict::Unfinished => "unfinished",
            Verdict::Failed => "failed",
            Verdict::CouldNotRun => "could not run",
        }
    }
}

/// What a drill that has not passed knows about the acknowledged data, as the context of its error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataFinding {
    Intact,
    Damaged,
}

impl fmt::Display for DataFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DataFinding::Intact => "the data is intact, but an operation has failed",
            DataFinding::Damaged => "the data is not as it was acknowledged",
        })
    }
}

/// Marks an error with `CannotRun` if the drill's cluster has never started, or the disk of `dir` is full.
pub(crate) fn classify(error: anyhow::Error, dir: &Path, has_started: bool) -> anyhow::Error {
    if (!has_started || may_come_from_full_disk(&error))
        && let Ok(disk) = rustix::fs::statvfs(dir)
        && disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES_MIN
    {
        return error.context(CannotRun("this disk is almost full; choose another one with --dir".into()));
    }
    if has_started { error } else { error.context(CannotRun("start the cluster".into())) }
}

/// A full disk explains refusals and timeouts, but never wrong or missing data.
fn may_come_from_full_disk(error: &anyhow::Error) -> bool {
    match error.downcast_ref::<Error>() {
        Some(Error::Unknown { .. }) => true,
        Some(other) => matches!(other.code(), Some(Code::NoServers | Code::MasterFull | Code::DiskFull)),
        None => error.downcast_ref::<std::io::Error>().is_some_and(|io| io.kind() == ErrorKind::StorageFull),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::anyhow;

    #[test]
    fn a_full_disk_excuses_a_refused_write_but_no_corrupt_data() {
        // This file system never has free space.
        let verdict = |error| Verdict::of_error(&classify(error, Path::new("/proc"), true));
        let refused = anyhow::Error::new(std::io::Error::from(ErrorKind::StorageFull));
        assert_eq!(verdict(refused.context("round 0")), Verdict::CouldNotRun);
        assert_eq!(verdict(anyhow!("small-0 is corrupt")), Verdict::Failed);
    }
}
