//! Direct reads: clients on the same host get read-only descriptors of the store's validity table and extent
//! segments, over a unix socket whose name is visible only in this network namespace (`common::wire::local`).
//! Only root and the user of this process are served, and in a cluster with certificates only clients that
//! have got a ticket over a connection by TLS. While the cluster is permissive, those without a ticket are
//! served, too.
//!
//! The listener uses tokio, not io_uring. That way, when the process ends, its connections are closed before
//! its parent learns of the end, and so before anybody can report the process as dead.

use crate::io::descriptors::{FdShortage, is_fd_exhaustion};
use crate::io::dir_threads::DirThreads;
use crate::io::disk::open_cached;
use crate::io::known_files::KnownFiles;
use chunkserver_core::io::FileRef;
use common::wire::local::{
    FileRequest, FileTicket, REQUEST_BYTES, TICKET_REQUEST_BYTES, VALIDITY_TABLE_BYTES, ValidityUpdate,
    slot_at, socket_name,
};
use common::{ClusterId, Code, StoreId};
use common_net::Credentials;
use rustix::fs::MemfdFlags;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use std::fs::File;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::FileExt;
use std::os::unix::net as unix;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// A client must send its request within this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The validity table, which clients on this host read like any other file. It is in memory.
pub struct ValidityTable(File);

impl ValidityTable {
    /// An empty table, which declares nothing valid.
    pub fn new() -> io::Result<ValidityTable> {
        let file = File::from(rustix::fs::memfd_create("cairn-board", MemfdFlags::CLOEXEC)?);
        file.set_len(VALIDITY_TABLE_BYTES)?;
        Ok(ValidityTable(file))
    }

    /// Writes an update. Clients see it as soon as this returns.
    pub fn apply(&self, update: ValidityUpdate) {
        let done = match update {
            ValidityUpdate::Head(head) => self.0.write_all_at(&head.encode(), 0),
            ValidityUpdate::Slot { slot, token: stamp } => {
                self.0.write_all_at(&stamp.to_le_bytes(), slot_at(slot))
            }
        };
        // Panic on failure: a store that cannot revoke a token must not continue.
        done.expect("a file in memory of fixed size can be written to");
        // On aarch64, clients could otherwise see a later update or write before this one.
        std::sync::atomic::fence(std::sync::atomic::Ordering::SeqCst);
    }
}

/// Opens segments for clients. Each gets a descriptor of its own, which has no lock, and stays valid when the
/// store closes the segment.
#[derive(Clone)]
pub struct Segments {
    dir: DirThreads,
    known: KnownFiles,
}

impl Segments {
    pub fn new(dir: DirThreads, known: KnownFiles) -> Segments {
        Segments { dir, known }
    }

    async fn open(&self, number: u32) -> io::Result<File> {
        let known = self.known.clone();
        self.dir.look(move |_| known.open(FileRef::Extents(number), open_cached)).await
    }
}

/// Serves clients on this host until this future is dropped. That closes their connections, after which they
/// close the store's files.
pub async fn serve(
    cluster: ClusterId,
    store: StoreId,
    segments: Segments,
    validity_table: Arc<ValidityTable>,
    ticket: FileTicket,
    credentials: Credentials,
    conns_max: usize,
) {
    let listener = match listen(cluster, store) {
        Ok(listener) => listener,
        Err(error) => {
            tracing::warn!(%error, %store, "clients on this machine read over the network");
            return std::future::pending().await;
        }
    };
    let room = Arc::new(Semaphore::new(conns_max));
    let mut conns = JoinSet::new();
    let mut shortage = FdShortage::default();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = conns.join_next() => continue,
        };
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                if !is_fd_exhaustion(&error) {
                    tracing::debug!(%error, "accept failed");
                } else if shortage.on_failure(Instant::now()) {
                    tracing::warn!(%error, %store, "cannot accept a client for direct reads; raise LimitNOFILE");
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        let Ok(place) = room.clone().try_acquire_owned() else { continue };
        let segments = segments.clone();
        let validity_table = validity_table.clone();
        let credentials = credentials.clone();
        conns.spawn(async move {
            if let Err(error) = answer(stream, &segments, &validity_table, &ticket, &credentials).await {
                tracing::debug!(%error, %store, "a local read request failed");
            }
            drop(place);
        });
    }
}

