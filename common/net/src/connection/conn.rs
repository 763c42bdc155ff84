//! The calling side of a connection, which carries many requests at a time.

use crate::connection::dial::{Dialled, Introduction, dial};
use crate::connection::distances::{Distance, Distances, Stopwatch, within};
use crate::connection::out::{Out, Queued};
use crate::connection::stream::ReadHalf;
use crate::{Credential, Credentials, Expected, Frame, Patience, Progress, ReadFrame, read_frame};
use bytes::Bytes;
use common::round_trip::RoundTrip;
use common::wire::frame::Kind;
use common::wire::{self, Caller, Message};
use common::{ClusterId, Code, PeerIdentity, Refusal};
use futures::future::BoxFuture;
use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::BufReader;
use tokio::sync::{mpsc, oneshot};

/// Frames that can wait to be written to a connection. If there are more, their callers wait.
const QUEUE_FRAMES: usize = 1024;

/// Why a call got no answer.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// The connection cannot be made.
    #[error("connect to {addr}: {source}")]
    Dial {
        /// The address.
        addr: String,
        /// The system's error.
        source: io::Error,
    },
    /// The connection broke. It is unknown whether the request was carried out.
    #[error("the connection to {addr} broke")]
    Closed {
        /// The address.
        addr: String,
    },
    /// No answer in time. It is unknown whether the request was carried out.
    #[error("no answer from {addr} within {ms} ms")]
    Timeout {
        /// The address.
        addr: String,
        /// How long the caller waited, in milliseconds.
        ms: u64,
    },
    /// The other side refused the connection or the request.
    #[error("{addr} refuses: {refusal}")]
    Refused {
        /// The address.
        addr: String,
        /// The reason.
        refusal: Refusal,
    },
}

fn late(addr: &str, limit: Duration) -> NetError {
    NetError::Timeout { addr: addr.into(), ms: limit.as_millis() as u64 }
}

/// The payload of a frame, in parts.
pub type Payload = Vec<Bytes>;
/// Unanswered requests: the caller that waits for each, and the progress that its answer will count for, even
/// if the caller has given up by then.
type Pending = Mutex<Option<HashMap<u64, (oneshot::Sender<Frame>, Option<Progress>)>>>;

struct ConnState {
    addr: String,
    cluster: ClusterId,
    identity: PeerIdentity,
    is_near: bool,
    /// The caller's credential when it connected.
    shown: Option<Arc<Credential>>,
    next: AtomicU64,
    /// `None` once the connection is gone.
    pending: Pending,
    last_refusal: Mutex<Option<Refusal>>,
    /// The last snapshot of which any connection of this caller has heard.
    snapshot: Arc<AtomicU64>,
    /// When data last arrived.
    heard: Progress,
    /// When a request was last sent while no other one was waiting.
    asked: Progress,
    /// `None` if the caller is a server.
    distance: Option<Distance>,
    out: Out,
}

/// A connection. Clones share it, and it closes when the last one is dropped.
#[derive(Clone)]
pub struct Conn {
    shared: Arc<ConnState>,
    queue: mpsc::Sender<Queued>,
}

impl Conn {
    /// Connects and introduces the caller. With `cluster` 0 any cluster is accepted; `Conn::cluster` returns
    /// its id.
    pub async fn dial(
        addr: &str,
        caller: Caller,
        cluster: ClusterId,
        limit: Duration,
    ) -> Result<Conn, NetError> {
        Conn::dial_after(addr, caller, cluster, limit, Arc::default()).await
    }

    /// Like `dial`. Requests contain the number in `snapshot`: the last snapshot of which any connection that
    /// shares it has heard.
    pub async fn dial_after(
        addr: &str,
        caller: Caller,
        cluster: ClusterId,
        limit: Duration,
        snapshot: Arc<AtomicU64>,
    ) -> Result<Conn, NetError> {
        let who = Introduction { caller, cluster, credentials: Credentials::default(), snapshot };
        Conn::dial_as(addr, &who, Expected::Master, limit).await
    }

