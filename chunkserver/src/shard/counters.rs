//! Counts the requests and disk operations of a store since it was opened. The store's own thread increments
//! plain numbers, and copies them into each `ShardReport`, so the data path has no lock or atomic.

use crate::shard::queue::READ_TIMEOUT;
use crate::shard::slow::SlowRequests;
use chunkserver_core::io::{DiskKind, QueryKind};
use common::metrics::{Histogram, Refusals};
use common::wire::chunk_chunk::Peer;
use common::wire::client_chunk::ClientChunkReply;
use std::time::Instant;

/// The kinds of disk operations that are measured.
pub const DISK_OPS: [&str; 3] = ["read", "write", "sync"];

/// The position of a kind in `DISK_OPS`. Allocations and releases are not measured: they wait for free space,
/// not for the disk. Neither are probes, and reads that only try the page cache.
pub fn disk_op_index(kind: &DiskKind) -> Option<usize> {
    match kind {
        DiskKind::Read { .. } | DiskKind::ReadDirect { .. } | DiskKind::Prefetch { .. } => Some(0),
        DiskKind::Write { .. } => Some(1),
        DiskKind::Sync => Some(2),
        DiskKind::Allocate { .. }
        | DiskKind::Release
        | DiskKind::ReadCached { .. }
        | DiskKind::Probe { .. } => None,
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Counters {
    /// Bytes in the answers to reads.
    pub read_bytes: u64,
    /// Latencies of reads that were answered with data.
    pub read_times: Histogram,
    /// Latencies of writes of which the store was the primary.
    pub write_times: Histogram,
    /// Latencies of disk operations, as in `DISK_OPS`.
    pub disk_times: [Histogram; DISK_OPS.len()],
    pub disk_errors: u64,
    /// Reports to the masters that a replica is slow.
    pub slow_replica_reports: u64,
    /// Bytes sent to joining replicas.
    pub copied_out_bytes: u64,
    /// Refused requests of clients.
    pub refusals: Refusals,
    pub slow: SlowRequests,
}

impl Counters {
    /// Counts a response to a client that contains this many bytes of data. `began` is the time at which the
    /// request was received; `None` if the connection has forgotten the request after `READ_TIMEOUT`.
    pub fn on_reply(&mut self, reply: &ClientChunkReply, bytes: usize, began: Option<Instant>) {
        let took_us = began.map_or(READ_TIMEOUT, |began| began.elapsed()).as_micros() as u64;
        match reply {
            ClientChunkReply::Data { .. } => {
                self.read_bytes += bytes as u64;
                self.read_times.add_time(took_us);
            }
            ClientChunkReply::Written { .. } => self.write_times.add_time(took_us),
            ClientChunkReply::Refused(refusal) => self.refusals.add(refusal.code),
            _ => {}
        }
    }

    /// Counts a message to another store that contains this many bytes of data.
    pub fn on_peer_message(&mut self, message: &Peer, bytes: usize) {
        if matches!(message, Peer::CopyData { .. }) {
            self.copied_out_bytes += bytes as u64;
        }
    }

    pub fn on_query(&mut self, kind: &QueryKind) {
        self.slow_replica_reports += u64::from(matches!(kind, QueryKind::Slow { .. }));
    }

    pub fn on_disk_op(&mut self, op: Option<usize>, began: Instant, is_done: bool) {
        if let Some(op) = op {
            self.disk_times[op].add_time(began.elapsed().as_micros() as u64);
            self.disk_errors += u64::from(!is_done);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::{Code, Serial};

    #[test]
    fn responses_are_counted_by_their_kind() {
        let mut counters = Counters::default();
        let began = Some(Instant::now());
        counters.on_reply(&ClientChunkReply::Data { pieces: vec![] }, 7, began);
        let written = ClientChunkReply::Written { offset: 0, len: 9, serial: Serial(1), replicas: 3 };
        counters.on_reply(&written, 0, began);
        counters.on_reply(&ClientChunkReply::Refused(Code::Busy.into()), 0, began);
        assert_eq!(
            (counters.read_times.count(), counters.read_bytes, counters.write_times.count()),
            (1, 7, 1)
        );
        assert_eq!(counters.refusals.iter().collect::<Vec<_>>(), [(Code::Busy, 1)]);
        // A read that the connection has forgotten was slow.
        let quick = counters.read_times.counts[0];
        counters.on_reply(&ClientChunkReply::Data { pieces: vec![] }, 1, None);
        assert_eq!((counters.read_times.count(), counters.read_times.counts[0]), (2, quick));
        assert_eq!(disk_op_index(&DiskKind::Sync).map(|op| DISK_OPS[op]), Some("sync"));
    }
}
