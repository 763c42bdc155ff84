//! Decides what is overloaded, and which clients use it most. A resource that is always busy is only well used.
//! It is overloaded when those who share it wait long for their turns, and this lasts.
//!
//! | Resource | Who waits | Who measures it |
//! |---|---|---|
//! | The leader | Requests | The leader |
//! | A disk | Operations in the store's queue, or several streams while the disk is full | The store, or the clients |
//! | A link | Several streams, while their disks are not full | The clients |
//!
//! Clients keep their queues at home, so a store alone does not see a full link, and seldom a full disk. A client
//! alone cannot tell a link from a disk.

mod disks;
mod finding;
#[cfg(test)]
mod tests;

use common::wire::figures::DiskTimes;
use common::wire::figures::clients::{IoCounts, StoreWait, StreamWaits};
use common::{ChunkHandle, Principal, Span, StoreId, Time};
use disks::Disks;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Waits of this length are an overload when they have lasted for `LASTING`.
const LONG_WAIT: Span = Span::from_ms(500);
const LASTING: Span = Span::from_ms(10_000);
/// Once it is reported, an overload goes on with waits of this length, so that it does not come and go.
const STILL_LONG_WAIT: Span = Span::from_ms(250);
/// An overload is over after this time without long waits.
const CALM: Span = Span::from_ms(3000);
/// An active client sends its next report within this time.
const REPORT_TTL: Span = Span::from_ms(3000);
/// Fewer streams, in thousandths, are one program on a slow path: a file can be in three chunks at a time.
const STREAMS_MIN: u64 = 3500;
const NAMED_CLIENTS_MAX: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    Leader,
    /// The links between clients and stores. Nobody knows their speeds, and so at which end a path is full.
    Link,
    Disk(StoreId),
}

impl Resource {
    pub const KINDS: [&str; 3] = ["leader", "link", "disk"];

    /// One of `KINDS`.
    pub fn kind(self) -> &'static str {
        let [leader, link, disk] = Resource::KINDS;
        match self {
            Resource::Leader => leader,
            Resource::Link => link,
            Resource::Disk(_) => disk,
        }
    }
}

/// The processes on one host that have the same certificate, or none.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Consumer {
    pub who: Option<Principal>,
    pub host: String,
}

/// The last report of a connected client.
#[derive(Clone, Debug)]
pub struct ClientReport {
    pub client: Consumer,
    pub age: Span,
    pub counts: IoCounts,
    pub waits: StreamWaits,
}

/// What the leader has seen since the previous sample.
#[derive(Clone, Debug, Default)]
pub struct LoadSample {
    /// The longest wait of a request for the leader.
    pub leader_wait: Span,
    /// The leader's time that each client has used.
    pub leader_use: Vec<(Consumer, Span)>,
    pub reports: Vec<ClientReport>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overload {
    pub resource: Resource,
    pub wait_ms: u64,
    pub age_ms: u64,
    /// The clients that use the resource most, with their percentages of all clients' use.
    pub heaviest: Vec<(Consumer, u64)>,
    /// The stores for which streams have waited long.
    pub stores: BTreeSet<StoreId>,
}

/// What one sample says about a resource.
#[derive(Clone, Debug, Default)]
struct Pressure {
    wait: Span,
    /// When the latest long wait was measured. A report is in several samples, but proves nothing after its time.
    long_at: Time,
    /// The number of streams with long waits, in thousandths.
    streams: u64,
    stores: BTreeSet<StoreId>,
    usage: BTreeMap<Consumer, u64>,
}

/// A time of long waits.
#[derive(Clone, Debug, Default)]
struct Episode {
    began: Time,
    sampled_at: Time,
    /// The last sample with long waits. Its `usage` includes that of the earlier ones, which fades.
    last: Pressure,
}

impl Episode {
    fn is_overload(&self) -> bool {
        self.last.long_at.since(self.began) >= LASTING
    }

