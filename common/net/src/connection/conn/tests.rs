//! Tests of the order in which a connection sends frames.

use super::*;
use crate::Authority;
use crate::connection::greeting;
use crate::connection::local_socket;
use crate::connection::stream::{self, WriteHalf};
use crate::connection::tests::{credentials, introduce};
use common::limits::PIECE_BYTES_MAX;
use common::wire::client_chunk::ClientChunk;
use common::{ChunkHandle, ClientNumber, Principal};
use futures::FutureExt;
use std::ops::Range;
use tokio::net::TcpListener;

const LIMIT: Duration = Duration::from_secs(30);
/// Number of threads that send, and also of tasks.
const SENDERS: u64 = 3;
const FRAMES: u64 = 1000;
/// Number of frames that the first thread sends before the others begin.
const ALONE: u64 = 400;

/// Payload of the n-th frame of a sender. Most are small, some are larger than what a socket takes at
/// once.
fn content(sender: u64, n: u64) -> Vec<u8> {
    let len = if n % 4 == 1 { PIECE_BYTES_MAX } else { 24 + n as usize % 100 };
    let mut bytes = [sender.to_le_bytes(), n.to_le_bytes()].concat();
    bytes.resize(len, (sender * 31 + n) as u8);
    bytes
}

/// Listeners for TCP and, if used, for the unix socket.
struct Listeners {
    tcp: TcpListener,
    unix: Option<local_socket::Listener>,
}

async fn listen(near: bool) -> (String, Listeners) {
    let far = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let addr = far.local_addr().expect("an address");
    let unix = near.then(|| local_socket::Listener::new(addr).expect("the name is free"));
    (addr.to_string(), Listeners { tcp: far, unix })
}

/// Accepts a connection and answers its greeting.
async fn greet(listeners: Listeners, with: Credentials) -> (ReadHalf, WriteHalf) {
    let stream = local_socket::accept_any(&listeners.tcp, &listeners.unix).await.and_then(stream::split);
    let (mut read, mut write) = stream.expect("a connection");
    greeting::greet(&mut read, &mut write, ClusterId(7), &with).await.expect("a greeting");
    (read, write)
}

/// Who calls, and what the server shows; both without a certificate, or both with one.
fn members(by_tls: bool) -> (Introduction, Credentials) {
    let authority = Authority::new();
    let with = |who| if by_tls { credentials(&authority, who) } else { Credentials::default() };
    let caller = introduce(Caller::Client, with(Principal::Client(ClientNumber(1))));
    (caller, with(Principal::Master(1)))
}

/// Threads write to the socket directly, while the connection's task writes for other tasks. Frames must
/// stay whole, and those of one sender in order, also if the socket takes only a part.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "second tier: it takes long"]
async fn frames_of_several_writers_stay_whole_and_in_order() {
    for by_tls in [false, true] {
        for near in [false, true] {
            frames_stay_whole_and_in_order(near, by_tls).await;
        }
    }
}

