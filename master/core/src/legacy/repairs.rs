//! Repairs and moves before `Feature::Planner`, when the state machine chose the target of a copy itself.
//! `repair_target_v13` makes that choice. The leader calls `copy_v13` and `target_v13` to express the
//! planner's steps in such entries, until the cluster has a later version.

use crate::state::storage::placement::{
    AVERAGE_SLACK_PERMILLE, PlacementRequest, can_take_chunk, tie_breaker,
};
use crate::state::storage::stores::fullness::FillLimit;
use crate::{Answer, Command, Contents, StoreRecord, require};
use common::limits::{COPIES_FROM_STORE_MAX, MIN_REPLICAS, REPLICATION_MAX};
use common::{ChunkHandle, Code, Epoch, Feature, Refusal, ServerId, StoreId};
use std::collections::BTreeSet;

/// The store that `Command::BeginRepair` would give the next replica of a chunk, or why no attempt can
/// begin now. `salt` decides between equally good stores.
pub fn repair_target_v13(
    contents: Contents,
    handle: ChunkHandle,
    epoch: Epoch,
    salt: u64,
) -> Answer<StoreId> {
    let storage = contents.storage;
    let chunk = storage.chunks().find(handle)?;
    // Count only the replicas that stay. The others leave once enough of these are live.
    let mut staying = storage.staying_stores(handle, chunk);
    let members = storage.chunks().holders(chunk).replicas();
    if storage.is_frozen(contents.step, chunk) {
        staying.retain(|m| storage.stores().is_up(*m));
    }

    let can_grow = (1..REPLICATION_MAX as usize).contains(&members.len());
    let due = chunk.epoch == epoch && staying.len() < chunk.replication as usize && can_grow;
    require(due && storage.repair(handle).is_none(), Code::RepairVoid, handle)?;
    let has_same_source =
        |(h, _): &(ChunkHandle, _)| storage.chunks().get(h).is_some_and(|c| c.primary == chunk.primary);
    require(storage.repairs().filter(has_same_source).count() < COPIES_FROM_STORE_MAX, Code::Busy, handle)?;

    let label = if contents.step.has(Feature::Labels) { contents.label_of(handle, chunk) } else { "" };
    let old_copies: Vec<StoreId> = storage.removals().old_copies_of(handle);
    let busy = storage.attempts().busy_targets();
    let place = |label, busy: &BTreeSet<StoreId>| {
        let request =
            PlacementRequest { replicas: 1, chunk_bytes: chunk.length, label, client_rack: "", salt };
        place_replica_v13(contents, &request, members, &staying, &old_copies, busy)
    };
    // Ignore the label if none of its stores could take the replica, even after their current copies.
    let label = if place(label, &BTreeSet::new()).is_none() { "" } else { label };
    let target = place(label, &busy);

    match target {
        Some(target) if busy.contains(&target) || storage.has_pending_removal(target, handle) => {
            Err(Refusal::new(Code::Busy, target))
        }
        // Writes would wait for a suspected store, and the chunk has enough replicas without it.
        Some(target)
            if storage.stores()[&target].suspected
                && staying.len() >= MIN_REPLICAS.min(chunk.replication as usize) =>
        {
            Err(Refusal::new(Code::Doubted, target))
        }
        Some(target) => Ok(target),
        None if busy.is_empty() => Err(Refusal::new(Code::NoServers, handle)),
        None => Err(Refusal::new(Code::Busy, handle)),
    }
}

/// The store that `Command::BeginRepair` chooses for one more replica beside `members`: preferably one with
/// an old copy, even if it is busy; otherwise one that is not busy. It is never on the server of another
/// replica, and if possible in a rack without any of the replicas that stay.
fn place_replica_v13(
    contents: Contents,
    request: &PlacementRequest,
    members: &[StoreId],
    staying: &[StoreId],
    old_copies: &[StoreId],
    busy: &BTreeSet<StoreId>,
) -> Option<StoreId> {
    let storage = contents.storage;
    let of = |id: &StoreId| storage.store(*id);
    let servers: BTreeSet<ServerId> = members.iter().filter_map(of).map(|s| s.server).collect();
    let racks: BTreeSet<&str> = staying.iter().filter_map(of).map(|s| s.register.rack.as_str()).collect();
    let taken = |s: &StoreRecord| racks.contains(s.register.rack.as_str());
    let free = |id: StoreId, s: &StoreRecord| {
        can_take_chunk(storage.stores(), id, s, request, FillLimit::Ordinary)
            && !storage.stores().is_drained(id)
            && !servers.contains(&s.server)
    };

    let left = || storage.all_stores().filter(|(id, s)| free(*id, s));
    let other_rack = left().any(|(_, s)| !taken(s));
    let allowed = left().filter(|(_, s)| !other_rack || !taken(s));
    let allowed = allowed.filter(|(id, _)| old_copies.contains(id) || !busy.contains(id));

    let (count, sum) = left().fold((0, 0), |(n, sum), (_, s)| (n + 1, sum + s.used_permille()));
    let average = sum / u64::max(count, 1);
    let score = |id: StoreId, store: &StoreRecord| {
        let widens = staying.iter().any(|m| storage.widens_scatter(*m, id));
        let above = store.used_permille() > average + AVERAGE_SLACK_PERMILLE;
        (
            store.suspected,
            !old_copies.contains(&id),
            widens,
            above,
            store.recent_chunks(contents.step.clock_ns),
            store.used_permille(),
            tie_breaker(request.salt, id),
        )
    };
    allowed.min_by_key(|(id, s)| score(*id, s)).map(|(id, _)| id)
}

/// Before `Feature::Planner`, a copy takes several entries: the old replica is marked, the masters choose a
/// store, and the planner removes the old replica as a surplus.
pub(crate) fn copy_v13(
    contents: Contents,
    handle: ChunkHandle,
    replaces: Option<StoreId>,
) -> Answer<Command> {
    let storage = contents.storage;
    let chunk = &storage.chunks()[&handle];
    let epoch = chunk.epoch;
    let is_full = storage.chunks().holders(chunk).stores().len() >= REPLICATION_MAX.into();
    match replaces {
        Some(from)
            if storage.stores().is_up(from) && storage.staying_stores(handle, chunk).contains(&from) =>
        {
            require(!storage.needs_repair(handle), Code::NoServers, handle)?;
            require(storage.may_move_from(contents.step, handle, chunk, from), Code::Busy, handle)?;
            Ok(Command::Move { handle, epoch, from })
        }
        Some(from) if is_full => {
            Ok(Command::Reconfigure { handle, epoch, remove: vec![from], primary: None })
        }
        _ => repair_target_v13(contents, handle, epoch, 0).map(|_| Command::BeginRepair { handle, epoch }),
    }
}

/// The store that the masters are likely to choose before `Feature::Planner`, if this replica is marked.
pub(crate) fn target_v13(contents: Contents, handle: ChunkHandle, from: StoreId) -> Option<StoreId> {
    let chunk = &contents.storage.chunks()[&handle];
    let members = contents.storage.chunks().holders(chunk).replicas();
    let label = contents.label_of(handle, chunk);
    if members.len() >= REPLICATION_MAX.into() {
        // The replica has to leave first, and its store is then preferred for its old copy.
        return Some(from);
    }
    let others: Vec<StoreId> = members.iter().copied().filter(|id| *id != from).collect();
    let request =
        PlacementRequest { replicas: 1, chunk_bytes: chunk.length, label, client_rack: "", salt: handle.0 };
    place_replica_v13(contents, &request, members, &others, &[], &BTreeSet::new())
}
