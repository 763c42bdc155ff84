//! Files under `4+2`: their space, and what changes them.

use crate::HANG;
use crate::support::cairn;
use crate::support::coded::{MIB, code, make_archive, used_bytes};
use crate::support::files::seeded;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, within};
use common::wire::erasure::ErasurePolicy;
use ops::erasure;
use std::collections::BTreeSet;

/// The formats of the stores' directories.
fn formats(c: &TestCluster) -> BTreeSet<i64> {
    let format = |name: String| {
        let text = std::fs::read_to_string(c.cluster.dir().join(name).join("data/meta.toml")).unwrap();
        text.parse::<toml::Table>().unwrap()["format"].as_integer().unwrap()
    };
    c.cluster.chunkservers().unwrap().into_iter().map(format).collect()
}

#[track_caller]
fn wait_for_use(c: &TestCluster, bytes: usize) {
    within(HANG, || {
        let used = c.runtime.block_on(used_bytes(&c.client));
        ensure(used.abs_diff(bytes) <= bytes / 20, || format!("the stores use {used} bytes, not {bytes}"))
    });
}

#[test]
fn strips_take_half_the_space_and_a_new_format_only_under_a_policy() {
    let c = TestCluster::start_by(&cairn(), erasure::spec(1));
    let (client, data) = (&c.client, seeded(7 * MIB + 12_345, 1));
    c.runtime.block_on(async {
        make_archive(client).await;
        client.write("/archive/f", &data).await.unwrap();
    });
    wait_for_use(&c, 3 * data.len());
    assert_eq!(formats(&c), [2].into());

    let chunks = c.runtime.block_on(code(client, "/archive/f"));
    wait_for_use(&c, 3 * data.len() / 2);
    assert!(formats(&c).contains(&3));
    assert!(c.ok(&["cat", "/archive/f"]) == data);
    c.runtime.block_on(async {
        // Each store answers for all strips, also across their borders.
        let (at, len) = (MIB / 2 - 1001, 70_000);
        for store in &chunks[0].members {
            let found = client.read_replica(&chunks[0], *store, at as u64, len as u32).await.unwrap();
            assert!(found.concat() == data[at..at + len], "{store}");
        }

        client.set_erasure(b"/archive", Some(ErasurePolicy::Off)).await.unwrap();
        let has_replicas = |config: &common::wire::ChunkConfig| config.members.len() == 3;
        erasure::wait_for_chunks(client, b"/archive/f", has_replicas).await.unwrap();
    });
    wait_for_use(&c, 3 * data.len());
    assert!(c.ok(&["cat", "/archive/f"]) == data);
}

#[test]
fn coded_files_are_changed_copied_and_deleted_like_others() {
    let c = TestCluster::start_by(&cairn(), erasure::spec(1));
    let (client, data) = (&c.client, seeded(3 * MIB + 777, 2));
    let names = ["overwritten", "appended", "truncated", "snapshot/f", "copied", "deleted"];
    let paths = names.map(|name| format!("/archive/{name}"));
    let [overwritten, appended, truncated, in_snapshot, copied, deleted] =
        paths.each_ref().map(String::as_bytes);
    let has = async |path: &[u8], wanted: &[u8]| {
        assert!(client.read(path).await.unwrap() == wanted, "{}", String::from_utf8_lossy(path));
    };
    c.runtime.block_on(async {
        make_archive(client).await;
        client.mkdir(b"/archive/snapshot", false, 0o755).await.unwrap();
        for path in &paths {
            client.write(path, &data).await.unwrap();
        }
        let opened_before = client.open(overwritten).await.unwrap();
        for path in &paths {
            code(client, path).await;
        }
        let opened_coded = client.open(overwritten).await.unwrap();

        // This is too much to go with the request, and crosses the border of two chunks.
        let (mut changed, at) = (data.clone(), 2 * MIB - 300_000);
        changed[at..at + 600_000].fill(7);
        client.write_at(overwritten, at as u64, &changed[at..at + 600_000]).await.unwrap();
        for file in [opened_before, opened_coded] {
            assert!(file.read_at(0, u64::MAX).await.unwrap() == changed);
        }

        client.appender(appended).await.unwrap().append(b"more").await.unwrap();
        has(appended, &[&data[..], b"more"].concat()).await;

        client.truncate(truncated, MIB as u64 + 5).await.unwrap();
        has(truncated, &data[..MIB + 5]).await;
        client.truncate(truncated, 2 * MIB as u64).await.unwrap();
        client.write_at(truncated, 0, b"new").await.unwrap();
        has(truncated, &[b"new", &data[3..MIB + 5], &vec![0; MIB - 5]].concat()).await;

        client.take_snapshot(b"/archive/snapshot", b"s").await.unwrap();
        client.write_at(in_snapshot, 0, b"new").await.unwrap();
        let written = [b"new", &data[3..]].concat();
        has(in_snapshot, &written).await;
        has(b"/archive/snapshot/.snapshot/s/f", &data).await;

        client.copy(&client.lookup(copied).await.unwrap(), b"/copy").await.unwrap();
        has(b"/copy", &data).await;

        client.unlink(deleted, false).await.unwrap();
        client.undelete(deleted, b"/undeleted").await.unwrap();
        has(b"/undeleted", &data).await;

        code(client, "/archive/overwritten").await;
        has(overwritten, &changed).await;

        client.delete_snapshot(b"/archive/snapshot", b"s").await.unwrap();
        for path in ["/archive", "/copy", "/undeleted"] {
            client.unlink(path.as_bytes(), true).await.unwrap();
        }
        client.empty_trash().await.unwrap();
    });
    wait_for_use(&c, 0);
}
