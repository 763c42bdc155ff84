//! Who may send what to which port of a cluster with certificates. The cluster consists of real processes,
//! and one table has the expected results.

use crate::support::cairn;
use crate::support::wait::until;
use crate::tools::stalls::repeat_after_stall;
use bincode::{Decode, Encode};
use client::{Client, ClientFile};
use common::wire::access::{Rights, Role};
use common::wire::chunk_master::{StoreReply, StoreRequest};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::client_master::{MasterReply, MasterRequest, Mutation, Owner};
use common::wire::frame::Kind;
use common::wire::{Caller, Message};
use common::{ChunkHandle, ClientNumber, ClusterId, Code, FileId, Principal, RequestId, ServerId, StoreId};
use common_net::{Authority, Conn, Credential, Credentials, Expected, Introduction, NetError};
use ops::cluster::{Cluster, Security, Spec};
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(10);
/// For `admin status`, a master that takes longer does not answer.
const STATUS_LIMIT: Duration = Duration::from_millis(500);

/// `shut`: the connection is refused. `no`: the request is. `yes`: it is carried out, or refused for a reason
/// that has nothing to do with the caller.
///
/// `plain` speaks no TLS, `stranger` shows no certificate, and `forged` shows one that another authority has
/// signed for the administrator. `reader` may only read, and `writer` may not administer. The store belongs
/// to `cs1`, and `cs2` claims that the store is its own.
const EXPECTED: &str = "
                 plain stranger forged reader writer admin cs1  cs2  m1
master:status    shut  no       shut   yes    yes    yes   yes  yes  yes
master:stat      shut  no       shut   yes    yes    yes   no   no   yes
master:mkdir     shut  no       shut   no     yes    yes   no   no   yes
master:locks     shut  no       shut   no     no     yes   no   no   yes
master:members   shut  no       shut   no     no     yes   no   no   yes
master:store     shut  no       shut   no     no     no    yes  no   no
master:raft      shut  no       shut   no     no     no    no   no   yes
store:read       shut  shut     shut   yes    yes    yes   no   shut yes
store:seal       shut  shut     shut   no     yes    yes   no   shut yes
store:peer       shut  shut     shut   no     no     no    yes  shut no
";

/// A body that no server can decode. Servers look at the caller first, so the answer shows whether it may
/// send this kind of frame.
struct Undecodable<const KIND: u16>;

impl<const K: u16> Encode for Undecodable<K> {
    fn encode<E: bincode::enc::Encoder>(&self, e: &mut E) -> Result<(), bincode::error::EncodeError> {
        [0xffu8; 9].encode(e)
    }
}

impl<const K: u16, C> Decode<C> for Undecodable<K> {
    fn decode<D: bincode::de::Decoder<Context = C>>(_: &mut D) -> Result<Self, bincode::error::DecodeError> {
        Ok(Undecodable)
    }
}

impl<const K: u16> Message for Undecodable<K> {
    const KIND: Kind = match K {
        20 => Kind::Raft,
        _ => Kind::Peer,
    };
}

type Raft = Undecodable<20>;
type Peer = Undecodable<50>;

struct Member {
    credentials: Credentials,
    caller: Caller,
}

impl Member {
    fn of(file: &ClientFile, caller: Caller) -> Member {
        Member { credentials: Credentials::from(Credential::of(file).unwrap()), caller }
    }
}

struct Ports {
    cluster: ClusterId,
    master: String,
    store: String,
}

fn request(name: &str) -> MasterRequest {
    match name {
        "status" => MasterRequest::Status,
        "stat" => MasterRequest::Stat { path: b"/".into() },
        "locks" => MasterRequest::Locks { after: None, limit: 1 },
        "members" => MasterRequest::Access(common::wire::access::AccessRequest::Members { after: None }),
        "mkdir" => {
            let path = b"/dir".to_vec();
            let parents = true;
            let mode = 0o755;
            let owner = Owner::default();
            let request = RequestId { client: common::ClientId(7), seq: 1 };
            MasterRequest::Mutate {
                request,
                lowest: 1,
                mutation: Mutation::Mkdir { path, parents, mode, owner },
            }
        }
        _ => panic!("{name}"),
    }
}

