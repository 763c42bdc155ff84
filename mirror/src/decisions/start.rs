//! Decides where a transfer starts: at which base, and at which position.

use crate::error::{Error, Result, refused, require};
use crate::record::{Header, ResumePoint, shown};
use common::limits::NAME_BYTES_MAX;
use common::wire::client_master::snapshots::{
    DIVERGED_PREFIX, DirectorySnapshots, MirrorRole, SiteId, SnapshotDetails, SnapshotId, StreamPosition,
    UnfinishedTransfer, is_snapshot_of_mirror,
};

/// The remedy if a copy has changes of its own.
pub const DISCARD_ADVICE: &str = "only if this is the side to be overwritten, add --discard-changes, which undoes them, and keeps \
     the present state in a snapshot `diverged-TIME`";

/// A rollback that fails in each round must not use up the cluster's snapshots.
const DIVERGED_MAX: usize = 16;
/// The snapshot of the state from which a rollback begins, if that is not kept.
pub const UNDONE_SNAPSHOT: &[u8] = b"mirror-00000000-undone";
/// The goal of a transfer that is being undone, while nobody but receivers has written. No snapshot has it.
pub const UNDONE_GOAL: SnapshotId = UnfinishedTransfer::UNDONE_GOAL;

/// Whether a rollback keeps the present state in a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    Always,
    /// The state has a part of a transfer whose source may be lost.
    IfThereIsSpace,
    Never,
}

/// What a receiver does with a stream.
#[derive(Debug, PartialEq, Eq)]
pub enum Start {
    /// The directory has the snapshot already.
    Done,
    Resume {
        base: Option<SnapshotDetails>,
        position: StreamPosition,
    },
    /// The directory must equal the base, or be rolled back to it first.
    Anew {
        base: Option<SnapshotDetails>,
        may_roll_back: bool,
    },
}

/// Whether a snapshot keeps what a rollback has undone.
pub fn is_diverged(name: &[u8]) -> bool {
    name.starts_with(DIVERGED_PREFIX.as_bytes())
}

pub fn diverged_notice(name: &[u8]) -> String {
    format!("what was undone stays in the snapshot {}, until you delete that with --force", shown(name))
}

/// Whether another host has printed a `diverged_notice`. Only the snapshot's name counts, which begins alike
/// in all builds.
pub fn names_diverged_snapshot(output: &str) -> bool {
    output.contains(DIVERGED_PREFIX)
}

/// Whether a receiver of version 0.5 has left this snapshot when it failed.
pub fn is_interruption(name: &[u8]) -> bool {
    is_snapshot_of_mirror(name) && name.ends_with(b"-interrupted")
}

/// Whether a copy differs from this base only by an unfinished transfer, provided that its masters guard it.
pub fn has_only_received(copy: &DirectorySnapshots, base: u64) -> bool {
    copy.state.is_copy()
        && copy
            .state
            .transfer
            .is_some_and(|it| it.goal.is_some() && !it.is_disturbed && it.base == Some(base))
}

/// Where the unfinished transfer into a directory can continue.
pub fn resume_point(copy: &DirectorySnapshots) -> Option<ResumePoint> {
    let transfer = copy.state.transfer.filter(|it| !it.is_disturbed && it.goal != Some(UNDONE_GOAL))?;
    let base = match transfer.base {
        Some(number) => Some(copy.numbered(number)?.identity),
        None => None,
    };
    Some(ResumePoint { base, goal: transfer.goal?, position: transfer.position })
}

pub fn refuse_if_promoted(copy: &DirectorySnapshots, source: SiteId) -> Result<()> {
    require!(
        !copy.state.mirrors.iter().any(|mirror| (mirror.peer, mirror.role) == (source, MirrorRole::Promoted)),
        "it was promoted, and takes nothing from its former source; if it is the side in use, exchange the sides of `cairn mirror`. \
         If the former source is, type `cairn mirror end` for this directory first"
    );
    Ok(())
}

fn diverged_count(copy: &DirectorySnapshots) -> usize {
    copy.snapshots.iter().filter(|it| is_diverged(&it.name)).count()
}

/// Whether a state can be kept as a precaution, which leaves room for the snapshots of rollbacks.
pub fn has_room_for_precaution(copy: &DirectorySnapshots) -> bool {
    diverged_count(copy) < DIVERGED_MAX / 2
}

pub fn require_room_for_rollback(copy: &DirectorySnapshots) -> Result<()> {
    let count = diverged_count(copy);
    require!(
        count < DIVERGED_MAX,
        "it needs a rollback, but has {count} snapshots `diverged-TIME` already; delete some with `cairn snapshot \
         delete --force`"
    );
    Ok(())
}

