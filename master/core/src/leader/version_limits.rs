//! Decides how long the `rules` in the configuration of a master count after that master is gone.
//!
//! The limit keeps the way back to an earlier build, so the log cannot record it: that build could not read
//! the entry. Instead, each master remembers the limits that it has seen on the others.

use bincode::{Decode, Encode};
use std::collections::BTreeMap;

/// What a master says about the latest state machine version that it may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionAnswer {
    Silent,
    /// The master allows all that the asking build knows.
    Unlimited(u16),
    /// The configuration of the master allows less than its build knows.
    Limited(u16),
    /// The master allows less, and has another build, which may know no more.
    OtherBuild(u16),
}

impl VersionAnswer {
    pub fn version(self) -> Option<u16> {
        match self {
            Self::Silent => None,
            Self::Unlimited(version) | Self::Limited(version) | Self::OtherBuild(version) => Some(version),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
struct Limit {
    version: u16,
    /// How many other masters there were when the limit was last seen.
    others: u64,
}

/// The limits in the configurations of other masters, by their ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct VersionLimits(BTreeMap<u64, Limit>);

impl VersionLimits {
    /// Records the answers of all other members of the group. The limit of a removed master stays until
    /// another master has one as strict, or a replacement answers, whose own configuration then counts.
    pub fn update(&mut self, in_effect: u16, answers: &BTreeMap<u64, VersionAnswer>) {
        let mut strictest = u16::MAX;
        for (id, answer) in answers {
            match *answer {
                VersionAnswer::Limited(version) => {
                    // A limit that was passed earlier still holds the version in effect.
                    let version = version.max(in_effect);
                    strictest = strictest.min(version);
                    self.0.insert(*id, Limit { version, others: answers.len() as u64 });
                }
                VersionAnswer::Unlimited(_) => _ = self.0.remove(id),
                VersionAnswer::Silent | VersionAnswer::OtherBuild(_) => {}
            }
        }
        let answering = answers.values().filter_map(|answer| answer.version()).count() as u64;
        self.0.retain(|id, limit| {
            let is_replaced = strictest <= limit.version || answering >= limit.others;
            limit.version >= in_effect && (answers.contains_key(id) || !is_replaced)
        });
    }

    /// The lowest limit, and the id of its master.
    pub fn lowest(&self) -> Option<(u16, u64)> {
        self.0.iter().map(|(id, limit)| (limit.version, *id)).min()
    }
}

#[cfg(test)]
mod tests {
    use super::VersionAnswer::{Limited, OtherBuild, Silent, Unlimited};
    use super::*;

    const FREE: VersionAnswer = Unlimited(8);

    /// The master that limits the version after these rounds of answers.
    fn limiting(rounds: &[&[(u64, VersionAnswer)]]) -> Option<u64> {
        let mut limits = VersionLimits::default();
        rounds.iter().for_each(|answers| limits.update(7, &answers.iter().copied().collect()));
        limits.lowest().map(|(_, id)| id)
    }

    #[test]
    fn the_limit_of_a_removed_master_stays_until_its_replacement_answers() {
        let first = &[(1, Limited(7)), (2, FREE)];
        assert_eq!(limiting(&[first, &[(1, Silent), (2, FREE)], &[(2, FREE)]]), Some(1));
        assert_eq!(limiting(&[first, &[(2, OtherBuild(7))], &[(2, FREE), (4, Silent)]]), Some(1));
        assert_eq!(limiting(&[first, &[(2, FREE), (4, Limited(7))]]), Some(4));
        assert_eq!(limiting(&[&[(1, Limited(6)), (2, FREE)], &[(2, FREE)]]), Some(1));
        assert_eq!(limiting(&[first, &[(2, FREE), (4, FREE)]]), None);
    }

    #[test]
    fn a_limit_that_is_lifted_and_an_earlier_build_leave_nothing_behind() {
        let first = &[(1, Limited(7)), (2, FREE)];
        assert_eq!(limiting(&[first, &[(1, FREE), (2, FREE)]]), None);
        assert_eq!(limiting(&[first, &[(2, Limited(7))], &[(2, FREE)]]), None);
        assert_eq!(limiting(&[&[(1, OtherBuild(7)), (2, FREE)], &[(2, FREE)]]), None);
    }
}
