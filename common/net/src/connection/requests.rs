//! Answers the requests of one connection. Those of a server begin at once, and those of a client take turns
//! at the gate.

use crate::connection::gate::{Seat, Turn, Wait};
use crate::connection::greeting::Peer;
use crate::connection::out::{FrameWriter, QueuedFrame};
use crate::connection::serve::{ConnHandler, Reply, Schedule};
use crate::connection::stream::ReadHalf;
use crate::connection::untaken::BacklogHandle;
use crate::{Frame, ReadFrame, read_frame_if};
use common::limits::QUEUE_NOTICE_AFTER_MS;
use common::wire;
use common::wire::client_chunk::ClientChunkReply;
use common::wire::frame::Kind;
use common::{ClusterId, Code, PeerIdentity, Principal};
use futures::future::{BoxFuture, join3};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, mpsc};

/// Maximum number of unfinished requests of one connection.
pub(super) const IN_FLIGHT_MAX: usize = 1024;
/// A connection is not read while this much of its requests waits. Until then, its renewals pass them.
const QUEUED_BYTES_MAX: usize = 1 << 20;
/// What a waiting request takes beside its frame.
const QUEUE_ENTRY_BYTES: usize = 192;
/// Maximum number of requests on one connection from a caller without a certificate.
const ANONYMOUS_REQUESTS_MAX: usize = 16;
/// Longest frames that members other than masters may send, in bytes.
const MEMBER_FRAME_BYTES_MAX: usize = 512 * 1024;
/// A request that has waited this long begins only if its caller has not hung up. The change of a dead process
/// could undo later ones, and a crowd that has given up would cost as much as one that waits.
const HANG_UP_CHECK_AFTER: Duration = Duration::from_millis(2);
/// For this long after a turn, the connection's next requests need none. A turn for each cheap request, and a
/// write for each answer, would double their cost.
const TURN_LASTS: Duration = Duration::from_micros(200);
/// A dead machine does not hang up. After this silence, it has to acknowledge a notice before its request begins.
const HOST_SILENT_MAX: Duration = Duration::from_millis(1000);
const HOST_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Sends the answers of a connection, and counts its unfinished requests.
pub(super) struct ReplyQueue {
    pub cluster: ClusterId,
    pub writer: Arc<FrameWriter>,
    pub queue: mpsc::Sender<QueuedFrame>,
    pub in_flight: Arc<Semaphore>,
    pub backlog: Arc<BacklogHandle>,
}

impl ReplyQueue {
    /// Says that the connection's requests wait, and that the next notice follows within this time.
    async fn send_notice(&self, interval: Duration) {
        let notice = ClientChunkReply::Working { requests: vec![] };
        let encode_frame =
            Box::new(move |cluster, _| wire::frame(cluster, 0, interval.as_millis() as u64, &notice, 0));
        self.send(0, Reply { encode_frame, payload: vec![], snapshot: 0 }, false).await;
    }

    /// Sends an answer. If another one may follow at once (`more`), both are written together.
    async fn send(&self, request: u64, reply: Reply, more: bool) {
        let Reply { encode_frame, payload, snapshot } = reply;
        let head = wire::with_snapshot(encode_frame(self.cluster, request), snapshot);
        let bytes = head.len() + payload.iter().map(|part| part.len()).sum::<usize>();
        let head = self.backlog.charge(head, bytes);
        let alone = !more && self.in_flight.available_permits() >= IN_FLIGHT_MAX - 1;
        // If the connection is closed, the reply is discarded.
        if let Ok(slot) = self.queue.reserve().await {
            self.writer.put(slot, QueuedFrame { head, payload }, alone);
        }
    }
}

struct Received {
    frame: Frame,
    /// Whether the next one has arrived, too.
    has_successor: bool,
}

/// A client's request that could not begin at once.
struct Queued<'a> {
    request: Received,
    hold: Option<BoxFuture<'static, ()>>,
    since: Instant,
    _bytes: SemaphorePermit<'a>,
    _wait: Wait,
}

pub(super) struct Requests<'a> {
    pub peer: &'a Peer,
    pub handler: &'a dyn ConnHandler,
    pub answers: Arc<ReplyQueue>,
}

