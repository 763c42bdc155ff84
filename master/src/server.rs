//! `Master`: the state and queries shared by request handlers, background tasks and the HTTP server. Starts
//! no task.

pub(crate) mod callers;
pub(crate) mod contacts;
pub(crate) mod events;
pub(crate) mod first_version;
pub(crate) mod invalidation;
pub(crate) mod last_use;
pub(crate) mod load_history;
pub(crate) mod metrics;

use crate::directory::DirectoryUuid;
use crate::leader::{Leader, NotServing};
use crate::raft::disk_space::DiskSpace;
use crate::raft::image::Images;
use crate::raft::log::LogStore;
use crate::raft::peers::Peers;
use crate::raft::{RaftNode, members};
use callers::Callers;
use common::wire::Caller;
use common::wire::access::MemberItem;
use common::wire::client_master::{KnownMaster, MasterIdentity, Status};
use common::wire::health::HealthReport;
use common::{ClusterId, Code, PublicKey, StoreId};
use common_net::{Credentials, Gate, Introduction};
use contacts::RaftContacts;
use first_version::FirstVersion;
use last_use::LastUses;
use load_history::LoadHistories;
use master_core::findings::Findings;
use master_core::{HealthCheck, Metadata};
use metrics::Counters;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Bytes of an almost full Raft log that are reserved for the cluster itself. Neither clients nor events may
/// use them.
pub const LOG_RESERVED_BYTES: u64 = 2 * 1024 * 1024;
/// How often a report looks whether a silent store has sent a heartbeat.
const SILENT_STORE_POLL: Duration = Duration::from_millis(50);

pub struct Master {
    /// Proposals, linearizable reads and the leader's volatile state.
    pub leader: Arc<Leader>,
    pub id: u64,
    /// The data directory.
    pub dir: PathBuf,
    pub directory_uuid: Arc<DirectoryUuid>,
    /// The configured listen address.
    pub listen: String,
    pub peers: Arc<Peers>,
    /// Held while the group of masters is changed.
    pub membership_lock: tokio::sync::Mutex<()>,
    /// When this master started, and when other masters called.
    pub contacts: RaftContacts,
    pub disk_space: Arc<DiskSpace>,
    /// The Raft snapshots.
    pub images: Arc<Images>,
    /// The latest state machine version that this master may use.
    pub rules_max: u16,
    pub first_version: FirstVersion,
    /// Multiplies the election timeout.
    pub time_scale: u64,
    /// Disk usage of stores that is not in the log yet.
    pub usage: StoreUsage,
    pub cluster: ClusterId,
    /// The certificate of this master. Without one, the cluster is open.
    pub credentials: Credentials,
    pub callers: Arc<Callers>,
    /// The turns of clients.
    pub gate: Arc<Gate>,
    pub last_uses: LastUses,
    pub log: LogStore,
    /// The load of the stores within the last hour.
    pub load_histories: LoadHistories,
    /// Requests and refusals since the start.
    pub counters: Counters,
    /// The last report on the cluster's health, if this master leads.
    pub last_health: Mutex<Option<HealthReport>>,
    /// Writes events to the log of this process.
    pub event_log: events::EventLog,
}

impl Master {
    pub fn master_addrs(&self) -> Vec<String> {
        members(&self.leader.raft).into_values().map(|node| node.addr).collect()
    }

    /// The handshake for outgoing connections in the role `caller`.
    pub fn introduction(&self, caller: Caller) -> Introduction {
        let credentials = self.credentials.clone();
        Introduction { caller, cluster: self.cluster, credentials, snapshot: Arc::default() }
    }

    /// The answer to `cairn admin status`.
    pub async fn status(&self) -> Status {
        let metrics = self.leader.raft.metrics().borrow_watched().clone();
        let voters: BTreeSet<u64> = metrics.membership_config.membership().voter_ids().collect();
        let masters = metrics.membership_config.membership().nodes();
        let masters = masters.map(|(id, node)| (*id, node.addr.clone(), voters.contains(id))).collect();

        let state = self.leader.state();
        let (files, chunks, degraded) = state.inode_and_chunk_counts();
        let stores = || state.storage().all_stores().filter(|(id, _)| !state.storage().is_declared_lost(*id));
        let up = stores().filter(|(_, s)| s.session().is_some()).count() as u64;

        Status {
            id: self.id,
            leader: self.leader.current_leader(),
            term: metrics.current_term,
            applied: metrics.last_applied.map_or(0, |id| id.index),
            last_log: metrics.last_log_index.unwrap_or(0),
            snapshot: metrics.snapshot.map_or(0, |id| id.index),
            masters,
            files,
            chunks,
            degraded,
            stores: (stores().count() as u64, up),
            digest: state.journal().checkpoint_digest(),
            rules: (state.rules(), self.rules_max),
        }
    }

