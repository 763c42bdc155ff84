//! The HTTP server of a master. Its thread reads counters and a copy-on-write clone of the state, so it and
//! the main thread, which renews leases, never wait for each other.

use crate::server::Master;
use common::limits::{DISK_HUNG_MS, ELECTION_MS_MAX};
use common::metrics::*;
use common::wire::Caller;
use common::wire::client_master::ReplicaCount;
use common::wire::client_master::snapshots::MirrorRole;
use common::wire::erasure::WaitingChunks;
use common::wire::health::{HealthReport, Severity};
use common_net::Introduction;
use common_net::http::{self, Routes};
use master_core::overload::Resource;
use master_core::{Metadata, QuotaUse, StoreState, WATCHED_QUOTAS_MAX, erasure_report};
use master_dashboard::{Dashboard, Host, one_at_a_time};
use openraft::async_runtime::watch::WatchReceiver;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

/// A master that lacks more committed entries than this is not ready.
const UNAPPLIED_ENTRIES_MAX: u64 = 10_000;
/// After this long without a message from the leader (several heartbeats), a follower counts as leaderless.
const LEADER_SILENT_MAX: Duration = Duration::from_millis(2 * ELECTION_MS_MAX);

/// The routes of the master's HTTP server. `master` is empty until the master has read its state.
pub fn routes(master: Arc<OnceLock<Arc<Master>>>, dashboard: Dashboard) -> Routes {
    Arc::new(move |request| {
        let master = master.get().map(|master| &**master);
        let is_ready = || master.map_or_else(|| Err("the master reads its state".into()), check_ready);
        let answer = http::answer(request, is_ready, |page| {
            if let Some(master) = master {
                one_at_a_time(|| export_metrics(master, page));
            }
        });
        let answer = answer.or_else(|| dashboard.answer(request, master.map(|master| master as &dyn Host)));
        answer.unwrap_or_else(http::not_found)
    })
}

impl Host for Master {
    fn id(&self) -> u64 {
        self.id
    }

    fn listen(&self) -> &str {
        &self.listen
    }

    fn master_addrs(&self) -> Vec<String> {
        Master::master_addrs(self)
    }

    fn wall_ns(&self) -> i64 {
        self.leader.wall_ns()
    }

    fn as_client(&self) -> Introduction {
        self.introduction(Caller::Client)
    }

    fn accepts_callers_without_certificate(&self) -> bool {
        self.credentials.accept_plain()
    }
}

/// Whether the master has a leader, applies its log, and its disk completes writes.
fn check_ready(master: &Master) -> Result<(), String> {
    if master.log.disk_watchdog().stalled_for() >= Duration::from_millis(DISK_HUNG_MS) {
        return Err("the disk of the Raft log completes no writes".into());
    }

    // A follower still names the last leader when that is gone.
    let silent_max = LEADER_SILENT_MAX * master.time_scale as u32;
    let follows =
        || master.leader.current_leader().is_some() && master.contacts.leader_silence() < silent_max;
    let has_leader = match master.leader.leading_term() {
        Some(_) => master.leader.leads_majority(),
        None => follows(),
    };
    if !has_leader {
        return Err("no master leads a majority".into());
    }

    let metrics = master.leader.raft.metrics().borrow_watched().clone();
    let committed = metrics.cluster_committed.map_or(0, |id| id.index);
    let applied = metrics.last_applied.map_or(0, |id| id.index);
    match committed.saturating_sub(applied) {
        behind if behind > UNAPPLIED_ENTRIES_MAX => {
            Err(format!("{behind} entries of the Raft log are not applied yet"))
        }
        _ => Ok(()),
    }
}

