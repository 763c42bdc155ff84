//! The calling side of a connection, which carries many requests at a time.

use crate::connection::dial::{EstablishedConn, Introduction, dial, dial_timeout};
use crate::connection::distances::{DialTimer, Distances, SharedRtt, growing_timeout};
use crate::connection::link::{Downloads, Uploads};
use crate::connection::out::{FrameWriter, QueuedFrame};
use crate::connection::progress::wait_while_moving;
use crate::connection::serve::HELLO_TIMEOUT;
use crate::connection::stream::ReadHalf;
use crate::{Credential, Credentials, Expected, Frame, NetError, Patience, Progress, ReadFrame, read_frame};
use bytes::Bytes;
use common::flow::progress::Pipeline;
use common::limits::{INLINE_BYTES_MAX, QUEUE_NOTICE_MS};
use common::round_trip::RoundTrip;
use common::wire::client_chunk::ClientChunkReply;
use common::wire::frame::Kind;
use common::wire::{self, Caller, Encoded, Message};
use common::{ClusterId, Code, PeerIdentity, Refusal, Span, Time};
use futures::future::BoxFuture;
use std::net::TcpStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};

/// Capacity of a connection's send queue. Senders wait while it is full.
const QUEUE_FRAMES: usize = 1024;
/// A master's notice holds for the interval that it names, up to a limit, and for a margin.
const NOTICE_INTERVAL_MAX: Duration = Duration::from_secs(20);
const NOTICE_MARGIN: Duration = Duration::from_millis(QUEUE_NOTICE_MS);

fn timeout_error(addr: &str, limit: Duration) -> NetError {
    NetError::Timeout { addr: addr.into(), ms: limit.as_millis() as u64 }
}

/// The payload of a frame, in parts.
pub type Payload = Vec<Bytes>;
type PendingRequests = Pipeline<oneshot::Sender<Frame>>;

/// A request that was sent.
pub struct Awaited {
    number: u64,
    answer: oneshot::Receiver<Frame>,
}

impl Awaited {
    pub fn into_receiver(self) -> oneshot::Receiver<Frame> {
        self.answer
    }
}

fn span(time: Duration) -> Span {
    Span(time.as_nanos() as u64)
}

struct ConnState {
    addr: String,
    cluster: ClusterId,
    identity: PeerIdentity,
    is_local: bool,
    /// The credential that the caller had when it connected.
    credential: Option<Arc<Credential>>,
    next_request: AtomicU64,
    /// `None` once the connection is gone.
    pending: Mutex<Option<PendingRequests>>,
    /// The zero of the times in `pending`.
    opened_at: Instant,
    /// Held while a large request gets its number and its place in the queue, so that their orders agree.
    large_order: Mutex<()>,
    socket: Weak<TcpStream>,
    last_refusal: Mutex<Option<Refusal>>,
    /// The latest snapshot number seen on any connection of this caller.
    last_snapshot: Arc<AtomicU64>,
    /// When data last arrived.
    last_received: Progress,
    /// Until when a master's last notice covers all requests of the connection.
    queued_until: Mutex<Option<Instant>>,
    /// When the connection last went from idle to having a request in flight.
    busy_since: Progress,
    /// `None` if the caller is a server, since only clients measure round trips.
    rtt: Option<SharedRtt>,
    uploads: Uploads,
    writer: FrameWriter,
}

impl ConnState {
    fn now(&self) -> Time {
        Time(0) + span(self.opened_at.elapsed())
    }

    /// Looks at the requests with all progress until now. `None` if the connection is gone.
    fn with_pending<T>(&self, look: impl FnOnce(&PendingRequests, Time) -> T) -> Option<T> {
        let now = self.now();
        let mut pending = self.pending.lock().expect("never poisoned");
        let pending = pending.as_mut()?;
        pending.on_moved(now - span(self.last_received.quiet().min(self.uploads.progress().quiet())));
        Some(look(pending, now))
    }

