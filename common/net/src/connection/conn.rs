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
use common::round_trip::RoundTrip;
use common::wire::frame::Kind;
use common::wire::{self, Caller, Encoded, Message};
use common::{ClusterId, Code, PeerIdentity, Refusal};
use futures::future::BoxFuture;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Capacity of a connection's send queue. Senders wait while it is full.
const QUEUE_FRAMES: usize = 1024;

fn timeout_error(addr: &str, limit: Duration) -> NetError {
    NetError::Timeout { addr: addr.into(), ms: limit.as_millis() as u64 }
}

/// The payload of a frame, in parts.
pub type Payload = Vec<Bytes>;
/// In-flight requests by number, each with its reply channel and an optional `Progress` to update on the
/// reply.
type PendingRequests = Mutex<Option<HashMap<u64, (oneshot::Sender<Frame>, Option<Progress>)>>>;

struct ConnState {
    addr: String,
    cluster: ClusterId,
    identity: PeerIdentity,
    is_local: bool,
    /// The credential that the caller had when it connected.
    credential: Option<Arc<Credential>>,
    next_request: AtomicU64,
    /// `None` once the connection is gone.
    pending: PendingRequests,
    last_refusal: Mutex<Option<Refusal>>,
    /// The latest snapshot number seen on any connection of this caller.
    last_snapshot: Arc<AtomicU64>,
    /// When data last arrived.
    last_received: Progress,
    /// When the connection last went from idle to having a request in flight.
    busy_since: Progress,
    /// `None` if the caller is a server, since only clients measure round trips.
    rtt: Option<SharedRtt>,
    uploads: Uploads,
    writer: FrameWriter,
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
    /// the caller waits as long as the master would: a second attempt would only queue behind the first.
    pub(crate) fn dial_busy_master(
        addr: String,
        who: Introduction,
        floor: Duration,
        distances: Distances,
    ) -> BoxFuture<'static, Result<Conn, NetError>> {
        Box::pin(async move {
            let watch =
                if who.caller == Caller::Client { distances.stopwatch(&addr) } else { DialTimer::default() };
            let limit = |watch: &DialTimer| {
                distances.to(&addr).for_reply(if watch.is_connected() { HELLO_TIMEOUT } else { floor })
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
        let EstablishedConn { read, write, last_received, cluster, identity, is_local: is_near } = dialled;
        let shared = Arc::new(ConnState {
            addr: addr.into(),
            cluster,
            identity,
            is_local: is_near,
            credential,
            next_request: AtomicU64::new(1),
            pending: Mutex::new(Some(HashMap::new())),
            last_refusal: Mutex::new(None),
            last_snapshot: who.snapshot.clone(),
            last_received,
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

    /// Number of unanswered requests.
    pub fn waiting(&self) -> usize {
        self.shared.pending.lock().expect("never poisoned").as_ref().map_or(0, HashMap::len)
    }

    /// How long requests have been waiting while no data has arrived, and no backlog has moved.
    pub fn silent_for(&self) -> Duration {
        match self.waiting() {
            0 => Duration::ZERO,
            _ => self.quiet(&self.shared.last_received).min(self.shared.busy_since.quiet()),
        }
    }

    /// The time since `progress`, or since a slow link last carried some of the requests. No answer can be
    /// expected to a request that is still on its way.
    fn quiet(&self, progress: &Progress) -> Duration {
        progress.quiet().min(self.shared.uploads.progress().quiet())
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
            let answer = self.enqueue(self.reserve().await?, message, epoch, payload, None)?;
            self.receive(answer, limit).await
        })
    }

    /// Sends a request and returns a receiver for the answer. Requests are sent in the order of the calls.
    pub async fn send<M: Message>(
        &self,
        message: &M,
        epoch: u64,
        payload: Payload,
    ) -> Result<oneshot::Receiver<Frame>, NetError> {
        self.send_with_progress(message, epoch, payload, None).await
    }

    /// Like `send`, and records the reply's arrival in `progress`, even if the caller has timed out by then.
    pub async fn send_with_progress<M: Message>(
        &self,
        message: &M,
        epoch: u64,
        payload: Payload,
        progress: Option<Progress>,
    ) -> Result<oneshot::Receiver<Frame>, NetError> {
        self.enqueue(self.reserve().await?, &Encoded::new(message), epoch, payload, progress)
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
        progress: Option<Progress>,
    ) -> Result<oneshot::Receiver<Frame>, NetError> {
        let request = self.shared.next_request.fetch_add(1, Ordering::Relaxed);
        let (tx, rx) = oneshot::channel();
        // Write the frame directly if there is no other frame to batch it with. A thread outside the runtime
        // always does so, to avoid waking the writer task.
        let alone = match &mut *self.shared.pending.lock().expect("never poisoned") {
            Some(pending) => {
                if pending.is_empty() {
                    self.shared.busy_since.record();
                }
                pending.insert(request, (tx, progress));
                pending.len() == 1 || tokio::task::try_id().is_none()
            }
            None => return Err(self.closed_error()),
        };
        let len = payload.iter().map(|p| p.len()).sum();
        let frame = message.frame(self.shared.cluster, request, epoch, len);
        let head = wire::with_snapshot(frame, self.shared.last_snapshot.load(Ordering::Acquire));
        self.shared.writer.put(slot, QueuedFrame { head: head.into(), payload }, alone);
        if len > 0 {
            self.shared.uploads.on_queued();
        }
        Ok(rx)
    }

    /// Waits for an answer and decodes it.
    pub async fn answer<R: Message>(
        &self,
        answer: oneshot::Receiver<Frame>,
        limit: Duration,
    ) -> Result<(R, Frame), NetError> {
        self.decode(self.receive(answer, limit).await?)
    }

    async fn receive(&self, answer: oneshot::Receiver<Frame>, limit: Duration) -> Result<Frame, NetError> {
        let patience = Patience { quiet: limit, most: limit };
        self.receive_while_moving(answer, patience, self.shared.uploads.progress()).await
    }

    /// `floors` are the timeouts for a local network. A slow link may only show during the wait, so they are
    /// scaled again whenever one expires.
    async fn receive_while_moving(
        &self,
        answer: oneshot::Receiver<Frame>,
        floors: Patience,
        progress: &Progress,
    ) -> Result<Frame, NetError> {
        let patience = || {
            let round_trip = self.round_trip();
            Patience {
                quiet: round_trip.for_transfer(floors.quiet),
                most: round_trip.for_backlog(floors.most),
            }
        };
        let answer = wait_while_moving(patience, || self.quiet(progress), answer).await;
        answer.ok_or_else(|| timeout_error(self.addr(), patience().quiet))?.map_err(|_| self.closed_error())
    }

    /// Like `answer`, but waits as long as there is progress, within the limits of `patience`.
    pub async fn answer_with_idle_timeout<R: Message>(
        &self,
        answer: oneshot::Receiver<Frame>,
        patience: Patience,
        progress: &Progress,
    ) -> Result<(R, Frame), NetError> {
        self.decode(self.receive_while_moving(answer, patience, progress).await?)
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
        if frame.header.request == 0 && frame.header.kind == Kind::Refused {
            // Request number 0 is not a reply: it carries the peer's reason for closing the connection.
            *shared.last_refusal.lock().expect("never poisoned") = wire::decode(&frame.body).ok();
            continue;
        }
        let waiter = match &mut *shared.pending.lock().expect("never poisoned") {
            Some(pending) => {
                let waiter = pending.remove(&frame.header.request);
                // The request was sent no earlier than `busy_since`, which cannot change while this lock is
                // held.
                if let Some(distance) = shared.rtt.as_ref().filter(|_| waiter.is_some()) {
                    distance.on_answer(shared.busy_since.quiet());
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
