//! The open connections to this master, and the requests and bytes of each client.

use common::limits::LIST_PAGE_MAX;
use common::wire::Caller;
use common::wire::access::PlainCaller;
use common::wire::figures::clients::{
    Activity, CLIENT_LOAD_SECONDS, ClientLoad, IoCounts, LISTED_CLIENTS_MAX, Process, STORE_WAITS_MAX,
    StreamWaits,
};
use common::wire::health::events::one_line;
use common::{PeerIdentity, Principal, Span};
use common_net::Peer;
use master_core::events::ClientTally;
use master_core::overload::{ClientReport, Consumer};
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

/// Maximum number of clients whose load is remembered after their connections have ended.
const ENDED_CLIENTS_MAX: usize = 1024;
/// Longest text in the description of a process, in characters.
const PROCESS_TEXT_MAX: usize = 64;

/// Stands for the address of a caller on this master's machine.
const LOCAL_HOST_LABEL: &str = "the leader's host";

/// How reports name a caller's host. `None` is this master's machine.
pub fn host_label(host: Option<IpAddr>) -> String {
    host.map_or(LOCAL_HOST_LABEL.into(), |host| host.to_canonical().to_string())
}

/// A ring buffer of per-second counts, each tagged with its second.
#[derive(Clone, Copy, Default)]
struct LoadMeter([(u64, IoCounts); CLIENT_LOAD_SECONDS as usize + 1]);

impl LoadMeter {
    fn add(&mut self, second: u64, counts: IoCounts) {
        let slot = &mut self.0[second as usize % self.0.len()];
        if slot.0 <= second {
            *slot = (second, if slot.0 == second { slot.1.plus(counts) } else { counts });
        }
    }

    /// The sum of the complete seconds before this one.
    fn sum_before(&self, second: u64) -> IoCounts {
        let recent = self.0.iter().filter(|(at, _)| *at < second && second - at <= CLIENT_LOAD_SECONDS);
        recent.fold(IoCounts::default(), |sum, (_, counts)| sum.plus(*counts))
    }

    fn is_expired(&self, second: u64) -> bool {
        self.0.iter().all(|(at, _)| at + CLIENT_LOAD_SECONDS < second)
    }
}

pub struct PeerConn {
    pub peer: Peer,
    clock_origin: Instant,
    usage: Mutex<ConnectionUsage>,
}

struct ConnectionUsage {
    last_request: Instant,
    meter: LoadMeter,
    /// The load that no `ClientTally` has yet.
    untallied: IoCounts,
    process: Option<Process>,
    /// When the last activity report arrived, and what it said.
    last_report: Option<(Instant, IoCounts, StreamWaits)>,
}

impl ConnectionUsage {
    fn add(&mut self, second: u64, counts: IoCounts) {
        self.meter.add(second, counts);
        self.untallied = self.untallied.plus(counts);
    }
}

impl PeerConn {
    pub fn on_request(&self, received: Instant) {
        let mut usage = self.usage.lock();
        usage.last_request = received;
        usage.add(
            (received - self.clock_origin).as_secs(),
            IoCounts { master_requests: 1, ..IoCounts::default() },
        );
    }

    /// Records a client's activity report.
    pub fn on_activity(&self, Activity { process, counts, waits }: Activity, received: Instant) {
        let [program, host, build] = [process.program, process.host, process.build]
            .map(|text| one_line(&text).chars().take(PROCESS_TEXT_MAX).collect());
        let mut usage = self.usage.lock();
        usage.process = Some(Process { program, host, build, pid: process.pid });
        let counts = IoCounts { master_requests: 0, ..counts };
        usage.add((received - self.clock_origin).as_secs(), counts);
        let stores = waits.0.stores.iter().take(STORE_WAITS_MAX).copied().collect();
        usage.last_report = Some((received, counts, StreamWaits { stores, ..waits.0 }));
    }

