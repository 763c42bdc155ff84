//! Tests of connections that use TLS, and of those that should.

use crate::connection::local_socket;
use crate::connection::serve::{HELLO_TIMEOUT, serve_up_to};
use crate::{
    Authority, Conn, Credential, Credentials, Expected, Frame, Handler, Introduction, Masters, NetError,
    Plain, Reply, ReplyFuture, Unanswered, Wait, serve_as,
};
use bytes::Bytes;
use common::limits::{CONN_ANSWERS_BYTES_MAX, PIECE_BYTES_MAX};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::wire::frame::{HEADER_BYTES, Header, Kind};
use common::wire::{self, Caller, Hello};
use common::{ChunkHandle, ClientNumber, ClusterId, Code, PeerIdentity, Principal, Refusal, ServerId};
use socket2::SockRef;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;

const CLUSTER: ClusterId = ClusterId(7);
/// Longer than any of these tests takes.
const LIMIT: Duration = Duration::from_secs(30);
const MASTER: Principal = Principal::Master(1);
const CLIENT: Principal = Principal::Client(ClientNumber(7));
const SERVER: Principal = Principal::Server(ServerId(2));

/// The credential of a member of cluster 7.
pub(crate) fn credentials(authority: &Authority, who: Principal) -> Credentials {
    Credential::of(&authority.credential(CLUSTER, &[], who).0).expect("it is complete").into()
}

/// A caller with this credential.
pub(crate) fn introduce(caller: Caller, credentials: Credentials) -> Introduction {
    Introduction { caller, cluster: CLUSTER, credentials, snapshot: Arc::default() }
}

/// A server that returns each payload, and remembers its callers.
#[derive(Default)]
struct Echo(Mutex<Vec<PeerIdentity>>);

impl Handler for Echo {
    type State = ();

    fn connected(&self, caller: &PeerIdentity) {
        self.0.lock().expect("never poisoned").push(*caller);
    }

    fn handle(&self, _: &mut (), frame: Frame) -> ReplyFuture {
        Box::pin(async move {
            match frame.header.kind {
                Kind::MasterRequest => Reply::new(MasterReply::Done, vec![]),
                _ => Reply::new(ClientChunkReply::Staged, vec![frame.payload]),
            }
        })
    }
}

async fn start(ip: &str, with: Credentials) -> (SocketAddr, Arc<Echo>) {
    let listener = TcpListener::bind((ip, 0)).await.expect("a port");
    let addr = listener.local_addr().expect("an address");
    let echo = start_on(listener, with);
    while local_socket::connect_any_user(addr).is_none() {
        tokio::task::yield_now().await;
    }
    (addr, echo)
}

fn start_on(listener: TcpListener, with: Credentials) -> Arc<Echo> {
    let echo = Arc::new(Echo::default());
    tokio::spawn(serve_as(listener, CLUSTER, with, echo.clone()));
    echo
}

async fn returns_payload(conn: &Conn, payload: &'static [u8]) {
    let request = ClientChunk::Stat { handle: ChunkHandle(1) };
    let payload = Bytes::from_static(payload);
    let answer = conn.call::<_, ClientChunkReply>(&request, 0, vec![payload.clone()], LIMIT).await;
    let (_, frame) = answer.expect("it answers");
    assert!(frame.payload == payload);
}

/// Listens under the abstract name of a server.
fn take_name(addr: SocketAddr) -> net::UnixListener {
    let name = net::SocketAddr::from_abstract_name(local_socket::abstract_name(addr)).expect("it is short");
    net::UnixListener::bind_addr(&name).expect("it is free")
}

fn refusal<T>(result: Result<T, NetError>) -> Refusal {
    match result {
        Err(NetError::Refused { refusal, .. }) => refusal,
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("it was accepted"),
    }
}