    fn go_on(&mut self, now: Time, mut pressure: Pressure) {
        for (client, used) in std::mem::take(&mut self.last.usage) {
            add_use(&mut pressure.usage, &client, used - used.div_ceil(8));
        }
        pressure.long_at = pressure.long_at.max(self.last.long_at);
        self.last = pressure;
        self.sampled_at = now;
    }

    fn heaviest(&self) -> Vec<(Consumer, u64)> {
        let total: u128 = self.last.usage.values().map(|used| u128::from(*used)).sum();
        let mut all = Vec::from_iter(&self.last.usage);
        common::cold::sort_by_key(&mut all, |(_, used)| Reverse(**used));
        let percent = |used: u64| ((u128::from(used) * 100 + total / 2) / total) as u64;
        all.into_iter()
            .take(NAMED_CLIENTS_MAX)
            .map(|(client, used)| (client.clone(), percent(*used)))
            .collect()
    }
}

/// No client in `usage` has 0.
fn add_use(usage: &mut BTreeMap<Consumer, u64>, client: &Consumer, amount: u64) {
    if amount > 0 {
        let used = usage.entry(client.clone()).or_default();
        *used = used.saturating_add(amount);
    }
}

/// The waits of one term. It needs a sample about once a second.
#[derive(Clone, Debug, Default)]
pub struct OverloadWatch {
    disks: Disks,
    episodes: BTreeMap<Resource, Episode>,
    /// The longest wait of the last sample, by `Resource::kind`.
    waits: BTreeMap<&'static str, Span>,
}

type Pressures = BTreeMap<Resource, Pressure>;

impl OverloadWatch {
    pub fn on_disk_times(&mut self, now: Time, store: StoreId, times: DiskTimes) {
        self.disks.on_report(now, store, times);
    }

    /// `replicas_of` returns the stores of a chunk.
    pub fn on_sample(
        &mut self,
        now: Time,
        mut sample: LoadSample,
        replicas_of: &dyn Fn(ChunkHandle) -> Vec<StoreId>,
    ) {
        self.disks.expire(now);
        self.waits.clear();
        sample.reports.retain(|report| report.age < REPORT_TTL);
        let stores_of = |wait: &StoreWait| {
            let replicas = wait.written.map(replicas_of).filter(|replicas| !replicas.is_empty());
            replicas.unwrap_or_else(|| vec![wait.store])
        };

        let mut pressures = Pressures::new();
        self.add_queues(now, &sample, &mut pressures);
        for report in &sample.reports {
            self.add_streams(now, report, &stores_of, &mut pressures);
        }
        pressures.retain(|_, pressure| pressure.streams >= STREAMS_MIN);
        for report in &sample.reports {
            add_disk_use(report, self.disks.count(), &stores_of, &mut pressures);
        }

        for (resource, pressure) in pressures {
            let new = Episode { began: pressure.long_at, ..Episode::default() };
            self.episodes.entry(resource).or_insert(new).go_on(now, pressure);
        }
        self.episodes.retain(|_, episode| now.since(episode.sampled_at) < CALM);
    }

