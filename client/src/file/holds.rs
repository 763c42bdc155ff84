//! Keeps files without a name alive: replaced objects that are still read, and uploads that take long.

use crate::{Client, Inner};
use common::FileId;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

/// Interval between renewals. Even on full disks, the masters keep an unnamed file four times as long.
const RENEW_EVERY: Duration = Duration::from_secs(5);

/// The files that this client keeps alive even if they have no name.
#[derive(Default)]
pub(crate) struct OrphanHolds(Mutex<HeldFiles>);

#[derive(Default)]
struct HeldFiles {
    hold_counts: BTreeMap<FileId, usize>,
    has_renewal_task: bool,
}

/// A guard that keeps the masters from deleting a file without a name.
pub(crate) struct OrphanHold {
    client: Client,
    file: FileId,
}

impl OrphanHold {
    pub fn new(client: &Client, file: FileId) -> OrphanHold {
        let mut held = client.inner.orphan_holds.0.lock().expect("never poisoned");
        *held.hold_counts.entry(file).or_default() += 1;
        if !std::mem::replace(&mut held.has_renewal_task, true) {
            common_net::task::spawn(renew_holds(Arc::downgrade(&client.inner)));
        }
        OrphanHold { client: client.clone(), file }
    }
}

impl Drop for OrphanHold {
    fn drop(&mut self) {
        let files = &mut self.client.inner.orphan_holds.0.lock().expect("never poisoned").hold_counts;
        match files.get_mut(&self.file) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(files.remove(&self.file)),
        }
    }
}

async fn renew_holds(client: Weak<Inner>) {
    loop {
        tokio::time::sleep(RENEW_EVERY).await;
        let Some(inner) = client.upgrade() else { return };
        let files: Vec<FileId> =
            inner.orphan_holds.0.lock().expect("never poisoned").hold_counts.keys().copied().collect();
        if let Err(error) = (Client { inner }).hold(&files).await {
            tracing::debug!(%error, "cannot tell the masters which files are in use");
        }
    }
}