#[tokio::test]
async fn both_sides_know_each_other_and_data_within_a_host_is_plain() {
    let authority = Authority::new();
    let (addr, echo) = start("127.0.0.1", credentials(&authority, MASTER)).await;
    let expected = Expected::ThisMaster(1);
    for (caller, who) in [(Caller::Client, CLIENT), (Caller::Server, SERVER), (Caller::Client, MASTER)] {
        let ours = credentials(&authority, who);
        let key = ours.get().and_then(|ours| ours.key()).expect("it has a certificate");
        let conn = Conn::dial_as(&addr.to_string(), &introduce(caller, ours), expected, LIMIT).await;
        let conn = conn.expect("it answers");
        assert!(conn.is_near());
        assert!(matches!(conn.identity(), PeerIdentity::Member { who: MASTER, .. }));
        returns_payload(&conn, b"hello").await;
        let heard = echo.0.lock().expect("never poisoned").pop();
        assert_eq!(heard, Some(PeerIdentity::Member { who, key }));
    }
    for (caller, who) in [(Caller::Server, CLIENT), (Caller::Client, SERVER), (Caller::Master(1), SERVER)] {
        let who = introduce(caller, credentials(&authority, who));
        assert_eq!(
            refusal(Conn::dial_as(&addr.to_string(), &who, expected, LIMIT).await).code,
            Code::NoRight
        );
    }
}

/// Frames between masters can have 16 MiB, so anybody could fill a master's memory with incomplete ones.
#[tokio::test]
async fn a_frame_that_its_sender_may_not_send_is_refused_before_its_content_arrives() {
    let authority = Authority::new();
    let (addr, _) = start("127.0.0.1", credentials(&authority, MASTER)).await;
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
    let refused = tokio::task::spawn_blocking(move || {
        let mut plain = TcpStream::connect(addr).expect("it listens");
        plain.set_read_timeout(Some(LIMIT)).expect("it is a socket");
        plain.write_all(&header.encode()).expect("it is connected");
        let mut head = [0; HEADER_BYTES];
        plain.read_exact(&mut head).map(|()| Header::decode(&head).expect("a frame").kind)
    });
    assert_eq!(refused.await.expect("it does not panic").expect("an answer"), Kind::Refused);

    let stranger = Credentials::from(Some(Credential::stranger(CLUSTER, authority.public())));
    let member = credentials(&authority, CLIENT);
    for (with, may_ask) in [(stranger, false), (member, true)] {
        let who = introduce(Caller::Client, with);
        let conn = Conn::dial_as(&addr.to_string(), &who, Expected::Master, LIMIT).await;
        let conn = conn.expect("it answers");
        let request = ClientChunk::Stat { handle: ChunkHandle(1) };
        let answer = conn.call::<_, ClientChunkReply>(&request, 0, vec![], LIMIT).await;
        if may_ask {
            drop(answer.expect("it answers"))
        } else {
            assert_eq!(refusal(answer).code, Code::NoRight)
        }
    }
}

#[tokio::test]
#[ignore = "second tier: it asserts a duration"]
async fn callers_without_a_certificate_do_not_keep_members_out() {
    let authority = Authority::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let addr = listener.local_addr().expect("an address");
    tokio::spawn(serve_up_to(listener, CLUSTER, credentials(&authority, MASTER), Arc::<Echo>::default(), 1));
    let dial = async |with| {
        let who = introduce(Caller::Client, with);
        Conn::dial_as(&addr.to_string(), &who, Expected::Master, LIMIT).await.expect("it answers")
    };
    let _stranger = dial(Some(Credential::stranger(CLUSTER, authority.public())).into()).await;
    let _silent: Vec<_> = (0..5).map(|_| TcpStream::connect(addr).expect("it listens")).collect();
    let began = Instant::now();
    returns_payload(&dial(credentials(&authority, CLIENT)).await, b"hello").await;
    assert!(began.elapsed() < HELLO_TIMEOUT, "it had to wait until the others were late");
}

/// Counts requests, and answers each with the longest payload.
#[derive(Default)]
struct Generous(AtomicUsize);

impl Handler for Generous {
    type State = ();

    fn connected(&self, _: &PeerIdentity) {}

    fn handle(&self, _: &mut (), _: Frame) -> ReplyFuture {
        self.0.fetch_add(1, Ordering::Relaxed);
        let payload = vec![Bytes::from_static(&[0; PIECE_BYTES_MAX])];
        Box::pin(async { Reply::new(ClientChunkReply::Staged, payload) })
    }
}

