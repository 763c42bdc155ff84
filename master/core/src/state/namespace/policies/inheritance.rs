//! What a rollback needs of the masters: a check of its space, and the settings of deleted directories.

use super::transfers::is_receiver;
use crate::{Answer, Metadata, require};
use common::units::{format_bytes, printable};
use common::{ClientId, Code, FileId, Refusal};

/// Answers `MasterRequest::RoomToRollBack`.
pub(crate) fn check_room(state: &Metadata, number: u64, copied_bytes: u64) -> Answer<()> {
    let snapshot = state.snapshots.get(&number).ok_or(Code::NotFound)?;
    let root = snapshot.head.root;
    for other in state.retention.receiving().iter().copied().filter(|other| *other != root) {
        let Some(copy) = state.retention.mirrors_of(other).filter(|mirrors| mirrors.is_copy()) else {
            continue;
        };
        let has_changed = copy.transfer.is_some() || copy.held().any(|held| held > number);
        let is_in_the_way =
            state.tree.encloses(other, root) || has_changed && state.tree.encloses(root, other);
        require(!is_in_the_way, Code::ReadOnly, "it would change the copy of a mirror")?;
    }
    for quota in state.quotas.keys().copied() {
        let stays_below = state.tree.encloses(root, quota) && snapshot.tree.encloses(root, quota);
        if stays_below || state.tree.encloses(quota, root) {
            let part = if stays_below { quota } else { root };
            let [now, then] = [&state.tree, &snapshot.tree].map(|tree| tree.totals_of(part));
            state.within_quotas(quota, now, then, |at| at != quota).map_err(|refusal| {
                let path = printable(&state.tree.path_of(quota).unwrap_or_default());
                Refusal::new(refusal.code, format!("the quota of {path} is too small: {}", refusal.about))
            })?;
        }
    }
    let policy = state.tree.policy_of(root);
    let free = state.stores.space_for(state.stores.replicas_for(&policy), &policy).free;
    let about = format!("it must copy {}, and {} are free", format_bytes(copied_bytes), format_bytes(free));
    require(copied_bytes <= free, Code::DiskFull, about)
}

/// Carries out `SnapshotChange::Inherit`. Settings are for administrators, so a receiver can only pass them on
/// within its directory, and replaces none.
pub(super) fn inherit(
    state: &mut Metadata,
    sender: Option<ClientId>,
    directory: FileId,
    from: FileId,
    is_filled: bool,
) -> Answer<()> {
    let (number, old) = from.snapshot_and_file();
    let snapshot = state.snapshots.get(&number).ok_or(Code::NotFound)?;
    let root = snapshot.head.root;
    let is_allowed = state.retention.mirrors_of(root).is_some_and(|mirrors| is_receiver(mirrors, sender))
        && state.tree.encloses(root, directory)
        && snapshot.tree.encloses(root, old)
        && !snapshot.tree.inodes().contains_key(&directory)
        && !state.tree.encloses(root, old);
    require(
        is_allowed,
        Code::NoRight,
        "only a rollback passes on settings, from a removed directory to a new one",
    )?;
    if is_filled {
        if let Some(quota) =
            state.quotas.get(&old).copied().filter(|_| !state.quotas.contains_key(&directory))
        {
            state.set_quota(&common::wire::path::inode_path(directory), &quota)?;
        }
        return Ok(());
    }
    let has_settings = state.tree.policies().contains_key(&directory)
        || state.erasure_policies.contains_key(&directory)
        || state.cold_policies.contains_key(&directory);
    require(!has_settings && state.tree.entries(directory).next().is_none(), Code::NotEmpty, directory)?;
    if let Some(mut policy) = snapshot.tree.policies().get(&old).cloned() {
        // No file could be restored under a label whose stores are gone.
        policy.label.take_if(|label| state.stores.check_label(label).is_err());
        state.tree.set_policy(directory, policy);
    }
    if let Some(code) = state.erasure_policies.get(&old).copied() {
        state.erasure_policies.insert(directory, code);
    }
    if let Some(cold) = state.cold_policies.get(&old).cloned() {
        state.cold_policies.insert(directory, cold);
    }
    Ok(())
}
