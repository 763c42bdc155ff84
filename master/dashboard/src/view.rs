//! The content of the dashboard, and the conclusions that it draws. Nothing here reads a clock or asks a
//! server.

use super::episodes::{Episode, Outcome};
use common::load::Load;
use common::problem::{ProblemCode, Subject};
use common::wire::StoreInfo;
use common::wire::chunk_master::StoreDetails;
use common::wire::client_master::backups::BackupStatus;
use common::wire::client_master::snapshots::MirrorStatus;
use common::wire::client_master::{QuotaItem, RepairItem, SnapshotInfo};
use common::wire::erasure::ErasureReport;
use common::wire::figures::clients::ClientLoad;
use common::wire::figures::trends::MinuteTrend;
use common::wire::figures::{FIGURES_MS, MINUTES_PER_DAY, MinuteLoad, StoreHistory};
use common::wire::health::events::TRASH_RECLAIMED_EVENT;
use common::wire::health::outlook::{Impact, PartKind};
use common::wire::health::{HealthReport, Incident, Problem, Severity};
use common::wire::space::{Accounts, SizedEntry};
use common::{ChunkHandle, ErasureCode, Principal, ServerId, StoreId};
use common_pages::text::{counted, with_commas};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Minutes of load history needed to estimate how long the free space lasts.
const FORECAST_MINUTES_MIN: usize = 60;

#[derive(Clone, Debug)]
pub struct View {
    /// The master that has made the page.
    pub master: u64,
    pub cluster: String,
    /// The leading master's report, or the reason why there is none.
    pub report: Result<ClusterReport, NoReport>,
}

/// Why nothing is known of the cluster.
#[derive(Clone, Debug)]
pub struct NoReport {
    pub why: String,
    /// The problem with its remedy, if the masters have no leader.
    pub problem: Option<Problem>,
}

/// An administrator's work on a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdminState {
    /// The server is in maintenance, so it may be down.
    Maintenance,
    /// The server's chunks are moved to other servers.
    Drain,
}

/// What an `AdminState` is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AdminSubject {
    Server(ServerId),
    Store(StoreId),
}

/// The leading master's report on the cluster.
#[derive(Clone, Debug, Default)]
pub struct ClusterReport {
    /// The time of the report, in nanoseconds since 1970.
    pub now_ns: i64,
    /// A sentence for each part that the leader has failed to send.
    pub gaps: Vec<String>,
    /// The leader's id, if known.
    pub leader: Option<u64>,
    /// All masters: id, address, and whether it votes.
    pub masters: Vec<(u64, String, bool)>,
    /// The problems, and the number of chunks by wanted and live replicas.
    pub health: HealthReport,
    /// The failures that cause some of the problems.
    pub incidents: Vec<Incident>,
    /// What the loss of each disk, host and rack would mean.
    pub impacts: Arc<Vec<Impact>>,
    /// The stores that are not declared lost.
    pub stores: Vec<StoreInfo>,
    pub details: BTreeMap<StoreId, StoreDetails>,
    pub labels: BTreeMap<StoreId, String>,
    /// The most serious ongoing problem of each store that has one.
    pub store_problems: BTreeMap<StoreId, (Severity, ProblemCode)>,
    /// Servers and stores that are draining, and servers in maintenance.
    pub admin_states: BTreeMap<AdminSubject, AdminState>,
    /// The last two reports of the stores.
    pub store_histories: Vec<StoreHistory>,
    /// The load of the last day, each minute with its age.
    pub load_by_minute: Vec<(u32, MinuteLoad)>,
    /// Space, repairs and clients of the last day, each minute with its age.
    pub trends: Vec<(u32, MinuteTrend)>,
    /// Used space by category: files, trash, snapshots and so on.
    pub accounts: Option<Accounts>,
    /// The parts that not every visitor may see.
    pub restricted: Option<RestrictedParts>,
    /// Under-replicated chunks: the first ones, and their number.
    pub repairs: (Vec<RepairItem>, u64),
    /// Erasure-coded data, and the chunks that wait for conversion.
    pub erasure: ErasureReport,
    pub backups: Option<BackupStatus>,
}

/// The parts of a report that have names of files and clients.
#[derive(Clone, Debug, Default)]
pub struct RestrictedParts {
    /// The largest entries of the root directory.
    pub largest_entries: Vec<SizedEntry>,
    /// All events, the oldest first.
    pub episodes: Arc<Vec<Episode>>,
    /// The busiest first.
    pub clients: Vec<ClientLoad>,
}

