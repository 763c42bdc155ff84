//! A listener on the network between simulated hosts.

use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, eth, recv, socket_with, sockopt};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// Records everything that passes between the hosts.
pub struct Record {
    ends: Arc<AtomicBool>,
    thread: JoinHandle<Vec<u8>>,
}

impl Record {
    pub fn begin() -> Record {
        let socket =
            socket_with(AddressFamily::PACKET, SocketType::RAW, SocketFlags::CLOEXEC, Some(eth::ALL))
                .unwrap();
        // Otherwise packets are lost while this thread waits for a processor.
        sockopt::set_socket_recv_buffer_size_force(&socket, 256 << 20).unwrap();
        sockopt::set_socket_timeout(&socket, sockopt::Timeout::Recv, Some(Duration::from_millis(100)))
            .unwrap();
        let ends = Arc::new(AtomicBool::new(false));
        let end = ends.clone();
        Record { ends, thread: std::thread::spawn(move || Record::run(&socket, &end)) }
    }

    fn run(socket: &OwnedFd, ends: &AtomicBool) -> Vec<u8> {
        let mut seen = vec![];
        let mut packet = vec![0; 128 << 10];
        loop {
            // Everything that has arrived is read before the end.
            let is_last = ends.load(Ordering::SeqCst);
            match recv(socket, &mut packet[..], RecvFlags::empty()) {
                Ok((_, len)) => seen.extend_from_slice(&packet[..len]),
                Err(_) if is_last => return seen,
                Err(_) => {}
            }
        }
    }

    /// Returns all packets, one after the other.
    pub fn end(self) -> Vec<u8> {
        self.ends.store(true, Ordering::SeqCst);
        self.thread.join().unwrap()
    }
}

/// Whether a text is in a record.
pub fn shows(seen: &[u8], text: &[u8]) -> bool {
    seen.windows(text.len()).any(|part| part == text)
}
