//! Incoming connections: receives and verifies frames for the shard, and sends its responses.

use crate::io::buffers::AlignedBuf;
use crate::io::socket::Sock;
use crate::now;
use crate::shard::Shard;
use crate::shard::callers::{ServedCallers, may_send};
use crate::shard::slow::Began;
use bytes::Bytes;
use chunkserver_core::io::Input;
use common::limits::{ANSWERS_BYTES_MAX, ANSWERS_WAIT_MS, CONN_ANSWERS_BYTES_MAX, CONN_QUEUE_BYTES_MAX};
use common::wire::chunk_chunk::Peer;
use common::wire::client_chunk::{Capability, ClientChunk, ClientChunkReply, LimitedRequest};
use common::wire::frame::{HEADER_BYTES, Header, Kind};
use common::wire::{self, Caller, Hello, HelloOk};
use common::{ChunkHandle, Code, Epoch, PeerIdentity, Principal, PublicKey, Refusal, StoreId};
use common_net::Place;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Number of bytes to receive at once where small messages are expected.
const SMALL_READ: usize = 28 * 1024;
/// The same where a large payload probably follows the header. It is small, since payload that arrives with
/// the header must be copied.
const LARGE_READ: usize = 4096;
/// Size of a connection's receive buffer in bytes: at first, and once more has arrived than fits. There can
/// be thousands of connections, and most are idle.
const BUFFER: (usize, usize) = (2 * LARGE_READ, SMALL_READ + LARGE_READ);
/// Payloads with more bytes than this are received into a buffer of their own.
const LARGE_PAYLOAD: usize = 16 * 1024;
const _: () = assert!(LARGE_PAYLOAD <= SMALL_READ);
/// A read that takes longer no longer counts against its client, which has given up by then.
pub(crate) const READ_MAX: Duration = Duration::from_secs(10);
/// The responses for a client that has taken nothing for this long no longer make others wait.
const IDLE_MAX: Duration = Duration::from_secs(2);
/// Maximum number of bytes that are given to a socket at once, except for a single larger part.
const SEND_BYTES: usize = 1024 * 1024;
/// A client or store must send its greeting within this time.
const HELLO_LIMIT: Duration = Duration::from_secs(5);
/// How long to wait for a table of stores that contains a store which has greeted.
const TABLE_LIMIT: Duration = Duration::from_secs(1);
/// Refusal for a caller without TLS.
const NEEDS_CREDENTIAL: &str = "this cluster needs a credential file: cairn admin client add";

/// A received frame. Its header and body are verified, its payload is not.
pub struct IncomingFrame {
    pub header: Header,
    pub body: Vec<u8>,
    pub payload: Bytes,
}

/// Receives frames from a socket.
pub struct Reader {
    sock: Sock,
    /// `buf[from..to]` was received and not yet consumed.
    buf: AlignedBuf,
    from: usize,
    to: usize,
    read: usize,
    /// Whether the last data filled the buffer.
    filled: bool,
}

impl Reader {
    pub fn new(sock: Sock) -> Reader {
        Reader { sock, buf: AlignedBuf::new(BUFFER.0), from: 0, to: 0, read: LARGE_READ, filled: false }
    }

    /// The next frame, or `Ok(None)` if the connection has ended.
    pub async fn frame(&mut self) -> Result<Option<IncomingFrame>, Code> {
        self.allowed_frame(|_| Ok(())).await
    }

    /// The same. `judge` can refuse the frame before there is memory for its content.
    async fn allowed_frame(
        &mut self,
        judge: impl FnOnce(&Header) -> Result<(), Code>,
    ) -> Result<Option<IncomingFrame>, Code> {
        if !self.fill(HEADER_BYTES).await {
            return Ok(None);
        }
        let head: &[u8; HEADER_BYTES] =
            self.buf[self.from..self.from + HEADER_BYTES].try_into().expect("64 bytes");
        let header = Header::decode(head)?;
        judge(&header)?;
        self.from += HEADER_BYTES;
        let Some(body) = self.take(header.body_len as usize).await else {
            return Ok(None);
        };
        header.check_body(&body)?;
        let len = header.payload_len as usize;
        let Some(payload) = self.payload(len).await else {
            return Ok(None);
        };
        self.read = if len > LARGE_PAYLOAD { LARGE_READ } else { SMALL_READ };
        Ok(Some(IncomingFrame { header, body, payload }))
    }