#[tokio::test]
async fn a_caller_that_takes_no_answers_is_not_served_until_it_does() {
    const REQUESTS: usize = 400;
    /// The limit for a connection, and what the sockets take.
    const ANSWERED_MAX: usize = 2 * CONN_ANSWERS_BYTES_MAX / PIECE_BYTES_MAX;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let addr = listener.local_addr().expect("an address");
    let handler = Arc::<Generous>::default();
    tokio::spawn(serve_as(listener, CLUSTER, Credentials::default(), handler.clone()));
    let caller = move || {
        let mut caller = TcpStream::connect(addr).expect("it listens");
        SockRef::from(&caller).set_recv_buffer_size(PIECE_BYTES_MAX).expect("it is allowed");
        let hello = wire::frame(CLUSTER, 0, 0, &Hello::new(Caller::Client), 0);
        let request = wire::frame(CLUSTER, 1, 0, &ClientChunk::Stat { handle: ChunkHandle(1) }, 0);
        caller.write_all(&[hello, request.repeat(REQUESTS)].concat()).expect("it is connected");
        while handler.0.load(Ordering::Relaxed) < CONN_ANSWERS_BYTES_MAX / PIECE_BYTES_MAX {
            std::thread::yield_now();
        }
        std::thread::sleep(Duration::from_millis(100));
        let answered = handler.0.load(Ordering::Relaxed);
        assert!(answered < ANSWERED_MAX, "{answered} answers wait");
        caller.set_read_timeout(Some(LIMIT)).expect("it is a socket");
        for _ in 0..=REQUESTS {
            let mut head = [0; HEADER_BYTES];
            caller.read_exact(&mut head).expect("all are answered");
            let Header { body_len, payload_len, .. } = Header::decode(&head).expect("a frame");
            let mut rest = vec![0; (body_len + payload_len) as usize];
            caller.read_exact(&mut rest).expect("all are answered");
        }
    };
    tokio::task::spawn_blocking(caller).await.expect("it does not panic");
}

/// Any process can listen under the abstract name of a server.
#[tokio::test]
async fn a_hung_process_under_the_name_of_a_server_is_avoided() {
    let authority = Authority::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let addr = listener.local_addr().expect("an address");
    let hung = take_name(addr);
    start_on(listener, credentials(&authority, MASTER));
    let who = introduce(Caller::Client, credentials(&authority, CLIENT));
    let addr = addr.to_string();
    let dial = || Conn::dial_as(&addr, &who, Expected::Master, LIMIT);
    let conn = dial().await.expect("it answers by TCP");
    assert!(!conn.is_near());
    returns_payload(&conn, b"hello").await;
    // The same if it closes the connection. It accepts the first one only now.
    std::thread::spawn(move || (0..2).for_each(|_| drop(hung.accept())));
    let conn = dial().await.expect("it answers by TCP");
    returns_payload(&conn, b"hello").await;
}

/// Listens under one abstract name and passes a connection on to another one. It returns all bytes of both
/// directions.
fn relay(from: SocketAddr, to: SocketAddr) -> JoinHandle<Vec<u8>> {
    let listener = take_name(from);
    let to = net::SocketAddr::from_abstract_name(local_socket::abstract_name(to)).expect("it is short");
    std::thread::spawn(move || {
        let caller = listener.accept().expect("somebody comes").0;
        let server = net::UnixStream::connect_addr(&to).expect("it listens");
        let pass = |mut from: &net::UnixStream, mut to: &net::UnixStream| {
            let mut seen = vec![];
            let mut part = [0; 4096];
            // An error means that the other side is gone.
            while let Ok(len @ 1..) = from.read(&mut part) {
                seen.extend_from_slice(&part[..len]);
                let _ = to.write_all(&part[..len]);
            }
            let _ = to.shutdown(Shutdown::Write);
            seen
        };
        std::thread::scope(|scope| {
            let there = scope.spawn(|| pass(&caller, &server));
            let back = pass(&server, &caller);
            [there.join().expect("it does not panic"), back].concat()
        })
    })
}

