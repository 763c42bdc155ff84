//! The checks that run all along: of waits, of health, and of the use of memory, descriptors and space.

use super::causes::Effect;
use super::faults::STORE_SIGNS;
use super::locked;
use super::run::{Ongoing, Phase, Run, View};
use super::site::Host;
use super::site::services::Unit;
use super::summary::Gauge;
use super::users::{Users, needs_of};
use crate::drill::outcome::format_seconds;
use crate::health::Health;
use crate::timeline;
use anyhow::anyhow;
use client::{Absence, Client};
use common::limits::REPLICATION_DEFAULT;
use common::problem::ProblemCode::{self, *};
use common::wire::StoreInfo;
use ops::process::ProcessStatus;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

const HEALTH_INTERVAL: Duration = Duration::from_millis(500);
const WAIT_INTERVAL: Duration = Duration::from_millis(250);
const GAUGE_INTERVAL: Duration = Duration::from_secs(1);
/// If the drill itself gets no processor for this long, neither have the servers.
const STALL_MIN: Duration = Duration::from_secs(2);
/// A small store takes no new chunks with less than 128 MiB free. The drill's figures are a moment old, and lack
/// what is reserved, so it counts a store as full somewhat earlier.
const FULL_FREE_BYTES: u64 = 176 << 20;
const FULL_PERCENT: u64 = 92;

/// The problems that say that a server or disk does not work.
const FAILURES: [ProblemCode; 7] =
    [MasterDown, MasterBehind, StoreDown, DiskFailed, StoreNoDescriptors, OneReplica, DataUnavailable];
/// The problems that no fault of a soak explains.
const NEVER: [ProblemCode; 6] =
    [DataLost, ReplicasDiffer, MastersDiffer, MastersOutdated, ServersMerged, CorruptionStays];

/// The space of each host's stores that are up, until they are full.
fn room_by_host(stores: &[StoreInfo]) -> BTreeMap<IpAddr, u64> {
    let mut room = BTreeMap::new();
    for info in stores.iter().filter(|info| info.up) {
        let limit = (info.capacity * FULL_PERCENT / 100).min(info.capacity.saturating_sub(FULL_FREE_BYTES));
        *room.entry(info.addr.ip()).or_default() += limit.saturating_sub(info.used);
    }
    room
}

/// About how many bytes can still be stored. Two replicas are enough for that while a host is full.
pub(super) fn room_for_files(stores: &[StoreInfo]) -> u64 {
    room_by_host(stores).values().sum::<u64>() / 3
}

/// Leaves out the missing replicas if the manual allows all of them: deleted files may give one up while too few
/// hosts have space.
pub(super) fn excuse_trash(run: &Run<'_>, client: &Client, stores: &[StoreInfo], health: Health) -> Health {
    let count_again = || {
        let thinned = run.wait(client.admin().what_if(Absence::default())).ok()?.thinned_trash;
        let later = run.wait(async { anyhow::Ok(Health::of(client).await) }).ok()?;
        later.is_from_leader().then(|| Recount { thinned, lacking: later.lacking() })
    };
    if lacks_only_trash(stores, health.lacking(), count_again) { health.without_lacking() } else { health }
}

/// The chunks of deleted files that have given up a replica, and a moment later all chunks that lack one.
struct Recount {
    thinned: u64,
    lacking: u64,
}

/// The trash must account for what lacks both before and after it is counted. Otherwise a trash that grows or
/// shrinks meanwhile could hide a chunk in use.
fn lacks_only_trash(
    stores: &[StoreInfo],
    lacking: u64,
    count_again: impl FnOnce() -> Option<Recount>,
) -> bool {
    let room = room_by_host(stores);
    let with_space = room.values().filter(|room| **room > 0).count();
    lacking > 0
        && with_space < room.len().min(REPLICATION_DEFAULT.into())
        && count_again().is_some_and(|later| later.thinned >= lacking.max(later.lacking))
}