fn export_metrics(master: &Master, page: &mut Page) {
    let metrics = master.leader.raft.metrics().borrow_watched().clone();
    let leads = master.leader.leads_majority();
    page.add(&MASTER_LEADER, &[], u8::from(leads));
    page.add(&MASTER_TERM, &[], metrics.current_term);

    let indices = [
        ("last", metrics.last_log_index),
        ("applied", metrics.last_applied.map(|id| id.index)),
        ("snapshot", metrics.snapshot.map(|id| id.index)),
    ];
    for (at, index) in indices {
        page.add(&MASTER_INDEX, &[at], index.unwrap_or(0));
    }
    page.add(&MASTER_LOG, &[], master.log.bytes_after(0));

    if let Some(members) = master.leader.members() {
        for (id, member) in members.all.iter().filter(|(id, _)| **id != members.leader) {
            page.add(&MASTER_LAG, &[&id.to_string()], member.lag_entries);
        }
    }

    let written = master.images.written_at().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    page.add(&MASTER_SNAPSHOT, &[], written.map_or(0, |at| at.as_secs()));
    page.add(&MASTER_SNAPSHOTS_DAMAGED, &[], master.images.damaged_count());
    page.add(&PLAIN_CONNECTIONS, &[], master.callers.plain_count());

    let disk = master.log.disk_watchdog();
    page.add_histogram(&MASTER_COMMIT, &[], &master.leader.commit_times.get());
    page.add_histogram(&MASTER_WAIT, &[], &master.leader.observations.longest_waits());
    page.add_histogram(&MASTER_DISK, &[], &disk.write_times.get());
    page.add_histogram(&MASTER_BATCH, &[], &disk.entries_per_write.get());

    for (caller, op, n) in master.counters.request_counts() {
        page.add(&MASTER_REQUESTS, &[caller, op], n);
    }
    for (code, n) in master.counters.refusal_counts() {
        page.add(&MASTER_REFUSALS, &[code.name()], n);
    }

    if leads {
        let state = master.leader.state().clone();
        export_cluster(page, &state, master.leader.log_time_ns());
        export_quotas(page, &QuotaUse::of_all(&state, master.leader.log_time_ns()));
        export_mirrors(page, &state, master.leader.wall_ns());
        if let Some(age_ms) = state.history().backups().age_ms(master.leader.wall_ns()) {
            page.add(&CLUSTER_BACKUP_AGE, &[], age_ms as f64 / 1e3);
        }
        let waiting = master.leader.awaiting_conversion.lock().clone();
        export_erasure(page, &state, &waiting.unwrap_or_default());
        page.add(&OLD_CERTIFICATES, &[], master.outdated_members(&state, master.rotation_target()).len());
        let (repairs, _) = &*master.leader.repairs.lock();
        let oldest_ms = repairs.iter().map(|repair| repair.item.ms).max().unwrap_or(0);
        page.add(&CLUSTER_REPAIR_AGE, &[], oldest_ms as f64 / 1e3);
        export_waits(page, master);
        if let Some(report) = &*master.last_health.lock() {
            export_problems(page, report);
        }
    }
}

fn export_waits(page: &mut Page, master: &Master) {
    let watch = master.leader.observations.overload();
    let overloads = watch.overloads(master.leader.now());
    for kind in Resource::KINDS {
        page.add(&CLUSTER_WAIT, &[kind], watch.longest_wait(kind).ms_up() as f64 / 1e3);
        let is_overloaded = overloads.iter().any(|overload| overload.resource.kind() == kind);
        page.add(&CLUSTER_OVERLOADED, &[kind], u8::from(is_overloaded));
    }
}

fn export_problems(page: &mut Page, report: &HealthReport) {
    // This sample distinguishes a report without problems from a missing report.
    page.add(&HEALTH_PROBLEMS, &["", ""], 0);
    let mut counts: BTreeMap<(&str, Severity), u64> = BTreeMap::new();
    for problem in &report.problems {
        *counts.entry((problem.code.as_str(), problem.severity)).or_default() += problem.count.max(1);
    }
    for ((code, severity), count) in counts {
        page.add(&HEALTH_PROBLEMS, &[code, severity.text()], count);
    }
}

/// `now_ns` is the log's time.
fn export_cluster(page: &mut Page, state: &Metadata, now_ns: u64) {
    let (files, ..) = state.inode_and_chunk_counts();
    page.add(&CLUSTER_FILES, &[], files);
    page.add(&CLUSTER_CLIENTS, &[], state.journal().client_count());
    page.add(&CLUSTER_TRASH, &[], state.namespace().trash_count());
    let has_lease = |id| state.storage().store(id).is_some_and(|store| store.session().is_some());
    for ReplicaCount { want, live, chunks } in state.storage().replica_counts(has_lease) {
        page.add(&CLUSTER_CHUNKS, &[&want.to_string(), &live.to_string()], chunks);
    }
    for (name, stores) in stores_by_state(state, now_ns) {
        page.add(&CLUSTER_STORES, &[name], stores);
    }
    let up = || state.storage().all_stores().filter(|(_, store)| store.session().is_some());
    page.add(&CLUSTER_CAPACITY, &[], up().map(|(_, store)| store.register.capacity).sum::<u64>());
    page.add(&CLUSTER_USED, &[], up().map(|(_, store)| store.register.used).sum::<u64>());
    if let Ok(space) = state.contents().space_at(b"/") {
        page.add(&CLUSTER_FREE, &[], space.free);
    }
    page.add(&CLUSTER_REPAIRS, &[], state.storage().repairs().count());
}

