//! The serving side of connections: accepts them, passes requests to a handler, and writes its answers.

use crate::connection::greeting::{Peer, greet};
use crate::connection::local_socket;
use crate::connection::out::{FrameWriter, QueuedFrame};
use crate::connection::stream::{self, ReadHalf, WriteHalf};
use crate::connection::untaken::{BacklogHandle, ReplyBacklogs};
use crate::{Credentials, Frame, HandshakeSlot, HandshakeSlots, Payload, ReadFrame, read_frame_if};
use common::limits::CONNS_MAX;
use common::wire::frame::Kind;
use common::wire::{self, Message};
use common::{ClusterId, Code, PeerIdentity, Principal, Refusal};
use futures::future::BoxFuture;
use socket2::SockRef;
use std::net::Shutdown;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc};

/// Maximum number of unfinished requests of one connection.
const IN_FLIGHT_MAX: usize = 1024;
/// Maximum time for a caller to introduce itself.
pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time that a caller without a certificate can stay connected by TLS. Joining the cluster takes less
/// time.
const ANONYMOUS_CONN_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of requests on one connection from a caller without a certificate.
const ANONYMOUS_REQUESTS_MAX: usize = 16;

/// Longest frames that members other than masters may send, in bytes.
const MEMBER_FRAME_BYTES_MAX: usize = 512 * 1024;

/// An answer that is encoded when it is sent.
pub struct Reply {
    encode_frame: Box<dyn FnOnce(ClusterId, u64) -> Vec<u8> + Send>,
    payload: Payload,
    snapshot: u64,
}

impl Reply {
    /// An answer with this message.
    pub fn new<M: Message + Send + 'static>(message: M, payload: Payload) -> Reply {
        let len = payload.iter().map(|p| p.len()).sum();
        let encode_frame = Box::new(move |cluster, request| wire::frame(cluster, request, 0, &message, len));
        Reply { encode_frame, payload, snapshot: 0 }
    }

    /// Sets the header's snapshot number: the latest that the sender knows of.
    pub fn with_snapshot(self, snapshot: u64) -> Reply {
        Reply { snapshot, ..self }
    }
}

impl From<Code> for Reply {
    fn from(code: Code) -> Reply {
        Reply::new(Refusal::from(code), vec![])
    }
}

pub type ReplyFuture = Pin<Box<dyn Future<Output = Reply> + Send>>;

/// Handles the requests of connections.
pub trait Handler: Send + Sync + 'static {
    /// Per-connection state of the handler.
    type State: Send;

    /// Creates the state of a new connection. `caller` is the identity from its certificate.
    fn connected(&self, caller: &PeerIdentity) -> Self::State;

    /// Like `connected`, for handlers that also need the caller's address, role or authority.
    fn connected_as(&self, peer: &Peer) -> Self::State {
        self.connected(&peer.identity)
    }

    /// Handles a request. Work done before the future first yields happens in request order.
    fn handle(&self, state: &mut Self::State, frame: Frame) -> ReplyFuture;
}

/// A `Handler` with its type erased, so that the server is compiled only once.
pub(crate) trait AnyHandler: Send + Sync {
    /// The request handler for a new connection, which owns the connection's state.
    fn for_connection(&self, peer: &Peer) -> Box<dyn FnMut(Frame) -> ReplyFuture + Send + '_>;
}

impl<H: Handler> AnyHandler for H {
    fn for_connection(&self, peer: &Peer) -> Box<dyn FnMut(Frame) -> ReplyFuture + Send + '_> {
        let mut state = self.connected_as(peer);
        Box::new(move |frame| self.handle(&mut state, frame))
    }
}

/// Serves connections, by TCP and from the same host by a unix socket. It never returns.
pub async fn serve<H: Handler>(listener: TcpListener, cluster: ClusterId, handler: Arc<H>) {
    serve_as(listener, cluster, Credentials::default(), handler).await;
}

/// Like `serve`. If this process has a credential, callers must use TLS, unless `Plain` says otherwise.
pub async fn serve_as<H: Handler>(
    listener: TcpListener,
    cluster: ClusterId,
    credentials: Credentials,
    handler: Arc<H>,
) {
    serve_boxed(listener, cluster, credentials, handler).await;
}