    /// The client's last activity report, if it belongs to its present load.
    fn recent_report(&self, now: Instant) -> Option<ClientReport> {
        let mut usage = self.usage.lock();
        usage.last_report.take_if(|(at, ..)| (now - *at).as_secs() >= CLIENT_LOAD_SECONDS);
        let (at, counts, waits) = usage.last_report.clone()?;
        let (who, host) = self.client()?;
        let age = Span((now - at).as_nanos() as u64);
        Some(ClientReport { client: Consumer { who, host }, age, counts, waits })
    }

    fn move_load_to(&self, tally: &mut ClientTally) {
        let Some(client) = self.client() else { return };
        let mut usage = self.usage.lock();
        let counts = std::mem::take(&mut usage.untallied);
        tally.add(client, usage.process.as_ref().map_or("", |process| process.program.as_str()), counts);
    }

    /// The time since its last request, in milliseconds.
    pub fn idle_ms(&self) -> u64 {
        self.usage.lock().last_request.elapsed().as_millis() as u64
    }

    /// The caller's address, without the port.
    pub fn host(&self) -> String {
        host_label(self.peer.addr.map(|addr| addr.ip()))
    }

    /// The caller's address, with the port.
    pub fn addr(&self) -> String {
        self.peer.addr.map_or("this host".into(), |addr| addr.to_string())
    }

    /// The client named in the certificate, if any, and its host. `None` for servers and for callers without
    /// access.
    fn client(&self) -> Option<(Option<Principal>, String)> {
        match self.peer.identity {
            PeerIdentity::Member { who: who @ Principal::Client(_), .. } => Some((Some(who), self.host())),
            PeerIdentity::Open if self.peer.caller == Caller::Client => Some((None, self.host())),
            _ => None,
        }
    }
}

pub struct Callers {
    clock_origin: Instant,
    table: Mutex<ConnectionTable>,
}

#[derive(Default)]
struct ConnectionTable {
    next_number: u64,
    /// The open connections, oldest first.
    open: BTreeMap<u64, Arc<PeerConn>>,
    /// The load of connections that have just ended. A script can overload the masters with short connections
    /// alone.
    ended_load: BTreeMap<(Option<Principal>, String), LoadMeter>,
    /// The load of the connections that have ended since the last `take_tally`.
    tally: ClientTally,
}

/// Guard that keeps a connection in `Callers` until it is dropped.
pub struct ConnectionGuard {
    callers: Arc<Callers>,
    number: u64,
    pub connected: Arc<PeerConn>,
}

impl Default for Callers {
    fn default() -> Callers {
        Callers { clock_origin: Instant::now(), table: Mutex::default() }
    }
}

impl Callers {
    pub fn add(self: &Arc<Callers>, peer: &Peer) -> ConnectionGuard {
        let usage = Mutex::new(ConnectionUsage {
            last_request: Instant::now(),
            meter: LoadMeter::default(),
            untallied: IoCounts::default(),
            process: None,
            last_report: None,
        });
        let connected = Arc::new(PeerConn { peer: peer.clone(), clock_origin: self.clock_origin, usage });
        let mut table = self.table.lock();
        let number = table.next_number;
        table.next_number += 1;
        table.open.insert(number, connected.clone());
        ConnectionGuard { callers: self.clone(), number, connected }
    }

    /// The number of connections without a certificate.
    pub fn plain_count(&self) -> usize {
        self.table
            .lock()
            .open
            .values()
            .filter(|connected| connected.peer.identity == PeerIdentity::Open)
            .count()
    }

    /// The oldest connections without a certificate, as many as fit into a reply.
    pub fn plain_callers(&self) -> Vec<PlainCaller> {
        let table = self.table.lock();
        let plain = table.open.values().filter(|connected| connected.peer.identity == PeerIdentity::Open);
        let shown = |connected: &Arc<PeerConn>| PlainCaller {
            addr: connected.addr(),
            caller: connected.peer.caller.clone(),
            idle_ms: connected.idle_ms(),
        };
        plain.take(LIST_PAGE_MAX as usize).map(shown).collect()
    }

    /// The load of all clients since the last call.
    pub fn take_tally(&self) -> ClientTally {
        let mut table = self.table.lock();
        let mut tally = std::mem::take(&mut table.tally);
        table.open.values().for_each(|connected| connected.move_load_to(&mut tally));
        tally
    }

