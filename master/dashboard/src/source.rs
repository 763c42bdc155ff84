//! Fetches the dashboard's data from the leader like any client, so that all masters show the same page.

use super::episodes::{Episode, episodes_of};
use super::view::{
    AdminState, AdminSubject, ChunkRow, ClusterReport, FilesView, NoReport, PathContent, RestrictedParts,
    TenantsView, View, store_problems,
};
use crate::Host;
use common::limits::{LAYOUT_PAGE_MAX, LIST_PAGE_MAX};
use common::wire::chunk_master::StoreDetails;
use common::wire::client_master::{
    FileKind, MasterReply, MasterRequest, Quota, QuotaItem, SnapshotInfo, Status, Usage,
};
use common::wire::erasure::ErasureReport;
use common::wire::figures::{FIGURES_MS, StoreHistory};
use common::wire::health::IncidentReport;
use common::wire::health::events::{EVENTS_MAX, Event, EventQuery};
use common::wire::health::outlook::Impact;
use common::wire::space::SizedEntry;
use common::{ChunkHandle, Code, FileId, Refusal, ServerId, StoreId, no_leader};
use common_net::{Masters, Wait};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// Time limit for the answers of the leading master. Covers an election, and its wait for silent stores.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the main page's data is cached, so that open browsers share one fetch.
const VIEW_TTL: Duration = Duration::from_secs(1);
/// How long the sizes in the root directory are cached. The query scans all its entries.
const LARGEST_ENTRIES_TTL: Duration = Duration::from_secs(10);
/// Number of largest entries on the main page.
const TOP_ROWS: u32 = 5;
/// How long the lists of quotas, snapshots and mirrors are cached. The queries search for their paths.
const TENANTS_TTL: Duration = Duration::from_secs(10);
/// How long events are only added to. Then all are fetched again, since the masters evict some.
const EVENTS_TTL: Duration = Duration::from_secs(60);
/// With more quotas, the dashboard lists none.
const LISTED_QUOTAS_MAX: usize = 100_000;
/// How long the list of servers in drain or maintenance is cached. The query counts their chunks.
const ADMIN_STATES_TTL: Duration = Duration::from_secs(10);
/// How long the outlook is cached. The query examines all replica sets.
const IMPACTS_TTL: Duration = Duration::from_secs(10);
/// Maximum number of entries or chunks on a page.
const PAGE_ROWS_MAX: u32 = 1000;
const _: () = assert!(PAGE_ROWS_MAX <= LIST_PAGE_MAX && PAGE_ROWS_MAX <= LAYOUT_PAGE_MAX);

/// Cached replies of the leader.
#[derive(Default)]
struct ReplyCache {
    view: Cached<Arc<View>>,
    events: KnownEvents,
    store_histories: Cached<Vec<StoreHistory>>,
    largest_entries: Cached<Vec<SizedEntry>>,
    /// The outlook, with the number of stores that were down plus that of problems.
    impacts: Cached<(usize, Arc<Vec<Impact>>)>,
    admin_states: Cached<BTreeMap<AdminSubject, AdminState>>,
}

/// A copy of the masters' events.
#[derive(Default)]
struct KnownEvents {
    list: Vec<Event>,
    next_after: u64,
    expiry: Option<Instant>,
    /// Derived from `list`, as it was after the last complete fetch.
    episodes: Arc<Vec<Episode>>,
    is_derived: bool,
}

/// A cached value with its expiry time.
struct Cached<T>(Option<(Instant, T)>);

impl<T> Default for Cached<T> {
    fn default() -> Cached<T> {
        Cached(None)
    }
}

impl<T: Clone> Cached<T> {
    fn get(&self) -> Option<T> {
        self.0.as_ref().filter(|(end, _)| Instant::now() < *end).map(|(_, kept)| kept.clone())
    }

    fn put(&mut self, found: T, time: Duration) -> T {
        self.0 = Some((Instant::now() + time, found.clone()));
        found
    }
}

