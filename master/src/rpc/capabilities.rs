//! Capabilities for clients that are limited to a directory: the leading master adds one for each replica of
//! the chunks in a reply, and each store receives the keys to verify them.

use super::denied::{RpcResult, deny};
use crate::leader::Leader;
use common::limits::SESSION_MS;
use common::wire::ChunkConfig;
use common::wire::access::{AccessList, CAPABILITY_FORM};
use common::wire::client_chunk::Capability;
use common::wire::client_master::MasterReply;
use common::wire::delegation::DelegationReply;
use common::wire::objects::ObjectReply;
use common::{ChunkHandle, Code, Feature, StoreId};
use common_net::StoreKey;
use master_core::{Access, ClientScope, Metadata};
use std::time::{Duration, Instant};

/// How often to check whether all masters and stores support limited clients.
const RECHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The access list for a store, with its keys for capabilities.
pub(super) fn access_list_for(access: &Access, store: StoreId) -> AccessList {
    let keys = access.secrets().iter();
    let keys = keys.map(|(number, _, secret)| (*number, StoreKey::derive(secret, store).secret()));
    AccessList { keys: keys.collect(), ..access.list_for_stores() }
}

/// The chunks that a reply mentions. The match has no wildcard, so that each new kind of reply has to be
/// classified.
pub(super) fn chunk_configs(reply: &MasterReply) -> Vec<&ChunkConfig> {
    match reply {
        MasterReply::AttrAndChunk { attr: _, chunk } => chunk.iter().map(|chunk| &chunk.config).collect(),
        MasterReply::Chunk(chunk) => vec![&chunk.config],
        MasterReply::Layout { chunks, count: _ } => chunks.iter().map(|chunk| &chunk.config).collect(),
        MasterReply::Config(config) => vec![config],
        MasterReply::EntriesPlus { entries, more: _ } => {
            entries.iter().filter_map(|entry| entry.chunk.as_ref()).map(|chunk| &chunk.config).collect()
        }
        MasterReply::Object(ObjectReply::Object(object)) => {
            object.chunk.iter().map(|chunk| &chunk.config).collect()
        }
        MasterReply::Object(ObjectReply::PagePlus(_, open)) => {
            open.iter().filter_map(|item| item.chunk.as_ref()).map(|chunk| &chunk.config).collect()
        }
        MasterReply::Delegation(DelegationReply::Reserved { files, .. }) => {
            files.iter().map(|(_, chunk)| &chunk.config).collect()
        }
        MasterReply::Delegation(
            DelegationReply::Delegated { .. } | DelegationReply::DelegatedUnderQuota { .. } | DelegationReply::Recalls(_),
        )
        | MasterReply::Object(ObjectReply::Put(_) | ObjectReply::Deleted(_) | ObjectReply::Page(_))
        | MasterReply::Object(ObjectReply::Buckets(_) | ObjectReply::Lifecycle(_))
        | MasterReply::Object(ObjectReply::LifecycleWithForm(..))
        | MasterReply::Time(_)
        | MasterReply::Done
        | MasterReply::Attr(_)
        | MasterReply::Entries { .. }
        | MasterReply::Stores { .. }
        | MasterReply::StoresSince(_)
        | MasterReply::Differences(_)
        | MasterReply::SnapshotsOf(_)
        | MasterReply::Parent(_)
        | MasterReply::Mirrors(_)
        | MasterReply::Trash(_)
        | MasterReply::Policy(_)
        | MasterReply::Status(_)
        | MasterReply::Refused { .. }
        | MasterReply::Usage(_)
        | MasterReply::Snapshots(_)
        | MasterReply::Quotas(_)
        | MasterReply::Accounts(_)
        | MasterReply::Tiers(_)
        | MasterReply::Events(_)
        | MasterReply::Unfinished(_)
        | MasterReply::Survey(_)
        | MasterReply::Schedules(_)
        | MasterReply::Version(_)
        | MasterReply::Vitals(_)
        | MasterReply::Xattrs(_)
        | MasterReply::Orphans(_)
        | MasterReply::Claimed { .. }
        | MasterReply::Claims { .. }
        | MasterReply::Recalls(_)
        | MasterReply::LockConflict(_)
        | MasterReply::Identity(_)
        | MasterReply::Space(_)
        | MasterReply::HealthReport(_)
        | MasterReply::ChangedByOthers(_)
        | MasterReply::Access(_)
        | MasterReply::Limited { .. }
        // Limited clients do not get these.
        | MasterReply::Repairs { .. }
        | MasterReply::StoreDrains(_)
        | MasterReply::Drains(_)
        | MasterReply::Maintained(_)
        | MasterReply::Explained(_)
        | MasterReply::Lost(_)
        | MasterReply::Locks { .. }
        | MasterReply::Clone { .. }
        | MasterReply::Backup(_)
        | MasterReply::StoreDetails(_)
        | MasterReply::Health(_)
        | MasterReply::Figures(_)
        | MasterReply::Scrubs(_)
        | MasterReply::BackupStatus(_)
        | MasterReply::Incidents(_)
        | MasterReply::WhatIf(_)
        | MasterReply::Minutes(_)
        | MasterReply::Trends(_)
        | MasterReply::Caps(_)
        | MasterReply::Clients(_)
        | MasterReply::Largest(_)
        | MasterReply::Paths(_)
        | MasterReply::Stops(_)
        | MasterReply::Erasure(_)
        | MasterReply::SlowRequests(_)
        | MasterReply::Cache(_)
        // The inner reply gets its capabilities before it is wrapped.
        | MasterReply::Cached(_)
        | MasterReply::Remaining(_) => vec![],
    }
}

