//! A log that has lost its end is refused, and none that a crash can leave.

use crate::{IN_SEGMENT, append, entry_of, open_log, write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

fn segment(home: &Path, number: u64) -> PathBuf {
    home.join(format!("log/{number:012}.log"))
}

fn refusal(home: &Path) -> String {
    open_log(home).err().expect("it must not open").to_string()
}

#[tokio::test]
async fn a_log_without_its_newest_segments_is_refused_each_time() {
    let dir = TempDir::new().unwrap();
    let entries = (0..IN_SEGMENT + 50).map(|index| entry_of(1, index)).collect();
    write(&mut open_log(dir.path()).unwrap(), entries).await;
    for lost in [2, 1] {
        std::fs::remove_file(segment(dir.path(), lost)).unwrap();
        assert!(refusal(dir.path()).contains("000000000002.log of the Raft log is missing"));
    }
}

#[tokio::test]
async fn a_segment_without_its_last_batches_is_refused() {
    let dir = TempDir::new().unwrap();
    let mut log = open_log(dir.path()).unwrap();
    for index in 0..10 {
        append(&mut log, index..index + 1).await;
    }
    log.record_end();
    drop(log);
    // Each batch takes one block: first the one with the state, then ten others.
    let file = std::fs::File::options().write(true).open(segment(dir.path(), 1)).unwrap();
    file.write_all_at(&[0; 2 * 4096], 9 * 4096).unwrap();
    assert!(refusal(dir.path()).contains("lacks its last 2 batches"));
}

#[tokio::test]
async fn an_outdated_incomplete_or_missing_record_of_the_end_is_written_again() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("log-end");
    let mut log = open_log(dir.path()).unwrap();
    append(&mut log, 0..10).await;
    let outdated = std::fs::read(&path).unwrap();
    log.record_end();
    drop(log);
    let good = std::fs::read(&path).unwrap();
    let torn = [&outdated[..10], &good[10..]].concat();
    for left in [Some(outdated), Some(torn), Some(vec![]), Some(vec![0; 20]), Some(vec![0xff; 30]), None] {
        left.as_ref()
            .map_or_else(|| std::fs::remove_file(&path), |left| std::fs::write(&path, left))
            .unwrap();
        open_log(dir.path()).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), good, "{left:?}");
    }
}
