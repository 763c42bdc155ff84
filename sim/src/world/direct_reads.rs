//! Simulates clients on a store's host: they ask where data is on disk, read it some time later, and then
//! look at the store's validity table. P2: data that the table confirms must not be older than what was
//! acknowledged before the read.

use super::parts::oracle::AckedWrite;
use super::parts::servers::store_index;
use super::{Event, World};
use crate::disk::MemDisk;
use bytes::Bytes;
use chunkserver_core::io::{FileRef, Input};
use common::checksum::crc32c;
use common::limits::{BLOCK_BYTES, LOCATED_BYTES_MAX};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply, SegmentRange};
use common::wire::local::{Head, ValidityUpdate, slot_of};
use common::{ChunkHandle, SessionId, Span, Time};
use rand::RngExt;
use std::collections::BTreeMap;

/// Time between two requests for a place on disk.
const LOCATE_EVERY: Span = Span(7_000_000);
/// How often each place is read, and the longest time until then, in nanoseconds.
const READS_PER_LOCATION: usize = 4;
const READ_DELAY_NS_MAX: u64 = 400_000_000;
/// Number of bytes compared, enough to tell any two writes apart.
const COMPARED_BYTES: u64 = 8;
/// Each read picks among this many most recently acknowledged writes.
const RECENT_WRITES: usize = 24;

#[derive(Clone, Debug, Default)]
pub(super) struct ValidityTable {
    head: Head,
    slots: BTreeMap<u32, u64>,
}

/// Where data of a chunk is on disk, according to a store.
#[derive(Clone, Debug)]
pub(super) struct DataLocation {
    handle: ChunkHandle,
    session: SessionId,
    token: u64,
    offset: u64,
    len: u32,
    places: Vec<SegmentRange>,
}

impl ValidityTable {
    pub fn apply(&mut self, post: ValidityUpdate) {
        match post {
            ValidityUpdate::Head(head) => self.head = head,
            ValidityUpdate::Slot { slot, token: stamp } => drop(self.slots.insert(slot, stamp)),
        }
    }

    fn confirms(&self, location: &DataLocation, now: Time) -> bool {
        self.head.session == location.session
            && now < self.head.until
            && self.slots.get(&slot_of(location.handle)) == Some(&location.token)
    }
}

impl DataLocation {
    /// The compared bytes from a store's disk, if they match their checksums.
    fn bytes_at(&self, disk: &MemDisk, at: u64) -> Option<Vec<u8>> {
        let mut out = vec![0; COMPARED_BYTES as usize];
        for place in &self.places {
            let from = u64::from(place.offset);
            let to = u64::from(place.offset + place.len);

            for (i, byte) in out.iter_mut().enumerate() {
                let pos = at + i as u64;
                if !(from..to).contains(&pos) {
                    continue;
                }
                let in_run = (pos - from) as usize + place.skip as usize;
                let slice = in_run / BLOCK_BYTES;
                let len = BLOCK_BYTES.min(place.run as usize - slice * BLOCK_BYTES);
                let offset = (u64::from(place.block) + slice as u64) * BLOCK_BYTES as u64;
                let bytes = disk.read(FileRef::Extents(place.segment), offset, BLOCK_BYTES as u32);
                if crc32c(&bytes[..len]) != place.crcs[slice] {
                    return None;
                }
                *byte = bytes[in_run % BLOCK_BYTES];
            }
        }
        Some(out)
    }
}

impl World {
    pub(super) fn begin_locate(&mut self) {
        self.queue.schedule(self.now + LOCATE_EVERY, Event::Locate);
        let n = self.rng.random_range(0..self.handles.len());
        let handle = self.handles[n];
        let config = self.cached_configs[n].clone();
        let member = config.members[self.rng.random_range(0..config.members.len())];
        let store = store_index(member);
        let ends =
            self.oracle.acked().iter().filter(|a| a.handle == handle).map(|a| a.offset + a.data.len() as u64);
        let end = ends.max().unwrap_or(1);
        let offset = self.rng.random_range(0..end);
        let conn = self.reads.begin_locate(handle, offset);
        let msg = ClientChunk::Locate { handle, offset, len: LOCATED_BYTES_MAX };
        let epoch = config.epoch;
        let input = Input::Client { conn, request: 0, epoch, snapshot: 0, msg, data: Bytes::new() };
        self.send_input(store, input);
    }

