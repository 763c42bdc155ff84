//! `PendingChanges` owns the changes that programs have made and the masters do not have yet: the attributes
//! of new files, and with write-behind everything in delegated directories. It sends them, and never answers
//! the kernel. It may import `handles`, `kernel` and `journal`.

mod delegate_ahead;
mod new_contents;
mod new_file_attrs;
mod sender;
mod tree_removal;
mod write_behind;

use crate::handles::Handles;
use crate::journal::{InheritedRecords, Journal};
use crate::kernel::{EntryName, Outcome};
use client::{Client, Error};
use common::FileId;
use futures::future::join_all;
use new_file_attrs::DeferredAttrs;
use sender::WriteBehindSender;
use std::io;
use std::sync::Arc;
use tokio::sync::RwLockReadGuard;

pub struct PendingChanges {
    client: Client,
    handles: Arc<Handles>,
    new_files: DeferredAttrs,
    /// `None` unless write-behind is enabled.
    sender: Option<Arc<WriteBehindSender>>,
}

/// A name that a change touches.
#[derive(Clone, Copy)]
pub enum AffectedName<'a> {
    /// A name that the change may remove from a file.
    Unlinked(&'a EntryName),
    NewOrDirectory(&'a EntryName),
}

/// Held during a change that goes directly to the masters. Dropping it invalidates the affected names and
/// inodes in the write-behind tables.
pub struct ChangeGuard<'a> {
    sender: &'a WriteBehindSender,
    names: Vec<EntryName>,
    inodes: Vec<FileId>,
    _direct_changes: RwLockReadGuard<'a, ()>,
}

impl Drop for ChangeGuard<'_> {
    fn drop(&mut self) {
        let mut core = self.sender.core();
        self.names.iter().for_each(|place| core.forget_name(place.directory, &place.name));
        self.inodes.iter().for_each(|inode| core.forget_attr(*inode));
    }
}

impl PendingChanges {
    /// `write_behind` enables write-behind, and is the mount's name in the masters' lists.
    pub async fn start(
        client: Client,
        handles: Arc<Handles>,
        write_behind: Option<String>,
    ) -> io::Result<PendingChanges> {
        let sender = match write_behind {
            Some(name) => Some(WriteBehindSender::start(client.clone(), handles.clone(), name).await?),
            None => None,
        };
        Ok(PendingChanges { client, handles, new_files: DeferredAttrs::default(), sender })
    }

    /// Restores whether the previous worker has lost delayed changes.
    pub fn resume(&self, journal: &Arc<Journal>, inherited: &mut InheritedRecords) {
        self.sender.iter().for_each(|sender| sender.resume(journal, inherited));
    }

    /// Ends the delegations for the next worker. Call `flush_all` first.
    pub async fn hand_over(&self) {
        if let Some(sender) = &self.sender {
            sender.hand_over().await;
        }
    }

    pub fn has_write_behind(&self) -> bool {
        self.sender.is_some()
    }

    pub fn new_files(&self) -> &DeferredAttrs {
        &self.new_files
    }

    /// Prepares a direct change of these names and inodes at the masters. Flushes all delayed changes, and
    /// then the deferred attributes of the affected files, so that a crash cannot keep this change but lose
    /// earlier ones. Hold the guard until the change is done.
    pub async fn flush_for_change(
        &self,
        names: &[AffectedName<'_>],
        inodes: &[FileId],
    ) -> Outcome<Option<ChangeGuard<'_>>> {
        let guard = self.flush_delayed_for(names, inodes).await?;
        self.send_deferred_for(names, inodes).await;
        Ok(guard)
    }

    /// The second half of `flush_for_change`. Includes files that lose a name, whose deferred attributes
    /// would have a stale link count.
    async fn send_deferred_for(&self, names: &[AffectedName<'_>], inodes: &[FileId]) {
        let mut files = inodes.to_vec();
        files.extend(names.iter().filter_map(|name| match name {
            AffectedName::Unlinked(place) => self.new_files.file_named(place),
            AffectedName::NewOrDirectory(_) => None,
        }));
        join_all(files.into_iter().map(|file| self.send_deferred(file))).await;
    }

    /// The first half of `flush_for_change`, for callers that decide later whether deferred attributes are
    /// sent.
    pub async fn flush_delayed_for(
        &self,
        names: &[AffectedName<'_>],
        inodes: &[FileId],
    ) -> Outcome<Option<ChangeGuard<'_>>> {
        let Some(sender) = &self.sender else { return Ok(None) };
        let names: Vec<EntryName> = names
            .iter()
            .map(|&(AffectedName::Unlinked(place) | AffectedName::NewOrDirectory(place))| place.clone())
            .collect();
        let inodes = inodes.to_vec();
        sender.send_all().await?;
        let direct_changes = sender.direct_changes.read().await;
        {
            // Keep other programs from queueing changes of these names during the direct change.
            let mut core = sender.core();
            names.iter().for_each(|place| core.forget_name(place.directory, &place.name));
        }
        let affected: Vec<FileId> =
            names.iter().map(|place| place.directory).chain(inodes.iter().copied()).collect();
        sender.flush_inodes(&affected).await?;
        Ok(Some(ChangeGuard { sender, names, inodes, _direct_changes: direct_changes }))
    }

    /// After a change with an unknown outcome, avoids a delegation of `parent` for a while: the masters may
    /// still apply the change, and the local table would miss it.
    pub fn avoid_delegation_if_unknown<T>(&self, parent: FileId, outcome: &client::Result<T>) {
        if let (Some(sender), Err(error)) = (&self.sender, outcome)
            && !matches!(error, Error::Refused(_))
        {
            sender.record_refusal(parent, false);
        }
    }

    /// Waits until the masters know the changes of this inode that were made here.
    pub async fn flush_inode(&self, id: FileId) -> Outcome<()> {
        let Some(sender) = &self.sender else { return Ok(()) };
        sender.flush_inodes(&[id]).await
    }

    /// Waits until the masters know all changes that were made here.
    pub async fn flush_all(&self) -> Outcome<()> {
        let Some(sender) = &self.sender else { return Ok(()) };
        sender.send_all().await
    }

    /// The inode itself, or else its nearest ancestor, that the masters already know.
    pub fn nearest_sent_inode(&self, id: FileId) -> FileId {
        self.sender.as_ref().map_or(id, |sender| sender.core().known_above(id))
    }

    pub fn check_not_lost(&self) -> Outcome<()> {
        self.sender.as_ref().map_or(Ok(()), |sender| sender.check_not_lost())
    }

    /// Sends all delayed changes, and ends the delegations.
    pub async fn shut_down(&self) -> Outcome<()> {
        let Some(sender) = &self.sender else { return Ok(()) };
        sender.shut_down().await
    }
}