/// Adds capabilities for the chunks in a reply. Chunks of current files in the client's directory are
/// writable. Other chunks belong to snapshots, and are readable only if the request was authorized against
/// the state that the reply was read from.
pub(super) fn with_capabilities(
    state: &Metadata,
    limits: &ClientScope,
    is_authorized_with_reply: bool,
    reply: MasterReply,
) -> MasterReply {
    // Sign with the second newest secret: the newest may not have reached all stores.
    let secrets = state.access().secrets();
    let Some((number, _, secret)) = secrets.get(1).or(secrets.first()) else { return reply };

    let mut keys = std::collections::BTreeMap::new();
    let mut capabilities: Vec<(ChunkHandle, StoreId, Capability)> = vec![];
    for config in chunk_configs(&reply).into_iter().filter(|config| config.handle != ChunkHandle::HOLE) {
        let write = match state.limits().may_write_chunk(limits, config.handle) {
            None if !is_authorized_with_reply => continue,
            may_write => may_write.unwrap_or(false),
        };
        for store in &config.members {
            let key = keys.entry(*store).or_insert_with(|| StoreKey::derive(secret, *store));
            let capability = key.sign(*number, limits.client, config.handle, config.epoch, write);
            capabilities.push((config.handle, *store, capability));
        }
    }

    if capabilities.is_empty() {
        reply
    } else {
        MasterReply::Limited { reply: common::wire::encode(&reply), capabilities }
    }
}

/// Why no client can be limited to a directory at present, if so: a master or a store of an earlier build
/// would serve it like any other client, or not at all.
fn why_limits_unsupported(leader: &Leader) -> Option<String> {
    if !leader.state().has(Feature::LimitedClients) {
        return Some("not all masters know clients that are limited to a directory: upgrade them".into());
    }
    let lacking = leader.decide(|leadership, state, _| {
        leadership.leases.stores_lacking_access_format(state, CAPABILITY_FORM)
    });
    let store = lacking.into_iter().next()?;
    Some(format!("{store} does not know clients that are limited to a directory: upgrade its chunkserver"))
}

/// Waits until a client can be limited to a directory. The first one needs secrets for capabilities.
///
/// # Errors
/// A master or chunkserver has to be upgraded first.
pub(super) async fn prepare_limited_clients(leader: &Leader) -> RpcResult<()> {
    let began = Instant::now();
    loop {
        leader.ensure_linearizable().await?;
        match why_limits_unsupported(leader) {
            None => break,
            // New masters, and stores that have just registered, need a moment.
            Some(_) if began.elapsed() < Duration::from_millis(2 * SESSION_MS) => {}
            Some(why) => return deny(Code::UnknownVersion, why),
        }
        tokio::time::sleep(RECHECK_INTERVAL).await;
    }
    let has_secrets = !leader.state().access().secrets().is_empty();
    if !has_secrets {
        leader.add_secret(None).await?;
    }
    Ok(())
}
