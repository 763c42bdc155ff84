//! The space and the format of the stores follow the policy.

use crate::HANG;
use crate::support::cairn;
use crate::support::coded::{MIB, code, make_archive};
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

/// Waits until the masters know that all stores together use about this much.
#[track_caller]
fn wait_for_use(c: &TestCluster, bytes: usize) {
    within(HANG, || {
        let stores = c.runtime.block_on(c.client.admin().stores()).unwrap();
        let used: usize = stores.iter().map(|store| store.used as usize).sum();
        ensure(used.abs_diff(bytes) <= bytes / 20, || format!("the stores use {used} bytes, not {bytes}"))
    });
}

#[test]
fn strips_take_half_the_space_and_a_new_format_only_under_a_policy() {
    let c = TestCluster::start_by(&cairn(), erasure::spec(1));
    let client = &c.client;
    let data = seeded(7 * MIB + 12_345, 1);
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
        let at = MIB / 2 - 1001;
        let len = 70_000;
        for store in &chunks[0].members {
            let found = client.admin().read_replica(&chunks[0], *store, at as u64, len as u32).await.unwrap();
            assert!(found.concat() == data[at..at + len], "{store}");
        }

        client.admin().set_erasure(b"/archive", Some(ErasurePolicy::Off)).await.unwrap();
        let has_replicas = |config: &common::wire::ChunkConfig| config.members.len() == 3;
        erasure::wait_for_chunks(client, b"/archive/f", has_replicas).await.unwrap();
    });
    wait_for_use(&c, 3 * data.len());
    assert!(c.ok(&["cat", "/archive/f"]) == data);
}

/// A snapshot keeps what it needs, and a reader that knows the old length gets an error instead of zeros.
#[test]
fn a_truncation_frees_the_space_of_replicas_and_of_strips() {
    let c = TestCluster::start_by(&cairn(), erasure::spec(1));
    let client = &c.client;
    let data = seeded(32 * MIB, 2);
    let paths = ["/replicated", "/archive/coded", "/kept/f"];
    let left = 2 * MIB + 77;
    let readers = c.runtime.block_on(async {
        client.mkdir(b"/archive", false, 0o755).await.unwrap();
        client.mkdir(b"/kept", false, 0o755).await.unwrap();
        let mut readers = vec![];
        for path in paths {
            client.write(path, &data).await.unwrap();
        }
        code(client, paths[1]).await;
        client.admin().take_snapshot(b"/kept", b"before").await.unwrap();
        for path in paths {
            readers.push(client.open(path.as_bytes()).await.unwrap());
            client.truncate(path.as_bytes(), left as u64).await.unwrap();
        }
        readers
    });
    within(HANG, || {
        let stores = c.runtime.block_on(client.admin().stores()).unwrap();
        let used = stores.iter().map(|s| s.used as usize).sum();
        let needed = 3 * data.len() + left * 9 / 2;
        ensure(needed.abs_diff(used) < MIB, || format!("the stores use {used} bytes, not {needed}"))
    });
    for (path, reader) in paths.into_iter().zip(readers) {
        assert!(c.ok(&["cat", path]) == data[..left], "{path}");
        match c.runtime.block_on(reader.read_at(20 * MIB as u64, 4096)) {
            Ok(found) => assert!(path == paths[2] && found == data[20 * MIB..][..4096], "{path}"),
            Err(error) => assert_eq!(error.code(), Some(common::Code::BeyondEnd), "{path}: {error}"),
        }
    }
    assert!(c.ok(&["cat", "/kept/.snapshot/before/f"]) == data);
    c.ok(&["admin", "audit"]);
}