/// The latest snapshot of a mirror's copy, if this is a newer difference from the mirror's source. That builds on
/// another snapshot if two rounds have overlapped, and the source has deleted the goal of the first one.
pub fn latest_before<'a>(copy: &'a DirectorySnapshots, header: &Header) -> Option<&'a SnapshotDetails> {
    let mirror =
        copy.state.mirrors.iter().find(|it| (it.peer, it.role) == (header.source, MirrorRole::Copy))?;
    copy.numbered(mirror.latest?).filter(|latest| header.base.is_some() && latest.taken_ns < header.taken_ns)
}

/// Adds to a refusal that a stream of this time would take the directory back behind one of its snapshots.
pub fn warn_of_older(refusal: Error, copy: &DirectorySnapshots, taken_ns: i64) -> Error {
    let later = copy.snapshots.iter().rfind(|it| it.taken_ns > taken_ns && !is_diverged(&it.name));
    match (&refusal, later) {
        (Error::Refused(_), Some(later)) => {
            refused(format!("the stream is older than its snapshot {}, and {refusal}", shown(&later.name)))
        }
        _ => refusal,
    }
}

/// The name that the snapshot of a stream has or gets here. If another one has its name, its time is added.
pub fn name_of_goal(copy: &DirectorySnapshots, header: &Header) -> Result<Vec<u8>> {
    if let Some(received) = copy.identified(header.goal) {
        return Ok(received.name.clone());
    }
    let name = &header.goal_name;
    let time =
        chrono::DateTime::from_timestamp_nanos(header.taken_ns).format("-%Y-%m-%d-%H-%M-%S%.3f").to_string();
    let dated = [&name[..name.len().min(NAME_BYTES_MAX - time.len())], time.as_bytes()].concat();
    let free = [name, &dated].into_iter().find(|name| copy.named(name).is_none()).cloned();
    free.ok_or_else(|| {
        refused(format!("it has another snapshot named {}; name another directory", shown(&dated)))
    })
}

pub fn start_of(copy: &DirectorySnapshots, header: &Header, discards_changes: bool) -> Result<Start> {
    refuse_if_promoted(copy, header.source)?;
    if copy.identified(header.goal).is_some() {
        return Ok(Start::Done);
    }
    name_of_goal(copy, header)?;

    let missing = || {
        let name = shown(&header.base_name);
        refused(match copy.named(&header.base_name) {
            None => format!(
                "it has not received the snapshot {name}, on which the stream builds; receive that first"
            ),
            Some(_) => format!(
                "its snapshot {name} is not the one on which the stream builds. A stream is missing, or masters were \
                 restored in between; then only a full stream can follow"
            ),
        })
    };
    let base = header.base.map(|base| copy.identified(base).cloned().ok_or_else(missing)).transpose()?;

    let point = resume_point(copy).filter(|at| (at.base, at.goal) == (header.base, header.goal));
    let position = point.map(|point| point.position).unwrap_or_default();
    require!(
        (header.position.changes, header.position.offset) <= (position.changes, position.offset),
        "the stream lacks data that the directory does not have either; send it without --resume"
    );
    if point.is_some() {
        return Ok(Start::Resume { base, position });
    }

    let Some(unfinished) = copy.state.transfer.filter(|_| !discards_changes) else {
        return Ok(Start::Anew { base, may_roll_back: discards_changes });
    };
    require!(!unfinished.is_disturbed, "it has changes since its last transfer began; {DISCARD_ADVICE}");
    let has_same_base = unfinished.base == base.as_ref().map(|base| base.number);
    require!(
        has_same_base || latest_before(copy, header).is_some(),
        "it has the changes of another transfer, which has not ended; {DISCARD_ADVICE}"
    );
    Ok(Start::Anew { base, may_roll_back: true })
}

/// The base of a mirror's next transfer, and where that continues if it has begun already.
pub fn next_transfer(
    source: &DirectorySnapshots,
    copy: &DirectorySnapshots,
) -> (Option<SnapshotId>, Option<ResumePoint>) {
    let is_at_source = |identity: &SnapshotId| source.identified(*identity).is_some();
    let point = resume_point(copy);
    if let Some(point) = point.filter(|point| point.base.iter().chain([&point.goal]).all(is_at_source)) {
        return (point.base, Some(point));
    }
    (copy.snapshots.iter().rev().map(|snapshot| snapshot.identity).find(is_at_source), None)
}

/// The error for two sides that have been a mirror, and have no snapshot in common. Either may be the better one.
pub fn lost_history(copy: &DirectorySnapshots) -> Option<Error> {
    let mirror = copy.state.mirrors.iter().find(|it| it.role == MirrorRole::Copy)?;
    let latest = shown(&copy.numbered(mirror.latest?)?.name);
    Some(refused(format!(
        "it is not empty, and has no snapshot in common with the source. It is the copy of {}. If that is the \
         source that you have named, masters were probably restored, and the last copy, {latest}, may be newer than the \
         source. Mount both, and compare them. If the copy is the better side, type `cairn mirror promote` for it, and \
         exchange the sides. Only for the round from the better side, add --discard-changes",
        shown(mirror.peer_name.as_bytes())
    )))
}
