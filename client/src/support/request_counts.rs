//! Counts the requests that a client sends to servers, by kind.

use common::wire::client_chunk::ClientChunk;
use common::wire::client_master::{MasterRequest, Mutation};
use std::sync::atomic::{AtomicU64, Ordering};

/// The receivers and the kinds, in the order of `Kind`.
const NAMES: [(&str, &str); 9] = [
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

/// The numbers of requests since the client was started.
#[derive(Default)]
pub(crate) struct RequestCounts([AtomicU64; NAMES.len()]);

impl RequestCounts {
    fn add(&self, kind: Kind) {
        self.0[kind as usize].fetch_add(1, Ordering::Relaxed);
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

    pub fn all(&self) -> impl Iterator<Item = ((&'static str, &'static str), u64)> {
        NAMES.into_iter().zip(&self.0).map(|(names, count)| (names, count.load(Ordering::Relaxed)))
    }
}
