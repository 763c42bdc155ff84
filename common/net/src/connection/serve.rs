//! The serving side of connections: accepts them, greets their callers, and passes them on to a handler.

use crate::connection::gate::{Gate, GateClient, Seat};
use crate::connection::greeting::{Peer, claims_to_be_server, greet};
use crate::connection::local_socket;
use crate::connection::out::{FrameWriter, QueuedFrame};
use crate::connection::requests::{IN_FLIGHT_MAX, ReplyQueue, Requests};
use crate::connection::stream::{self, ReadHalf, WriteHalf};
use crate::connection::untaken::{BacklogHandle, ReplyBacklogs};
use crate::{Credentials, Frame, HandshakeSlot, HandshakeSlots, Payload};
use common::limits::CONNS_MAX;
use common::wire::{self, Caller, Message};
use common::{ClusterId, Code, PeerIdentity, Refusal};
use futures::future::BoxFuture;
use socket2::SockRef;
use std::net::{IpAddr, Shutdown, TcpStream};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc};

/// Maximum time for a caller to introduce itself.
pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time that a caller without a certificate can stay connected by TLS. Joining the cluster takes less
/// time.
const ANONYMOUS_CONN_TIMEOUT: Duration = Duration::from_secs(60);
/// Other tasks run after so many connections have been accepted.
const ACCEPTS_IN_A_ROW_MAX: usize = 16;

/// An answer that is encoded when it is sent.
pub struct Reply {
    pub(super) encode_frame: Box<dyn FnOnce(ClusterId, u64) -> Vec<u8> + Send>,
    pub(super) payload: Payload,
    pub(super) snapshot: u64,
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

/// When a client's request may begin.
pub enum Schedule {
    InTurn,
    /// A request that keeps a lease alive passes the connection's other requests.
    Renewal,
    /// In its turn, after this future. That is first polled when the earlier requests have begun.
    After(BoxFuture<'static, ()>),
}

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

    /// The gate at which clients take turns. This is called once.
    fn gate(&self) -> Arc<Gate> {
        Arc::default()
    }

    /// Looks at a client's request when it arrives. This takes no turn, so it must be quick.
    fn schedule(&self, _state: &mut Self::State, _frame: &Frame) -> Schedule {
        Schedule::InTurn
    }

    /// Whether a client's request that has to wait takes long, and may be passed by its later ones.
    fn is_listing(&self, _frame: &Frame) -> bool {
        false
    }

    /// Whether clients that wait for their turns should be told to go on waiting.
    fn is_serving(&self) -> bool {
        true
    }
}

/// A `Handler` with its type erased, so that the server is compiled only once.
pub(crate) trait AnyHandler: Send + Sync {
    fn any_gate(&self) -> Arc<Gate>;

    fn for_connection(&self, peer: &Peer) -> Box<dyn ConnHandler + '_>;
}

/// A handler with the state of one connection.
pub(crate) trait ConnHandler: Send + Sync {
    fn schedule(&self, frame: &Frame) -> Schedule;

    fn handle(&self, frame: Frame) -> ReplyFuture;

    fn is_listing(&self, frame: &Frame) -> bool;

    fn is_serving(&self) -> bool;
}

impl<H: Handler> AnyHandler for H {
    fn any_gate(&self) -> Arc<Gate> {
        self.gate()
    }

    fn for_connection(&self, peer: &Peer) -> Box<dyn ConnHandler + '_> {
        Box::new((self, Mutex::new(self.connected_as(peer))))
    }
}

impl<H: Handler> ConnHandler for (&H, Mutex<H::State>) {
    fn schedule(&self, frame: &Frame) -> Schedule {
        self.0.schedule(&mut self.1.lock().expect("never poisoned"), frame)
    }

    fn handle(&self, frame: Frame) -> ReplyFuture {
        self.0.handle(&mut self.1.lock().expect("never poisoned"), frame)
    }

    fn is_listing(&self, frame: &Frame) -> bool {
        self.0.is_listing(frame)
    }

