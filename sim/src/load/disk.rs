//! A disk with a rate, without seeks and without a cache, which works in the order of arrival. Unlike
//! `MemDisk`, it never loses power, so it keeps the buffers that it is given: gigabytes of writes cost neither
//! copies nor memory.

use bytes::Bytes;
use chunkserver_core::io::{DiskDone, DiskKind, DiskOp, FileRef};
use common::limits::BLOCK_BYTES;
use common::{Span, Time};
use std::collections::BTreeMap;

const LATENCY: Span = Span(100_000);

pub struct Disk {
    bytes_per_s: u64,
    busy_until: Time,
    /// By file and offset. They do not overlap, and zeros lie between them.
    extents: BTreeMap<(FileRef, u64), Bytes>,
}

impl Disk {
    pub fn new(bytes_per_s: u64) -> Disk {
        Disk { bytes_per_s, busy_until: Time(0), extents: BTreeMap::new() }
    }

    pub fn set_rate(&mut self, bytes_per_s: u64) {
        self.bytes_per_s = bytes_per_s;
    }

    /// Queues an operation, and returns how long it will take.
    pub fn begin(&mut self, now: Time, op: &DiskOp) -> Span {
        let bytes = match &op.kind {
            DiskKind::ReadCached { .. } => return Span(0),
            DiskKind::Read { len, .. }
            | DiskKind::ReadDirect { len, .. }
            | DiskKind::Prefetch { len, .. } => u64::from(*len),
            DiskKind::Write { data, .. } => data.len().next_multiple_of(BLOCK_BYTES) as u64,
            DiskKind::Probe { .. } | DiskKind::Sync | DiskKind::Allocate { .. } | DiskKind::Release => 0,
        };
        self.busy_until = self.busy_until.max(now) + Span(bytes * 1_000_000_000 / self.bytes_per_s);
        (self.busy_until + LATENCY).since(now)
    }

    pub fn complete(&mut self, op: DiskOp) -> DiskDone {
        let DiskOp { token, file, kind } = op;
        let mut read = Bytes::new();
        match kind {
            DiskKind::Read { offset, len } | DiskKind::ReadDirect { offset, len } => {
                read = self.read(file, offset, len as usize)
            }
            DiskKind::Write { offset, data, .. } => {
                self.erase(file, offset, offset + data.len().next_multiple_of(BLOCK_BYTES) as u64);
                self.extents.insert((file, offset), data);
            }
            DiskKind::Allocate { .. } | DiskKind::Release => self.erase(file, 0, u64::MAX),
            DiskKind::ReadCached { .. }
            | DiskKind::Prefetch { .. }
            | DiskKind::Probe { .. }
            | DiskKind::Sync => {}
        }
        DiskDone { token, result: Ok(read) }
    }

    /// Makes sure that no extent crosses this offset.
    fn split(&mut self, file: FileRef, offset: u64) {
        if let Some(((_, start), data)) = self.extents.range_mut((file, 0)..(file, offset)).next_back()
            && offset - start < data.len() as u64
        {
            let rest = data.split_off((offset - start) as usize);
            self.extents.insert((file, offset), rest);
        }
    }

    fn erase(&mut self, file: FileRef, start: u64, end: u64) {
        self.split(file, start);
        self.split(file, end);
        self.extents.extract_if((file, start)..(file, end), |_, _| true).for_each(drop);
    }

    fn read(&mut self, file: FileRef, start: u64, len: usize) -> Bytes {
        let end = start + len as u64;
        self.split(file, start);
        self.split(file, end);
        if let Some(whole) = self.extents.get(&(file, start)).filter(|data| data.len() == len) {
            return whole.clone();
        }
        let mut joined = vec![0; len];
        for ((_, offset), data) in self.extents.range((file, start)..(file, end)) {
            joined[(offset - start) as usize..][..data.len()].copy_from_slice(data);
        }
        joined.into()
    }
}
