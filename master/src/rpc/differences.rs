//! Lists the differences between snapshots in pages. Each list has a thread, which works no faster than its
//! client fetches the pages. A list of two snapshots that the leader does not know is computed again.

use super::denied::{RpcResult, deny};
use super::reader::StateReader;
use crate::leader::Leader;
use crate::leader::delegation_waits::DelegationRecaller;
use crate::server::Master;
use common::limits::LOCK_WAIT_MS;
use common::wire::client_master::MasterReply;
use common::wire::client_master::differences::{DifferencePage, DifferenceQuery, TreeVersion};
use common::wire::encoded_len;
use common::{ClientNumber, Code, Refusal};
use master_core::{Answer, ClientScope, Metadata, require};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// A page ends with the change that makes it this long.
const PAGE_BYTES: usize = 256 * 1024;
/// Maximum number of lists of limited clients together, and of all other clients.
const LIMITED_LISTS_MAX: usize = 4;
const OTHER_LISTS_MAX: usize = 32;
/// A list whose client has been silent for this long makes room for another one.
const DISPLACED_AFTER: Duration = Duration::from_secs(5);
/// A list whose client has been silent for this long is dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The longest time for which a request waits for its page, or for a delegation.
const WAIT_MAX: Duration = Duration::from_millis(LOCK_WAIT_MS);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ListKey {
    limited_client: Option<ClientNumber>,
    /// The number that the client has chosen for the list.
    id: u64,
    query: DifferenceQuery,
}

type SharedList = Arc<tokio::sync::Mutex<List>>;

struct List {
    pages: mpsc::Receiver<Answer<DifferencePage>>,
    /// The last page, for a retry after a lost reply, and the number of changes before it.
    last_page: DifferencePage,
    last_after: u64,
}

impl List {
    fn start(state: Metadata, query: DifferenceQuery, after: u64) -> Answer<List> {
        let (out, pages) = mpsc::channel(1);
        let work = move || {
            crate::raft::state_machine::lower_priority();
            let comparison = state.contents().compare(&query);
            drop(state);

            let mut skipped = 0..after;
            let mut page = DifferencePage::default();
            let mut bytes = 0;
            let listed = comparison.list(&mut |difference| {
                if skipped.next().is_none() {
                    bytes += encoded_len(&difference);
                    page.items.push(difference);
                }
                if bytes >= PAGE_BYTES {
                    bytes = 0;
                    let _ = out.blocking_send(Ok(std::mem::take(&mut page)));
                }
                require(!out.is_closed(), Code::ClientEnded, "")
            });
            // Sending fails only if the list was dropped.
            let _ = out.blocking_send(listed.map(|()| DifferencePage { is_last: true, ..page }));
        };

        let thread = std::thread::Builder::new().name("differences".into()).spawn(work);
        thread.map_err(|error| Refusal::new(Code::Unavailable, error))?;
        Ok(List { pages, last_page: DifferencePage::default(), last_after: after })
    }

    async fn page(&mut self, after: u64) -> Answer<DifferencePage> {
        if !self.last_page.is_last
            && after.checked_sub(self.last_after) == Some(self.last_page.items.len() as u64)
        {
            self.last_page = self.pages.recv().await.unwrap_or(Err(Code::Unavailable.into()))?;
            self.last_after = after;
        }
        // Another master has led in between. The list is dropped, so that the retry begins a new one.
        require(after == self.last_after, Code::Unavailable, "the list of differences is at another page")?;
        Ok(self.last_page.clone())
    }
}

/// The unfinished lists, and when each was last asked for.
#[derive(Clone, Default)]
struct DifferenceLists(Arc<Mutex<BTreeMap<ListKey, (Instant, SharedList)>>>);

impl DifferenceLists {
    fn find(&self, key: &ListKey) -> Option<SharedList> {
        let mut lists = self.0.lock();
        let (asked, list) = lists.get_mut(key)?;
        *asked = Instant::now();
        Some(list.clone())
    }

    /// Adds a list, unless there are too many.
    fn add(&self, key: ListKey, start: impl FnOnce() -> Answer<List>) -> Answer<Option<SharedList>> {
        let mut lists = self.0.lock();
        if let Some((_, list)) = lists.get(&key) {
            return Ok(Some(list.clone()));
        }
        let is_limited = key.limited_client.is_some();
        let alike = lists.iter().filter(|(other, _)| other.limited_client.is_some() == is_limited);
        let alike: Vec<(Instant, ListKey)> = alike.map(|(key, (asked, _))| (*asked, *key)).collect();
        if alike.len() >= if is_limited { LIMITED_LISTS_MAX } else { OTHER_LISTS_MAX } {
            let idle = alike.iter().min().filter(|(asked, _)| asked.elapsed() >= DISPLACED_AFTER);
            let Some((_, idle)) = idle else { return Ok(None) };
            lists.remove(idle);
        }
        let list = Arc::new(tokio::sync::Mutex::new(start()?));
        lists.insert(key, (Instant::now(), list.clone()));
        common_net::task::spawn(self.clone().expire(key));
        Ok(Some(list))
    }

    async fn expire(self, key: ListKey) {
        while self.0.lock().get(&key).is_some_and(|(asked, _)| asked.elapsed() < IDLE_TIMEOUT) {
            tokio::time::sleep(DISPLACED_AFTER).await;
        }
        self.0.lock().remove(&key);
    }
}

/// Begins lists of differences, and sends their pages.
pub(super) struct DifferenceRequests {
    leader: Arc<Leader>,
    reader: StateReader,
    delegations: Arc<DelegationRecaller>,
    lists: DifferenceLists,
}

impl DifferenceRequests {
    pub(super) fn new(master: &Master, delegations: Arc<DelegationRecaller>) -> DifferenceRequests {
        DifferenceRequests {
            leader: master.leader.clone(),
            reader: StateReader::new(master),
            delegations,
            lists: DifferenceLists::default(),
        }
    }

    /// The page that follows the first `after` changes. An empty page makes the client ask again.
    pub(super) async fn differences(
        &self,
        limits: Option<ClientScope>,
        query: DifferenceQuery,
        id: u64,
        after: u64,
    ) -> RpcResult {
        let key = ListKey { limited_client: limits.map(|limits| limits.client), id, query };
        let until = Instant::now() + WAIT_MAX;
        let snapshot =
            self.reader.query(|state| state.contents().check_comparison(limits.as_ref(), &query)).await?;

        let mut list = self.lists.find(&key);
        if list.is_none() {
            let is_live = [query.base, query.goal].contains(&TreeVersion::Live);
            if is_live && after > 0 {
                return deny(Code::Busy, "the leader has lost its place in the list of changes");
            }
            // A store that does not know of a snapshot still changes its chunks without a fork.
            self.reader.wait_until_stores_know(snapshot).await?;
            if !is_live || self.delegations.recall_tree(query.directory, until).await {
                let state = self.leader.state().clone();
                state.contents().check_comparison(limits.as_ref(), &query)?;
                list = self.lists.add(key, || List::start(state, query, after))?;
            }
        }

        let page = async {
            match list {
                Some(list) => list.lock().await.page(after).await,
                None => std::future::pending().await,
            }
        };
        let page = tokio::time::timeout_at(until.into(), page).await.unwrap_or(Ok(DifferencePage::default()));
        if !page.as_ref().is_ok_and(|page| !page.is_last) {
            self.lists.0.lock().remove(&key);
        }
        Ok(MasterReply::Differences(page?))
    }
}
