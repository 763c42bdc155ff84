//! Chunks that are lost, unavailable or short of replicas, and repairs that are stalled.

use super::findings::{Finding, Item, problem, problem_of};
use super::sick_stores::is_explained;
use super::{HealthCheck, LeaderView, location_of_store, short_list, sole_id_or};
use crate::ChunkStores;
use crate::planner::{BlockReason, PendingRepair};
use crate::state::storage::chunks::index::ReplicaSetKey;
use common::problem::ProblemCode;
use common::wire::client_master::RepairItem;
use common::wire::health::{PROBLEM_ITEMS_MAX, Severity};
use common::{ChunkHandle, ServerId, StoreId};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// The repair of a chunk is stalled after this time, in milliseconds.
const REPAIR_STALLED_MS: u64 = 15 * 60_000;

#[derive(Default)]
struct AffectedChunks {
    chunks: u64,
    age_ms: u64,
    /// Examples of affected files.
    files: Vec<String>,
    /// The stores of these chunks that are not live.
    down_stores: BTreeSet<StoreId>,
    /// Whether any of the chunks is erasure-coded.
    has_strips: bool,
}

impl AffectedChunks {
    fn problem(self, code: ProblemCode, mut remedy: String, view: &LeaderView) -> Option<Finding> {
        if self.down_stores.iter().any(|id| view.refusing_ms.contains_key(id)) {
            remedy = "Stores of these files refuse the masters. Follow the remedy of MASTERS_OUTDATED, and declare no store lost.".into();
        }
        let AffectedChunks { chunks, age_ms: ms, files, has_strips, .. } = self;
        let strips = " A coded chunk counts as one replica more than the strips that it can still lose.";
        let remedy = remedy + if has_strips { strips } else { "" };
        (chunks > 0).then(|| problem(code, Severity::Critical, chunks, ms, files, remedy))
    }
}