/// Fetches and caches the dashboard's data from the leader.
pub struct DataSource {
    master_id: u64,
    cluster: String,
    masters: Masters,
    cache: Mutex<ReplyCache>,
    tenants: Mutex<Cached<Arc<TenantsView>>>,
}

fn unexpected<T>() -> Result<T, String> {
    Err("the leading master is of another version: the answer does not fit the question".into())
}

impl DataSource {
    /// Uses the certificate of this master, and begins with the masters that it knows.
    pub fn new(master: &dyn Host) -> DataSource {
        let mut addrs = master.master_addrs();
        if !addrs.iter().any(|addr| addr == master.listen()) {
            addrs.push(master.listen().into());
        }
        let introduction = master.as_client();
        DataSource {
            master_id: master.id(),
            cluster: introduction.cluster.to_string(),
            masters: Masters::new_as(introduction, addrs),
            cache: Mutex::default(),
            tenants: Mutex::default(),
        }
    }

    /// Asks the leader. `None` if the masters do not know the request yet, as during an upgrade.
    async fn query_if_known(&self, request: MasterRequest) -> Result<Option<MasterReply>, String> {
        match self.masters.ask(&request, Wait::Short, Instant::now() + REQUEST_TIMEOUT).await {
            Ok(MasterReply::Refused { code: Code::BadBody | Code::UnknownVersion, .. }) => Ok(None),
            Ok(MasterReply::Refused { code, about, .. }) => Err(Refusal { code, about }.to_string()),
            Ok(reply) => Ok(Some(reply)),
            Err(unanswered) => Err(unanswered.to_string()),
        }
    }

    async fn query(&self, request: MasterRequest) -> Result<MasterReply, String> {
        self.query_if_known(request)
            .await?
            .ok_or_else(|| "the masters do not know this request; upgrade all of them".into())
    }

    /// Asks for a part without which the report is still of use. A failure is added to `gaps`.
    async fn part(&self, what: &str, request: MasterRequest, gaps: &mut Vec<String>) -> Option<MasterReply> {
        self.query_if_known(request).await.unwrap_or_else(|why| {
            gaps.push(format!("The leading master has not sent {what}: {why}"));
            None
        })
    }

    pub async fn view(&self, addrs: &[String], now_ns: i64) -> Arc<View> {
        // Concurrent requests wait here and reuse the first one's result.
        let mut last = self.cache.lock().await;
        if let Some(view) = last.view.get() {
            return view;
        }
        let found = match self.fetch_report(&mut last, now_ns).await {
            Ok(found) => Ok(found),
            Err(why) => Err(self.explain_failure(why, addrs).await),
        };
        last.view.put(
            Arc::new(View { master: self.master_id, cluster: self.cluster.clone(), report: found }),
            VIEW_TTL,
        )
    }

    /// Asks the masters at these addresses why none answers as the leader.
    async fn explain_failure(&self, why: String, addrs: &[String]) -> NoReport {
        let answers = self.masters.statuses(addrs).await;
        let age = self.masters.outage_age(&answers).await;
        let leads = |status: &Status| status.leader == Some(status.id);
        if answers.values().any(leads) && answers.len() > addrs.len() / 2 && age < REQUEST_TIMEOUT {
            return NoReport { why, problem: None };
        }
        NoReport { why, problem: Some(no_leader::problem(&answers, addrs, age.max(REQUEST_TIMEOUT))) }
    }