fn listen(cluster: ClusterId, store: StoreId) -> io::Result<UnixListener> {
    let name = unix::SocketAddr::from_abstract_name(socket_name(cluster, store))?;
    let listener = unix::UnixListener::bind_addr(&name)?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Serves a connection until it ends. In a cluster with certificates, the client must show a ticket.
async fn answer(
    mut stream: UnixStream,
    segments: &Segments,
    validity_table: &ValidityTable,
    ticket: &FileTicket,
    credentials: &Credentials,
) -> io::Result<()> {
    common_net::local_socket::check_user(&stream)?;
    let asked = receive(&mut stream, ticket, credentials);
    let (wanted, answer) = tokio::time::timeout(REQUEST_TIMEOUT, asked).await??;
    match wanted {
        FileRequest::ValidityTable => send(&stream, &answer, &validity_table.0)?,
        FileRequest::Segment(n) => {
            let segment = segments.open(n).await?;
            send(&stream, &answer, &segment)?
        }
    }
    // The connection stays open until the client closes it. The client must send nothing more.
    let more = stream.read(&mut [0]).await?;
    if more == 0 { Ok(()) } else { Err(io::Error::other("it asked twice")) }
}

/// Receives a request. Returns it and the response.
async fn receive(
    stream: &mut UnixStream,
    ticket: &FileTicket,
    credentials: &Credentials,
) -> io::Result<(FileRequest, Vec<u8>)> {
    let refused = |code: Code| io::Error::other(code.text());
    let namespace = common_net::time_namespace();
    let mut asked = [0; TICKET_REQUEST_BYTES];
    let (request, half) = asked.split_at_mut(REQUEST_BYTES);
    stream.read_exact(request).await?;
    let plain: &[u8; REQUEST_BYTES] = (&*request).try_into().expect("16 bytes");
    match FileRequest::decode(plain) {
        Ok(wanted) if credentials.accept_plain() => Ok((wanted, wanted.answer(namespace).into())),
        Ok(_) => Err(refused(Code::NoRight)),
        Err(_) => {
            stream.read_exact(half).await?;
            let wanted = ticket.decode(&asked).map_err(refused)?;
            Ok((wanted, ticket.answer(wanted, namespace).into()))
        }
    }
}

/// Sends a descriptor. The socket of a new connection always has space for it.
fn send(stream: &UnixStream, reply: &[u8], file: &File) -> io::Result<()> {
    let mut room = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut descriptors = SendAncillaryBuffer::new(&mut room);
    let files = [file.as_fd()];
    assert!(descriptors.push(SendAncillaryMessage::ScmRights(&files)), "there is room for one");
    let sent = sendmsg(stream, &[IoSlice::new(reply)], &mut descriptors, SendFlags::NOSIGNAL)?;
    if sent == reply.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::wire::local::{ANSWER_BYTES, TICKET_ANSWER_BYTES};
    use common::{Principal, ServerId};
    use common_net::{Authority, Credential, Plain};
    use tokio::io::AsyncWriteExt;

    /// The answer of a store with this ticket to a request for a file.
    async fn answer_to(request: &[u8], ticket: FileTicket, credentials: &Credentials) -> Vec<u8> {
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        let table = ValidityTable::new().unwrap();
        ours.write_all(request).await.unwrap();
        let credentials = credentials.clone();
        let dir = DirThreads::start(std::path::Path::new("/")).unwrap();
        let segments = Segments::new(dir, KnownFiles::new("/".into()));
        let served =
            tokio::spawn(async move { answer(theirs, &segments, &table, &ticket, &credentials).await });
        let mut got = vec![0; 2 * TICKET_ANSWER_BYTES];
        let len = ours.read(&mut got).await.unwrap_or(0);
        got.truncate(len);
        drop(ours);
        assert_eq!(served.await.unwrap().is_ok(), len > 0);
        got
    }

    #[tokio::test]
    async fn files_are_given_only_for_the_right_ticket_once_the_cluster_is_closed() {
        let ticket = FileTicket::new([7; _]);
        let wanted = FileRequest::ValidityTable;
        let namespace = common_net::time_namespace();
        let with = ticket.answer(wanted, namespace);
        let without = wanted.answer(namespace);
        assert!(with.len() == TICKET_ANSWER_BYTES && without.len() == ANSWER_BYTES);

        let credentials = Credentials::default();
        assert_eq!(answer_to(&wanted.encode(), ticket, &credentials).await, without, "an open cluster");
        let server = Principal::Server(ServerId(1));
        let file = Authority::new().credential(ClusterId(0xaa), &[], server).0;
        credentials.set(Credential::of(&file).unwrap().unwrap());
        for plain in [Plain::Used, Plain::Refused] {
            credentials.set_plain(plain);
            assert_eq!(answer_to(&ticket.request(wanted), ticket, &credentials).await, with);
            let other = FileTicket::new([8; _]).request(wanted);
            assert_eq!(answer_to(&other, ticket, &credentials).await, []);
            let expected = if plain == Plain::Used { &without[..] } else { &[] };
            assert_eq!(answer_to(&wanted.encode(), ticket, &credentials).await, expected, "{plain:?}");
        }
    }
}
