//! Replicas whose data has changed on the disk: reads, the scrub and the audit.

use crate::HANG;
use crate::faults::replicas::wait_for_replicas;
use crate::support::files::seeded;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, until, within};
use common::StoreId;
use std::path::Path;
use std::time::Duration;

/// Changes a byte in each block of data of a stopped store.
pub fn damage_data(dir: &Path) {
    use std::os::unix::fs::FileExt;
    let extents =
        std::fs::OpenOptions::new().read(true).write(true).open(dir.join("extents/000000")).unwrap();
    let mut block = vec![0; 4096];
    for at in (128 * 1024..32 * 1024 * 1024u64).step_by(4096) {
        extents.read_exact_at(&mut block, at).unwrap();
        if block.iter().any(|b| *b != 0) {
            extents.write_all_at(&[block[77] ^ 4], at + 77).unwrap();
        }
    }
    extents.sync_all().unwrap();
}

#[test]
fn the_scrub_finds_a_corrupt_replica_and_replaces_it() {
    let mut c = TestCluster::start_with(1, 3, "scrub_period_s = 2\n");
    c.ok(&["admin", "accept-size"]);
    let data = seeded(3_000_000, 9);
    c.runtime.block_on(async {
        let mut file = c.client.put(b"/f");
        file.write(&data).await.unwrap();
        file.finish(0o644, 0, false).await.unwrap();
    });
    wait_for_replicas(&c);
    // Not killed: the store would then take corruption in its last log batch for writes that were never
    // acknowledged.
    c.stop("cs1");
    let earlier = c.log("cs1");
    damage_data(&c.cluster.dir().join("cs1/data"));
    c.cluster.start("cs1").unwrap();
    let config = |c: &TestCluster| {
        let attr = c.runtime.block_on(c.client.lookup(b"/f")).unwrap();
        c.runtime.block_on(c.client.layout(attr.file)).unwrap().chunks()[0].config.clone()
    };
    // The replica is removed, and then copied again.
    assert_eq!(c.copied("cs1", &earlier), data.len());
    within(Duration::from_secs(90), || {
        ensure(config(&c).members.len() >= 3, || {
            format!("{:?} {:?}", config(&c), c.runtime.block_on(c.client.admin().repairs()))
        })
    });
    // After a stall, a store may be down for a moment.
    let problem = within(Duration::from_secs(90), || {
        let mut problems = c.runtime.block_on(c.client.admin().health_report()).unwrap().problems;
        if problems.len() == 1 {
            return Ok(problems.remove(0));
        }
        Err(format!("{problems:?}"))
    });
    assert_eq!((problem.code.as_str(), problem.severity), ("CORRUPTION", client::Severity::Warning));
    assert!(problem.items[0].contains(" of cs1 (") && problem.remedy.starts_with("Nothing"), "{problem:?}");
    // A report can come just when a pass begins, but hardly each report of three stores.
    until("`admin servers` shows no progress of a scrub", || {
        let stores = String::from_utf8(c.ok(&["--json", "admin", "servers"])).unwrap();
        stores.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap()).any(|store| {
            let has_begun = store["scrub_percent"].as_f64().is_some_and(|percent| percent > 0.0);
            has_begun && store["scrubbed_ago_ms"].is_u64() && store["scrub_period_ms"] == 2000
        })
    });
    for name in ["cs2", "cs3"] {
        c.cluster.kill(name).unwrap();
    }
    let read = c.runtime.block_on(async { c.client.open(b"/f").await?.read_at(0, 1 << 30).await });
    assert!(read.unwrap() == data, "the new replica serves other data");
}

/// Too few replicas would be live without the corrupt one, so a copy of the other one is added first.
#[test]
fn a_corrupt_replica_of_two_is_replaced() {
    let mut c = TestCluster::start_with(1, 3, "scrub_period_s = 2\n");
    c.ok(&["admin", "policy", "/", "--replication", "2"]);
    let data = seeded(3_000_000, 10);
    c.runtime.block_on(async {
        let mut file = c.client.put(b"/f");
        file.write(&data).await.unwrap();
        file.finish(0o644, 0, false).await.unwrap();
    });
    let config = |c: &TestCluster| {
        let attr = c.runtime.block_on(c.client.lookup(b"/f")).unwrap();
        c.runtime.block_on(c.client.layout(attr.file)).unwrap().chunks()[0].config.clone()
    };
    for is_primary in [false, true] {
        let before = config(&c);
        let is_damaged = |store: &StoreId| (*store == before.primary) == is_primary;
        let damaged = before.members.iter().copied().find(is_damaged).unwrap();
        let is_on = |name: &&str| c.cluster.store(name).unwrap() == Some(damaged);
        let name = ["cs1", "cs2", "cs3"].into_iter().find(is_on).unwrap();
        c.stop(name);
        damage_data(&c.cluster.dir().join(name).join("data"));
        c.cluster.start(name).unwrap();
        within(Duration::from_secs(90), || {
            let now = config(&c);
            if now.members.len() == 2 && !now.members.contains(&damaged) {
                return Ok(());
            }
            Err(format!("{damaged} of {before:?} stays: {now:?}"))
        });
        // This compares the replicas.
        c.ok(&["admin", "audit"]);
        assert!(c.ok(&["cat", "/f"]) == data, "the new replica has other data");
    }
}

