//! An S3 gateway in the process of a test, and requests to it.

use super::cairn;
use client::{Client, Config};
use common::wire::s3_keys::NewS3Key;
use common::{FileId, Secret};
use ops::cluster::Cluster;
use ops_drills::presigned::Signer;
use s3::{Gateway, Options};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;
use tokio::runtime::Runtime;

const KEY_ID: &str = "TESTKEYID";
const SECRET: &str = "not-very-secret";

/// Starts a gateway in this process, with an S3 key.
pub fn start_gateway(cluster: &Cluster, runtime: &Runtime, client: &Client) -> (Gateway, SocketAddr) {
    let file = cluster.dir().join("gw.toml");
    let mut add = Command::new(cairn());
    add.current_dir(cluster.dir()).args("--cluster . admin client add gw --gateway".split(' '));
    assert!(add.output().unwrap().status.success());
    let config = Config::of_file(&client::read_client_file(&file).unwrap()).unwrap();
    runtime.block_on(async {
        let gateway =
            Gateway::start(Client::connect(config).await.unwrap(), Options::default()).await.unwrap();
        // The gateway has fetched its S3 keys already, and must ask again.
        let name = "key".into();
        let id = KEY_ID.into();
        let secret = Secret(SECRET.into());
        let key = NewS3Key { name, id, secret, root: FileId::ROOT, write: true, ms: None };
        client.admin().add_s3_key(key).await.unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let serving = gateway.clone();
        tokio::spawn(async move { serving.serve(listener, std::future::pending()).await });
        (gateway, addr)
    })
}

/// Sends the head of a request with a signed URL. Each of the further `headers` ends its line.
pub fn begin_request(addr: SocketAddr, method: &str, path: &str, length: usize, headers: &str) -> TcpStream {
    let signer = Signer { gateway: addr, key_id: KEY_ID.into(), secret: SECRET.into() };
    let stream = signer.begin(method, path, length, headers).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream
}

/// All that arrives for a request with a signed URL, until the connection ends.
pub fn request(addr: SocketAddr, method: &str, path: &str, body: &str) -> String {
    let mut stream = begin_request(addr, method, path, body.len(), "");
    stream.write_all(body.as_bytes()).unwrap();
    let mut answer = String::new();
    // A reset ends it, too.
    let _ = stream.read_to_string(&mut answer);
    answer
}
