//! Implements the file system operations. `Mount` calls the servers, and coordinates `view`, `locks`,
//! `directories`, `pending` and `handles`, which own the state. It never replies to the kernel.

mod attributes;
mod close;
mod create;
mod deleted_snapshots;
pub(crate) mod export;
mod holes;
mod lengths;
mod listing;
mod locking;
mod lookups;
mod losses;
pub(crate) mod names;
mod open;
mod orphans;
mod reads;
mod rights;
mod saving;
mod space;
mod succession;
pub(crate) mod writes;
pub(crate) mod xattrs;

use crate::directories::Directories;
use crate::handles::Handles;
use crate::journal::Journal;
use crate::kernel::{EntryName, Errno, Outcome};
use crate::locks::Locks;
use crate::pending::PendingChanges;
use crate::view::KernelView;
use crate::{CacheMode, Options};
use client::{Attr, Client, OpenFile};
use common::FileId;
use common::limits::NAME_BYTES_MAX;
use common::wire::path::entry_path;
use create::CreateRetries;
use fuser::FileHandle;
use futures::future::join_all;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How long an ending mount waits for its pending requests to seal chunks.
const SEAL_TIMEOUT: Duration = Duration::from_millis(500);

pub struct Mount {
    client: Client,
    cache: CacheMode,
    view: Arc<KernelView>,
    locks: Arc<Locks>,
    directories: Directories,
    pending: Arc<PendingChanges>,
    handles: Arc<Handles>,
    create_retries: CreateRetries,
}

impl Mount {
    /// Prepares to serve the directory `root`. `name` stands for the mount in the masters' lists. Call
    /// `resume` before the first request.
    pub async fn start(
        client: Client,
        journal: &Arc<Journal>,
        root: Attr,
        has_acls: bool,
        options: &Options,
        name: String,
    ) -> io::Result<Mount> {
        let cache = options.cache;
        let handles = Handles::new(journal.clone());
        let write_behind = options.write_behind.then(|| name.clone());
        let pending = Arc::new(PendingChanges::start(client.clone(), handles.clone(), write_behind).await?);
        Ok(Mount {
            view: KernelView::new(
                &client,
                journal.clone(),
                handles.clone(),
                pending.clone(),
                root,
                options,
                has_acls,
            ),
            locks: Locks::new(&client, journal.clone(), handles.clone(), name),
            directories: Directories::new(client.clone(), pending.clone(), journal.clone()),
            create_retries: CreateRetries::default(),
            client,
            cache,
            pending,
            handles,
        })
    }

    /// Flushes all data and metadata, and returns delegations and locks to the masters.
    pub async fn shut_down(&self) -> io::Result<()> {
        let sent = self.pending.shut_down().await.map_err(|error| io::Error::from_raw_os_error(error.0));
        // Data may be unwritten, since an unmount does not wait for replies to `release`. Flush all files
        // concurrently, so that timeouts of unreachable servers do not add up.
        let flush =
            self.handles.files().into_iter().filter_map(|file| self.handles.get(file)).map(async |file| {
                self.pending.send_deferred(file.file()).await;
                let synced = file.sync().await;
                let reported = file.report().await;
                synced.and(reported.inspect_err(|_| self.locks.give_up_writes(&file)))
            });
        let flushed: client::Result<()> = join_all(flush).await.into_iter().collect();
        let flushed = flushed.and(self.client.send_reports().await);
        self.send_seals().await;
        self.locks.end_lease().await;
        sent.and(flushed.map_err(io::Error::other))
    }

    pub fn view(&self) -> &Arc<KernelView> {
        &self.view
    }

    pub fn locks(&self) -> &Arc<Locks> {
        &self.locks
    }

    pub fn directories(&self) -> &Directories {
        &self.directories
    }

    pub fn pending(&self) -> &PendingChanges {
        &self.pending
    }

    /// Fails if a handle has lost data or a lock.
    pub fn check_handle(&self, file: FileId, handle: FileHandle) -> Outcome<()> {
        self.locks.table().check_lease();
        self.handles.check_not_lost(file, handle.0)
    }

    fn open_file(&self, id: FileId) -> Outcome<Arc<OpenFile>> {
        self.handles.get(id).ok_or(Errno::EBADF)
    }
}

/// The path of a name, for the masters.
fn path_of(place: &EntryName) -> Outcome<Vec<u8>> {
    let (directory, name) = place;
    if name.len() > NAME_BYTES_MAX { Err(Errno::ENAMETOOLONG) } else { Ok(entry_path(*directory, name)) }
}
