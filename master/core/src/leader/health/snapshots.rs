//! Finds mirrors that lag and transfers that have stopped, and warns before no snapshot can be taken any more.

use super::findings::problem;
use super::{Finding, Item, LeaderView};
use crate::Metadata;
use common::FileId;
use common::limits::SNAPSHOTS_MAX;
use common::problem::{ProblemCode, Subject};
use common::units::{format_age, printable};
use common::wire::client_master::snapshots::{MirrorRole, MirrorStatus};
use common::wire::health::{PROBLEM_ITEMS_MAX, Severity};

/// The share of the snapshots, or of their numbers, from which on health warns, in percent.
const WARN_USED_PERCENT: u64 = 90;

pub(super) fn late_mirrors(state: &Metadata, view: &LeaderView) -> Option<Finding> {
    let mut late: Vec<_> =
        state.trees().mirrors_without_paths(view.wall_ns).filter(MirrorStatus::is_late).collect();
    let count = late.len() as u64;
    let ms = late.iter().map(|late| late.age_ms - 3 * late.mirror.period_ms).max()?;
    late.truncate(PROBLEM_ITEMS_MAX);
    state.trees().add_paths(&mut late);

    let items = late.iter().map(|MirrorStatus { directory, path, mirror, age_ms, .. }| {
        let direction = if mirror.role == MirrorRole::Copy { "from" } else { "to" };
        let path = printable(path);
        let age = format_age(*age_ms);
        let text = match mirror.latest {
            None => format!("{path} ({directory}): its mirror has no complete copy after {age}"),
            Some(_) => {
                format!("{path} ({directory}): the mirror {direction} {} is {age} behind", mirror.peer)
            }
        };
        Item::of(Subject::Directory(*directory), text)
    });

    let remedy = "Check that `cairn mirror` runs, and read its log. If the mirror is not needed any more, type `cairn \
                  mirror end DIRECTORY`.";
    Some(problem(ProblemCode::MirrorLate, Severity::Warning, count, ms, Vec::from_iter(items), remedy))
}

pub(super) fn stopped_transfers(state: &Metadata, view: &LeaderView) -> Option<Finding> {
    const CODE: ProblemCode = ProblemCode::TransferStopped;
    let all = Some(state.history().abandoned_transfers(state.namespace(), state.journal(), view.now_ns))
        .filter(|all| !all.is_empty())?;

    let items = state.namespace().tree().paths_of(&all[..all.len().min(PROBLEM_ITEMS_MAX)]).map(
        |(directory, path)| {
            let path = printable(&path);
            let text =
                format!("{path} ({directory}): a transfer or a rollback is half done, and has no process");
            Item::of(Subject::Directory(directory), text)
        },
    );

    let remedy = "Type its command again, or start its mirror. Only if the source is lost or the rollback is not \
                  wanted, `cairn mirror end DIRECTORY` gives it up, or says how to.";
    Some(problem(
        CODE,
        Severity::Warning,
        all.len() as u64,
        age_ms(state, view, CODE),
        Vec::from_iter(items),
        remedy,
    ))
}

fn age_ms(state: &Metadata, view: &LeaderView, code: ProblemCode) -> u64 {
    state
        .journal()
        .events()
        .problem_since(code)
        .map_or(0, |since_ns| view.now_ns.saturating_sub(since_ns) / 1_000_000)
}

pub(super) fn many_snapshots(state: &Metadata, view: &LeaderView) -> Option<Finding> {
    const CODE: ProblemCode = ProblemCode::SnapshotsMany;
    let limits = [
        (
            state.history().snapshots().len() as u64,
            SNAPSHOTS_MAX as u64,
            "snapshots",
            "At the limit, schedules and mirrors stop. Delete snapshots; `cairn snapshot list` shows them.",
        ),
        (
            state.history().last_snapshot(),
            FileId::SNAPSHOT_MAX,
            "numbers for snapshots",
            "Numbers are never used again. Take snapshots less often, and mirror the files to a new cluster in time.",
        ),
    ];
    let (used, max, what, remedy) =
        limits.into_iter().find(|(used, max, ..)| used * 100 >= max * WARN_USED_PERCENT)?;
    let ms = age_ms(state, view, CODE);
    Some(problem(CODE, Severity::Warning, 1, ms, vec![format!("{used} of {max} {what} are used")], remedy))
}
