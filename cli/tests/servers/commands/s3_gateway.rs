//! Tests of the S3 gateway that need what no S3 client can make. `ops/suites/s3` has the tests with such clients.

use crate::support::cairn;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use client::objects::{Content, ContentTag, Crc, Put};
use client::{Client, Config};
use common::metrics::METRICS;
use common::wire::s3_keys::NewS3Key;
use common::{FileId, Secret};
use data_encoding::BASE64;
use ring::hmac;
use s3::{Gateway, Options};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

const SECRET: &[u8] = b"not-very-secret";

/// Starts a gateway in this process, with an S3 key.
fn start_gateway(c: &TestCluster) -> (Gateway, SocketAddr) {
    let file = c.cluster.dir().join("gw.toml");
    let mut add = Command::new(cairn());
    add.current_dir(c.cluster.dir()).args("--cluster . admin client add gw --gateway".split(' '));
    assert!(add.output().unwrap().status.success());
    let config = Config::of_file(&client::read_client_file(&file).unwrap()).unwrap();
    c.runtime.block_on(async {
        let gateway =
            Gateway::start(Client::connect(config).await.unwrap(), Options::default()).await.unwrap();
        // The gateway has fetched its S3 keys already, and must ask again.
        let (name, id, secret) = ("key".into(), "TESTKEYID".into(), Secret(SECRET.into()));
        let key = NewS3Key { name, id, secret, root: FileId::ROOT, write: true, ms: None };
        c.client.add_s3_key(key).await.unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (addr, serving) = (listener.local_addr().unwrap(), gateway.clone());
        tokio::spawn(async move { serving.serve(listener, std::future::pending()).await });
        (gateway, addr)
    })
}

/// All that arrives for a request with a signed URL, until the connection ends.
fn request(addr: SocketAddr, method: &str, path: &str, body: &str) -> String {
    let expires = UNIX_EPOCH.elapsed().unwrap().as_secs() + 3600;
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, SECRET);
    let signature = hmac::sign(&key, format!("{method}\n\n\n{expires}\n{path}").as_bytes());
    let signature = BASE64.encode(signature.as_ref()).replace('+', "%2B");
    let url = format!("{path}?AWSAccessKeyId=TESTKEYID&Expires={expires}&Signature={signature}");
    let head = format!("{method} {url} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n");
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream.write_all(format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes()).unwrap();
    let mut answer = String::new();
    // A reset ends it, too.
    let _ = stream.read_to_string(&mut answer);
    answer
}

#[test]
fn an_object_with_a_wrong_crc_never_arrives_whole_and_is_counted() {
    let c = TestCluster::start(1, 3);
    let (gateway, addr) = start_gateway(&c);
    c.ok(&["mkdir", "/b"]);
    assert!(request(addr, "PUT", "/b/right", "data!").starts_with("HTTP/1.1 200"));
    assert!(request(addr, "GET", "/b/right", "").ends_with("\r\n\r\ndata!"));
    for length in [1, 1 << 20] {
        c.runtime.block_on(async {
            let bucket = c.client.bucket(b"/b");
            let mut writer = bucket.writer(b"wrong");
            writer.write(format!("{}!", ".".repeat(length)).into()).await.unwrap();
            let tag = Some(ContentTag { md5: [0; 16], parts: 0, crc: Crc::Crc32(1) });
            let (staged, put) = (writer.finish().await.unwrap(), Put { tag, ..Put::default() });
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