/// Asks the masters for their view until the run is over.
pub(super) fn watch_health(run: &Run<'_>) -> anyhow::Result<()> {
    let config = client::Config { deadline: Duration::from_secs(3), ..run.client_config()? };
    let client = run.wait(async { Client::new(config) })?;
    let mut full: BTreeMap<Option<usize>, Ongoing<'_>> = BTreeMap::new();
    let mut reported = BTreeSet::new();
    let mut last = None;
    while run.sleep_before(Phase::Over, HEALTH_INTERVAL) {
        let asked = run.now();
        let health = run.wait(async { anyhow::Ok(Health::of(&client).await) })?;
        let state = Some((Vec::from_iter(health.problems().map(|(code, _)| code)), health.lacking() > 0));
        if std::mem::replace(&mut last, state) != last {
            run.log(format_args!("health: {health}"));
        }
        let answers = async { tokio::try_join!(client.admin().stores(), client.admin().status()) };
        let answers = if health.is_from_leader() { run.wait(answers).ok() } else { None };
        let Some((stores, status)) = answers else {
            let mut view = locked(&run.view);
            *view = View { asked, health, ..view.clone() };
            continue;
        };

        track_space(run, &stores, &mut full);
        let health = excuse_trash(run, &client, &stores, health);
        let failures = health.problems().map(|(code, _)| code).filter(|code| FAILURES.contains(code));
        let mut wrong =
            BTreeSet::from_iter(failures.chain((health.lacking() > 0).then_some(ReplicasMissing)));
        if wrong.is_empty() {
            run.causes().set_whole(run.since(asked));
        } else if run.causes().is_server_harmed(run.since(asked)) {
            wrong.clear();
        }
        let suspects = stores.iter().filter(|info| info.up && info.doubted);
        let suspected = suspects.filter_map(|info| Some(run.site.host_at(info.addr.ip())?.index));
        if run.causes().may_seem_slow(&Vec::from_iter(suspected), run.since(asked)) {
            wrong.remove(&ReplicasMissing);
        }
        let is_spared = |host: &&Host| !run.causes().may_stop_stores(host.index, run.since(asked));
        for (code, items) in health.problems().filter(|(code, _)| STORE_SIGNS.contains(code)) {
            if run.site.members().filter(is_spared).any(|host| host.is_named_in(items)) {
                wrong.insert(code);
            }
        }
        wrong.extend(health.problems().map(|(code, _)| code).filter(|code| NEVER.contains(code)));
        if !wrong.is_subset(&reported) {
            run.find(anyhow!("no fault explains what health says: {health}"));
        }
        reported = wrong;

        let leader = status.masters.iter().find(|master| Some(master.0) == status.leader);
        let leader =
            leader.and_then(|master| run.site.hosts.iter().position(|host| host.master_addr() == master.1));
        *locked(&run.view) = View { asked, health, stores, leader };
    }
    Ok(())
}

/// Keeps a cause for each host that is full, and one without a host while fewer than two have space.
fn track_space<'a>(
    run: &'a Run<'a>,
    stores: &[StoreInfo],
    causes: &mut BTreeMap<Option<usize>, Ongoing<'a>>,
) {
    let room = room_by_host(stores);
    let full = room.iter().filter(|(_, room)| **room == 0).filter_map(|(addr, _)| run.site.host_at(*addr));
    let mut due = Vec::from_iter(full.map(|host| Some(host.index)));
    if !due.is_empty() && room.len() - due.len() < 2 {
        due.push(None);
    }

    causes.retain(|key, _| due.contains(key));
    for key in due {
        causes.entry(key).or_insert_with(|| {
            run.log(format_args!("full: {}", key.map_or("the cluster", |host| &run.site.hosts[host].name)));
            run.begin(
                key.map_or(Effect { lacks_space: true, ..Effect::default() }, |host| {
                    Effect::on_stores(&[host])
                }),
            )
        });
    }
}

/// Judges each operation while it waits, so that one that never ends is found, too.
pub(super) fn watch_waits(run: &Run<'_>) {
    let mut reported = BTreeSet::new();
    let mut last = run.now();
    while run.sleep_before(Phase::Over, WAIT_INTERVAL) {
        let now = run.now();
        if now - std::mem::replace(&mut last, now) > STALL_MIN {
            drop(run.begin(Effect { stops_all: true, ..Effect::default() }));
            run.count("stalls of this machine", 1);
        }

        let running = timeline::running_operations();
        let longest = running.iter().map(|(.., waited)| *waited).max().unwrap_or_default();
        locked(&run.summary).measure(now, Gauge::Wait, longest.as_secs_f64());
        // One fault makes many operations wait, so a kind is reported again only after all of these have ended.
        reported.retain(|(number, _)| running.iter().any(|(other, ..)| other == number));
        for (number, kind, waited) in running {
            let excess = run.causes().excess(needs_of(kind), now.saturating_sub(waited)..now);
            let Some((unexplained, limit)) = excess else { continue };
            if reported.iter().all(|(_, other)| *other != kind) {
                let [waited, unexplained, limit] = [waited, unexplained, limit].map(format_seconds);
                run.find(anyhow!(
                    "{kind}: an operation has waited for {waited}. No outage explains the last {unexplained}, and the \
                     limit is {limit}"
                ));
            }
            reported.insert((number, kind));
        }
    }
}

