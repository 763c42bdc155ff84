//! The messages between a keeper and its worker. A running keeper is never upgraded, so no message may change
//! its meaning, and both ends ignore unknown messages.
//!
//! The link is a `SOCK_SEQPACKET` socket on the worker's standard input. Each packet has a message code, a
//! text, and descriptors.

use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// Longer message texts are truncated.
const TEXT_BYTES_MAX: usize = 4096;

/// From the keeper: the first message. It carries the journal, and the connection to the kernel unless the
/// worker shall mount.
pub const BEGIN: u8 = b'B';
/// From the worker: it has reached the masters, and can serve. If it has mounted, the message carries the
/// connection to the kernel, provided that the kernel supports replacing workers.
pub const READY: u8 = b'R';
/// From the keeper: no other worker runs, so the receiver takes over.
pub const SERVE: u8 = b'S';
/// Like `SERVE`, but the worker refuses all requests resent from earlier workers.
pub const SERVE_ONLY_NEW: u8 = b'N';
/// From the worker: it has taken over.
pub const SERVING: u8 = b'V';
/// From the keeper: the worker shall save everything and end, and leave the mount to the next one.
pub const HAND_OVER: u8 = b'H';
/// From the worker: it has saved everything, and ends. Its exit status says the same, but does not come while
/// one of its threads waits in the kernel for the next worker.
pub const HANDED_OVER: u8 = b'D';
/// From the worker: it refuses `HAND_OVER` for the reason in the text, and keeps serving.
pub const HAND_OVER_REFUSED: u8 = b'G';
/// From the worker: it is about to end, because of the error in the text.
pub const FAILED: u8 = b'F';
/// From the keeper: the process can be killed at any time, so the worker shall send written data soon from
/// now on.
pub const FLUSH_EAGERLY: u8 = b'W';
/// From the keeper: the worker shall save everything, return its locks, and end.
pub const STOP: u8 = b'E';

pub struct Message {
    pub code: u8,
    pub text: String,
    pub fds: Vec<OwnedFd>,
}

/// One end of a connected Unix socket of packets.
pub struct Link(OwnedFd);

impl From<OwnedFd> for Link {
    fn from(socket: OwnedFd) -> Link {
        Link(socket)
    }
}

impl AsFd for Link {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Link {
    /// Creates a link. Returns the keeper's end, and the worker's end to use as its standard input.
    pub(crate) fn pair() -> io::Result<(Link, OwnedFd)> {
        let (own, other) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        Ok((Link(own), other))
    }

    /// The worker's end of the link, which is its standard input.
    pub(crate) fn to_keeper() -> io::Result<Link> {
        Ok(Link(io::stdin().as_fd().try_clone_to_owned()?))
    }

    /// Sends a message with up to two descriptors.
    pub fn send(&self, code: u8, text: &str, files: &[BorrowedFd]) -> io::Result<()> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !files.is_empty() {
            assert!(control.push(SendAncillaryMessage::ScmRights(files)));
        }
        let packet = [&[code], &text.as_bytes()[..text.floor_char_boundary(TEXT_BYTES_MAX)]].concat();
        let sent = rustix::io::retry_on_intr(|| {
            sendmsg(&self.0, &[IoSlice::new(&packet)], &mut control, SendFlags::NOSIGNAL)
        });
        Ok(sent.map(drop)?)
    }

    /// Waits for a message. Returns `None` when the other process has ended.
    pub fn receive(&self) -> Option<Message> {
        let mut packet = [0; 1 + TEXT_BYTES_MAX];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let length = loop {
            match recvmsg(&self.0, &mut [IoSliceMut::new(&mut packet)], &mut control, RecvFlags::CMSG_CLOEXEC)
            {
                // `ECONNRESET` means that the peer exited with a message unread. The messages that it sent
                // can still be received.
                Err(rustix::io::Errno::INTR | rustix::io::Errno::CONNRESET) => {}
                received => break received.ok()?.bytes,
            }
        };

        let (code, text) = packet[..length].split_first()?;
        let mut files = vec![];
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(received) = message {
                files.extend(received);
            }
        }
        Some(Message { code: *code, text: String::from_utf8_lossy(text).into_owned(), fds: files })
    }
}