/// Changes the data of a write in a store's log, together with every checksum, so that no scrub can detect
/// it.
pub fn forge(log: &Path, bytes: &[u8]) {
    let mut all = std::fs::read(log).unwrap();
    let at = all.windows(bytes.len()).position(|w| w == bytes).expect("the write is in the log");
    let group =
        (0..=at / 4096).rev().map(|block| block * 4096).find(|b| all[*b..].starts_with(b"CRNL")).unwrap();
    let len = u32::from_le_bytes(all[group + 32..][..4].try_into().unwrap()) as usize;
    let records = group + 64..group + 64 + len;
    all[at + 5] ^= 1;
    for n in 0..bytes.len().div_ceil(4096) {
        let slice = n * 4096..bytes.len().min((n + 1) * 4096);
        let old = common::checksum::crc32c(&bytes[slice.clone()]).to_le_bytes();
        let new = common::checksum::crc32c(&all[at + slice.start..at + slice.end]).to_le_bytes();
        let found = all[records.clone()]
            .windows(4)
            .position(|w| w == old)
            .expect("its checksum is in the same batch");
        all[records.start + found..][..4].copy_from_slice(&new);
    }
    let crc = common::checksum::crc32c(&all[records]).to_le_bytes();
    all[group + 36..][..4].copy_from_slice(&crc);
    let crc = common::checksum::crc32c(&all[group..group + 60]).to_le_bytes();
    all[group + 60..][..4].copy_from_slice(&crc);
    std::fs::write(log, all).unwrap();
}

#[test]
fn an_audit_finds_a_copy_that_differs_though_its_checksums_are_right() {
    let mut c = TestCluster::start(1, 4);
    let record: String = seeded(3000, 77).iter().map(|b| char::from(b'a' + b % 26)).collect();
    c.ok(&["mkdir", "/d"]);
    c.ok(&["append", "/d/log", &record]);
    c.ok(&["append", "/d/other", "same everywhere"]);
    let audit = |c: &TestCluster, args: &[&str]| -> (bool, Vec<serde_json::Value>) {
        let out = c.cairn(&[&["--json", "admin", "audit"], args].concat());
        let lines = String::from_utf8(out.stdout).unwrap();
        (out.status.success(), lines.lines().map(|l| serde_json::from_str(l).unwrap()).collect())
    };
    wait_for_replicas(&c);
    let (good, said) = audit(&c, &[]);
    assert!(good && said.len() == 1, "{said:?}");
    assert_eq!(
        (&said[0]["files"], &said[0]["chunks"], &said[0]["bytes"]),
        (&2.into(), &2.into(), &3015.into())
    );

    let shown = c.ok(&["--json", "admin", "chunks", "/d/log"]);
    let chunk: serde_json::Value = serde_json::from_slice(&shown).unwrap();
    let victim = chunk["replicas"][1]["store"].as_u64().unwrap();
    let name = format!("cs{victim}");
    assert_eq!(c.cluster.store(&name).unwrap(), Some(StoreId(victim as u32)));
    c.cluster.kill(&name).unwrap();
    forge(&c.cluster.dir().join(&name).join("data/log/0000"), record.as_bytes());
    c.cluster.start(&name).unwrap();
    let found = within(HANG, || {
        let (good, said) = audit(&c, &["/d"]);
        if !good && said[0]["camps"].is_array() {
            return Ok(said);
        }
        Err(format!("{said:?}"))
    });
    assert_eq!((&found[0]["path"], &found[0]["wrong"]), (&"/d/log".into(), &serde_json::json!([victim])));
    let versions = c.cluster.dir().join("versions");
    let shown = c.cairn(&["admin", "audit", "/d", "--save", versions.to_str().unwrap()]);
    let shown = String::from_utf8(shown.stdout).unwrap();
    assert!(shown.contains(&format!("disagrees with s{victim} (")) && shown.contains(&name), "{shown}");
    let saved = std::fs::read(versions.join(format!("{}-s{victim}", chunk["handle"].as_str().unwrap())));
    let differs = saved.unwrap().iter().zip(record.as_bytes()).filter(|(a, b)| a != b).count();
    assert_eq!((differs, std::fs::read_dir(&versions).unwrap().count()), (1, 2), "one byte, two versions");
    let (good, said) = audit(&c, &["/d", "--repair"]);
    assert!(!good && said[0]["made_anew"] == victim, "{said:?}");
    c.ok(&["admin", "repair", "--wait"]);
    let (good, said) = audit(&c, &["--from", "/d/log"]);
    assert!(good && said[0]["files"] == 2, "{said:?}");
    assert_eq!(audit(&c, &["--from", "/d/other"]).1[0]["files"], 1);
    assert_eq!(c.ok(&["cat", "/d/log"]), record.as_bytes());
}

