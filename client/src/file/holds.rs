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
pub(crate) struct Holds(Mutex<Held>);

#[derive(Default)]
struct Held {
    files: BTreeMap<FileId, usize>,
    has_task: bool,
}

/// A guard that keeps the masters from deleting a file without a name.
pub(crate) struct Hold {
    client: Client,
    file: FileId,
}

impl Hold {
    pub fn new(client: &Client, file: FileId) -> Hold {
        let mut held = client.inner.holds.0.lock().expect("never poisoned");
        *held.files.entry(file).or_default() += 1;
        if !std::mem::replace(&mut held.has_task, true) {
            tokio::spawn(renew_holds(Arc::downgrade(&client.inner)));
        }
        Hold { client: client.clone(), file }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let files = &mut self.client.inner.holds.0.lock().expect("never poisoned").files;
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
            inner.holds.0.lock().expect("never poisoned").files.keys().copied().collect();
        if let Err(error) = (Client { inner }).hold(&files).await {
            tracing::debug!(%error, "cannot tell the masters which files are in use");
        }
    }
}
