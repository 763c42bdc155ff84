//! Strips are rebuilt and moved.

use crate::HANG;
use crate::faults::corruption::damage_data;
use crate::support::cairn;
use crate::support::coded::{MIB, archive_with, code};
use crate::support::files::seeded;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, until, within};
use common::limits::BLOCK_BYTES;
use common::wire::ChunkConfig;
use ops::erasure;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The strips at these positions of the first chunk are not needed to read the file.
fn read_without(c: &mut TestCluster, positions: [usize; 2], data: &[u8]) {
    let chunks = c.runtime.block_on(erasure::wait_until_coded(&c.client, b"/archive/f")).unwrap();
    let servers = erasure::servers(&c.cluster, &chunks[0]).unwrap();
    for position in positions {
        c.cluster.kill(&servers[position]).unwrap();
    }
    assert!(c.ok(&["cat", "/archive/f"]) == data);
}

#[test]
fn strips_leave_a_drained_server_and_are_rebuilt_for_a_lost_one() {
    let mut c = TestCluster::start_by(&cairn(), erasure::spec(1));
    let data = seeded(7 * MIB + 5, 1);
    let before = c.runtime.block_on(archive_with(&c.client, &data)).remove(0);
    let drained = before.members[1];
    let lost = before.members[2];
    let server = c.cluster.server_of(drained).unwrap();
    let number = server.strip_prefix("cs").unwrap();
    c.ok(&["admin", "drain", number, "--wait"]);
    let chunks = c.runtime.block_on(erasure::chunks(&c.client, b"/archive/f")).unwrap();
    let has_left = |config: &ChunkConfig| config.code().is_some() && !config.members.contains(&drained);
    assert!(chunks.iter().all(has_left), "{chunks:?}");
    c.runtime.block_on(c.client.admin().drain(common::ServerId(number.parse().unwrap()), false)).unwrap();

    c.cluster.kill(&c.cluster.server_of(lost).unwrap()).unwrap();
    c.runtime.block_on(async {
        erasure::declare_lost(&c.client, lost).await.unwrap();
        let is_rebuilt = |config: &ChunkConfig| !config.members.contains(&lost);
        let after = erasure::wait_for_chunks(&c.client, b"/archive/f", is_rebuilt).await.unwrap().remove(0);
        let changed = (0..6).filter(|position| after.members[*position] != before.members[*position]);
        assert_eq!(changed.collect::<Vec<_>>(), [1, 2]);
    });
    read_without(&mut c, [0, 3], &data);
}

/// Damages the first strip of a new file.
fn with_damaged_strip(lines: &str, data: &[u8]) -> (TestCluster, ChunkConfig) {
    let mut spec = erasure::spec(1);
    spec.chunkserver_extra += lines;
    let mut c = TestCluster::start_by(&cairn(), spec);
    let config = c.runtime.block_on(archive_with(&c.client, data)).remove(0);
    let name = c.cluster.server_of(config.members[0]).unwrap();
    c.stop(&name);
    damage_data(&c.cluster.dir().join(&name).join("data"));
    c.cluster.start(&name).unwrap();
    c.runtime.block_on(c.cluster.wait_until_healthy()).unwrap();
    (c, config)
}

fn wait_until_intact(c: &TestCluster) {
    until("a strip stays damaged", || {
        let audit = c.cairn(&["admin", "audit"]);
        String::from_utf8_lossy(&audit.stdout).contains(", 0 damaged, 0 could not be compared")
    });
}

/// Waits until the masters have heard of the damage, and a rebuild has ended. One that fails raises the epoch,
/// too.
fn wait_for_rebuild(c: &TestCluster, damaged: &ChunkConfig) {
    within(HANG, || {
        let now = c.runtime.block_on(c.client.admin().config(damaged.handle)).unwrap();
        let problems = c.runtime.block_on(c.client.admin().health_report()).unwrap().problems;
        let repairs = c.runtime.block_on(c.client.admin().repairs()).unwrap();
        let jobs = c.runtime.block_on(c.client.admin().erasure(b"/")).unwrap().jobs;
        let is_known = problems.iter().any(|problem| problem.code == "CORRUPTION");
        let has_ended = now.epoch > damaged.epoch && repairs.1 + jobs == 0;
        ensure(is_known && has_ended, || format!("{now:?} {problems:?} {repairs:?}, {jobs} jobs"))
    });
}