/// A process that has taken the server's name, and passes everything on to the server, must not see any data.
/// Here it even has the server's process id.
#[tokio::test]
async fn a_process_between_caller_and_server_sees_no_data() {
    const CONTENT: &[u8] = b"content of a file";
    let authority = Authority::new();
    let (any, _) = start("0.0.0.0", credentials(&authority, MASTER)).await;
    let addr = SocketAddr::from(([127, 0, 0, 1], any.port()));
    let relay = relay(addr, any);
    let who = introduce(Caller::Client, credentials(&authority, CLIENT));
    let conn = Conn::dial_as(&addr.to_string(), &who, Expected::Master, LIMIT).await.expect("it answers");
    assert!(!conn.is_near());
    returns_payload(&conn, CONTENT).await;
    drop(conn);
    let seen =
        tokio::task::spawn_blocking(|| relay.join()).await.expect("it ends").expect("it does not panic");
    let shows = |text: &[u8]| seen.windows(text.len()).any(|part| part == text);
    assert!(seen.len() > 1000, "it has passed on {} bytes", seen.len());
    assert!(!shows(CONTENT) && !shows(b"CRN1") && !shows(b"cairn"));
}

#[tokio::test]
async fn a_side_without_tls_gets_a_reason() {
    let authority = Authority::new();
    let (closed, _) = start("127.0.0.1", credentials(&authority, MASTER)).await;
    let refused = refusal(Conn::dial(&closed.to_string(), Caller::Client, ClusterId(0), LIMIT).await);
    assert_eq!(refused.code, Code::UnknownVersion);
    assert!(refused.about.contains("cairn admin client add"), "{refused}");
    let (open, _) = start("127.0.0.1", Credentials::default()).await;
    let who = introduce(Caller::Client, credentials(&authority, CLIENT));
    let refused = refusal(Conn::dial_as(&open.to_string(), &who, Expected::Master, LIMIT).await);
    assert_eq!(refused.code, Code::UnknownVersion);
    assert!(refused.about.contains("without `authority`"), "{refused}");
}

/// While a cluster gets certificates, some servers have one and others do not.
#[tokio::test]
async fn sides_with_and_without_tls_connect_only_while_that_is_allowed() {
    let authority = Authority::new();
    let dial = async |addr: SocketAddr, with: Credentials| {
        Conn::dial_as(&addr.to_string(), &introduce(Caller::Client, with), Expected::Master, LIMIT).await
    };
    let serving = credentials(&authority, MASTER);
    let (closed, echo) = start("127.0.0.1", serving.clone()).await;
    let (open, _) = start("127.0.0.1", Credentials::default()).await;
    for plain in [Plain::Accepted, Plain::Used, Plain::Refused] {
        serving.set_plain(plain);
        let served = dial(closed, Credentials::default()).await;
        match plain {
            Plain::Refused => assert_eq!(refusal(served).code, Code::UnknownVersion),
            _ => {
                returns_payload(&served.expect("it is accepted"), b"hello").await;
                assert_eq!(echo.0.lock().expect("never poisoned").pop(), Some(PeerIdentity::Open));
            }
        }
        let calling = credentials(&authority, CLIENT);
        calling.set_plain(plain);
        let conn = dial(closed, calling.clone()).await.expect("both have a certificate");
        assert!(matches!(conn.identity(), PeerIdentity::Member { .. }), "TLS comes first");
        let called = dial(open, calling.clone()).await;
        match plain {
            Plain::Used => {
                let conn = called.expect("it is called without TLS");
                returns_payload(&conn, b"hello").await;
                assert!(conn.identity() == PeerIdentity::Open && !conn.is_outdated(&calling));
                calling.set_plain(Plain::Accepted);
                assert!(conn.is_outdated(&calling));
            }
            _ => assert_eq!(refusal(called).code, Code::UnknownVersion),
        }
    }
    // The refusal names the certificate, not that the caller needs one.
    let stranger = credentials(&Authority::new(), CLIENT);
    stranger.set_plain(Plain::Used);
    assert_eq!(refusal(dial(closed, stranger).await).code, Code::WrongCluster);
}

