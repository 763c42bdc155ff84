//! The role `hold`: it has a copy of each mount's connection to the kernel, so that programs wait instead of
//! failing while no `node` runs. A new `hold` first gets the copies of the one before it. Later builds must
//! speak with earlier ones.
//!
//! A caller connects to its socket of packets, and sends one message whose text is the key of a record:
//!
//! | Message | Meaning |
//! |---|---|
//! | `PUT_CONNECTION` with a connection | Hold this. The caller keeps the socket open, and resends to the next `hold` when it closes |
//! | `GET_CONNECTION` | The answer is `PUT_CONNECTION` with the connection. Without one, the socket is closed |

use crate::pulse::Heartbeat;
use crate::records::{FileLock, MountRecord, MountRecords};
use anyhow::Context;
use mount::{Link, Message, MountConnection};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const PUT_CONNECTION: u8 = b'P';
const GET_CONNECTION: u8 = b'G';
const SOCKET_NAME: &str = "hold.sock";
/// Send and receive timeout on both ends of the socket.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 250_000_000 };
/// After a mount has had no keeper for this long, its workers are dead, and their requests are requeued.
const RESEND_REQUESTS_AFTER: Duration = Duration::from_secs(1);
const LISTEN_BACKLOG: i32 = 1024;

#[derive(clap::Args)]
pub struct Args {
    /// Directory that the processes of this node share
    #[arg(long)]
    state: PathBuf,
    /// File that exists once this process has all connections of the last one
    #[arg(long)]
    ready_file: PathBuf,
    /// End a mount that has had no keeper for this long
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    give_up_after: u64,
}

pub async fn run(args: Args, terminated: impl Future<Output = ()> + Send + 'static) -> anyhow::Result<()> {
    let shown = args.state.display().to_string();
    let terminated = tokio::spawn(terminated);
    let served = tokio::task::spawn_blocking(move || serve(&args, || terminated.is_finished()));
    served.await?.with_context(|| format!("serve in {shown}"))
}

struct HeldMount {
    record: MountRecord,
    connection: MountConnection,
    _held_lock: Option<FileLock>,
    _sender_link: Option<Link>,
    unowned_since: Option<Instant>,
    has_resent_requests: bool,
}

impl HeldMount {
    fn new(record: MountRecord, connection: MountConnection, depositor: Option<Link>) -> HeldMount {
        HeldMount {
            _held_lock: record.lock_as_holder(),
            record,
            connection,
            _sender_link: depositor,
            unowned_since: None,
            has_resent_requests: false,
        }
    }

    /// While the mount has no keeper, requeues its requests, and finally ends it. Returns whether to keep the
    /// connection.
    fn supervise(&mut self, give_up_after: Duration) -> bool {
        if self.connection.has_ended() || self.record.has_ended() {
            return false;
        }
        let Some(_vacant) = self.record.block_owners() else {
            self.unowned_since = None;
            self.has_resent_requests = false;
            return true;
        };
        let vacant_for = self.unowned_since.get_or_insert_with(Instant::now).elapsed();
        if vacant_for >= RESEND_REQUESTS_AFTER && !self.has_resent_requests {
            self.has_resent_requests = self.connection.resend_requests().is_ok();
        }
        if vacant_for >= give_up_after {
            tracing::error!(mount = self.record.key(), "no `node` has taken this mount over, so it ends");
            return self.record.mark_ended().is_err();
        }
        true
    }
}

fn serve(args: &Args, is_terminated: impl Fn() -> bool) -> io::Result<()> {
    let mut pulse = Heartbeat::new(args.ready_file.clone());
    let records = MountRecords::open(&args.state)?;
    let hold = HoldClient::new(&args.state);
    let mut held = BTreeMap::new();
    for record in records.all()? {
        held.extend(
            hold.get_connection(&record)
                .map(|connection| (record.key().to_owned(), HeldMount::new(record, connection, None))),
        );
    }
    let mut listener = hold.listen()?;
    let mut own = hold.socket_inode();
    pulse.start()?;
    // After SIGTERM, keep running while a mount has no keeper and no successor has taken over: that mount
    // would die with this process.
    while !is_terminated() || hold.socket_inode() == own && held.values().any(|held| !held.record.is_owned())
    {
        pulse.beat("");
        // Take the socket back if the successor has exited, as after a rollback.
        if hold.socket_inode() != own
            && hold.connect().is_err_and(|error| error.kind() != io::ErrorKind::WouldBlock)
        {
            listener = hold.listen()?;
            own = hold.socket_inode();
        }
        if poll(&mut [PollFd::new(&listener, PollFlags::IN)], Some(&POLL_INTERVAL)) == Ok(1)
            && let Err(error) = answer_caller(&listener, &records, &mut held)
        {
            tracing::warn!(%error, "cannot answer a caller");
            std::thread::sleep(SOCKET_TIMEOUT);
        }
        let useless = held.extract_if(.., |_, held| !held.supervise(Duration::from_secs(args.give_up_after)));
        for (_, HeldMount { record, connection, .. }) in useless {
            // If the mount has a keeper, that keeper fails the waiting requests.
            if !record.is_owned()
                && let Err(error) = connection.fail_requests()
            {
                tracing::warn!(mount = record.key(), %error, "cannot refuse the waiting requests of this mount");
            }
        }
    }
    Ok(())
}