impl View {
    /// The page for a visitor who may not see names.
    pub fn without_names(&self) -> View {
        let mut view = self.clone();
        if let Ok(found) = &mut view.report {
            found.restricted = None;
            found.trends.iter_mut().for_each(|(_, trend)| trend.clients.clear());
            found.details.values_mut().for_each(|details| details.dir.clear());
            for disk in Arc::make_mut(&mut found.impacts).iter_mut().filter(|it| it.kind == PartKind::Disk) {
                disk.name.truncate(disk.name.find(" (").unwrap_or(disk.name.len()));
            }
            let with_files = found.health.problems.iter_mut().filter(|problem| !problem.names_no_files());
            with_files.for_each(|problem| problem.items.clear());
        }
        view
    }
}

#[derive(Clone, Debug)]
pub struct ChunkRow {
    pub handle: ChunkHandle,
    /// Offset of the chunk in the file.
    pub start: u64,
    pub length: u64,
    /// The erasure code; `None` for a replicated chunk.
    pub code: Option<ErasureCode>,
    /// The chunk's stores: in the order of their strips if it is coded, otherwise with the primary first. A
    /// hole has none.
    pub stores: Vec<StoreId>,
}

/// The lists of the page on tenants, or for each the reason why it is unknown.
pub struct TenantsView {
    pub quotas: Result<Vec<QuotaItem>, String>,
    /// The oldest first.
    pub snapshots: Result<Vec<SnapshotInfo>, String>,
    pub mirrors: Result<Vec<MirrorStatus>, String>,
}

/// A page of a directory, or the chunks of a file.
#[derive(Clone, Debug)]
pub struct FilesView {
    pub path: Vec<u8>,
    /// The file or directory, or the reason why it is not shown.
    pub content: Result<PathContent, String>,
}

