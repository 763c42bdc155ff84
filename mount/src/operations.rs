//! Implements the file system operations. They call the servers, and never reply to the kernel.
//!
//! `Mount` holds the client and the owners of the state: `view`, `locks`, `directories`, `pending` and
//! `handles`. Its own methods create, write, lock and close files, and take the mount over from another
//! worker. Each job below has a type without state, whose fields say what it borrows. `Mount` lends one for
//! the length of a call, as in `mount.names().rename(..)`.
//!
//! | Type | Job | Builds on |
//! |---|---|---|
//! | `Calls` | The order of calls after a kill | |
//! | `Stats` | Current attributes | |
//! | `Saver` | Dirty marks; flushes of all files | |
//! | `LossChecks` | Errors for lost writes | |
//! | `Reader` | Reads | |
//! | `Orphans` | Deleted files that are in use | |
//! | `Lookups`, `Lister`, `Names` | Finding, listing and changing names | `Stats` |
//! | `Refresher` | The kernel's lengths and pages | `Stats` |
//! | `Rights` | Set-id bits and owners | `Stats` |
//! | `Opener` | New handles | `Stats`, `Refresher`, `Rights` |
//! | `AttrWriter` | Changes of attributes | `Stats`, `Rights`, `Saver` |
//! | `Xattrs` | Extended attributes | `Rights`, `AttrWriter` |

mod attributes;
pub(crate) mod calls;
mod close;
pub(crate) mod copies;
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
mod stats;
mod succession;
pub(crate) mod writes;
pub(crate) mod xattrs;

use crate::Options;
use crate::directories::Directories;
use crate::handles::Handles;
use crate::handles::unfinished::Subject;
use crate::journal::Journal;
use crate::kernel::{EntryName, Errno, Outcome};
use crate::locks::{Locks, WriteBack};
use crate::pending::PendingChanges;
use crate::view::KernelView;
use client::{Attr, Client};
use common::limits::NAME_BYTES_MAX;
use common::wire::path::entry_path;
use futures::future::join_all;
use std::io;
use std::sync::Arc;

pub struct Mount {
    client: Client,
    view: Arc<KernelView>,
    locks: Arc<Locks>,
    directories: Directories,
    pending: Arc<PendingChanges>,
    handles: Arc<Handles>,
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
        let handles = Handles::new(journal.clone());
        let write_behind = options.write_behind.then(|| name.clone());
        let pending = Arc::new(PendingChanges::start(client.clone(), handles.clone(), write_behind).await?);
        let view = KernelView::new(
            &client,
            journal.clone(),
            handles.clone(),
            pending.clone(),
            root,
            options,
            has_acls,
        );
        let mapped = view.clone();
        let write_back: WriteBack = Box::new(move |file| {
            let view = mapped.clone();
            Box::pin(async move { view.write_back(file).await })
        });
        Ok(Mount {
            view,
            locks: Locks::new(&client, journal.clone(), handles.clone(), name, write_back),
            directories: Directories::new(client.clone(), pending.clone(), journal.clone()),
            client,
            pending,
            handles,
        })
    }

    /// Flushes all data and metadata, and returns delegations and locks to the masters. No change may follow.
    pub async fn shut_down(&self) -> io::Result<()> {
        let sent = self.pending.shut_down().await.map_err(|error| io::Error::from_raw_os_error(error.0));
        // Data may be unwritten, since an unmount does not wait for replies to `release`. Flush all files
        // concurrently, so that timeouts of unreachable servers do not add up.
        let flush =
            self.handles.files().into_iter().filter_map(|file| self.handles.get(file)).map(async |file| {
                self.handles.unfinished().wait_for([Subject::Inode(file.file())]).await;
                self.pending.send_deferred(file.file()).await;
                let synced = file.sync().await;
                let reported = file.report().await;
                synced.and(reported.inspect_err(|_| self.locks.give_up_writes(&file)))
            });
        let flushed: client::Result<()> = join_all(flush).await.into_iter().collect();
        let flushed = flushed.and(self.client.write_reports().send().await);
        self.saver().send_seals().await;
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
}

/// The path of a name, for the masters.
fn path_of(place: &EntryName) -> Outcome<Vec<u8>> {
    let EntryName { directory, name } = place;
    if name.len() > NAME_BYTES_MAX { Err(Errno::ENAMETOOLONG) } else { Ok(entry_path(*directory, name)) }
}
