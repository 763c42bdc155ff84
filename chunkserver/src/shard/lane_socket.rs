//! A socket that lives on a lane. The lane encrypts, sends, receives and verifies, but only when the store's
//! thread asks for it. So the limits and the back-pressure of that thread hold here, too.

use crate::io::disk::Engine;
use crate::io::lane::{Call, Lane};
use crate::io::socket::Sock;
use crate::shard::reader::FrameReader;
use crate::shard::received::{Gate, Next};
use bytes::Bytes;
use common_net::KernelQueue;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::oneshot;

/// The lane's part of a `LaneSocket`.
struct Hosted {
    sock: Sock,
    /// Each call that receives gets the reader from the call before it, which keeps the frames in order.
    /// After the end of the connection or an invalid frame, the reader is not passed on.
    reader: oneshot::Receiver<FrameReader>,
}

thread_local! {
    static HOSTED: RefCell<BTreeMap<u64, Hosted>> = const { RefCell::new(BTreeMap::new()) };
}

fn hosted_sock(id: u64) -> io::Result<Sock> {
    HOSTED.with_borrow(|all| all.get(&id).map(|hosted| hosted.sock.clone())).ok_or_else(not_connected)
}

fn remove_hosted(id: u64) -> Option<Hosted> {
    HOSTED.with_borrow_mut(|all| all.remove(&id))
}

/// Takes the next turn at a reader. The following turn gets the reader from `next`.
fn take_turn(id: u64, next: oneshot::Receiver<FrameReader>) -> impl Future<Output = Option<FrameReader>> {
    let turn = HOSTED.with_borrow_mut(|all| Some(std::mem::replace(&mut all.get_mut(&id)?.reader, next)));
    async move { turn?.await.ok() }
}

fn not_connected() -> io::Error {
    io::ErrorKind::NotConnected.into()
}

/// The store's handle of a socket on a lane. Dropping it closes the connection.
pub struct LaneSocket {
    lane: Lane,
    id: u64,
}

impl LaneSocket {
    /// Moves a socket that nothing else uses. `unread` was received, and begins with a frame.
    pub fn new(lane: &Lane, sock: Sock, unread: Vec<u8>) -> io::Result<LaneSocket> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let detached = sock.detach()?;
        let engine = lane.engine();
        lane.post(move || match detached.attach(engine) {
            Ok(sock) => {
                let (first_turn, reader) = oneshot::channel();
                assert!(first_turn.send(FrameReader::resume(sock.clone(), &unread)).is_ok());
                HOSTED.with_borrow_mut(|all| all.insert(id, Hosted { sock, reader }));
            }
            Err(error) => tracing::warn!(%error, "closed a connection that a lane could not take"),
        });
        Ok(LaneSocket { lane: lane.clone(), id })
    }

    /// Brings the socket and its unread bytes to this thread, which runs `engine`. No call may be pending.
    pub async fn take_back(&self, engine: Engine) -> io::Result<(Sock, Vec<u8>)> {
        let id = self.id;
        let call = self.lane.call(move || async move {
            let Hosted { sock, reader } = remove_hosted(id).ok_or_else(not_connected)?;
            let unread = reader.await.map_err(io::Error::other)?.into_unread();
            io::Result::Ok((sock.detach()?, unread))
        });
        let (detached, unread) = call.result().await??;
        Ok((detached.attach(engine)?, unread))
    }

    /// Sends what `prepare` makes of these parts. Only one send may be pending.
    pub async fn send_all(&self, parts: Vec<Bytes>, prepare: fn(Vec<Bytes>) -> Vec<Bytes>) -> io::Result<()> {
        let id = self.id;
        let call = self.lane.call(move || async move {
            let sock = hosted_sock(id)?;
            sock.send_all(prepare(parts)).await
        });
        call.result().await?
    }

    pub async fn kernel_queue(&self) -> io::Result<KernelQueue> {
        let id = self.id;
        self.lane.call(move || async move { hosted_sock(id)?.kernel_queue() }).result().await?
    }

    /// Receives the next frame, and those that are complete in the reader's buffer behind it.
    pub fn receive(&self, gate: Gate) -> Call<Vec<Next>> {
        let id = self.id;
        self.lane.call(move || {
            let (next_turn, next) = oneshot::channel();
            let turn = take_turn(id, next);
            async move {
                let Some(mut reader) = turn.await else { return vec![Ok(None)] };
                let batch = gate.receive_batch(&mut reader).await;
                if matches!(batch.last(), Some(Ok(Some(_)))) {
                    // The store may have dropped the connection.
                    let _ = next_turn.send(reader);
                }
                batch
            }
        })
    }

    /// Discards all frames until the connection ends.
    pub fn skip_to_end(&self) -> Call<()> {
        let id = self.id;
        self.lane.call(move || async move {
            if let Some(reader) = take_turn(id, oneshot::channel().1).await {
                reader.skip_to_end().await;
            }
        })
    }

    /// Shuts down both directions, which also ends the pending calls.
    pub fn close(&self) {
        let id = self.id;
        self.lane.post(move || {
            if let Ok(sock) = hosted_sock(id) {
                sock.close();
            }
        });
    }
}

impl Drop for LaneSocket {
    fn drop(&mut self) {
        let id = self.id;
        self.close();
        self.lane.post(move || drop(remove_hosted(id)));
    }
}
