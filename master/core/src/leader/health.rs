//! The health of the cluster: one pure function from the state, and from what only the leader knows, to the
//! list of problems, each with its remedy. Chunks are counted by replica set
//! (`ChunkIndex`). So the answer takes time by the number of sets, also right after a failure, and not by
//! the number of chunks.
//!
//! `HealthCheck::findings` calls every check. The kinds of problems are a table in `common/src/problem.rs`.

mod backups;
pub(crate) mod conditions;
mod corruption;
pub mod findings;
mod flapping;
mod incidents;
pub mod installation;
mod masters;
mod next_failure;
pub mod overload;
pub(crate) mod quotas;
mod racks;
mod redundancy;
mod sick_stores;
mod snapshots;
mod space;
mod stores;
mod unreachable;

use super::outlook::hosts::host_of;
use super::{ClockDoubt, Majority};
use crate::planner::PendingRepair;
use crate::state::storage::chunks::attempts::RepairAttempts;
use crate::state::storage::chunks::table::Chunks;
use crate::tree::Tree;
use crate::{Access, ChunkStores, Metadata, Stores};
use common::problem::{ProblemCode, Subject};
use common::units::printable;
use common::wire::chunk_master::condition::OutageCause;
use common::wire::health::{HealthReport, PROBLEM_ITEMS_MAX, Severity};
use common::wire::space::ColdPolicy;
use common::{ChunkHandle, FileId, ServerId, StoreId};
use findings::{Finding, Findings, Item, problem_of};
use imbl::OrdMap;
use installation::Installation;
use masters::master_problems;
use next_failure::is_loopback;
use space::{few_servers_problem, space_problem};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

/// A repeatedly slow store, or a corrupt copy that is not replaced, is only reported after this many
/// milliseconds, because both often resolve themselves. Other problems are reported at once.
const PERSISTENT_AFTER_MS: u64 = 60_000;
/// Corrupt copies are reported for this time, in milliseconds.
pub const CORRUPTION_WINDOW_MS: u64 = 24 * 3_600_000;

/// The leader's own observations of the cluster. Each age is the time for which this leader has seen
/// something, in milliseconds.
#[derive(Clone, Debug, Default)]
pub struct LeaderView {
    /// The log's time.
    pub now_ns: u64,
    /// The masters' time of day, in nanoseconds since 1970.
    pub wall_ns: i64,
    /// Why nothing is deleted by that time, and the age of the reason.
    pub clock_doubt: Option<(ClockDoubt, u64)>,
    /// How long this master has been the leader.
    pub term_age_ms: u64,
    /// The stores that clients have lately reported as unreachable.
    pub unreachable_stores: Vec<super::UnreachableStore>,
    /// The resources for which clients wait long.
    pub overloads: Vec<overload::Overload>,
    /// How long each store that is not live has been down, including stores that are declared lost.
    pub down_ms: BTreeMap<StoreId, u64>,
    /// Stores that went out of service by themselves, because their disk had failed or was stalled.
    pub out_of_service: BTreeSet<StoreId>,
    /// Why stores are out of service, as far as their chunkservers have just said so.
    pub outage_causes: BTreeMap<StoreId, OutageCause>,
    /// How long each store has refused the masters, because they lack changes that it knows of.
    pub refusing_ms: BTreeMap<StoreId, u64>,
    /// How long each suspected store has been suspected.
    pub suspected_ms: BTreeMap<StoreId, u64>,
    /// For each store with corrupt copies within `CORRUPTION_WINDOW_MS`: their number, and the age of the
    /// first.
    pub corrupt_counts: BTreeMap<StoreId, (u64, u64)>,
    /// Like `corrupt_counts`, for the errors of disks that have taken stores out of service.
    pub disk_error_counts: BTreeMap<StoreId, (u64, u64)>,
    /// Copies that their stores still report as corrupt, and for how long they have done so.
    pub still_corrupt: BTreeMap<(StoreId, ChunkHandle), u64>,
    /// Chunks whose replicas were found to differ during erasure coding, and how long ago.
    pub different_replicas: BTreeMap<ChunkHandle, u64>,
    /// For each store that has reported it: the age of its last complete scrub, and the time in which a scrub
    /// should read all data.
    pub scrubs: BTreeMap<StoreId, (u64, u64)>,
    /// The masters that vote.
    pub masters: BTreeMap<u64, MasterView>,
    /// Chunks that wait for repair.
    pub repairs: Vec<PendingRepair>,
    /// How long the stores in service have had different builds (`HealthCheck::has_mixed_versions`).
    pub mixed_versions_ms: Option<u64>,
    /// How long little space has been left (`HealthCheck::is_space_low`).
    pub low_space_ms: Option<u64>,
    /// How long replicas have had to share racks (`HealthCheck::has_few_racks`).
    pub few_racks_ms: Option<u64>,
    /// Ages of the problems of `HealthCheck::cost_of_next_failure`, by their codes.
    pub next_failure_ms: BTreeMap<ProblemCode, u64>,
    /// How the leader was started. Remedies assume the same for all servers.
    pub installation: Installation,
}

