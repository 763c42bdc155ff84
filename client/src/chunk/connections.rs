//! Connections to stores. All requests share two for each store: one for small messages, and one for data.
//! A store that moves much data gets further ones (`extra`).
//! The time limits here are those for a local network. They grow with the round trip to the store.

mod extra;

use crate::masters::certificate::Certificate;
use crate::support::boot_time::boot_time;
use bytes::Bytes;
use client_core::Outages;
use client_core::reachability::{Reach, Reachability};
use common::round_trip::RoundTrip;
use common::wire::StoreInfo;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{ChunkHandle, ClusterId, Code, StoreId};
use common_net::{Conn, Distances, Expected, Introduction, NetError};
use extra::ExtraConns;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

/// The purpose of a connection. Small messages do not wait behind data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ConnClass {
    Control,
    Bulk,
}

/// A connection with outstanding requests that receives nothing for this long is replaced at the next
/// request. So a busy store costs only a reconnect, and an unreachable store is detected.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(500);
/// Bounds of the exponential backoff between attempts to reconnect to an unresponsive store.
const RECONNECT_PAUSE_MIN: Duration = Duration::from_secs(1);
const RECONNECT_PAUSE_MAX: Duration = Duration::from_secs(30);
/// Pause between reconnects to a store that is still a chunk's primary, or if no other replica replies.
const URGENT_RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// If a store cannot be reached, the masters are asked for its address this often.
const ADDRESS_LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

/// Time limit for connecting for a probe, and then for its answer.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The payload of a probe. It exceeds a jumbo frame, so that a wrong MTU stalls it as it stalls a write.
const PROBE_BYTES: usize = 10 * 1024;

type ConnSlot = Arc<tokio::sync::Mutex<Option<Conn>>>;

#[derive(Clone)]
struct KnownStore {
    addr: String,
    rack: String,
    /// Who must answer at the address. The server may have got another disk for that port, which would answer a read
    /// of a strip with its own strip.
    expected: Expected,
    is_suspected_by_masters: bool,
}

/// The reconnect state of an unresponsive store. Requests to the store fail fast, so that callers use other
/// replicas or get another primary from the masters. Reconnects run in the background.
struct UnresponsiveStore {
    addr: String,
    since: Instant,
    /// When the last reconnect began.
    last_attempt: Instant,
    is_reconnecting: bool,
    /// The backoff before the next reconnect.
    pause: Duration,
}

/// What has gone wrong between the client and one store.
#[derive(Default)]
struct Link {
    unresponsive: Option<UnresponsiveStore>,
    reachability: Reachability,
}

pub(crate) struct StoreConns {
    stores: Mutex<HashMap<StoreId, KnownStore>>,
    slots: Mutex<HashMap<(StoreId, ConnClass), ConnSlot>>,
    extra: ExtraConns,
    links: Arc<Mutex<HashMap<StoreId, Link>>>,
    outages: Mutex<Outages>,
    /// When the masters were last asked for the address of a store that may have moved.
    address_lookups: Mutex<HashMap<StoreId, Instant>>,
    introduction: Introduction,
    certificate: Arc<Certificate>,
    distances: Distances,
}

/// Whether a store is outside the client's local network, or the client's link is slow. If data then moves
/// slowly, the cause is that link, and another request for the same data would only make it slower.
pub(crate) fn is_far(round_trip: RoundTrip) -> bool {
    round_trip.time() >= Duration::from_millis(10)
}

/// Whether requests have waited on a connection for too long without the arrival of any data.
fn is_silent(conn: &Conn) -> bool {
    is_silent_for(conn, SILENCE_TIMEOUT)
}

fn is_silent_for(conn: &Conn, limit: Duration) -> bool {
    let silent_for = conn.silent_for();
    silent_for >= limit && silent_for >= conn.round_trip().for_transfer(limit)
}

/// Sends a `Stat` with a payload, which every store reads to its end and refuses, without its disk or other
/// servers. The connection is a new one, so that the probe neither waits behind requests nor stalls them.
async fn probe(store: &KnownStore, who: &Introduction, distances: &Distances) -> Result<(), NetError> {
    let conn = Conn::dial_measuring(&store.addr, who, store.expected, PROBE_TIMEOUT, distances).await?;
    let request = ClientChunk::Stat { handle: ChunkHandle::HOLE };
    let payload = vec![Bytes::from(vec![0_u8; PROBE_BYTES])];
    conn.call::<_, ClientChunkReply>(&request, 0, payload, PROBE_TIMEOUT).await.map(drop)
}