/// The result of a row of the table for one caller.
async fn attempt(ports: &Ports, row: &str, member: &Member) -> &'static str {
    let (port, frame) = row.split_once(':').unwrap();
    let (addr, expected) = match port {
        "master" => (&ports.master, Expected::Master),
        _ => (&ports.store, Expected::Server(ServerId(1))),
    };
    let caller = match (&member.caller, port) {
        // To a master, a chunkserver speaks for all its stores.
        (Caller::Store(_), "master") => Caller::Server,
        (caller, _) => caller.clone(),
    };
    let credentials = member.credentials.clone();
    let who = Introduction { caller, cluster: ports.cluster, credentials, snapshot: Arc::default() };
    let conn = match Conn::dial_as(addr, &who, expected, LIMIT).await {
        Ok(conn) => conn,
        Err(NetError::Refused { .. } | NetError::Closed { .. }) => return "shut",
        Err(other) => panic!("{row}: {other}"),
    };
    let refusal = match (port, frame) {
        ("master", "raft") => code(conn.call::<_, MasterReply>(&Raft {}, 0, vec![], LIMIT).await, |_| None),
        ("master", "store") => {
            let check = StoreRequest::CheckLog { store: StoreId(1), last_known: None };
            code(conn.call(&check, 0, vec![], LIMIT).await, |reply| match reply {
                StoreReply::Refused { refusal, .. } => Some(refusal.code),
                _ => None,
            })
        }
        ("master", name) => code(conn.call(&request(name), 0, vec![], LIMIT).await, |reply| match reply {
            MasterReply::Refused { code, .. } => Some(code),
            _ => None,
        }),
        (_, "peer") => code(conn.call::<_, ClientChunkReply>(&Peer {}, 0, vec![], LIMIT).await, |_| None),
        _ => {
            let handle = ChunkHandle(1 << 40);
            let request =
                if frame == "seal" { ClientChunk::Seal { handle } } else { ClientChunk::Stat { handle } };
            let began = Instant::now();
            loop {
                let refusal = code(conn.call(&request, 0, vec![], LIMIT).await, |reply| match reply {
                    ClientChunkReply::Refused(refusal) => Some(refusal.code),
                    _ => None,
                });
                // The store asks the masters for the rights of a new client.
                if refusal != Some(Code::Busy) || began.elapsed() > LIMIT {
                    break refusal;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    };
    match refusal {
        // The store does not belong to this chunkserver.
        Some(Code::NoRight | Code::NotInSession) => "no",
        _ => "yes",
    }
}

/// The code with which a request was refused.
fn code<R, F>(answer: Result<(R, F), NetError>, refusal: impl Fn(R) -> Option<Code>) -> Option<Code> {
    match answer {
        Ok((reply, _)) => refusal(reply),
        Err(NetError::Refused { refusal, .. }) => Some(refusal.code),
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn each_port_serves_only_those_who_may_use_it() {
    let dir = tempfile::TempDir::new().unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let spec = Spec { security: Security::Closed, ..Spec::small(1, 2) };
    let mut servers = Cluster::open(&dir.path().join("c"), &spec, &cairn()).unwrap();
    let file = servers.client_file().unwrap();
    let of_server = |name: &str| {
        client::read_client_file(&servers.dir().join(name).join("data/credential.toml")).unwrap()
    };
    let cluster = ClusterId(u64::from_str_radix(&file.cluster, 16).unwrap());
    let administrator = Principal::Client(ClientNumber(1));
    let (forged, _) = Authority::new().credential(cluster, &file.masters, administrator);
    let forged = ClientFile { authority: file.authority.clone(), ..forged };
    let authority = common::PublicKey(std::array::from_fn(|i| {
        u8::from_str_radix(&file.authority[0][2 * i..2 * i + 2], 16).unwrap()
    }));
    let stranger = Credentials::from(Some(Credential::stranger(cluster, authority)));
    let store = || Caller::Store(StoreId(1));
    let mut members = BTreeMap::from([
        ("plain", Member { credentials: Credentials::default(), caller: Caller::Client }),
        ("stranger", Member { credentials: stranger, caller: Caller::Client }),
        ("forged", Member::of(&forged, Caller::Client)),
        ("admin", Member::of(&file, Caller::Client)),
        ("cs1", Member::of(&of_server("cs1"), store())),
        ("cs2", Member::of(&of_server("cs2"), store())),
        ("m1", Member::of(&of_server("m1"), Caller::Client)),
    ]);
    let mut ports = Ports { cluster, master: file.masters[0].clone(), store: String::new() };

    // A master that has just started knows no authority yet. It must not take that for an open cluster.
    servers.start("m1").unwrap();
    let began = Instant::now();
    runtime.block_on(async {
        while tokio::net::TcpStream::connect(&ports.master).await.is_err() {
            assert!(began.elapsed() < LIMIT, "the master does not start");
        }
        loop {
            for name in ["plain", "stranger", "forged"] {
                assert_ne!(
                    attempt(&ports, "master:stat", &members[name]).await,
                    "yes",
                    "{name}, at the start"
                );
            }
            let client = Client::connect(servers.client_config().unwrap());
            if tokio::time::timeout(Duration::from_millis(50), client).await.is_ok_and(|c| c.is_ok()) {
                break;
            }
            assert!(began.elapsed() < LIMIT, "the administrator is not served");
        }
    });

    for name in ["cs1", "cs2"] {
        servers.start(name).unwrap();
        while servers.store(name).unwrap().is_none() {
            assert!(began.elapsed() < 3 * LIMIT, "{name} does not register");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    let client = runtime.block_on(servers.wait_until_healthy()).unwrap();
    for (name, write) in [("reader", false), ("writer", true)] {
        let rights = Rights { root: FileId::ROOT, write, admin: false };
        let admitted = runtime.block_on(client.admin().admit(name, Role::Client { rights, ms: None }));
        members.insert(name, Member::of(&admitted.unwrap().1, Caller::Client));
    }
    let stores = runtime.block_on(client.admin().stores()).unwrap();
    ports.store = stores.iter().find(|store| store.store == StoreId(1)).unwrap().addr.to_string();

    let mut lines = EXPECTED.trim_matches('\n').lines();
    let names: Vec<&str> = lines.next().unwrap().split_whitespace().collect();
    let mut attempts = vec![];
    for line in lines {
        let (row, expected) = line.split_once(' ').unwrap();
        for (name, expected) in names.iter().zip(expected.split_whitespace()) {
            let ports = &ports;
            let member = &members[name];
            attempts.push(async move {
                let found = attempt(ports, row, member).await;
                (found != expected).then(|| format!("{row} by {name}: {found}, not {expected}"))
            });
        }
    }
    let wrong: Vec<String> =
        runtime.block_on(futures::future::join_all(attempts)).into_iter().flatten().collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    clients_are_managed_by_commands(servers.dir());
    certificates_are_replaced(servers.dir());
}

fn run(dir: &Path, cluster: &Path, args: &[&str]) -> (bool, String) {
    let mut command = Command::new(cairn());
    let out = command.current_dir(dir).arg("--cluster").arg(cluster).args(args).output().unwrap();
    (out.status.success(), String::from_utf8([out.stdout, out.stderr].concat()).unwrap())
}

/// Clients renew their files by themselves, even if they run for a moment only. Others lose their access.
fn certificates_are_replaced(cluster: &Path) {
    let dir = tempfile::TempDir::new().unwrap();
    for name in ["used", "away"] {
        let (done, said) = run(dir.path(), cluster, &["admin", "client", "add", name]);
        assert!(done, "{said}");
    }
    let used = dir.path().join("used.toml");
    let away = dir.path().join("away.toml");
    let before = client::read_client_file(&used).unwrap();
    let (done, said) = run(dir.path(), cluster, &["admin", "certs", "rotate"]);
    assert!(done, "{said}");
    until("the master does not replace its key", || {
        let (done, said) = run(dir.path(), cluster, &["admin", "certs", "rotate", "--finish"]);
        let is_early = said.contains("has not replaced its private key yet");
        assert!(!done && (is_early || said.contains("would lose access")), "{said}");
        !is_early
    });

    let renew_until = |why: &str, is_done: &dyn Fn(&ClientFile) -> bool| {
        let began = Instant::now();
        while !is_done(&client::read_client_file(&used).unwrap()) {
            assert!(began.elapsed() < LIMIT, "{why}");
            // As if the file had been written long ago: the second step comes later than the first.
            let file = std::fs::File::options().write(true).open(&used).unwrap();
            file.set_modified(std::time::SystemTime::now() - Duration::from_secs(60)).unwrap();
            let (done, said) = run(dir.path(), &used, &["ls", "/"]);
            assert!(done, "{said}");
        }
    };
    renew_until("the new authority is trusted", &|file| file.authority.len() == 2);
    renew_until("there is a new certificate", &|file| file.certificate != before.certificate);
    assert_eq!(client::read_client_file(&used).unwrap().key, before.key);
    let (done, said) = run(dir.path(), cluster, &["admin", "certs", "rotate", "--finish"]);
    assert!(!done && said.contains("would lose access"), "{said}");
    let outdated = |name: &str| {
        let (_, list) = run(dir.path(), cluster, &["--json", "admin", "certs"]);
        let mut members = list.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
        members.find(|member| member["name"] == name).expect("it is listed")["outdated"].as_bool().unwrap()
    };
    renew_until("the masters do not see the new certificate", &|_| !outdated("used"));
    assert!(outdated("away"));
    let (done, said) = run(dir.path(), cluster, &["admin", "certs", "rotate", "--finish", "--force"]);
    assert!(done, "{said}");
    repeat_after_stall(|_| {
        let began = Instant::now();
        let (_, said) = run(dir.path(), cluster, &["admin", "status"]);
        if !said.contains("does not answer") {
            return Ok(());
        }
        assert!(began.elapsed() >= STATUS_LIMIT, "while the masters replace their certificates: {said}");
        Err(said)
    });
    renew_until("only the new authority is trusted", &|file| file.authority.len() == 1);
    let began = Instant::now();
    while run(dir.path(), &away, &["ls", "/"]).0 {
        assert!(began.elapsed() < LIMIT, "the old certificate is still accepted");
    }
}

fn clients_are_managed_by_commands(cluster: &Path) {
    let dir = tempfile::TempDir::new().unwrap();
    let run = |cluster: &Path, args: &[&str]| run(dir.path(), cluster, args);
    let (done, said) = run(cluster, &["admin", "client", "add", "web1", "--read-only", "--days", "2"]);
    assert!(done, "{said}");
    let file = dir.path().join("web1.toml");
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    for (as_client, args, expected) in [
        // The file is there already, and then the name is taken.
        (cluster, &["admin", "client", "add", "web1"][..], Some("web1.toml: ")),
        (cluster, &["admin", "client", "add", "reader"], Some("client reader: it already exists")),
        (cluster, &["admin", "client", "remove", "nobody"], Some("no such client")),
        (cluster, &["admin", "client", "remove", "admin"], Some("--yes")),
        (cluster, &["admin", "certs", "revoke", "cs99"], Some("cs99: no such member")),
        (&file, &["ls", "/"], None),
        (&file, &["mkdir", "/x"], Some("may only read")),
        (&file, &["admin", "client", "add", "web2"], Some("is no administrator")),
    ] {
        let (done, said) = run(as_client, args);
        assert_eq!(done, expected.is_none(), "{args:?}: {said}");
        assert!(said.contains(expected.unwrap_or_default()), "{args:?}: {said}");
    }
    let left: Vec<_> = std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left, ["web1.toml"], "refused commands leave no file");
    let (_, list) = run(cluster, &["--json", "admin", "client", "list"]);
    let web1 = list.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let web1 = web1.into_iter().find(|client| client["name"] == "web1").expect("it is listed");
    assert_eq!((&web1["write"], &web1["admin"]), (&false.into(), &false.into()), "{list}");
    assert!(web1["left_ms"].as_u64().is_some_and(|ms| ms <= 2 * 24 * 3600 * 1000), "{list}");
    let (_, members) = run(cluster, &["admin", "certs"]);
    assert!(["m1", "cs2", "web1"].iter().all(|name| members.contains(name)), "{members}");
    a_client_is_limited_to_a_directory(cluster, dir.path());
    let (done, said) = run(cluster, &["admin", "client", "remove", "web1"]);
    assert!(done, "{said}");
    let (done, said) = run(&file, &["ls", "/"]);
    assert!(!done && said.contains("not valid any more"), "{said}");
    let (done, said) = run(&file, &["admin", "status"]);
    assert!(!done && said.contains("the masters refuse this caller"), "{said}");
}

fn a_client_is_limited_to_a_directory(cluster: &Path, dir: &Path) {
    for (args, expected) in [
        (&["mkdir", "-p", "/build/a"][..], None),
        (&["touch", "/secret"], None),
        (&["admin", "client", "add", "build", "--path", "/"], Some("leave the option out")),
        (&["admin", "client", "add", "build", "--path", "/secret"], Some("not a directory")),
        (&["admin", "client", "add", "build", "--path", "/none"], Some("no such file")),
        (&["admin", "client", "add", "build", "--path", "/build"], None),
    ] {
        let (done, said) = run(dir, cluster, args);
        assert_eq!(done, expected.is_none(), "{args:?}: {said}");
        assert!(said.contains(expected.unwrap_or_default()), "{args:?}: {said}");
    }
    let build = dir.join("build.toml");
    let local = dir.join("local");
    let back = dir.join("back");
    std::fs::write(&local, vec![7; 3 << 20]).unwrap();
    let local = local.to_str().unwrap();
    let back = back.to_str().unwrap();
    for (args, expected) in [
        (&["ls"][..], Ok("a/\n")),
        (&["ls", "/"], Err("")),
        (&["cat", "/secret"], Err("")),
        (&["put", local, "/build/a/file"], Ok("")),
        (&["get", "/build/a/file", back], Ok("")),
        (&["cp", "/build/a/file", "/build/copy"], Ok("")),
        (&["put", local, "/other"], Err("")),
    ] {
        let (done, said) = run(dir, &build, args);
        assert_eq!(done, expected.is_ok(), "{args:?}: {said}");
        assert!(said.contains(expected.unwrap_or_default()), "{args:?}: {said}");
    }
    assert_eq!(std::fs::read(back).unwrap(), vec![7; 3 << 20]);
    for name in [local, back, build.to_str().unwrap()] {
        std::fs::remove_file(name).unwrap();
    }
}

/// A truncation begins with a request to the store of the open chunk.
#[test]
fn a_client_that_may_only_read_is_refused_a_truncation_at_once() {
    let c = crate::support::test_cluster::TestCluster::start(1, 3);
    c.done(c.scratch(), &["admin", "client", "add", "reader", "--read-only"]);
    c.runtime.block_on(async {
        c.client.appender(b"/log").await.unwrap().append(b"line").await.unwrap();
        let reader = client::Client::open_cluster(c.scratch().join("reader.toml")).await.unwrap();
        assert_eq!(reader.truncate(b"/log", 1).await.unwrap_err().code(), Some(Code::NoRight));
        assert_eq!(reader.read("/log").await.unwrap(), b"line");
    });
}
