//! Outgoing connections to other stores. Each store gets one for control messages and one for bulk data, so
//! that an `Apply` never waits behind frames of 256 KiB. Messages go in one direction only; responses come on
//! connections of the other store.

use crate::io::disk::Engine;
use crate::io::socket::Sock;
use crate::shard::Shard;
use crate::shard::queue::SendQueue;
use crate::shard::reader::FrameReader;
use crate::shard::transport::Transport;
use bytes::Bytes;
use chunkserver_core::io::Input;
use chunkserver_core::server::backlog::{BacklogWatch, LinkClass, SAMPLE_INTERVAL, SentBytes, is_stuck};
use common::wire::chunk_chunk::Peer;
use common::wire::frame::Kind;
use common::wire::{self, Caller, Hello};
use common::{Refusal, ServerId, StoreId};
use common_net::{Credentials, Expected, KernelQueue};
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

/// Time limit for making a connection, and for the greeting on it.
const DIAL_TIMEOUT: Duration = Duration::from_millis(300);
/// How long to wait for a new address from the masters after a connection attempt has failed.
const NEW_ADDRESS_WAIT: Duration = Duration::from_millis(100);

/// Queues a message to another store. The first message makes the connection.
pub fn send(shard: &Rc<Shard>, to: StoreId, msg: &Peer, data: Vec<Bytes>) {
    let class = LinkClass::of(msg);
    let len = data.iter().map(|d| d.len()).sum();
    let frame = shard.frame(0, msg, len);
    let queue = shard.peer_links.borrow().get(&(to, class)).cloned();
    let queue = match queue.filter(|q| !q.is_closed()) {
        Some(queue) => queue,
        None => {
            let queue = Rc::new(SendQueue::default());
            shard.peer_links.borrow_mut().insert((to, class), queue.clone());
            if class == LinkClass::BacklogNotices {
                tokio::task::spawn_local(send_notices(shard.clone(), to, queue.clone()));
            } else {
                tokio::task::spawn_local(run(shard.clone(), to, class, queue.clone()));
            }
            queue
        }
    };
    queue.push(frame, data);
}

/// Ends the connections to stores that have other addresses in a new table. If such a store's host is gone,
/// TCP would notice it late. A connection to the new address is made at once.
pub fn close_stale_links(shard: &Shard, table: &HashMap<StoreId, (SocketAddr, ServerId)>) {
    let before = shard.store_table.borrow();
    let has_moved = |store: &StoreId| match (before.get(store), table.get(store)) {
        (Some((before, _)), Some((now, _))) => before != now,
        _ => false,
    };
    shard
        .peer_links
        .borrow()
        .iter()
        .filter(|((store, _), _)| has_moved(store))
        .for_each(|(_, link)| link.end());
}

/// Maintains a connection. If it breaks, it is made again once, and the node is notified. If a store cannot
/// be reached at its known address, the node is notified at once. The queue is still sent if the masters name
/// another address soon.
async fn run(shard: Rc<Shard>, to: StoreId, class: LinkClass, mut queue: Rc<SendQueue>) {
    let mut has_reconnected = false;
    loop {
        let sock = match dial(&shard, to).await {
            Some(sock) => sock,
            None => {
                // A store that registered after the last table of stores had arrived is not lost, only
                // unknown.
                let known = shard.store_table.borrow().contains_key(&to);
                if known {
                    shard.feed(Input::PeerUnreachable { peer: to });
                }
                let Some(sock) = dial_new_address(&shard, to).await else {
                    queue.close();
                    remove_link(&shard, to, class, &queue);
                    shard.failed_links.borrow_mut().insert((to, class));
                    // Notify the node again, because of messages that were queued in the meantime.
                    return shard.feed(Input::PeerUnreachable { peer: to });
                };
                has_reconnected = known;
                sock
            }
        };
        // Messages that were queued before this connection was begun may be lost, too.
        if shard.failed_links.borrow_mut().remove(&(to, class)) || has_reconnected {
            shard.feed(Input::PeerReset { peer: to });
        }
        sock.discard_unsent_on_close();
        let transport = Transport::new(&shard, sock);
        // The read that waits for the end of the connection cannot be cancelled, so no later move is
        // possible.
        if class == LinkClass::Bulk
            && let Some(lane) = shard.lanes.next_lane()
        {
            transport.move_to_lane(&shard, lane, vec![]).await;
        }
        let watch = tokio::task::spawn_local(watch_backlog(
            shard.clone(),
            to,
            class,
            transport.clone(),
            queue.clone(),
        ));
        send_until_closed(&transport, &queue).await;
        watch.abort();
        queue.close();
        remove_link(&shard, to, class, &queue);
        if has_reconnected {
            // The connection broke again. The next message will show whether another connection can be made.
            return shard.feed(Input::PeerReset { peer: to });
        }
        has_reconnected = true;
        queue = Rc::new(SendQueue::default());
        shard.peer_links.borrow_mut().insert((to, class), queue.clone());
    }
}

/// Like `run`, for messages whose loss needs no reaction. After a failure, the next one connects again.
async fn send_notices(shard: Rc<Shard>, to: StoreId, queue: Rc<SendQueue>) {
    if let Some(sock) = dial(&shard, to).await {
        send_until_closed(&Transport::new(&shard, sock), &queue).await;
    }
    queue.close();
    remove_link(&shard, to, LinkClass::BacklogNotices, &queue);
}