    /// Connects by TLS if the caller has a credential, and then only to the `expected` server. Otherwise it is
    /// like `dial_after`.
    pub fn dial_as<'a>(
        addr: &'a str,
        who: &'a Introduction,
        expected: Expected,
        limit: Duration,
    ) -> BoxFuture<'a, Result<Conn, NetError>> {
        Box::pin(async move {
            let (shown, watch) = (who.credentials.get(), Stopwatch::default());
            let dialled = tokio::time::timeout(limit, dial(addr, who, expected, &watch)).await;
            Ok(Conn::of(dialled.map_err(|_| late(addr, limit))??, (addr, who), shown, None))
        })
    }

    /// Like `dial_as`, for a client. `floor` and all time limits of the connection's calls are those for a local network:
    /// they grow with the round trip, which the connection measures.
    pub fn dial_measuring<'a>(
        addr: &'a str,
        who: &'a Introduction,
        expected: Expected,
        floor: Duration,
        distances: &'a Distances,
    ) -> BoxFuture<'a, Result<Conn, NetError>> {
        Box::pin(async move {
            let (shown, watch) = (who.credentials.get(), Arc::new(distances.stopwatch(addr)));
            let mut attempt = {
                let (addr, who, watch) = (addr.to_owned(), who.clone(), watch.clone());
                Box::pin(async move { dial(&addr, &who, expected, &watch).await })
            };
            let limit = || distances.to(addr).for_reply(floor);
            let Some(dialled) = within(limit, &mut attempt).await else {
                watch.finish(attempt);
                return Err(late(addr, limit()));
            };
            Ok(Conn::of(dialled?, (addr, who), shown, watch.distance()))
        })
    }

    fn of(
        dialled: Dialled,
        (addr, who): (&str, &Introduction),
        shown: Option<Arc<Credential>>,
        distance: Option<Distance>,
    ) -> Conn {
        let Dialled { read, write, heard, cluster, identity, is_near } = dialled;
        let shared = Arc::new(ConnState {
            addr: addr.into(),
            cluster,
            identity,
            is_near,
            shown,
            next: AtomicU64::new(1),
            pending: Mutex::new(Some(HashMap::new())),
            last_refusal: Mutex::new(None),
            snapshot: who.snapshot.clone(),
            heard,
            asked: Progress::default(),
            distance,
            out: Out::new(write),
        });
        let (queue, rest) = mpsc::channel(QUEUE_FRAMES);
        let reader = tokio::spawn(read_loop(read, shared.clone()));
        tokio::spawn(write_loop(rest, shared.clone(), reader));
        Conn { shared, queue }
    }

    /// The round trip to the server, if the connection measures it.
    pub fn round_trip(&self) -> RoundTrip {
        self.shared.distance.as_ref().map(Distance::get).unwrap_or_default()
    }

    /// The cluster on the other side.
    pub fn cluster(&self) -> ClusterId {
        self.shared.cluster
    }

    /// The server, by its certificate; `Open` if the connection has no TLS.
    pub fn identity(&self) -> PeerIdentity {
        self.shared.identity
    }

    /// Whether the connection has no TLS, but a new one by these credentials would have it or at least try.
    /// The caller then makes a new one for its next request, and leaves requests in progress to this one.
    pub fn is_outdated(&self, now: &Credentials) -> bool {
        self.identity() == PeerIdentity::Open
            && now.get().is_some()
            && (self.shared.shown.is_none() || !now.may_call_plain())
    }

    /// Whether the caller has another certificate now than when it connected.
    pub fn shows_earlier(&self, now: &Credentials) -> bool {
        match (&self.shared.shown, now.get()) {
            (Some(shown), Some(now)) => !shown.shows_the_same(&now),
            _ => false,
        }
    }

    /// Whether the server is on this host and no other process is between them. The data is plain then, on a
    /// unix socket.
    pub fn is_near(&self) -> bool {
        self.shared.is_near
    }

    /// The address of the other side.
    pub fn addr(&self) -> &str {
        &self.shared.addr
    }

    /// When data last arrived on the connection.
    pub fn receive_progress(&self) -> &Progress {
        &self.shared.heard
    }

    /// Number of unanswered requests.
    pub fn waiting(&self) -> usize {
        self.shared.pending.lock().expect("never poisoned").as_ref().map_or(0, HashMap::len)
    }

    /// How long requests have been waiting without the arrival of any data.
    pub fn silent_for(&self) -> Duration {
        match self.waiting() {
            0 => Duration::ZERO,
            _ => self.shared.heard.quiet().min(self.shared.asked.quiet()),
        }
    }

    /// Whether both are the same connection.
    pub fn is(&self, other: &Conn) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }

    /// Whether the connection is gone.
    pub fn is_closed(&self) -> bool {
        self.shared.pending.lock().expect("never poisoned").is_none()
    }

    /// Sends a request and waits for the answer.
    pub async fn call<M: Message, R: Message>(
        &self,
        message: &M,
        epoch: u64,
        payload: Payload,
        limit: Duration,
    ) -> Result<(R, Frame), NetError> {
        let answer = self.send(message, epoch, payload).await?;
        self.answer(answer, limit).await
    }

    /// Like `call`, for a large answer: it waits as long as data arrives, within the limits of `patience`.
    pub async fn call_patiently<M: Message, R: Message>(
        &self,
        message: &M,
        epoch: u64,
        patience: Patience,
    ) -> Result<(R, Frame), NetError> {
        let answer = self.send(message, epoch, vec![]).await?;
        self.answer_patiently(answer, patience, self.receive_progress()).await
    }

    /// Sends a request and returns a receiver for the answer. Requests are sent in the order of the calls.
    pub async fn send<M: Message>(
        &self,
        message: &M,
        epoch: u64,
        payload: Payload,
    ) -> Result<oneshot::Receiver<Frame>, NetError> {
        self.send_noting(message, epoch, payload, None).await
    }

    /// Like `send`. The arrival of the answer counts as progress, even if the caller has given up by then.
    pub async fn send_noting<M: Message>(
        &self,
        message: &M,
        epoch: u64,
        payload: Payload,
        progress: Option<Progress>,
    ) -> Result<oneshot::Receiver<Frame>, NetError> {
        let slot = self.queue.reserve().await.map_err(|_| self.closed())?;
        let (answer, frame, alone) = self.prepare(message, epoch, payload, progress)?;
        self.shared.out.put(slot, frame, alone);
        Ok(answer)
    }

    /// Like `send`, but without waiting; `None` if the queue is full.
    pub fn try_send<M: Message>(
        &self,
        message: &M,
        epoch: u64,
        payload: Payload,
    ) -> Result<Option<oneshot::Receiver<Frame>>, NetError> {
        let Ok(slot) = self.queue.try_reserve() else {
            return Ok(None);
        };
        let (answer, frame, alone) = self.prepare(message, epoch, payload, None)?;
        self.shared.out.put(slot, frame, alone);
        Ok(Some(answer))
    }

    /// Encodes a request. The last value tells whether the caller shall write it at once, because there is no
    /// other frame to write with it. A thread that runs no task always does so, since it would have to wake a
    /// task otherwise.
    fn prepare<M: Message>(
        &self,
        message: &M,
        epoch: u64,
        payload: Payload,
        progress: Option<Progress>,
    ) -> Result<(oneshot::Receiver<Frame>, Queued, bool), NetError> {
        let request = self.shared.next.fetch_add(1, Ordering::Relaxed);
        let (tx, rx) = oneshot::channel();
        let alone = match &mut *self.shared.pending.lock().expect("never poisoned") {
            Some(pending) => {
                if pending.is_empty() {
                    self.shared.asked.record();
                }
                pending.insert(request, (tx, progress));
                pending.len() == 1 || tokio::task::try_id().is_none()
            }
            None => return Err(self.closed()),
        };
        let len = payload.iter().map(|p| p.len()).sum();
        let frame = wire::frame(self.shared.cluster, request, epoch, message, len);
        let head = wire::with_snapshot(frame, self.shared.snapshot.load(Ordering::Acquire));
        Ok((rx, (head.into(), payload), alone))
    }

    /// Waits for an answer and decodes it.
    pub async fn answer<R: Message>(
        &self,
        answer: oneshot::Receiver<Frame>,
        limit: Duration,
    ) -> Result<(R, Frame), NetError> {
        let limit = self.round_trip().for_transfer(limit);
        let answer = tokio::time::timeout(limit, answer).await.ok();
        self.decode(answer, limit)
    }

    /// Like `answer`, but waits as long as there is progress, within the limits of `patience`.
    pub async fn answer_patiently<R: Message>(
        &self,
        answer: oneshot::Receiver<Frame>,
        patience: Patience,
        progress: &Progress,
    ) -> Result<(R, Frame), NetError> {
        let round_trip = self.round_trip();
        let [quiet, most] = [patience.quiet, patience.most].map(|floor| round_trip.for_transfer(floor));
        let patience = Patience { quiet, most };
        self.decode(progress.wait(patience, answer).await, patience.quiet)
    }

    /// Decodes an answer. `None` means that there was none within `limit`.
    pub(crate) fn decode<R: Message>(
        &self,
        answer: Option<Result<Frame, oneshot::error::RecvError>>,
        limit: Duration,
    ) -> Result<(R, Frame), NetError> {
        let addr = || self.shared.addr.clone();
        let frame = match answer {
            Some(Ok(frame)) => frame,
            Some(Err(_)) => return Err(self.closed()),
            None => return Err(late(self.addr(), limit)),
        };
        let refused = |refusal| NetError::Refused { addr: addr(), refusal };
        if frame.header.kind == Kind::Refused {
            return Err(refused(wire::decode(&frame.body).unwrap_or_else(Refusal::from)));
        }
        if frame.header.kind != R::KIND {
            return Err(refused(Code::Unexpected.into()));
        }
        let message = wire::decode(&frame.body).map_err(|code| refused(code.into()))?;
        Ok((message, frame))
    }

    fn closed(&self) -> NetError {
        let addr = self.shared.addr.clone();
        match self.shared.last_refusal.lock().expect("never poisoned").clone() {
            Some(refusal) => NetError::Refused { addr, refusal },
            None => NetError::Closed { addr },
        }
    }
}