impl HealthCheck<'_> {
    /// Chunks that are lost, that cannot be read, or that have a single live replica.
    pub(super) fn chunk_problems(&self, view: &LeaderView) -> Vec<Finding> {
        let [mut lost, mut unavailable, mut single] = <[AffectedChunks; 3]>::default();
        for (of, chunks) in self.chunks.index().counts() {
            let holders = self.chunks.holders_of(of);
            let down: Vec<StoreId> =
                holders.stores().iter().copied().filter(|m| view.down_ms.contains_key(m)).collect();
            // The problem began when the last of these stores went down. If none is down, replicas were
            // removed from the chunk.
            let ms = down.iter().map(|m| view.down_ms[m]).min().unwrap_or(view.term_age_ms);
            let affected = match holders.redundancy(|m| !down.contains(&m)) {
                0 if holders.redundancy(|m| !self.stores.is_declared_lost(m)) == 0 => &mut lost,
                0 => &mut unavailable,
                1 if holders.full_redundancy() > 1 => &mut single,
                _ => continue,
            };

            affected.chunks += chunks;
            affected.age_ms = affected.age_ms.max(ms);
            affected.down_stores.extend(down);
            affected.has_strips |= matches!(holders, ChunkStores::Strips { .. });
            self.add_example_files(of, &mut affected.files);
        }

        let lost_store = lost.down_stores.first().map_or(String::new(), StoreId::to_string);
        let restore = format!(
            "Restore these files from a backup, or delete them, and empty the trash: `cairn admin empty-trash`. `cairn admin accept-loss {lost_store}` lists the files that were on that store. Snapshots keep lost chunks until they are deleted."
        );

        let may_return = |id: &&StoreId| !self.stores.is_declared_lost(**id);
        let start = format!(
            "{}. These files cannot be read until then. If a disk is lost, `cairn admin accept-loss {}` shows what that means.",
            capitalized(&self.restart_instructions(&unavailable.down_stores, view)),
            sole_id_or(unavailable.down_stores.iter().filter(may_return), "STORE")
        );

        let steps = self.restart_instructions(&single.down_stores, view);
        let or_wait = if single.down_stores.iter().filter(may_return).copied().any(self.has_failed_disk(view))
        {
            " A disk that is broken need not return: the repair goes on without it."
        } else {
            ""
        };
        let start_others = if steps.is_empty() {
            "Stop no server before `cairn admin repair --wait` has returned.".into()
        } else {
            format!(
                "Writes to these files wait for a second replica. Stop no other server, and {steps}. `cairn admin repair --wait` returns when the chunks have their replicas.{or_wait}"
            )
        };

        let all = [
            lost.problem(ProblemCode::DataLost, restore, view),
            unavailable.problem(ProblemCode::DataUnavailable, start, view),
            single.problem(ProblemCode::OneReplica, start_others, view),
        ];
        all.into_iter().flatten().collect()
    }

    /// Adds example paths of files that have chunks on this replica set.
    fn add_example_files(&self, of: ReplicaSetKey, files: &mut Vec<String>) {
        for handle in self.chunks.index().chunks_after(of, ChunkHandle::HOLE).take(PROBLEM_ITEMS_MAX) {
            if files.len() >= PROBLEM_ITEMS_MAX {
                return;
            }
            let name = self.name_of_file(handle);
            if !files.contains(&name) {
                files.push(name);
            }
        }
    }

    /// How to bring back those of these stores that can return: `start cs1, cs2`, `return the disk of s7 on
    /// cs5`, or both. Empty if none can.
    fn restart_instructions(&self, stores: &BTreeSet<StoreId>, view: &LeaderView) -> String {
        let has_failed_disk = self.has_failed_disk(view);
        let may_return = stores.iter().copied().filter(|id| !self.stores.is_declared_lost(*id));
        let may_return = may_return.filter(|id| !is_explained(*id, view));
        let (disks, others): (Vec<StoreId>, Vec<StoreId>) = may_return.partition(|id| has_failed_disk(*id));
        let servers = others.iter().filter_map(|id| self.stores.get(id)).map(|store| store.server);
        let (revoked, servers): (BTreeSet<ServerId>, BTreeSet<ServerId>) =
            servers.partition(|server| self.is_revoked(*server));

        let place = |id: &StoreId| {
            let server = self.stores.get(id).map_or(String::new(), |store| format!(" on {}", store.server));
            format!("{id}{server}{}", location_of_store(self.stores, *id))
        };

        let start = (!servers.is_empty()).then(|| format!("start {}", short_list(&servers)));
        let disk = if disks.len() == 1 { "disk" } else { "disks" };
        let replace = (!disks.is_empty())
            .then(|| format!("return the {disk} of {}", short_list(disks.iter().map(place))));
        let join = (!revoked.is_empty()).then(|| format!("let {} join again", short_list(&revoked)));
        let running = self.steps_for_running(stores, view);
        start.into_iter().chain(join).chain(replace).chain(running).collect::<Vec<_>>().join(", and ")
    }

    /// Chunks that should have got other replicas long ago, although a live one could be copied.
    pub(super) fn stalled_repair(&self, view: &LeaderView) -> Option<Finding> {
        // A chunk with a replica on every server waits because the cluster is small, which is another
        // problem.
        let servers = self.state.contents().servers_in_use();
        let wanted = self.state.contents().highest_replication();
        let is_stalled = |repair: &&PendingRepair| {
            let item = &repair.item;
            let is_everywhere = servers < wanted && u64::from(item.live) >= servers;
            let continues = repair.blocked_by.is_none_or(BlockReason::ends_by_itself);
            let waits = item.target.is_none() && !continues && !is_everywhere;
            waits && item.ms >= REPAIR_STALLED_MS && item.live > 0
        };

        let mut stalled: Vec<&RepairItem> =
            view.repairs.iter().filter(is_stalled).map(|repair| &repair.item).collect();
        common::cold::sort_by_key(&mut stalled, |item| Reverse(item.ms));

        // Cut off the advice after the `;` of a refusal, which is meant for users, not administrators.
        let why = stalled.first()?.why.split(';').next().unwrap_or_default();
        let remedy = format!(
            "Their repair waits: {why}. Start the servers that are down, free space on full ones, or add one; `cairn admin repair` shows each chunk."
        );
        let items = stalled.iter().map(|item| (Item::from(item.handle.to_string()), item.ms)).collect();
        problem_of(ProblemCode::RepairStalled, Severity::Warning, items, remedy)
    }
}

fn capitalized(text: &str) -> String {
    let (first, rest) = text.split_at(text.len().min(1));
    first.to_ascii_uppercase() + rest
}