    /// Whether everything that was received is consumed.
    pub fn is_empty(&self) -> bool {
        self.from == self.to
    }

    /// Receives until the buffer contains at least `n` bytes, which must fit into it. Returns false if the
    /// connection has ended.
    async fn fill(&mut self, n: usize) -> bool {
        while self.to - self.from < n {
            if self.is_empty() && self.sock.is_sealed() {
                // TLS has a buffer of its own. Idle connections need only one.
                std::mem::replace(&mut self.buf, AlignedBuf::none()).recycle();
                (self.from, self.to) = (0, 0);
                self.sock.wait().await;
            }
            let more = if self.filled || n > BUFFER.0 { BUFFER.1 } else { BUFFER.0 };
            if more > self.buf.len() {
                let old = std::mem::replace(&mut self.buf, AlignedBuf::new(more));
                self.buf[..self.to - self.from].copy_from_slice(&old[self.from..self.to]);
            } else {
                self.buf.copy_within(self.from..self.to, 0);
            }
            (self.from, self.to) = (0, self.to - self.from);
            let end = (self.to + self.read.max(n)).min(self.buf.len());
            let buf = std::mem::replace(&mut self.buf, AlignedBuf::none());
            let (got, buf) = self.sock.recv(buf, (self.to, end), false).await;
            self.buf = buf;
            match got {
                Ok(n) if n > 0 => {
                    self.to += n;
                    self.filled |= self.to == self.buf.len();
                }
                _ => return false,
            }
        }
        true
    }

    async fn take(&mut self, n: usize) -> Option<Vec<u8>> {
        if n > SMALL_READ {
            return Some(self.payload(n).await?.to_vec());
        }
        self.few(n).await
    }

    /// Takes `n` bytes, which must fit into the buffer.
    async fn few(&mut self, n: usize) -> Option<Vec<u8>> {
        if !self.fill(n).await {
            return None;
        }
        let bytes = self.buf[self.from..self.from + n].to_vec();
        self.from += n;
        Some(bytes)
    }

    /// Receives a payload. A large one gets a buffer of its own, aligned for the disk. A small one may stay
    /// in memory until the next checkpoint, so it gets only the memory that it needs.
    async fn payload(&mut self, len: usize) -> Option<Bytes> {
        if len == 0 {
            return Some(Bytes::new());
        }
        if len <= LARGE_PAYLOAD {
            return self.few(len).await.map(Bytes::from);
        }
        let mut payload = AlignedBuf::new(len);
        let here = (self.to - self.from).min(len);
        payload[..here].copy_from_slice(&self.buf[self.from..self.from + here]);
        self.from += here;
        let mut at = here;
        while at < len {
            let got;
            (got, payload) = self.sock.recv(payload, (at, len), true).await;
            match got {
                Ok(n) if n > 0 => at += n,
                _ => return None,
            }
        }
        Some(payload.freeze(len))
    }
}

/// Size of the responses that the clients of a shard have not taken yet, including those that are still being
/// read from disk.
#[derive(Default)]
pub struct UntakenReplies {
    bytes: Cell<usize>,
    fewer: Notify,
}

impl UntakenReplies {
    /// Waits until there is space for a response of this size, but not longer than `ANSWERS_WAIT_MS`. Returns
    /// whether there is space.
    async fn room(&self, len: usize) -> bool {
        let until = tokio::time::Instant::now() + Duration::from_millis(ANSWERS_WAIT_MS);
        while self.bytes.get() > 0 && self.bytes.get() + len > ANSWERS_BYTES_MAX {
            if tokio::time::timeout_at(until, self.fewer.notified()).await.is_err() {
                return false;
            }
        }
        // There may be space for the next one that waits, too.
        self.fewer.notify_one();
        true
    }
}

/// What a single connection adds to it.
#[derive(Default)]
struct UntakenByConn {
    all: Rc<UntakenReplies>,
    bytes: Cell<usize>,
}

impl UntakenByConn {
    fn set(&self, bytes: usize) {
        let before = self.bytes.replace(bytes);
        self.all.bytes.set(self.all.bytes.get() + bytes - before);
        if bytes < before {
            self.all.fewer.notify_one();
        }
    }
}

