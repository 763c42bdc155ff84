//! Large objects: their long streams from stores on the same host, and many uploads at once.

use crate::HANG;
use crate::support::gateway::{begin_request, request, start_gateway};
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, within};
use std::io::{Read, Write};

const MIB: usize = 1 << 20;

#[test]
fn batches_of_direct_reads_return_the_latest_data_from_the_disk_and_from_the_cache() {
    let c = TestCluster::start(1, 3);
    let mut data: Vec<u8> = (0..6 * MIB + MIB / 2).map(|n| (n % 251) as u8).collect();
    let file = c.runtime.block_on(async {
        let mut writer = c.client.put(b"/long");
        writer.write(&data).await.unwrap();
        writer.finish(0o644, 0, false).await.unwrap();
        c.client.open(b"/long").await.unwrap()
    });
    let read = |offset: usize| c.runtime.block_on(file.read_at(offset as u64, file.len())).unwrap();

    // The first read bypasses the page cache, the second fills it, and the others find their data there.
    for offset in [0, 0, 0, MIB - 5, MIB + 5] {
        within(HANG, || {
            let before = c.client.bytes_read_here();
            assert!(read(offset) == data[offset..], "from {offset}");
            let direct = (c.client.bytes_read_here() - before) as usize;
            ensure(direct == data.len() - offset, || {
                format!("{direct} bytes were read directly from {offset}")
            })
        });
    }

    for changed in [2 * MIB..3 * MIB, 5 * MIB - 9..5 * MIB + 9] {
        data[changed.clone()].fill(255);
        c.runtime
            .block_on(c.client.write_at(b"/long", changed.start as u64, &data[changed.clone()]))
            .unwrap();
        assert!(read(0) == data, "after a write to {changed:?}");
    }
}

#[test]
fn slow_uploads_keep_no_other_upload_waiting() {
    let c = TestCluster::start(1, 3);
    let (_gateway, addr) = start_gateway(&c.cluster, &c.runtime, &c.client);
    c.ok(&["mkdir", "/b"]);
    let begin_slow_upload = |n: usize| {
        let mut upload = begin_request(addr, "PUT", &format!("/b/{n}"), 16 * MIB, "Expect: 100-continue\r\n");
        let mut status = [0; 12];
        upload.read_exact(&mut status).unwrap();
        assert_eq!(String::from_utf8_lossy(&status), "HTTP/1.1 100", "upload {n}");
        upload.write_all(b"the first bytes").unwrap();
        upload
    };
    let _slow: Vec<_> = (0..70).map(begin_slow_upload).collect();

    let data = "abc".repeat(MIB + 1);
    assert!(request(addr, "PUT", "/b/quick", &data).starts_with("HTTP/1.1 200"));
    assert!(request(addr, "GET", "/b/quick", "").ends_with(&data));
}
