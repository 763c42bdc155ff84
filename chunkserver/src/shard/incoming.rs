//! Incoming connections: accepts them, checks who calls, and passes verified frames to the shard.

use crate::io::descriptors;
use crate::io::socket::{Listener, Sock};
use crate::now;
use crate::shard::Shard;
use crate::shard::callers::{ServedCallers, may_send};
use crate::shard::queue::SendQueue;
use crate::shard::reader::FrameReader;
use crate::shard::received::{Body, Gate, Received};
use crate::shard::slow::PendingRequest;
use crate::shard::transport::{Inbound, Transport};
use chunkserver_core::io::Input;
use common::frozen_text::FrozenText::NeedsCredential;
use common::wire::client_chunk::{Capability, ClientChunk, ClientChunkReply};
use common::wire::frame::{Header, Kind};
use common::wire::{self, Caller, Hello, HelloOk};
use common::{Code, Epoch, PeerIdentity, Principal, Refusal, StoreId};
use common_net::{HandshakeSlot, local_socket};
use std::cell::Cell;
use std::net::TcpStream;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// A client or store must send its greeting within this time.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection from an unknown store waits for a table of stores that lists it.
const TABLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Accepts connections. Those from this host come over a unix socket.
pub async fn accept(shard: Rc<Shard>, listener: std::net::TcpListener) {
    let here = listener.local_addr().ok().and_then(local_socket::Listener::new);
    let listener = Listener::new(listener, shard.engine).expect("a bound listener can be used");
    // Accept nothing before the first access list arrives. Callers wait in the listen backlog.
    if shard.credentials.get().is_some() {
        shard.access_list_ready.notified().await;
    }
    let far = async {
        loop {
            admit(&shard, listener.accept().await).await;
        }
    };
    let near = async {
        loop {
            admit(&shard, local_socket::accept(&here).await).await;
        }
    };
    tokio::join!(far, near);
}

