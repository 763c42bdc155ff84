//! Asks the kernel how far a TCP socket has got with sending.

#![expect(unsafe_code, reason = "neither `rustix` nor `socket2` offers these two calls")]

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

/// The position of `tcpi_bytes_acked` in Linux's `struct tcp_info`, in words of 8 bytes. The C libraries'
/// copies of that struct end before it.
const BYTES_ACKED_WORD: usize = 15;
/// The word whose first four bytes are `tcpi_last_ack_recv`, in milliseconds.
const LAST_ACK_WORD: usize = 7;

#[derive(Clone, Copy, Debug)]
pub struct KernelQueue {
    /// What the other host has acknowledged since the connection began.
    pub acknowledged_bytes: u64,
    /// What was written to the socket, and is not acknowledged yet.
    pub waiting_bytes: u64,
    /// The time since the other host has sent a packet with an acknowledgement.
    pub silence: Duration,
    /// How many retransmissions or probes in a row have had no answer. The kernel waits twice as long after each.
    /// A host whose buffer is full still answers.
    pub unanswered: u8,
}

impl KernelQueue {
    /// Fails if the socket does not use TCP.
    pub fn of(socket: &impl AsFd) -> io::Result<KernelQueue> {
        let fd = socket.as_fd().as_raw_fd();
        let mut info = [0_u64; BYTES_ACKED_WORD + 1];
        let mut len = size_of_val(&info) as libc::socklen_t;
        let mut waiting: libc::c_int = 0;
        // SAFETY: the socket is open. The kernel writes at most `len` bytes to `info`, and one `int` to
        // `waiting`.
        let has_failed = unsafe {
            libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, info.as_mut_ptr().cast(), &raw mut len)
                < 0
                || libc::ioctl(fd, libc::TIOCOUTQ, &raw mut waiting) < 0
        };
        if has_failed {
            return Err(io::Error::last_os_error());
        }
        let [a, b, c, d, ..] = info[LAST_ACK_WORD].to_ne_bytes();
        let silence = Duration::from_millis(u32::from_ne_bytes([a, b, c, d]).into());
        let [_state, _congestion_state, retransmits, probes, ..] = info[0].to_ne_bytes();
        Ok(KernelQueue {
            acknowledged_bytes: info[BYTES_ACKED_WORD],
            waiting_bytes: waiting as u64,
            silence,
            unanswered: retransmits.max(probes),
        })
    }
}
