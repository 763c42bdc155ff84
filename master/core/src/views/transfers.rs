//! Guards the directories that belong to a receiver. The copy of a mirror refuses the changes of all others.
//! Any other directory takes them during a transfer or a rollback, and records that the transfer is disturbed.

use crate::requests::keys::{keys_of_deletions, keys_of_put};
use crate::requests::{Description, FileUse, PathUse};
use crate::{Answer, ClientScope, Metadata};
use common::fence::{WriterIds, fence_covers};
use common::wire::client_master::snapshots::{MirrorState, TRANSFER_SILENCE_MS};
use common::wire::client_master::{Mutation, WriteReport};
use common::{ClientId, Code, Feature, FileId, Refusal};
use std::collections::BTreeSet;

/// Returns the directories whose transfers a change disturbs, if it succeeds.
///
/// # Errors
/// `ReadOnly` if it would change a copy.
pub(crate) fn admit(
    state: &Metadata,
    sender: Option<ClientId>,
    by: Option<&ClientScope>,
    mutation: &Mutation,
    change: &Description,
) -> Answer<BTreeSet<FileId>> {
    let mut disturbed = BTreeSet::new();
    if state.retention.receiving().is_empty() || !state.rules.has(Feature::GuardedTransfers) {
        return Ok(disturbed);
    }
    // A report is about data that the stores have taken already.
    let can_be_refused = !matches!(mutation, Mutation::ReportWrites { .. });
    for inode in changed_inodes(state, sender, by, mutation, change) {
        for (directory, mirrors) in receiving_above(state, inode) {
            if is_receiver(mirrors, sender) {
                continue;
            }
            if can_be_refused && mirrors.is_copy() {
                return Err(Refusal::new(Code::ReadOnly, "the copy of a mirror"));
            }
            disturbed.insert(directory);
        }
    }
    Ok(disturbed)
}

/// Whether a report must be ignored. Clients also report the time of a write that then fails, and in a copy only
/// an append to an open chunk can succeed.
pub(crate) fn is_of_refused_write(state: &Metadata, sender: Option<ClientId>, report: &WriteReport) -> bool {
    let grows = |(handle, length)| state.chunks.find(handle).is_ok_and(|chunk| length > chunk.length);
    !state.retention.receiving().is_empty()
        && state.rules.has(Feature::GuardedTransfers)
        && !report.open.is_some_and(grows)
        && receiving_above(state, report.file)
            .any(|(_, mirrors)| mirrors.is_copy() && !is_receiver(mirrors, sender))
}

pub(super) fn is_receiver(mirrors: &MirrorState, sender: Option<ClientId>) -> bool {
    mirrors.transfer.zip(sender).is_some_and(|(transfer, sender)| fence_covers(transfer.receiver, sender))
}

/// The directories around an inode that belong to a receiver. A file lies where its home is.
fn receiving_above(state: &Metadata, inode: FileId) -> impl Iterator<Item = (FileId, &MirrorState)> {
    let above = state.tree.home(inode).into_iter().flat_map(|home| state.tree.upwards(home));
    let receiving = above.chain([inode]).filter(|at| state.retention.receiving().contains(at));
    receiving.filter_map(|at| Some((at, state.retention.mirrors_of(at)?)))
}

fn changed_inodes(
    state: &Metadata,
    sender: Option<ClientId>,
    by: Option<&ClientScope>,
    mutation: &Mutation,
    change: &Description,
) -> Vec<FileId> {
    match mutation {
        Mutation::PutObject(put) => state.ends_of_keys(by, &put.bucket, keys_of_put(put)),
        Mutation::DeleteObjects(all) => state.ends_of_keys(by, &all.bucket, keys_of_deletions(all)),
        Mutation::ReportWrites { files } => {
            let timed = files.iter().filter(|report| report.mtime_ns.is_some());
            timed
                .filter(|report| !is_of_refused_write(state, sender, report))
                .map(|report| report.file)
                .collect()
        }
        // A put is refused before its data is sent.
        Mutation::BeginPut { path, .. } | Mutation::CreateUnnamed { like: path, .. } => {
            changed_at(state, path, PathUse::Creates)
        }
        _ => {
            let by_path = change.paths.iter().flat_map(|used| changed_at(state, &used.path, used.usage));
            let by_id = change.files.iter().filter(|(_, how)| *how != FileUse::Reads);
            by_path.chain(by_id.map(|(file, _)| *file)).collect()
        }
    }
}