impl Drop for UntakenByConn {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Frames that wait to be sent on a connection.
#[derive(Default)]
pub struct Queue {
    /// The caller of an incoming connection, by its certificate.
    pub identity: Cell<Option<PeerIdentity>>,
    /// The authority that has signed its certificate.
    pub authority: Cell<Option<PublicKey>>,
    share: UntakenByConn,
    /// When the receiver last took data, or had none to take.
    took: Cell<Option<Instant>>,
    parts: RefCell<Vec<Bytes>>,
    bytes: Cell<usize>,
    /// Reads in progress: the size of their responses, and when they began.
    reads: RefCell<BTreeMap<u64, (usize, Began)>>,
    /// Sum of these sizes.
    reading: Cell<usize>,
    /// Writes in progress, and when they began.
    writes: RefCell<BTreeMap<u64, Began>>,
    wake: Notify,
    fewer: Notify,
    closed: Cell<bool>,
    /// Notified when the connection must end without sending the rest of the queue.
    cut: Notify,
}

impl Queue {
    /// The queue of a client's connection.
    fn of(owed: &Rc<UntakenReplies>) -> Queue {
        Queue { share: UntakenByConn { all: owed.clone(), bytes: Cell::new(0) }, ..Queue::default() }
    }

    /// Sets one of the two counters, `bytes` or `reading`, and with it this connection's part of the total.
    fn count(&self, kind: &Cell<usize>, bytes: usize) {
        let before = kind.replace(bytes);
        self.share.set(self.bytes.get() + self.reading.get());
        if bytes < before {
            self.fewer.notify_one();
        }
    }

    /// Queues a frame. If the receiver takes too little, the connection is closed and the rest is not sent.
    /// It would only delay the responses on the receiver's next connection.
    pub fn push(&self, head: Vec<u8>, payload: Vec<Bytes>) {
        if self.closed.get() {
            return;
        }
        let mut parts = self.parts.borrow_mut();
        if self.bytes.get() == 0 {
            self.took.set(Some(Instant::now()));
        }
        self.count(
            &self.bytes,
            self.bytes.get() + head.len() + payload.iter().map(|p| p.len()).sum::<usize>(),
        );
        parts.push(head.into());
        parts.extend(payload);
        drop(parts);
        if self.bytes.get() > CONN_QUEUE_BYTES_MAX {
            self.end();
        }
        self.wake.notify_one();
    }

    /// Accepts no further frames.
    pub fn close(&self) {
        self.closed.set(true);
        self.wake.notify_one();
        self.fewer.notify_one();
    }

    /// Ends the connection at once, without sending the rest of the queue.
    pub fn end(&self) {
        self.cut.notify_one();
        self.close();
    }

    /// A request will read this many bytes of a chunk.
    fn reads(&self, request: u64, bytes: usize, handle: ChunkHandle) {
        let began = Began { at: Instant::now(), handle, request: None };
        let before = self.reads.borrow_mut().insert(request, (bytes, began));
        self.count(&self.reading, self.reading.get() + bytes - before.map_or(0, |(bytes, _)| bytes));
    }

    /// A request has been answered. Returns it if it was a read or a write.
    pub fn answered(&self, request: u64) -> Option<Began> {
        let read = self.reads.borrow_mut().remove(&request);
        if let Some((bytes, began)) = read {
            self.count(&self.reading, self.reading.get() - bytes);
            return Some(began);
        }
        self.writes.borrow_mut().remove(&request)
    }

    /// Stops counting reads that have taken so long that no client waits for them.
    fn forget_late_reads(&self) {
        self.reads.borrow_mut().retain(|_, (_, began)| began.at.elapsed() < READ_MAX);
        self.count(&self.reading, self.reads.borrow().values().map(|(bytes, _)| bytes).sum());
    }

    /// Called when other clients wait for space. If this client takes nothing, its responses no longer count,
    /// until it takes data again.
    fn make_room(&self) {
        self.forget_late_reads();
        if self.bytes.get() > 0 && self.took.get().is_some_and(|took| took.elapsed() > IDLE_MAX) {
            self.share.set(0);
        }
    }

    /// Waits until this client has taken most of its responses, including those that are still being read.
    async fn taken(&self) {
        while self.bytes.get() + self.reading.get() > CONN_ANSWERS_BYTES_MAX && !self.closed.get() {
            if tokio::time::timeout(READ_MAX, self.fewer.notified()).await.is_err() {
                self.forget_late_reads();
            }
        }
    }

    /// Whether the connection has ended.
    pub fn is_closed(&self) -> bool {
        self.closed.get()
    }

