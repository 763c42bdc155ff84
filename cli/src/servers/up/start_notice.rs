//! Whether a cluster is up, and what is amiss with it. `cairn up` prints these notices, and lists their names
//! in the file that shows its readiness. There `--detach` finds those of its background process.

use crate::support::output::eprint_line;
use anyhow::Context;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::Path;

/// A file that exists while the cluster is up.
pub const READY_FILE: &str = "up.ready";
/// Its name at other times.
const STARTING_FILE: &str = "up.starting";

/// Records whether the cluster is up. The file is renamed, which needs no space on a full disk.
pub fn record_ready(dir: &Path, is_ready: bool) -> io::Result<()> {
    let starting = dir.join(STARTING_FILE);
    let ready = dir.join(READY_FILE);
    let (from, to) = if is_ready { (starting, ready) } else { (ready, starting) };
    match std::fs::rename(from, &to) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => File::options().write(true).create(true).truncate(!is_ready).open(to).map(drop),
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum StartNotice {
    /// A new server of this host has failed to start.
    JoinIncomplete,
    /// Too few other hosts run. This is printed in place of "cluster is up".
    WaitsForHosts,
    /// The gateway that an earlier start has configured does not start.
    NoGateway,
    /// Another program uses the dashboard's port.
    NoDashboard,
}

impl StartNotice {
    /// Prints the notice with its cause, and records it for a command that waits for this start.
    pub fn report(self, dir: &Path, cause: &str) {
        let text = match self {
            StartNotice::JoinIncomplete => "this host has not joined completely",
            StartNotice::WaitsForHosts => "the servers of this host run, and wait for other hosts",
            StartNotice::NoGateway => "the S3 gateway does not run",
            StartNotice::NoDashboard => "the dashboard waits for its port",
        };
        eprint_line(format_args!("cairn: {text}: {cause}"));

        let path = dir.join(STARTING_FILE);
        let recorded =
            File::options().append(true).open(&path).and_then(|mut file| writeln!(file, "{self:?}"));
        // Without the file, no command waits.
        if let Some(error) = recorded.err().filter(|error| error.kind() != ErrorKind::NotFound) {
            eprint_line(format_args!("cairn: cannot write {}: {error}", path.display()));
        }
    }

    /// Whether the start of the running cluster has reported this notice.
    pub fn was_reported(self, dir: &Path) -> anyhow::Result<bool> {
        let path = dir.join(READY_FILE);
        let names = std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        Ok(names.lines().any(|name| name == format!("{self:?}")))
    }
}

#[cfg(test)]
mod tests {
    use super::StartNotice::*;
    use super::record_ready;

    #[test]
    fn a_start_has_only_its_own_notices() {
        let dir = tempfile::tempdir().unwrap();
        let all = [JoinIncomplete, WaitsForHosts, NoGateway, NoDashboard];
        for reported in all {
            record_ready(dir.path(), false).unwrap();
            reported.report(dir.path(), "a cause");
            record_ready(dir.path(), true).unwrap();
            for sought in all {
                assert_eq!(sought.was_reported(dir.path()).unwrap(), sought == reported);
            }
        }
    }
}