/// Waits until the damage is repaired. Then the strip is needed for a read.
fn check_repair(mut c: TestCluster, damaged: &ChunkConfig, data: &[u8]) {
    // The audit comes second, since it would find the damage by itself.
    wait_for_rebuild(&c, damaged);
    wait_until_intact(&c);
    read_without(&mut c, [4, 5], data);
}

#[test]
fn a_read_of_a_damaged_strip_is_decoded_and_has_it_rebuilt() {
    let data = seeded(2 * MIB, 2);
    let (c, damaged) = with_damaged_strip("", &data);
    assert!(c.ok(&["cat", "/archive/f"]) == data);
    check_repair(c, &damaged, &data);
}

#[test]
fn the_scrub_finds_a_damaged_strip_and_has_it_rebuilt() {
    let data = seeded(2 * MIB, 3);
    let (c, damaged) = with_damaged_strip("scrub_period_s = 2\n", &data);
    check_repair(c, &damaged, &data);
}

/// Changes a byte in each block on a chunkserver's disk that has this content.
fn damage_block(dir: &Path, content: &[u8]) {
    let extents = File::options().read(true).write(true).open(dir.join("data/extents/000000")).unwrap();
    let mut block = vec![0; content.len()];
    let mut damaged = 0;
    for at in (0..32 * MIB as u64).step_by(content.len()) {
        extents.read_exact_at(&mut block, at).unwrap();
        if block == content {
            extents.write_all_at(&[!block[0]], at).unwrap();
            damaged += 1;
        }
    }
    extents.sync_all().unwrap();
    assert!(damaged > 0, "{} does not have the block", dir.display());
}

#[test]
fn three_strips_that_are_damaged_in_neighbouring_blocks_are_read_and_rebuilt() {
    let mut c = TestCluster::start_by(&cairn(), erasure::spec(1));
    let data = seeded(2 * MIB, 5);
    let config = c.runtime.block_on(archive_with(&c.client, &data)).remove(0);
    for (position, strip) in data.chunks(data.len() / 4).enumerate().take(3) {
        let name = c.cluster.server_of(config.members[position]).unwrap();
        damage_block(&c.cluster.dir().join(name), strip.chunks(BLOCK_BYTES).nth(position).unwrap());
    }
    assert!(c.ok(&["cat", "/archive/f"]) == data);
    // Each rebuild takes two epochs.
    until("the strips are not rebuilt", || {
        c.runtime.block_on(c.client.admin().config(config.handle)).unwrap().epoch.0 >= config.epoch.0 + 6
    });
    // A late report of damage can have one strip rebuilt twice, while another one still waits.
    wait_until_intact(&c);
    read_without(&mut c, [4, 5], &data);
}

/// Stores are balanced only if their use differs by 512 MiB. A file with one replica fills the store of a
/// strip, and a label keeps it there.
#[test]
fn the_balance_moves_strips_away_from_a_full_store() {
    let mut spec = erasure::spec(1);
    spec.chunkserver_extra += "capacity_bytes = 3221225472\n";
    let mut c = TestCluster::start_by(&cairn(), spec);
    let data = seeded(2 * MIB, 4);
    let full = c.runtime.block_on(async {
        let full = archive_with(&c.client, &data).await[0].members[0];
        let stores = c.client.admin().stores().await.unwrap();
        let label = stores.into_iter().find(|info| info.store == full).map(|info| info.rack);
        c.client.mkdir(b"/ballast", false, 0o755).await.unwrap();
        let policy = client::Policy { replication: Some(1), label, ..client::Policy::default() };
        c.client.admin().set_policy(b"/ballast", policy).await.unwrap();
        let mut ballast = c.client.put(b"/ballast/f");
        for _ in 0..260 {
            ballast.write(&data).await.unwrap();
        }
        ballast.finish(0o644, 0, false).await.unwrap();
        full
    });
    until("the strip stays on the full store", || {
        !c.runtime.block_on(code(&c.client, "/archive/f"))[0].members.contains(&full)
    });
    read_without(&mut c, [4, 5], &data);
}

