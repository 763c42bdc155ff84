//! The reads that wait for a reply. Each gets a connection of its own, whose number tells the kind of read.
//! When a store replies on that connection, `OpenReads` returns what the reader has asked for.

use crate::world::clients::PendingRead;
use crate::world::range_reads::RangeRead;
use common::ChunkHandle;
use std::collections::BTreeMap;

/// Connections from this number on belong to readers.
pub(in crate::world) const FIRST_READ_CONN: u64 = 1_000_000;
/// Connections from this number on belong to readers that ask for places on disk.
pub(in crate::world) const FIRST_LOCATE_CONN: u64 = 1 << 40;
/// Connections from this number on belong to range readers.
pub(in crate::world) const FIRST_RANGE_READ_CONN: u64 = 1 << 54;

pub(in crate::world) struct OpenReads {
    /// Counts the reads of all kinds.
    counter: u64,
    bytes: BTreeMap<u64, PendingRead>,
    ranges: BTreeMap<u64, RangeRead>,
    /// Requests for the place of data on disk: chunk and first byte.
    locates: BTreeMap<u64, (ChunkHandle, u64)>,
}

impl OpenReads {
    pub fn new() -> OpenReads {
        OpenReads {
            counter: FIRST_READ_CONN,
            bytes: BTreeMap::new(),
            ranges: BTreeMap::new(),
            locates: BTreeMap::new(),
        }
    }

    pub fn begin_read(&mut self, read: PendingRead) -> u64 {
        self.counter += 1;
        self.bytes.insert(self.counter, read);
        self.counter
    }

    pub fn end_read(&mut self, conn: u64) -> Option<PendingRead> {
        self.bytes.remove(&conn)
    }

    /// A new connection for a range read, or for a request of a degraded stream.
    pub fn next_range_conn(&mut self) -> u64 {
        self.counter += 1;
        FIRST_RANGE_READ_CONN + self.counter
    }

    pub fn begin_range_read(&mut self, read: RangeRead) -> u64 {
        let conn = self.next_range_conn();
        self.ranges.insert(conn, read);
        conn
    }

    pub fn end_range_read(&mut self, conn: u64) -> Option<RangeRead> {
        self.ranges.remove(&conn)
    }

    pub fn begin_locate(&mut self, handle: ChunkHandle, offset: u64) -> u64 {
        let conn = FIRST_LOCATE_CONN + self.counter;
        self.counter += 1;
        self.locates.insert(conn, (handle, offset));
        conn
    }

    pub fn end_locate(&mut self, conn: u64) -> Option<(ChunkHandle, u64)> {
        self.locates.remove(&conn)
    }
}
