//! Masters that are down, behind or full, or whose state or clock differs.

use super::findings::{Finding, Item, problem_of};
use super::{LeaderView, MasterView, how_to_start, sole_id_or};
use crate::Stores;
use crate::leader::ClockDoubt;
use crate::leader::members::CLOCK_SKEW_NS_MAX;
use crate::leader::outlook::hosts::host_of;
use common::Principal;
use common::frozen_text::FrozenText;
use common::problem::{ProblemCode, Subject};
use common::wire::health::Severity;

pub(super) fn master_item(id: u64, master: &MasterView, detail: &str) -> Item {
    let text = format!("{}{}{detail}", FrozenText::MasterAt(id), master.addr);
    Item::of(Subject::Server(Principal::Master(id)), text)
}

/// Masters that do not answer, or have another state. Without a majority there is no leader, and so no
/// report.
pub(super) fn master_problems(stores: &Stores, view: &LeaderView) -> impl Iterator<Item = Finding> {
    // The masters, and the id for a command if there is only one.
    let list = |age: fn(&MasterView) -> Option<u64>| -> (Vec<(Item, u64)>, String) {
        let item = |(id, master): (&u64, &MasterView)| {
            let ms = age(master)?;
            let why = master.refusal.as_ref().map_or(String::new(), |why| format!(" ({why})"));
            Some((*id, (master_item(*id, master, &why), ms)))
        };
        let (ids, items): (Vec<u64>, _) = view.masters.iter().filter_map(item).unzip();
        (items, sole_id_or(ids, "ID"))
    };

    let (silent, silent_id) = list(|master| master.silent_ms);
    // Whether the live masters would still be a majority after one more failure.
    let working = view.masters.values().filter(|master| master.is_working()).count();
    let is_spare_left = working > view.masters.len() / 2 + 1;
    let (severity, then) = if is_spare_left {
        (Severity::Warning, "")
    } else {
        (Severity::Critical, " If one more ends, nothing can be read or changed.")
    };

    let hosts = view.masters.values().filter(|master| master.silent_ms.is_some());
    let start =
        how_to_start("master", &hosts.map(|master| host_of(&master.addr).into()).collect(), stores, view);
    let start = format!(
        "{start} If it runs, check whether its disk hangs, and its network. If its disk is lost, remove it with `cairn admin master remove {silent_id}`, and let another one join with `cairn admin token --master`. If it has another address now, `cairn admin master move {silent_id} ADDRESS` tells the others.{then}"
    );

    let (behind, behind_id) = list(|master| master.behind_ms);
    let check = format!(
        "The master runs, but does not keep up with the Raft log, so it does not count. Read its own log: its disk may hang, or be too slow or too full for the leader's state. Also check the network to it. If it has just returned, it may only need time. To replace it, use `cairn admin master remove {behind_id}` and `cairn admin token --master`.{then}"
    );

    let (differ, different_id) = list(|master| master.diverged_ms);
    let (full, _) = list(|master| master.disk_full_ms);
    let (full_severity, refused) = if full.len() > view.masters.len() / 2 {
        (Severity::Critical, "No file can be created, or soon none.")
    } else {
        (Severity::Warning, "If most masters have no space, no file can be created.")
    };
    let free = format!(
        "Free some space on the disks of these masters, or move their data to larger ones. {refused}"
    );

    let next = view.masters.iter().find(|(_, master)| master.diverged_ms.is_some() && master.is_working());
    let replace = match next {
        Some((id, _)) if differ.len() > view.masters.len() / 2 => format!(
            "Most masters differ from the leader, so the leader is the damaged one. Make another master the leader: `cairn admin master transfer {id}`. The report then names the damaged one, and how to replace it."
        ),
        _ => format!(
            "Take a backup with `cairn admin backup FILE`. Then remove this master with `cairn admin master remove {different_id}`, and let another one join with `cairn admin token --master`."
        ),
    };

    let pause = view.clock_doubt.map(|(doubt, ms)| {
        let (why, how_long) = match doubt {
            ClockDoubt::Disputed => ("disagree on the time", "until most of them agree"),
            ClockDoubt::Jumped => ("have seen their time jump by more than a day", "for an hour"),
        };
        let text = format!("masters {why}: lifecycle rules and snapshot schedules pause {how_long}");
        (Item::of(Subject::AllMasters, text), ms)
    });
    let clocks = pause.into_iter().chain(wrong_clocks(view)).collect();
    let synchronize = "Run an NTP client on all masters; `timedatectl` shows its state. Files get the time on which most masters agree.";

    let problems = [
        problem_of(ProblemCode::MastersDiffer, Severity::Critical, differ, replace),
        problem_of(ProblemCode::MasterDown, severity, silent, start),
        problem_of(ProblemCode::MasterBehind, severity, behind, check),
        problem_of(ProblemCode::MasterFull, full_severity, full, free),
        problem_of(ProblemCode::ClocksDiffer, Severity::Warning, clocks, synchronize),
    ];
    problems.into_iter().flatten()
}

/// The masters whose clocks differ from the leader's. If most masters agree on another time, it is the leader that
/// is wrong, and those that agree with it.
fn wrong_clocks(view: &LeaderView) -> Vec<(Item, u64)> {
    let item = |id: u64, ahead_s: i64, of: &str| {
        let direction = if ahead_s < 0 { "behind" } else { "ahead of" };
        master_item(id, &view.masters[&id], &format!(": {} s {direction} {of}", ahead_s.unsigned_abs()))
    };
    let skews = || view.masters.iter().filter_map(|(id, master)| Some((*id, master.clock_skew?)));
    let agree = |one_s: i64, other_s: i64| one_s.abs_diff(other_s) < CLOCK_SKEW_NS_MAX as u64 / 1_000_000_000;
    let is_common = |ahead_s: i64| {
        skews().filter(|(_, (other_s, _))| agree(ahead_s, *other_s)).count() > view.masters.len() / 2
    };
    let Some((_, (common_s, ms))) = skews().find(|(_, (ahead_s, _))| is_common(*ahead_s)) else {
        return skews().map(|(id, (ahead_s, ms))| (item(id, ahead_s, "the leader"), ms)).collect();
    };
    let heard = view.masters.iter().filter(|(_, master)| master.silent_ms.is_none());
    let own = heard.map(|(id, master)| (*id, master.clock_skew.map_or(0, |(ahead_s, _)| ahead_s)));
    let wrong = own.filter(|(_, ahead_s)| !agree(*ahead_s, common_s));
    wrong.map(|(id, ahead_s)| (item(id, ahead_s - common_s, "most masters"), ms)).collect()
}