fn serve_boxed(
    listener: TcpListener,
    cluster: ClusterId,
    credentials: Credentials,
    handler: Arc<dyn AnyHandler>,
) -> BoxFuture<'static, ()> {
    let files = crate::host::files::open_max();
    let conns = crate::host::files::conns_max(CONNS_MAX, files, 1);
    if conns < CONNS_MAX {
        tracing::warn!(
            files,
            conns,
            "the limit on open files (ulimit -n) is low: further connections have to wait"
        );
    }
    Box::pin(serve_up_to(listener, cluster, credentials, handler, conns))
}

/// Like `serve_as`, with at most this many connections of members at a time.
pub(crate) async fn serve_up_to(
    listener: TcpListener,
    cluster: ClusterId,
    credentials: Credentials,
    handler: Arc<dyn AnyHandler>,
    conns: usize,
) {
    if let Err(error) = crate::tune(SockRef::from(&listener)) {
        tracing::warn!(%error, "cannot set socket options");
    }
    let here = listener.local_addr().ok().and_then(local_socket::Listener::new);
    let limits = Limits {
        handshake_slots: HandshakeSlots::sized_for(conns),
        member_slots: Arc::new(Semaphore::new(conns)),
        backlog: Arc::default(),
    };
    loop {
        match local_socket::accept_any(&listener, &here).await.and_then(stream::split) {
            Ok((read, write)) => {
                let place = limits.handshake_slots.acquire().await;
                let credentials = credentials.clone();
                let handler = handler.clone();
                let limits = limits.clone();
                crate::task::spawn(async move {
                    serve_connection(read, write, cluster, &credentials, handler, place, &limits).await
                });
            }
            Err(error) => crate::accept_failures::pause_after(error).await,
        }
    }
}

/// Resource limits shared by all connections of a server.
#[derive(Clone)]
struct Limits {
    handshake_slots: Arc<HandshakeSlots>,
    member_slots: Arc<Semaphore>,
    backlog: Arc<ReplyBacklogs>,
}

/// Sends the answers of a connection, and counts its unfinished requests.
#[derive(Clone)]
struct ReplyQueue {
    cluster: ClusterId,
    writer: Arc<FrameWriter>,
    queue: mpsc::Sender<QueuedFrame>,
    in_flight: Arc<Semaphore>,
    backlog: Arc<BacklogHandle>,
}

impl ReplyQueue {
    /// Sends an answer. If another one may follow at once (`more`), both are written together.
    async fn send(&self, request: u64, reply: Reply, more: bool) {
        let Reply { encode_frame, payload, snapshot } = reply;
        let head = wire::with_snapshot(encode_frame(self.cluster, request), snapshot);
        let bytes = head.len() + payload.iter().map(|part| part.len()).sum::<usize>();
        let head = self.backlog.charge(head, bytes);
        let alone = !more && self.in_flight.available_permits() == IN_FLIGHT_MAX - 1;
        // If the connection is closed, the reply is discarded.
        if let Ok(slot) = self.queue.reserve().await {
            self.writer.put(slot, QueuedFrame { head, payload }, alone);
        }
    }

    /// Tells the other side why the connection is closed.
    async fn refuse(&self, code: Code) {
        self.send(0, code.into(), true).await;
    }
}