impl StoreConns {
    pub fn new(
        introduction: Introduction,
        certificate: Arc<Certificate>,
        distances: Distances,
    ) -> StoreConns {
        StoreConns {
            stores: Mutex::default(),
            slots: Mutex::default(),
            extra: ExtraConns::from_environment(),
            links: Arc::default(),
            outages: Mutex::default(),
            address_lookups: Mutex::default(),
            introduction,
            certificate,
            distances,
        }
    }

    fn links(&self) -> MutexGuard<'_, HashMap<StoreId, Link>> {
        self.links.lock().expect("never poisoned")
    }

    /// Whether a connection can be reused. A plaintext one is replaced once the client has a certificate.
    fn is_usable(&self, conn: &Conn, addr: &str) -> bool {
        !conn.is_closed()
            && conn.addr() == addr
            && !is_silent(conn)
            && !conn.is_outdated(&self.introduction.credentials)
    }

    pub fn set_stores(&self, stores: &[StoreInfo]) {
        let known = |s: &StoreInfo| KnownStore {
            addr: s.addr.to_string(),
            rack: s.rack.clone(),
            expected: Expected::Store(s.server, s.store),
            is_suspected_by_masters: s.doubted,
        };
        let table: HashMap<_, _> = stores.iter().map(|s| (s.store, known(s))).collect();
        self.links().retain(|store, _| table.contains_key(store));
        self.extra.retain_stores(|store| table.contains_key(store));
        // Even a broken connection keeps its descriptor. Requests in flight have their own handles.
        self.slots.lock().expect("never poisoned").retain(|(store, _), _| table.contains_key(store));
        self.address_lookups.lock().expect("never poisoned").retain(|store, _| table.contains_key(store));
        *self.stores.lock().expect("never poisoned") = table;
    }

    pub fn rack(&self, store: StoreId) -> Option<String> {
        self.stores.lock().expect("never poisoned").get(&store).map(|known| known.rack.clone())
    }

    /// The round trip to the nearest of these stores.
    pub fn round_trip(&self, stores: &[StoreId]) -> RoundTrip {
        let table = self.stores.lock().expect("never poisoned");
        let all = stores.iter().filter_map(|store| Some(self.distances.to(&table.get(store)?.addr)));
        all.min_by_key(|round_trip| round_trip.time()).unwrap_or_default()
    }

    /// Moves stores to the end of `order` if the client has just failed to connect to them, or if requests have
    /// waited for them for `patience` without the arrival of any data.
    pub fn put_unresponsive_last(&self, order: &mut [StoreId], patience: Duration) {
        let late = |conn: &Conn| usize::from(is_silent_for(conn, patience));
        let is_silent = |store| {
            self.sum(store, ConnClass::Bulk, late) > 0 && !self.has_received(store, ConnClass::Bulk, patience)
        };
        self.outages.lock().expect("never poisoned").put_last(order, boot_time(), is_silent);
    }

    /// Records that a chain with this store is broken.
    pub fn suspect(&self, store: StoreId) {
        self.links().entry(store).or_default().reachability.on_broken_chain(boot_time());
    }

    /// Records that the masters have removed a store from a chunk. Returns whether it is newly left behind.
    pub fn on_removed(&self, store: StoreId) -> bool {
        let is_suspected = |known: &KnownStore| known.is_suspected_by_masters;
        let is_faulty = self.stores.lock().expect("never poisoned").get(&store).is_some_and(is_suspected);
        is_faulty && self.links().entry(store).or_default().reachability.on_left_behind(boot_time())
    }

    pub fn is_left_behind(&self, store: StoreId) -> bool {
        self.links().get(&store).is_some_and(|link| link.reachability.is_left_behind(boot_time()))
    }

    /// Whether a store is unresponsive or unreachable, or was recently part of a broken chain. Also starts a
    /// reconnect when one is due, since no request is sent to an unresponsive store.
    pub fn is_suspect(&self, cluster: ClusterId, store: StoreId) -> bool {
        let is_faulty =
            |link: &Link| link.unresponsive.is_some() || link.reachability.breaks_chains(boot_time());
        let is_suspect = self.links().get(&store).is_some_and(is_faulty);
        if is_suspect {
            self.reconnect_in_background(cluster, store, None);
        }
        is_suspect
    }

    /// Whether probes have lately found the store unreachable.
    pub fn is_marked(&self, store: StoreId) -> bool {
        self.links().get(&store).is_some_and(|link| link.reachability.is_marked(boot_time()))
    }

    /// What recent probes say about a store. Starts the next one in the background, if it is due.
    pub fn reach(&self, cluster: ClusterId, store: StoreId) -> Reach {
        let known = self.stores.lock().expect("never poisoned").get(&store).cloned();
        let Some(known) = known else { return Reach::Unreachable };
        let is_due = self.links().entry(store).or_default().reachability.begin_probe(boot_time());
        if is_due {
            let who = Introduction { cluster, ..self.introduction.clone() };
            let links = self.links.clone();
            let distances = self.distances.clone();
            common_net::task::spawn(async move {
                let probed = probe(&known, &who, &distances).await;
                if let Err(error) = &probed {
                    tracing::debug!(%store, %error, "a probe has failed");
                }
                let mut links = links.lock().expect("never poisoned");
                if probed.is_ok() && links.get(&store).is_some_and(|link| link.reachability.is_failing()) {
                    links.values_mut().for_each(|link| link.reachability.doubt(boot_time()));
                }
                links.entry(store).or_default().reachability.end_probe(boot_time(), probed.is_ok());
            });
        }
        self.links().entry(store).or_default().reachability.reach(boot_time())
    }

    /// Calls `look` with the connection to a store. `None` if the connection is missing, or its slot is
    /// locked.
    fn peek<T>(&self, store: StoreId, class: ConnClass, look: impl FnOnce(&Conn) -> T) -> Option<T> {
        let slot = self.slots.lock().expect("never poisoned").get(&(store, class)).cloned()?;
        slot.try_lock().ok()?.as_ref().map(look)
    }

    /// The sum of `measure` over a store's connections of one class.
    fn sum(&self, store: StoreId, class: ConnClass, measure: impl Fn(&Conn) -> usize + Copy) -> usize {
        let further = if class == ConnClass::Bulk { self.extra.sum(store, measure) } else { 0 };
        self.peek(store, class, measure).unwrap_or(0) + further
    }

    /// Number of unanswered requests on the connections to a store.
    pub fn pending_requests(&self, store: StoreId, class: ConnClass) -> usize {
        self.sum(store, class, Conn::waiting)
    }

    /// Whether a notice of the store still excuses the silence of a bulk connection.
    pub fn has_queued_transfers(&self, store: StoreId) -> bool {
        self.sum(store, ConnClass::Bulk, |conn| {
            usize::from(conn.waiting() > 0 && conn.silent_for().is_zero())
        }) > 0
    }

    pub fn has_received(&self, store: StoreId, class: ConnClass, within: Duration) -> bool {
        self.sum(store, class, |conn| usize::from(conn.receive_progress().quiet() < within)) > 0
    }

    /// Records that a connection is about to be used. Returns whether that is its first use.
    pub fn mark_used(&self, store: StoreId, class: ConnClass) -> bool {
        let mut slots = self.slots.lock().expect("never poisoned");
        let is_first = !slots.contains_key(&(store, class));
        slots.entry((store, class)).or_default();
        is_first
    }

    /// Whether to refresh a store's address: its connection broke, and there was no recent refresh.
    pub fn may_have_moved(&self, store: StoreId, class: ConnClass) -> bool {
        self.peek(store, class, Conn::is_closed) == Some(true) && self.begin_address_lookup(store)
    }

    /// Whether the masters may be asked for a store's address now, which then counts as done.
    pub fn begin_address_lookup(&self, store: StoreId) -> bool {
        let mut looked_up = self.address_lookups.lock().expect("never poisoned");
        let is_due = looked_up.get(&store).is_none_or(|at| at.elapsed() >= ADDRESS_LOOKUP_INTERVAL);
        if is_due {
            looked_up.insert(store, Instant::now());
        }
        is_due
    }

    /// Returns the connection to a store, and connects if necessary. A task does the waiting: a stream whose
    /// reader pauses is not polled, and would keep the slot locked against all other requests to the store.
    pub async fn connection(
        self: &Arc<Self>,
        cluster: ClusterId,
        store: StoreId,
        class: ConnClass,
    ) -> Result<Conn, NetError> {
        if let Some(conn) = self.ready(store, class) {
            return Ok(conn);
        }
        let conns = self.clone();
        // The set ends the task if the request is cancelled.
        let mut task = JoinSet::new();
        task.spawn(common_net::task::boxed(async move { conns.get(cluster, store, class).await }));
        match task.join_next().await.expect("it has a task") {
            Ok(got) => got,
            Err(ended) if ended.is_panic() => std::panic::resume_unwind(ended.into_panic()),
            Err(_) => Err(NetError::Closed { addr: store.to_string() }),
        }
    }

    /// The connection to a store, if it is open and the store responds.
    fn ready(&self, store: StoreId, class: ConnClass) -> Option<Conn> {
        let conn = self.peek(store, class, Conn::clone)?;
        let addr = self.stores.lock().expect("never poisoned").get(&store)?.addr.clone();
        (self.is_usable(&conn, &addr) && self.silent_since(store, &addr).is_none()).then_some(conn)
    }

    /// Like `connection`, but the slot stays locked unless this is polled to its end or dropped.
    async fn get(&self, cluster: ClusterId, store: StoreId, class: ConnClass) -> Result<Conn, NetError> {
        let slot = self.slots.lock().expect("never poisoned").entry((store, class)).or_default().clone();
        let mut conn = slot.lock().await;
        let known = self.stores.lock().expect("never poisoned").get(&store).cloned();
        let Some(KnownStore { addr, expected, .. }) = known else {
            return Err(NetError::Refused { addr: store.to_string(), refusal: Code::NoSuchStore.into() });
        };

        let silent_since = self.silent_since(store, &addr);
        let has_received =
            |conn: &&Conn| silent_since.is_none_or(|since| conn.receive_progress().quiet() < since.elapsed());
        if let Some(conn) = conn.as_ref().filter(|conn| self.is_usable(conn, &addr)).filter(has_received) {
            if silent_since.is_some() {
                self.links().entry(store).or_default().unresponsive = None;
            }
            return Ok(conn.clone());
        }
        if silent_since.is_some() {
            self.reconnect_in_background(cluster, store, None);
            let ms = self.distances.to(&addr).for_reply(CONNECT_TIMEOUT).as_millis() as u64;
            return Err(NetError::Timeout { addr, ms });
        }

        let dialled = self.dial(cluster, &addr, expected).await;
        let answers_again = conn.as_ref().filter(|conn| self.is_usable(conn, &addr));
        if let (Err(NetError::Timeout { .. }), Some(conn)) = (&dialled, answers_again) {
            // The old connection works again, so the link was only congested.
            return Ok(conn.clone());
        }

        let lately = self.distances.to(&addr).for_transfer(SILENCE_TIMEOUT);
        match &dialled {
            Ok(_) => self.outages.lock().expect("never poisoned").on_connected(store),
            Err(NetError::Dial { .. }) => {
                self.outages.lock().expect("never poisoned").on_connect_failed(store, boot_time());
            }
            // The certificate of the server may be of a new authority.
            Err(NetError::Refused { refusal, .. }) if refusal.code == Code::NoSuchStore => {
                self.certificate.renew_soon();
            }
            // The store is unresponsive only if all connections are quiet: one may be saturating the link.
            Err(NetError::Timeout { .. })
                if ![ConnClass::Control, ConnClass::Bulk]
                    .iter()
                    .any(|c| self.has_received(store, *c, lately)) =>
            {
                let now = Instant::now();
                let pause = RECONNECT_PAUSE_MIN;
                let silence =
                    UnresponsiveStore { addr, since: now, last_attempt: now, is_reconnecting: false, pause };
                self.links().entry(store).or_default().unresponsive = Some(silence);
            }
            _ => {}
        }

        let new = dialled?;
        if class == ConnClass::Bulk {
            // A store can hold pushes for long. They change nothing without their commit.
            new.allow_long_queue();
        }
        *conn = Some(new.clone());
        Ok(new)
    }

    /// Connects to a server. A client that asks the masters nothing learns here that the cluster has begun to
    /// require certificates, and looks for one.
    async fn dial(&self, cluster: ClusterId, addr: &str, expected: Expected) -> Result<Conn, NetError> {
        let who = Introduction { cluster, ..self.introduction.clone() };
        let dial = || Conn::dial_measuring(addr, &who, expected, CONNECT_TIMEOUT, &self.distances);
        let had_certificate = self.certificate.exists();
        let dialled = dial().await;
        if had_certificate || !matches!(dialled, Err(NetError::Refused { .. })) {
            return dialled;
        }
        match tokio::time::timeout(CONNECT_TIMEOUT, self.certificate.find_if_missing(cluster)).await {
            Ok(true) => dial().await,
            Ok(false) => dialled,
            // The search goes on, and the caller tries again until its deadline.
            Err(_) => Err(NetError::Closed { addr: addr.into() }),
        }
    }

    fn silent_since(&self, store: StoreId, addr: &str) -> Option<Instant> {
        let mut links = self.links();
        let unresponsive = &mut links.get_mut(&store)?.unresponsive;
        unresponsive.take_if(|silence| silence.addr != addr);
        unresponsive.as_ref().map(|silence| silence.since)
    }

    /// Reconnects to an unresponsive store without the usual backoff, because no other store can serve.
    pub fn reconnect_soon(&self, cluster: ClusterId, store: StoreId) {
        self.reconnect_in_background(cluster, store, Some(URGENT_RECONNECT_PAUSE));
    }

    /// Reconnects to an unresponsive store in the background, if `pause` has passed since the last attempt.
    /// `None` selects exponential backoff.
    fn reconnect_in_background(&self, cluster: ClusterId, store: StoreId, pause: Option<Duration>) {
        let known = self.stores.lock().expect("never poisoned").get(&store).cloned();
        let Some(KnownStore { addr, expected, .. }) = known else { return };
        match self.links().get_mut(&store).and_then(|link| link.unresponsive.as_mut()) {
            Some(silence)
                if !silence.is_reconnecting
                    && silence.last_attempt.elapsed() >= pause.unwrap_or(silence.pause) =>
            {
                silence.last_attempt = Instant::now();
                silence.is_reconnecting = true;
            }
            _ => return,
        }

        let who = Introduction { cluster, ..self.introduction.clone() };
        let links = self.links.clone();
        let distances = self.distances.clone();
        let slot = self
            .slots
            .lock()
            .expect("never poisoned")
            .entry((store, ConnClass::Control))
            .or_default()
            .clone();

        common_net::task::spawn(async move {
            let dialled = Conn::dial_measuring(&addr, &who, expected, CONNECT_TIMEOUT, &distances).await;
            let answers = dialled.is_ok();
            if let Ok(conn) = dialled {
                *slot.lock().await = Some(conn);
            }

            let mut links = links.lock().expect("never poisoned");
            let link = links.entry(store).or_default();
            if answers {
                link.unresponsive = None;
            } else if let Some(silence) = &mut link.unresponsive {
                silence.is_reconnecting = false;
                if pause.is_none() {
                    silence.pause = (silence.pause * 2).min(RECONNECT_PAUSE_MAX);
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;
    use common::PeerIdentity;
    use common::wire::Caller;
    use common_net::{Frame, Handler, ReplyFuture, serve};
    use std::net::SocketAddr;
    use tokio::net::TcpListener;
    use tokio::sync::Notify;

    const CLUSTER: ClusterId = ClusterId(5);
    const STORE: StoreId = StoreId(1);

    /// A store that accepts connections, and answers no request.
    struct Hangs;

    impl Handler for Hangs {
        type State = ();

        fn connected(&self, _: &PeerIdentity) {}

        fn handle(&self, _: &mut (), _: Frame) -> ReplyFuture {
            Box::pin(std::future::pending())
        }
    }

    fn conns() -> StoreConns {
        let (credentials, snapshot) = Default::default();
        let who = Introduction { caller: Caller::Client, cluster: CLUSTER, credentials, snapshot };
        StoreConns::new(who, Arc::new(Certificate::new(Config::new(vec![]))), Distances::default())
    }

    fn store_at(addr: SocketAddr) -> [StoreInfo; 1] {
        let server = common::ServerId(1);
        let rack = "r".to_owned();
        let up = true;
        let capacity = 1 << 40;
        let used = 0;
        [StoreInfo { store: STORE, server, rack, addr, up, capacity, used, doubted: false, given_up: false }]
    }

    async fn listen() -> (TcpListener, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        (listener, addr)
    }

    #[tokio::test]
    async fn a_silent_store_costs_one_time_limit_and_its_return_none() {
        let conns = conns();
        // The kernel accepts connections for a process that hangs.
        let (hangs, addr) = listen().await;
        conns.set_stores(&store_at(addr));
        let all = (0..50).map(|n| conns.get(CLUSTER, STORE, [ConnClass::Control, ConnClass::Bulk][n % 2]));
        let all = futures::future::join_all(all).await;
        assert!(all.iter().all(|conn| matches!(conn, Err(NetError::Timeout { .. }))));
        // Each attempt to connect has waited for the time limit, and is still in the listener's queue.
        let hangs = hangs.into_std().unwrap();
        let attempts = hangs.incoming().map_while(Result::ok).count();
        assert!((1..10).contains(&attempts), "{attempts} of 50 requests have waited");
        let hangs = TcpListener::from_std(hangs).unwrap();
        assert!(conns.is_suspect(CLUSTER, STORE));

        // The store resumes at the same address.
        tokio::spawn(serve(hangs, CLUSTER, Arc::new(Hangs)));
        while conns.get(CLUSTER, STORE, ConnClass::Control).await.is_err() {
            conns.reconnect_soon(CLUSTER, STORE);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert!(!conns.is_suspect(CLUSTER, STORE));

        // The store returns with another address.
        let (gone, addr) = listen().await;
        conns.set_stores(&store_at(addr));
        conns.get(CLUSTER, STORE, ConnClass::Control).await.map(drop).unwrap_err();
        let (new, addr) = listen().await;
        tokio::spawn(serve(new, CLUSTER, Arc::new(Hangs)));
        conns.set_stores(&store_at(addr));
        let conn = conns.get(CLUSTER, STORE, ConnClass::Control).await.unwrap();
        assert_eq!(conn.addr(), addr.to_string());
        drop(gone);
    }

    #[tokio::test]
    #[ignore = "second tier: it asserts a duration"]
    async fn a_store_that_was_needed_often_is_used_soon_after_its_return() {
        let conns = conns();
        let (hangs, addr) = listen().await;
        conns.set_stores(&store_at(addr));
        conns.get(CLUSTER, STORE, ConnClass::Control).await.map(drop).unwrap_err();
        let is_reconnecting = || conns.links()[&STORE].unresponsive.as_ref().unwrap().is_reconnecting;
        for _ in 0..4 {
            tokio::time::sleep(URGENT_RECONNECT_PAUSE).await;
            conns.reconnect_soon(CLUSTER, STORE);
            while is_reconnecting() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        tokio::spawn(serve(hangs, CLUSTER, Arc::new(Hangs)));
        let began = Instant::now();
        while conns.is_suspect(CLUSTER, STORE) {
            assert!(began.elapsed() < 5 * RECONNECT_PAUSE_MIN, "nobody asks it");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// A store that gives each connection a copy of this, until the connection ends.
    struct Counts(Arc<()>);

    impl Handler for Counts {
        type State = Arc<()>;

        fn connected(&self, _: &PeerIdentity) -> Arc<()> {
            self.0.clone()
        }

        fn handle(&self, _: &mut Arc<()>, _: Frame) -> ReplyFuture {
            Box::pin(std::future::pending())
        }
    }

    #[tokio::test]
    async fn the_connections_to_a_store_end_when_it_has_left_the_cluster() {
        let conns = conns();
        let (listener, addr) = listen().await;
        let store = Arc::new(Counts(Arc::default()));
        tokio::spawn(serve(listener, CLUSTER, store.clone()));
        let wait_for_connections = async |count: usize| {
            while Arc::strong_count(&store.0) != 1 + count {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };

        conns.set_stores(&store_at(addr));
        for class in [ConnClass::Control, ConnClass::Bulk] {
            conns.get(CLUSTER, STORE, class).await.unwrap();
        }
        wait_for_connections(2).await;
        conns.set_stores(&store_at(addr));
        assert!(conns.ready(STORE, ConnClass::Bulk).is_some(), "a store that stays keeps them");

        conns.set_stores(&[]);
        tokio::time::timeout(Duration::from_secs(30), wait_for_connections(0)).await.expect("they stay open");
    }

    #[tokio::test]
    async fn the_masters_are_not_asked_for_an_address_by_each_request() {
        let conns = conns();
        let (listener, addr) = listen().await;
        let listener = listener.into_std().unwrap();
        let server = tokio::runtime::Runtime::new().unwrap();
        server
            .spawn(async { serve(TcpListener::from_std(listener).unwrap(), CLUSTER, Arc::new(Hangs)).await });

        conns.set_stores(&store_at(addr));
        let conn = conns.get(CLUSTER, STORE, ConnClass::Control).await.unwrap();
        assert!(!conns.may_have_moved(STORE, ConnClass::Control));

        server.shutdown_background();
        while !conn.is_closed() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let asks = (0..10).filter(|_| conns.may_have_moved(STORE, ConnClass::Control)).count();
        assert_eq!(asks, 1);
        tokio::time::sleep(ADDRESS_LOOKUP_INTERVAL).await;
        assert!(conns.may_have_moved(STORE, ConnClass::Control));
    }

    /// A store that answers only when it is told to.
    struct Busy(Arc<Notify>);

    impl Handler for Busy {
        type State = ();

        fn connected(&self, _: &PeerIdentity) {}

        fn handle(&self, _: &mut (), _: Frame) -> ReplyFuture {
            let answers = self.0.clone();
            Box::pin(async move {
                answers.notified().await;
                common_net::Reply::from(Code::Busy)
            })
        }
    }

    #[tokio::test]
    async fn a_connection_that_was_only_busy_is_used_again() {
        let conns = conns();
        let (listener, addr) = listen().await;
        let listener = listener.into_std().unwrap();
        let accepts = TcpListener::from_std(listener.try_clone().unwrap()).unwrap();
        let answers = Arc::new(Notify::new());
        let server = tokio::spawn(serve(accepts, CLUSTER, Arc::new(Busy(answers.clone()))));

        conns.set_stores(&store_at(addr));
        let first = conns.get(CLUSTER, STORE, ConnClass::Control).await.unwrap();

        // From now on, new connections get no answer.
        server.abort();
        server.await.unwrap_err();
        let _answer = first.send(&ClientChunk::Stat { handle: ChunkHandle(7) }, 0, vec![]).await.unwrap();
        while !is_silent(&first) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }

        // The store's task runs only when the client has begun to connect again.
        answers.notify_one();
        assert!(conns.get(CLUSTER, STORE, ConnClass::Control).await.unwrap().is(&first));
        assert!(!conns.is_suspect(CLUSTER, STORE));
    }

    #[tokio::test]
    async fn a_request_that_pauses_while_it_connects_holds_up_no_other() {
        let conns = Arc::new(conns());
        let (listener, addr) = listen().await;
        tokio::spawn(serve(listener, CLUSTER, Arc::new(Hangs)));
        conns.set_stores(&store_at(addr));
        let mut paused = Box::pin(conns.connection(CLUSTER, STORE, ConnClass::Bulk));
        assert!(futures::FutureExt::now_or_never(&mut paused).is_none());
        let other = conns.connection(CLUSTER, STORE, ConnClass::Bulk);
        assert!(tokio::time::timeout(Duration::from_secs(30), other).await.is_ok());
    }

    #[tokio::test]
    async fn a_connection_without_answers_is_replaced() {
        let conns = conns();
        let (listener, addr) = listen().await;
        tokio::spawn(serve(listener, CLUSTER, Arc::new(Hangs)));
        conns.set_stores(&store_at(addr));
        let first = conns.get(CLUSTER, STORE, ConnClass::Control).await.unwrap();
        tokio::time::sleep(SILENCE_TIMEOUT).await;
        assert!(conns.get(CLUSTER, STORE, ConnClass::Control).await.unwrap().is(&first), "nothing was asked");
        let _answer = first.send(&ClientChunk::Stat { handle: ChunkHandle(7) }, 0, vec![]).await.unwrap();
        while !is_silent(&first) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(!conns.get(CLUSTER, STORE, ConnClass::Control).await.unwrap().is(&first));
    }
}