fn answer_caller(
    listener: &OwnedFd,
    records: &MountRecords,
    held: &mut BTreeMap<String, HeldMount>,
) -> io::Result<()> {
    let caller = rustix::net::accept_with(listener, SocketFlags::CLOEXEC)?;
    set_socket_timeout(&caller, Timeout::Recv, Some(SOCKET_TIMEOUT))?;
    let link = Link::from(caller);
    let Some(Message { code, text: key, fds: files }) = link.receive() else { return Ok(()) };
    match (code, records.get(&key), connection_of(files), held.get(&key)) {
        (PUT_CONNECTION, Some(record), Some(connection), _) => {
            tracing::info!(mount = key, "holding");
            held.insert(key, HeldMount::new(record, connection, Some(link)));
        }
        // The caller may have given up.
        (GET_CONNECTION, _, _, Some(held)) => {
            drop(link.send(PUT_CONNECTION, &key, &held.connection.descriptors()))
        }
        _ => {}
    }
    Ok(())
}

fn connection_of(files: Vec<OwnedFd>) -> Option<MountConnection> {
    <[OwnedFd; 2]>::try_from(files).ok().map(MountConnection::from)
}

fn socket() -> io::Result<OwnedFd> {
    let socket =
        rustix::net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    set_socket_timeout(&socket, Timeout::Send, Some(SOCKET_TIMEOUT))?;
    Ok(socket)
}

/// A client of this node's `hold` process.
#[derive(Clone)]
pub struct HoldClient(PathBuf);

impl HoldClient {
    pub fn new(state: &Path) -> HoldClient {
        HoldClient(state.join(SOCKET_NAME))
    }

    fn socket_inode(&self) -> Option<u64> {
        std::fs::metadata(&self.0).ok().map(|socket| socket.ino())
    }

    /// Binds a new socket, and atomically renames it over the old one.
    fn listen(&self) -> io::Result<OwnedFd> {
        let listener = socket()?;
        let new = self.0.with_extension(format!("{:08x}", rand::random::<u32>()));
        rustix::net::bind(&listener, &SocketAddrUnix::new(&new)?)?;
        rustix::net::listen(&listener, LISTEN_BACKLOG)?;
        std::fs::rename(new, &self.0).map(|()| listener)
    }

    fn connect(&self) -> io::Result<Link> {
        let socket = socket()?;
        set_socket_timeout(&socket, Timeout::Recv, Some(SOCKET_TIMEOUT))?;
        rustix::net::connect(&socket, &SocketAddrUnix::new(&self.0)?)?;
        Ok(socket.into())
    }

    /// A copy of a mount's connection, if `hold` runs and has it.
    pub fn get_connection(&self, record: &MountRecord) -> Option<MountConnection> {
        let link = self.connect().ok()?;
        link.send(GET_CONNECTION, record.key(), &[]).ok()?;
        connection_of(link.receive()?.fds)
    }
}

/// A connection that is sent to this node's `hold` process, and again to each successor.
pub struct HeldConnection {
    connection: MountConnection,
    link: Option<Link>,
}

impl HeldConnection {
    pub fn new(connection: MountConnection) -> HeldConnection {
        HeldConnection { connection, link: None }
    }

    /// Sends the connection to the current `hold` process, unless that process already has it.
    pub fn ensure_held(&mut self, hold: &HoldClient, record: &MountRecord) {
        let is_open = |link: &mut Link| {
            poll(&mut [PollFd::new(link, PollFlags::IN)], Some(&Timespec::default())) == Ok(0)
        };
        if !self.link.as_mut().is_some_and(is_open) {
            let is_sent =
                |link: &Link| link.send(PUT_CONNECTION, record.key(), &self.connection.descriptors()).is_ok();
            self.link = hold.connect().ok().filter(is_sent);
        }
    }
}
