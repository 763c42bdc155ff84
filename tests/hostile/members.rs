//! Hostile frames to a closed cluster, before and after the TLS handshake. They order the servers to change
//! or delete the one file that must survive, and everything that it needs.

use super::tunnel::secure;
use super::{begin_as, dial, frames_and_seed, logs};
use crate::frames::Hostile;
use client::ClientFile;
use common::PublicKey;
use common::wire::Caller;
use common::wire::access::{Rights, Role};
use common::wire::client_chunk::Capability;
use common::wire::client_master::{MasterReply, MasterRequest};
use common_net::{Credential, Credentials, Expected, Introduction, Masters, Tls, Wait};
use ops::cluster::{Cluster, Spec};
use rand::RngExt;
use rand::seq::IndexedRandom;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time limit for an answer of the masters.
const LIMIT: Duration = Duration::from_secs(20);

struct Port {
    addr: SocketAddr,
    expected: Expected,
}

impl Port {
    fn is_master(&self) -> bool {
        matches!(self.expected, Expected::Master)
    }
}

fn credential_of(cluster: &Cluster, server: &str) -> Arc<Credential> {
    let file = client::read_client_file(&cluster.dir().join(server).join("data/credential.toml")).unwrap();
    Credential::of(&file).unwrap().unwrap()
}

/// The capabilities of a limited client for its own file.
async fn capabilities(with: &Arc<Credential>, file: &ClientFile, path: &str) -> Vec<Capability> {
    let credentials = Credentials::from(Some(with.clone()));
    let who = Introduction {
        caller: Caller::Client,
        cluster: with.cluster(),
        credentials,
        snapshot: Arc::default(),
    };
    let masters = Masters::new_as(who, file.masters.clone());
    let deadline = Instant::now() + LIMIT;
    let request = MasterRequest::Lookup { path: path.into() };
    match masters.ask(&request, Wait::Short, deadline).await.unwrap() {
        MasterReply::Limited { capabilities, .. } => {
            capabilities.into_iter().map(|(_, _, one)| one).collect()
        }
        other => panic!("{other:?}"),
    }
}

/// Bytes that begin like a TLS connection, and orders that come too early.
fn insult(hostile: &mut Hostile, port: &Port, with: &Credential) {
    let mut bytes = vec![];
    Tls::client(with, port.expected).unwrap().step_handshake(&mut [], &mut bytes).unwrap();
    for _ in 0..hostile.rng.random_range(0..4) {
        let at = hostile.rng.random_range(0..bytes.len());
        bytes[at] ^= 1 << hostile.rng.random_range(0..8);
    }
    bytes.truncate(hostile.rng.random_range(1..2 * bytes.len()));
    let orders = if port.is_master() { hostile.master_request() } else { hostile.client_chunk() };
    // As a record with application data, or without any.
    if hostile.flag() {
        bytes.extend([0x17, 3, 3]);
        bytes.extend((orders.len() as u16).to_be_bytes());
    }
    bytes.extend(orders);
    let mut stream = dial(port.addr, hostile.flag());
    // The server may have closed the connection already, as it should.
    let _ = stream.write_all(&bytes);
    let _ = stream.set_read_timeout(Some(Duration::from_millis(1)));
    let _ = stream.read(&mut [0; 4096]);
}

