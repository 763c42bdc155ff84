//! Backups of the masters' state.

use super::Admin;
use crate::masters::unpack;
use crate::support::error::{if_supported, needs_upgrade};
use crate::{Client, Result};
use common::Feature;
use common::wire::client_master::backups::{BackupChange, BackupStatus};
use common::wire::client_master::{MasterRequest, Mutation};

/// A stream of the masters' state, in the format of the file for `cairn master --recover`.
pub struct Backup<'a> {
    client: &'a Client,
    /// Id of the copy at the leading master.
    id: u64,
    offset: u64,
}

impl<'a> Admin<'a> {
    /// Begins an online backup of the masters' state, as of the first request for data.
    pub async fn backup(self) -> Result<Backup<'a>> {
        let status = self.status().await?;
        if !status.knows(Feature::Backups) {
            let known = status.rules.1;
            let needed = Feature::Backups.version();
            let why = format!("the leading master knows rules {known}, backups need {needed}: update it");
            return Err(needs_upgrade(why));
        }
        Ok(Backup { client: self.client, id: rand::random(), offset: 0 })
    }

    /// The last backup and the schedule. `None` if the leading master is of an earlier version.
    pub async fn backup_status(self) -> Result<Option<BackupStatus>> {
        let reply = if_supported(self.client.ask(MasterRequest::BackupStatus).await)?;
        reply.map(|reply| unpack!(reply, BackupStatus, "the last backup")).transpose()
    }

    /// Tells the masters of a backup or of its schedule. Returns false if they cannot record that yet.
    pub async fn record_backups(self, change: BackupChange) -> Result<bool> {
        if !self.status().await?.has(Feature::BackupRecords) {
            return Ok(false);
        }
        self.client.mutate(Mutation::Backups(change)).await.map(|_| true)
    }
}

impl Backup<'_> {
    /// The next part of the copy; empty after the last one.
    ///
    /// # Errors
    /// `NotFound` if the leading master has changed in the meantime, or has given up the copy because the caller
    /// paused. Then begin a new copy.
    pub async fn next(&mut self) -> Result<Vec<u8>> {
        let request = MasterRequest::Backup { id: self.id, from: self.offset };
        let bytes = unpack!(self.client.ask(request).await?, Backup, "backup")?;
        self.offset += bytes.len() as u64;
        Ok(bytes)
    }
}