    async fn fetch_report(&self, last: &mut ReplyCache, now_ns: i64) -> Result<ClusterReport, String> {
        // Without a leader, this is the only request that waits for one.
        let IncidentReport { health, incidents } = match self.query_if_known(MasterRequest::Incidents).await?
        {
            Some(MasterReply::Incidents(report)) => report,
            _ => match self.query(MasterRequest::HealthReport).await? {
                MasterReply::HealthReport(health) => IncidentReport { health, incidents: vec![] },
                _ => return unexpected(),
            },
        };
        let (status, stores, repairs) = tokio::try_join!(
            self.query(MasterRequest::Status),
            self.query(MasterRequest::Stores),
            self.query(MasterRequest::Repairs),
        )?;
        let (
            MasterReply::Status(status),
            MasterReply::Stores { mut stores, .. },
            MasterReply::Repairs { items, count },
        ) = (status, stores, repairs)
        else {
            return unexpected();
        };

        let mut gaps = vec![];
        let details = self.store_details(stores.len(), &mut gaps).await;
        let request = MasterRequest::Tiers { path: b"/".to_vec() };
        let labels = match self.part("the labels", request, &mut gaps).await {
            Some(MasterReply::Tiers(tiers)) => tiers.labels.into_iter().collect(),
            _ => BTreeMap::new(),
        };
        let request = MasterRequest::Erasure { path: b"/".to_vec() };
        let erasure = match self.part("the coded data", request, &mut gaps).await {
            Some(MasterReply::Erasure(report)) => report,
            _ => ErasureReport::default(),
        };
        let request = MasterRequest::Accounts { after: FileId(0), limit: 1 };
        let accounts = match self.part("the used space", request, &mut gaps).await {
            Some(MasterReply::Accounts(page)) => page.cluster,
            _ => None,
        };

        let minutes = match self.part("the history of the load", MasterRequest::Minutes, &mut gaps).await {
            Some(MasterReply::Minutes(minutes)) => minutes,
            _ => vec![],
        };
        let trends =
            match self.part("the history of space and clients", MasterRequest::Trends, &mut gaps).await {
                Some(MasterReply::Trends(trends)) => trends,
                _ => vec![],
            };

        let backups = match self.part("the last backup", MasterRequest::BackupStatus, &mut gaps).await {
            Some(MasterReply::BackupStatus(status)) => Some(status),
            _ => None,
        };

        // An outlook from before a failure would contradict the problems beside it.
        let failures = stores.iter().filter(|store| !store.up).count() + health.problems.len();
        let impacts = match last.impacts.get().filter(|(known, _)| *known == failures) {
            Some((_, impacts)) => impacts,
            None => match self.part("the outlook", MasterRequest::WhatIf(None), &mut gaps).await {
                Some(MasterReply::WhatIf(impacts)) => {
                    last.impacts.put((failures, impacts.into()), IMPACTS_TTL).1
                }
                _ => Arc::default(),
            },
        };

        let largest_entries = match last.largest_entries.get() {
            Some(largest) => largest,
            None => last
                .largest_entries
                .put(self.largest_entries(b"/", TOP_ROWS).await.unwrap_or_default(), LARGEST_ENTRIES_TTL),
        };
        let clients = match self.part("the clients", MasterRequest::Clients, &mut gaps).await {
            Some(MasterReply::Clients(clients)) => clients,
            _ => vec![],
        };
        self.update_events(&mut last.events, &mut gaps).await;
        let restricted = RestrictedParts { largest_entries, episodes: last.events.episodes.clone(), clients };

        stores.retain(|store| !store.given_up);
        Ok(ClusterReport {
            leader: status.leader,
            masters: status.masters,
            health,
            incidents,
            impacts,
            stores,
            now_ns,
            gaps,
            details,
            labels,
            trends,
            store_problems: store_problems(&restricted.episodes),
            admin_states: self.admin_states(&mut last.admin_states).await?,
            store_histories: self.store_histories(&mut last.store_histories).await?,
            load_by_minute: minutes,
            accounts,
            restricted: Some(restricted),
            repairs: (items, count),
            erasure,
            backups,
        })
    }