/// No third server could take a new replica, so the damaged one stays until the audit has read it.
#[test]
fn an_audit_names_a_damaged_copy() {
    let mut c = TestCluster::start(1, 2);
    c.ok(&["admin", "policy", "/", "--replication", "2"]);
    let data = seeded(3_000_000, 78);
    c.runtime.block_on(async {
        let mut file = c.client.put(b"/f");
        file.write(&data).await.unwrap();
        file.finish(0o644, 0, false).await.unwrap();
    });
    let damaged = c.cluster.store("cs2").unwrap().unwrap().0;
    c.stop("cs2");
    damage_data(&c.cluster.dir().join("cs2/data"));
    c.cluster.start("cs2").unwrap();
    let found = within(HANG, || {
        let out = c.cairn(&["--json", "admin", "audit"]);
        let lines = String::from_utf8(out.stdout).unwrap();
        let lines: Vec<serde_json::Value> = lines.lines().map(|l| serde_json::from_str(l).unwrap()).collect();
        // Before the masters know that the store is back, no chunk can be compared.
        if lines[0]["damaged"].is_array() {
            assert!(!out.status.success());
            return Ok(lines);
        }
        Err(format!("{lines:?}"))
    });
    assert_eq!((&found[0]["path"], &found[0]["damaged"]), (&"/f".into(), &serde_json::json!([damaged])));
    let sum = found.last().unwrap();
    assert_eq!((&sum["damaged"], &sum["differ"]), (&1.into(), &0.into()));
    let shown = String::from_utf8(c.cairn(&["admin", "audit"]).stdout).unwrap();
    assert!(shown.contains(&format!("does not match its checksums on s{damaged} (")), "{shown}");
    assert!(shown.contains("cs2"), "{shown}");
}

#[test]
fn files_survive_corruption_on_one_store_and_a_damaged_log_on_another() {
    use std::os::unix::fs::FileExt;
    let mut c = TestCluster::start(1, 3);
    let data = seeded(3_000_000, 9);
    c.runtime.block_on(async {
        let mut file = c.client.put(b"/f");
        file.write(&data).await.unwrap();
        file.finish(0o644, 0, false).await.unwrap();
        for i in 0..20 {
            c.client.create_with(format!("/small-{i}").as_bytes(), &seeded(1000, i)).await.unwrap();
        }
    });
    wait_for_replicas(&c);
    for name in ["cs1", "cs2"] {
        c.cluster.kill(name).unwrap();
    }
    // Flip one bit in every data block of the first store.
    let home = |name: &str| c.cluster.dir().join(name).join("data");
    let extents =
        std::fs::OpenOptions::new().read(true).write(true).open(home("cs1").join("extents/000000")).unwrap();
    let mut block = vec![0; 4096];
    let mut flipped = 0;
    for at in (128 * 1024..32 * 1024 * 1024u64).step_by(4096) {
        extents.read_exact_at(&mut block, at).unwrap();
        if block.iter().any(|b| *b != 0) {
            extents.write_all_at(&[block[77] ^ 4], at + 77).unwrap();
            flipped += 1;
        }
    }
    assert!(flipped > 700, "{flipped} blocks of data");
    extents.sync_all().unwrap();
    // Flip one bit in the first batch of the second store's log.
    let log = std::fs::OpenOptions::new().read(true).write(true).open(home("cs2").join("log/0000")).unwrap();
    let mut byte = [0];
    log.read_exact_at(&mut byte, 70).unwrap();
    log.write_all_at(&[byte[0] ^ 1], 70).unwrap();
    log.sync_all().unwrap();
    c.cluster.start("cs1").unwrap();
    c.cluster.start("cs2").unwrap();
    let told = within(HANG, || {
        let text = std::fs::read_to_string(c.cluster.dir().join("cs2/log.txt")).unwrap();
        // Its last words, too, so that the message is complete.
        if text.contains("the log is damaged") && text.contains("start with an empty one") {
            return Ok(text);
        }
        Err(text.to_string())
    });
    assert!(told.contains("case D"), "{told}");
    for _ in 0..6 {
        let out = c.scratch().join("out");
        c.ok(&["get".as_ref(), "/f".as_ref(), out.as_os_str()]);
        assert!(std::fs::read(&out).unwrap() == data);
    }
    for i in 0..20 {
        let got = c.ok(&["cat", &format!("/small-{i}")]);
        assert!(
            got == seeded(1000, i),
            "small-{i} has {} bytes\n{}",
            got.len(),
            String::from_utf8_lossy(&c.ok(&["admin", "chunks", &format!("/small-{i}")]))
        );
    }
}
