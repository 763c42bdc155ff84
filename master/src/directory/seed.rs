//! Makes the directory of a single master that begins with a given state: after a recovery, or for a benchmark.

use crate::config::Config;
use crate::raft::disk_space::DiskSpace;
use crate::raft::image::Images;
use crate::raft::log::LogStore;
use crate::raft::{LogId, Logged, Membership, RaftEntry, RaftNode, SnapshotMeta, TypeConfig, Vote};
use anyhow::Context;
use master_core::{LogCommand, Metadata};
use openraft::Membership as Voters;
use openraft::entry::EntryPayload;
use openraft::impls::leader_id_std::LeaderId;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::vote::RaftLeaderId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// `seed` writes this many entries to the log at a time, as a busy leader does.
const ENTRIES_PER_WRITE: usize = 256;

/// Writes a Raft snapshot of the state after the entry `last`, and a log that begins after it and has a vote in
/// `term`.
pub(super) async fn write_snapshot(
    config: &Config,
    state: &Metadata,
    last: LogId,
    term: u64,
) -> anyhow::Result<LogStore> {
    let node = RaftNode::new(&config.listen);
    let voters = Voters::new(vec![BTreeSet::from([config.id])], BTreeMap::from([(config.id, node)]))?;
    let disk_space = DiskSpace::open(&config.dir.join("snapshot")).context("take room for an image")?;
    let (images, _) = Images::open(disk_space.clone())?;
    let meta = SnapshotMeta { last_log_id: Some(last), last_membership: Membership::new(Some(last), voters) };
    images.write(&meta, state).context("write the image")?;
    let mut log =
        LogStore::open(&config.dir.join("log"), config.id, disk_space).context("make the Raft log")?;
    log.save_vote(&Vote::new(term, config.id)).await.context("write the Raft log")?;
    log.purge(last).await.context("write the Raft log")?;
    Ok(log)
}

/// Makes a new master whose Raft snapshot has `state`. Its log gets committed `entries` until it has
/// `log_bytes`.
pub fn seed(
    config: &Config,
    state: &Metadata,
    entries: &mut dyn Iterator<Item = LogCommand>,
    log_bytes: u64,
) -> anyhow::Result<()> {
    super::prepare(config)?;
    let log_id = |index| LogId::new(LeaderId::new(1, config.id).to_committed(), index);
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut log = write_snapshot(config, state, log_id(1), 1).await?;

        let mut last = 1;
        while log.bytes_after(0) < log_bytes {
            let batch: Vec<_> = (last + 1..)
                .zip(entries.take(ENTRIES_PER_WRITE))
                .map(|(index, entry)| RaftEntry {
                    log_id: log_id(index),
                    payload: EntryPayload::Normal(Logged(Arc::new(entry))),
                })
                .collect();
            last = batch.last().context("there are too few entries for the log")?.log_id.index;
            log.save_committed(Some(log_id(last))).await?;
            let (sender, flushed) = TypeConfig::oneshot();
            log.append(batch, IOFlushed::signal(sender)).await?;
            flushed.await?.context("write the Raft log")?;
        }
        anyhow::Ok(())
    })?;

    super::claim(config)
}