    async fn admin_states(
        &self,
        kept: &mut Cached<BTreeMap<AdminSubject, AdminState>>,
    ) -> Result<BTreeMap<AdminSubject, AdminState>, String> {
        if let Some(admin_states) = kept.get() {
            return Ok(admin_states);
        }
        let asked =
            tokio::try_join!(self.query(MasterRequest::Drains), self.query(MasterRequest::Maintenance))?;
        let (MasterReply::Drains(drains), MasterReply::Maintained(maintained)) = asked else {
            return unexpected();
        };
        let drains = drains.into_iter().map(|item| (AdminSubject::Server(item.server), AdminState::Drain));
        // A leader of an earlier build refuses this request, and has no such drains.
        let disks = match self.query(MasterRequest::StoreDrains).await {
            Ok(MasterReply::StoreDrains(disks)) => disks,
            _ => vec![],
        };
        let drains =
            drains.chain(disks.iter().map(|item| (AdminSubject::Store(item.store), AdminState::Drain)));

        // A server whose maintenance has expired counts as a normal one.
        let maintained = maintained.into_iter().filter(|item| item.left_ms > 0);
        let admin_states =
            drains.chain(maintained.map(|item| (AdminSubject::Server(item.server), AdminState::Maintenance)));
        Ok(kept.put(admin_states.collect(), ADMIN_STATES_TTL))
    }

    /// The last two reports of each store.
    async fn store_histories(
        &self,
        kept: &mut Cached<Vec<StoreHistory>>,
    ) -> Result<Vec<StoreHistory>, String> {
        if let Some(latest) = kept.get() {
            return Ok(latest);
        }
        match self.query(MasterRequest::Figures { after_ms: 0, limit: 2 }).await? {
            MasterReply::Figures(latest) => Ok(kept.put(latest, Duration::from_millis(FIGURES_MS))),
            _ => unexpected(),
        }
    }

    async fn store_details(&self, stores: usize, gaps: &mut Vec<String>) -> BTreeMap<StoreId, StoreDetails> {
        let mut all = BTreeMap::<StoreId, StoreDetails>::new();
        while all.len() < stores {
            let after = all.keys().next_back().copied().unwrap_or_default();
            match self
                .part("the hosts", MasterRequest::StoreDetails { after, limit: LIST_PAGE_MAX }, gaps)
                .await
            {
                Some(MasterReply::StoreDetails(page)) if !page.is_empty() => all.extend(page),
                _ => break,
            }
        }
        all
    }

    async fn update_events(&self, known: &mut KnownEvents, gaps: &mut Vec<String>) {
        if known.expiry.is_none_or(|expiry| expiry <= Instant::now()) || known.list.len() >= 2 * EVENTS_MAX {
            let expiry = Some(Instant::now() + EVENTS_TTL);
            *known = KnownEvents { expiry, episodes: known.episodes.clone(), ..KnownEvents::default() };
        }

        while known.list.len() < 2 * EVENTS_MAX {
            let request =
                MasterRequest::Events(EventQuery { after: known.next_after, ..EventQuery::default() });
            let Some(MasterReply::Events(page)) = self.part("the latest events", request, gaps).await else {
                return;
            };
            known.is_derived &= page.events.is_empty();
            known.next_after = page.next_after;
            known.list.extend(page.events);
            if !page.has_more {
                break;
            }
        }

        if !known.is_derived {
            known.episodes = Arc::new(episodes_of(&known.list));
            known.is_derived = true;
        }
    }

    /// The reports of a chunkserver's stores within the last hour.
    pub async fn histories_of(&self, server: ServerId) -> Result<Vec<StoreHistory>, String> {
        match self.query(MasterRequest::FiguresOf { server }).await? {
            MasterReply::Figures(histories) => Ok(histories),
            _ => unexpected(),
        }
    }

    pub async fn tenants(&self) -> Arc<TenantsView> {
        let mut kept = self.tenants.lock().await;
        if let Some(view) = kept.get() {
            return view;
        }
        let (quotas, snapshots, mirrors) =
            tokio::join!(self.quotas(), self.snapshots(), self.query(MasterRequest::Mirrors));
        let mirrors = mirrors.and_then(|reply| match reply {
            MasterReply::Mirrors(mirrors) => Ok(mirrors),
            _ => unexpected(),
        });
        kept.put(Arc::new(TenantsView { quotas, snapshots, mirrors }), TENANTS_TTL)
    }

