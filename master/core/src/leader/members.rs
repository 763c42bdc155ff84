//! Decides which masters count, and which changes of their group are allowed. Health, planned stops, changes
//! of members and the choice of a successor all rely on `Member::standing`.

mod outages;
mod progress;

pub use outages::{ContactWatch, GapVerdict, Moment, Outage};
pub use progress::{ProgressWatch, Replication};

use std::collections::{BTreeMap, BTreeSet};

/// A master that lacks more log entries than this cannot take over: there would be no leader while it catches
/// up.
const LAG_ENTRIES_MAX: u64 = 1000;

/// Smaller differences between the clocks of masters are ignored.
pub(super) const CLOCK_SKEW_NS_MAX: i64 = 5_000_000_000;

/// By how many seconds another master's clock is ahead of the leader's, if that is worth a warning.
pub fn excess_clock_skew_s(leader_ns: i64, other_ns: i64) -> Option<i64> {
    let ahead = other_ns.saturating_sub(leader_ns);
    (ahead.saturating_abs() >= CLOCK_SKEW_NS_MAX).then_some(ahead / 1_000_000_000)
}

/// Which master answers at the recorded address of the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Responder {
    Itself,
    Another,
    /// Nobody answered in time.
    Nobody,
}

/// After this many unanswered requests in a row, the recorded address is considered wrong. A machine that is
/// only busy answers one of them.
const UNANSWERED_PROBES_MAX: u32 = 5;

/// Watches whether the recorded address of the leader still leads to it.
#[derive(Debug, Default)]
pub struct OwnAddressWatch {
    /// Requests since the last answer.
    unanswered_probes: u32,
}

impl OwnAddressWatch {
    /// Records which master answered a probe. Returns whether the leader must replace its recorded address by
    /// its configured one.
    pub fn has_moved(&mut self, reached: Responder) -> bool {
        self.unanswered_probes = if reached == Responder::Nobody { self.unanswered_probes + 1 } else { 0 };
        reached == Responder::Another || self.unanswered_probes >= UNANSWERED_PROBES_MAX
    }
}

/// The latest state machine version that all masters support, and the id of a master that limits it. `others`
/// lists each other master's id, whether it votes, and its version if it answered. The version is `None`
/// while a voter is silent. Silent non-voters are ignored, since they may never have been started.
pub fn common_rules(own_id: u64, own_rules: u16, others: &[(u64, bool, Option<u16>)]) -> (Option<u16>, u64) {
    let count = others.iter().filter(|(_, votes, known)| *votes || known.is_some());
    let known = count.map(|(id, _, known)| (*known, *id)).chain([(Some(own_rules), own_id)]);
    known.min().expect("this master is among them")
}

/// A master of the group, as the leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    pub addr: String,
    pub votes: bool,
    /// Whether the master has responded to this leader recently.
    pub live: bool,
    pub lag_entries: u64,
    /// Whether the master's process answers requests that need neither Raft nor a disk.
    pub is_running: bool,
    /// For how long the master has not kept up with the log (`ProgressWatch`), in milliseconds.
    pub behind_ms: Option<u64>,
}

/// Whether the cluster can rely on a master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The master follows the log. Only such a master counts.
    CaughtUp,
    /// The master runs, and has lagged for too short a time to call that a problem.
    CatchingUp,
    /// The master runs, but has not kept up for this many milliseconds.
    Behind(u64),
    Down,
}

impl Member {
    pub fn standing(&self) -> Standing {
        match self.behind_ms {
            _ if !self.live && !self.is_running => Standing::Down,
            Some(ms) => Standing::Behind(ms),
            None if self.live && self.lag_entries <= LAG_ENTRIES_MAX => Standing::CaughtUp,
            None => Standing::CatchingUp,
        }
    }

