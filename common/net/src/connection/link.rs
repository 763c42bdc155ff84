//! Observes the bytes that cross a client's own link, on all of its connections. `LinkPace` draws the
//! conclusions.

use crate::Progress;
use crate::host::send_queue::KernelQueue;
use common::Time;
use common::link_pace::LinkPace;
use std::net::TcpStream;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// How often a socket with unacknowledged data is looked at. The kernel has no event for acknowledgements.
const SEND_QUEUE_INTERVAL: Duration = Duration::from_millis(20);

/// The link of one client. Clones share it.
#[derive(Clone)]
pub(crate) struct Link {
    origin: Instant,
    paces: Arc<Mutex<Paces>>,
}

#[derive(Default)]
struct Paces {
    incoming: LinkPace,
    outgoing: LinkPace,
}

impl Default for Link {
    fn default() -> Link {
        Link { origin: Instant::now(), paces: Arc::default() }
    }
}

impl Link {
    fn now(&self) -> Time {
        Time(self.origin.elapsed().as_nanos() as u64)
    }

    /// The delay of the slower direction, since every request needs both.
    pub fn delay(&self) -> Duration {
        let now = self.now();
        let paces = self.paces.lock().expect("never poisoned");
        paces.incoming.delay(now).max(paces.outgoing.delay(now))
    }

    pub fn cost_of_repeating(&self, answer_bytes: u32) -> Duration {
        self.paces.lock().expect("never poisoned").incoming.cost_of_repeating(answer_bytes)
    }
}

/// Reports the bytes that arrive on one connection.
pub(crate) struct Downloads {
    link: Link,
    /// When the latest part of an incomplete frame arrived.
    awaited_since: Option<Time>,
}

impl Downloads {
    pub fn new(link: Link) -> Downloads {
        Downloads { link, awaited_since: None }
    }

    pub fn on_received(&mut self, bytes: usize) {
        let now = self.link.now();
        let since = self.awaited_since.replace(now);
        self.link.paces.lock().expect("never poisoned").incoming.on_moved(now, bytes as u64, since);
    }

    /// The time until the next frame begins is the server's, not the link's.
    pub fn on_frame_end(&mut self) {
        self.awaited_since = None;
    }
}

/// Reports the bytes of one connection that the other host acknowledges. A write to the socket shows nothing,
/// since the kernel buffers what a slow link carries in many seconds.
#[derive(Default)]
pub(crate) struct Uploads {
    queued: Notify,
    progress: Progress,
}

impl Uploads {
    /// A request with a payload is being sent.
    pub fn on_queued(&self) {
        self.queued.notify_one();
    }

    /// When the link last carried a part of the connection's backlog.
    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Watches the socket whenever it has data to send. Ends if the socket does not use TCP.
    pub async fn watch(&self, socket: &TcpStream, link: &Link) -> std::io::Result<()> {
        let mut before = KernelQueue::of(socket)?;
        loop {
            self.queued.notified().await;
            let mut awaited_since = None;
            loop {
                tokio::time::sleep(SEND_QUEUE_INTERVAL).await;
                let queue = KernelQueue::of(socket)?;
                let now = link.now();
                let moved = queue.acknowledged_bytes.saturating_sub(before.acknowledged_bytes);
                // Unless some of the earlier data still waits, the link may have been idle meanwhile.
                let since = awaited_since.filter(|_| moved < before.waiting_bytes);
                if moved > 0 {
                    link.paces.lock().expect("never poisoned").outgoing.on_moved(now, moved, since);
                    if since.is_some() {
                        self.progress.record();
                    }
                }
                if moved > 0 || awaited_since.is_none() {
                    awaited_since = Some(now);
                }
                before = queue;
                if queue.waiting_bytes == 0 {
                    break;
                }
            }
        }
    }
}
