//! Counts the requests that a client sends to servers, by kind, and the bytes that it reads and writes.

use super::boot_time::boot_time;
use client_core::stream_meter::{StreamMeter, Transfer};
use common::wire::client_chunk::ClientChunk;
use common::wire::client_master::{MasterRequest, Mutation};
use common::wire::figures::clients::{IoCounts, StreamWaits};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

/// The receivers and the kinds, in the order of `Kind`.
const KIND_LABELS: [(&str, &str); 9] = [
    ("master", "lookup"),
    ("master", "list"),
    ("master", "change"),
    ("master", "delegation"),
    ("master", "other"),
    ("store", "read"),
    ("store", "write"),
    ("store", "stat"),
    ("store", "other"),
];

#[derive(Clone, Copy)]
enum Kind {
    Lookup,
    List,
    Change,
    Delegation,
    OtherToMaster,
    Read,
    Write,
    Stat,
    OtherToStore,
}

#[derive(Default)]
pub(crate) struct RequestCounts {
    requests: [AtomicU64; KIND_LABELS.len()],
    read_bytes: AtomicU64,
    written_bytes: AtomicU64,
    streams: Arc<Mutex<StreamMeter>>,
}

pub(crate) struct MeasuredTransfer {
    streams: Arc<Mutex<StreamMeter>>,
    transfer: Transfer,
    is_delivered: bool,
}

impl MeasuredTransfer {
    pub fn on_delivered(mut self) {
        self.is_delivered = true;
    }
}

impl Drop for MeasuredTransfer {
    fn drop(&mut self) {
        self.streams.lock().expect("never poisoned").on_ended(boot_time(), &self.transfer, self.is_delivered);
    }
}

impl RequestCounts {
    fn add(&self, kind: Kind) {
        self.requests[kind as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub fn add_to_master(&self, request: &MasterRequest) {
        self.add(match request {
            MasterRequest::Stat { .. } | MasterRequest::Lookup { .. } => Kind::Lookup,
            MasterRequest::List { .. } | MasterRequest::ListPlus { .. } => Kind::List,
            MasterRequest::Mutate { mutation: Mutation::Delegation(_), .. } => Kind::Delegation,
            MasterRequest::Mutate { .. } => Kind::Change,
            _ => Kind::OtherToMaster,
        });
    }

    pub fn add_to_store(&self, request: &ClientChunk) {
        self.add(match request {
            ClientChunk::Read { .. } | ClientChunk::ReadStrip { .. } => Kind::Read,
            ClientChunk::Write { .. } => Kind::Write,
            ClientChunk::Stat { .. } => Kind::Stat,
            _ => Kind::OtherToStore,
        });
    }

    pub fn add_read(&self, bytes: u64) {
        self.read_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub fn add_written(&self, bytes: u64) {
        self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Measures the wait of a request's stream, until the result is dropped.
    pub fn measure(&self, transfer: Transfer) -> MeasuredTransfer {
        self.streams.lock().expect("never poisoned").on_begun(boot_time(), &transfer);
        MeasuredTransfer { streams: self.streams.clone(), transfer, is_delivered: false }
    }

    /// The waits of streams since the last call.
    pub fn take_waits(&self) -> StreamWaits {
        self.streams.lock().expect("never poisoned").take(boot_time())
    }

    pub fn totals(&self) -> IoCounts {
        let to = |receiver| self.all().filter(|((to, _), _)| *to == receiver).map(|(_, count)| count).sum();
        IoCounts {
            master_requests: to("master"),
            store_requests: to("store"),
            read_bytes: self.read_bytes.load(Ordering::Relaxed),
            written_bytes: self.written_bytes.load(Ordering::Relaxed),
        }
    }

    pub fn all(&self) -> impl Iterator<Item = ((&'static str, &'static str), u64)> {
        KIND_LABELS
            .into_iter()
            .zip(&self.requests)
            .map(|(names, count)| (names, count.load(Ordering::Relaxed)))
    }
}
