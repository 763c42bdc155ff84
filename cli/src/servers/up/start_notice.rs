//! What can be amiss with a cluster that has started. `cairn up` prints these notices. With `--detach`, it
//! finds them in the log of its background process. Both are the same program, so the words may change.

use std::fmt;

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
    pub fn is_in(self, output: &str) -> bool {
        output.contains(&self.to_string())
    }
}

impl fmt::Display for StartNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            StartNotice::JoinIncomplete => "this host has not joined completely",
            StartNotice::WaitsForHosts => "the servers of this host run, and wait for other hosts: more than half of the masters must run",
            StartNotice::NoGateway => "the S3 gateway does not run",
            StartNotice::NoDashboard => "the dashboard waits for its port",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::StartNotice::*;

    #[test]
    fn no_notice_is_taken_for_another() {
        let all = [JoinIncomplete, WaitsForHosts, NoGateway, NoDashboard];
        for printed in all {
            for sought in all {
                assert_eq!(sought.is_in(&format!("cairn: {printed}: a cause")), sought == printed);
            }
        }
    }
}