async fn admit(shard: &Rc<Shard>, accepted: std::io::Result<TcpStream>) {
    let accepted = accepted.and_then(|stream| Sock::new(stream, shard.engine));
    match accepted {
        Ok(sock) => {
            shard.failed_accepts.borrow_mut().on_success();
            let place = shard.handshake_slots.acquire().await;
            tokio::task::spawn_local(serve(shard.clone(), sock, place));
        }
        Err(error) => {
            if !descriptors::is_fd_exhaustion(&error) {
                // Other errors affect only this caller, for example if it has closed the connection already.
                tracing::debug!(%error, "accept failed");
            } else if shard.failed_accepts.borrow_mut().on_failure(Instant::now()) {
                tracing::warn!(%error, store = %shard.id.get(), "cannot accept a connection; raise LimitNOFILE");
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Serves a connection until it ends. `place` is its slot among the unauthenticated connections, held until
/// the caller is accepted.
async fn serve(shard: Rc<Shard>, sock: Sock, place: HandshakeSlot) {
    let conn = shard.next_conn_id();
    let queue = Rc::new(SendQueue::for_client(&shard.unsent));
    let transport = Transport::new(&shard, sock.clone());
    let writer = tokio::task::spawn_local({
        let queue = queue.clone();
        let transport = transport.clone();
        async move { queue.write_to(&transport).await }
    });
    shard.conns.borrow_mut().insert(conn, queue.clone());
    if let Err(refusal) = connection(&shard, conn, &queue, &transport, sock, place).await {
        queue.push(wire::frame(shard.cluster, 0, 0, &refusal, 0), vec![]);
    }
    shard.conns.borrow_mut().remove(&conn);
    shard.lanes.forget(conn);
    shard.feed(Input::ConnClosed(conn));
    queue.close();
    // The writer ends by itself: the queue is closed.
    let _ = writer.await;
}

async fn connection(
    shard: &Rc<Shard>,
    conn: u64,
    queue: &SendQueue,
    transport: &Rc<Transport>,
    sock: Sock,
    place: HandshakeSlot,
) -> Result<(), Refusal> {
    let limit =
        sock.close_when(async move { drop(tokio::time::timeout(HELLO_TIMEOUT, place.evicted()).await) });
    let identity = match shard.credentials.get() {
        None => PeerIdentity::Open,
        Some(with) => match sock.accept_tls(&with).await {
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
    let mut reader = FrameReader::new(sock.clone());
    let is_hello = |header: &Header| if header.kind == Kind::Hello { Ok(()) } else { Err(Code::Unexpected) };
    let Some(first) = reader.checked_frame(is_hello).await? else { return Ok(()) };
    if identity != PeerIdentity::Open && !sock.is_tls() {
        // Use `UnknownVersion`, because older clients print that refusal and do not retry.
        let why = format!(
            "this cluster {NeedsCredential}; an administrator makes one with `cairn admin client add`"
        );
        return Err(Refusal::new(Code::UnknownVersion, why));
    }
    if first.header.cluster.0 != 0 && first.header.cluster != shard.cluster {
        return Err(Code::WrongCluster.into());
    }
    let hello: Hello = wire::decode(&first.body)?;
    let version = hello.agree()?;
    let caller = AuthorizedCaller { identity, caller: hello.caller, unlisted_since_renewal: Cell::new(None) };
    caller.wait_until_listed(shard).await?;
    let Ok(_place) = shard.conn_slots.try_acquire() else { return Ok(()) };
    drop(limit);
    let named = first.header.request;
    let is_direct = sock.is_unproxied(named);
    let number = if is_direct { named } else { 0 };
    let store = shard.id.get().0.into();
    let greeting = wire::frame(shard.cluster, number, store, &HelloOk { cluster: shard.cluster, version }, 0);
    if is_direct {
        // The queue is empty, so no other task sends.
        if sock.send_all(vec![greeting.into()]).await.is_err() {
            return Ok(());
        }
        if !reader.is_empty() || !sock.drop_tls() {
            return Err(Code::Unexpected.into());
        }
    } else {
        queue.push(greeting, vec![]);
    }
    // A socket cannot move to a lane while it has other users.
    drop(sock);
    Ok(relay_frames(shard, conn, queue, transport, &caller, reader).await?)
}

/// A caller after its greeting.
struct AuthorizedCaller {
    identity: PeerIdentity,
    caller: Caller,
    /// How often the lease had been renewed when the client was first missing in the access list.
    unlisted_since_renewal: Cell<Option<u64>>,
}

impl AuthorizedCaller {
    fn may_send(&self, shard: &Shard, kind: Kind) -> bool {
        let is_removed = |served: &ServedCallers| served.has_removed(&self.identity);
        // The cluster may have begun to require certificates since this connection was made.
        let is_too_late = self.identity == PeerIdentity::Open && !shard.credentials.accept_plain();
        if is_too_late || shard.served_callers.borrow().as_ref().is_some_and(is_removed) {
            return false;
        }
        let server_of = |store: StoreId| {
            let server = shard.store_table.borrow().get(&store).map(|(_, server)| *server);
            server.filter(|_| !shard.is_cut_off())
        };
        may_send(&self.identity, &self.caller, kind, server_of)
    }

    /// Whether the caller may send this request. A client that the access list lacks may be new, so the store
    /// first asks for the latest list.
    fn check(
        &self,
        shard: &Shard,
        epoch: Epoch,
        msg: &ClientChunk,
        capability: Option<&Capability>,
    ) -> Result<(), Code> {
        let checked = match &*shard.served_callers.borrow() {
            Some(served) => served.check(&self.identity, epoch, msg, capability),
            None => Ok(()),
        };
        if checked != Err(Code::Busy) {
            self.unlisted_since_renewal.set(None);
            return checked;
        }
        let renewals = shard.lease_renewals.get();
        let since = self.unlisted_since_renewal.get().unwrap_or(renewals);
        self.unlisted_since_renewal.set(Some(since));
        // Refuse for good only after two renewals, since the access list of the first may be older than the
        // request.
        if renewals >= since + 2 {
            return Err(Code::CredentialRemoved);
        }
        shard.request_store_table();
        checked
    }

    /// Refuses callers that may send nothing. A store that has just registered may be missing in the table of
    /// stores: then this waits for the next table.
    async fn wait_until_listed(&self, shard: &Shard) -> Result<(), Refusal> {
        let may = || self.may_send(shard, Kind::Peer) || self.may_send(shard, Kind::ClientChunk);
        if may() {
            return Ok(());
        }
        if matches!(self.identity, PeerIdentity::Member { who: Principal::Server(_), .. }) {
            shard.request_store_table();
            let changed = async {
                while !may() {
                    shard.table_changed.notified().await;
                }
            };
            if tokio::time::timeout(TABLE_TIMEOUT, changed).await.is_ok() {
                return Ok(());
            }
        }
        let who = match &self.identity {
            PeerIdentity::Member { who, .. } => format!("{who} as {:?}", self.caller),
            _ => "a caller without a certificate".into(),
        };
        if shard.refusal_log.borrow_mut().is_due(now()) {
            tracing::warn!(who, store = %shard.id.get(), "refused: this caller may send nothing to the store");
        }
        Err(Refusal::new(Code::NoRight, who))
    }
}

/// Passes the frames of a connection on to the shard.
async fn relay_frames(
    shard: &Rc<Shard>,
    conn: u64,
    queue: &SendQueue,
    transport: &Rc<Transport>,
    caller: &AuthorizedCaller,
    reader: FrameReader,
) -> Result<(), Code> {
    let store = if let Caller::Store(store) = caller.caller { Some(store) } else { None };
    if store.is_none() {
        shard.lanes.allow_moves(conn, transport);
    }
    let gate = Gate { cluster: shard.cluster, identity: caller.identity, store };
    let check_header = |header: &Header| gate.check_header(header, caller.may_send(shard, header.kind));
    let mut inbound = Inbound::new(shard, transport, gate, reader);
    while let Some(Received { header, body, payload, verified }) = inbound.receive(check_header).await? {
        let Header { request, epoch, snapshot, .. } = header;
        match body {
            Body::Peer(from, msg) => {
                if msg.is_bulk() {
                    shard.lanes.allow_moves(conn, transport);
                    transport.on_request(payload.len());
                }
                match verified {
                    Ok(()) => {
                        shard.feed_from(transport.lane(), Input::Peer { from, snapshot, msg, data: payload })
                    }
                    Err(code) => {
                        tracing::warn!(%from, %code, "invalid message: dropped");
                        tracing::debug!(?msg, "the invalid message");
                    }
                }
            }
            Body::Client(msg, capability) => {
                let epoch = Epoch(epoch);
                let checked = caller.check(shard, epoch, &msg, capability.as_ref());
                match checked.and(verified) {
                    Ok(()) => {
                        let mut bytes = payload.len();
                        if let ClientChunk::Read { handle, len, .. }
                        | ClientChunk::ReadStrip { handle, len, .. } = msg
                        {
                            if !queue.is_modest(len as usize)
                                && !shard.unsent.wait_for_space(len as usize).await
                            {
                                shard.conns.borrow().values().for_each(|queue| queue.exclude_if_stalled());
                            }
                            queue.begin_read(request, len as usize, handle);
                            bytes = len as usize;
                        } else if let ClientChunk::Write { request: number, handle, .. } = msg {
                            let began = PendingRequest { at: Instant::now(), handle, write_id: Some(number) };
                            queue.writes.borrow_mut().insert(request, began);
                        }
                        transport.on_request(bytes);
                        let input = Input::Client { conn, request, epoch, snapshot, msg, data: payload };
                        shard.feed_from(transport.lane(), input)
                    }
                    Err(code) => {
                        shard.counters.borrow_mut().refusals.add(code);
                        let refused = ClientChunkReply::Refused(code.into());
                        queue.push(wire::frame(shard.cluster, request, 0, &refused, 0), vec![]);
                    }
                }
                queue.wait_until_drained(|| shard.node.borrow().is_backed_up(conn)).await;
            }
        }
        if queue.is_closed() {
            return Ok(());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    mod callers;
}