#[tokio::test]
async fn a_process_that_gets_a_credential_uses_it_from_its_next_request_on() {
    let authority = Authority::new();
    let serving = Credentials::default();
    let calling = Credentials::default();
    let (addr, echo) = start("127.0.0.1", serving.clone()).await;
    let masters = Masters::new_as(introduce(Caller::Client, calling.clone()), vec![addr.to_string()]);
    let callers = async || {
        let deadline = Instant::now() + LIMIT;
        masters
            .ask::<_, MasterReply>(&MasterRequest::Stores, Wait::Short, deadline)
            .await
            .expect("it answers");
        let callers = echo.0.lock().expect("never poisoned");
        callers.iter().map(|caller| *caller != PeerIdentity::Open).collect::<Vec<_>>()
    };
    assert_eq!(callers().await, [false]);
    serving.set_plain(Plain::Accepted);
    serving.set(credentials(&authority, MASTER).get().expect("it has a certificate"));
    assert_eq!(callers().await, [false], "the caller has none yet");
    calling.set(credentials(&authority, CLIENT).get().expect("it has a certificate"));
    assert_eq!(callers().await, [false, true]);
    assert_eq!(callers().await, [false, true], "there is one connection");
}

#[tokio::test]
async fn only_members_of_the_same_authority_connect() {
    let ours = Authority::new();
    let theirs = Authority::new();
    let (addr, echo) = start("127.0.0.1", credentials(&ours, SERVER)).await;
    let addr = addr.to_string();
    let dial = async |with: Credentials, expected| {
        refusal(Conn::dial_as(&addr, &introduce(Caller::Client, with), expected, LIMIT).await).code
    };
    // The caller does not know the server's authority, or reaches another server than it expects.
    let stranger = credentials(&theirs, CLIENT);
    assert_eq!(dial(stranger.clone(), Expected::Master).await, Code::WrongCluster);
    assert_eq!(dial(credentials(&ours, CLIENT), Expected::Master).await, Code::WrongCluster);
    assert_eq!(dial(credentials(&ours, CLIENT), Expected::Server(ServerId(3))).await, Code::NoSuchStore);
    // The server does not know the caller's authority.
    let (mut file, _) = theirs.credential(CLUSTER, &[], CLIENT);
    file.authority.push(ours.public().to_string());
    let removed = Credentials::from(Credential::of(&file).expect("it is complete"));
    assert_eq!(dial(removed.clone(), Expected::Server(ServerId(2))).await, Code::CredentialRemoved);
    assert!(echo.0.lock().expect("never poisoned").is_empty());

    // Masters that refuse a credential are not asked again and again.
    let (master, _) = start("127.0.0.1", credentials(&ours, MASTER)).await;
    let ask = async |with| {
        let masters = Masters::new_as(introduce(Caller::Client, with), vec![master.to_string()]);
        masters.ask::<_, MasterReply>(&MasterRequest::Stores, Wait::Short, Instant::now() + LIMIT).await
    };
    assert_eq!(ask(credentials(&ours, CLIENT)).await.expect("it answers"), MasterReply::Done);
    for (with, code) in [(stranger, Code::WrongCluster), (removed, Code::CredentialRemoved)] {
        match ask(with).await {
            Err(Unanswered::Refused(refusal)) => assert_eq!(refusal.code, code),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn earlier_versions_of_tls_are_refused() {
    let (addr, _) = start("127.0.0.1", credentials(&Authority::new(), MASTER)).await;
    // A `ClientHello` of TLS 1.2: version, random bytes, no session, a cipher suite, no compression, and as
    // extensions a group and a signature scheme.
    let hello = [
        &[3, 3][..],
        &[7; 32],
        &[0, 0, 2, 0xc0, 0x2f, 1, 0],
        &[0, 16, 0, 10, 0, 4, 0, 2, 0, 29, 0, 13, 0, 4, 0, 2, 8, 7],
    ]
    .concat();
    let len = hello.len() as u8;
    let record = [&[0x16, 3, 1, 0, len + 4, 1, 0, 0, len][..], &hello].concat();
    let answer = tokio::task::spawn_blocking(move || {
        let mut stream = TcpStream::connect(addr).expect("it listens");
        stream.write_all(&record).expect("there is space");
        let mut answer = vec![];
        stream.read_to_end(&mut answer).expect("it closes the connection");
        answer
    });
    const PROTOCOL_VERSION: u8 = 70;
    assert_eq!(answer.await.expect("it does not panic"), [0x15, 3, 3, 0, 2, 2, PROTOCOL_VERSION]);
}