    /// Removes and returns the parts to send next.
    fn next_parts(&self) -> Vec<Bytes> {
        let mut parts = self.parts.borrow_mut();
        let (mut bytes, mut n) = (0, 0);
        while n < parts.len() && (n == 0 || bytes + parts[n].len() <= SEND_BYTES) {
            bytes += parts[n].len();
            n += 1;
        }
        parts.drain(..n).collect()
    }

    /// Sends the queue until it is closed or the connection breaks.
    pub async fn write_to(&self, sock: &Sock) {
        loop {
            let parts = self.next_parts();
            if parts.is_empty() {
                if self.closed.get() {
                    break;
                }
                self.wake.notified().await;
                continue;
            }
            let bytes: usize = parts.iter().map(|p| p.len()).sum();
            let mut sending = std::pin::pin!(sock.send_all(gather(parts)));
            let done = tokio::select! {
                done = &mut sending => done,
                _ = self.cut.notified() => {
                    sock.close();
                    // This ends the send. Its future must not be dropped before that, since the kernel uses
                    // the buffers.
                    sending.await
                }
            };
            self.took.set(Some(Instant::now()));
            self.count(&self.bytes, self.bytes.get() - bytes);
            if done.is_err() {
                break;
            }
        }
        self.close();
        sock.close();
    }
}

/// Joins small parts that follow one another, which saves the kernel work.
fn gather(parts: Vec<Bytes>) -> Vec<Bytes> {
    const SMALL: usize = 4096;
    let mut out: Vec<Bytes> = vec![];
    let mut joined: Vec<u8> = vec![];
    for part in parts {
        if part.len() <= SMALL {
            joined.extend_from_slice(&part);
        } else {
            if !joined.is_empty() {
                out.push(std::mem::take(&mut joined).into());
            }
            out.push(part);
        }
    }
    if !joined.is_empty() {
        out.push(joined.into());
    }
    out
}

/// Serves a connection until it ends. The caller keeps its `place` among the newcomers until it is known as a member.
pub async fn serve(shard: Rc<Shard>, sock: Sock, place: Place) {
    let conn = shard.next_conn();
    let queue = Rc::new(Queue::of(&shard.owed));
    let writer = tokio::task::spawn_local({
        let (queue, sock) = (queue.clone(), sock.clone());
        async move { queue.write_to(&sock).await }
    });
    shard.conns.borrow_mut().insert(conn, queue.clone());
    if let Err(refusal) = connection(&shard, conn, &queue, sock.clone(), place).await {
        queue.push(wire::frame(shard.cluster, 0, 0, &refusal, 0), vec![]);
    }
    shard.conns.borrow_mut().remove(&conn);
    queue.close();
    // The writer ends by itself: the queue is closed.
    let _ = writer.await;
}

async fn connection(
    shard: &Rc<Shard>,
    conn: u64,
    queue: &Queue,
    sock: Sock,
    place: Place,
) -> Result<(), Refusal> {
    let limit = sock.close_when(async move { drop(tokio::time::timeout(HELLO_LIMIT, place.ended()).await) });
    let identity = match shard.credentials.get() {
        None => PeerIdentity::Open,
        Some(with) => match sock.accept(&with).await {
            Ok(true) => {
                queue.authority.set(sock.signer(&with));
                sock.identity(shard.cluster).unwrap_or(PeerIdentity::Stranger)
            }
            Ok(false) if shard.credentials.accept_plain() => PeerIdentity::Open,
            Ok(false) => PeerIdentity::Stranger,
            Err(error) => {
                tracing::debug!(%error, "a TLS handshake failed");
                return Ok(());
            }
        },
    };
    queue.identity.set(Some(identity));
    let mut reader = Reader::new(sock.clone());
    let is_hello = |header: &Header| if header.kind == Kind::Hello { Ok(()) } else { Err(Code::Unexpected) };
    let Some(first) = reader.allowed_frame(is_hello).await? else {
        return Ok(());
    };
    if identity != PeerIdentity::Open && !sock.is_sealed() {
        // Earlier clients print this, and do not try again.
        return Err(Refusal::new(Code::UnknownVersion, NEEDS_CREDENTIAL));
    }
    if first.header.cluster.0 != 0 && first.header.cluster != shard.cluster {
        return Err(Code::WrongCluster.into());
    }
    let hello: Hello = wire::decode(&first.body)?;
    let version = hello.agree()?;
    let caller = AuthorizedCaller { identity, caller: hello.caller, unknown_since: Cell::new(None) };
    caller.wait_for_table(shard).await?;
    let Ok(_place) = shard.members.try_acquire() else { return Ok(()) };
    drop(limit);
    let named = first.header.request;
    let is_direct = sock.is_direct(named);
    let number = if is_direct { named } else { 0 };
    let greeting = wire::frame(shard.cluster, number, 0, &HelloOk { cluster: shard.cluster, version }, 0);
    if is_direct {
        // The queue is empty, so no other task sends.
        if sock.send_all(vec![greeting.into()]).await.is_err() {
            return Ok(());
        }
        if !reader.is_empty() || !sock.make_plain() {
            return Err(Code::Unexpected.into());
        }
    } else {
        queue.push(greeting, vec![]);
    }
    Ok(frames(shard, conn, queue, &caller, &mut reader).await?)
}

/// A caller after its greeting.
struct AuthorizedCaller {
    identity: PeerIdentity,
    caller: Caller,
    /// How often the lease had been renewed when the client was first missing in the list of callers.
    unknown_since: Cell<Option<u64>>,
}

impl AuthorizedCaller {
    fn may_send(&self, shard: &Shard, kind: Kind) -> bool {
        let is_removed = |served: &ServedCallers| served.has_removed(&self.identity);
        // The cluster may have been closed since this connection was made.
        let is_too_late = self.identity == PeerIdentity::Open && !shard.credentials.accept_plain();
        if is_too_late || shard.served.borrow().as_ref().is_some_and(is_removed) {
            return false;
        }
        let server_of = |store: StoreId| {
            let server = shard.table.borrow().get(&store).map(|(_, server)| *server);
            server.filter(|_| !shard.is_cut_off())
        };
        may_send(&self.identity, &self.caller, kind, server_of)
    }

