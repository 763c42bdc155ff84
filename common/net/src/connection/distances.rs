//! Measures the round trips of a client to the servers. Servers do not measure: their limits follow from
//! their leases.

use crate::connection::link::Link;
use common::round_trip::RoundTrip;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Beyond this many addresses, the estimates of addresses without a connection are evicted.
const ADDRS_MAX: usize = 2 * common::limits::STORES_MAX;
/// How long a timed-out connection attempt continues in the background to measure the round-trip time.
const BACKGROUND_DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The round trips of one client, by the addresses of the servers. Clones share them.
#[derive(Clone, Default)]
pub struct Distances {
    by_addr: Arc<Mutex<HashMap<String, SharedRtt>>>,
    link: Link,
}

/// The round trip to one address. Clones share it.
#[derive(Clone)]
pub(crate) struct SharedRtt {
    measured: Arc<Mutex<RoundTrip>>,
    link: Link,
}

/// Times the steps of one attempt to connect. The default records nothing.
#[derive(Default)]
pub(crate) struct DialTimer {
    rtt: Option<SharedRtt>,
    is_connected: AtomicBool,
}

impl Distances {
    /// The round-trip estimate for an address. Until its first reply, the estimate for the nearest server is
    /// a lower bound.
    pub fn to(&self, addr: &str) -> RoundTrip {
        let own =
            self.by_addr.lock().expect("never poisoned").get(addr).map(SharedRtt::get).unwrap_or_default();
        if own.is_measured() { own } else { own.or(self.nearest()) }
    }

    /// The round trip to the nearest server that has answered.
    pub fn nearest(&self) -> RoundTrip {
        let all = self.by_addr.lock().expect("never poisoned");
        let measured = all.values().map(SharedRtt::get).filter(|round_trip| round_trip.is_measured());
        measured.min_by_key(|round_trip| round_trip.time()).unwrap_or_default()
    }

    /// See `LinkPace::cost_of_repeating`.
    pub fn cost_of_repeating(&self, answer_bytes: u32) -> Duration {
        self.link.cost_of_repeating(answer_bytes)
    }

    pub(crate) fn stopwatch(&self, addr: &str) -> DialTimer {
        let mut all = self.by_addr.lock().expect("never poisoned");
        if all.len() >= ADDRS_MAX {
            all.retain(|_, distance| Arc::strong_count(&distance.measured) > 1);
        }
        let new = || SharedRtt { measured: Arc::default(), link: self.link.clone() };
        DialTimer { rtt: Some(all.entry(addr.into()).or_insert_with(new).clone()), ..DialTimer::default() }
    }
}

impl SharedRtt {
    pub fn get(&self) -> RoundTrip {
        let measured = *self.measured.lock().expect("never poisoned");
        measured.behind(self.link.delay())
    }

    pub fn link(&self) -> &Link {
        &self.link
    }

    pub fn on_answer(&self, took: Duration) {
        self.measured.lock().expect("never poisoned").on_answer(took);
    }
}

impl DialTimer {
    pub fn rtt(&self) -> Option<SharedRtt> {
        self.rtt.clone()
    }

    /// Whether the server's host has accepted the connection.
    pub fn is_connected(&self) -> bool {
        self.is_connected.load(Ordering::Relaxed)
    }

    /// Records the completion of a TCP handshake that started at `began`.
    pub fn on_handshake(&self, began: Instant) {
        self.is_connected.store(true, Ordering::Relaxed);
        if let Some(distance) = &self.rtt {
            distance.measured.lock().expect("never poisoned").on_handshake(began.elapsed());
        }
    }

    /// Records a reply to a message that was sent at `sent`.
    pub fn on_answer(&self, sent: Instant) {
        if let Some(distance) = &self.rtt {
            distance.on_answer(sent.elapsed());
        }
    }

    /// Continues a timed-out attempt in the background, so that its measurement extends the next attempt's
    /// timeout. If the round trip is known and TCP has connected, the server is merely busy, and the attempt
    /// is cancelled to spare it a useless TLS handshake.
    pub fn finish_in_background(&self, attempt: impl Future + Send + 'static) {
        let is_known = |distance: &SharedRtt| self.is_connected() && distance.get().is_measured();
        if !self.rtt.as_ref().is_none_or(is_known) {
            crate::task::spawn(async { drop(tokio::time::timeout(BACKGROUND_DIAL_TIMEOUT, attempt).await) });
        }
    }
}

/// Runs `work` with a timeout that may grow in the meantime. Returns `None` on timeout.
pub async fn growing_timeout<T>(limit: impl Fn() -> Duration, work: impl Future<Output = T>) -> Option<T> {
    let began = Instant::now();
    let mut work = std::pin::pin!(work);
    loop {
        match tokio::time::timeout(limit().saturating_sub(began.elapsed()), &mut work).await {
            Ok(done) => return Some(done),
            Err(_) if began.elapsed() >= limit() => return None,
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::serve;
    use crate::{Frame, Handler, Masters, Reply, ReplyFuture, Wait};
    use common::wire::Caller;
    use common::wire::client_master::{MasterReply, MasterRequest};
    use common::{ClusterId, PeerIdentity};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    /// Longer than the floor of the limit for connecting.
    const DELAY: Duration = Duration::from_millis(550);

    struct Master;

    impl Handler for Master {
        type State = ();

        fn connected(&self, _: &PeerIdentity) {}

        fn handle(&self, _: &mut (), _: Frame) -> ReplyFuture {
            Box::pin(async { Reply::new(MasterReply::Done, vec![]) })
        }
    }

    /// Passes a connection on to a server, and delays the answers.
    async fn relay(caller: TcpStream, server: std::net::SocketAddr) -> std::io::Result<()> {
        let (mut requests, mut to_caller) = caller.into_split();
        let (mut answers, mut to_server) = TcpStream::connect(server).await?.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut requests, &mut to_server).await });
        let mut answer = vec![];
        while answers.read_buf(&mut answer).await? > 0 {
            tokio::time::sleep(DELAY).await;
            to_caller.write_all(&std::mem::take(&mut answer)).await?;
        }
        Ok(())
    }

    #[tokio::test]
    async fn a_client_reaches_a_distant_master_through_a_relay() {
        let listen = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let master = listen().await;
        let tunnel = listen().await;
        let server = master.local_addr().unwrap();
        let addr = tunnel.local_addr().unwrap().to_string();
        tokio::spawn(serve(master, ClusterId(7), Arc::new(Master)));
        tokio::spawn(async move {
            while let Ok((caller, _)) = tunnel.accept().await {
                tokio::spawn(relay(caller, server));
            }
        });
        let masters = Masters::new(Caller::Client, vec![addr], ClusterId(7));
        let deadline = Instant::now() + Duration::from_secs(60);
        let answer: MasterReply = masters.ask(&MasterRequest::Stores, Wait::Short, deadline).await.unwrap();
        assert_eq!(answer, MasterReply::Done);
        assert!(masters.round_trip().time() >= DELAY);
    }
}
