//! The health of the cluster: one pure function from the state, and from what only the leader knows, to the
//! list of problems, each with its remedy. Chunks are counted by replica set
//! (`ChunkIndex`). So the answer takes time by the number of sets, also right after a failure, and not by
//! the number of chunks.
//!
//! `HealthCheck::findings` calls every check. The kinds of problems are a table in `common/src/problem.rs`.

mod backups;
pub(crate) mod conditions;
pub mod findings;
mod flapping;
mod incidents;
pub mod installation;
mod next_failure;
pub mod overload;
pub(crate) mod quotas;
mod racks;
mod sick_stores;
mod snapshots;
mod unreachable;

use super::members::CLOCK_SKEW_NS_MAX;
use super::outlook::hosts::host_of;
use super::{ClockDoubt, Majority};
use crate::planner::{BlockReason, PendingRepair};
use crate::state::storage::chunks::attempts::RepairAttempts;
use crate::state::storage::chunks::index::ReplicaSetKey;
use crate::state::storage::chunks::table::Chunks;
use crate::tree::Tree;
use crate::{Access, ChunkStores, Metadata, Stores};
use common::frozen_text::FrozenText;
use common::limits::{MIN_REPLICAS, REPLICATION_DEFAULT};
use common::problem::{ProblemCode, Subject};
use common::units::printable;
use common::wire::chunk_master::condition::OutageCause;
use common::wire::client_master::{Policy, RepairItem, Space};
use common::wire::health::{HealthReport, PROBLEM_ITEMS_MAX, Severity};
use common::wire::space::ColdPolicy;
use common::{ChunkHandle, FileId, Principal, ServerId, StoreId};
use findings::{Finding, Findings, Item, problem, problem_of};
use flapping::FlappingServers;
use imbl::OrdMap;
use installation::Installation;
use next_failure::is_loopback;
use sick_stores::is_explained;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

/// A repeatedly slow store, or a corrupt copy that is not replaced, is only reported after this many
/// milliseconds, because both often resolve themselves. Other problems are reported at once.
const PERSISTENT_AFTER_MS: u64 = 60_000;
/// A store that is down for less than this many milliseconds may just be restarting, so its version still
/// counts.
const RESTART_GRACE_MS: u64 = 60_000;
/// The repair of a chunk is stalled after this time, in milliseconds.
const REPAIR_STALLED_MS: u64 = 15 * 60_000;
/// Mixed versions are reported after this many milliseconds, by which an upgrade should be complete.
const MIXED_VERSIONS_MS: u64 = 24 * 3_600_000;
/// A scrub is late after one and a half periods, but at least this many milliseconds. A very short period
/// only asks for continuous scrubbing.
const SCRUB_LATE_MIN_MS: u64 = 7 * 24 * 3_600_000;
/// Corrupt copies are reported for this time, in milliseconds.
pub const CORRUPTION_WINDOW_MS: u64 = 24 * 3_600_000;
/// A store with this many corrupt copies within `CORRUPTION_WINDOW_MS` needs a new disk.
const CORRUPT_COPIES_MAX: u64 = 3;
/// Space is low if less than this part of it is free, in percent.
const SPACE_LOW_PERCENT: u128 = 15;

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

/// A shortage of servers that prevents placing any new chunk.
struct ServerShortage {
    /// The minimum number of replicas of a new chunk.
    needed: u64,
    /// The number of servers that could take a replica.
    usable: u64,
    /// The placement label that the servers must match.
    label: String,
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

    /// The space for fully replicated files, and whether the cluster is too full even for a chunk with the
    /// minimum of replicas.
    fn space_for_files(&self) -> (Space, bool) {
        let (policy, wanted) = self.state.contents().root_policy();
        let least = wanted.min(MIN_REPLICAS as u64);
        let space = self.stores.space_for(self.stores.replicas_for(&policy), &policy);
        (space, self.stores.space_for(least, &policy).free == 0)
    }

    /// The shortage of servers, if there are too few for any new chunk.
    fn too_few_servers(&self) -> Option<ServerShortage> {
        let (policy, wanted) = self.state.contents().root_policy();
        let needed = wanted.min(MIN_REPLICAS as u64);
        let usable = self.stores.servers_for(&policy);
        (usable < needed).then(|| ServerShortage { needed, usable, label: policy.label.unwrap_or_default() })
    }