/// A coded file whose first block is lost with two stores and a damaged block on a third one.
fn with_lost_block(data: &[u8]) -> TestCluster {
    let mut c = TestCluster::start_by(&cairn(), erasure::spec(1));
    let config = c.runtime.block_on(archive_with(&c.client, data)).remove(0);
    c.runtime.block_on(c.client.admin().set_erasure(b"/archive", None)).unwrap();
    let servers = erasure::servers(&c.cluster, &config).unwrap();
    servers[1..3].iter().for_each(|name| c.cluster.kill(name).unwrap());
    damage_block(&c.cluster.dir().join(&servers[0]), &data[..BLOCK_BYTES]);
    for store in &config.members[1..3] {
        c.runtime.block_on(erasure::declare_lost(&c.client, *store)).unwrap();
    }
    c
}

/// Checks that three replicas have all blocks but the first ones of the three unreadable strips, and refuse
/// those.
fn check_replicas_around_lost_blocks(c: &TestCluster, data: &[u8]) {
    let has_replicas = |config: &ChunkConfig| config.code().is_none();
    let chunks = c.runtime.block_on(erasure::wait_for_chunks(&c.client, b"/archive/f", has_replicas));
    c.runtime.block_on(erasure::wait_until_settled(&c.client)).unwrap();
    let config = c.runtime.block_on(c.client.admin().config(chunks.unwrap()[0].handle)).unwrap();
    assert_eq!(config.members.len(), 3);
    for store in &config.members {
        for (number, block) in data.chunks(BLOCK_BYTES).enumerate() {
            let at = number * BLOCK_BYTES;
            let read = c.runtime.block_on(c.client.admin().read_replica(
                &config,
                *store,
                at as u64,
                BLOCK_BYTES as u32,
            ));
            let is_lost = [0, data.len() / 4, data.len() / 2].contains(&at);
            let expected = if is_lost { Err(Some(common::Code::Corrupt)) } else { Ok(true) };
            let found = read.as_ref().map(|parts| parts.concat() == block).map_err(|e| e.code());
            assert_eq!(found, expected, "{at} on {store}: {:?}", read.err());
        }
    }
}

#[test]
fn a_chunk_with_a_lost_block_can_be_written_to() {
    let mut data = seeded(MIB, 6);
    let c = with_lost_block(&data);
    c.runtime.block_on(c.client.write_at(b"/archive/f", 900_000, b"new")).unwrap();
    data[900_000..900_003].copy_from_slice(b"new");
    check_replicas_around_lost_blocks(&c, &data);
}

#[test]
fn the_other_bytes_of_a_chunk_with_a_lost_block_get_their_redundancy_back() {
    let data = seeded(MIB, 7);
    check_replicas_around_lost_blocks(&with_lost_block(&data), &data);
}

#[test]
fn repairs_are_listed_although_a_coded_chunk_is_lost() {
    let mut c = TestCluster::start_by(&cairn(), erasure::spec(1));
    let config = c.runtime.block_on(archive_with(&c.client, &seeded(MIB, 8))).remove(0);
    for store in &config.members[..3] {
        c.cluster.kill(&c.cluster.server_of(*store).unwrap()).unwrap();
    }
    for store in &config.members[..3] {
        c.runtime.block_on(erasure::declare_lost(&c.client, *store)).unwrap();
    }
    within(HANG, || {
        let out = c.cairn(&["admin", "repair"]);
        ensure(String::from_utf8_lossy(&out.stdout).contains("fewer than 4 of 6 strips"), || {
            format!("{out:?}")
        })
    });
}