    async fn quotas(&self) -> Result<Vec<QuotaItem>, String> {
        let mut all: Vec<QuotaItem> = vec![];
        while all.len() <= LISTED_QUOTAS_MAX {
            let after = all.last().map_or(FileId(0), |last| last.directory);
            match self.query(MasterRequest::Quotas { after, limit: LIST_PAGE_MAX }).await? {
                MasterReply::Quotas(page) if page.is_empty() => return Ok(all),
                MasterReply::Quotas(page) => all.extend(page),
                _ => return unexpected(),
            }
        }
        Err(format!("the cluster has more than {LISTED_QUOTAS_MAX} quotas; `cairn df --accounts` lists them"))
    }

    async fn snapshots(&self) -> Result<Vec<SnapshotInfo>, String> {
        let mut all: Vec<SnapshotInfo> = vec![];
        loop {
            let after = all.last().map_or(0, |last| last.number);
            match self.query(MasterRequest::Snapshots { after, limit: LIST_PAGE_MAX }).await? {
                MasterReply::Snapshots(page) if page.is_empty() => return Ok(all),
                MasterReply::Snapshots(page) => all.extend(page),
                _ => return unexpected(),
            }
        }
    }

    async fn largest_entries(&self, path: &[u8], limit: u32) -> Result<Vec<SizedEntry>, String> {
        match self.query(MasterRequest::Largest { path: path.into(), limit }).await? {
            MasterReply::Largest(entries) => Ok(entries),
            _ => unexpected(),
        }
    }

    pub async fn files(&self, path: Vec<u8>) -> FilesView {
        let found = self.fetch_path(&path).await;
        FilesView { path, content: found }
    }

    async fn fetch_path(&self, path: &[u8]) -> Result<PathContent, String> {
        let MasterReply::Attr(attr) = self.query(MasterRequest::Stat { path: path.into() }).await? else {
            return unexpected();
        };

        match attr.kind {
            FileKind::Directory => {
                if let Ok(entries) = self.largest_entries(path, PAGE_ROWS_MAX).await {
                    return Ok(PathContent::Directory { more: attr.count > entries.len() as u64, entries });
                }

                // The directory is in a snapshot, or the leader is of an earlier build.
                let request = MasterRequest::List { path: path.into(), after: vec![], limit: PAGE_ROWS_MAX };
                let MasterReply::Entries { entries, more } = self.query(request).await? else {
                    return unexpected();
                };
                let entries = entries.into_iter().map(|entry| {
                    let is_directory = entry.attr.kind == FileKind::Directory;
                    let (entries, bytes) =
                        if is_directory { (entry.attr.count, 0) } else { (1, entry.attr.length) };
                    SizedEntry {
                        name: entry.name,
                        is_directory,
                        usage: Usage { entries, bytes, quota: Quota::default() },
                    }
                });
                Ok(PathContent::Directory { entries: entries.collect(), more })
            }
            FileKind::File => {
                let request = MasterRequest::Layout { file: attr.file, from: 0, limit: PAGE_ROWS_MAX };
                let MasterReply::Layout { chunks, count } = self.query(request).await? else {
                    return unexpected();
                };
                let chunks = chunks.into_iter().map(|chunk| {
                    let code = chunk.config.code();
                    let config = chunk.config;
                    let mut stores = if config.handle == ChunkHandle::HOLE { vec![] } else { config.members };
                    common::cold::sort_by_key(&mut stores, |store| {
                        code.is_none() && *store != config.primary
                    });
                    ChunkRow { handle: config.handle, start: chunk.start, length: chunk.length, code, stores }
                });
                Ok(PathContent::File { length: attr.length, chunks: chunks.collect(), count })
            }
            _ => Err("this is neither a file nor a directory".into()),
        }
    }
}