fn changed_at(state: &Metadata, path: &[u8], how: PathUse) -> Vec<FileId> {
    use PathUse::*;
    let Ok((parent, end)) = state.tree.existing_end(path) else { return vec![] };
    let exists = state.tree.resolve(path).is_ok();
    match how {
        ReadsPolicy | LooksUp | ReadsDirectory | ReadsTree => vec![],
        _ if !exists => vec![end],
        CreatesIfMissing => vec![],
        // A put also replaces the contents under the file's other names.
        SetsAttributes | SetsAcl | Creates => parent.into_iter().chain([end]).collect(),
        Removes | RemovesTree | Moves => parent.into_iter().collect(),
    }
}

/// Refuses the snapshot of a mirror's source while a directory above or below it is half rolled back or restored.
pub(super) fn refuse_beside_rollback(state: &Metadata, source: FileId) -> Answer<()> {
    let receiving = state.retention.receiving();
    if !state.rules.has(Feature::GuardedTransfers) || receiving.contains(&source) {
        return Ok(());
    }
    // The first stream into an empty directory only adds files, and a copy has a transfer most of the time.
    let was_whole = |at| state.snapshots.values().any(|snapshot| snapshot.head.root == at);
    let rolls_back = |at| {
        let Some(mirrors @ MirrorState { transfer: Some(transfer), .. }) = state.retention.mirrors_of(at)
        else {
            return false;
        };
        transfer.goal.is_none() || !mirrors.is_copy() && was_whole(at)
    };
    let overlaps = |at| state.tree.encloses(source, at) || state.tree.encloses(at, source);
    let Some(found) = receiving.iter().find(|at| overlaps(**at) && rolls_back(**at)) else { return Ok(()) };
    let path = state.tree.path_of(*found).unwrap_or_default();
    Err(Refusal::new(Code::ConditionFailed, String::from_utf8_lossy(&path)))
}

/// Refuses a new receiver within a copy, and a new copy around one. Each would refuse the other's changes.
pub(super) fn refuse_nested_copies(
    state: &Metadata,
    directory: FileId,
    old: &MirrorState,
    new: &MirrorState,
) -> Answer<()> {
    let is_in_the_way = |other: &FileId| {
        let overlaps = new.receives() && !old.receives() && state.tree.encloses(*other, directory)
            || new.is_copy() && !old.is_copy() && state.tree.encloses(directory, *other);
        overlaps && state.retention.mirrors_of(*other).is_some_and(MirrorState::is_copy)
    };
    let is_nested =
        state.rules.has(Feature::GuardedTransfers) && state.retention.receiving().iter().any(is_in_the_way);
    crate::require(!is_nested, Code::ReadOnly, "the copy of a mirror lies above or below it")
}

/// The live directories with an unfinished transfer or rollback whose receiver is silent at this log time.
pub(crate) fn abandoned(state: &Metadata, now_ns: u64) -> Vec<FileId> {
    let is_silent = |fence: ClientId| {
        let mut ids = state.clients.all().range(WriterIds::of(fence).id(0)..=fence);
        ids.all(|(_, known)| now_ns.saturating_sub(known.last_request_ns) > TRANSFER_SILENCE_MS * 1_000_000)
    };
    let is_abandoned = |at: &FileId| {
        let transfer = state.retention.mirrors_of(*at).and_then(|it| it.transfer);
        transfer.is_some_and(|it| is_silent(it.receiver)) && state.tree.is_live(*at)
    };
    state.retention.receiving().iter().copied().filter(is_abandoned).collect()
}