    /// The identity of this master, and what it knows of its group.
    pub fn identity(&self) -> MasterIdentity {
        let known = |(id, RaftNode { addr, directory })| KnownMaster { id, addr, directory };
        MasterIdentity {
            id: self.id,
            directory: self.directory_uuid.get(),
            listen: self.listen.clone(),
            leader: self.leader.current_leader(),
            wall_ns: crate::leader::wall_clock::uncorrected_ns(),
            members: members(&self.leader.raft).into_iter().map(known).collect(),
        }
    }

    /// The latest authority, while a rotation is in progress.
    pub fn rotation_target(&self) -> Option<PublicKey> {
        let state = self.leader.state();
        let access = state.access();
        access.authority().filter(|_| access.is_rotating()).map(|latest| latest.public)
    }

    /// The latest authority, if the masters know which members have a certificate of it.
    pub fn latest_authority(&self) -> Option<PublicKey> {
        let state = self.leader.state();
        let access = state.access();
        access.authority().filter(|_| access.tracks_renewals()).map(|latest| latest.public)
    }

    /// The members that have or use an old certificate while a rotation to `latest` is in progress.
    pub fn outdated_members(&self, state: &Metadata, latest: Option<PublicKey>) -> Vec<MemberItem> {
        // Outside a rotation the list is empty: members with old certificates have already lost their access.
        let members = latest.into_iter().flat_map(|_| state.access().members_after(None, 0));
        members.map(|item| self.last_uses.describe(item, latest)).filter(|item| item.is_outdated).collect()
    }

    /// The state, and the stores that are live. If a store is silent, this waits until it sends a heartbeat, or its
    /// lease is over.
    pub async fn live_stores(&self) -> Result<(Metadata, BTreeSet<StoreId>), NotServing> {
        let mut asked = self.leader.now();
        let mut has_waited = false;
        let mut is_repeated = false;
        loop {
            self.leader.ensure_linearizable().await?;
            let found = self.leader.decide(|leadership, state, now| {
                leadership.leases.live_stores(now, state, asked).map(|live| (state.clone(), live))
            });
            match found {
                Some(found) if !has_waited || is_repeated => return Ok(found),
                // Another store may have failed during the wait.
                Some(_) => {
                    asked = self.leader.now();
                    is_repeated = true;
                }
                None => {
                    has_waited = true;
                    tokio::time::sleep(SILENT_STORE_POLL).await;
                }
            }
        }
    }

    /// The problems of the cluster. Finding the paths of affected files searches whole directories, so
    /// another thread makes the report.
    ///
    /// # Errors
    /// This master is not the leader, or no majority follows it.
    pub async fn health_findings(&self) -> Result<Findings, NotServing> {
        let (state, live) = self.live_stores().await?;
        let scrubs = self.load_histories.scrubs(Instant::now(), |id| live.contains(&id));
        let scrubs = scrubs.iter().map(|scrub| (scrub.store, (scrub.scrubbed_ms, scrub.period_ms))).collect();
        let masters = self.leader.members().map(|members| members.all).unwrap_or_default();
        let mut view = self.leader.observations.view(&self.leader, &state, &live, masters);
        view.scrubs = scrubs;
        for (id, master) in view.masters.iter_mut().filter(|(_, master)| master.silent_ms.is_some()) {
            master.refusal = self.peers.dial_error_of(*id);
        }
        let report = common_net::off_thread(move || HealthCheck::new(&state).findings(&view)).await;
        report.map_err(|_| NotServing { code: Code::Unavailable, leader: None })
    }
}

/// The size of a store's disk and its used part, in bytes.
#[derive(Clone, Copy, PartialEq)]
pub struct StoreSpace {
    pub capacity: u64,
    pub used: u64,
}

pub type DiskUsage = BTreeMap<StoreId, StoreSpace>;

/// What stores report of their disks, until it is written to the log.
#[derive(Default)]
pub struct StoreUsage(Mutex<DiskUsage>);

impl StoreUsage {
    pub fn record(&self, store: StoreId, capacity: u64, used: u64) {
        self.0.lock().insert(store, StoreSpace { capacity, used });
    }

    /// Removes and returns the reports since the last call.
    pub fn take(&self) -> DiskUsage {
        std::mem::take(&mut self.0.lock())
    }
}
