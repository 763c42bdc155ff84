//! Tests of the S3 gateway that need what no S3 client can make. `tests/suites/s3` has the tests with such
//! clients.

use crate::support::gateway::{request, start_gateway};
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use client::objects::{Content, ContentTag, Crc, Put};
use common::metrics::METRICS;

#[test]
fn an_object_with_a_wrong_crc_never_arrives_whole_and_is_counted() {
    let c = TestCluster::start(1, 3);
    let (gateway, addr) = start_gateway(&c.cluster, &c.runtime, &c.client);
    c.ok(&["mkdir", "/b"]);
    assert!(request(addr, "PUT", "/b/right", "data!").starts_with("HTTP/1.1 200"));
    assert!(request(addr, "GET", "/b/right", "").ends_with("\r\n\r\ndata!"));
    for length in [1, 1 << 20] {
        c.runtime.block_on(async {
            let bucket = c.client.bucket(b"/b");
            let mut writer = bucket.writer(b"wrong");
            writer.write(format!("{}!", ".".repeat(length)).into()).await.unwrap();
            let tag = Some(ContentTag { md5: [0; 16], parts: 0, crc: Crc::Crc32(1) });
            let staged = writer.finish().await.unwrap();
            let put = Put { tag, ..Put::default() };
            bucket.put(b"wrong", Content::Staged(&staged), put).await.unwrap();
        });
        assert!(!request(addr, "GET", "/b/wrong", "").ends_with('!'), "{length}");
    }
    until("requests are still active", || gateway.metrics().contains("\ncairn_s3_requests_active 0\n"));
    let metrics = gateway.metrics();
    for line in [
        "cairn_s3_wrong_checksums_total 2",
        "cairn_s3_requests_total{op=\"GetObject\",status=\"cut\"} 2",
        "cairn_s3_requests_total{op=\"GetObject\",status=\"200\"} 1",
        "cairn_s3_request_seconds_count{op=\"PutObject\"} 1",
        "cairn_s3_bytes_total{direction=\"in\"} 5",
    ] {
        assert!(metrics.lines().any(|found| found == line), "{line} is not in\n{metrics}");
    }
    let mut names = METRICS.iter().map(|metric| metric.name).filter(|name| name.starts_with("cairn_s3_"));
    assert_eq!(names.find(|name| !metrics.contains(name)), None);
}
