//! Which programs have locked a file under a claim, and so which claims are lost together.
//!
//! One lock often guards several files. If another machine has taken it during an outage, the unsent data of those
//! files must not return either. A lock passes to child processes, and `flock FILE COMMAND` takes it for another one.
//! So programs count together if they share a session or a control group: a daemon leaves only the former, and
//! `systemd-run --scope` only the latter. A process that leaves both is still known by its id.

use crate::kernel::CallingProcess;
use std::collections::{HashMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

/// More sessions of one claim count as all programs.
const SESSIONS_MAX: usize = 16;
/// The number of a claim's latest lockers that are known by their ids.
const PROCESSES_MAX: usize = 64;

/// What a process has inherited from the programs that it works for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Descent {
    pub session: u32,
    /// A hash of the control group's path.
    pub cgroup: u64,
}

impl Descent {
    /// The descent of a process, if the mount can see it. This can block while processes change their control group.
    pub fn of(process: CallingProcess) -> Option<Descent> {
        let session = Some(process.session()).filter(|session| *session != 0)?;
        Some(Descent { session, cgroup: hash_of_cgroup(&process.read_proc("cgroup")?) })
    }
}

/// Hashes the lines of `/proc/PID/cgroup` by which services are told apart. Others come and go with their hierarchies.
fn hash_of_cgroup(lines: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    let is_of_services = |line: &&str| line.starts_with("0::") || line.contains(":name=systemd:");
    let paths = lines.lines().filter(is_of_services).filter_map(|line| line.splitn(3, ':').nth(2));
    paths.filter(|path| *path != "/").for_each(|path| path.hash(&mut hasher));
    hasher.finish()
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Tie {
    Process(u32),
    Session(u32),
    Cgroup(u64),
    Unknown,
}

#[derive(Clone, Debug)]
pub(super) enum Lockers {
    These { descents: Vec<Descent>, processes: VecDeque<(u32, Descent)> },
    Any,
}

impl Lockers {
    pub const NONE: Lockers = Lockers::These { descents: vec![], processes: VecDeque::new() };

    /// Adds a locker. One of unknown descent can be related to any other.
    pub fn add(&mut self, pid: u32, descent: Option<Descent>) {
        let Lockers::These { descents, processes } = self else { return };
        let fits = |descent: &Descent| descents.contains(descent) || descents.len() < SESSIONS_MAX;
        let Some(descent) = descent.filter(fits) else { return *self = Lockers::Any };
        if !descents.contains(&descent) {
            descents.push(descent);
        }
        if !processes.contains(&(pid, descent)) {
            processes.truncate(PROCESSES_MAX - 1);
            processes.push_front((pid, descent));
        }
    }

    /// The descent that a process counts as if it locks again. The outer `None` means that it must be looked up.
    pub fn descent_of(&self, pid: u32, session: u32) -> Option<Option<Descent>> {
        let Lockers::These { processes, .. } = self else { return Some(None) };
        let known = processes.iter().find(|(known, descent)| *known == pid && descent.session == session);
        known.map(|(_, descent)| Some(*descent))
    }

    fn ties(&self) -> Vec<Tie> {
        let Lockers::These { descents, processes } = self else { return vec![Tie::Unknown] };
        let of_descents =
            descents.iter().flat_map(|one| [Tie::Session(one.session), Tie::Cgroup(one.cgroup)]);
        of_descents.chain(processes.iter().map(|(pid, _)| Tie::Process(*pid))).collect()
    }
}

/// The claims of `kept` whose lockers are related to none of `lost`, nor to those of a claim that is.
pub(super) fn unrelated<'a, T>(
    lost: impl IntoIterator<Item = &'a Lockers>,
    kept: Vec<(T, &'a Lockers)>,
) -> Vec<T> {
    let mut by_tie = HashMap::<Tie, Vec<usize>>::new();
    for (index, (_, lockers)) in kept.iter().enumerate() {
        lockers.ties().into_iter().for_each(|tie| by_tie.entry(tie).or_default().push(index));
    }

    let mut is_lost = vec![false; kept.len()];
    let mut unvisited: Vec<&Lockers> = lost.into_iter().collect();
    while let Some(lockers) = unvisited.pop() {
        let related: Vec<_> = match lockers {
            Lockers::These { descents, .. } if descents.is_empty() => vec![],
            Lockers::These { .. } => lockers
                .ties()
                .into_iter()
                .chain([Tie::Unknown])
                .filter_map(|tie| by_tie.remove(&tie))
                .collect(),
            Lockers::Any => std::mem::take(&mut by_tie).into_values().collect(),
        };
        for index in related.into_iter().flatten() {
            if !std::mem::replace(&mut is_lost[index], true) {
                unvisited.push(kept[index].1);
            }
        }
    }
    kept.into_iter().zip(is_lost).filter(|(_, is_lost)| !is_lost).map(|((claim, _), _)| claim).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each ten sessions share a control group.
    fn of(sessions: impl IntoIterator<Item = u32>) -> Lockers {
        let mut lockers = Lockers::NONE;
        for session in sessions {
            lockers.add(session, Some(Descent { session, cgroup: u64::from(session / 10) }));
        }
        lockers
    }

    #[test]
    fn a_loss_spreads_through_sessions_and_control_groups_and_in_doubt_to_all() {
        let claims = [of([10, 20]), of([20]), of([30]), of([]), of(100..200)];
        let left = |lost: Lockers, count: usize| unrelated([&lost], (0..count).zip(&claims).collect());
        assert_eq!(left(of([10]), 4), [2, 3]);
        assert_eq!(left(of([31]), 4), [0, 1, 3], "a daemon has begun a session of its own");
        for (pid, session) in [(7, 30), (30, 7)] {
            let mut moved = Lockers::NONE;
            moved.add(pid, Some(Descent { session, cgroup: 9 }));
            assert_eq!(moved.descent_of(pid + 1, session), None, "another process may be in another group");
            assert_eq!(left(moved, 4), [0, 1, 3]);
        }
        assert_eq!(left(of([]), 5), [0, 1, 2, 3, 4], "nobody has used the lost claim");
        assert_eq!(left(of([90]), 5), [3], "the last claim has had too many sessions to tell");
    }

    #[test]
    fn only_the_hierarchies_of_services_tell_control_groups_apart() {
        let service = hash_of_cgroup("0::/system.slice/a.service\n");
        assert_eq!(service, hash_of_cgroup("2:name=systemd:/\n1:cpu:/a\n0::/system.slice/a.service\n"));
        assert_ne!(service, hash_of_cgroup("0::/system.slice/b.service\n"));
        assert_ne!(hash_of_cgroup("1:name=systemd:/a\n0::/\n"), hash_of_cgroup("1:name=systemd:/b\n0::/\n"));
    }
}