/// Serves a connection until it ends. The caller occupies the slot `place` until it has authenticated as a
/// member.
async fn serve_connection(
    mut read: ReadHalf,
    mut write: WriteHalf,
    cluster: ClusterId,
    credentials: &Credentials,
    handler: Arc<dyn AnyHandler>,
    place: HandshakeSlot,
    limits: &Limits,
) {
    let greeted = tokio::select! {
        greeted = tokio::time::timeout(HELLO_TIMEOUT, greet(&mut read, &mut write, cluster, credentials)) => greeted,
        () = place.evicted() => return,
    };
    let peer = match greeted {
        Ok(Ok(peer)) => peer,
        Ok(Err(error)) => {
            let from = read.socket().peer_addr().ok();
            return tracing::debug!(%error, ?from, "a connection ended before or in its greeting");
        }
        Err(_late) => return,
    };
    let (place, _permit) = if peer.identity == PeerIdentity::Stranger {
        (Some(place), None)
    } else {
        let permit = tokio::select! {
            permit = limits.member_slots.clone().acquire_owned() => permit,
            () = place.evicted() => return,
        };
        drop(place);
        (None, permit.ok())
    };
    let socket = read.socket().clone();
    let (queue, queued) = mpsc::channel(IN_FLIGHT_MAX);
    let out = Arc::new(FrameWriter::new(write));
    let mut writer = tokio::spawn(write_answers(out.clone(), queued));
    let in_flight = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
    let backlog = BacklogHandle::new(&limits.backlog);
    let answers = ReplyQueue { cluster, writer: out, queue, in_flight, backlog: backlog.clone() };
    let served = async {
        answer_requests(&mut read, &peer, answers, &*handler).await;
        let _ = (&mut writer).await;
    };
    let anonymous_evicted = async {
        match place {
            Some(place) => drop(tokio::time::timeout(ANONYMOUS_CONN_TIMEOUT, place.evicted()).await),
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        () = served => return,
        () = anonymous_evicted => {}
        () = backlog.evicted() => tracing::debug!(?peer, "closed: this caller does not take its answers"),
    }
    writer.abort();
    // Shut down explicitly, because pending requests still hold references to the socket.
    let _ = socket.shutdown(Shutdown::Both);
}

/// Answers requests until the caller sends no more.
async fn answer_requests(read: &mut ReadHalf, peer: &Peer, answers: ReplyQueue, handler: &dyn AnyHandler) {
    let mut handle = handler.for_connection(peer);
    let requests_max =
        if peer.identity == PeerIdentity::Stranger { ANONYMOUS_REQUESTS_MAX } else { usize::MAX };
    for _ in 0..requests_max {
        answers.backlog.below_limit().await;
        let frame = match read_frame_if(read, |kind| may_send(&peer.identity, kind)).await {
            ReadFrame::Frame(frame) if frame.header.cluster == answers.cluster => frame,
            ReadFrame::Frame(_) => return answers.refuse(Code::WrongCluster).await,
            ReadFrame::Bad(code) => return answers.refuse(code).await,
            ReadFrame::Closed => return,
        };
        let Ok(permit) = answers.in_flight.clone().acquire_owned().await else { return };
        let request = frame.header.request;
        let mut served = handle(frame);
        // Most requests are answered without waiting, and need no task. If one waits, a new task continues
        // it.
        let begun = served.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        match begun {
            Poll::Ready(reply) => {
                answers.send(request, reply, read.has_buffered()).await;
                drop(permit);
            }
            Poll::Pending => {
                let answers = answers.clone();
                tokio::spawn(async move {
                    answers.send(request, served.await, false).await;
                    drop(permit);
                });
            }
        }
    }
}

/// Whether a caller may send frames of this kind. Only masters may send large kinds (up to 16 MiB), since
/// memory for a whole frame is allocated when its header arrives.
fn may_send(caller: &PeerIdentity, kind: Kind) -> Result<(), Code> {
    let may = match caller {
        PeerIdentity::Open | PeerIdentity::Member { who: Principal::Master(_), .. } => true,
        PeerIdentity::Member { .. } => {
            kind.body_bytes_max() + kind.payload_bytes_max() <= MEMBER_FRAME_BYTES_MAX
        }
        PeerIdentity::Stranger => matches!(kind, Kind::MasterRequest | Kind::StoreRequest),
    };
    if may { Ok(()) } else { Err(Code::NoRight) }
}

async fn write_answers(out: Arc<FrameWriter>, mut queue: mpsc::Receiver<QueuedFrame>) {
    while let Some(first) = queue.recv().await {
        if out.write(first, &mut queue).await.is_err() {
            // The reading side notices the error by itself, and senders find the queue closed.
            return;
        }
    }
    out.shutdown().await;
}
