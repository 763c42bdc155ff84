//! A client that is limited to a directory: its mount, and what the data ports of the stores refuse it.

use crate::support::cairn;
use crate::support::files::names;
use crate::support::mounted_cluster::MountedCluster;
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use client::{Client, ClientFile, Config};
use common::wire::Caller;
use common::wire::client_chunk::{Capability, ClientChunk, ClientChunkReply, LimitedRequest};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::{ChunkHandle, Code, StoreId};
use common_net::{Conn, Credential, Expected, Introduction, Masters, NetError, Wait};
use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(10);

pub fn introduction(file: &ClientFile) -> Introduction {
    let credential = Credential::of(file).unwrap().unwrap();
    let cluster = credential.cluster();
    let credentials = Some(credential).into();
    Introduction { caller: Caller::Client, cluster, credentials, snapshot: Arc::default() }
}

/// What the masters give a limited client for a file: for each store, a capability for the file's chunk.
async fn capabilities(file: &ClientFile, path: &str) -> Vec<(ChunkHandle, StoreId, Capability)> {
    let masters = Masters::new_as(introduction(file), file.masters.clone());
    let request = MasterRequest::Lookup { path: path.into() };
    match masters.ask(&request, Wait::Short, Instant::now() + LIMIT).await.unwrap() {
        MasterReply::Limited { capabilities, .. } => capabilities,
        other => panic!("{other:?}"),
    }
}