impl LeaderView {
    /// Whether a store has been suspected again and again.
    pub(super) fn is_slow_for_long(&self, store: StoreId) -> bool {
        self.suspected_ms.get(&store).is_some_and(|ms| *ms >= PERSISTENT_AFTER_MS)
    }
}

#[derive(Clone, Debug, Default)]
pub struct MasterView {
    pub addr: String,
    /// How long the master has not responded, if it is silent.
    pub silent_ms: Option<u64>,
    /// How long the master has not kept up with the log, although it runs.
    pub behind_ms: Option<u64>,
    /// Whether the master lags or is silent, perhaps for too short a time to call that a problem.
    pub is_catching_up: bool,
    /// Why the master does not take part, although a process responds at its address.
    pub refusal: Option<String>,
    /// How long the master's state has been known to differ from the leader's.
    pub diverged_ms: Option<u64>,
    /// How long the master's disk has been known to be full.
    pub disk_full_ms: Option<u64>,
    /// If the master's clock is skewed: the seconds by which it is ahead of the leader's, and how long that
    /// has been known.
    pub clock_skew: Option<(i64, u64)>,
}

impl MasterView {
    /// Whether the master counts towards a majority.
    fn is_working(&self) -> bool {
        self.silent_ms.is_none() && self.behind_ms.is_none()
    }
}

/// The argument for a suggested command: the id if there is exactly one, otherwise the placeholder `or`.
fn sole_id_or<T: Ord + Display>(ids: impl IntoIterator<Item = T>, or: &str) -> String {
    let ids: BTreeSet<T> = ids.into_iter().collect();
    match ids.first() {
        Some(id) if ids.len() == 1 => id.to_string(),
        _ => or.into(),
    }
}

/// The first ids or names of a list: `cs1, cs2 and 3 more`.
pub(super) fn short_list<T: Display>(all: impl IntoIterator<Item = T>) -> String {
    let all: Vec<String> = all.into_iter().map(|item| item.to_string()).collect();
    let shown = all[..all.len().min(PROBLEM_ITEMS_MAX)].join(", ");
    match all.len().saturating_sub(PROBLEM_ITEMS_MAX) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

/// Instructions for restarting the masters or chunkservers on these hosts.
fn how_to_start(kind: &str, hosts: &BTreeSet<String>, stores: &Stores, view: &LeaderView) -> String {
    let is_local = hosts.iter().all(|host| is_loopback(host) == Some(true));
    let (place, there) = match hosts.len() {
        _ if is_local => ("its host".into(), "on that host"),
        1 => (format!("host {}", short_list(hosts)), "on that host"),
        _ => (format!("hosts {}", short_list(hosts)), "on one of these hosts at a time"),
    };
    let majority = Majority::new(stores, view);
    let can_spare = |host: &String| {
        let own = view.masters.iter().filter(|(_, master)| host_of(&master.addr) == host);
        view.masters.is_empty() || majority.holds_without(&Vec::from_iter(own.map(|(id, _)| *id)))
    };
    let how = view.installation.how_to_start(&[kind], there, hosts.iter().all(can_spare));
    format!("Start the {kind} on {place}. {how}")
}

/// Where a store is, if it has reported that: ` (host:/data)`.
fn location_of_store(stores: &Stores, id: StoreId) -> String {
    stores.details(id).map_or(String::new(), |at| format!(" ({}:{})", at.host, at.dir))
}

/// A store with its server, and where it is: `s3 of cs2 (host:/data)`.
pub(super) fn name_of_store(stores: &Stores, id: StoreId) -> String {
    let server = stores.get(&id).map_or(String::new(), |store| format!(" of {}", store.server));
    format!("{id}{server}{}", location_of_store(stores, id))
}

/// The parts of the state on which the cluster's health depends.
pub struct HealthCheck<'a> {
    stores: &'a Stores,
    chunks: &'a Chunks,
    repairs: &'a RepairAttempts,
    tree: &'a Tree,
    access: &'a Access,
    cold_policies: &'a OrdMap<FileId, ColdPolicy>,
    /// For quota usage, which depends on nearly all parts of the state.
    state: &'a Metadata,
}

impl<'a> HealthCheck<'a> {
    pub fn new(state: &'a Metadata) -> Self {
        let storage = state.storage();
        HealthCheck {
            stores: storage.stores(),
            chunks: storage.chunks(),
            repairs: storage.attempts(),
            tree: state.namespace().tree(),
            access: state.access(),
            cold_policies: state.namespace().cold_policies(),
            state,
        }
    }

    /// Chunks whose stores are all declared lost, and their data with them.
    pub fn lost_chunks(&self) -> u64 {
        let lost = |holders: &ChunkStores| holders.redundancy(|m| !self.stores.is_declared_lost(m)) == 0;
        self.chunks.sets().filter(|(holders, _)| lost(holders)).map(|(.., chunks)| chunks).sum()
    }

