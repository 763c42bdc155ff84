//! What changes files under `4+2`.

use crate::HANG;
use crate::support::cairn;
use crate::support::coded::{MIB, code, make_archive};
use crate::support::files::seeded;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, within};
use common::metrics::{STORE_CHUNKS, STORE_STAGED, STORE_USED};
use ops::erasure;

/// Returns the cluster, whose files are all deleted.
fn change_copy_and_delete() -> TestCluster {
    let c = TestCluster::start_by(&cairn(), erasure::spec(1));
    let client = &c.client;
    let data = seeded(3 * MIB + 777, 2);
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
        let mut changed = data.clone();
        let at = 2 * MIB - 300 * 1024;
        changed[at..at + 600 * 1024].fill(7);
        client.write_at(overwritten, at as u64, &changed[at..at + 600 * 1024]).await.unwrap();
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

        client.admin().take_snapshot(b"/archive/snapshot", b"s").await.unwrap();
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

        client.admin().delete_snapshot(b"/archive/snapshot", b"s").await.unwrap();
        for path in ["/archive", "/copy", "/undeleted"] {
            client.unlink(path.as_bytes(), true).await.unwrap();
        }
        client.empty_trash().await.unwrap();
    });
    c
}

#[test]
fn coded_files_are_changed_copied_and_deleted_like_others() {
    change_copy_and_delete();
}

#[test]
#[ignore = "second tier: deleted files keep their space for 20 s"]
fn changed_coded_files_leave_nothing_on_the_stores() {
    let c = change_copy_and_delete();
    // The large overwrite has left its data on the stores that refused it, which keep that for `STAGED_MS`.
    within(HANG, || {
        let [chunks, used, staged] = [STORE_CHUNKS, STORE_USED, STORE_STAGED]
            .map(|metric| erasure::sum_of_stores(&c.cluster, &metric).unwrap());
        ensure((chunks, used) == (0, staged), || {
            format!("{chunks} chunks, {used} bytes used, {staged} staged")
        })
    });
}