async fn frames_stay_whole_and_in_order(near: bool, by_tls: bool) {
    let (addr, listeners) = listen(near).await;
    let (caller, server) = members(by_tls);
    let (read, may_read) = oneshot::channel();
    let other_side = tokio::spawn(async move {
        let (mut stream, _write) = greet(listeners, server).await;
        may_read.await.expect("the test signals it");
        let mut next = [0; 2 * SENDERS as usize];
        for _ in 0..2 * SENDERS * FRAMES {
            let ReadFrame::Frame(frame) = read_frame(&mut stream).await else { panic!("no frame") };
            let sender = u64::from_le_bytes(frame.payload[..8].try_into().expect("8 bytes"));
            let n = next[sender as usize];
            next[sender as usize] += 1;
            assert!(frame.payload[..] == content(sender, n)[..], "frame {n} of sender {sender}");
        }
        let end = stream.read_exact(&mut [0]).await.expect_err("nothing follows");
        assert_eq!(end.kind(), std::io::ErrorKind::UnexpectedEof, "it is closed in order");
    });
    let conn = Conn::dial_as(&addr, &caller, Expected::Master, LIMIT).await.expect("it answers");
    assert_eq!(conn.is_near(), near);
    conn.shared.writer.shrink_send_buffer();
    async fn send(conn: Conn, sender: u64, which: Range<u64>) {
        for n in which {
            let payload = content(sender, n);
            let (a, b) = payload.split_at(10);
            let payload = vec![Bytes::copy_from_slice(a), Bytes::copy_from_slice(b)];
            let question = ClientChunk::Read {
                handle: ChunkHandle(n),
                offset: 0,
                len: 0,
                stale: false,
                from_disk: Default::default(),
            };
            conn.send(&question, 0, payload).await.expect("it is sent");
        }
    }
    // First, a single thread sends until the socket is full.
    let runtime = tokio::runtime::Handle::current();
    let alone = conn.clone();
    let first = runtime.clone();
    std::thread::spawn(move || first.block_on(send(alone, 0, 0..ALONE))).join().expect("it does not panic");
    assert!(conn.shared.writer.has_unsent(), "the socket has taken everything");
    read.send(()).expect("it waits");
    let mut threads = vec![];
    for sender in 0..SENDERS {
        let which = if sender == 0 { ALONE..FRAMES } else { 0..FRAMES };
        let task = conn.clone();
        let conn = conn.clone();
        let runtime = runtime.clone();
        let thread = which.clone();
        threads.push(std::thread::spawn(move || runtime.block_on(send(conn, sender, thread))));
        tokio::spawn(send(task, SENDERS + sender, 0..FRAMES));
    }
    drop(conn);
    tokio::time::timeout(LIMIT, other_side).await.expect("in time").expect("it does not panic");
    threads.into_iter().for_each(|thread| thread.join().expect("it does not panic"));
}

/// A connection and its other side, which reads only when the test does.
async fn connected(near: bool, by_tls: bool) -> (Conn, ReadHalf, WriteHalf) {
    let (addr, listeners) = listen(near).await;
    let (caller, server) = members(by_tls);
    let dialled = Conn::dial_as(&addr, &caller, Expected::Master, LIMIT);
    let (dialled, (read, write)) = tokio::join!(dialled, greet(listeners, server));
    assert!(tokio::task::try_id().is_none(), "this is no task");
    (dialled.expect("it answers"), read, write)
}

fn stat(n: u64) -> ClientChunk {
    ClientChunk::Stat { handle: ChunkHandle(n) }
}

/// `None` if the queue is full.
fn send_without_yielding(conn: &Conn, n: u64, payload: Payload) -> Option<oneshot::Receiver<Frame>> {
    let sent = tokio::task::unconstrained(conn.send(&stat(n), 0, payload)).now_or_never()?;
    Some(sent.expect("it is open"))
}

async fn expect_frame(n: u64, read: &mut ReadHalf) {
    let frame = tokio::time::timeout(LIMIT, read_frame(read)).await.expect("in time");
    let ReadFrame::Frame(frame) = frame else { panic!("no frame") };
    assert_eq!(wire::decode::<ClientChunk>(&frame.body).expect("it is one"), stat(n));
}

/// A new frame must not overtake one that is queued, even if nothing uses the socket at that moment.
#[tokio::test]
async fn a_frame_does_not_overtake_a_queued_one() {
    for (near, by_tls) in [(true, false), (false, true)] {
        let (conn, mut read, _write) = connected(near, by_tls).await;
        let held = conn.shared.writer.block_writes();
        let first = send_without_yielding(&conn, 1, vec![]);
        // The connection's task has not run since then, because this test has not yielded.
        drop(held);
        let second = send_without_yielding(&conn, 2, vec![]);
        assert!(first.is_some() && second.is_some(), "there is space");
        expect_frame(1, &mut read).await;
        expect_frame(2, &mut read).await;
    }
}

/// If the socket has taken only a part of an encrypted frame, the rest must follow, although nothing else
/// is sent.
#[tokio::test]
async fn the_rest_of_the_last_frame_is_sent() {
    let (conn, mut read, _write) = connected(false, true).await;
    conn.shared.writer.shrink_send_buffer();
    let mut sent = 0;
    while !conn.shared.writer.has_unsent_ciphertext() {
        let payload = Bytes::from(vec![7; 10_000]);
        assert!(send_without_yielding(&conn, sent, vec![payload]).is_some());
        sent += 1;
    }
    for n in 0..sent {
        expect_frame(n, &mut read).await;
    }
}
