//! What a soak does: its cluster, and its episodes of overlapping steps. Both follow from a seed. A plan can be
//! saved, edited and run again.

use super::action::Action;
use anyhow::{Context, ensure};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

pub(super) const HOSTS: RangeInclusive<usize> = 3..=7;
pub(super) const DISKS: RangeInclusive<usize> = 2..=3;
const FULL_PERCENT: RangeInclusive<u64> = 30..=80;
const LINKS_MBIT: [u32; 5] = [100, 200, 200, 500, 1000];
/// How many steps of an episode act on the servers. Many at once reach rare states. But they explain nearly each
/// wait and warning, so most episodes have few.
const SERVER_STEPS: [usize; 9] = [0, 1, 2, 2, 2, 3, 3, 5, 8];
/// How many are restores and bursts.
const USER_STEPS: RangeInclusive<usize> = 1..=3;
/// The steps of an episode begin within this time for each of them.
const SECONDS_PER_STEP: u64 = 5;

/// The cluster at the beginning.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Layout {
    pub seed: u64,
    pub hosts: usize,
    /// The number of disks in each host.
    pub disks: usize,
    pub disk_mib: u64,
    pub racks: usize,
    pub link_mbit: u32,
    pub full_percent: u64,
    /// Whether one of the mounts is on a host with servers, and reads its disks directly.
    pub has_mount_on_server: bool,
    /// Whether all files have three replicas or a code. Otherwise some have two, and the masters then rightly
    /// refuse nearly each maintenance.
    #[serde(default)]
    pub can_spare_a_host: bool,
}

impl Layout {
    fn draw(seed: u64) -> Layout {
        let mut rng = StdRng::seed_from_u64(seed);
        // Small clusters are the most common ones, and have the least to spare.
        let hosts = *[3, 3, 3, 4, 4, 4, 5, 6, 7].choose(&mut rng).expect("some");
        let disks = if hosts <= 4 { rng.random_range(DISKS) } else { *DISKS.start() };
        Layout {
            seed,
            hosts,
            disks,
            disk_mib: if hosts * disks <= 8 { 1024 } else { 768 },
            racks: if rng.random() { 3 } else { *HOSTS.end() },
            link_mbit: *LINKS_MBIT.choose(&mut rng).expect("some"),
            full_percent: rng.random_range(FULL_PERCENT),
            has_mount_on_server: rng.random(),
            can_spare_a_host: seed % 2 == 1,
        }
    }

    fn check(&self) -> anyhow::Result<()> {
        ensure!(HOSTS.contains(&self.hosts), "hosts must be from {} to {}", HOSTS.start(), HOSTS.end());
        ensure!(DISKS.contains(&self.disks), "disks must be {} or {}", DISKS.start(), DISKS.end());
        ensure!((512..=1 << 20).contains(&self.disk_mib), "disk_mib must be from 512 to 1048576");
        ensure!((3..=*HOSTS.end()).contains(&self.racks), "racks must be from 3 to {}", HOSTS.end());
        ensure!(self.link_mbit >= LINKS_MBIT[0], "link_mbit must be at least {}", LINKS_MBIT[0]);
        ensure!(
            self.full_percent <= *FULL_PERCENT.end(),
            "full_percent must be at most {}",
            FULL_PERCENT.end()
        );
        Ok(())
    }

    /// The number of data strips in the code for cold data, which has two more for parity. Three hosts allow no
    /// code. Otherwise there is a spare host, if possible.
    pub fn data_strips(&self) -> Option<usize> {
        (self.hosts > 3).then(|| (self.hosts - 3).max(2))
    }

    /// The replication of the files that need the least protection.
    pub fn scratch_replication(&self) -> u8 {
        if self.can_spare_a_host { 3 } else { 2 }
    }

    /// The fewest hosts that the policies need.
    pub fn hosts_min(&self) -> usize {
        self.data_strips().map_or(*HOSTS.start(), |data| data + 2)
    }
}

/// A fault, a procedure or a burst.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Step {
    pub episode: u64,
    /// When the step begins, in seconds from the beginning of its episode.
    pub at: u64,
    pub action: Action,
    /// The number of the host, from 1. If that does not fit the action, the next one that does is used.
    pub host: usize,
    /// How long the fault lasts, or until the administrator deals with it.
    pub seconds: u64,
    /// The seed of all other choices.
    pub seed: u32,
}

/// A cluster, and the steps to take in it.
#[derive(Clone, Debug)]
pub struct Plan {
    pub(super) layout: Layout,
    /// The steps of a saved plan. Without them, the seed gives as many as there is time for.
    saved: Option<Vec<Step>>,
}

impl Plan {
    pub fn of_seed(seed: u64) -> Plan {
        Plan { layout: Layout::draw(seed), saved: None }
    }

    /// Reads what `text_of` has written: the layout in the first line, and a step in each other one.
    pub fn parse(text: &str) -> anyhow::Result<Plan> {
        let mut lines =
            text.trim_start_matches('\u{feff}').lines().zip(1..).filter(|(line, _)| !line.trim().is_empty());
        let (first, number) = lines.next().context("it is empty; name the plan.jsonl of an earlier run")?;
        let layout: Layout =
            serde_json::from_str(first).with_context(|| format!("line {number}: the cluster"))?;
        layout.check().with_context(|| format!("line {number}"))?;

        let mut steps = vec![];
        for (line, number) in lines {
            let step: Step = serde_json::from_str(line).with_context(|| format!("line {number}: a step"))?;
            step.check().with_context(|| format!("line {number}"))?;
            steps.push(step);
        }
        Ok(Plan { layout, saved: Some(steps) })
    }

