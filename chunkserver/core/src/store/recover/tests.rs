//! Recovery loads the newer checkpoint last, and keeps only the blocks of the older one.

use super::{join_runs, recover};
use crate::io::FileRef;
use crate::store::StoreConfig;
use crate::store::alloc::Blocks;
use crate::store::checkpoint::checkpoint_block;
use crate::store::format::{
    CHECKPOINT_BLOCK_BYTES, CHECKPOINT_HEAD_BYTES, CheckpointEntry, FormatVersion, RecordPlace, Run,
};
use crate::store::state::ChunkState;
use bytes::Bytes;
use common::wire::ChunkConfig;
use common::wire::chunk_chunk::LogPoint;
use common::{ChunkHandle, Epoch, StoreId};

const CHUNK: ChunkHandle = ChunkHandle(1);

/// Where the checkpoint with this sequence number has the data of the only chunk.
fn place(sequence: u64) -> Blocks {
    Blocks { segment: 0, block: 1000 + sequence as u32, count: 1 }
}

/// The blocks of a file with a full checkpoint, and incremental ones after it.
fn file_with(sequences: &[u64]) -> Vec<Vec<u8>> {
    let config = ChunkConfig {
        handle: CHUNK,
        epoch: Epoch(1),
        primary: StoreId(1),
        members: vec![StoreId(1)],
        sealed: None,
        wait_ms: 0,
    };
    let mut state = ChunkState::new(config);
    let mut blocks = vec![];
    let mut since = None;
    for (index, &sequence) in sequences.iter().enumerate() {
        let run = Run { segment: 0, block: place(sequence).block, len: 1, crcs: vec![0] };
        state.extents.put(0, &RecordPlace::Runs(vec![run]), LogPoint::default());

        let mut entries = vec![
            CheckpointEntry::Head { version: FormatVersion::V1, position: 0, store_tag: 0, segments: 1 },
            CheckpointEntry::WrittenBy { incarnation: 1, since },
        ];
        entries.extend(state.dump());
        let encoded: Vec<Vec<u8>> = entries.iter().map(common::wire::to_vec).collect();
        blocks.push(checkpoint_block(sequence, index as u32, true, &encoded));
        since = Some(sequence);
    }
    blocks
}

/// Checks that recovery uses the checkpoint `newer` and pins the block of `older`. Returns the files in the
/// order in which they were loaded.
fn check_recovery(files: [Vec<Vec<u8>>; 2], newer: u64, older: Option<u64>) -> Vec<u32> {
    let mut loads = vec![];
    let mut read = |file: FileRef, offset: u64, len: u32| -> Result<Bytes, String> {
        let mut bytes = vec![0u8; len as usize];
        if let FileRef::Checkpoint(slot) = file
            && let Some(block) = files[slot as usize].get(offset as usize / CHECKPOINT_BLOCK_BYTES)
        {
            bytes.copy_from_slice(&block[..len as usize]);
            if offset == 0 && bytes.len() == CHECKPOINT_BLOCK_BYTES {
                loads.push(slot);
            }
        }
        Ok(bytes.into())
    };

    let recovered = recover(StoreConfig::default(), &mut read, &|_| true).expect("a checkpoint is valid");
    assert_eq!(recovered.chunks[&CHUNK].blocks(), [place(newer)]);
    assert_eq!(recovered.pinned_blocks, Vec::from_iter(older.map(place)));
    loads
}

#[test]
fn each_file_is_loaded_once_and_the_newer_one_last() {
    assert_eq!(check_recovery([file_with(&[2]), file_with(&[3])], 3, Some(2)), [0, 1]);
    assert_eq!(check_recovery([file_with(&[4]), file_with(&[3])], 4, Some(3)), [1, 0]);
    assert_eq!(check_recovery([file_with(&[2, 4]), file_with(&[3])], 4, Some(3)), [1, 0]);
}

#[test]
fn the_remains_behind_a_rewritten_file_cause_no_second_pass() {
    let mut rewritten = file_with(&[2, 4]);
    rewritten[0] = file_with(&[6]).remove(0);
    assert_eq!(check_recovery([rewritten, file_with(&[5])], 6, Some(5)), [1, 0]);
}

#[test]
fn a_valid_head_does_not_make_a_damaged_checkpoint_the_newer_one() {
    for (damaged, older) in [(0usize, None), (1, Some(2))] {
        let mut file = file_with(&[2, 4]);
        file[damaged][CHECKPOINT_HEAD_BYTES] ^= 1;
        assert_eq!(check_recovery([file, file_with(&[3])], 3, older), [1, 0, 0, 1]);
    }
}

#[test]
fn runs_are_joined_if_they_touch_or_overlap() {
    let run = |segment: u32, block: u32, count: u32| Blocks { segment, block, count };
    let runs = vec![run(1, 2, 1), run(0, 9, 2), run(0, 1, 8), run(0, 2, 1), run(0, 10, 2), run(0, 13, 1)];
    assert_eq!(join_runs(runs), [run(0, 1, 11), run(0, 13, 1), run(1, 2, 1)]);
}
