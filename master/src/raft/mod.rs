//! The only module that knows openraft: its types, configuration and start.

mod append_reply;
mod candidacy;
pub(crate) mod checksummed;
pub mod compaction;
pub mod deferred_followers;
mod direct;
pub mod disk_space;
pub mod disk_watchdog;
mod early_election;
pub(crate) mod heap;
pub mod image;
pub mod log;
mod log_cache;
mod log_end;
pub mod network;
mod node;
pub mod peers;
mod segment;
mod segment_pool;
pub mod state_machine;

pub use node::RaftNode;

use common::limits::{ELECTION_MS_MAX, ELECTION_MS_MIN, RAFT_HEARTBEAT_MS};
use master_core::{LogCommand, Reply};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::storage::RaftLogStorage;
use openraft::{Config, SnapshotPolicy};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// An entry of the log, shared between the log, replication and the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Logged(pub Arc<LogCommand>);

impl fmt::Display for Logged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0.command)
    }
}

impl Serialize for Logged {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_bytes(&common::wire::to_vec(&*self.0))
    }
}

impl<'de> Deserialize<'de> for Logged {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Logged, D::Error> {
        let bytes = serde_bytes::ByteBuf::deserialize(d)?;
        let entry = common::wire::from_slice(&bytes).map_err(serde::de::Error::custom)?;
        Ok(Logged(Arc::new(entry)))
    }
}

/// The result of an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// `None` for Raft's own entries.
    pub reply: Option<Reply>,
    /// The time that it took this master to apply it.
    pub cost: Duration,
}

impl fmt::Display for Applied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.reply)
    }
}

impl Serialize for Applied {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_bytes(&common::wire::to_vec(&self.reply))
    }
}

impl<'de> Deserialize<'de> for Applied {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Applied, D::Error> {
        let bytes = serde_bytes::ByteBuf::deserialize(d)?;
        common::wire::from_slice(&bytes)
            .map(|reply| Applied { reply, cost: Duration::ZERO })
            .map_err(serde::de::Error::custom)
    }
}

openraft::declare_raft_types!(
    /// openraft's types. A term has at most one leader, so that terms can serve as fencing tokens.
    pub TypeConfig:
        D = Logged,
        R = Applied,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        Node = node::RaftNode,
);

pub type Raft = openraft::Raft<TypeConfig, state_machine::StateMachine>;
/// A position of the log.
pub type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub type Vote = openraft::alias::VoteOf<TypeConfig>;
/// An entry of the log, as openraft has it.
pub type RaftEntry = openraft::alias::EntryOf<TypeConfig>;
/// The members and voters, as of some entry.
pub type Membership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
pub type Snapshot = openraft::alias::SnapshotOf<TypeConfig, Arc<image::Image>>;

/// A new master can become a voter when it lacks at most this many entries.
const LAG_ENTRIES_MAX: u64 = 100_000;

/// openraft's configuration. `time_scale` multiplies the timeouts of elections and heartbeats.
pub fn config(time_scale: u64) -> Arc<Config> {
    let config = Config {
        cluster_name: "cairn".into(),
        election_timeout_min: ELECTION_MS_MIN * time_scale,
        election_timeout_max: ELECTION_MS_MAX * time_scale,
        heartbeat_interval: RAFT_HEARTBEAT_MS * time_scale,
        install_snapshot_timeout: 60_000,
        // `compaction.rs` decides when to write a snapshot.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: LAG_ENTRIES_MAX,
        // Without pre-votes, a partitioned master would raise its term, and depose the leader when it
        // returns.
        enable_pre_vote: Some(true),
        // Resend entries to a follower that was started from an older copy of its directory. Otherwise the
        // leader would stop, or stop replicating to that follower. If no leader has the entries, the stores
        // notice (`StoreRequest::CheckLog`).
        allow_log_reversion: Some(true),
        // A restarted leader must be elected again, because it counts the leases of stores from the beginning
        // of its leadership.
        enable_leader_restore: Some(false),
        ..Config::default()
    };
    Arc::new(config.validate().expect("the constants are consistent"))
}

/// Encodes any of openraft's serde types.
pub(crate) fn to_bytes<T: Serialize>(value: &T) -> Vec<u8> {
    bincode::serde::encode_to_vec(value, bincode::config::standard()).expect("memory is enough")
}

/// Decodes the output of `to_bytes`. The length is bounded, and trailing bytes are refused.
pub(crate) fn from_bytes<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    decode(bytes).filter(|(_, used)| *used == bytes.len()).map(|(value, _)| value)
}

/// Decodes only the leading field of a value, such as the log id of an entry.
pub(crate) fn prefix_from_bytes<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    decode(bytes).map(|(value, _)| value)
}

fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Option<(T, usize)> {
    const LIMIT: usize = 64 * 1024 * 1024;
    let config = bincode::config::standard().with_limit::<LIMIT>();
    bincode::serde::decode_from_slice(bytes, config).ok()
}

/// The term of the last entry of a log, or 0.
pub(crate) async fn last_term(mut store: log::LogStore) -> std::io::Result<u64> {
    Ok(store.get_log_state().await?.last_log_id.map_or(0, |id| id.leader_id.term))
}

/// The members that this master knows.
pub(crate) fn members(raft: &Raft) -> BTreeMap<u64, RaftNode> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    metrics.membership_config.membership().nodes().map(|(id, node)| (*id, node.clone())).collect()
}
