//! Decides which server this is, if its disks disagree: after a move, some may be in the wrong machine, or even in the
//! wrong cluster. The masters' last knowledge counts for more than the number of disks, or their order.

use common::{ClusterId, ServerId};
use std::cmp::Reverse;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

/// The server that a directory names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    pub cluster: ClusterId,
    pub server: ServerName,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerName {
    Certified(ServerId),
    /// In an open cluster, a server is known by its uuid.
    Uuid(u128),
}

/// What the masters at the configured addresses say about a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Whereabouts {
    /// No master has answered in time. They may be busy, so this says nothing about the directory.
    Unanswered,
    /// The masters belong to another cluster, or have removed the directory's server.
    Foreign,
    /// The masters accept its server, but do not say where its store was.
    Unknown,
    /// The masters accept its server, and the directory has no store yet. So its credential was put there on purpose.
    New,
    Located {
        addr: SocketAddr,
        server_live_at: Option<SocketAddr>,
    },
}

impl Whereabouts {
    fn is_accepted(self) -> bool {
        !matches!(self, Whereabouts::Unanswered | Whereabouts::Foreign)
    }
}

/// The addresses that the stores of this process will have.
#[derive(Clone, Debug)]
pub struct Here {
    pub ip: IpAddr,
    /// Empty if the kernel chooses the ports.
    pub ports: Range<u32>,
}

impl Here {
    fn has(&self, addr: SocketAddr) -> bool {
        addr.ip() == self.ip && (self.ports.is_empty() || self.ports.contains(&addr.port().into()))
    }
}

/// Sums up what each address has said about each directory, with the addresses in the same order for all.
///
/// A refusal counts only from an address that accepts another directory. Any other may belong to another cluster by
/// now, while the right masters are busy.
pub fn sum_up(answers: &[Vec<Whereabouts>]) -> Vec<Whereabouts> {
    let accepts_any = |addr: usize| answers.iter().any(|of_dir| of_dir[addr].is_accepted());
    let sum = |of_dir: &Vec<Whereabouts>| {
        let is_refused =
            (0..of_dir.len()).any(|addr| of_dir[addr] == Whereabouts::Foreign && accepts_any(addr));
        let accepted = of_dir.iter().copied().filter(|found| found.is_accepted());
        let otherwise = if is_refused { Whereabouts::Foreign } else { Whereabouts::Unanswered };
        accepted.min_by_key(|found| *found == Whereabouts::Unknown).unwrap_or(otherwise)
    };
    answers.iter().map(sum).collect()
}

/// The owner that this server is, out of those that its directories name. `None` while the masters accept none, and
/// while any answer is missing, since that one could decide.
pub fn choose_owner(dirs: &[(Owner, Whereabouts)], here: &Here) -> Option<Owner> {
    if dirs.iter().any(|(_, found)| *found == Whereabouts::Unanswered) {
        return None;
    }
    let rank = |at: usize| {
        let own = || dirs.iter().filter(|(owner, _)| *owner == dirs[at].0).map(|(_, found)| *found);
        let is_elsewhere = own().any(
            |found| matches!(found, Whereabouts::Located { server_live_at: Some(addr), .. } if !here.has(addr)),
        );
        let was_here = own().any(|found| match found {
            Whereabouts::Located { addr, .. } => here.has(addr),
            found => found == Whereabouts::New,
        });
        (!is_elsewhere, was_here, own().count(), Reverse(at))
    };
    let accepted = (0..dirs.len()).filter(|at| dirs[*at].1.is_accepted());
    accepted.max_by_key(|at| rank(*at)).map(|at| dirs[at].0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(host: u8) -> SocketAddr {
        ([10, 0, 0, host], 7100).into()
    }

    fn located(host: u8, live: Option<u8>) -> Whereabouts {
        Whereabouts::Located { addr: addr(host), server_live_at: live.map(addr) }
    }

    /// The number of the server that host 2 takes itself for.
    fn chosen(dirs: &[(u32, Whereabouts)]) -> Option<u32> {
        let owner = |id| Owner { cluster: ClusterId(1), server: ServerName::Certified(ServerId(id)) };
        let named = Vec::from_iter(dirs.iter().map(|(id, found)| (owner(*id), *found)));
        let found = choose_owner(&named, &Here { ip: addr(2).ip(), ports: 7100..7103 })?;
        dirs.iter().map(|(id, _)| *id).find(|id| owner(*id) == found)
    }

    #[test]
    fn a_host_stays_the_server_that_it_was() {
        let stray = (1, located(1, None));
        assert_eq!(chosen(&[stray, (2, located(2, None))]), Some(2));
        assert_eq!(chosen(&[stray, stray, (2, located(2, None))]), Some(2));
        assert_eq!(chosen(&[stray, (4, Whereabouts::New)]), Some(4));
    }

    #[test]
    fn a_host_with_a_new_address_is_no_server_that_runs_elsewhere() {
        assert_eq!(chosen(&[(1, located(8, Some(1))), (2, located(9, None))]), Some(2));
        assert_eq!(chosen(&[(1, located(8, None)), (2, located(9, None))]), Some(1));
        assert_eq!(
            chosen(&[(1, Whereabouts::Unknown), (2, located(9, None)), (2, located(9, None))]),
            Some(2)
        );
    }

    #[test]
    fn nothing_is_chosen_while_an_answer_is_missing() {
        let stray = (1, located(1, None));
        assert_eq!(chosen(&[stray, (2, Whereabouts::Unanswered)]), None);
        assert_eq!(chosen(&[stray, stray, (2, Whereabouts::Unknown), (2, Whereabouts::Unanswered)]), None);
    }

    #[test]
    fn only_masters_that_accept_one_disk_can_refuse_another() {
        use Whereabouts::{Foreign, Unanswered};
        let found = located(1, None);
        // The first master is gone for good.
        assert_eq!(sum_up(&[vec![Unanswered, found], vec![Unanswered, Foreign]]), [found, Foreign]);
        // The first address is of another cluster, and the right master is busy.
        assert_eq!(sum_up(&[vec![Foreign, found], vec![Foreign, Unanswered]]), [found, Unanswered]);
    }

    #[test]
    fn disks_of_another_cluster_do_not_count() {
        let foreign = (1, Whereabouts::Foreign);
        assert_eq!(chosen(&[foreign, foreign, (2, Whereabouts::Unknown)]), Some(2));
        assert_eq!(chosen(&[foreign, (2, Whereabouts::Foreign)]), None);
    }
}
