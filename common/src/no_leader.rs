//! The problem that the masters have no leader, and its remedy. Clients and the dashboard detect it
//! themselves, because only a leader reports on the cluster's health.

use crate::problem::ProblemCode;
use crate::wire::client_master::Status;
use crate::wire::health::{PROBLEM_ITEMS_MAX, Problem, Severity};
use std::collections::BTreeMap;
use std::time::Duration;

/// The value of `Problem::code` when there is no leader.
pub const CODE: &str = ProblemCode::NoMajority.name();

/// The answer of the master with the latest state.
pub fn latest(answers: &BTreeMap<u64, Status>) -> Option<&Status> {
    answers.values().max_by_key(|status| (status.term, status.applied))
}

/// Whether most of the masters that vote have answered.
pub fn has_majority(answers: &BTreeMap<u64, Status>) -> bool {
    let Some(latest) = latest(answers) else { return false };
    let voters = || latest.masters.iter().filter(|(_, _, votes)| *votes);
    voters().filter(|(id, ..)| answers.contains_key(id)).count() > voters().count() / 2
}

/// Builds the health problem. `answers` has each responding master's status by id, `configured` the addresses
/// to list if none responds, and `waited` the time without a leader.
pub fn problem(answers: &BTreeMap<u64, Status>, configured: &[String], waited: Duration) -> Problem {
    let voters = |status: &Status| -> Vec<(u64, String)> {
        let voters = status.masters.iter().filter(|(_, _, votes)| *votes);
        voters.map(|(id, addr, _)| (*id, addr.clone())).collect()
    };
    let name = |(id, addr): &(u64, String)| format!("m{id} at {addr}");
    let (mut items, remedy): (Vec<String>, _) = match latest(answers).map(voters) {
        None => (configured.to_vec(), "No master answers. Start them, and check these addresses."),
        Some(voters) => {
            let silent = voters.iter().filter(|(id, _)| !answers.contains_key(id));
            let silent: Vec<String> = silent.map(name).collect();
            if has_majority(answers) {
                (
                    voters.iter().map(name).collect(),
                    "Most masters answer, but they have no leader. If this lasts for more than some seconds, check the network between them, and their disks.",
                )
            } else {
                (
                    silent,
                    "Start these masters. They do not run, or this machine does not reach them: then check its network. Until most masters answer, nothing can be read or changed from here.",
                )
            }
        }
    };
    let count = items.len() as u64;
    items.truncate(PROBLEM_ITEMS_MAX);
    Problem {
        code: CODE.into(),
        severity: Severity::Critical,
        items,
        count,
        ms: waited.as_millis() as u64,
        remedy: remedy.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(id: u64) -> Status {
        Status {
            id,
            leader: None,
            term: 1,
            applied: 1,
            last_log: 1,
            snapshot: 0,
            masters: (1..=3).map(|id| (id, format!("h{id}:7000"), true)).collect(),
            files: 1,
            chunks: 0,
            degraded: 0,
            stores: (3, 3),
            digest: (0, 0),
            rules: (1, 1),
        }
    }

    #[test]
    fn masters_without_a_leader_are_named_if_they_do_not_answer() {
        let of = |ids: &[u64]| {
            let answers = ids.iter().map(|id| (*id, status(*id))).collect();
            problem(&answers, &["h1:7000".into()], Duration::from_secs(2))
        };
        assert_eq!(of(&[]).items, ["h1:7000"]);
        let one = of(&[2]);
        assert_eq!((&one.items[..], one.count), (&["m1 at h1:7000".into(), "m3 at h3:7000".into()][..], 2));
        assert!(
            one.remedy.contains("or this machine does not reach them") && one.severity == Severity::Critical
        );
        let two = of(&[1, 2]);
        assert!(two.count == 3 && two.remedy.contains("no leader"), "{two:?}");
    }
}
