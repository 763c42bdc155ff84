//! Maps offsets in a file to its chunks.

use common::Serial;
use common::wire::client_master::ChunkInfo;
use std::ops::Deref;

/// The chunks of a file, as the masters described them. The last chunk's length may come from its primary.
#[derive(Clone, Debug, Default)]
pub struct Layout {
    chunks: Vec<ChunkInfo>,
    /// The snapshot through which the file is read, or 0 for the live file.
    snapshot: u64,
    /// The last sequence number of the open last chunk when its length was requested; 0 if there is none.
    serial: Serial,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkRange {
    /// Index of the chunk in the file.
    pub chunk: usize,
    /// First byte in the chunk.
    pub offset: u64,
    pub len: u64,
}

impl Layout {
    pub fn new(chunks: Vec<ChunkInfo>, snapshot: u64) -> Layout {
        Layout { chunks, snapshot, serial: Serial(0) }
    }

    /// The snapshot through which the file is read, or 0 for the live file.
    pub fn snapshot(&self) -> u64 {
        self.snapshot
    }

    /// The open last chunk's sequence number when its primary reported the length; 0 without such a chunk.
    pub fn serial(&self) -> Serial {
        self.serial
    }

    /// Sets the sequence number that the primary of the open last chunk has reported.
    pub fn set_serial(&mut self, serial: Serial) {
        self.serial = serial;
    }

    pub fn chunks(&self) -> &[ChunkInfo] {
        &self.chunks
    }

    pub fn push(&mut self, mut chunk: ChunkInfo) {
        chunk.start = self.len();
        self.chunks.push(chunk);
    }

    pub fn set_last_length(&mut self, length: u64) {
        if let Some(last) = self.chunks.last_mut() {
            last.length = length;
        }
    }

    /// Replaces the configuration of a chunk. Returns whether the file has that chunk.
    pub fn set_config(&mut self, config: common::wire::ChunkConfig) -> bool {
        let known = self.chunks.iter_mut().find(|c| c.config.handle == config.handle);
        known.map(|chunk| chunk.config = config).is_some()
    }

    pub fn len(&self) -> u64 {
        self.chunks.last().map_or(0, |c| c.start + c.length)
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Splits a range into parts that each lie in one chunk and have at most `max` bytes. Parts end at
    /// multiples of `max` in their chunk. What lies beyond the end of the file is left out.
    pub fn spans(&self, offset: u64, len: u64, max: u64) -> Vec<ChunkRange> {
        Layout::spans_of(self, offset, len, max).collect()
    }

    /// Like `spans`, but lazy: the list for a huge file would not fit into memory.
    pub fn spans_of<L: Deref<Target = Layout>>(
        layout: L,
        offset: u64,
        len: u64,
        max: u64,
    ) -> impl Iterator<Item = ChunkRange> {
        let end = offset.saturating_add(len).min(layout.len());
        let mut at = offset;
        let mut index = layout.chunks.partition_point(|c| c.start + c.length <= offset);
        std::iter::from_fn(move || {
            while at < end {
                let chunk = layout.chunks.get(index)?;
                let chunk_end = (chunk.start + chunk.length).min(end);
                if at < chunk_end {
                    let within = at - chunk.start;
                    let len = (max - within % max).min(chunk_end - at);
                    at += len;
                    return Some(ChunkRange { chunk: index, offset: within, len });
                }
                index += 1;
            }
            None
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::wire::ChunkConfig;
    use common::{ChunkHandle, Epoch, StoreId};

    fn chunk(length: u64) -> ChunkInfo {
        let config = ChunkConfig {
            handle: ChunkHandle(1),
            epoch: Epoch(1),
            primary: StoreId(1),
            members: vec![StoreId(1)],
            sealed: None,
            wait_ms: 0,
        };
        ChunkInfo { index: 0, length, config, start: 0 }
    }

    #[test]
    fn spans_cover_the_range_once_and_stop_at_the_end() {
        let mut layout = Layout::default();
        for length in [100, 0, 50, 7] {
            layout.push(chunk(length));
        }
        assert_eq!(layout.len(), 157);
        for offset in 0..160 {
            for len in 0..160 {
                let spans = layout.spans(offset, len, 16);
                let mut at = offset;
                for s in &spans {
                    assert_eq!(layout.chunks()[s.chunk].start + s.offset, at);
                    assert!(s.len > 0 && s.len <= 16);
                    assert!(s.offset + s.len <= layout.chunks()[s.chunk].length);
                    at += s.len;
                }
                assert_eq!(at, (offset + len).min(157).max(offset));
            }
        }
    }

    #[test]
    fn the_spans_of_a_huge_file_take_no_memory() {
        let layout = Layout::new(vec![chunk(1 << 62)], 0);
        let second = Layout::spans_of(&layout, 0, u64::MAX, 16).nth(1);
        assert_eq!(second, Some(ChunkRange { chunk: 0, offset: 16, len: 16 }));
    }
}