    /// Handles a frame with the request number 0, which is no reply.
    fn on_unrequested(&self, frame: &Frame) {
        if frame.header.kind == Kind::Refused {
            // It carries the peer's reason for closing the connection.
            *self.last_refusal.lock().expect("never poisoned") = wire::decode(&frame.body).ok();
        } else if frame.header.kind == Kind::ClientChunkReply
            && let Ok(ClientChunkReply::Working { requests }) = wire::decode(&frame.body)
            && let Some(pending) = &mut *self.pending.lock().expect("never poisoned")
        {
            if requests.is_empty() {
                let interval = Duration::from_millis(frame.header.epoch).min(NOTICE_INTERVAL_MAX);
                let mut until = self.queued_until.lock().expect("never poisoned");
                *until = (*until).max(Some(Instant::now() + interval + NOTICE_MARGIN));
            }
            requests.into_iter().for_each(|request| pending.on_notice(self.now(), request));
        }
    }
}

/// A connection. Clones share it, and it closes when the last one is dropped.
#[derive(Clone)]
pub struct Conn {
    shared: Arc<ConnState>,
    queue: mpsc::Sender<QueuedFrame>,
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
        let (credentials, snapshot) = Default::default();
        Conn::dial_as(addr, &Introduction { caller, cluster, credentials, snapshot }, Expected::Master, limit)
            .await
    }

    /// Connects by TLS if the caller has a credential, and then only to the `expected` server. Otherwise it
    /// is like `dial`.
    pub fn dial_as<'a>(
        addr: &'a str,
        who: &'a Introduction,
        expected: Expected,
        limit: Duration,
    ) -> BoxFuture<'a, Result<Conn, NetError>> {
        Box::pin(async move {
            let credential = who.credentials.get();
            let watch = DialTimer::default();
            let dialled = tokio::time::timeout(limit, dial(addr, who, expected, &watch)).await;
            Ok(Conn::start(dialled.map_err(|_| dial_timeout(addr, limit))??, addr, who, credential, None))
        })
    }

    /// Like `dial_as`, for a client. `floor` and the timeouts of later calls are minimums that suit a local
    /// network. They grow with the measured round-trip time.
    pub fn dial_measuring<'a>(
        addr: &'a str,
        who: &'a Introduction,
        expected: Expected,
        floor: Duration,
        distances: &'a Distances,
    ) -> BoxFuture<'a, Result<Conn, NetError>> {
        Box::pin(async move {
            let limit = |_: &DialTimer| distances.to(addr).for_reply(floor);
            Conn::dial_within(addr, who, expected, distances.stopwatch(addr), &limit).await
        })
    }

    /// Connects to a master. `floor` limits only the time until its host accepts the connection. After that,
    /// the caller waits as long as the master would, or for `patience`: a second attempt would only queue behind
    /// the first.
    pub fn dial_busy_master(
        addr: String,
        who: Introduction,
        floor: Duration,
        patience: Duration,
        distances: Distances,
    ) -> BoxFuture<'static, Result<Conn, NetError>> {
        Box::pin(async move {
            let watch =
                if who.caller == Caller::Client { distances.stopwatch(&addr) } else { DialTimer::default() };
            let limit = |watch: &DialTimer| {
                distances.to(&addr).for_reply(if watch.is_connected() {
                    HELLO_TIMEOUT.max(patience)
                } else {
                    floor
                })
            };
            Conn::dial_within(&addr, &who, Expected::Master, watch, &limit).await
        })
    }

    async fn dial_within(
        addr: &str,
        who: &Introduction,
        expected: Expected,
        watch: DialTimer,
        limit: &(dyn Fn(&DialTimer) -> Duration + Sync),
    ) -> Result<Conn, NetError> {
        let credential = who.credentials.get();
        let watch = Arc::new(watch);
        let mut attempt = {
            let addr = addr.to_owned();
            let who = who.clone();
            let watch = watch.clone();
            Box::pin(async move { dial(&addr, &who, expected, &watch).await })
        };
        let Some(dialled) = growing_timeout(|| limit(&watch), &mut attempt).await else {
            watch.finish_in_background(attempt);
            return Err(dial_timeout(addr, limit(&watch)));
        };
        Ok(Conn::start(dialled?, addr, who, credential, watch.rtt()))
    }

    fn start(
        dialled: EstablishedConn,
        addr: &str,
        who: &Introduction,
        credential: Option<Arc<Credential>>,
        distance: Option<SharedRtt>,
    ) -> Conn {
        let EstablishedConn { read, write, last_received, cluster, identity, is_local: is_near, .. } =
            dialled;
        let shared = Arc::new(ConnState {
            addr: addr.into(),
            cluster,
            identity,
            is_local: is_near,
            credential,
            next_request: AtomicU64::new(1),
            pending: Mutex::new(Some(Pipeline::default())),
            opened_at: Instant::now(),
            large_order: Mutex::default(),
            socket: Arc::downgrade(read.socket()),
            last_refusal: Mutex::new(None),
            last_snapshot: who.snapshot.clone(),
            last_received,
            queued_until: Mutex::default(),
            busy_since: Progress::default(),
            rtt: distance,
            uploads: Uploads::default(),
            writer: FrameWriter::new(write),
        });
        let (queue, rest) = mpsc::channel(QUEUE_FRAMES);
        let reader = tokio::spawn(read_loop(read, shared.clone()));
        crate::task::spawn(write_loop(rest, shared.clone(), reader));
        Conn { shared, queue }
    }

    /// The round trip to the server, if the connection measures it.
    pub fn round_trip(&self) -> RoundTrip {
        self.shared.rtt.as_ref().map(SharedRtt::get).unwrap_or_default()
    }

    /// The cluster on the other side.
    pub fn cluster(&self) -> ClusterId {
        self.shared.cluster
    }

    /// The server, by its certificate; `Open` if the connection has no TLS.
    pub fn identity(&self) -> PeerIdentity {
        self.shared.identity
    }

    /// Whether this is a plaintext connection, although the credentials `now` call for TLS. The caller should
    /// then reconnect for its next request, and let in-flight requests finish here.
    pub fn is_outdated(&self, now: &Credentials) -> bool {
        self.identity() == PeerIdentity::Open
            && now.get().is_some()
            && (self.shared.credential.is_none() || !now.may_call_plain())
    }

    /// Whether the caller's certificate has changed since it connected.
    pub fn has_stale_certificate(&self, now: &Credentials) -> bool {
        match (&self.shared.credential, now.get()) {
            (Some(credential), Some(now)) => !credential.shows_the_same(&now),
            _ => false,
        }
    }

    /// Whether this is a direct, unencrypted unix socket connection to a server on this host.
    pub fn is_near(&self) -> bool {
        self.shared.is_local
    }

    /// The address of the other side.
    pub fn addr(&self) -> &str {
        &self.shared.addr
    }

    /// When data last arrived on the connection.
    pub fn receive_progress(&self) -> &Progress {
        &self.shared.last_received
    }

    /// If the leader has lately said that this connection waits for its turns: until when that holds.
    pub(crate) fn queued_until(&self) -> Option<Instant> {
        self.shared.queued_until.lock().expect("never poisoned").filter(|until| *until > Instant::now())
    }

    /// Number of unanswered requests.
    pub fn waiting(&self) -> usize {
        self.shared.pending.lock().expect("never poisoned").as_ref().map_or(0, Pipeline::len)
    }

    /// How long requests have been waiting without any sign of progress.
    pub fn silent_for(&self) -> Duration {
        if self.waiting() == 0 {
            return Duration::ZERO;
        }
        let silence = self.shared.with_pending(|pending, now| now.since(pending.silent_from()));
        Duration::from_nanos(silence.unwrap_or_default().0).min(self.shared.busy_since.quiet())
    }

    /// Keeps the kernel from ending the connection because the server has not read from it for a minute. The
    /// caller must send nothing on it that would do harm if it arrived much later.
    pub fn allow_long_queue(&self) {
        if let Some(socket) = self.shared.socket.upgrade() {
            // A unix socket has no such limit.
            let _ = socket2::SockRef::from(&*socket).set_tcp_user_timeout(None);
        }
    }

    /// Whether `other` is a clone of this connection.
    pub fn is(&self, other: &Conn) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }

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
        self.decode(self.call_encoded(&Encoded::new(message), epoch, payload, limit).await?)
    }

    pub(crate) fn call_encoded<'a>(
        &'a self,
        message: &'a Encoded,
        epoch: u64,
        payload: Payload,
        limit: Duration,
    ) -> BoxFuture<'a, Result<Frame, NetError>> {
        Box::pin(async move {
            let answer = self.enqueue(self.reserve().await?, message, epoch, payload)?;
            self.receive(answer.answer, limit).await
        })
    }

    /// Sends a request and returns a receiver for the answer. Requests are sent in the order of the calls.
    pub async fn send<M: Message>(
        &self,
        message: &M,
        epoch: u64,
        payload: Payload,
    ) -> Result<oneshot::Receiver<Frame>, NetError> {
        Ok(self.send_awaited(message, epoch, payload).await?.answer)
    }

    /// Like `send`, for `answer_while_moving`.
    pub async fn send_awaited<M: Message>(
        &self,
        message: &M,
        epoch: u64,
        payload: Payload,
    ) -> Result<Awaited, NetError> {
        self.enqueue(self.reserve().await?, &Encoded::new(message), epoch, payload)
    }

    /// Waits for space in the send queue.
    pub(crate) async fn reserve(&self) -> Result<mpsc::Permit<'_, QueuedFrame>, NetError> {
        self.queue.reserve().await.map_err(|_| self.closed_error())
    }

    pub(crate) fn enqueue(
        &self,
        slot: mpsc::Permit<'_, QueuedFrame>,
        message: &Encoded,
        epoch: u64,
        payload: Payload,
    ) -> Result<Awaited, NetError> {
        let len = payload.iter().map(|part| part.len()).sum();
        let _in_order =
            (len > INLINE_BYTES_MAX).then(|| self.shared.large_order.lock().expect("never poisoned"));
        let request = self.shared.next_request.fetch_add(1, Ordering::Relaxed);
        let (tx, rx) = oneshot::channel();
        // Write the frame directly if there is no other frame to batch it with. A thread outside the runtime
        // always does so, to avoid waking the writer task.
        let alone = match &mut *self.shared.pending.lock().expect("never poisoned") {
            Some(pending) => {
                if pending.is_empty() {
                    self.shared.busy_since.record();
                }
                pending.on_sent(self.shared.now(), request, tx);
                pending.len() == 1 || tokio::task::try_id().is_none()
            }
            None => return Err(self.closed_error()),
        };
        let frame = message.frame(self.shared.cluster, request, epoch, len);
        let head = wire::with_snapshot(frame, self.shared.last_snapshot.load(Ordering::Acquire));
        self.shared.writer.put(slot, QueuedFrame { head: head.into(), payload }, alone);
        if len > 0 {
            self.shared.uploads.on_queued();
        }
        Ok(Awaited { number: request, answer: rx })
    }

    /// Waits for an answer and decodes it.
    pub async fn answer<R: Message>(
        &self,
        answer: oneshot::Receiver<Frame>,
        limit: Duration,
    ) -> Result<(R, Frame), NetError> {
        self.decode(self.receive(answer, limit).await?)
    }

    /// `limit` is the timeout for a local network. A slow link may only show during the wait, so it is scaled
    /// again whenever it expires.
    async fn receive(
        &self,
        mut answer: oneshot::Receiver<Frame>,
        limit: Duration,
    ) -> Result<Frame, NetError> {
        let patience = || {
            let round_trip = self.round_trip();
            Patience { quiet: round_trip.for_transfer(limit), most: round_trip.for_backlog(limit) }
        };
        let mut done =
            wait_while_moving(patience, || self.shared.uploads.progress().quiet(), &mut answer).await;
        while done.is_none()
            && let Some(until) = self.queued_until()
        {
            done = tokio::time::timeout_at(until.into(), &mut answer).await.ok();
        }
        done.ok_or_else(|| timeout_error(self.addr(), patience().quiet))?.map_err(|_| self.closed_error())
    }

    /// Like `answer`, but waits for as long as there is progress. `floors.most` counts only while the server has
    /// the request, and says nothing about it (`Pipeline::fails_at`).
    pub async fn answer_while_moving<R: Message>(
        &self,
        request: Awaited,
        floors: Patience,
    ) -> Result<(R, Frame), NetError> {
        self.decode(self.receive_while_moving(request, floors).await?)
    }

    async fn receive_while_moving(&self, request: Awaited, floors: Patience) -> Result<Frame, NetError> {
        let Awaited { number, mut answer } = request;
        let mut wait = floors.quiet;
        loop {
            if let Ok(frame) = tokio::time::timeout(wait, &mut answer).await {
                return frame.map_err(|_| self.closed_error());
            }
            let [quiet, most] =
                [floors.quiet, floors.most].map(|floor| self.round_trip().for_transfer(floor));
            let left = self.shared.with_pending(|pending, now| {
                Some(pending.fails_at(number, span(quiet), span(most))?.since(now))
            });
            wait = left.flatten().map_or(quiet, |left| Duration::from_nanos(left.0)).min(floors.quiet);
            if wait.is_zero() {
                return Err(timeout_error(self.addr(), quiet));
            }
        }
    }

    fn decode<R: Message>(&self, frame: Frame) -> Result<(R, Frame), NetError> {
        let message = wire::decode(self.reply_body(&frame, R::KIND)?);
        Ok((message.map_err(|code| self.refused(code.into()))?, frame))
    }

    /// The body of a reply. Fails if the frame is a refusal, or not of the `expected` kind.
    pub(crate) fn reply_body<'a>(&self, frame: &'a Frame, expected: Kind) -> Result<&'a [u8], NetError> {
        match frame.header.kind {
            Kind::Refused => Err(self.refused(wire::decode(&frame.body).unwrap_or_else(Refusal::from))),
            kind if kind == expected => Ok(&frame.body),
            _ => Err(self.refused(Code::Unexpected.into())),
        }
    }

    pub(crate) fn refused(&self, refusal: Refusal) -> NetError {
        NetError::Refused { addr: self.addr().into(), refusal }
    }

    pub(crate) fn closed_error(&self) -> NetError {
        let addr = self.shared.addr.clone();
        // Stores end connections without TLS when the cluster is closed. The caller may have a certificate for
        // the next one.
        let is_final =
            |refusal: &Refusal| refusal.code != Code::NoRight || self.identity() != PeerIdentity::Open;
        match self.shared.last_refusal.lock().expect("never poisoned").clone().filter(is_final) {
            Some(refusal) => NetError::Refused { addr, refusal },
            None => NetError::Closed { addr },
        }
    }
}