#[test]
fn members_do_no_harm_to_what_they_may_not_change() {
    let (frames, seed) = frames_and_seed();
    let dir = tempfile::TempDir::new().unwrap();
    let (runtime, mut servers, client) = begin_as(dir.path(), Spec::small(1, 4));
    let (file, root, config) = runtime.block_on(async {
        client.create_with(b"/kept", b"kept").await.unwrap();
        client.mkdir(b"/inside", false, 0o755).await.unwrap();
        client.create_with(b"/inside/own", b"own").await.unwrap();
        let file = client.lookup(b"/kept").await.unwrap().file;
        let layout = client.layout(file).await.unwrap();
        (file, client.lookup(b"/inside").await.unwrap().file, layout.chunks()[0].config.clone())
    });
    let rights = Rights { root, write: true, admin: false };
    let admitted = runtime.block_on(client.admin().admit("limited", Role::Client { rights, ms: None }));
    let limited_file = admitted.unwrap().1;
    let limited = Credential::of(&limited_file).unwrap().unwrap();
    let capabilities = runtime.block_on(capabilities(&limited, &limited_file, "/inside/own"));
    assert_eq!(capabilities.len(), 3);
    let stores = runtime.block_on(client.admin().stores()).unwrap();
    // The chunkserver whose certificate was stolen does not store the file.
    let outsider = stores.iter().find(|store| !config.members.contains(&store.store)).unwrap();
    let stolen = credential_of(&servers, &format!("cs{}", outsider.server.0));
    let authority = &limited_file.authority[0];
    let byte = |at| u8::from_str_radix(&authority[at..at + 2], 16).unwrap();
    let stranger = Credential::stranger(limited.cluster(), PublicKey(std::array::from_fn(|i| byte(2 * i))));

    let mut ports: Vec<Port> =
        stores.iter().map(|s| Port { addr: s.addr, expected: Expected::Server(s.server) }).collect();
    ports.push(Port { addr: limited_file.masters[0].parse().unwrap(), expected: Expected::Master });
    let look = || {
        runtime.block_on(async {
            let names = [client.lookup(b"/").await.unwrap(), client.lookup(b"/kept").await.unwrap()];
            (names, client.open(b"/kept").await.unwrap().read_at(0, 99).await.unwrap())
        })
    };
    // The writer reports the length in the background, which would pass for a change.
    let began = std::time::Instant::now();
    while look().0[1].length == 0 {
        assert!(began.elapsed() < crate::ANSWER_LIMIT, "the length of the file is not reported");
    }
    let before = look();
    let mut hostile = Hostile::new(seed, limited.cluster(), file, config.handle);
    let mut sent = 0;
    let mut judged = 0;
    // Each frame takes more time than in an open cluster.
    while sent < frames / 5 {
        hostile.aims = true;
        let port = ports.choose(&mut hostile.rng).unwrap();
        let many = hostile.rng.random_range(1..200);
        let as_store = Caller::Store(outsider.store);
        let (name, with, caller) = match hostile.rng.random_range(0..8) {
            0 => ("plain", None, Caller::Client),
            1 => ("stranger", Some(&stranger), Caller::Client),
            2..5 => ("limited", Some(&limited), Caller::Client),
            _ if port.is_master() => ("stolen", Some(&stolen), Caller::Server),
            _ => ("stolen", Some(&stolen), as_store),
        };
        // A master ends the connection of a stranger that asks for more.
        let many = if name == "stranger" { many.min(10) } else { many };
        hostile.capabilities = if name == "limited" { capabilities.clone() } else { vec![] };
        let for_clients = name != "stolen" || hostile.rng.random_bool(0.1);
        let mut orders = vec![];
        for _ in 0..many {
            orders.extend(match (port.is_master(), for_clients) {
                (true, _) if hostile.flag() => hostile.store_request(),
                (true, _) => hostile.master_request(),
                (false, true) => hostile.client_chunk(),
                (false, false) => {
                    // A store believes what another chunkserver says about the configuration of a chunk.
                    hostile.aims = false;
                    hostile.peer()
                }
            });
        }
        let stream = dial(port.addr, hostile.flag());
        let stream = match with {
            Some(with) => secure(stream, with, port.expected).unwrap(),
            None => stream,
        };
        let answer = hostile.visit(stream, caller, port.is_master(), &orders);
        let is_served = match name {
            "plain" => false,
            "stranger" | "stolen" => port.is_master(),
            _ => true,
        };
        assert_eq!(answer.is_ok(), is_served, "{name} at {}: {answer:?}\n{}", port.addr, logs(&servers));
        sent += many;
        judged += if is_served { many } else { 0 };
        insult(&mut hostile, port, &stolen);
        if let Some(dead) = servers.take_exited() {
            panic!("{dead} has died after {sent} frames\n{}", logs(&servers));
        }
    }
    println!("{sent} frames sent, {judged} of them decoded and judged");
    assert_eq!(look(), before, "somebody has changed the file or its directory");
    assert_eq!(
        runtime.block_on(client.admin().list_s3_keys(None)).unwrap(),
        [],
        "somebody has added an S3 key"
    );
    let now = runtime.block_on(client.admin().stores()).unwrap();
    assert!(now.iter().all(|store| store.up || store.store == outsider.store), "{now:?}");
    let logs = logs(&servers);
    assert!(!logs.contains("panicked"), "{logs}");
}