#[derive(Clone, Debug)]
pub enum PathContent {
    Directory {
        /// The largest entries; in a snapshot, the first ones.
        entries: Vec<SizedEntry>,
        /// Whether the directory has further entries.
        more: bool,
    },
    File {
        length: u64,
        /// The first chunks.
        chunks: Vec<ChunkRow>,
        /// The number of all chunks.
        count: u32,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Safety {
    /// Every chunk has its replicas.
    Safe,
    /// Some chunks lack a replica.
    Reduced,
    /// Some chunks have a single replica, or none.
    AtRisk,
}

impl Safety {
    /// The class in the style sheet.
    pub fn class(self) -> &'static str {
        match self {
            Safety::Safe => "safe",
            Safety::Reduced => "reduced",
            Safety::AtRisk => "at-risk",
        }
    }
}

/// Answers whether the data is safe, in one sentence.
pub fn safety(chunks: &[(u8, u8, u64)]) -> (Safety, String) {
    let count = |is_meant: fn(u8, u8) -> bool| -> u64 {
        chunks.iter().filter(|(wanted, live, _)| is_meant(*wanted, *live)).map(|(.., count)| count).sum()
    };
    let all = count(|_, _| true);
    let of = |some: u64, one: &str, more: &str| {
        let all = counted(all, "chunk", "chunks");
        let verb = if some == 1 { one } else { more };
        format!("{} of {all} {verb}", with_commas(some))
    };

    let unreadable = count(|_, live| live == 0);
    let single = count(|wanted, live| wanted > 1 && live == 1);
    let lacking = count(|wanted, live| live < wanted);
    match (all, unreadable, single, lacking) {
        (0, ..) => (Safety::Safe, "There is no data yet.".into()),
        (_, 1.., ..) => (Safety::AtRisk, format!("No. {} be read now.", of(unreadable, "cannot", "cannot"))),
        (_, _, 1.., _) => {
            let chunks = of(single, "has", "have");
            (Safety::AtRisk, format!("At risk. {chunks} a single live replica. Stop no server."))
        }
        (.., 1..) => {
            let short = || chunks.iter().filter(|(wanted, live, count)| live < wanted && *count > 0);
            let (live, wanted) = short().map(|(wanted, live, _)| (*live, *wanted)).min().unwrap_or_default();
            let copies = match short().count() {
                1 => format!("{live} of {wanted} copies"),
                _ => format!("fewer copies than wanted, at least {live}"),
            };
            (Safety::Reduced, format!("All data can be read. {} {copies}.", of(lacking, "has", "have")))
        }
        _ => (Safety::Safe, "Yes. Every chunk has all its live replicas.".into()),
    }
}

/// A kind of problem in words: `Store down` for `STORE_DOWN`.
pub fn title_of(code: &str) -> String {
    let words = match ProblemCode::from_name(code) {
        Some(ProblemCode::AddressLocal) => "loopback addresses",
        Some(ProblemCode::Corruption) => "disk damages data",
        Some(ProblemCode::CorruptionStays) => "damaged copies remain",
        Some(ProblemCode::MastersFew) => "no master to spare",
        Some(ProblemCode::MasterFull) => "master's disk full",
        Some(ProblemCode::NoMajority) => "outage of the masters",
        Some(ProblemCode::OneReplica) => "only one replica left",
        Some(ProblemCode::QuotaLow) => "quota nearly full",
        Some(ProblemCode::RacksFew) => "too few racks",
        Some(ProblemCode::RackFull) => "rack nearly full",
        Some(ProblemCode::ReplicasFew) => "too few servers for all replicas",
        Some(ProblemCode::ServersFew) => "too few servers up",
        Some(ProblemCode::SnapshotsMany) => "near the limit of snapshots",
        Some(ProblemCode::SpaceFull) => "no space left",
        Some(ProblemCode::SpaceLow) => "little space left",
        Some(ProblemCode::StoreNoDescriptors) => "out of file descriptors",
        Some(ProblemCode::VersionsMixed) => "mixed versions",
        None if code == TRASH_RECLAIMED_EVENT => "trash deleted early",
        _ => &code.replace('_', " ").to_lowercase(),
    };
    let mut letters = words.chars();
    letters.next().map_or(String::new(), |first| first.to_uppercase().chain(letters).collect())
}

/// The most serious ongoing problem of each store that has one.
pub fn store_problems(episodes: &[Episode]) -> BTreeMap<StoreId, (Severity, ProblemCode)> {
    let mut worst = BTreeMap::<StoreId, (Severity, ProblemCode)>::new();
    for episode in episodes.iter().filter(|episode| episode.outcome == Outcome::Ongoing) {
        if let Some(Subject::Store(store)) = episode.note.subject()
            && let Some(problem) = episode.severity().zip(episode.note.problem_code())
        {
            let known = worst.entry(store).or_insert(problem);
            *known = problem.max(*known);
        }
    }
    worst
}

impl ClusterReport {
    /// All events, the oldest first. A visitor who may not see names gets none.
    pub fn episodes(&self) -> &[Episode] {
        self.restricted.as_ref().map(|parts| parts.episodes.as_slice()).unwrap_or_default()
    }

    /// The chunkserver that an event is about.
    pub fn server_of(&self, episode: &Episode) -> Option<ServerId> {
        match episode.note.subject()? {
            Subject::Server(Principal::Server(server)) => Some(server),
            Subject::Store(id) => {
                self.stores.iter().find(|store| store.store == id).map(|store| store.server)
            }
            _ => None,
        }
    }

    /// How well a store is, with its state in words. A store that is up also shows its worst problem.
    pub fn condition_of(&self, store: &StoreInfo) -> (Safety, String) {
        let (state, needs_attention) = self.state_of(store);
        match self.store_problems.get(&store.store) {
            Some((severity, code)) if store.up && *code != ProblemCode::StoreDown => {
                let is_critical = needs_attention || *severity == Severity::Critical;
                let level = if is_critical { Safety::AtRisk } else { Safety::Reduced };
                (level, format!("{state}, {}", title_of(code.name()).to_lowercase()))
            }
            _ if needs_attention => (Safety::AtRisk, state.into()),
            _ => (Safety::Safe, state.into()),
        }
    }

    /// The state of a master in a word, and whether it needs attention.
    pub fn state_of_master(&self, id: u64, votes: bool) -> (&'static str, bool) {
        for (code, state) in [(ProblemCode::MasterDown, "down"), (ProblemCode::MasterBehind, "behind")] {
            if self.health.problems.iter().any(|problem| problem.is(code) && problem.affects_master(id)) {
                return (state, true);
            }
        }
        match (self.leader == Some(id), votes) {
            (true, _) => ("leads", false),
            (_, true) => ("follows", false),
            // Two voting masters would stop when either fails.
            (_, false) if self.masters.len() == 2 => ("waits for a third master", false),
            (_, false) => ("catches up", false),
        }
    }