    /// Whether little space is left, or none, or no new chunk can be placed because there are too few
    /// servers.
    pub fn is_space_low(&self) -> bool {
        self.too_few_servers().is_some()
            || is_low_space(&self.space_for_files().0)
            || self.labels_low_on_space().next().is_some()
    }

    /// The policies for new or cold files whose label is low on space, each with that space. The root
    /// directory's label is left out.
    fn labels_low_on_space(&self) -> impl Iterator<Item = (Policy, Space)> {
        let labelled =
            self.tree.policies().iter().filter(|(at, own)| own.label.is_some() && self.tree.is_live(**at));
        let main_label = self.state.contents().root_policy().0.label;
        let cold =
            self.cold_policies.iter().filter(|(at, cold)| !cold.label.is_empty() && self.tree.is_live(**at));
        let cold =
            cold.map(|(at, cold)| Policy { label: Some(cold.label.clone()), ..self.tree.policy_of(*at) });
        let policies: BTreeSet<Policy> =
            labelled.map(|(directory, _)| self.tree.policy_of(*directory)).chain(cold).collect();
        let with_space = |policy: Policy| {
            let space = self.stores.space_for(self.stores.replicas_for(&policy), &policy);
            (policy, space)
        };
        let differs = move |policy: &Policy| {
            policy.label.as_deref().unwrap_or("") != main_label.as_deref().unwrap_or("")
        };
        policies.into_iter().filter(differs).map(with_space).filter(|(_, space)| is_low_space(space))
    }

    /// Directories whose label has little or no space left.
    fn label_space_problem(&self, view: &LeaderView) -> Option<Finding> {
        let mut items = vec![];
        let mut is_full = false;
        for (policy, Space { free, total }) in self.labels_low_on_space() {
            let least = policy.replication.unwrap_or(REPLICATION_DEFAULT).min(MIN_REPLICAS as u8);
            // Cold files stay where they are if their label is full.
            let is_for_new_files = self.tree.policies().values().any(|own| own.label == policy.label);
            is_full |= is_for_new_files && self.stores.space_for(least.into(), &policy).free == 0;
            let label = policy.label.unwrap_or_default();
            let item = format!("label {label}: {} of {} MiB free", free >> 20, total >> 20);
            items.push((Item::from(item), view.low_space_ms.unwrap_or(0)));
        }

        let (code, severity, cost) = if is_full {
            (
                ProblemCode::SpaceFull,
                Severity::Critical,
                "No new chunk can be stored in directories with these labels. ",
            )
        } else {
            (ProblemCode::SpaceLow, Severity::Warning, "")
        };
        let remedy = "Start or add servers within the labels, delete files there, or change the label with `cairn admin policy`.";
        problem_of(code, severity, items, format!("{cost}{remedy}"))
    }

