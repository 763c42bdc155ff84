//! Recognises extent segments that are older than the checkpoint, as in a directory whose files were copied
//! at different times. A segment contains its own checksums, so an older one would pass them with the data of
//! other chunks.
//!
//! Each checkpoint names the versions of the checksum pages that were written last, and recovery compares
//! them with the disk. The list follows the entries of the last block, where earlier builds expect nothing
//! and do not look.

use super::alloc::Blocks;
use super::block_counts::BlockCounts;
use super::crc::{CrcTable, PageKey, page_of};
use super::format::{CHECKPOINT_HEAD_BYTES, PAGE_PAIR_BYTES, Page};
use super::recover::{Reader, RecoverError};
use crate::io::FileRef;
use common::checksum::crc32c;
use std::collections::{BTreeSet, VecDeque};

/// Maximum number of pages in the list. Each costs one read when the store starts.
const PAGES_MAX: usize = 64;
/// Bytes of the checksum and the length that precede the encoded list.
const LIST_HEAD_BYTES: usize = 8;

/// The checksum pages that were written last, oldest first, with their versions.
#[derive(Clone, Debug, Default)]
pub struct PageVersions(VecDeque<(PageKey, u64)>);

impl PageVersions {
    /// A checkpoint writes this version of a page.
    pub(super) fn on_write(&mut self, key: PageKey, version: u64) {
        self.0.retain(|(other, _)| *other != key);
        if self.0.len() >= PAGES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((key, version));
    }

    /// A segment gives its space back, and its pages will begin again with version 0.
    pub(super) fn forget_segment(&mut self, segment: u32) {
        self.0.retain(|(key, _)| key.segment != segment);
    }

    /// Adds the list to a block of a checkpoint whose entries have this length, if it fits. The pages must be
    /// durable.
    pub(crate) fn add_to(&self, block: &mut [u8], entries_len: usize) {
        let list = common::wire::to_vec(&self.0);
        let crc = checksum(block, &list);
        let bytes = [&crc.to_le_bytes(), &(list.len() as u32).to_le_bytes(), &list[..]].concat();
        if let Some(room) = block[CHECKPOINT_HEAD_BYTES + entries_len..].get_mut(..bytes.len()) {
            room.copy_from_slice(&bytes);
        }
    }

    /// The list in a valid block of a checkpoint, if it has one.
    pub(super) fn of_block(block: &[u8], entries_len: usize) -> Option<PageVersions> {
        let (head, rest) =
            block[CHECKPOINT_HEAD_BYTES + entries_len..].split_first_chunk::<LIST_HEAD_BYTES>()?;
        let word = |at: usize| u32::from_le_bytes(head[at..at + 4].try_into().expect("4 bytes"));
        let list = rest.get(..word(4) as usize).filter(|list| checksum(block, list) == word(0))?;
        common::wire::from_slice(list).ok().map(PageVersions)
    }

    /// Fails if a page on disk is older than the listed version. Records the versions of the pages still in
    /// use in `crcs`, which has the checksums from the log. `used` are the blocks of all chunks.
    pub(super) fn verify(
        self,
        reader: &mut Reader,
        used: impl Iterator<Item = Blocks>,
        crcs: &mut CrcTable,
    ) -> Result<(), RecoverError> {
        // A page matters only if a chunk uses one of its blocks, and the replay of the log has not restored
        // that block's checksum. Skip the other pages: their segment may have been released since the
        // checkpoint, which resets their versions.
        let segments: BTreeSet<u32> = self.0.iter().map(|(key, _)| key.segment).collect();
        // Look at each block once, however many clones share it.
        let used: BlockCounts = used.filter(|blocks| segments.contains(&blocks.segment)).collect();
        let mut needed = BTreeSet::new();
        for (Blocks { segment, block, count }, _) in used.runs() {
            let on_disk = (block..block + count).filter(|block| crcs.get(segment, *block).is_err());
            needed.extend(on_disk.map(|block| page_of(segment, block).0));
        }

        for (key, version) in self.0.into_iter().filter(|(key, _)| needed.contains(key)) {
            let PageKey { segment, number } = key;
            let offset = u64::from(number) * PAGE_PAIR_BYTES;
            // Ignore a damaged page here: it affects only its own blocks, and reads will detect it.
            let pair = reader.read_bytes(FileRef::Extents(segment), offset, PAGE_PAIR_BYTES as u32).ok();
            if pair
                .and_then(|pair| Page::version_of_intact(&pair, number))
                .is_some_and(|found| found < version)
            {
                return Err(RecoverError::SegmentOlder { segment });
            }
            crcs.versions.on_write(key, version);
        }
        Ok(())
    }
}

/// The checksum covers the head of the block, too: a torn write can leave the list of an earlier checkpoint.
fn checksum(block: &[u8], list: &[u8]) -> u32 {
    crc32c(&[&block[..CHECKPOINT_HEAD_BYTES], list].concat())
}
