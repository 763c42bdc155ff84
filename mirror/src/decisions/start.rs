//! Decides where a transfer starts: at which base, and at which position.

use crate::record::{Header, ResumePoint, digest, shown};
use anyhow::{Context, Result, ensure};
use common::ClientId;
use common::wire::client_master::snapshots::{
    DirectorySnapshots, MirrorRole, SiteId, SnapshotDetails, SnapshotId, StreamPosition,
    is_snapshot_of_mirror,
};

/// The remedy if a copy has changes of its own.
pub const DISCARD_ADVICE: &str =
    "--discard-changes keeps its present state in a snapshot `diverged-TIME`, and then undoes them";

/// How the name of a snapshot begins that keeps what a rollback has undone.
pub const DIVERGED_PREFIX: &str = "diverged-";
/// A rollback that fails in each round must not use up the cluster's snapshots.
const DIVERGED_MAX: usize = 16;
const INTERRUPTION_SUFFIX: &str = "-interrupted";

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

/// The name of the snapshot that a receiver leaves when it fails.
pub fn interruption_name(receiver: ClientId) -> Vec<u8> {
    format!("mirror-{:08x}{INTERRUPTION_SUFFIX}", digest(&receiver) as u32).into_bytes()
}

pub fn is_interruption(name: &[u8]) -> bool {
    is_snapshot_of_mirror(name) && name.ends_with(INTERRUPTION_SUFFIX.as_bytes())
}

/// The snapshot of the state in which the last receiver has left the directory.
pub fn interruption_of(copy: &DirectorySnapshots) -> Option<&SnapshotDetails> {
    copy.named(&interruption_name(copy.state.transfer?.receiver))
}

/// Where the unfinished transfer into a directory can continue. `discards_changes` promises to keep the changes
/// of others, so it continues only where a snapshot proves that there are none.
pub fn resume_point(copy: &DirectorySnapshots, discards_changes: bool) -> Option<ResumePoint> {
    let may_resume = !discards_changes || interruption_of(copy).is_some();
    let transfer = copy.state.transfer.filter(|transfer| may_resume && !transfer.is_disturbed)?;
    let base = match transfer.base {
        Some(number) => Some(copy.numbered(number)?.identity),
        None => None,
    };
    Some(ResumePoint { base, goal: transfer.goal?, position: transfer.position })
}

pub fn refuse_if_promoted(copy: &DirectorySnapshots, source: SiteId) -> Result<()> {
    ensure!(
        !copy.state.mirrors.iter().any(|mirror| (mirror.peer, mirror.role) == (source, MirrorRole::Promoted)),
        "it was promoted, and takes nothing from its former source; exchange the sides of `cairn mirror`, and add \
         --discard-changes"
    );
    Ok(())
}

pub fn require_room_for_rollback(copy: &DirectorySnapshots) -> Result<()> {
    let count = copy.snapshots.iter().filter(|it| it.name.starts_with(DIVERGED_PREFIX.as_bytes())).count();
    ensure!(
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

pub fn start_of(copy: &DirectorySnapshots, header: &Header, discards_changes: bool) -> Result<Start> {
    refuse_if_promoted(copy, header.source)?;
    if copy.identified(header.goal).is_some() {
        return Ok(Start::Done);
    }
    let (name, base_name) = (shown(&header.goal_name), shown(&header.base_name));
    ensure!(
        copy.named(&header.goal_name).is_none(),
        "it has another snapshot named {name}; delete that first"
    );
    let missing = || {
        format!(
            "it has not received the snapshot {base_name}, on which the stream builds; receive that first"
        )
    };
    let base = header.base.map(|base| copy.identified(base).cloned().with_context(missing)).transpose()?;
    let point =
        resume_point(copy, discards_changes).filter(|at| (at.base, at.goal) == (header.base, header.goal));
    let position = point.map(|point| point.position).unwrap_or_default();
    ensure!(
        (header.position.changes, header.position.offset) <= (position.changes, position.offset),
        "the stream lacks data that the directory does not have either; send it without --resume"
    );
    if point.is_some() {
        return Ok(Start::Resume { base, position });
    }
    let Some(unfinished) = copy.state.transfer.filter(|_| !discards_changes) else {
        return Ok(Start::Anew { base, may_roll_back: discards_changes });
    };
    ensure!(!unfinished.is_disturbed, "it has changes since its last transfer began; {DISCARD_ADVICE}");
    let has_same_base = unfinished.base == base.as_ref().map(|base| base.number);
    ensure!(
        has_same_base || latest_before(copy, header).is_some(),
        "it has the changes of another transfer, which has not ended; {DISCARD_ADVICE}"
    );
    Ok(Start::Anew { base, may_roll_back: true })
}

/// The base of a mirror's next transfer, and where that continues if it has begun already.
pub fn next_transfer(
    source: &DirectorySnapshots,
    copy: &DirectorySnapshots,
    discards_changes: bool,
) -> (Option<SnapshotId>, Option<ResumePoint>) {
    let is_at_source = |identity: &SnapshotId| source.identified(*identity).is_some();
    let point = resume_point(copy, discards_changes);
    if let Some(point) = point.filter(|point| point.base.iter().chain([&point.goal]).all(is_at_source)) {
        return (point.base, Some(point));
    }
    (copy.snapshots.iter().rev().map(|snapshot| snapshot.identity).find(is_at_source), None)
}