    pub(super) fn on_located(&mut self, store: usize, incarnation: u64, conn: u64, msg: ClientChunkReply) {
        let Some((handle, from)) = self.reads.end_locate(conn) else { return };
        let ClientChunkReply::Located { session, token: stamp, len, places } = msg else { return };
        assert!(places.iter().all(SegmentRange::is_sound), "{places:?}");
        let location = DataLocation { handle, session, token: stamp, offset: from, len, places };
        for _ in 0..READS_PER_LOCATION {
            let at = self.now + Span(self.rng.random_range(1..READ_DELAY_NS_MAX));
            self.queue
                .schedule(at, Event::DirectRead { store, incarnation, location: Box::new(location.clone()) });
        }
    }

    pub(super) fn read_directly(&mut self, store: usize, incarnation: u64, location: DataLocation) {
        // The client notices a dead process by its closed connection, but not a paused process.
        let now = self.servers[store].local_time(self.now);
        let server = &self.servers[store];
        // The outcome of writes to a chunk that is about to be deleted is unknown.
        let is_of_use = server.validity_table.confirms(&location, now)
            && !self.truncations.is_truncated_away(location.handle, self.now);
        if server.incarnation != incarnation || server.node.is_none() || !is_of_use {
            return;
        }

        let inside = |a: &&AckedWrite| {
            a.handle == location.handle
                && a.data.len() as u64 >= COMPARED_BYTES
                && a.offset >= location.offset
                && a.offset + a.data.len() as u64 <= location.offset + u64::from(location.len)
        };
        let recent: Vec<&AckedWrite> =
            self.oracle.acked().iter().rev().filter(inside).take(RECENT_WRITES).collect();
        if recent.is_empty() {
            return;
        }

        let acked = recent[self.rng.random_range(0..recent.len())];
        let at = acked.offset + self.rng.random_range(0..=acked.data.len() as u64 - COMPARED_BYTES);
        let Some(got) = location.bytes_at(&server.disk, at) else {
            if self.plan.options.has_damage() {
                // A real client detects the checksum mismatch, and falls back to a read request.
                return;
            }
            // The blocks were reused, so the store should have revoked the validity token.
            panic!("the validity table of {} confirms {location:?}, but the data does not match", server.id);
        };

        // The newest write that overlaps the range. A write without an acknowledgement may be there, too.
        let touches = |offset: u64, len: usize| offset < at + COMPARED_BYTES && at < offset + len as u64;
        let covers = |offset: u64, len: usize| offset <= at && at + COMPARED_BYTES <= offset + len as u64;
        let same = self.oracle.acked().iter().filter(|a| a.handle == location.handle);
        let newest = same.filter(|a| touches(a.offset, a.data.len())).max_by_key(|a| a.serial);
        let newest = newest.expect("one was chosen");

        let under_way = self.writers.iter().filter(|w| w.config.handle == location.handle);
        let pending = under_way.filter_map(|w| w.pending.as_ref());
        let disturbed = pending.clone().any(|w| w.offset.is_some_and(|o| touches(o, w.data.len())));
        if disturbed || !covers(newest.offset, newest.data.len()) {
            return;
        }

        let from = (at - newest.offset) as usize;
        assert_eq!(
            got,
            newest.data[from..from + COMPARED_BYTES as usize],
            "a direct read of {} at {at} from the disk of {} is older than the acknowledgement of {}",
            location.handle,
            server.id,
            newest.serial
        );
        self.stats.reads += 1;
        self.stats.direct_reads += 1;
    }
}
