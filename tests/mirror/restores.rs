//! What rollbacks, streams and `snapshot restore` bring back: rights, policies and homes, also under quotas.

use crate::listing::assert_equal;
use crate::run;
use crate::streams::{assert_fails, list, receive, send, write, write_secretly};
use crate::support::files::seeded;
use crate::support::test_cluster::TestCluster;

const MIB: usize = 1 << 20;

fn chmod(c: &TestCluster, path: &str, mode: u32) {
    c.runtime.block_on(c.client.set_attr(path.as_bytes(), Some(mode), None)).unwrap();
}

fn mode(c: &TestCluster, path: &str) -> u32 {
    c.runtime.block_on(c.client.lookup(path.as_bytes())).unwrap().mode
}

#[test]
fn a_rollback_over_a_quota_ends() {
    let c = TestCluster::smallest();
    write(&c, "/a/large", seeded(3 * MIB, 1));
    run(&c, "snapshot create /a 1");
    let whole = list(&c, "/a");
    write_secretly(&c, "/a/large");
    run(&c, "admin quota /a --bytes 1MiB");
    run(&c, "snapshot rollback /a 1");
    assert_equal(&whole, &list(&c, "/a"), "after the rollback");
}

#[test]
fn a_stream_that_stops_shows_nothing_under_old_rights() {
    let c = TestCluster::smallest();
    ["/a/closed/notice", "/a/open/notice", "/a/z"].iter().for_each(|path| write(&c, path, "public"));
    receive(&c, "/b", &send(&c, "1", None)).unwrap();
    for (path, mode) in [("/a", 0o750), ("/a/closed", 0o710), ("/a/z", 0o640)] {
        chmod(&c, path, mode);
    }
    write(&c, "/a/closed/salaries", "private");
    write(&c, "/a/closed/video", seeded(8 * MIB, 1));
    let stream = send(&c, "2", Some("1"));

    assert_fails(receive(&c, "/b", &stream[..4 * MIB]), "the stream ends early");
    assert_eq!(
        ["/b", "/b/closed", "/b/z", "/b/open"].map(|path| mode(&c, path)),
        [0o700, 0o700, 0o700, 0o755]
    );
    receive(&c, "/b", &stream).unwrap();
    assert_equal(&list(&c, "/a"), &list(&c, "/b"), "after the whole stream");
}

#[test]
fn a_file_with_two_names_returns_to_its_home_and_its_directory_with_its_settings() {
    for command in ["snapshot rollback /a 1", "snapshot restore /a 1"] {
        let c = TestCluster::smallest();
        run(&c, "mkdir -p /a/cache /a/keep /a/later");
        let policy = client::Policy { chunk_bytes: Some(MIB as u64), ..Default::default() };
        c.runtime.block_on(c.client.admin().set_policy(b"/a/keep", policy)).unwrap();
        run(&c, "admin quota /a/later --bytes 1GiB");
        write(&c, "/a/keep/file", seeded(MIB, 1));
        c.runtime.block_on(c.client.link(b"/a/keep/file".into(), b"/a/cache/file".into())).unwrap();
        chmod(&c, "/a/keep", 0o750);
        let state = || {
            let bytes = c.runtime.block_on(c.client.admin().usage(b"/a/keep")).unwrap().bytes;
            (bytes, mode(&c, "/a/keep"), run(&c, "admin policy /a/keep"), run(&c, "admin quota"))
        };
        let before = state();

        for line in ["snapshot create /a 1", "rm -r /a/keep", "rm -r /a/cache", "rm -r /a/later", command] {
            run(&c, line);
        }
        assert_eq!(state(), before, "{command}");
    }
}