/// Receives answers until the connection ends. A client measures its link meanwhile.
async fn read_loop(mut read: ReadHalf, shared: Arc<ConnState>) {
    let Some(link) = shared.rtt.as_ref().filter(|_| !shared.is_local).map(SharedRtt::link) else {
        return read_answers(read, &shared).await;
    };
    read.measure(Downloads::new(link.clone()));
    let socket = read.socket().clone();
    let mut answers = std::pin::pin!(read_answers(read, &shared));
    tokio::select! {
        biased;
        () = &mut answers => {}
        // The connection also works if the kernel does not tell what it has sent.
        _ = shared.uploads.watch(&socket, link) => answers.await,
    }
}

async fn read_answers(mut read: ReadHalf, shared: &ConnState) {
    while let ReadFrame::Frame(frame) = read_frame(&mut read).await {
        read.on_frame_end();
        shared.last_snapshot.fetch_max(frame.header.snapshot, Ordering::AcqRel);
        if frame.header.request == 0 {
            shared.on_unrequested(&frame);
            continue;
        }
        let waiter = match &mut *shared.pending.lock().expect("never poisoned") {
            Some(pending) => {
                let waiter = pending.on_answer(shared.now(), frame.header.request);
                // The request was sent no earlier than `busy_since`, which cannot change while this lock is
                // held.
                if let Some(distance) = shared.rtt.as_ref().filter(|_| waiter.is_some()) {
                    distance.on_answer(shared.busy_since.quiet());
                }
                waiter
            }
            None => break,
        };
        if let Some(waiter) = waiter {
            // If the caller has given up, nobody needs the answer.
            let _ = waiter.send(frame);
        }
    }
    // Dropping the senders wakes all waiting callers with an error.
    shared.pending.lock().expect("never poisoned").take();
}

async fn write_loop(
    mut queue: mpsc::Receiver<QueuedFrame>,
    shared: Arc<ConnState>,
    reader: tokio::task::JoinHandle<()>,
) {
    while let Some(first) = queue.recv().await {
        let done = shared.writer.write(first, &mut queue).await;
        if done.is_err() || shared.pending.lock().expect("never poisoned").is_none() {
            break;
        }
    }
    reader.abort();
    shared.pending.lock().expect("never poisoned").take();
    shared.writer.shutdown().await;
}

#[cfg(test)]
mod tests;