    /// Whether the master follows the leader's log closely enough to vote or to lead.
    pub fn has_caught_up(&self) -> bool {
        self.standing() == Standing::CaughtUp
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Members {
    pub leader: u64,
    /// All members by id, the leader among them.
    pub all: BTreeMap<u64, Member>,
}

impl Members {
    pub fn get(&self, id: u64) -> Result<&Member, String> {
        let ids = || self.all.keys().map(u64::to_string).collect::<Vec<_>>().join(", ");
        self.all.get(&id).ok_or_else(|| format!("there is no master {id}; the masters are {}", ids()))
    }

    /// Whether all members follow the log.
    pub fn have_caught_up(&self) -> bool {
        self.all.values().all(Member::has_caught_up)
    }

    /// Whether most voters take log entries. A short lag is no obstacle, since a large batch causes one.
    pub fn has_working_majority(&self) -> bool {
        let voters = || self.all.values().filter(|member| member.votes);
        voters().filter(|member| member.live && member.behind_ms.is_none()).count() > voters().count() / 2
    }

    /// The voters among the `full` masters, if the live ones with space are no majority. The state must not grow
    /// then, since a follower ends when its disk has no room for the log.
    pub fn lacking_space(&self, full: &BTreeSet<u64>) -> BTreeSet<u64> {
        let voters = || self.all.iter().filter(|(_, member)| member.votes);
        let with_space = voters().filter(|(id, member)| member.live && !full.contains(id)).count();
        let is_majority = with_space > voters().count() / 2;
        voters().map(|(id, _)| *id).filter(|id| !is_majority && full.contains(id)).collect()
    }

    /// Checks that a master can take over leadership now.
    ///
    /// # Errors
    /// The reason why it cannot. A transfer to it would leave the cluster without a leader.
    pub fn can_take_over(&self, id: u64) -> Result<(), String> {
        let member = self.get(id)?;
        if id == self.leader {
            return Err(format!("master {id} leads already"));
        }
        if !member.votes {
            return Err(format!("master {id} does not vote, so it cannot lead"));
        }
        match member.standing() {
            Standing::CaughtUp => Ok(()),
            Standing::CatchingUp if member.live => {
                Err(format!("master {id} still lacks {} entries; try again later", member.lag_entries))
            }
            Standing::CatchingUp | Standing::Down => {
                Err(format!("master {id} does not answer at {}", member.addr))
            }
            Standing::Behind(_) => Err(format!(
                "master {id} does not keep up with the log; `cairn admin health` says what to do"
            )),
        }
    }

    /// Whether this member does not vote, and so can leave without a change of voters.
    pub fn is_non_voter(&self, id: u64) -> bool {
        self.all.get(&id).is_some_and(|member| !member.votes)
    }

    /// Whether a master that has proved to be `id`, and answers at `addr`, can become a voter. It may be one
    /// already: a client whose answer was lost repeats its request.
    pub fn can_add(&self, id: u64, addr: &str, force: bool) -> Result<(), String> {
        if let Some(member) = self.all.get(&id).filter(|member| member.addr != addr) {
            let at = &member.addr;
            return Err(format!(
                "master {id} is a member already, at {at}; `cairn admin master move {id} {addr}` changes its address"
            ));
        }
        self.check_address_free(id, addr)?;
        if self.all.get(&id).is_some_and(|member| member.votes) {
            return Ok(());
        }
        let voters = self.all.iter().filter(|(_, member)| member.votes);
        let live = voters.clone().filter(|(_, member)| member.has_caught_up()).count() + 1;
        self.check_majority(live, voters.count() + 1, force)
    }

    /// The masters that become voters now, out of those that have joined with a token. With two voters the
    /// cluster would stop whenever one of them does, so the second master waits for a third.
    pub fn to_promote(&self, joined: &BTreeSet<u64>) -> BTreeSet<u64> {
        let voters = self.all.values().filter(|member| member.votes).count();
        let is_ready =
            |id: &u64, member: &Member| joined.contains(id) && !member.votes && member.has_caught_up();
        let ready: BTreeSet<u64> =
            self.all.iter().filter(|(id, member)| is_ready(id, member)).map(|(id, _)| *id).collect();
        if voters + ready.len() == 2 { BTreeSet::new() } else { ready }
    }

    /// Checks that a master can get this address. A retry finds the address already set, and passes.
    pub fn can_move(&self, id: u64, addr: &str) -> Result<(), String> {
        self.get(id)?;
        self.check_address_free(id, addr)
    }

    /// Whether no other member has this address.
    fn check_address_free(&self, id: u64, addr: &str) -> Result<(), String> {
        match self.all.iter().find(|(other, member)| **other != id && member.addr == addr) {
            Some((other, _)) => Err(format!("{addr} is the address of master {other}")),
            None => Ok(()),
        }
    }

    fn check_majority(&self, live: usize, voters: usize, force: bool) -> Result<(), String> {
        if force || live > voters / 2 {
            return Ok(());
        }
        let down = self.all.iter().filter(|(_, member)| member.votes && !member.has_caught_up());
        let down = down.map(|(id, member)| format!("{id} at {}", member.addr)).collect::<Vec<_>>().join(", ");
        Err(format!(
            "only {live} of {voters} voting masters would be live, which is no majority: nothing could be read or changed. \
             These are behind or do not answer: {down}. Follow `cairn admin health` first, or add --force"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three voters, of which the first is the leader, and a master that does not vote.
    fn members() -> Members {
        let member =
            |id: u64| Member { addr: format!("h{id}:1"), votes: id < 4, live: true, ..Member::default() };
        Members { leader: 1, all: (1..=4).map(|id| (id, member(id))).collect() }
    }

    #[test]
    fn the_recorded_address_of_the_leader_stays_while_one_of_a_few_questions_is_answered() {
        let mut own = OwnAddressWatch::default();
        for reached in
            [Responder::Nobody, Responder::Nobody, Responder::Nobody, Responder::Nobody, Responder::Itself]
        {
            assert!(!own.has_moved(reached), "after {reached:?}");
        }
        assert!((1..UNANSWERED_PROBES_MAX).all(|_| !own.has_moved(Responder::Nobody)));
        assert!(own.has_moved(Responder::Nobody));
        assert!(OwnAddressWatch::default().has_moved(Responder::Another), "another answers there");
    }

    #[test]
    fn only_another_live_voter_that_has_caught_up_takes_over() {
        let mut members = members();
        assert_eq!(members.can_take_over(2), Ok(()));
        let refused = |members: &Members, id, why: &str| {
            let said = members.can_take_over(id).expect_err("it must not lead");
            assert!(said.contains(why), "{said}");
        };
        refused(&members, 1, "leads already");
        refused(&members, 77, "no master 77; the masters are 1, 2, 3, 4");
        refused(&members, 4, "does not vote");
        members.all.get_mut(&2).expect("it is there").lag_entries = LAG_ENTRIES_MAX + 1;
        refused(&members, 2, "lacks 1001 entries");
        members.all.get_mut(&3).expect("it is there").live = false;
        refused(&members, 3, "does not answer at h3:1");
    }

    #[test]
    fn a_new_voter_must_leave_a_majority_of_live_ones() {
        let mut members = members();
        members.all.remove(&4);
        members.all.get_mut(&3).expect("it is there").live = false;
        assert_eq!(members.can_add(5, "h5:1", false), Ok(()), "three of four would be live");
        members.all.get_mut(&2).expect("it is there").live = false;
        let said = members.can_add(5, "h5:1", false).expect_err("two of four would be live");
        assert!(said.contains("only 2 of 4") && said.contains("3 at h3:1"), "{said}");
        assert_eq!(members.can_add(5, "h5:1", true), Ok(()));
    }

    #[test]
    fn a_master_that_answers_without_progress_does_not_count() {
        let mut members = members();
        members.all.get_mut(&3).expect("it is there").behind_ms = Some(6000);
        assert!(members.can_take_over(3).is_err());
        assert!(members.has_working_majority());
        members.all.get_mut(&2).expect("it is there").live = false;
        assert!(!members.has_working_majority());

        let hung = Member { is_running: true, behind_ms: Some(6000), ..Member::default() };
        assert_eq!(hung.standing(), Standing::Behind(6000));
        assert_eq!(Member { is_running: false, ..hung }.standing(), Standing::Down);
    }

    #[test]
    fn most_voters_must_be_live_and_have_space() {
        let mut members = members();
        assert!(members.lacking_space(&[2, 4].into()).is_empty());
        assert_eq!(members.lacking_space(&[2, 3, 4].into()), [2, 3].into());
        members.all.get_mut(&3).expect("it is there").live = false;
        assert_eq!(members.lacking_space(&[2].into()), [2].into());
        assert!(members.lacking_space(&[3].into()).is_empty());
    }

    #[test]
    fn a_second_master_votes_only_together_with_a_third() {
        let mut members = members();
        let promoted = |members: &Members, joined: &[u64]| -> Vec<u64> {
            members.to_promote(&joined.iter().copied().collect()).into_iter().collect()
        };
        assert_eq!(promoted(&members, &[1, 2, 3, 4]), [4], "a fourth one");
        assert_eq!(promoted(&members, &[1, 2, 3]), [], "an administrator is adding it");

        members.all.remove(&4);
        members.all.get_mut(&2).expect("it is there").votes = false;
        members.all.get_mut(&3).expect("it is there").votes = false;
        assert_eq!(promoted(&members, &[1, 2, 3]), [2, 3]);

        members.all.get_mut(&3).expect("it is there").lag_entries = LAG_ENTRIES_MAX + 1;
        assert_eq!(promoted(&members, &[1, 2, 3]), []);
        members.all.get_mut(&3).expect("it is there").lag_entries = 0;
        members.all.get_mut(&2).expect("it is there").live = false;
        assert_eq!(promoted(&members, &[1, 2, 3]), [], "the second one is away");
    }

    #[test]
    fn clocks_may_differ_by_a_few_seconds() {
        const HOUR: i64 = 3_600_000_000_000;
        assert_eq!(excess_clock_skew_s(HOUR, HOUR + 4_000_000_000), None);
        assert_eq!(excess_clock_skew_s(HOUR, 2 * HOUR), Some(3600));
        assert_eq!(excess_clock_skew_s(2 * HOUR, HOUR), Some(-3600));
    }

    #[test]
    fn rules_wait_for_voters_and_for_those_that_answer() {
        assert_eq!(common_rules(1, 3, &[]), (Some(3), 1));
        assert_eq!(common_rules(1, 3, &[(2, true, Some(2)), (3, true, Some(3))]), (Some(2), 2));
        assert_eq!(
            common_rules(1, 3, &[(2, true, None), (3, true, Some(3))]),
            (None, 2),
            "a voter may come back"
        );
        assert_eq!(
            common_rules(1, 3, &[(2, true, Some(3)), (9, false, None)]),
            (Some(3), 1),
            "a master without a vote may never have been started"
        );
        assert_eq!(
            common_rules(1, 3, &[(2, true, Some(3)), (9, false, Some(0))]),
            (Some(0), 9),
            "it answers, so it counts"
        );
    }

    #[test]
    fn ids_and_addresses_belong_to_one_master_each() {
        let members = members();
        let said = |refused: Result<(), String>| refused.expect_err("it must be refused");
        assert_eq!(members.can_add(2, "h2:1", false), Ok(()), "an addition can be repeated");
        assert!(said(members.can_add(2, "new:1", false)).contains("master move 2 new:1"));
        assert_eq!(said(members.can_add(5, "h2:1", false)), "h2:1 is the address of master 2");
        assert_eq!(members.can_add(4, "h4:1", false), Ok(()), "an interrupted addition can be repeated");
        assert_eq!(members.can_move(2, "new:1"), Ok(()));
        assert_eq!(said(members.can_move(2, "h3:1")), "h3:1 is the address of master 3");
        assert_eq!(members.can_move(2, "h2:1"), Ok(()), "a move can be repeated");
        assert!(said(members.can_move(77, "new:1")).contains("no master 77"));
    }
}
