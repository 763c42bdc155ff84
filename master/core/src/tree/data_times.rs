//! Tracks when the data of files last changed. Programs can set the modification time at will, so the change
//! time is used. When a new name, owner or mode advances the change time, its earlier value is saved here, in
//! 4 bytes.

use super::Tree;
use super::packed::{PackedBlock, PackedMap};
use common::FileId;
use std::sync::Arc;

const NS_PER_S: i64 = 1_000_000_000;

#[derive(Clone, Debug)]
pub(crate) struct DataTimes {
    /// The second since 1970 in which the data changed.
    seconds: PackedMap<FileId, u32>,
    /// Whether new times are recorded, which only age-based policies need. Set at the start of each log
    /// entry.
    is_recording: bool,
}

fn second_of(ns: i64) -> u32 {
    (ns / NS_PER_S).clamp(0, u32::MAX.into()) as u32
}

impl DataTimes {
    pub fn new(seconds: PackedMap<FileId, u32>) -> DataTimes {
        DataTimes { seconds, is_recording: false }
    }

    pub fn blocks(&self) -> impl Iterator<Item = &Arc<PackedBlock<u32>>> {
        self.seconds.blocks()
    }

    pub fn forget(&mut self, id: FileId) {
        self.seconds.remove(&id);
    }

    pub fn iter(&self) -> impl Iterator<Item = (FileId, u32)> {
        self.seconds.iter().map(|(id, second)| (id, *second))
    }
}

impl Tree {
    pub fn record_data_times(&mut self, is_on: bool) {
        self.data_times.is_recording = is_on;
    }

    pub fn restore_data_times(&mut self, rows: Vec<(FileId, u32)>) {
        self.data_times.seconds.extend(rows);
    }

    /// Call this before the change time of an inode becomes `now` although its data stays.
    pub fn keep_data_time(&mut self, id: FileId, now: i64) {
        if self.data_times.is_recording
            && self.file(id).is_some()
            && !self.data_times.seconds.contains_key(&id)
        {
            let second = second_of(self.inodes[&id].ctime_ns);
            // Within the same second nothing is stored, so copying a file and setting its mode costs no
            // memory.
            if second < second_of(now) {
                self.data_times.seconds.insert(id, second);
            }
        }
    }

    /// A time since which the data of a file has not changed, in nanoseconds since 1970.
    pub fn data_time_ns(&self, id: FileId) -> Option<i64> {
        let kept =
            self.data_times.seconds.get(&id).map_or(i64::MAX, |second| (i64::from(*second) + 1) * NS_PER_S);
        Some(self.inodes.get(&id)?.ctime_ns.min(kept))
    }
}
