//! Fetches the dashboard's data from the leader like any client, so that all masters show the same page.

use super::view::{
    AdminState, AdminSubject, ChunkRow, ClusterReport, FilesView, NoReport, PathContent, RestrictedParts,
    View,
};
use crate::server::Master;
use common::limits::{LAYOUT_PAGE_MAX, LIST_PAGE_MAX};
use common::wire::Caller;
use common::wire::client_master::{FileKind, MasterReply, MasterRequest, Quota, Status, Usage};
use common::wire::erasure::ErasureReport;
use common::wire::figures::clients::ClientLoad;
use common::wire::figures::{FIGURES_MS, StoreHistory};
use common::wire::health::events::{Event, EventQuery};
use common::wire::space::SizedEntry;
use common::{ChunkHandle, FileId, Refusal, StoreId, no_leader};
use common_net::{Masters, Wait};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// Time limit for the answers of the leading master.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the main page's data is cached, so that open browsers share one fetch.
const VIEW_TTL: Duration = Duration::from_secs(1);
/// How long the sizes in the root directory are cached. The query scans all its entries.
const LARGEST_ENTRIES_TTL: Duration = Duration::from_secs(10);
/// Number of largest entries, and of events, on the main page.
const TOP_ROWS: u32 = 5;
/// Maximum number of rows on the events page.
const EVENTS_MAX: u32 = 200;
/// How long the list of servers in drain or maintenance is cached. The query counts their chunks.
const ADMIN_STATES_TTL: Duration = Duration::from_secs(10);
/// Maximum number of entries or chunks on a page.
const PAGE_ROWS_MAX: u32 = 1000;
const _: () = assert!(PAGE_ROWS_MAX <= LIST_PAGE_MAX && PAGE_ROWS_MAX <= LAYOUT_PAGE_MAX);

/// Cached replies of the leader.
#[derive(Default)]
struct ReplyCache {
    view: Cached<Arc<View>>,
    store_histories: Cached<Vec<StoreHistory>>,
    largest_entries: Cached<Vec<SizedEntry>>,
    admin_states: Cached<BTreeMap<AdminSubject, AdminState>>,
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
}

fn unexpected<T>() -> Result<T, String> {
    Err("the leading master is of another version: the answer does not fit the question".into())
}

impl DataSource {
    /// Uses the certificate of this master, and begins with the masters that it knows.
    pub fn new(master: &Master) -> DataSource {
        let mut addrs = master.master_addrs();
        if !addrs.contains(&master.listen) {
            addrs.push(master.listen.clone());
        }
        DataSource {
            master_id: master.id,
            cluster: master.cluster.to_string(),
            masters: Masters::new_as(master.introduction(Caller::Client), addrs),
            cache: Mutex::default(),
        }
    }

    async fn query(&self, request: MasterRequest) -> Result<MasterReply, String> {
        match self.masters.ask(&request, Wait::Short, Instant::now() + REQUEST_TIMEOUT).await {
            Ok(MasterReply::Refused { code, about, .. }) => Err(Refusal { code, about }.to_string()),
            Ok(reply) => Ok(reply),
            Err(unanswered) => Err(unanswered.to_string()),
        }
    }

    pub async fn view(&self, addrs: &[String]) -> Arc<View> {
        // Concurrent requests wait here and reuse the first one's result.
        let mut last = self.cache.lock().await;
        if let Some(view) = last.view.get() {
            return view;
        }
        let found = match self.fetch_report(&mut last).await {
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

    async fn fetch_report(&self, last: &mut ReplyCache) -> Result<ClusterReport, String> {
        // Without a leader, this is the only request that waits for one.
        let MasterReply::HealthReport(health) = self.query(MasterRequest::HealthReport).await? else {
            return unexpected();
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

        let details = MasterRequest::StoreDetails { after: StoreId(0), limit: LIST_PAGE_MAX };
        let hosts = match self.query(details).await {
            Ok(MasterReply::StoreDetails(details)) => details,
            // Not all masters support store details yet.
            _ => vec![],
        };
        let erasure = match self.query(MasterRequest::Erasure { path: b"/".to_vec() }).await {
            Ok(MasterReply::Erasure(report)) => report,
            // The leading master is of an earlier build, so nothing is coded.
            _ => ErasureReport::default(),
        };
        let minutes = match self.query(MasterRequest::Minutes).await {
            Ok(MasterReply::Minutes(minutes)) => minutes,
            _ => vec![],
        };
        let accounts = match self.query(MasterRequest::Accounts { after: FileId(0), limit: 1 }).await {
            Ok(MasterReply::Accounts(page)) => page.cluster,
            _ => None,
        };

        let largest = match last.largest_entries.get() {
            Some(largest) => largest,
            None => last
                .largest_entries
                .put(self.largest_entries(b"/", TOP_ROWS).await.unwrap_or_default(), LARGEST_ENTRIES_TTL),
        };
        let (events, clients) = tokio::join!(self.last_events(TOP_ROWS), self.clients());
        let mirrors = match self.query(MasterRequest::Mirrors).await {
            Ok(MasterReply::Mirrors(mirrors)) => mirrors,
            _ => vec![],
        };
        let restricted = RestrictedParts {
            mirrors,
            largest_entries: largest,
            events: events.unwrap_or_default(),
            clients: clients.unwrap_or_default(),
        };

        stores.retain(|store| !store.given_up);
        Ok(ClusterReport {
            leader: status.leader,
            masters: status.masters,
            health,
            stores,
            hosts: hosts.into_iter().map(|(store, details)| (store, details.host)).collect(),
            admin_states: self.admin_states(&mut last.admin_states).await?,
            store_histories: self.store_histories(&mut last.store_histories).await?,
            load_by_minute: minutes,
            accounts,
            restricted: Some(restricted),
            repairs: (items, count),
            erasure,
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

    /// The events for their page, the oldest first.
    pub async fn events(&self) -> Result<Vec<Event>, String> {
        self.last_events(EVENTS_MAX).await
    }

    async fn last_events(&self, last: u32) -> Result<Vec<Event>, String> {
        match self
            .query(MasterRequest::Events(EventQuery { newest_max: Some(last), ..EventQuery::default() }))
            .await?
        {
            MasterReply::Events(page) => Ok(page.events),
            _ => unexpected(),
        }
    }

    /// The clients, the busiest first.
    pub async fn clients(&self) -> Result<Vec<ClientLoad>, String> {
        match self.query(MasterRequest::Clients).await? {
            MasterReply::Clients(clients) => Ok(clients),
            _ => unexpected(),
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
