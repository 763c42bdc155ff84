//! A disk in memory that never fails.

use bytes::Bytes;
use chunkserver_core::io::{DiskDone, DiskKind, DiskOp, FileRef};
use chunkserver_core::store::checkpoint::first_checkpoint;
use chunkserver_core::store::recover::recover;
use chunkserver_core::store::{Recovered, StoreConfig};
use common::limits::{BLOCK_BYTES, LOG_BATCH_BYTES_MAX};
use std::collections::BTreeMap;

/// Data of a segment begins here; checksum pages are before it.
pub const DATA_BEGINS: u64 = 40 * 1024;

fn config(number: u32, incarnation: u64) -> StoreConfig {
    StoreConfig {
        tag: number as u64,
        incarnation,
        log_segment_bytes: 2 * LOG_BATCH_BYTES_MAX as u64,
        extent_segment_bytes: 16 << 20,
        ..StoreConfig::default()
    }
}

/// Blocks that were written, by file and number.
#[derive(Default)]
pub struct Disk {
    blocks: BTreeMap<(FileRef, u64), Bytes>,
}

impl Disk {
    /// An empty store of this number.
    pub fn format(number: u32) -> (Disk, Recovered) {
        let mut disk = Disk::default();
        disk.write(FileRef::Checkpoint(1), 0, &first_checkpoint(&config(number, 1)));
        let recovered = disk.recover(number, 1);
        (disk, recovered)
    }

    /// The store of this number, opened again by its next process.
    pub fn recover(&self, number: u32, incarnation: u64) -> Recovered {
        let mut read = |file, offset, len| Ok(self.read(file, offset, len));
        let has_room = |segment| self.blocks.keys().any(|(file, _)| *file == FileRef::Extents(segment));
        recover(config(number, incarnation), &mut read, &has_room).expect("the store is sound")
    }

    fn read(&self, file: FileRef, offset: u64, len: u32) -> Bytes {
        let mut bytes = vec![0; len as usize];
        for (n, part) in bytes.chunks_mut(BLOCK_BYTES).enumerate() {
            if let Some(block) = self.blocks.get(&(file, offset / BLOCK_BYTES as u64 + n as u64)) {
                part.copy_from_slice(block);
            }
        }
        bytes.into()
    }

    fn write(&mut self, file: FileRef, offset: u64, data: &[u8]) {
        for (n, part) in data.chunks(BLOCK_BYTES).enumerate() {
            let mut block = part.to_vec();
            block.resize(BLOCK_BYTES, 0);
            self.blocks.insert((file, offset / BLOCK_BYTES as u64 + n as u64), block.into());
        }
    }

    /// Carries out an operation.
    pub fn perform(&mut self, op: &DiskOp) -> DiskDone {
        let mut result = Bytes::new();
        match &op.kind {
            DiskKind::Read { offset, len } | DiskKind::ReadDirect { offset, len } => {
                result = self.read(op.file, *offset, *len)
            }
            DiskKind::Write { offset, data, .. } => self.write(op.file, *offset, data),
            DiskKind::Allocate { .. } | DiskKind::Release => {
                self.blocks.retain(|(file, _), _| *file != op.file)
            }
            DiskKind::Sync
            | DiskKind::ReadCached { .. }
            | DiskKind::Prefetch { .. }
            | DiskKind::Probe { .. } => {}
        }
        DiskDone { token: op.token, result: Ok(result) }
    }

    /// Changes the first byte of each block of data.
    pub fn corrupt(&mut self) {
        for ((file, number), block) in &mut self.blocks {
            if matches!(file, FileRef::Extents(_)) && number * BLOCK_BYTES as u64 >= DATA_BEGINS {
                let mut bytes = block.to_vec();
                bytes[0] ^= 1;
                *block = bytes.into();
            }
        }
    }
}