    /// The number of servers with a store that is up, and of their racks.
    pub fn servers_and_racks(&self) -> (u64, u64) {
        let up = || self.stores.iter().filter(|store| store.up);
        let servers: BTreeSet<_> = up().map(|store| store.server).collect();
        let racks: BTreeSet<_> = up().map(|store| &store.rack).collect();
        (servers.len() as u64, racks.len() as u64)
    }

    /// Whether some chunks want more replicas than servers are up.
    pub fn lacks_servers(&self) -> bool {
        let (servers, _) = self.servers_and_racks();
        self.health.chunks.iter().any(|(wanted, ..)| u64::from(*wanted) > servers)
    }

    /// Chunks without all their live replicas that are not copied yet: a server that is down may return soon.
    pub fn waiting_chunks(&self) -> u64 {
        let lacking = self.health.chunks.iter().filter(|(wanted, live, _)| live < wanted);
        lacking.map(|(.., count)| count).sum::<u64>().saturating_sub(self.repairs.1)
    }

    /// The state of a store in a word, and whether it needs attention.
    pub fn state_of(&self, store: &StoreInfo) -> (&'static str, bool) {
        let subjects = [AdminSubject::Server(store.server), AdminSubject::Store(store.store)];
        match (store.up, store.doubted, subjects.iter().find_map(|subject| self.admin_states.get(subject))) {
            (false, _, Some(AdminState::Maintenance)) => ("maintenance", false),
            (false, ..) => ("down", true),
            (true, true, _) => ("suspected", true),
            (true, false, Some(AdminState::Drain)) => ("draining", false),
            (true, false, _) => ("up", false),
        }
    }

    /// The present load of each store. Stores that have not reported lately are missing.
    pub fn loads(&self) -> BTreeMap<StoreId, Load> {
        let latest = |history: &StoreHistory| {
            let (age_ms, load) = Load::latest(history)?;
            (age_ms <= 3 * FIGURES_MS).then_some((history.store, load))
        };
        self.store_histories.iter().filter_map(latest).collect()
    }

    /// Bytes that stores may use, and that they use.
    pub fn capacity_and_used(&self) -> (u64, u64) {
        let up = || self.stores.iter().filter(|store| store.up);
        (up().map(|store| store.capacity).sum(), up().map(|store| store.used).sum())
    }

    /// The rack with the least free space and its free bytes, if these are less than half the mean of all
    /// racks.
    pub fn smallest_rack(&self) -> Option<(&str, u64)> {
        let mut racks: BTreeMap<&str, u64> = BTreeMap::new();
        for store in self.stores.iter().filter(|store| store.up) {
            *racks.entry(&store.rack).or_default() += store.capacity.saturating_sub(store.used);
        }
        let mean = racks.values().sum::<u64>() / (racks.len() as u64).max(1);
        let smallest = racks.into_iter().min_by_key(|(_, free)| *free);
        smallest.filter(|(_, free)| free.saturating_mul(2) < mean)
    }

    /// For how many days the space lasts at least, if clients write as much as in the recorded minutes and delete
    /// nothing. `None` if they have written nothing, or if too little is known.
    pub fn days_until_full(&self) -> Option<f64> {
        let written = self.load_by_minute.iter().map(|(_, load)| load.written_bytes as f64).sum::<f64>();
        let in_a_day = written / self.load_by_minute.len().max(1) as f64 * f64::from(MINUTES_PER_DAY);
        let (capacity, used) = self.capacity_and_used();
        let is_known = self.load_by_minute.len() >= FORECAST_MINUTES_MIN && written > 0.0;
        is_known.then(|| capacity.saturating_sub(used) as f64 / in_a_day)
    }

    /// Bytes per second that are copied for new replicas.
    pub fn copy_rate(&self) -> f64 {
        self.loads().values().map(|load| load.copied_bytes).sum()
    }

