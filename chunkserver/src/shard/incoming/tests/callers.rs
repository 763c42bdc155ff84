//! Tests which callers a store of a closed cluster serves on its data port.

use crate::config::Config;
use crate::directory;
use crate::io::descriptors::FdLimits;
use crate::io::disk::Engine;
use crate::shard::outgoing;
use crate::shard::{self, FromShard, ShardHandle, ToShard};
use chunkserver_core::io::Input;
use chunkserver_core::renewal::HeartbeatAnswer;
use common::limits::DEAD_MS;
use common::wire::access::{AccessList, StoreRight};
use common::wire::chunk_chunk::Peer;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::frame::{Header, Kind};
use common::wire::{self, Caller, Hello, Piece, StoreInfo};
use common::{
    ChunkHandle, ClientId, ClientNumber, ClusterId, Code, Epoch, PeerIdentity, Principal, Refusal, RequestId,
    Serial, ServerId, SessionId, Span, StoreId, Time,
};
use common_net::{
    Authority, Conn, CredentialFile, Credentials, Expected, Frame, Handler, Introduction, NetError, Plain,
    ReplyFuture,
};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::task::LocalSet;

const CLUSTER: ClusterId = ClusterId(0xaa);
const OTHER_CLUSTER: ClusterId = ClusterId(0xab);
const LIMIT: Duration = Duration::from_secs(30);

fn server(id: u32) -> Principal {
    Principal::Server(ServerId(id))
}

fn client(id: u32) -> Principal {
    Principal::Client(ClientNumber(id))
}

fn file(authority: &Authority, cluster: ClusterId, who: Principal) -> CredentialFile {
    authority.credential(cluster, &[], who).0
}

fn credentials(file: &CredentialFile) -> Credentials {
    common_net::Credential::of(file).unwrap().into()
}

/// Store 1 on chunkserver 1, which has a certificate. It knows store 2 on chunkserver 2.
fn start(authority: &Authority, engine: &str) -> (TempDir, ShardHandle) {
    start_as(credentials(&file(authority, CLUSTER, server(1))), engine)
}

fn start_as(with: Credentials, engine: &str) -> (TempDir, ShardHandle) {
    let dir = TempDir::new().unwrap();
    let text = format!(
        "masters = []\nrack = \"r1\"\ndata = []\nengine = \"{engine}\"\nlog_segment_bytes = {}",
        4 << 20
    );
    let config: Config = toml::from_str(&text).unwrap();
    let files = FdLimits::for_stores(1);
    let opened = directory::open(dir.path(), &config, common::ClusterId(0)).unwrap();
    let shard =
        shard::start(0, opened, &config, files, with, Default::default(), Default::default()).unwrap();
    shard.sender.send(ToShard::Registered(StoreId(1), CLUSTER, SessionId(1), ChunkHandle(1))).ok().unwrap();
    shard.sender.send(table(&shard, 2)).ok().unwrap();
    shard.sender.send(served(1, &[1])).ok().unwrap();
    (dir, shard)
}

/// The list of callers: these clients may read, and master 2 was removed.
fn served(version: u64, clients: &[u32]) -> ToShard {
    let clients = clients.iter().map(|id| (ClientNumber(*id), StoreRight::Read)).collect();
    ToShard::AccessList(AccessList { version, clients, removed_masters: vec![2], ..AccessList::default() })
}

/// The masters have renewed this lease, which ends at this time.
fn renewed(session: SessionId, until: Time) -> ToShard {
    let answer = HeartbeatAnswer::extending(session, until, 0, ChunkHandle(1));
    ToShard::Node(Input::HeartbeatAnswered(answer))
}

/// The table of stores: each of them is on the chunkserver with the same number.
fn table(shard: &ShardHandle, stores: u32) -> ToShard {
    let store = |id| StoreInfo {
        store: StoreId(id),
        server: ServerId(id),
        rack: String::new(),
        addr: shard.addr,
        up: true,
        capacity: 1,
        used: 0,
        doubted: false,
        given_up: false,
    };
    ToShard::StoreTable((1..=stores).map(store).collect())
}

async fn dial(shard: &ShardHandle, caller: Caller, credentials: Credentials) -> Result<Conn, NetError> {
    let who = Introduction { caller, cluster: ClusterId(0), credentials, snapshot: Arc::default() };
    Conn::dial_as(&shard.addr.to_string(), &who, Expected::Server(ServerId(1)), LIMIT).await
}