    /// Chunks that are lost, that cannot be read, or that have a single live replica.
    fn chunk_problems(&self, view: &LeaderView) -> Vec<Finding> {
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

    /// The path of a chunk's file, or the chunk if the file has no name.
    fn name_of_file(&self, handle: ChunkHandle) -> String {
        let path = self.chunks.get(&handle.chunk()).and_then(|chunk| self.tree.path_of(chunk.file));
        path.map_or(handle.to_string(), |path| printable(&path))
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

    /// Chunks that should have got other replicas long ago, although a live one could be copied.
    fn stalled_repair(&self, view: &LeaderView) -> Option<Finding> {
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

    fn corruption_problem(&self, view: &LeaderView) -> Option<Finding> {
        let most = view.corrupt_counts.values().map(|(copies, _)| *copies).max()?;
        let (severity, remedy) = if most >= CORRUPT_COPIES_MAX {
            let bad = view.corrupt_counts.iter().filter(|(_, (copies, _))| *copies >= CORRUPT_COPIES_MAX);
            let store = sole_id_or(bad.map(|(id, _)| *id), "STORE");
            let remedy = format!(
                "A disk has damaged several chunks within a day. Cairn replaces the copies. Replace the disk: `cairn admin drain {store}` moves its data away first."
            );
            (Severity::Critical, remedy)
        } else {
            (
                Severity::Warning,
                "Nothing, unless CORRUPTION_STAYS is reported, too: Cairn replaces the damaged copies. Replace the disk if there are more.".into(),
            )
        };
        let mut stores: Vec<_> = view.corrupt_counts.iter().collect();
        common::cold::sort_by_key(&mut stores, |(_, (copies, _))| Reverse(*copies));
        let items = self.with_store_names(stores.into_iter().map(|(id, (_, ms))| (*id, *ms)));
        problem_of(ProblemCode::Corruption, severity, items, remedy)
    }

    /// Corrupt copies that are not replaced, because no other replica is live, or no store could take a new
    /// one.
    fn lasting_corruption(&self, view: &LeaderView) -> Option<Finding> {
        let members =
            |handle| self.chunks.get(&handle).map_or(&[][..], |chunk| self.chunks.holders(chunk).replicas());
        // Only a few chunks are moved at a time. While any corrupt copy is being replaced, the rest are just
        // queued.
        let moves = &self.repairs.tables().moves;
        let is_replacing = view.still_corrupt.keys().any(|(store, handle)| moves.get(handle) == Some(store));
        let is_sound = |copy: (StoreId, ChunkHandle)| {
            self.stores.is_up(copy.0) && !view.still_corrupt.contains_key(&copy)
        };
        let can_be_copied = |handle| members(handle).iter().any(|m| is_sound((*m, handle)));
        let stays = |(store, handle): &(StoreId, ChunkHandle)| {
            members(*handle).contains(store) && !(is_replacing && can_be_copied(*handle))
                || handle.is_strip() && self.state.storage().uses_copy(*store, *handle)
        };

        let lasting =
            view.still_corrupt.iter().filter(|(copy, ms)| **ms >= PERSISTENT_AFTER_MS && stays(copy));
        let (copies, ages): (Vec<_>, Vec<u64>) = lasting.map(|(copy, ms)| (*copy, *ms)).unzip();

        let name = |(store, handle): &(StoreId, ChunkHandle)| {
            format!("{} on {}", self.name_of_file(*handle), name_of_store(self.stores, *store))
        };
        let items: Vec<String> = copies.iter().take(PROBLEM_ITEMS_MAX).map(name).collect();
        let remedy = "Cairn cannot replace these damaged copies. Start the servers that are down, or add one. Files with a single replica are damaged for good: restore them from a backup, and empty the trash with `cairn admin empty-trash`.";
        let ms = ages.into_iter().max()?;
        Some(problem(
            ProblemCode::CorruptionStays,
            Severity::Critical,
            copies.len() as u64,
            ms,
            items,
            remedy,
        ))
    }

    /// Replicas that match their checksums, but not each other. Only an audit can tell which of them is
    /// wrong.
    fn different_replicas(&self, view: &LeaderView) -> Option<Finding> {
        let chunks = &view.different_replicas;
        let count = chunks.len() as u64;
        let ms = *chunks.values().max()?;
        let files: BTreeSet<String> =
            chunks.keys().take(PROBLEM_ITEMS_MAX).map(|handle| self.name_of_file(*handle)).collect();
        let remedy = "Replicas of these files have different data, so they are not coded, and a read may return either. Run `cairn admin audit PATH` for each; with `--repair` it replaces a replica that the majority disagrees with.";
        Some(problem(
            ProblemCode::ReplicasDiffer,
            Severity::Critical,
            count,
            ms,
            Vec::from_iter(files),
            remedy,
        ))
    }

    /// Stores that are down or slow, except those that an administrator expects to be: in maintenance,
    /// declared lost, or fully drained.
    fn store_problems(&self, view: &LeaderView) -> impl Iterator<Item = Finding> {
        let holds_chunks =
            |id: StoreId| self.chunks.sets().any(|(holders, _)| holders.stores().contains(&id));
        let is_expected = |id: StoreId| {
            self.stores.is_declared_lost(id)
                || self.stores.is_in_maintenance(id, view.now_ns)
                || self.stores.is_drained(id) && !holds_chunks(id)
        };

        let missed =
            view.down_ms.iter().filter(|(id, _)| !is_expected(**id) && !view.refusing_ms.contains_key(id));
        let has_failed_disk = self.has_failed_disk(view);
        let (explained, missed): (Vec<_>, Vec<_>) =
            missed.map(|(id, ms)| (*id, *ms)).partition(|(id, _)| is_explained(*id, view));
        let (failed, down): (Vec<_>, Vec<_>) = missed.into_iter().partition(|(id, _)| has_failed_disk(*id));
        let is_revoked =
            |id: StoreId| self.stores.get(&id).is_some_and(|store| self.is_revoked(store.server));
        let (revoked, down): (Vec<_>, Vec<_>) = down.into_iter().partition(|(id, _)| is_revoked(*id));

        let slow = view
            .suspected_ms
            .iter()
            .filter(|(id, _)| view.is_slow_for_long(**id) && !view.down_ms.contains_key(*id));
        // Each outage of a server makes its stores suspected, which says nothing about their disks.
        let flapping = FlappingServers::find(self.state, view);
        let slow = slow.filter(|(id, _)| !flapping.has_store(**id, self.state));
        let slow: Vec<_> = slow.map(|(id, ms)| (*id, *ms)).collect();

        let only_store = |stores: &[(StoreId, u64)]| sole_id_or(stores.iter().map(|(id, _)| *id), "STORE");
        let replace = format!(
            "The chunkserver's log names the cause, which can also be a missing mount or a lack of file descriptors. Check the disk with `dmesg` and `smartctl`, and replace it if it is broken. Its chunks get new replicas on other disks: after `cairn admin repair --wait`, `cairn admin forget {}` removes the store.",
            only_store(&failed)
        );
        let hosts =
            down.iter().filter_map(|(id, _)| Some(self.stores.get(id)?.register.addr.ip().to_string()));
        let start = format!(
            "{} Its log says why it ended. If its process is running, check whether it hangs or is cut off. If it will not return, `cairn admin repair --wait` waits for new replicas, and `cairn admin forget {}` then removes the store.",
            how_to_start("chunkserver", &hosts.collect(), self.stores, view),
            only_store(&down)
        );
        let forget = format!(
            "The certificate of this chunkserver was revoked, so it cannot start. `cairn admin repair --wait` waits for new replicas, and `cairn admin forget {}` then removes the store. To use the server again, let it join with a token from `cairn admin token`.",
            only_store(&revoked)
        );
        let check = format!(
            "Check the disk and the network of the server. If it stays slow, `cairn admin drain {}` moves its data away.",
            self.server_argument(slow.iter().map(|(id, _)| *id))
        );

        let problems = [
            problem_of(
                ProblemCode::DiskFailed,
                Severity::Warning,
                self.with_store_names(failed.into_iter()),
                replace,
            ),
            problem_of(
                ProblemCode::StoreDown,
                Severity::Warning,
                self.with_store_names(down.into_iter()),
                start,
            ),
            problem_of(
                ProblemCode::StoreDown,
                Severity::Warning,
                self.with_store_names(revoked.into_iter()),
                forget,
            ),
            problem_of(
                ProblemCode::DiskSlow,
                Severity::Warning,
                self.with_store_names(slow.into_iter()),
                check,
            ),
            flapping.problem(self.state, view),
        ];
        self.explained_outages(explained, view).into_iter().chain(problems.into_iter().flatten())
    }

    fn late_scrubs(&self, view: &LeaderView) -> Option<Finding> {
        let limit = |period_ms: u64| (period_ms / 2).saturating_add(period_ms).max(SCRUB_LATE_MIN_MS);
        let late = view.scrubs.iter().filter(|(_, (ms, period_ms))| *ms >= limit(*period_ms));
        let items = self.with_store_names(late.map(|(id, (ms, _))| (*id, *ms)));
        let remedy = "These stores have not checked all their data in time. Look whether the disk is overloaded, or the chunkserver was down for long.";
        problem_of(ProblemCode::ScrubLate, Severity::Warning, items, remedy)
    }

    /// The stores in service, by chunkserver version. `down` says how long stores have been down. Restarting
    /// stores count, too, so that a restart does not hide an unfinished upgrade.
    fn stores_by_version(&self, down: &BTreeMap<StoreId, u64>) -> BTreeMap<&str, Vec<StoreId>> {
        let is_used = |id: &StoreId| down.get(id).is_none_or(|ms| *ms < RESTART_GRACE_MS);
        let mut versions: BTreeMap<&str, Vec<StoreId>> = BTreeMap::new();
        for (id, details) in self.stores.tables().details.iter().filter(|(id, _)| is_used(id)) {
            versions.entry(&details.version).or_default().push(*id);
        }
        versions
    }

    /// Whether the stores in service have different builds. `down` says for how many milliseconds each
    /// store that is not live has been down.
    pub fn has_mixed_versions(&self, down: &BTreeMap<StoreId, u64>) -> bool {
        self.stores_by_version(down).len() > 1
    }

    fn mixed_versions(&self, view: &LeaderView) -> Option<Finding> {
        let ms = view.mixed_versions_ms.filter(|ms| *ms >= MIXED_VERSIONS_MS)?;
        let versions = self.stores_by_version(&view.down_ms);
        let (most, _) = versions.iter().max_by_key(|(_, stores)| stores.len())?;
        let others = versions.iter().filter(|(version, _)| *version != most);
        let item = |version: &str, id: StoreId| {
            (Item::from(format!("{}: {version}", name_of_store(self.stores, id))), ms)
        };
        let items = others.flat_map(|(version, ids)| ids.iter().map(move |id| item(version, *id))).collect();
        let remedy = format!("Most chunkservers have version {most}. Install one version on all servers.");
        problem_of(ProblemCode::VersionsMixed, Severity::Warning, items, remedy)
    }
}

fn capitalized(text: &str) -> String {
    let (first, rest) = text.split_at(text.len().min(1));
    first.to_ascii_uppercase() + rest
}

fn master_item(id: u64, master: &MasterView, detail: &str) -> Item {
    let text = format!("{}{}{detail}", FrozenText::MasterAt(id), master.addr);
    Item::of(Subject::Server(Principal::Master(id)), text)
}

/// Masters that do not answer, or have another state. Without a majority there is no leader, and so no
/// report.
fn master_problems(stores: &Stores, view: &LeaderView) -> impl Iterator<Item = Finding> {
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

fn is_low_space(space: &Space) -> bool {
    space.free == 0 || u128::from(space.free) * 100 < u128::from(space.total) * SPACE_LOW_PERCENT
}

fn few_servers_problem(few: ServerShortage, view: &LeaderView) -> Option<Finding> {
    let ms = view.low_space_ms.unwrap_or(0);
    let ServerShortage { needed, usable, label } = few;
    let (racks, or_change) = if label.is_empty() {
        (String::new(), "")
    } else {
        (
            format!(" within the label {label}"),
            ", or change the label with `cairn admin policy / --label PREFIX`",
        )
    };
    let servers = if needed == 1 { "server" } else { "servers" };
    let found = format!("{usable} of {needed} {servers}{racks}");
    let has_running = view.down_ms.keys().any(|id| is_explained(*id, view));
    let bring_back = if has_running { "Bring the stores back into service," } else { "Start" };
    let remedy = format!(
        "No new chunk can be placed: that takes {needed} {servers}{racks}, up and not drained. {bring_back} or add servers{or_change}."
    );
    Some(problem(ProblemCode::ServersFew, Severity::Critical, 1, ms, vec![found], remedy))
}

fn space_problem(space: &Space, is_full: bool, view: &LeaderView) -> Option<Finding> {
    if !is_low_space(space) {
        return None;
    }
    let (code, severity) = if is_full {
        (ProblemCode::SpaceFull, Severity::Critical)
    } else {
        (ProblemCode::SpaceLow, Severity::Warning)
    };
    let free = format!("{} of {} MiB free", space.free >> 20, space.total >> 20);
    let cost = match (is_full, space.free, space.total) {
        (true, _, 0) => "The stores are too small for any chunk. ",
        (true, ..) => "No new chunk can be stored. ",
        (false, 0, _) => "New chunks get fewer replicas than they want. ",
        _ => "",
    };
    let remedy = format!(
        "{cost}Add a server or a disk, delete files or snapshots, or empty the trash: `cairn admin empty-trash`."
    );
    Some(problem(code, severity, 1, view.low_space_ms.unwrap_or(0), vec![free], remedy))
}