/// Measures memory, descriptors and space until the last checks begin.
pub(super) fn watch_gauges(run: &Run<'_>, users: &Users) {
    while run.sleep_before(Phase::LastChecks, GAUGE_INTERVAL) {
        run.attempt("measure", || measure(run, users));
    }
}

pub(super) fn measure(run: &Run<'_>, users: &Users) -> anyhow::Result<()> {
    let group = |unit| match unit {
        Unit::Master => "masters",
        Unit::Chunkserver => "chunkservers",
        Unit::Gateway => "gateway",
    };
    let servers = run.site.services.running().into_iter().map(|((_, unit), pid)| (group(unit), pid));
    let mounts = users.workers()?.into_iter().map(|pid| ("mounts", pid));
    let mut values: BTreeMap<Gauge, f64> = BTreeMap::new();
    for (group, pid) in servers.chain(mounts).chain([("the drill", std::process::id())]) {
        // A process can end at any time.
        let bytes = ProcessStatus::read(pid).ok().and_then(|status| status.resident_bytes().ok());
        let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).map(Iterator::count).ok();
        let Some((bytes, descriptors)) = bytes.zip(descriptors) else { continue };
        for (gauge, value) in
            [(Gauge::Memory(group), mib(bytes)), (Gauge::Descriptors(group), descriptors as f64)]
        {
            let most = values.entry(gauge).or_default();
            *most = most.max(value);
        }
    }

    let stores = locked(&run.view).stores.clone();
    let up = || stores.iter().filter(|info| info.up);
    if !stores.is_empty() {
        values.insert(Gauge::Used, mib(up().map(|info| info.used).sum()));
        values.insert(Gauge::Capacity, mib(up().map(|info| info.capacity).sum()));
    }

    let now = run.now();
    let mut summary = locked(&run.summary);
    values.into_iter().for_each(|(gauge, value)| summary.measure(now, gauge, value));
    summary.take_leak(now).map_or(Ok(()), |leak| Err(anyhow!(leak)))?;
    drop(summary);
    Ok(run.site.launcher.rotate_logs()?)
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::{ServerId, StoreId};

    /// Hosts with one store of 750 MiB each, of which so many MiB are in use.
    fn hosts(used_mib: &[u64]) -> Vec<StoreInfo> {
        let store = |(used, host): (&u64, u8)| StoreInfo {
            store: StoreId(host.into()),
            server: ServerId(host.into()),
            rack: "r1".into(),
            addr: ([127, 0, 0, host], 7100).into(),
            up: true,
            capacity: 750 << 20,
            used: used << 20,
            doubted: false,
            given_up: false,
        };
        used_mib.iter().zip(1..).map(store).collect()
    }

    #[test]
    fn only_deleted_files_may_lack_a_replica_and_only_while_too_few_hosts_have_space() {
        let counts = |thinned, lacking| move || Some(Recount { thinned, lacking });
        let full = hosts(&[627, 400, 652, 360]);
        assert!(lacks_only_trash(&full, 50, counts(50, 50)));

        assert!(!lacks_only_trash(&hosts(&[627, 400, 400, 360]), 50, counts(50, 50)), "three have space");
        assert!(!lacks_only_trash(&hosts(&[400, 360]), 50, counts(50, 50)), "no host is full");
        assert!(!lacks_only_trash(&full, 51, counts(50, 51)), "a chunk in use lacks a replica");
        assert!(!lacks_only_trash(&full, 51, counts(55, 56)), "the same, while the trash grows");
        assert!(!lacks_only_trash(&full, 51, counts(50, 46)), "the same, while the trash shrinks");
        assert!(!lacks_only_trash(&full, 50, || None), "the masters do not say which chunks these are");
    }
}