/// Metrics need no credential, so they name a directory only by its id.
fn export_quotas(page: &mut Page, quotas: &[QuotaUse]) {
    let full = quotas.iter().filter(|quota| quota.is_full()).count();
    let low = quotas.iter().filter(|quota| quota.is_low() && !quota.is_full()).count();
    for (name, count) in [("full", full), ("low", low), ("ok", quotas.len() - full - low)] {
        page.add(&CLUSTER_QUOTAS, &[name], count);
    }

    for quota in quotas.iter().take(WATCHED_QUOTAS_MAX) {
        let id = quota.directory.to_string();
        page.add(&QUOTA_USED_BYTES, &[&id], quota.bytes);
        page.add(&QUOTA_USED_ENTRIES, &[&id], quota.entries);
        page.add(&QUOTA_REFUSALS, &[&id], quota.refusals);
        if let Some(bytes) = quota.limits.bytes {
            page.add(&QUOTA_LIMIT_BYTES, &[&id], bytes);
        }
        if let Some(entries) = quota.limits.entries {
            page.add(&QUOTA_LIMIT_ENTRIES, &[&id], entries);
        }
    }
}

fn export_mirrors(page: &mut Page, state: &Metadata, wall_ns: i64) {
    for role in [MirrorRole::Source, MirrorRole::Copy] {
        let mirrors =
            state.trees().mirrors_without_paths(wall_ns).filter(|status| status.mirror.role == role);
        let age_ms = mirrors.map(|status| status.age_ms).max().unwrap_or(0);
        page.add(&CLUSTER_MIRROR_AGE, &[role.name()], age_ms as f64 / 1e3);
    }
}

fn export_erasure(page: &mut Page, state: &Metadata, waiting: &[WaitingChunks]) {
    let Ok(report) = erasure_report(state.contents(), b"/") else { return };
    page.add(&CLUSTER_CODED_CHUNKS, &[], report.coded.chunks);
    page.add(&CLUSTER_CODED, &[], report.coded.bytes);
    page.add(&CLUSTER_CODED_STORED, &[], report.coded.stored_bytes);
    page.add(&CLUSTER_CODED_SAVED, &[], report.coded.saved_bytes());
    page.add(&CLUSTER_CODING_JOBS, &[], report.jobs);
    // The sample with the empty reason keeps the metric present when no chunk waits. Reasons can repeat.
    let mut bytes = BTreeMap::from([("", 0)]);
    for item in waiting {
        *bytes.entry(&item.why).or_default() += item.bytes;
    }
    for (why, bytes) in bytes {
        page.add(&CLUSTER_CODING_WAITING, &[why], bytes);
    }
}

/// The number of stores in each state. Each store counts once, in the first state that fits.
fn stores_by_state(state: &Metadata, now_ns: u64) -> [(&'static str, u64); 6] {
    let mut counts = ["lost", "down", "maintenance", "draining", "suspected", "up"].map(|name| (name, 0));
    for (id, store) in state.storage().all_stores() {
        let is_in = [
            state.storage().is_declared_lost(id),
            store.state == StoreState::Down,
            state.storage().stores().is_in_maintenance(id, now_ns),
            state.storage().stores().is_drained(id),
            store.suspected,
            true,
        ];
        let first = is_in.iter().position(|is_in| *is_in).unwrap_or(0);
        counts[first].1 += 1;
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::wire::health::Problem;

    #[test]
    fn problems_are_counted_by_code_and_severity() {
        let problem = |code: &str, severity, count| Problem {
            code: code.into(),
            severity,
            items: vec![],
            count,
            ms: 0,
            remedy: String::new(),
        };
        let problems = vec![
            problem("CORRUPTION", Severity::Critical, 3),
            problem("CORRUPTION", Severity::Critical, 0),
            problem("STORE_DOWN", Severity::Warning, 1),
        ];
        let mut page = Page::default();
        export_problems(&mut page, &HealthReport { problems, ..HealthReport::default() });
        let text = page.text();
        for line in [
            "cairn_health_problems{code=\"\",severity=\"\"} 0",
            "cairn_health_problems{code=\"CORRUPTION\",severity=\"critical\"} 4",
            "cairn_health_problems{code=\"STORE_DOWN\",severity=\"warning\"} 1",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
    }

    #[test]
    fn an_empty_cluster_has_all_numbers() {
        let mut page = Page::default();
        let state = Metadata::new();
        export_cluster(&mut page, &state, 0);
        let text = page.text();
        assert!(text.contains("cairn_cluster_stores{state=\"up\"} 0\n"), "{text}");
        assert!(text.contains("cairn_cluster_usable_free_bytes 0\n"), "{text}");
    }
}