impl Requests<'_> {
    /// Answers a server until it sends no more.
    pub async fn answer_server(&self, read: &mut ReadHalf) {
        loop {
            self.answers.backlog.below_limit().await;
            let Some(request) = self.receive(read).await else { return };
            self.begin(request, self.count_in_flight().await, None).await;
        }
    }

    /// Answers a client until it sends no more. Renewals pass its other requests. Listings keep their order, and
    /// so does the rest, but they take turns with each other: others may be waiting for this client's changes.
    pub async fn answer_client(&self, read: &mut ReadHalf, renewals: &Arc<Seat>, seat: &Arc<Seat>) {
        let room = Semaphore::new(QUEUED_BYTES_MAX);
        let (others, queued_others) = mpsc::unbounded_channel();
        let (listings, queued_listings) = mpsc::unbounded_channel();
        let served = join3(
            self.read_requests(read, renewals, seat, &room, [others, listings]),
            self.begin_queued(seat, queued_others),
            self.begin_queued(seat, queued_listings),
        );
        tokio::select! {
            biased;
            _ = served => {}
            () = self.send_notices(seat) => {}
        }
    }

    async fn read_requests<'a>(
        &self,
        read: &mut ReadHalf,
        renewals: &Arc<Seat>,
        seat: &Arc<Seat>,
        room: &'a Semaphore,
        queues: [mpsc::UnboundedSender<Queued<'a>>; 2],
    ) {
        let is_stranger = self.peer.identity == PeerIdentity::Stranger;
        for _ in 0..if is_stranger { ANONYMOUS_REQUESTS_MAX } else { usize::MAX } {
            let Some(request) = self.receive(read).await else { return };
            let hold = match self.handler.schedule(&request.frame) {
                Schedule::Renewal => {
                    let in_flight = self.count_in_flight().await;
                    self.begin_in(renewals.turn().await, request, in_flight).await;
                    continue;
                }
                Schedule::InTurn => None,
                Schedule::After(hold) => Some(hold),
            };

            let is_next = hold.is_none() && room.available_permits() == QUEUED_BYTES_MAX;
            if is_next
                && self.answers.backlog.is_below_limit()
                && let Some(turn) = seat.try_turn()
                && let Ok(in_flight) = self.answers.in_flight.clone().try_acquire_owned()
            {
                self.begin_in(turn, request, in_flight).await;
                continue;
            }

            let bytes = request.frame.body.len() + request.frame.payload.len() + QUEUE_ENTRY_BYTES;
            let Ok(_bytes) = room.acquire_many(bytes.min(QUEUED_BYTES_MAX) as u32).await else { return };
            let queue = &queues[usize::from(self.handler.is_listing(&request.frame))];
            let _wait = seat.waits().begin();
            if queue.send(Queued { request, hold, since: Instant::now(), _bytes, _wait }).is_err() {
                return;
            }
        }
    }

    async fn begin_queued(&self, seat: &Arc<Seat>, mut queued: mpsc::UnboundedReceiver<Queued<'_>>) {
        let mut turn_ends = Instant::now();
        while let Some(Queued { mut request, hold, since, _bytes, _wait }) = queued.recv().await {
            let queued_for = if hold.is_some() { Duration::ZERO } else { since.elapsed() };
            if let Some(hold) = hold {
                hold.await;
            }
            self.answers.backlog.below_limit().await;
            let in_flight = self.count_in_flight().await;
            let turn = if Instant::now() < turn_ends {
                seat.turn_at_once()
            } else {
                let turn = seat.turn_after(queued_for).await;
                let Some(turn) = self.if_caller_lives(turn, since.elapsed()).await else { return };
                turn_ends = Instant::now() + TURN_LASTS;
                turn
            };
            request.has_successor = !queued.is_empty();
            self.begin_in(turn, request, in_flight).await;
        }
    }

    /// A turn for a request that has waited this long, unless its caller is gone.
    async fn if_caller_lives<'a>(&self, turn: Turn<'a>, waited: Duration) -> Option<Turn<'a>> {
        let seat = turn.seat();
        if waited >= HANG_UP_CHECK_AFTER && seat.has_hung_up() {
            return None;
        }
        if waited < HOST_SILENT_MAX || seat.host_silence() < HOST_SILENT_MAX {
            return Some(turn);
        }
        drop(turn);
        Box::pin(self.is_host_alive(seat)).await.then(|| seat.turn_at_once())
    }

    /// Waits until the caller's host answers, or the kernel gives the connection up.
    async fn is_host_alive(&self, seat: &Seat) -> bool {
        self.answers.send_notice(Duration::ZERO).await;
        while seat.host_silence() >= HOST_SILENT_MAX && !seat.has_hung_up() {
            tokio::time::sleep(HOST_CHECK_INTERVAL).await;
        }
        !seat.has_hung_up()
    }

    /// Tells the client that it waits for others, so that it neither gives up nor looks for another server.
    async fn send_notices(&self, seat: &Seat) {
        loop {
            seat.waits().until_older_than(Duration::from_millis(QUEUE_NOTICE_AFTER_MS)).await;
            if !self.handler.is_serving() {
                tokio::time::sleep(Duration::from_millis(QUEUE_NOTICE_AFTER_MS)).await;
                continue;
            }
            let noticed = seat.notice();
            self.answers.send_notice(noticed.interval).await;
            tokio::time::sleep(noticed.interval).await;
        }
    }

    async fn count_in_flight(&self) -> OwnedSemaphorePermit {
        self.answers.in_flight.clone().acquire_owned().await.expect("it is never closed")
    }

    /// `None` at the end of the connection. If the caller is at fault, it is told why.
    async fn receive(&self, read: &mut ReadHalf) -> Option<Received> {
        let code = match read_frame_if(read, |kind| may_send(&self.peer.identity, kind)).await {
            ReadFrame::Frame(frame) if frame.header.cluster == self.answers.cluster => {
                return Some(Received { frame, has_successor: read.has_buffered() });
            }
            ReadFrame::Frame(_) => Code::WrongCluster,
            ReadFrame::Bad(code) => code,
            ReadFrame::Closed => return None,
        };
        self.answers.send(0, code.into(), true).await;
        None
    }

    async fn begin_in(&self, turn: Turn<'_>, request: Received, in_flight: OwnedSemaphorePermit) {
        let mut begun = pin!(self.begin(request, in_flight, Some(turn.seat())));
        if turn.step(begun.as_mut()).await.is_pending() {
            begun.await;
        }
    }

    /// Most requests are answered without waiting, and need no task. If one waits, a new task continues it.
    async fn begin(&self, request: Received, in_flight: OwnedSemaphorePermit, seat: Option<&Arc<Seat>>) {
        let Received { frame, has_successor } = request;
        let number = frame.header.request;
        let mut served = self.handler.handle(frame);
        let begun = served.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        if let Poll::Ready(reply) = begun {
            return self.answers.send(number, reply, has_successor).await;
        }

        let answers = self.answers.clone();
        let seat = seat.cloned();
        tokio::spawn(async move {
            let rest = pin!(async { answers.send(number, served.await, false).await });
            match &seat {
                Some(seat) => seat.finish(seat.turn().await, rest).await,
                None => rest.await,
            }
            drop(in_flight);
        });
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