    /// Records a wait that was measured at a time. Returns the pressure on its resource if the wait is long.
    fn add_wait<'a>(
        &mut self,
        resource: Resource,
        wait: Span,
        at: Time,
        pressures: &'a mut Pressures,
    ) -> Option<&'a mut Pressure> {
        let longest = self.waits.entry(resource.kind()).or_default();
        *longest = wait.max(*longest);
        let is_reported = self.episodes.get(&resource).is_some_and(Episode::is_overload);
        if wait < if is_reported { STILL_LONG_WAIT } else { LONG_WAIT } {
            return None;
        }
        let pressure = pressures.entry(resource).or_default();
        pressure.wait = pressure.wait.max(wait);
        pressure.long_at = pressure.long_at.max(at);
        Some(pressure)
    }

    /// Adds the waits in the queues of servers. Only many requests make these long, so they count as enough streams.
    fn add_queues(&mut self, now: Time, sample: &LoadSample, pressures: &mut Pressures) {
        if let Some(pressure) = self.add_wait(Resource::Leader, sample.leader_wait, now, pressures) {
            pressure.streams = STREAMS_MIN;
            sample.leader_use.iter().for_each(|(client, used)| add_use(&mut pressure.usage, client, used.0));
        }
        for (store, wait, at) in self.disks.queue_waits() {
            if let Some(pressure) = self.add_wait(Resource::Disk(store), wait, at, pressures) {
                pressure.streams = STREAMS_MIN;
            }
        }
    }

    fn add_streams(
        &mut self,
        now: Time,
        report: &ClientReport,
        stores_of: &dyn Fn(&StoreWait) -> Vec<StoreId>,
        pressures: &mut Pressures,
    ) {
        for wait in &report.waits.stores {
            let length = Span::from_ms(wait.typical_ms.into());
            for resource in self.causes(wait, &stores_of(wait)) {
                let Some(pressure) = self.add_wait(resource, length, now - report.age, pressures) else {
                    continue;
                };
                pressure.streams +=
                    u64::from(wait.total_ms) * 1000 / u64::from(report.waits.period_ms.max(1));
                pressure.stores.insert(wait.store);
                // A client that does not wait may have another link, so its load says nothing.
                if resource == Resource::Link {
                    add_use(&mut pressure.usage, &report.client, u64::from(wait.load_score) << USE_BITS);
                }
            }
        }
    }

    /// What streams wait for, if their requests need these stores. It is empty if that is unknown.
    fn causes(&self, wait: &StoreWait, stores: &[StoreId]) -> Vec<Resource> {
        let is_full = |store: &&StoreId| self.disks.is_full(**store) == Some(true);
        let full: Vec<Resource> = stores.iter().filter(is_full).map(|store| Resource::Disk(*store)).collect();
        // A store admits writes as fast as the slowest of all its chains, which can have any disk.
        let is_link = stores.iter().all(|store| self.disks.is_full(*store) == Some(false))
            && !(wait.written.is_some() && self.disks.has_full());
        if is_link { vec![Resource::Link] } else { full }
    }

    /// What is overloaded: first the leader, then the links, then disks.
    pub fn overloads(&self, now: Time) -> Vec<Overload> {
        let overload = |(resource, episode): (&Resource, &Episode)| Overload {
            resource: *resource,
            wait_ms: episode.last.wait.ms_up(),
            age_ms: now.since(episode.began).ms_up(),
            heaviest: episode.heaviest(),
            stores: episode.last.stores.clone(),
        };
        self.episodes.iter().filter(|(_, episode)| episode.is_overload()).map(overload).collect()
    }

    /// The longest present wait for a resource of one of `Resource::KINDS`.
    pub fn longest_wait(&self, kind: &str) -> Span {
        self.waits.get(kind).copied().unwrap_or_default()
    }
}

/// Load scores are scaled up by this many bits, so that they can be divided and can fade.
const USE_BITS: u32 = 16;

/// Adds a client's use of the disks that are under pressure. Its report has no store for small and direct reads, and
/// that of an earlier build for nothing. Such load counts as spread over all `disks`.
fn add_disk_use(
    report: &ClientReport,
    disks: u64,
    stores_of: &dyn Fn(&StoreWait) -> Vec<StoreId>,
    pressures: &mut Pressures,
) {
    let mut rest = report.counts.load_score();
    for wait in &report.waits.stores {
        rest = rest.saturating_sub(wait.load_score.into());
        for store in stores_of(wait) {
            if let Some(pressure) = pressures.get_mut(&Resource::Disk(store)) {
                add_use(&mut pressure.usage, &report.client, u64::from(wait.load_score) << USE_BITS);
            }
        }
    }
    for (_, pressure) in pressures.range_mut(Resource::Disk(StoreId(0))..) {
        add_use(&mut pressure.usage, &report.client, rest.saturating_mul(1 << USE_BITS) / disks.max(1));
    }
}