    /// The last activity reports of the clients that are connected and active.
    pub fn recent_reports(&self, now: Instant) -> Vec<ClientReport> {
        self.table.lock().open.values().filter_map(|connected| connected.recent_report(now)).collect()
    }

    /// The busiest clients, without their names.
    pub fn clients(&self, now: Instant) -> Vec<ClientLoad> {
        let table = self.table.lock();
        let second = (now - self.clock_origin).as_secs();
        let mut sums = BTreeMap::<_, (u32, IoCounts)>::new();
        let mut add = |key, connections, counts| {
            let sum = sums.entry(key).or_default();
            *sum = (sum.0 + connections, sum.1.plus(counts));
        };

        for connected in table.open.values() {
            let (Some(client), usage) = (connected.client(), connected.usage.lock()) else { continue };
            add((client, usage.process.clone()), 1, usage.meter.sum_before(second));
        }
        for (client, meter) in
            table.ended_load.iter().filter(|(_, meter)| meter.sum_before(second) != IoCounts::default())
        {
            add((client.clone(), None), 0, meter.sum_before(second));
        }

        let load = |(((who, addr), process), (connections, counts))| ClientLoad {
            who,
            name: String::new(),
            addr,
            process,
            connections,
            counts,
        };
        let mut all: Vec<ClientLoad> = sums.into_iter().map(load).collect();
        common::cold::sort_by_key(&mut all, |client| Reverse(client.counts.load_score()));
        all.truncate(LISTED_CLIENTS_MAX);
        all
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let mut table = self.callers.table.lock();
        let now = self.callers.clock_origin.elapsed().as_secs();
        table.open.remove(&self.number);
        self.connected.move_load_to(&mut table.tally);
        let Some(client) = self.connected.client() else { return };
        if table.ended_load.len() >= ENDED_CLIENTS_MAX && !table.ended_load.contains_key(&client) {
            table.ended_load.retain(|_, meter| !meter.is_expired(now));
            if table.ended_load.len() >= ENDED_CLIENTS_MAX {
                return;
            }
        }
        let sum = table.ended_load.entry(client).or_default();
        self.connected.usage.lock().meter.0.iter().for_each(|(second, counts)| sum.add(*second, *counts));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn peer(identity: PeerIdentity) -> Peer {
        Peer { identity, authority: None, caller: Caller::Client, addr: None }
    }

    #[test]
    fn connections_without_a_certificate_are_listed_while_they_exist() {
        let callers = Arc::new(Callers::default());
        let _with_tls = callers.add(&peer(PeerIdentity::Stranger));
        let [first, second] = [(), ()].map(|()| callers.add(&peer(PeerIdentity::Open)));
        assert_eq!(callers.plain_callers().len(), 2);
        drop(first);
        assert_eq!((callers.plain_callers().len(), callers.plain_count()), (1, 1));
        drop(second);
        assert!(callers.plain_callers().is_empty());
    }

    #[test]
    fn the_busiest_client_comes_first_also_if_its_connections_are_short() {
        let callers = Arc::new(Callers::default());
        let at = |s| callers.clock_origin + Duration::from_secs(s);
        let mount = callers.add(&peer(PeerIdentity::Open));
        let process = Process { program: "a\nb".repeat(99), ..Process::default() };
        let counts =
            IoCounts { master_requests: 999, store_requests: 2, read_bytes: 1 << 16, written_bytes: 0 };
        mount.connected.on_activity(Activity { process, counts, waits: Default::default() }, at(20));
        (0..5).for_each(|n| callers.add(&peer(PeerIdentity::Open)).connected.on_request(at(16 + n)));

        let weights =
            |s| Vec::from_iter(callers.clients(at(s)).iter().map(|c| (c.connections, c.counts.load_score())));
        assert_eq!(weights(21), [(0, 5), (1, 3)]);
        assert_eq!(weights(26), [(1, 3), (0, 1)]);
        assert_eq!(weights(27), [(1, 0)]);
        let program = callers.clients(at(27)).remove(0).process.unwrap().program;
        assert!(program.len() == PROCESS_TEXT_MAX && !program.contains('\n'), "{program}");
    }
}