/// Connects, and sends a client's request. Returns the code with which the store refuses either, or `None` if
/// it has dealt with the request.
async fn ask(shard: &ShardHandle, caller: Caller, credentials: Credentials) -> Option<Code> {
    let refused = |error| match error {
        NetError::Refused { refusal, .. } => Some(refusal.code),
        // The refusal of a connection does not belong to a request.
        _ => Some(Code::NoRight),
    };
    let conn = match dial(shard, caller, credentials).await {
        Ok(conn) => conn,
        Err(error) => return refused(error),
    };
    let msg = ClientChunk::Stat { handle: ChunkHandle(1) };
    match conn.call::<_, ClientChunkReply>(&msg, 0, vec![], LIMIT).await {
        Ok(_) => None,
        Err(error) => refused(error),
    }
}

#[tokio::test]
async fn only_members_are_served_and_each_only_for_its_own_part() {
    let authority = Authority::new();
    for engine in ["uring", "threads"] {
        let (_dir, shard) = start(&authority, engine);
        let member = |who| credentials(&file(&authority, CLUSTER, who));
        let foreign = credentials(&file(&Authority::new(), CLUSTER, client(1)));
        let other = credentials(&file(&authority, OTHER_CLUSTER, client(1)));
        let cases = [
            ("a client", Caller::Client, member(client(1)), None),
            ("a master", Caller::Client, member(Principal::Master(1)), None),
            ("a removed master", Caller::Client, member(Principal::Master(2)), Some(Code::NoRight)),
            ("a caller without TLS", Caller::Client, Credentials::default(), Some(Code::UnknownVersion)),
            (
                "a store that asks like a client",
                Caller::Store(StoreId(2)),
                member(server(2)),
                Some(Code::NoRight),
            ),
            (
                "a chunkserver that calls itself a client",
                Caller::Client,
                member(server(2)),
                Some(Code::NoRight),
            ),
        ];
        for (name, caller, with, expected) in cases {
            assert_eq!(ask(&shard, caller, with).await, expected, "{name}, {engine}");
        }
        for (name, with) in [("of another authority", foreign), ("of another cluster", other)] {
            assert!(ask(&shard, Caller::Client, with).await.is_some(), "a certificate {name}, {engine}");
        }
        let conn = dial(&shard, Caller::Client, member(client(1))).await.unwrap();
        assert!(matches!(conn.identity(), PeerIdentity::Member { who, .. } if who == server(1)));
        assert!(conn.is_near(), "both are in this process, so the data is plain");
        shard.sender.send(ToShard::Stop).ok().unwrap();
    }
}

/// Frames between masters can have 16 MiB, so anybody could fill a store's memory with incomplete ones.
#[tokio::test]
async fn a_frame_that_its_sender_may_not_send_is_refused_before_its_content_arrives() {
    let header = Header {
        kind: Kind::Raft,
        cluster: CLUSTER,
        request: 1,
        epoch: 0,
        snapshot: 0,
        body_len: 1,
        payload_len: 16 << 20,
        body_crc: 0,
    };
    let hello = wire::frame(CLUSTER, 0, 0, &Hello::new(Caller::Client), 0);
    let closed = credentials(&file(&Authority::new(), CLUSTER, server(1)));
    for (with, greeting) in [(closed, vec![]), (Credentials::default(), hello)] {
        let (_dir, shard) = start_as(with, "auto");
        let addr = shard.addr;
        let last = tokio::task::spawn_blocking(move || {
            let mut caller = TcpStream::connect(addr).unwrap();
            caller.set_read_timeout(Some(LIMIT)).unwrap();
            caller.write_all(&[&greeting[..], &header.encode()].concat()).unwrap();
            let mut answers = vec![];
            caller.read_to_end(&mut answers).unwrap();
            let refusal = wire::frame(CLUSTER, 0, 0, &Refusal::from(Code::Unexpected), 0);
            answers.ends_with(&refusal)
        });
        assert!(last.await.unwrap());
        shard.sender.send(ToShard::Stop).ok().unwrap();
    }
}

/// A fallback to plaintext after other errors would expose the data to anybody who can disturb the network.
#[tokio::test]
async fn in_a_permissive_cluster_a_store_is_called_without_tls_only_if_it_has_no_certificate() {
    let own = credentials(&file(&Authority::new(), CLUSTER, server(2)));
    own.set_plain(Plain::Used);
    let of_another_authority = credentials(&file(&Authority::new(), CLUSTER, server(1)));
    of_another_authority.set_plain(Plain::Used);
    for (with, is_called) in [(Credentials::default(), true), (of_another_authority, false)] {
        let (_dir, shard) = start_as(with, "auto");
        let call = outgoing::connect(shard.addr, ServerId(1), &own, Engine::Threads);
        let called = LocalSet::new().run_until(call).await;
        assert_eq!(called.is_ok_and(|sock| !sock.is_tls()), is_called);
        shard.sender.send(ToShard::Stop).ok().unwrap();
    }
}