/// Tells the node while a connection has a backlog that moves, and ends the connection if it is stuck. The kernel
/// has no event for acknowledgements.
async fn watch_backlog(
    shard: Rc<Shard>,
    peer: StoreId,
    class: LinkClass,
    transport: Rc<Transport>,
    queue: Rc<SendQueue>,
) {
    let mut watch = BacklogWatch::default();
    loop {
        if watch.is_idle() {
            queue.pushed().await;
        }
        tokio::time::sleep(Duration::from_nanos(SAMPLE_INTERVAL.0)).await;

        let at = crate::now();
        let written = queue.written_bytes();
        let queued = written + queue.unwritten_bytes();
        let bytes = match transport.kernel_queue().await {
            Ok(kernel) if is_stuck(kernel.unanswered) && is_reachable(&shard, peer).await => {
                if transport.kernel_queue().await.is_ok_and(|kernel| is_stuck(kernel.unanswered)) {
                    tracing::info!(%peer, "a connection is stuck, although the store can be reached: replacing it");
                    // Notices were sent for this backlog, so their connection is stuck, too.
                    let notices = shard.peer_links.borrow().get(&(peer, LinkClass::BacklogNotices)).cloned();
                    return [queue].into_iter().chain(notices).for_each(|link| link.end());
                }
                continue;
            }
            Ok(KernelQueue { acknowledged_bytes: acknowledged, waiting_bytes, .. }) => {
                SentBytes { queued, delivered: written.saturating_sub(waiting_bytes), acknowledged }
            }
            // What a unix socket takes has arrived.
            Err(_) => SentBytes { queued, delivered: written, acknowledged: written },
        };
        if let Some(oldest) = watch.on_sample(at, bytes) {
            shard.feed(Input::PeerBacklog { peer, is_bulk: class == LinkClass::Bulk, oldest });
        }
    }
}

/// Whether a new connection can be made. So a link that is only full keeps its connections, and their queues.
async fn is_reachable(shard: &Rc<Shard>, to: StoreId) -> bool {
    let shard = shard.clone();
    // The caller can be cancelled, but an operation on a socket must run to its end.
    tokio::task::spawn_local(async move { dial(&shard, to).await.is_some() }).await.unwrap_or(false)
}

/// A restarted store has another address. Connects to it if the masters name one.
async fn dial_new_address(shard: &Rc<Shard>, to: StoreId) -> Option<Sock> {
    let before = shard.store_table.borrow().get(&to).copied();
    shard.request_store_table();
    // This also limits the number of attempts: the next message leads to another one, but only after this
    // time.
    let _ = tokio::time::timeout(NEW_ADDRESS_WAIT, async {
        while shard.store_table.borrow().get(&to).copied() == before {
            shard.table_changed.notified().await;
        }
    })
    .await;
    let now = shard.store_table.borrow().get(&to).copied();
    if now == before { None } else { dial(shard, to).await }
}

fn remove_link(shard: &Shard, to: StoreId, class: LinkClass, queue: &Rc<SendQueue>) {
    let mut links = shard.peer_links.borrow_mut();
    if links.get(&(to, class)).is_some_and(|q| Rc::ptr_eq(q, queue)) {
        links.remove(&(to, class));
    }
}

/// Connects by TLS, or without it if one of the two sides has no certificate yet.
pub async fn connect(
    addr: SocketAddr,
    server: ServerId,
    credentials: &Credentials,
    engine: Engine,
) -> io::Result<Sock> {
    let Some(with) = credentials.get() else {
        return Sock::connect(addr, DIAL_TIMEOUT, engine).await;
    };
    match Sock::connect_tls(addr, &with, Expected::Server(server), DIAL_TIMEOUT, engine).await {
        // Fall back to plaintext only if the server replied without TLS. After any other error, that would
        // expose the data needlessly.
        Err(error) if error.kind() == io::ErrorKind::Unsupported && credentials.may_call_plain() => {
            Sock::connect(addr, DIAL_TIMEOUT, engine).await
        }
        connected => connected,
    }
}

async fn dial(shard: &Rc<Shard>, to: StoreId) -> Option<Sock> {
    let (addr, server) = shard.store_table.borrow().get(&to).copied()?;
    let connected = connect(addr, server, &shard.credentials, shard.engine).await;
    let sock = connected.inspect_err(|error| tracing::debug!(%error, %to, %addr, "cannot connect")).ok()?;
    // For a process that hangs, the kernel still accepts connections, but no greeting arrives.
    let _limit = sock.close_after(DIAL_TIMEOUT);
    let process = sock.peer_process();
    let hello = wire::frame(shard.cluster, process, 0, &Hello::new(Caller::Store(shard.id.get())), 0);
    sock.send_all(vec![hello.into()]).await.ok()?;
    let mut reader = FrameReader::new(sock.clone());
    let first = reader.frame().await.ok()??;
    if first.header.kind != Kind::HelloOk {
        let refusal = wire::decode::<Refusal>(&first.body);
        tracing::debug!(?refusal, %to, %addr, "a store refuses the connection");
        return None;
    }
    if ![0, to.0.into()].contains(&first.header.epoch) {
        tracing::debug!(%to, %addr, "another store has this address now");
        return None;
    }
    let is_direct = process != 0 && first.header.request == process;
    (!is_direct || (reader.is_empty() && sock.drop_tls())).then_some(sock)
}

/// Sends the queue until the connection ends. The other store sends nothing on it, so a read ends only with
/// the connection.
async fn send_until_closed(transport: &Rc<Transport>, queue: &Rc<SendQueue>) {
    let reader = tokio::task::spawn_local({
        let transport = transport.clone();
        let queue = queue.clone();
        async move {
            transport.skip_to_end().await;
            queue.close();
        }
    });
    queue.write_to(transport).await;
    let _ = reader.await;
}