/// The code with which a store refuses a request, if it does.
async fn refusal(conn: &Conn, epoch: u64, request: ClientChunk, with: Option<Capability>) -> Option<Code> {
    let began = Instant::now();
    loop {
        let answer = match with {
            Some(capability) => {
                let request = LimitedRequest { capability, request: request.clone() };
                conn.call(&request, epoch, vec![], LIMIT).await
            }
            None => conn.call(&request, epoch, vec![], LIMIT).await,
        };
        match answer {
            // The store asks the masters for the rights of a new client.
            Ok((ClientChunkReply::Refused(refusal), _)) if refusal.code == Code::Busy => {
                assert!(began.elapsed() < LIMIT, "the store does not hear of the client");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            Ok((ClientChunkReply::Refused(refusal), _)) | Err(NetError::Refused { refusal, .. }) => {
                return Some(refusal.code);
            }
            Ok(_) => return None,
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn a_limited_client_works_within_its_directory_and_reaches_nothing_else() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedCluster::start(1, 3, &[]);
    fs::create_dir_all(m.at("build/dir")).unwrap();
    fs::write(m.at("build/old"), "old").unwrap();
    let secret = fs::File::create(m.at("secret")).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&secret, b"secret", 0).unwrap();
    secret.sync_all().unwrap();

    let home = tempfile::tempdir().unwrap();
    for args in [&["build"][..], &["reader", "--read-only"]] {
        let mut command = Command::new(cairn());
        command.current_dir(&home).arg("--cluster").arg(m.cluster.dir()).args(["admin", "client", "add"]);
        let out = command.args(args).args(["--path", "/build"]).output().unwrap();
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    }
    let [build, reader] =
        ["build.toml", "reader.toml"].map(|name| client::read_client_file(&home.path().join(name)).unwrap());

    let limited = m.again_as(&home.path().join("build.toml"), "limited", &[]);
    let at = |name: &str| limited.point.join(name);
    assert_eq!(names(&limited.point), ["dir", "old"]);
    assert_eq!(fs::read(at("old")).unwrap(), b"old");
    let long: Vec<u8> = (0..5 << 20).map(|n| (n / 7) as u8).collect();
    fs::write(at("new"), &long).unwrap();
    fs::rename(at("new"), at("dir/renamed")).unwrap();
    fs::rename(at("old"), at("older")).unwrap();
    assert!(fs::read(at("dir/renamed")).unwrap() == long);
    until("another mount sees something else", || {
        names(&m.at("build")) == ["dir", "older"] && fs::read(m.at("build/dir/renamed")).unwrap() == long
    });
    fs::write(m.at("build/dir/by others"), "text").unwrap();
    until("the limited client does not see the changes of others", || {
        fs::read(at("dir/by others")).is_ok_and(|text| text == b"text")
    });

    let behind = m.again_as(&home.path().join("build.toml"), "behind", &["--write-behind"]);
    fs::create_dir_all(behind.point.join("leaves/below")).unwrap();
    (0..20).for_each(|n| fs::write(behind.point.join(format!("leaves/below/{n}")), "delayed").unwrap());
    let below = fs::File::open(behind.point.join("leaves/below")).unwrap();
    fs::rename(m.at("build/leaves"), m.at("left")).unwrap();
    assert_eq!(fs::read(m.at("left/below/19")).unwrap(), b"delayed");
    let outside = format!("/proc/self/fd/{}/outside", std::os::fd::AsRawFd::as_raw_fd(&below));
    assert!(fs::write(outside, "").is_err(), "it creates a file in a directory that has left its own");
    drop((below, behind));

    let run = |args: &[&str]| {
        let mut command = Command::new(cairn());
        command.current_dir(&home).args(["--cluster", "build.toml"]).args(args).output().unwrap()
    };
    fs::write(home.path().join("long"), &long).unwrap();
    assert!(run(&["put", "long", "/build/dir/long"]).status.success());
    assert!(run(&["cp", "-r", "/build/dir", "/build/copy"]).status.success());
    fs::remove_dir_all(at("copy")).unwrap();
    let slow = run(&["admin", "slow"]);
    let said = String::from_utf8(slow.stderr).unwrap();
    assert!(said.contains("the credential file does not allow this"), "{said}");

    // A store that has stalled may have left the chunk.
    until("the chunks lack replicas", || {
        m.runtime.block_on(m.client.admin().health()).unwrap().lacking() == 0
    });
    only_capabilities_open_chunks(&m, &build, &reader);
    new_secrets_interrupt_no_reader(&m, &build, &long);
    fs::write(at("dir/last"), "after the new secrets").unwrap();
    assert_eq!(fs::read(m.at("build/dir/last")).unwrap(), b"after the new secrets");
    assert_eq!(fs::read(m.at("secret")).unwrap(), b"secret");
}

/// A store serves a limited client only with a capability for this client, chunk, store and right.
fn only_capabilities_open_chunks(m: &MountedCluster, build: &ClientFile, reader: &ClientFile) {
    m.runtime.block_on(async {
        let chunk = async |path: &[u8]| {
            let file = m.client.lookup(path).await.unwrap().file;
            m.client.layout(file).await.unwrap().chunks()[0].config.clone()
        };
        let own = chunk(b"/build/dir/renamed").await;
        let secret = chunk(b"/secret").await;
        let given = capabilities(build, "/build/dir/renamed").await;
        let to_read = capabilities(reader, "/build/dir/renamed").await;
        assert!(given.iter().all(|(handle, ..)| *handle == own.handle));
        for info in m.client.admin().stores().await.unwrap() {
            let addr = info.addr.to_string();
            let expected = Expected::Server(info.server);
            let dial = async |file| Conn::dial_as(&addr, &introduction(file), expected, LIMIT).await.unwrap();
            let as_build = dial(build).await;
            let as_reader = dial(reader).await;
            let of = |all: &[(ChunkHandle, StoreId, Capability)], here: bool| {
                all.iter().find(|(_, store, _)| (*store == info.store) == here).map(|(.., one)| *one)
            };
            let ours = of(&given, true);
            let read = of(&to_read, true);
            let stat = |handle| ClientChunk::Stat { handle };
            let truncated = ClientChunk::Truncated { handle: own.handle, within: false };
            let cases = [
                ("its own chunk", &as_build, &own, stat(own.handle), ours, None),
                ("no capability", &as_build, &own, stat(own.handle), None, Some(Code::NoCapability)),
                ("another chunk", &as_build, &secret, stat(secret.handle), ours, Some(Code::NoCapability)),
                (
                    "no capability, another chunk",
                    &as_build,
                    &secret,
                    stat(secret.handle),
                    None,
                    Some(Code::NoCapability),
                ),
                (
                    "of another store",
                    &as_build,
                    &own,
                    stat(own.handle),
                    of(&given, false),
                    Some(Code::NoCapability),
                ),
                ("of another client", &as_reader, &own, stat(own.handle), ours, Some(Code::NoCapability)),
                ("the reader's own", &as_reader, &own, stat(own.handle), read, None),
                ("to read, for a change", &as_reader, &own, truncated, read, Some(Code::NoCapability)),
            ];
            for (name, conn, config, request, with, expected) in cases {
                let found = refusal(conn, config.epoch.0, request, with).await;
                assert_eq!(found, expected, "{name}, at {}", info.store);
            }
        }
    });
}

/// A rotation drops all secrets by which capabilities are made. A reader gets new ones, and notices nothing.
fn new_secrets_interrupt_no_reader(m: &MountedCluster, file: &ClientFile, content: &[u8]) {
    m.runtime.block_on(async {
        const PATH: &str = "/build/dir/renamed";
        let client = Client::connect(Config::of_file(file).unwrap()).await.unwrap();
        let reader = client.open(PATH.as_bytes()).await.unwrap();
        let config = {
            let file = m.client.lookup(PATH.as_bytes()).await.unwrap().file;
            m.client.layout(file).await.unwrap().chunks()[0].config.clone()
        };
        let old = capabilities(file, PATH).await;
        let mut stores = vec![];
        for info in m.client.admin().stores().await.unwrap() {
            let expected = Expected::Server(info.server);
            let conn =
                Conn::dial_as(&info.addr.to_string(), &introduction(file), expected, LIMIT).await.unwrap();
            let (.., old) = old.iter().find(|(_, store, _)| *store == info.store).unwrap();
            stores.push((conn, *old));
        }
        m.client.admin().rotate_authority().await.unwrap();
        let began = Instant::now();
        let mut at = 0;
        let mut is_old = false;
        while !is_old {
            assert!(began.elapsed() < LIMIT, "a store still accepts a capability of a dropped secret");
            is_old = true;
            for (conn, old) in &stores {
                let request = ClientChunk::Stat { handle: config.handle };
                is_old &=
                    refusal(conn, config.epoch.0, request, Some(*old)).await == Some(Code::NoCapability);
            }
            // Once more after the last store has the new secrets.
            for _ in 0..3 {
                let part = reader.read_at(at as u64, 1 << 20).await.unwrap();
                assert!(part[..] == content[at..at + (1 << 20)]);
                at = (at + (1 << 20)) % content.len();
            }
        }
    });
}
