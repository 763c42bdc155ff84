//! The calling side of a connection, which carries many requests at a time.

use crate::connection::dial::{Dialled, Introduction, dial};
use crate::connection::distances::{Distance, Distances, Stopwatch, within};
use crate::connection::out::{Out, Queued};
use crate::connection::stream::ReadHalf;
use crate::{Credential, Credentials, Expected, Frame, NetError, Patience, Progress, ReadFrame, read_frame};
use bytes::Bytes;
use common::round_trip::RoundTrip;
use common::wire::frame::Kind;
use common::wire::{self, Caller, Message};
use common::{ClusterId, Code, PeerIdentity, Refusal};
use futures::future::BoxFuture;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::BufReader;
use tokio::sync::{mpsc, oneshot};

/// Frames that can wait to be written to a connection. If there are more, their callers wait.
const QUEUE_FRAMES: usize = 1024;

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
        let (credentials, snapshot) = Default::default();
        Conn::dial_as(addr, &Introduction { caller, cluster, credentials, snapshot }, Expected::Master, limit)
            .await
    }

    /// Connects by TLS if the caller has a credential, and then only to the `expected` server. Otherwise it is
    /// like `dial`.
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
        let request = self.shared.next.fetch_add(1, Ordering::Relaxed);
        let (tx, rx) = oneshot::channel();
        // The caller writes the frame at once if there is no other frame to write with it. A thread that runs no
        // task always does so, since it would have to wake a task otherwise.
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
        self.shared.out.put(slot, (head.into(), payload), alone);
        Ok(rx)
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
mod tests;