    /// Whether the caller may send this request. A client that the list of callers lacks may be new, so the store
    /// first asks for the latest list.
    fn check(
        &self,
        shard: &Shard,
        epoch: Epoch,
        msg: &ClientChunk,
        capability: Option<&Capability>,
    ) -> Result<(), Code> {
        let checked = match &*shard.served.borrow() {
            Some(served) => served.check(&self.identity, epoch, msg, capability),
            None => Ok(()),
        };
        if checked != Err(Code::Busy) {
            self.unknown_since.set(None);
            return checked;
        }
        let renewals = shard.renewals.get();
        let since = self.unknown_since.get().unwrap_or(renewals);
        self.unknown_since.set(Some(since));
        // The answer to the first renewal may be older than the request.
        if renewals >= since + 2 {
            return Err(Code::CredentialRemoved);
        }
        shard.table_is_stale();
        checked
    }

    /// Refuses callers that may send nothing. A store that has just registered may be missing in the table of
    /// stores: then this waits for the next table.
    async fn wait_for_table(&self, shard: &Shard) -> Result<(), Refusal> {
        let may = || self.may_send(shard, Kind::Peer) || self.may_send(shard, Kind::ClientChunk);
        if may() {
            return Ok(());
        }
        if matches!(self.identity, PeerIdentity::Member { who: Principal::Server(_), .. }) {
            shard.table_is_stale();
            let changed = async {
                while !may() {
                    shard.table_changed.notified().await;
                }
            };
            if tokio::time::timeout(TABLE_LIMIT, changed).await.is_ok() {
                return Ok(());
            }
        }
        let who = match &self.identity {
            PeerIdentity::Member { who, .. } => format!("{who} as {:?}", self.caller),
            _ => "a caller without a certificate".into(),
        };
        if shard.refusals.borrow_mut().is_due(now()) {
            tracing::warn!(who, store = %shard.id.get(), "refused: this caller may send nothing to the store");
        }
        Err(Refusal::new(Code::NoRight, who))
    }
}

/// Passes the frames of a connection on to the shard.
async fn frames(
    shard: &Rc<Shard>,
    conn: u64,
    queue: &Queue,
    caller: &AuthorizedCaller,
    reader: &mut Reader,
) -> Result<(), Code> {
    let judge = |header: &Header| match header.kind {
        _ if header.cluster != shard.cluster => Err(Code::WrongCluster),
        kind if !caller.may_send(shard, kind) => Err(Code::NoRight),
        Kind::ClientChunk | Kind::LimitedRequest | Kind::Peer => Ok(()),
        _ => Err(Code::Unexpected),
    };
    while let Some(frame) = reader.allowed_frame(judge).await? {
        match (&caller.caller, frame.header.kind) {
            (Caller::Store(from), Kind::Peer) => {
                let msg: Peer = wire::decode(&frame.body)?;
                match verify_peer(&msg, &frame.payload) {
                    Ok(()) => {
                        let (from, snapshot) = (*from, frame.header.snapshot);
                        shard.feed(Input::Peer { from, snapshot, msg, data: frame.payload })
                    }
                    Err(code) => {
                        tracing::warn!(%from, %code, "invalid message: dropped");
                        tracing::debug!(?msg, "the invalid message");
                    }
                }
            }
            (_, kind @ (Kind::ClientChunk | Kind::LimitedRequest)) => {
                let (msg, capability) = match kind {
                    Kind::LimitedRequest => {
                        let LimitedRequest { capability, request } = wire::decode(&frame.body)?;
                        (request, Some(capability))
                    }
                    _ => (wire::decode(&frame.body)?, None),
                };
                let Header { request, epoch, snapshot, .. } = frame.header;
                let epoch = Epoch(epoch);
                let checked = caller.check(shard, epoch, &msg, capability.as_ref());
                match checked.and_then(|()| verify_client(&msg, &frame.payload)) {
                    Ok(()) => {
                        if let ClientChunk::Read { handle, len, .. } = msg {
                            if !shard.owed.room(len as usize).await {
                                shard.conns.borrow().values().for_each(|queue| queue.make_room());
                            }
                            queue.reads(request, len as usize, handle);
                        } else if let ClientChunk::Write { request: number, handle, .. } = msg {
                            let began = Began { at: Instant::now(), handle, request: Some(number) };
                            queue.writes.borrow_mut().insert(request, began);
                        }
                        shard.feed(Input::Client { conn, request, epoch, snapshot, msg, data: frame.payload })
                    }
                    Err(code) => {
                        shard.counters.borrow_mut().refusals.add(code);
                        let refused = ClientChunkReply::Refused(code.into());
                        queue.push(wire::frame(shard.cluster, request, 0, &refused, 0), vec![]);
                    }
                }
                queue.taken().await;
            }
            _ => return Err(Code::Unexpected),
        }
        if queue.is_closed() {
            return Ok(());
        }
    }
    Ok(())
}

fn verify_client(msg: &ClientChunk, payload: &Bytes) -> Result<(), Code> {
    match msg {
        ClientChunk::Push { piece, .. } => check(piece, payload),
        ClientChunk::Write { inline: Some(piece), .. } => check(piece, payload),
        _ if payload.is_empty() => Ok(()),
        _ => Err(Code::Unexpected),
    }
}

fn verify_peer(msg: &Peer, payload: &Bytes) -> Result<(), Code> {
    if let Some(code) = msg.invalid() {
        return Err(code);
    }
    match msg {
        Peer::Forward { piece, .. } => check(piece, payload),
        Peer::Apply { inline: Some(piece), .. } => check(piece, payload),
        Peer::Fetched { piece: Some(piece), .. } => check(piece, payload),
        Peer::CopyData { piece: Some((_, piece)), .. } => check(piece, payload),
        _ if payload.is_empty() => Ok(()),
        _ => Err(Code::Unexpected),
    }
}

fn check(piece: &wire::Piece, payload: &Bytes) -> Result<(), Code> {
    match piece.invalid() {
        Some(code) => Err(code),
        None => piece.verify(payload),
    }
}

#[cfg(test)]
mod tests {
    mod callers;

    use super::*;

    #[tokio::test]
    async fn reads_wait_until_others_have_taken_their_responses_but_not_for_long() {
        let owed = Rc::new(UntakenReplies::default());
        assert!(owed.room(2 * ANSWERS_BYTES_MAX).await, "there are no responses to take");
        let slow = Queue::of(&owed);
        slow.push(vec![0; ANSWERS_BYTES_MAX / 2], vec![]);
        slow.reads(7, ANSWERS_BYTES_MAX / 2, ChunkHandle(1));
        let began = Instant::now();
        assert!(!owed.room(1).await && began.elapsed() >= Duration::from_millis(ANSWERS_WAIT_MS));
        let (waited, ()) = tokio::join!(owed.room(1), async { _ = slow.answered(7) });
        assert!(waited, "one read less");
        slow.reads(8, ANSWERS_BYTES_MAX / 2, ChunkHandle(1));
        let (waited, ()) = tokio::join!(owed.room(1), async { drop(slow) });
        assert!(waited && owed.bytes.get() == 0, "the connection has ended");
    }
}