async fn read_loop(mut read: BufReader<ReadHalf>, shared: Arc<ConnState>) {
    while let ReadFrame::Frame(frame) = read_frame(&mut read).await {
        shared.snapshot.fetch_max(frame.header.snapshot, Ordering::AcqRel);
        if frame.header.request == 0 && frame.header.kind == Kind::Refused {
            // This is no answer: it says why the other side closes the connection.
            *shared.last_refusal.lock().expect("never poisoned") = wire::decode(&frame.body).ok();
            continue;
        }
        let waiter = match &mut *shared.pending.lock().expect("never poisoned") {
            Some(pending) => {
                let waiter = pending.remove(&frame.header.request);
                // The request was sent no earlier than `asked`, which cannot change while this lock is held.
                if let Some(distance) = shared.distance.as_ref().filter(|_| waiter.is_some()) {
                    distance.on_answer(shared.asked.quiet());
                }
                waiter
            }
            None => break,
        };
        if let Some((waiter, progress)) = waiter {
            if let Some(progress) = progress {
                progress.record();
            }
            // If the caller has given up, nobody needs the answer.
            let _ = waiter.send(frame);
        }
    }
    // All waiting callers learn that the connection is gone.
    shared.pending.lock().expect("never poisoned").take();
}

async fn write_loop(
    mut queue: mpsc::Receiver<Queued>,
    shared: Arc<ConnState>,
    reader: tokio::task::JoinHandle<()>,
) {
    while let Some(first) = queue.recv().await {
        let done = shared.out.write(first, &mut queue).await;
        if done.is_err() || shared.pending.lock().expect("never poisoned").is_none() {
            break;
        }
    }
    reader.abort();
    shared.pending.lock().expect("never poisoned").take();
    shared.out.shutdown().await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Authority;
    use crate::connection::local_socket;
    use crate::connection::serve;
    use crate::connection::stream::{self, WriteHalf};
    use crate::connection::tests::{credentials, introduce};
    use common::limits::PIECE_BYTES_MAX;
    use common::wire::client_chunk::ClientChunk;
    use common::{ChunkHandle, ClientNumber, Principal};
    use std::ops::Range;
    use tokio::io::AsyncReadExt;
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
    type Listeners = (TcpListener, Option<local_socket::Listener>);

    async fn listen(near: bool) -> (String, Listeners) {
        let far = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let addr = far.local_addr().expect("an address");
        (addr.to_string(), (far, near.then(|| local_socket::Listener::new(addr).expect("the name is free"))))
    }

    /// Accepts a connection and answers its greeting.
    async fn greet((far, near): Listeners, with: Credentials) -> (BufReader<ReadHalf>, WriteHalf) {
        let stream = local_socket::accept_any(&far, &near).await.and_then(stream::split);
        let (read, mut write) = stream.expect("a connection");
        let mut read = BufReader::new(read);
        serve::greet(&mut read, &mut write, ClusterId(7), &with).await.expect("a greeting");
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
            assert_eq!(stream.read(&mut [0]).await.expect("it is closed in order"), 0);
        });
        let conn = Conn::dial_as(&addr, &caller, Expected::Master, LIMIT).await.expect("it answers");
        assert_eq!(conn.is_near(), near);
        conn.shared.out.shrink();
        async fn send(conn: Conn, sender: u64, which: Range<u64>) {
            for n in which {
                let payload = content(sender, n);
                let (a, b) = payload.split_at(10);
                let payload = vec![Bytes::copy_from_slice(a), Bytes::copy_from_slice(b)];
                let question = ClientChunk::Read { handle: ChunkHandle(n), offset: 0, len: 0, stale: false };
                conn.send(&question, 0, payload).await.expect("it is sent");
            }
        }
        // First, a single thread sends until the socket is full.
        let runtime = tokio::runtime::Handle::current();
        let (alone, first) = (conn.clone(), runtime.clone());
        std::thread::spawn(move || first.block_on(send(alone, 0, 0..ALONE)))
            .join()
            .expect("it does not panic");
        assert!(conn.shared.out.is_behind(), "the socket has taken everything");
        read.send(()).expect("it waits");
        let mut threads = vec![];
        for sender in 0..SENDERS {
            let which = if sender == 0 { ALONE..FRAMES } else { 0..FRAMES };
            let (conn, task, runtime) = (conn.clone(), conn.clone(), runtime.clone());
            let thread = which.clone();
            threads.push(std::thread::spawn(move || runtime.block_on(send(conn, sender, thread))));
            tokio::spawn(send(task, SENDERS + sender, 0..FRAMES));
        }
        drop(conn);
        tokio::time::timeout(LIMIT, other_side).await.expect("in time").expect("it does not panic");
        threads.into_iter().for_each(|thread| thread.join().expect("it does not panic"));
    }

    /// A connection and its other side, which reads only when the test does.
    async fn connected(near: bool, by_tls: bool) -> (Conn, BufReader<ReadHalf>, WriteHalf) {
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

    async fn expect_frame(n: u64, read: &mut BufReader<ReadHalf>) {
        let frame = tokio::time::timeout(LIMIT, read_frame(read)).await.expect("in time");
        let ReadFrame::Frame(frame) = frame else { panic!("no frame") };
        assert_eq!(wire::decode::<ClientChunk>(&frame.body).expect("it is one"), stat(n));
    }

    /// A new frame must not overtake one that is queued, even if nothing uses the socket at that moment.
    #[tokio::test]
    async fn a_frame_does_not_overtake_a_queued_one() {
        for (near, by_tls) in [(true, false), (false, true)] {
            let (conn, mut read, _write) = connected(near, by_tls).await;
            let held = conn.shared.out.hold();
            let first = conn.try_send(&stat(1), 0, vec![]).expect("it is open");
            // The connection's task has not run since then, because this test has not yielded.
            drop(held);
            let second = conn.try_send(&stat(2), 0, vec![]).expect("it is open");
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
        conn.shared.out.shrink();
        let mut sent = 0;
        while !conn.shared.out.has_encrypted() {
            let payload = Bytes::from(vec![7; 10_000]);
            assert!(conn.try_send(&stat(sent), 0, vec![payload]).expect("it is open").is_some());
            sent += 1;
        }
        for n in 0..sent {
            expect_frame(n, &mut read).await;
        }
    }
}