    /// In how many seconds the missing replicas are copied, at the present rate. `None` if nothing is copied.
    pub fn repair_seconds(&self) -> Option<f64> {
        let rate = self.copy_rate();
        let replicas: u64 = self.health.chunks.iter().map(|(_, live, count)| u64::from(*live) * count).sum();
        let bytes_each = self.capacity_and_used().1 as f64 / replicas.max(1) as f64;
        (rate > 0.0 && self.repairs.1 > 0).then(|| self.repairs.1 as f64 * bytes_each / rate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::wire::figures::StoreFigures;

    #[test]
    fn the_worst_chunks_decide_whether_data_is_safe() {
        assert_eq!(safety(&[]).0, Safety::Safe);
        assert_eq!(
            safety(&[(3, 3, 7)]),
            (Safety::Safe, "Yes. Every chunk has all its live replicas.".into())
        );
        assert_eq!(safety(&[(1, 1, 7)]).0, Safety::Safe, "one replica was wanted");
        assert_eq!(safety(&[(3, 2, 1), (3, 3, 7)]).0, Safety::Reduced);
        let (level, text) = safety(&[(3, 1, 2), (3, 2, 1), (3, 3, 7)]);
        assert!(
            level == Safety::AtRisk && text.starts_with("At risk. 2 of 10 chunks have a single"),
            "{text}"
        );
        assert_eq!(safety(&[(1, 0, 1), (3, 1, 2)]).1, "No. 1 of 3 chunks cannot be read now.");
        assert_eq!(safety(&[(3, 2, 88)]).1, "All data can be read. 88 of 88 chunks have 2 of 3 copies.");
        assert!(safety(&[(3, 2, 1), (5, 4, 1)]).1.ends_with("have fewer copies than wanted, at least 2."));
    }

    fn store(up: bool) -> StoreInfo {
        StoreInfo {
            store: StoreId(1),
            server: ServerId(1),
            rack: "r1".into(),
            addr: "127.0.0.1:7100".parse().unwrap(),
            up,
            capacity: 172_800_000_000 + 10,
            used: 10,
            doubted: false,
            given_up: false,
        }
    }

    #[test]
    fn the_end_of_space_and_of_repairs_follows_from_the_present_rates() {
        let samples = vec![(0, StoreFigures::default()), (5000, StoreFigures::default())];
        let stores = vec![store(true)];
        let latest = vec![StoreHistory { store: StoreId(1), samples }];
        let minutes = (0..60)
            .map(|age| (age, MinuteLoad { written_bytes: 60_000_000, ..MinuteLoad::default() }))
            .collect();
        let mut found = ClusterReport {
            stores,
            store_histories: latest,
            load_by_minute: minutes,
            ..ClusterReport::default()
        };
        assert_eq!(found.days_until_full(), Some(2.0));
        assert_eq!(found.repair_seconds(), None, "nothing is copied");

        found.stores[0].used = 1000;
        found.health.chunks = vec![(2, 1, 10)];
        found.repairs.1 = 10;
        found.store_histories[0].samples[0].1.copied_bytes = 500;
        assert_eq!(found.repair_seconds(), Some(10.0));

        found.load_by_minute.truncate(15);
        assert_eq!(found.days_until_full(), None, "the first minutes of a cluster say little");
    }

    #[test]
    fn a_rack_that_limits_the_space_is_named() {
        let in_rack =
            |rack: &str, free| StoreInfo { rack: rack.into(), capacity: free, used: 0, ..store(true) };
        let mut found =
            ClusterReport { stores: vec![in_rack("r1", 40), in_rack("r2", 40)], ..ClusterReport::default() };
        assert_eq!(found.smallest_rack(), None);
        found.stores.push(in_rack("r3", 10));
        assert_eq!(found.smallest_rack(), Some(("r3", 10)));
    }

    #[test]
    fn chunks_without_a_replica_are_copied_or_wait() {
        let mut found = ClusterReport::default();
        found.health.chunks = vec![(3, 3, 5), (3, 2, 1300), (2, 1, 8)];
        found.repairs.1 = 23;
        assert_eq!(found.waiting_chunks(), 1285);
    }

    #[test]
    fn a_server_that_an_administrator_has_stopped_needs_no_attention() {
        let mut found = ClusterReport::default();
        assert_eq!([true, false].map(|up| found.state_of(&store(up))), [("up", false), ("down", true)]);
        found.admin_states.insert(AdminSubject::Store(store(true).store), AdminState::Drain);
        assert_eq!(found.state_of(&store(true)), ("draining", false));
        found.admin_states.insert(AdminSubject::Server(ServerId(1)), AdminState::Maintenance);
        assert_eq!(found.state_of(&store(false)), ("maintenance", false));
        found.admin_states.insert(AdminSubject::Server(ServerId(1)), AdminState::Drain);
        assert_eq!([true, false].map(|up| found.state_of(&store(up))), [("draining", false), ("down", true)]);
    }
}
