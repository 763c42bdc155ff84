//! Tests of disks that are full of deleted files, or of the holes that these have left.

use crate::HANG;
use crate::faults::health::problems;
use crate::faults::metrics::get;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, within};
use common::limits::{CLIENT_DEADLINE_MS, ORPHAN_UNEXTENDED_FULL_MS};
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

/// Every second one of many small files is deleted, and the chunkserver is killed while it compacts.
#[test]
fn a_large_file_fits_where_small_ones_were_deleted() {
    let mut c = TestCluster::start_with(1, 1, "capacity_bytes = 134217728\n");
    c.ok(&["admin", "policy", "/", "--replication", "1", "--chunk-mib", "4"]);
    let http = c.cluster.chunkserver_config("cs1").unwrap().http.unwrap();
    let metric = |series: &str| {
        let (_, page) = get(&http, "/metrics")?;
        page.lines()
            .find_map(|line| line.strip_prefix(series)?.trim().parse::<f64>().ok())
            .map(|n| n as usize)
    };
    let content = |n: usize, len: usize| {
        (0..len.div_ceil(8)).flat_map(|at| [n as u32, at as u32]).flat_map(u32::to_le_bytes).collect()
    };
    let small = |n: usize| -> Vec<u8> { content(n, 100_000 + n * 7919 % 200_000) };
    let put = async |path: &str, data: &[u8]| {
        c.client.create(path.as_bytes(), true).await?;
        let file = client::OpenFile::new(&c.client, &c.client.stat_with_layout(path.as_bytes()).await?);
        for (part, at) in data.chunks(MIB).zip((0..).step_by(MIB)) {
            file.write(at, part).await?;
        }
        file.sync().await
    };
    const FILES: usize = 520;
    const LIMIT: Duration = Duration::from_secs(120);
    for n in 0..FILES {
        c.runtime.block_on(put(&format!("/{n}"), &small(n))).unwrap();
    }
    let deleted: usize = (0..FILES).step_by(2).map(|n| small(n).len()).sum();
    let paths = (0..FILES).step_by(2).map(|n| format!("/{n}"));
    c.ok(&["rm".to_owned()].into_iter().chain(paths).collect::<Vec<_>>());
    c.ok(&["admin", "empty-trash"]);
    within(LIMIT, || {
        let moved = metric(r#"cairn_store_moved_bytes_total{store="s1",reason="compaction"}"#);
        ensure(moved > Some(0), || "the store does not compact".into())
    });
    c.cluster.kill("cs1").unwrap();
    c.cluster.start("cs1").unwrap();
    let large: Vec<u8> = content(FILES, deleted);
    // The masters still have the figure from before the kill, with space that the lost round was about to free.
    within(LIMIT, || {
        let [capacity, used] =
            ["capacity", "used"].map(|name| metric(&format!(r#"cairn_store_{name}_bytes{{store="s1"}}"#)));
        let free = capacity.zip(used).map(|(capacity, used)| capacity.saturating_sub(used));
        ensure(free >= Some(deleted), || {
            format!("the store has {free:?} bytes free, and {deleted} were deleted")
        })
    });
    within(LIMIT, || {
        let space = c.runtime.block_on(c.client.admin().space(b"/")).map_err(|error| error.to_string())?;
        let free = space.map_or(0, |space| space.free);
        ensure(free >= deleted as u64, || format!("{free} bytes are free, and {deleted} were deleted"))
    });
    c.runtime.block_on(put("/large", &large)).unwrap();
    assert!(c.ok(&["cat", "/large"]) == large);
    let kept = (1..FILES).step_by(2);
    let cat: Vec<_> = ["cat".to_owned()].into_iter().chain(kept.clone().map(|n| format!("/{n}"))).collect();
    assert!(c.ok(&cat) == kept.flat_map(small).collect::<Vec<_>>());
    c.cluster.stop_all().unwrap();
}

/// When the time for reports has passed, the oldest trash of a quota goes, and the put of a killed program no
/// longer counts. A put that began before it, and whose program waits for its input, still does.
#[test]
fn a_quota_gets_back_the_space_of_old_trash_and_of_a_killed_put() {
    let c = TestCluster::start(1, 3);
    c.ok(&["mkdir", "/q"]);
    c.ok(&["admin", "quota", "/q", "--bytes", "10MiB"]);
    for name in ["/q/old", "/q/new"] {
        c.runtime.block_on(c.client.create_with(name.as_bytes(), &[7; 6 * MIB])).unwrap();
        c.ok(&["rm", name]);
    }
    let begin = |client: &client::Client, path: &[u8]| {
        let mut writer = client.put(path);
        writer.announce(5 * MIB as u64);
        writer
    };
    let mut waiting = begin(&c.client, b"/q/waiting");
    c.runtime.block_on(waiting.prepare()).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut killed =
        begin(&runtime.block_on(client::Client::open_cluster(c.cluster.dir())).unwrap(), b"/q/killed");
    runtime.block_on(killed.prepare()).unwrap();
    // Without its runtime, a writer neither renews its file nor deletes it.
    drop(runtime);
    let accounts = || {
        let lines = String::from_utf8(c.ok(&["--json", "df", "--accounts"])).unwrap();
        let quota: serde_json::Value = serde_json::from_str(lines.lines().last().unwrap()).unwrap();
        let free = c.runtime.block_on(c.client.admin().space(b"/q")).unwrap().unwrap().free;
        [free, quota["trash"].as_u64().unwrap()].map(|bytes| bytes as usize / MIB)
    };
    within(Duration::from_millis(ORPHAN_UNEXTENDED_FULL_MS) + HANG, || {
        std::thread::sleep(Duration::from_secs(1));
        let found = accounts();
        ensure(found == [5, 6], || format!("{found:?} MiB"))
    });
    c.runtime.block_on(waiting.write(&[7; 4 * MIB])).unwrap();
    c.runtime.block_on(waiting.finish(0o644, 0, false)).unwrap();
    c.ok(&["undelete", "/q/new"]);
}
