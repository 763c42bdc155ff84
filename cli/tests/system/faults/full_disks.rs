//! Tests of disks that are full of deleted files.

use crate::faults::health::problems;
use crate::support::test_cluster::TestCluster;
use common::limits::CLIENT_DEADLINE_MS;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const MIB: usize = 1 << 20;

/// Without a trash, nobody tells the masters when a deleted file is closed. Its space is freed after all
/// clients that may have it open had time to extend its life. A writer waits for that, and is refused at once
/// if there is nothing to wait for.
#[test]
fn a_writer_waits_for_the_space_of_deleted_files() {
    let mut c = TestCluster::start_with(1, 1, "capacity_bytes = 335544320\n");
    // Files may take 192 MiB: the rest is kept for chunks that grow.
    c.ok(&["admin", "policy", "/", "--replication", "1"]);
    c.ok(&["admin", "accept-size"]);
    let large = c.cluster.dir().join("large");
    std::fs::write(&large, vec![7; 176 * MIB]).unwrap();
    c.ok(&["put", large.to_str().unwrap(), "/large"]);
    std::fs::remove_file(&large).unwrap();
    let found = problems(&c, |found| found.contains_key("SPACE_LOW"));
    let remedy = found["SPACE_LOW"]["remedy"].as_str().unwrap();
    assert!(remedy.contains("delete files") && remedy.contains("`cairn admin empty-trash`"), "{remedy}");
    c.ok(&["rm", "/large"]);
    c.ok(&["admin", "empty-trash"]);
    problems(&c, BTreeMap::is_empty);

    c.ok(&["mkdir", "/d"]);
    c.ok(&["admin", "policy", "/d", "--trash", "off", "--replication", "1"]);
    let write = async |path: &[u8]| {
        c.client.create(path, true).await?;
        let file = client::OpenFile::new(&c.client, &c.client.stat_with_layout(path).await?);
        for at in (0..192 * MIB).step_by(MIB) {
            file.write(at as u64, &[7; MIB]).await?;
        }
        file.sync().await
    };
    let done = async {
        write(b"/d/first").await?;
        let began = Instant::now();
        let refused = write(b"/d/too-much").await.expect_err("there is no space for both");
        // The writer first fills the space that is left, which takes time on a busy disk.
        assert!(
            began.elapsed() < Duration::from_millis(CLIENT_DEADLINE_MS),
            "{:?}: {refused}",
            began.elapsed()
        );
        c.client.unlink(b"/d/too-much", false).await?;
        c.client.unlink(b"/d/first", false).await?;
        write(b"/d/second").await
    };
    c.runtime.block_on(done).unwrap();
    c.cluster.stop_all().unwrap();
}