    pub(super) fn text_of<'a>(
        layout: &Layout,
        steps: impl Iterator<Item = &'a Step>,
    ) -> anyhow::Result<String> {
        let mut text = serde_json::to_string(layout)? + "\n";
        for step in steps {
            text += &(serde_json::to_string(step)? + "\n");
        }
        Ok(text)
    }

    /// Whether the plan has an end of its own.
    pub fn is_saved(&self) -> bool {
        self.saved.is_some()
    }

    /// The steps of the next episode behind the one with this number. Episodes count from 1.
    pub(super) fn episode_after(&self, last: Option<u64>) -> Option<Vec<Step>> {
        let Some(saved) = &self.saved else {
            return Some(self.draw_episode(last.map_or(1, |last| last + 1)));
        };
        let next = saved.iter().map(|step| step.episode).filter(|episode| Some(*episode) > last).min()?;
        Some(saved.iter().filter(|step| step.episode == next).cloned().collect())
    }

    fn draw_episode(&self, episode: u64) -> Vec<Step> {
        let mut rng = StdRng::seed_from_u64(self.layout.seed.rotate_left(32) ^ episode);
        // Troubles of one host meet in other ways than those of two, so half of the steps share their host.
        let focus = rng.random_range(1..=self.layout.hosts);
        let mut steps: Vec<Step> = vec![];
        let on_servers = *SERVER_STEPS.choose(&mut rng).expect("some");
        let count = on_servers + rng.random_range(USER_STEPS);
        for number in 0..count {
            let weight = |action: &Action| {
                if action.is_of_users() == (number >= on_servers) { action.weight() } else { 0 }
            };
            let action = *Action::ALL.choose_weighted(&mut rng, weight).expect("some");
            // Many faults need their second event within moments.
            let at = match steps.choose(&mut rng) {
                Some(earlier) if rng.random_bool(0.4) => earlier.at + rng.random_range(0..3),
                _ => rng.random_range(0..SECONDS_PER_STEP * count as u64),
            };
            let host = if rng.random() { focus } else { rng.random_range(1..=self.layout.hosts) };
            // The short ones end before the masters give a server up, and the long ones after that.
            let seconds = if rng.random() { rng.random_range(1..10) } else { rng.random_range(10..45) };
            steps.push(Step { episode, at, action, host, seconds, seed: rng.random() });
        }
        steps.sort_by_key(|step| step.at);
        steps
    }
}

impl Step {
    /// Beyond two minutes, several faults in a row could exceed the time for which a write is repeated.
    const SECONDS_MAX: u64 = 120;
    const AT_MAX: u64 = 3600;

    fn check(&self) -> anyhow::Result<()> {
        ensure!((1..=*HOSTS.end()).contains(&self.host), "host must be from 1 to {}", HOSTS.end());
        ensure!(self.seconds <= Step::SECONDS_MAX, "seconds must be at most {}", Step::SECONDS_MAX);
        ensure!(self.at <= Step::AT_MAX, "at must be at most {}", Step::AT_MAX);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_saved_plan_has_the_steps_of_its_seed_and_then_ends() {
        for seed in 0..50 {
            let drawn = Plan::of_seed(seed);
            let episodes = [6, 7].map(|last| drawn.episode_after(Some(last)).unwrap());
            let saved =
                Plan::parse(&Plan::text_of(&drawn.layout, episodes.iter().flatten()).unwrap()).unwrap();
            assert_eq!(saved.layout, drawn.layout);
            assert_eq!([None, Some(7)].map(|last| saved.episode_after(last).unwrap()), episodes);
            assert_eq!(saved.episode_after(Some(8)), None);
        }
    }

    #[test]
    fn seeds_reach_each_size_and_each_action() {
        let plans = Vec::from_iter((0..300).map(Plan::of_seed));
        assert_eq!(BTreeSet::from_iter(plans.iter().map(|plan| plan.layout.hosts)), HOSTS.collect());
        let steps = plans.iter().flat_map(|plan| plan.episode_after(None).unwrap());
        assert_eq!(BTreeSet::from_iter(steps.map(|step| step.action)).len(), Action::ALL.len());
    }

    #[test]
    fn each_other_seed_has_no_files_that_forbid_a_maintenance() {
        assert_eq!([6, 7].map(|seed| Layout::draw(seed).scratch_replication()), [2, 3]);
        let text = Plan::text_of(&Layout::draw(7), [].into_iter()).unwrap();
        let without_field = Plan::parse(&text.replace(r#","can_spare_a_host":true"#, "")).unwrap();
        assert_eq!(without_field.layout.scratch_replication(), 2);
    }

    #[test]
    fn a_wrong_plan_is_refused_with_its_line() {
        let layout = Plan::text_of(&Layout::draw(1), [].into_iter()).unwrap();
        let step = r#"{"episode":1,"at":0,"action":"power-cut","host":1,"seconds":5,"seed":0}"#;
        assert!(Plan::parse(&format!("\u{feff}{layout}\r\n{step}\r\n")).is_ok());
        for (text, expected) in [
            (String::new(), "it is empty"),
            (step.into(), "line 1: the cluster"),
            (layout.clone() + &step.replace("power-cut", "flood"), "line 2: a step: unknown variant `flood`"),
            (layout.clone() + &step.replace(":5", ":500"), "line 2: seconds must be at most 120"),
        ] {
            let error = format!("{:#}", Plan::parse(&text).unwrap_err());
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