    /// The problems of the cluster, critical ones first; the number of chunks by wanted and live replicas;
    /// and the space that is left for files.
    pub fn findings(&self, view: &LeaderView) -> Findings {
        let (space, is_full) = self.space_for_files();
        let mut problems = Vec::from_iter(self.outdated_masters(view));

        problems.extend(self.chunk_problems(view));
        problems.extend(self.stalled_repair(view));
        problems.extend(self.corruption_problem(view));
        problems.extend(self.lasting_corruption(view));
        problems.extend(self.repeated_disk_errors(view));
        problems.extend(self.different_replicas(view));

        problems.extend(master_problems(self.stores, view));
        problems.extend(self.store_problems(view));
        problems.extend(self.unreachable_stores(view));
        problems.extend(self.overload_problem(view));

        // More servers or space are no remedy while stores stay away from the masters.
        if view.refusing_ms.is_empty() {
            problems.extend(match self.too_few_servers() {
                Some(few) => few_servers_problem(few, view),
                None => space_problem(&space, is_full, view),
            });
            problems.extend(self.label_space_problem(view));
        }

        problems.extend(quotas::quota_problems(self.state, view));
        problems.extend(snapshots::late_mirrors(self.state, view));
        problems.extend(snapshots::stopped_transfers(self.state, view));
        problems.extend(snapshots::many_snapshots(self.state, view));

        problems.extend(backups::late_backup(self.state, view));
        problems.extend(self.late_scrubs(view));
        problems.extend(self.mixed_versions(view));
        problems.extend(self.few_racks_problem(view));
        problems.extend(self.cost_of_next_failure(view));

        common::cold::sort_by_key(&mut problems, |problem| Reverse(problem.severity));
        let counts = self.chunks.replica_counts(|store| !view.down_ms.contains_key(&store));
        let chunks = counts.into_iter().map(|c| (c.want, c.live, c.chunks)).collect();
        let (incidents, down_hosts) = self.incidents(&problems, view);
        Findings { problems, incidents, down_hosts, chunks, usable_free: space.free }
    }

    /// The findings as clients get them.
    pub fn report(&self, view: &LeaderView) -> HealthReport {
        self.findings(view).into_report()
    }

    fn outdated_masters(&self, view: &LeaderView) -> Option<Finding> {
        let stores = self.with_store_names(view.refusing_ms.iter().map(|(id, ms)| (*id, *ms)));
        let remedy = "These stores refuse the masters, which lack changes that were acknowledged: a master was started from an old copy of its directory, or has lost the end of its log. Stop all masters, and start or restore them from the newest directory (docs/backup.md).";
        problem_of(ProblemCode::MastersOutdated, Severity::Critical, stores, remedy)
    }

    /// The path of a chunk's file, or the chunk if the file has no name.
    fn name_of_file(&self, handle: ChunkHandle) -> String {
        let path = self.chunks.get(&handle.chunk()).and_then(|chunk| self.tree.path_of(chunk.file));
        path.map_or(handle.to_string(), |path| printable(&path))
    }

    /// Distinguishes stores that are away because of their disk from those whose chunkserver does not run.
    fn has_failed_disk(&self, view: &LeaderView) -> impl Fn(StoreId) -> bool {
        let live = self.stores.iter().filter(|(id, _)| !view.down_ms.contains_key(id));
        let serving: BTreeSet<ServerId> = live.map(|(_, store)| store.server).collect();
        // If the chunkserver still serves other stores, blame the disk: after a restart without it, the
        // server cannot report which store is missing.
        move |id| {
            view.out_of_service.contains(&id)
                || self.stores.get(&id).is_some_and(|s| serving.contains(&s.server))
        }
    }

    /// Whether the certificate of a chunkserver was revoked, so that it cannot start.
    fn is_revoked(&self, server: ServerId) -> bool {
        self.access.is_removed_server(server)
    }

    /// The server for `cairn admin drain` if these stores are on a single one.
    fn server_argument(&self, stores: impl Iterator<Item = StoreId>) -> String {
        sole_id_or(stores.filter_map(|id| self.stores.get(&id)).map(|store| store.server), "SERVER")
    }

    /// The present name of a store or a directory, unless it is gone. The id of a server is its name already.
    pub(super) fn name_of_subject(&self, subject: Subject) -> Option<String> {
        match subject {
            Subject::Store(id) => self.stores.get(&id).map(|_| name_of_store(self.stores, id)),
            Subject::Directory(id) if self.tree.inodes().contains_key(&id) => {
                Some(format!("{} ({id})", printable(&self.tree.path_for_event(id)?)))
            }
            _ => None,
        }
    }

    fn store_item(&self, id: StoreId) -> Item {
        Item::of(Subject::Store(id), name_of_store(self.stores, id))
    }

    fn with_store_names(&self, stores: impl Iterator<Item = (StoreId, u64)>) -> Vec<(Item, u64)> {
        stores.map(|(id, ms)| (self.store_item(id), ms)).collect()
    }
}