#[tokio::test]
async fn a_removed_client_loses_its_connection_and_a_new_one_is_served_once_the_masters_name_it() {
    let authority = Authority::new();
    let (_dir, shard) = start(&authority, "auto");
    let member = |id| credentials(&file(&authority, CLUSTER, client(id)));
    let removed = dial(&shard, Caller::Client, member(1)).await.unwrap();
    let new = dial(&shard, Caller::Client, member(2)).await.unwrap();
    let msg = ClientChunk::Stat { handle: ChunkHandle(1) };
    let code = async |conn: &Conn| match conn.call::<_, ClientChunkReply>(&msg, 0, vec![], LIMIT).await {
        Ok((ClientChunkReply::Refused(refusal), _)) => Some(refusal.code),
        _ => None,
    };
    assert_eq!(code(&new).await, Some(Code::Busy));
    assert_ne!(code(&removed).await, Some(Code::Busy));
    shard.sender.send(served(2, &[2])).ok().unwrap();
    let ended = async {
        while !removed.is_closed() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(LIMIT, ended).await.expect("the connection of a removed client stays open");
    assert_ne!(code(&new).await, Some(Code::Busy));
    let again = dial(&shard, Caller::Client, member(1)).await.unwrap();
    let renew = || renewed(SessionId(1), crate::now());
    assert_eq!(code(&again).await, Some(Code::Busy));
    (0..2).for_each(|_| shard.sender.send(renew()).ok().unwrap());
    while code(&again).await != Some(Code::CredentialRemoved) {}
    shard.sender.send(ToShard::Stop).ok().unwrap();
}

#[tokio::test]
async fn a_store_that_has_just_registered_is_accepted_as_soon_as_the_masters_name_it() {
    let authority = Authority::new();
    let (_dir, mut shard) = start(&authority, "auto");
    let as_store = |store, who| (Caller::Store(StoreId(store)), credentials(&file(&authority, CLUSTER, who)));
    let (caller, with) = as_store(2, server(2));
    assert!(dial(&shard, caller, with).await.is_ok());
    // Chunkserver 3 cannot speak for a store of another one, not even after the next table.
    let (caller, with) = as_store(2, server(3));
    let refused = dial(&shard, caller, with).await.err().unwrap();
    assert!(matches!(refused, NetError::Refused { refusal, .. } if refusal.code == Code::NoRight));
    while shard.receiver.try_recv().is_ok() {}

    let (caller, with) = as_store(3, server(3));
    let mut from = std::mem::replace(&mut shard.receiver, tokio::sync::mpsc::unbounded_channel().1);
    let (dialled, ()) = tokio::join!(dial(&shard, caller, with), async {
        let asked = tokio::time::timeout(LIMIT, shard_asks(&mut from));
        asked.await.expect("the store asks for a newer table");
        shard.sender.send(table(&shard, 3)).ok().unwrap();
    });
    assert!(dialled.is_ok());
    shard.sender.send(ToShard::Stop).ok().unwrap();
}

/// The masters cannot report the removal of another chunkserver to such a store.
#[tokio::test]
async fn a_store_that_is_cut_off_from_the_masters_accepts_other_stores_no_longer_than_dead_ms() {
    let authority = Authority::new();
    let (_dir, mut shard) = start(&authority, "auto");
    let mut from = std::mem::replace(&mut shard.receiver, tokio::sync::mpsc::unbounded_channel().1);
    let dial_as_store = || {
        let with = credentials(&file(&authority, CLUSTER, server(2)));
        dial(&shard, Caller::Store(StoreId(2)), with)
    };
    let lease_ended = async |session, ms| {
        let until = crate::now() - Span::from_ms(ms);
        shard.sender.send(renewed(SessionId(session), until)).ok().unwrap();
        let (answer, report) = oneshot::channel();
        shard.sender.send(ToShard::Probe(answer)).ok().unwrap();
        report.await.unwrap();
    };
    let conn = dial_as_store().await.unwrap();
    // A store does not answer such a message, so a connection that stays open says nothing for a while.
    let message = Peer::Commit { handle: ChunkHandle(1), epoch: Epoch(1), committed: Serial(1), nonce: 0 };
    let is_served = async || {
        let answer = conn.call::<_, ClientChunkReply>(&message, 0, vec![], Duration::from_millis(300)).await;
        matches!(answer, Err(NetError::Timeout { .. }))
    };
    lease_ended(1, DEAD_MS - 5000).await;
    assert!(is_served().await);
    lease_ended(2, DEAD_MS + 1).await;
    assert!(!is_served().await);
    let refused = dial_as_store().await.err().unwrap();
    assert!(matches!(refused, NetError::Refused { refusal, .. } if refusal.code == Code::NoRight));

    // The other store is accepted as soon as the masters renew the lease.
    while from.try_recv().is_ok() {}
    let (dialled, ()) = tokio::join!(dial_as_store(), async {
        shard_asks(&mut from).await;
        lease_ended(3, 0).await;
    });
    assert!(dialled.is_ok());
    shard.sender.send(ToShard::Stop).ok().unwrap();
}

#[tokio::test]
async fn connections_end_with_trust_in_the_authority_of_their_caller() {
    let old = Authority::new();
    let new = Authority::new();
    let names = |all: &[&Authority]| all.iter().map(|one| one.public().to_string()).collect::<Vec<_>>();
    let both = |by: &Authority, who| credentials(&file(by, CLUSTER, who).renewed(names(&[&new, &old]), None));
    let own = both(&old, server(1));
    let (_dir, shard) = start_as(own.clone(), "auto");
    let earlier = dial(&shard, Caller::Client, both(&old, client(1))).await.unwrap();
    let renewed = dial(&shard, Caller::Client, both(&new, client(1))).await.unwrap();

    own.set(credentials(&file(&new, CLUSTER, server(1))).get().unwrap());
    shard.sender.send(ToShard::TrustEnded).ok().unwrap();
    let ended = async {
        while !earlier.is_closed() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(LIMIT, ended).await.expect("a connection of the earlier authority stays open");
    let msg = ClientChunk::Stat { handle: ChunkHandle(1) };
    assert!(renewed.call::<_, ClientChunkReply>(&msg, 0, vec![], LIMIT).await.is_ok());
    assert!(dial(&shard, Caller::Client, both(&old, client(1))).await.is_err());
    shard.sender.send(ToShard::Stop).ok().unwrap();
}

async fn shard_asks(from: &mut tokio::sync::mpsc::UnboundedReceiver<FromShard>) {
    while !matches!(from.recv().await, Some(FromShard::StoreTableStale)) {}
}

/// Store 2, as far as others can see it. It reports each message.
struct OtherStore(tokio::sync::mpsc::UnboundedSender<()>);

impl Handler for OtherStore {
    type State = ();

    fn connected(&self, _: &PeerIdentity) {}

    fn handle(&self, _: &mut (), _: Frame) -> ReplyFuture {
        let _ = self.0.send(());
        Box::pin(std::future::pending())
    }
}

/// The store's former machine may have vanished from the network, which TCP notices late.
#[tokio::test]
async fn messages_go_to_the_new_address_of_a_store_at_once() {
    let authority = Authority::new();
    let (_dir, shard) = start(&authority, "auto");
    let list = AccessList {
        version: 2,
        clients: vec![(ClientNumber(1), StoreRight::Write)],
        ..AccessList::default()
    };
    shard.sender.send(ToShard::AccessList(list)).ok().unwrap();
    shard.sender.send(renewed(SessionId(1), crate::now() + Span::from_ms(60_000))).ok().unwrap();
    let client =
        dial(&shard, Caller::Client, credentials(&file(&authority, CLUSTER, client(1)))).await.unwrap();
    // The first address answers until the end.
    for seq in 1..=2 {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let ToShard::StoreTable(mut stores) = table(&shard, 2) else { unreachable!() };
        stores[1].addr = listener.local_addr().unwrap();
        let (send, mut heard) = tokio::sync::mpsc::unbounded_channel();
        let own = credentials(&file(&authority, CLUSTER, server(2)));
        tokio::spawn(common_net::serve_as(listener, CLUSTER, own, Arc::new(OtherStore(send))));
        shard.sender.send(ToShard::StoreTable(stores)).ok().unwrap();
        // The answer comes when the table has been read.
        let (answer, report) = oneshot::channel();
        shard.sender.send(ToShard::Probe(answer)).ok().unwrap();
        report.await.unwrap();
        let data = bytes::Bytes::from_static(b"data");
        let push = ClientChunk::Push {
            request: RequestId { client: ClientId(1), seq },
            handle: ChunkHandle(1),
            index: 0,
            total: 4,
            chain: vec![StoreId(2)],
            piece: Piece::of(&data),
        };
        // Messages can be lost with a connection. Their senders repeat them.
        let forwarded = async {
            loop {
                let _answer = client.send(&push, 0, vec![data.clone()]).await.unwrap();
                if tokio::time::timeout(Duration::from_millis(500), heard.recv()).await.is_ok() {
                    return;
                }
            }
        };
        tokio::time::timeout(LIMIT, forwarded).await.expect("it is forwarded");
    }
    shard.sender.send(ToShard::Stop).ok().unwrap();
}