    fn is_serving(&self) -> bool {
        self.0.is_serving()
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
    let socket = SockRef::from(&listener);
    // With a short backlog, the kernel would drop the connections of servers among those of a crowd.
    if let Err(error) = socket.listen(CONNS_MAX as i32).and_then(|()| crate::tune(socket)) {
        tracing::warn!(%error, "cannot set socket options");
    }
    let here = listener.local_addr().ok().and_then(local_socket::Listener::new);
    let waiting_slots = HandshakeSlots::with_capacity(conns);
    let server = Arc::new(Server {
        cluster,
        credentials,
        gate: handler.any_gate(),
        handler,
        handshake_slots: HandshakeSlots::sized_for(conns),
        member_slots: Semaphore::new(conns),
        backlog: Arc::default(),
    });
    crate::task::spawn(server.gate.clone().grant_turns());

    loop {
        for _ in 0..ACCEPTS_IN_A_ROW_MAX {
            match local_socket::accept_any(&listener, &here).await.and_then(stream::split_accepted) {
                Ok((read, write)) => {
                    let place = waiting_slots.acquire().await;
                    crate::task::spawn(server.clone().serve_connection(read, write, place));
                }
                Err(error) => crate::accept_failures::pause_after(error).await,
            }
        }
        tokio::task::yield_now().await;
    }
}

/// What all connections of a server share.
struct Server {
    cluster: ClusterId,
    credentials: Credentials,
    handler: Arc<dyn AnyHandler>,
    gate: Arc<Gate>,
    /// For the callers whose handshake has begun, until they have authenticated as members.
    handshake_slots: Arc<HandshakeSlots>,
    member_slots: Semaphore,
    backlog: Arc<ReplyBacklogs>,
}

/// The address of the caller's host. `None` if that is this one.
fn remote_host(socket: &TcpStream) -> Option<IpAddr> {
    let host = socket.peer_addr().ok()?.ip().to_canonical();
    let is_here = host.is_loopback() || socket.local_addr().is_ok_and(|own| own.ip().to_canonical() == host);
    (!is_here).then_some(host)
}

impl Server {
    /// Greets a caller, in turns. The time that it waits for the first one does not count against it.
    async fn greet_in_turns(
        &self,
        read: &mut ReadHalf,
        write: &mut WriteHalf,
        host: Option<IpAddr>,
    ) -> Option<(Peer, HandshakeSlot)> {
        let first_bytes = tokio::time::timeout(HELLO_TIMEOUT, read.peek_raw()).await.ok()?.ok()?;
        let claims_server = claims_to_be_server(first_bytes);
        let [first_step, later_steps] = Seat::for_handshake(&self.gate, claims_server, host, read.socket());

        let greeting = pin!(async {
            let place = self.handshake_slots.acquire().await;
            let greeted = tokio::select! {
                biased;
                greeted = greet(read, write, self.cluster, &self.credentials) => greeted,
                () = place.evicted() => return None,
            };
            let failed =
                |error: &_| tracing::debug!(%error, ?host, "a connection ended before or in its greeting");
            Some((greeted.inspect_err(failed).ok()?, place))
        });
        let turn = first_step.turn().await;
        tokio::time::timeout(HELLO_TIMEOUT, later_steps.finish(turn, greeting)).await.ok()?
    }

    /// Serves a connection until it ends. The caller occupies the slot `waiting` until it has been greeted.
    async fn serve_connection(
        self: Arc<Self>,
        mut read: ReadHalf,
        mut write: WriteHalf,
        waiting: HandshakeSlot,
    ) {
        let host = remote_host(read.socket());
        let greeted = tokio::select! {
            greeted = Box::pin(self.greet_in_turns(&mut read, &mut write, host)) => greeted,
            () = waiting.evicted() => None,
        };
        drop(waiting);
        let Some((peer, place)) = greeted else { return };
        let (place, _permit) = if peer.identity == PeerIdentity::Stranger {
            (Some(place), None)
        } else {
            let permit = tokio::select! {
                biased;
                permit = self.member_slots.acquire() => permit,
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
        let backlog = BacklogHandle::new(&self.backlog);
        let answers =
            ReplyQueue { cluster: self.cluster, writer: out, queue, in_flight, backlog: backlog.clone() };
        let served = async {
            self.answer_requests(&mut read, &peer, host, answers).await;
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

    async fn answer_requests(
        &self,
        read: &mut ReadHalf,
        peer: &Peer,
        host: Option<IpAddr>,
        answers: ReplyQueue,
    ) {
        let handler = self.handler.for_connection(peer);
        let requests = Requests { peer, handler: &*handler, answers: Arc::new(answers) };
        // The greeting has compared the role with the certificate.
        if peer.caller != Caller::Client {
            return requests.answer_server(read).await;
        }
        let who = match peer.identity {
            PeerIdentity::Member { who, .. } => Some(who),
            PeerIdentity::Open | PeerIdentity::Stranger => None,
        };
        let [renewals, others] = Seat::for_client(&self.gate, GateClient { who, host }, read.socket());
        requests.answer_client(read, &renewals, &others).await;
    }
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
