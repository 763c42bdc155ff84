//! Finds the leading master, and repeats a request until it answers. Clients and chunkservers share this.
//! The time limits here are those for a local network. For clients, they grow with the round trip.

pub(crate) mod identity;
pub(crate) mod join;
pub(crate) mod statuses;

use crate::{Conn, Distances, Expected, Introduction, NetError, Patience, Progress};
use common::limits::{LOCK_WAIT_MS, MASTER_SILENT_MS, RECOVERY_TERMS, SESSION_MS};
use common::round_trip::RoundTrip;
use common::wire::client_master::{MasterReply, MasterRequest, Status};
use common::wire::{Caller, FromMaster, Message};
use common::{ClusterId, Code, Refusal};
use futures::stream::{FuturesUnordered, StreamExt};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Maximum time for one master to answer, a little longer than an election. Then the request is repeated,
/// possibly to another master. This is safe because masters carry out a repeated request only once.
const CALL_LIMIT: Duration = Duration::from_millis(1200);
/// The same for requests with which the master waits until others have answered it, or until their leases end.
const AGREEMENT_LIMIT: Duration = Duration::from_millis(3 * SESSION_MS);
/// The same for a change of the group of masters. A new master may have to receive a Raft snapshot first.
const CHANGE_LIMIT: Duration = Duration::from_secs(700);
/// Maximum time for connecting to a master.
const DIAL_LIMIT: Duration = Duration::from_millis(500);
/// A master that does not lead refuses at once. One that has not refused after this time is assumed to be the
/// leader.
const REFUSES_WITHIN: Duration = Duration::from_millis(100);
/// During a search, each further master is asked this much later than the one before it.
const STAGGER: Duration = Duration::from_millis(20);
/// Pause between two requests to the same master during a search: the first, and the maximum. Each is
/// shortened by up to half at random.
const PAUSE: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(80));
/// If none of the present masters answers for this time, those in the caller's configuration are asked, too.
const ABSENT_AFTER: Duration = DIAL_LIMIT;
/// Maximum number of addresses that are remembered.
const ADDRS_MAX: usize = 64;
/// How often clients ask the leader for the addresses of all masters, and how often servers do, which are fewer. A new
/// leader is asked at once.
const LEARN_EVERY: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(2));

/// How long to wait for an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// The master answers as soon as it can.
    Short,
    /// The master may wait up to `LOCK_WAIT_MS` until there is something to report.
    LongPoll,
    /// The master may wait until all stores with a lease, or all masters, have answered it.
    Agreement,
    /// The group of masters is changed, which can take long. Meanwhile, no other master is asked: the request has no
    /// number, so two masters could carry it out.
    Change,
}

impl Wait {
    /// `quiet`: if nothing at all arrives from the leader for this time, the other masters are asked, too.
    /// `most`: if there is no answer by then, the request is repeated.
    fn patience(self) -> Patience {
        let silent = Duration::from_millis(MASTER_SILENT_MS);
        match self {
            Wait::Short => Patience { quiet: silent, most: CALL_LIMIT },
            Wait::LongPoll => {
                Patience { quiet: silent + Duration::from_millis(LOCK_WAIT_MS), most: CALL_LIMIT }
            }
            Wait::Agreement => Patience { quiet: AGREEMENT_LIMIT, most: AGREEMENT_LIMIT },
            Wait::Change => Patience { quiet: CHANGE_LIMIT, most: CHANGE_LIMIT },
        }
    }
}

/// Called before each attempt of a request: whether it may be sent.
pub type MaySend<'a> = &'a (dyn Fn() -> bool + Send + Sync);

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
pub enum Unanswered {
    /// None came in time, or the request may not be sent any more. It is unknown whether it was carried out.
    #[error("no leading master answered within {ms} ms (last: {last})")]
    Late {
        /// How long the caller waited, in milliseconds.
        ms: u64,
        /// The result of the last attempt.
        last: String,
    },
    /// All masters refuse for good, because they use another protocol version, belong to another cluster, or do
    /// not know the request.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// Result of asking the leader or searching for one.
enum Asked<A> {
    Answered(A),
    /// There is another leader or none, so the request must be repeated. The text is the reason.
    Again(String),
    /// As in `Unanswered`.
    Refused(Refusal),
    /// The request may not be sent any more.
    Over,
}

/// Why a search ends at one master.
enum Final {
    /// It refuses for good.
    Refused(Refusal),
    /// The request may not be sent any more.
    Over,
}

/// Result of asking one master.
enum Visited<A> {
    Answered(Conn, A),
    /// The master does not lead or did not answer. Contains the connection to it, if there is one, and the
    /// leader that it named.
    Again {
        conn: Option<Conn>,
        leader: Option<String>,
    },
}

/// The known addresses.
struct Addrs {
    /// Those in the caller's configuration. They stay, since they can be host names, or lead through a router.
    configured: Vec<String>,
    /// Those of all masters, as the leader has named them.
    members: watch::Sender<Vec<String>>,
    /// How often the masters had been recovered by then, and how much of their log the leader had applied. Masters that
    /// were removed, or are cut off, know less.
    state: Mutex<(u64, u64)>,
    /// The members, or the configured addresses before these are known, and the leaders that other masters have named
    /// since then.
    known: Mutex<Vec<String>>,
    /// When the leader was last asked.
    asked: Mutex<Option<Instant>>,
}

impl Addrs {
    /// Replaces the list by that in the status of a leader, unless it is older.
    fn set_members(&self, status: Status) {
        let state = (status.term / RECOVERY_TERMS, status.applied);
        {
            let mut latest = self.state.lock().expect("never poisoned");
            if state < *latest {
                return;
            }
            *latest = state;
        }
        let members: Vec<String> = status.masters.into_iter().map(|(_, addr, _)| addr).collect();
        *self.known.lock().expect("never poisoned") = members.clone();
        self.members.send_if_modified(|before| {
            let has_changed = *before != members;
            *before = members;
            has_changed
        });
    }
}

/// The masters of a cluster.
pub struct Masters {
    /// Its cluster is replaced by the one below.
    who: Introduction,
    addrs: Arc<Addrs>,
    /// The requested cluster, or that of the first master that answered. Masters of other clusters are
    /// refused.
    cluster: Mutex<ClusterId>,
    leader: watch::Sender<Option<Conn>>,
    /// The task that holds this lock searches for the leader. Others wait for its result.
    search: tokio::sync::Mutex<()>,
    next: AtomicUsize,
    /// Empty if the caller is a server.
    distances: Distances,
}

/// One search for a leader.
struct Search<'a, Q> {
    request: &'a Q,
    may_send: MaySend<'a>,
    /// Maximum time to wait for the answer of one master.
    most: Duration,
    /// A leader that has already been asked and is silent.
    silent: Option<&'a str>,
    /// Masters that are being asked at the moment.
    visited: Mutex<Vec<String>>,
    /// When a known master last answered.
    heard: Progress,
    /// The result of the last attempt.
    last: Mutex<String>,
    /// The last refusal for good, while other masters are still being asked.
    refused: Mutex<Option<String>>,
}

impl Masters {
    /// `addrs` can be some or all of the masters; the present ones are learned from the leader. With `cluster` 0
    /// they may belong to any.
    pub fn new(caller: Caller, addrs: Vec<String>, cluster: ClusterId) -> Masters {
        let (credentials, snapshot) = Default::default();
        Masters::new_as(Introduction { caller, cluster, credentials, snapshot }, addrs)
    }

    /// Like `new`, but by TLS if the caller has a credential.
    pub fn new_as(who: Introduction, addrs: Vec<String>) -> Masters {
        Masters {
            addrs: Arc::new(Addrs {
                known: Mutex::new(addrs.clone()),
                configured: addrs,
                members: watch::Sender::default(),
                state: Mutex::default(),
                asked: Mutex::default(),
            }),
            cluster: Mutex::new(who.cluster),
            who,
            leader: watch::Sender::new(None),
            search: tokio::sync::Mutex::new(()),
            next: AtomicUsize::new(0),
            distances: Distances::default(),
        }
    }

    /// The round trips of a client. Its connections to stores share them.
    pub fn distances(&self) -> &Distances {
        &self.distances
    }

    /// The round trip to the leader, or to the nearest server while no leader is known.
    pub fn round_trip(&self) -> RoundTrip {
        let of_leader = self.leader.borrow().as_ref().map(Conn::round_trip);
        of_leader.unwrap_or_else(|| self.distances.nearest())
    }

    /// The cluster; 0 before the first answer.
    pub fn cluster(&self) -> ClusterId {
        *self.cluster.lock().expect("never poisoned")
    }

    /// The addresses of all masters, as the leader has last named them; empty before that.
    pub fn members(&self) -> watch::Receiver<Vec<String>> {
        self.addrs.members.subscribe()
    }

    /// The number of the last snapshot of which the caller has heard. Connections to stores share it.
    pub fn snapshot(&self) -> Arc<AtomicU64> {
        self.who.snapshot.clone()
    }

    /// Connects to one master.
    pub async fn dial(&self, addr: &str) -> Result<Conn, NetError> {
        let who = Introduction { cluster: self.cluster(), ..self.who.clone() };
        match who.caller == Caller::Client {
            true => Conn::dial_measuring(addr, &who, Expected::Master, DIAL_LIMIT, &self.distances).await,
            false => Conn::dial_as(addr, &who, Expected::Master, DIAL_LIMIT).await,
        }
    }

    /// Repeats a request until a leader answers or the deadline passes. A deadline that is too close for the distance
    /// of the masters is postponed.
    pub async fn ask<Q: Message, A: FromMaster>(
        &self,
        request: &Q,
        wait: Wait,
        deadline: Instant,
    ) -> Result<A, Unanswered> {
        self.ask_while(&|| true, request, wait, deadline).await
    }

    /// The same, but gives up as soon as the request may not be sent any more.
    pub async fn ask_while<Q: Message, A: FromMaster>(
        &self,
        may_send: MaySend<'_>,
        request: &Q,
        wait: Wait,
        deadline: Instant,
    ) -> Result<A, Unanswered> {
        self.ask_patiently((request, may_send), wait.patience(), deadline).await
    }

    async fn ask_patiently<Q: Message, A: FromMaster>(
        &self,
        request: (&Q, MaySend<'_>),
        patience: Patience,
        deadline: Instant,
    ) -> Result<A, Unanswered> {
        let began = Instant::now();
        let mut last = String::from("nobody was asked");
        let late = |last| Err(Unanswered::Late { ms: began.elapsed().as_millis() as u64, last });
        loop {
            let round_trip = self.round_trip();
            let earliest = began + round_trip.for_transfer(Duration::ZERO);
            let left = deadline.max(earliest).saturating_duration_since(Instant::now());
            if left.is_zero() || deadline <= began {
                return late(last);
            }
            let patience = Patience {
                quiet: round_trip.for_reply(patience.quiet).min(left),
                most: round_trip.for_transfer(patience.most).min(left),
            };
            let asked = match self.leader() {
                Some(leader) => self.ask_leader(&leader, request, patience).await,
                None => Box::pin(self.search((None, None), request, patience, left)).await,
            };
            match asked {
                Asked::Answered(answer) => return Ok(answer),
                Asked::Refused(refusal) => return Err(refusal.into()),
                Asked::Over => return late(last),
                Asked::Again(why) => last = why,
            }
        }
    }

    /// Whether further requests can use a connection.
    fn is_usable(&self, conn: &Conn) -> bool {
        !conn.is_closed() && !conn.is_outdated(&self.who.credentials)
    }

    fn leader(&self) -> Option<Conn> {
        self.leader.borrow().as_ref().filter(|conn| self.is_usable(conn)).cloned()
    }

    /// Makes a new connection for the next request, for example with a new certificate. Requests in progress end on
    /// the old one.
    pub fn reconnect(&self) {
        self.leader.send_replace(None);
    }

    /// Forgets `conn` as the connection to the leader.
    fn lost(&self, conn: &Conn) {
        self.leader.send_if_modified(|leader| {
            let lost = leader.as_ref().is_some_and(|now| now.is(conn));
            if lost {
                *leader = None;
            }
            lost
        });
    }

    /// Adopts the cluster of the first master that was reached, and refuses others.
    fn settle(&self, conn: &Conn) -> Result<(), NetError> {
        let mut cluster = self.cluster.lock().expect("never poisoned");
        if cluster.0 == 0 {
            *cluster = conn.cluster();
        }
        if *cluster == conn.cluster() {
            return Ok(());
        }
        let refusal = Refusal::new(Code::WrongCluster, conn.cluster());
        Err(NetError::Refused { addr: conn.addr().into(), refusal })
    }

    fn remember(&self, addr: &str) {
        let mut addrs = self.addrs.known.lock().expect("never poisoned");
        if addrs.len() < ADDRS_MAX && !addrs.iter().any(|known| known == addr) {
            addrs.push(addr.into());
        }
    }

    fn is_known(&self, addr: &str) -> bool {
        self.addrs.known.lock().expect("never poisoned").iter().any(|known| known == addr)
    }

    /// Learns the addresses of all masters from the leader, if that was long ago or `is_new`. After a
    /// change of the group, those that were known before may be gone.
    fn learn_members(&self, leader: &Conn, is_new: bool) -> Option<JoinHandle<()>> {
        let pause = if self.who.caller == Caller::Client { LEARN_EVERY.0 } else { LEARN_EVERY.1 };
        {
            let mut asked = self.addrs.asked.lock().expect("never poisoned");
            if !is_new && asked.is_some_and(|asked| asked.elapsed() < pause) {
                return None;
            }
            *asked = Some(Instant::now());
        }
        let (leader, addrs) = (leader.clone(), self.addrs.clone());
        Some(tokio::spawn(async move {
            let status = leader.call::<_, MasterReply>(&MasterRequest::Status, 0, vec![], DIAL_LIMIT).await;
            // A master that was removed, or leads no more, may know an old list.
            if let Ok((MasterReply::Status(status), _)) = status
                && status.leader == Some(status.id)
                && !status.masters.is_empty()
            {
                addrs.set_members(status);
            }
        }))
    }

    /// Asks the known leader. If nothing arrives from it, the other masters are asked, too.
    async fn ask_leader<Q: Message, A: FromMaster>(
        &self,
        leader: &Conn,
        request: (&Q, MaySend<'_>),
        patience: Patience,
    ) -> Asked<A> {
        if !request.1() {
            return Asked::Over;
        }
        let began = Instant::now();
        let rest = || patience.most.saturating_sub(began.elapsed());
        let mut call = std::pin::pin!(async {
            let answer = leader.send(request.0, 0, vec![]).await?;
            leader.decode::<A>(Some(answer.await), patience.most)
        });
        let mut answer = leader.receive_progress().wait(patience, &mut call).await;
        if answer.is_none() && !rest().is_zero() {
            answer = tokio::select! {
                answer = tokio::time::timeout(rest(), &mut call) => answer.ok(),
                found = Box::pin(self.search((Some(leader), None), request, patience, rest())) => return found,
            };
        }
        let late = || NetError::Timeout { addr: leader.addr().into(), ms: patience.most.as_millis() as u64 };
        match answer.unwrap_or_else(|| Err(late())) {
            Ok((answer, _)) => match answer.not_leader() {
                None => {
                    self.learn_members(leader, false);
                    Asked::Answered(answer)
                }
                Some((refusal, hint)) => {
                    self.lost(leader);
                    match hint.filter(|hint| *hint != leader.addr()) {
                        Some(hint) => {
                            Box::pin(self.search((None, Some(hint)), request, patience, rest())).await
                        }
                        None => Asked::Again(format!("{}: {refusal}", leader.addr())),
                    }
                }
            },
            // A leader of an earlier build, which does not know the request.
            Err(NetError::Refused { refusal, .. }) if refusal.code == Code::BadBody => {
                Asked::Refused(refusal)
            }
            Err(e) => {
                self.lost(leader);
                Asked::Again(e.to_string())
            }
        }
    }

    /// Asks all masters except for `silent` until one of them leads and answers, beginning with `first`. One
    /// task searches at a time, and the others use its result.
    async fn search<Q: Message, A: FromMaster>(
        &self,
        (silent, first): (Option<&Conn>, Option<&str>),
        (request, may_send): (&Q, MaySend<'_>),
        patience: Patience,
        limit: Duration,
    ) -> Asked<A> {
        let mut found = self.leader.subscribe();
        let other = |leader: &Option<Conn>| {
            leader.as_ref().is_some_and(|now| self.is_usable(now) && silent.is_none_or(|old| !now.is(old)))
        };
        let search = Search {
            request,
            may_send,
            most: patience.most,
            silent: silent.map(Conn::addr),
            visited: Mutex::default(),
            heard: Progress::default(),
            last: Mutex::new("no master was reached".into()),
            refused: Mutex::default(),
        };
        let looks = async {
            let _turn = tokio::select! {
                biased;
                _ = found.wait_for(other) => return Asked::Again("another leads".into()),
                turn = self.search.lock() => turn,
            };
            let mut addrs = self.addrs.known.lock().expect("never poisoned").clone();
            let next = self.next.fetch_add(1, Ordering::Relaxed) % addrs.len().max(1);
            addrs.rotate_left(next);
            if let Some(first) = first {
                self.remember(first);
                addrs.retain(|addr| addr != first);
                addrs.insert(0, first.into());
            }
            let others = self.addrs.configured.iter().filter(|addr| !addrs.contains(addr)).cloned();
            addrs.extend(others.collect::<Vec<_>>());
            search.heard.record();
            addrs.retain(|addr| Some(addr.as_str()) != search.silent);
            let mut asked: FuturesUnordered<_> =
                (0..).zip(&addrs).map(|(n, addr)| self.ask_around(&search, addr, STAGGER * n)).collect();
            let mut refused = None;
            while let Some(found) = asked.next().await {
                match found {
                    Ok((conn, answer)) => {
                        let learning = self.learn_members(&conn, true);
                        let is_alone = self.addrs.known.lock().expect("never poisoned").len() < 2;
                        if let Some(learning) = learning.filter(|_| is_alone) {
                            // If this leader died before that, nobody could be asked for the next one.
                            let _ = learning.await;
                        }
                        self.leader.send_replace(Some(conn));
                        return Asked::Answered(answer);
                    }
                    // One address may be wrong, or belong to another cluster by now. The others can still be
                    // right.
                    Err(Final::Refused(refusal)) => refused = Some(refusal),
                    Err(Final::Over) => return Asked::Over,
                }
            }
            match refused {
                // The silent leader may still answer.
                Some(refusal) if silent.is_none() => Asked::Refused(refusal),
                // No other address is known.
                _ => std::future::pending().await,
            }
        };
        match tokio::time::timeout(limit, looks).await {
            Ok(asked) => asked,
            Err(_) => {
                // A master that refuses says more than others that cannot be reached.
                let refused = search.refused.lock().expect("never poisoned").take();
                Asked::Again(refused.unwrap_or_else(|| search.last.lock().expect("never poisoned").clone()))
            }
        }
    }

    /// Asks one master repeatedly, and the leaders that it names, until one of them leads or the master
    /// refuses for good.
    async fn ask_around<Q: Message, A: FromMaster>(
        &self,
        search: &Search<'_, Q>,
        addr: &str,
        after: Duration,
    ) -> Result<(Conn, A), Final> {
        tokio::time::sleep(after).await;
        let mut kept = None;
        let mut pause = PAUSE.0;
        loop {
            // A master that was removed, and starts from an old copy of its data, may believe that it leads.
            while !self.is_known(addr) && search.heard.quiet() < self.round_trip().for_reply(ABSENT_AFTER) {
                tokio::time::sleep(PAUSE.1).await;
            }
            let hint = match self.visit(search, addr, kept.take()).await? {
                Visited::Answered(conn, answer) => return Ok((conn, answer)),
                Visited::Again { conn, leader } => {
                    kept = conn;
                    leader.filter(|leader| leader != addr && Some(leader.as_str()) != search.silent)
                }
            };
            if let Some(hint) = hint {
                self.remember(&hint);
                // The named address may belong to another cluster by now. That is no reason to give up the
                // master that named it.
                if let Ok(Visited::Answered(conn, answer)) = self.visit(search, &hint, None).await {
                    return Ok((conn, answer));
                }
            }
            tokio::time::sleep(pause.mul_f64(rand::random_range(0.5..1.0))).await;
            pause = (pause * 2).min(PAUSE.1);
        }
    }

    /// Asks one master once, unless another part of this search is asking it already. It uses the connection
    /// `kept` if there is one.
    async fn visit<Q: Message, A: FromMaster>(
        &self,
        search: &Search<'_, Q>,
        addr: &str,
        kept: Option<Conn>,
    ) -> Result<Visited<A>, Final> {
        {
            let mut visited = search.visited.lock().expect("never poisoned");
            if visited.iter().any(|other| other == addr) {
                return Ok(Visited::Again { conn: kept, leader: None });
            }
            visited.push(addr.into());
        }
        let answer = match self.reach(addr, kept).await {
            Ok(_) if !(search.may_send)() => return Err(Final::Over),
            Ok(conn) => self.call::<Q, A>(search, conn).await,
            Err(e) => Err(e),
        };
        let (said, again) = match answer {
            Ok((conn, answer)) => match answer.not_leader() {
                None => return Ok(Visited::Answered(conn, answer)),
                Some((refusal, leader)) => {
                    self.lost(&conn);
                    if self.is_known(addr) {
                        search.heard.record();
                    }
                    let leader = leader.map(str::to_owned);
                    (format!("{addr}: {refusal}"), Visited::Again { conn: Some(conn), leader })
                }
            },
            Err(NetError::Refused { refusal, addr })
                if matches!(
                    refusal.code,
                    Code::WrongCluster
                        | Code::UnknownVersion
                        | Code::CredentialRemoved
                        // An earlier build, which does not know the request.
                        | Code::BadBody
                ) =>
            {
                *search.refused.lock().expect("never poisoned") = Some(format!("{addr} refuses: {refusal}"));
                // If others name it as the leader, it is asked again: it may only be replacing its certificate.
                search.visited.lock().expect("never poisoned").retain(|other| *other != addr);
                return Err(Final::Refused(refusal));
            }
            Err(e) => (e.to_string(), Visited::Again { conn: None, leader: None }),
        };
        *search.last.lock().expect("never poisoned") = said;
        search.visited.lock().expect("never poisoned").retain(|other| other != addr);
        Ok(again)
    }

    /// A connection to one master: the one that is kept, or a new one.
    async fn reach(&self, addr: &str, kept: Option<Conn>) -> Result<Conn, NetError> {
        let conn = match kept.filter(|conn| self.is_usable(conn)) {
            Some(conn) => conn,
            None => self.dial(addr).await?,
        };
        self.settle(&conn)?;
        Ok(conn)
    }

    /// Asks one master. If it does not refuse at once, it is assumed to be the leader in the meantime.
    async fn call<Q: Message, A: FromMaster>(
        &self,
        search: &Search<'_, Q>,
        conn: Conn,
    ) -> Result<(Conn, A), NetError> {
        let mut call = Box::pin(conn.call::<_, A>(search.request, 0, vec![], search.most));
        let answer = match tokio::time::timeout(conn.round_trip().for_reply(REFUSES_WITHIN), &mut call).await
        {
            Ok(answer) => answer,
            Err(_) => {
                self.leader.send_replace(Some(conn.clone()));
                let answer = (&mut call).await;
                if answer.is_err() {
                    self.lost(&conn);
                }
                answer
            }
        };
        drop(call);
        Ok((conn, answer?.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::masters::statuses::tests::status;
    use crate::serve;
    use crate::{Frame, Handler, Reply, ReplyFuture};
    use common::PeerIdentity;
    use std::sync::atomic::AtomicUsize;

    const CLUSTER: ClusterId = ClusterId(7);
    /// Longer than any of these tests takes.
    const LIMIT: Duration = Duration::from_secs(30);
    /// `most` is so long that no attempt to reach a silent master ends by it.
    const PATIENCE: Patience = Patience { quiet: Duration::from_millis(50), most: Duration::from_secs(3600) };

    const ALWAYS: MaySend<'static> = &|| true;

    /// Three masters, as far as clients can see them.
    struct MasterGroup {
        addrs: Vec<String>,
        leader: AtomicUsize,
        /// A master that answers nothing. At first there is none.
        silent: AtomicUsize,
        asked: [AtomicUsize; 3],
        /// Number of refusals after which `next` leads.
        refusals: AtomicUsize,
        next: usize,
        /// The present masters, according to the leader.
        members: Mutex<Vec<(u64, String, bool)>>,
    }

    struct Master(usize, Arc<MasterGroup>);

    impl Handler for Master {
        type State = ();

        fn connected(&self, _: &PeerIdentity) {}

        fn handle(&self, _: &mut (), frame: Frame) -> ReplyFuture {
            let Master(me, group) = self;
            if matches!(common::wire::decode(&frame.body), Ok(MasterRequest::Status)) {
                let members = group.members.lock().expect("never poisoned").clone();
                let leader = group.leader.load(Ordering::SeqCst) as u64;
                let status = Status { id: *me as u64, leader: Some(leader), ..status(members) };
                return Box::pin(async { Reply::new(MasterReply::Status(status), vec![]) });
            }
            group.asked[*me].fetch_add(1, Ordering::SeqCst);
            // As if this build did not know the request.
            if matches!(common::wire::decode(&frame.body), Ok(MasterRequest::Figures { .. })) {
                return Box::pin(async { Reply::from(Code::BadBody) });
            }
            if group.silent.load(Ordering::SeqCst) == *me {
                return Box::pin(std::future::pending());
            }
            let leader = group.leader.load(Ordering::SeqCst);
            if leader == *me {
                return Box::pin(async { Reply::new(MasterReply::Done, vec![]) });
            }
            if group.refusals.fetch_sub(1, Ordering::SeqCst) == 1 {
                group.leader.store(group.next, Ordering::SeqCst);
            }
            let leader = Some(group.addrs[leader].clone());
            let refusal = MasterReply::Refused { code: Code::NotLeader, about: String::new(), leader };
            Box::pin(async { Reply::new(refusal, vec![]) })
        }
    }

    /// A group whose first master leads until it has refused that often.
    async fn group(next: usize, refusals: usize) -> Arc<MasterGroup> {
        group_of([CLUSTER; 3], next, refusals).await
    }

    async fn group_of(clusters: [ClusterId; 3], next: usize, refusals: usize) -> Arc<MasterGroup> {
        let (listeners, group) = listen(next, refusals).await;
        for (n, (listener, cluster)) in listeners.into_iter().zip(clusters).enumerate() {
            tokio::spawn(serve(listener, cluster, Arc::new(Master(n, group.clone()))));
        }
        group
    }

    /// The sockets of a group whose masters do not run yet.
    async fn listen(next: usize, refusals: usize) -> (Vec<tokio::net::TcpListener>, Arc<MasterGroup>) {
        let mut listeners = vec![];
        for _ in 0..3 {
            listeners.push(tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port"));
        }
        let addr = |l: &tokio::net::TcpListener| l.local_addr().expect("an address").to_string();
        let group = Arc::new(MasterGroup {
            addrs: listeners.iter().map(addr).collect(),
            leader: AtomicUsize::new(0),
            silent: AtomicUsize::new(usize::MAX),
            asked: Default::default(),
            refusals: AtomicUsize::new(refusals),
            next,
            members: Mutex::default(),
        });
        (listeners, group)
    }

    #[tokio::test]
    async fn a_leader_that_refuses_callers_for_a_moment_is_found() {
        let (mut listeners, group) = listen(0, usize::MAX).await;
        let leader = listeners.remove(0).into_std().expect("a socket");
        for (n, listener) in (1..).zip(listeners) {
            tokio::spawn(serve(listener, CLUSTER, Arc::new(Master(n, group.clone()))));
        }
        let listener = |socket| tokio::net::TcpListener::from_std(socket).expect("a socket");
        let first = listener(leader.try_clone().expect("a socket"));
        let refuses = tokio::spawn(serve(first, ClusterId(8), Arc::new(Master(0, group.clone()))));
        let masters = Masters::new(Caller::Client, group.addrs.clone(), CLUSTER);
        tokio::spawn(async move {
            let asked = || group.asked.iter().map(|asked| asked.load(Ordering::SeqCst)).sum::<usize>();
            while asked() < 8 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            refuses.abort();
            let _ = refuses.await;
            serve(listener(leader), CLUSTER, Arc::new(Master(0, group.clone()))).await;
        });
        assert_eq!(ask(&masters).await.expect("the leader answers"), MasterReply::Done);
    }

    async fn ask(masters: &Masters) -> Result<MasterReply, Unanswered> {
        let stores = (&MasterRequest::Stores, ALWAYS);
        let asked = masters.ask_patiently(stores, PATIENCE, Instant::now() + LIMIT * 2);
        tokio::time::timeout(LIMIT, asked).await.expect("in time")
    }

    fn asked(group: &MasterGroup) -> [usize; 3] {
        group.asked.each_ref().map(|n| n.load(Ordering::SeqCst))
    }

    #[tokio::test]
    async fn the_others_are_asked_while_the_leader_is_silent() {
        // The third master leads only after a few refusals.
        let group = group(2, 10).await;
        let masters = Masters::new(Caller::Client, group.addrs.clone(), CLUSTER);
        assert_eq!(ask(&masters).await.expect("it leads"), MasterReply::Done);
        group.silent.store(0, Ordering::SeqCst);
        let before = asked(&group)[0];
        let all = (0..16).map(|_| ask(&masters)).collect::<FuturesUnordered<_>>();
        let answers: Vec<_> = all.collect().await;
        assert!(answers.iter().all(|a| matches!(a, Ok(MasterReply::Done))), "{answers:?}");
        assert_eq!(asked(&group)[0] - before, 16, "each caller asks the silent master once");
        // From now on, requests go directly to the new leader.
        let [first, second, third] = asked(&group);
        ask(&masters).await.expect("it leads");
        assert_eq!(asked(&group), [first, second, third + 1]);
    }

    #[tokio::test]
    async fn a_master_that_is_named_as_leader_is_asked_and_remembered() {
        let group = group(2, 1).await;
        // Only the second master is known. It names the first one, and later the third.
        let masters = Masters::new(Caller::Client, vec![group.addrs[1].clone()], ClusterId(0));
        ask(&masters).await.expect("one leads");
        assert_eq!(masters.cluster(), CLUSTER);
        ask(&masters).await.expect("one leads");
        group.leader.store(1, Ordering::SeqCst);
        ask(&masters).await.expect("one leads");
        assert!(masters.addrs.known.lock().expect("never poisoned").contains(&group.addrs[2]));
    }

    /// The caller has talked to the same leader all the time, while the two others were replaced.
    #[tokio::test]
    async fn masters_that_have_replaced_all_others_are_found_when_the_leader_dies() {
        let (old, new) = (group(0, usize::MAX).await, group(0, usize::MAX).await);
        let masters = Masters::new(Caller::Client, old.addrs.clone(), CLUSTER);
        ask(&masters).await.expect("it leads");
        let members = [&old.addrs[0], &new.addrs[0], &new.addrs[1]].map(|addr| (0, addr.clone(), true));
        *old.members.lock().expect("never poisoned") = members.to_vec();
        // A minute passes.
        *masters.addrs.asked.lock().expect("never poisoned") = None;
        ask(&masters).await.expect("it leads");
        masters.members().wait_for(|members| !members.is_empty()).await.expect("it exists");
        old.silent.store(0, Ordering::SeqCst);
        ask(&masters).await.expect("a new one leads");
        assert!(asked(&new)[0] > 0);
    }

    /// It runs again, from an old copy of its data in which it is the only master.
    #[tokio::test]
    async fn a_removed_master_is_asked_only_while_no_present_one_answers() {
        let (old, new) = (group(0, usize::MAX).await, group(2, 20).await);
        // The present masters need a while to elect the third one.
        new.leader.store(1, Ordering::SeqCst);
        new.silent.store(1, Ordering::SeqCst);
        let masters = Masters::new(Caller::Client, old.addrs[..1].to_vec(), CLUSTER);
        let learn = |term: u64, applied: u64, addrs: &[String]| {
            let members = addrs.iter().map(|addr| (0, addr.clone(), true)).collect();
            masters.addrs.set_members(Status { term, applied, ..status(members) });
        };
        learn(1, 3, &new.addrs);
        learn(2, 2, &old.addrs[..1]);
        assert_eq!(*masters.members().borrow(), new.addrs, "the list of the removed master is older");
        let mut asks = std::pin::pin!(ask(&masters));
        // If this process pauses, the present masters do not answer either.
        let mut has_paused = false;
        let answer = loop {
            let began = Instant::now();
            let answer = tokio::time::timeout(Duration::from_millis(10), &mut asks).await;
            has_paused |= began.elapsed() > ABSENT_AFTER / 4;
            if let Ok(answer) = answer {
                break answer;
            }
        };
        answer.expect("one is elected");
        let before = asked(&old);
        assert!(before == [0; 3] || has_paused, "{before:?}");

        // The present masters are recovered from a backup, and gone again.
        learn(1 + RECOVERY_TERMS, 1, &["127.0.0.1:1".into()]);
        masters.reconnect();
        ask(&masters).await.expect("the configured one leads");
        assert_eq!(asked(&old), [before[0] + 1, 0, 0]);
    }

    #[tokio::test]
    async fn only_the_leader_is_asked_while_it_answers() {
        let group = group(0, usize::MAX).await;
        let masters = Masters::new(Caller::Client, group.addrs.clone(), CLUSTER);
        ask(&masters).await.expect("it leads");
        let before = asked(&group);
        for _ in 0..100 {
            ask(&masters).await.expect("it leads");
        }
        let [first, second, third] = before;
        assert_eq!(asked(&group), [first + 100, second, third]);
    }

    #[tokio::test]
    async fn a_request_that_the_masters_do_not_know_is_refused_at_once_and_the_leader_stays() {
        let group = group(0, usize::MAX).await;
        let masters = Masters::new(Caller::Client, group.addrs.clone(), CLUSTER);
        let figures = MasterRequest::Figures { after_ms: 0, limit: 2 };
        let ask_figures = async || {
            let answer = masters.ask_patiently((&figures, ALWAYS), PATIENCE, Instant::now() + LIMIT * 2);
            let answer: Result<MasterReply, _> = tokio::time::timeout(LIMIT, answer).await.expect("in time");
            assert!(matches!(&answer, Err(Unanswered::Refused(r)) if r.code == Code::BadBody), "{answer:?}");
        };
        ask_figures().await;
        ask(&masters).await.expect("it leads");
        let [first, second, third] = asked(&group);
        ask_figures().await;
        ask(&masters).await.expect("it leads");
        assert_eq!(asked(&group), [first + 2, second, third]);
    }

    #[tokio::test]
    async fn a_master_of_another_cluster_refuses_for_good() {
        let group = group(0, usize::MAX).await;
        let masters = Masters::new(Caller::Client, group.addrs.clone(), ClusterId(8));
        match ask(&masters).await {
            Err(Unanswered::Refused(refusal)) => assert_eq!(refusal.code, Code::WrongCluster),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn a_master_of_another_cluster_does_not_keep_others_from_being_asked() {
        let group = group_of([ClusterId(8), CLUSTER, CLUSTER], 1, 0).await;
        group.leader.store(1, Ordering::SeqCst);
        ask(&Masters::new(Caller::Client, group.addrs[..2].to_vec(), CLUSTER)).await.expect("one leads");
    }

    #[tokio::test]
    async fn a_master_that_names_one_of_another_cluster_is_asked_again() {
        // The second master names the first one until it leads itself.
        let group = group_of([ClusterId(8), CLUSTER, CLUSTER], 1, 3).await;
        ask(&Masters::new(Caller::Client, vec![group.addrs[1].clone()], CLUSTER)).await.expect("it leads");
    }

    #[tokio::test]
    async fn a_request_that_nobody_answers_ends_at_its_deadline() {
        let group = group(0, usize::MAX).await;
        group.leader.store(2, Ordering::SeqCst);
        let masters = Masters::new(Caller::Client, group.addrs[..2].to_vec(), CLUSTER);
        group.silent.store(2, Ordering::SeqCst);
        let deadline = Instant::now() + Duration::from_millis(300);
        let stores = (&MasterRequest::Stores, ALWAYS);
        let asked = masters.ask_patiently::<_, MasterReply>(stores, PATIENCE, deadline);
        let asked = tokio::time::timeout(LIMIT, asked).await.expect("in time");
        assert!(matches!(asked, Err(Unanswered::Late { .. })), "{asked:?}");
    }

    #[tokio::test]
    async fn a_request_that_may_not_be_sent_again_is_given_up_at_once() {
        let group = group(0, usize::MAX).await;
        let masters = Masters::new(Caller::Client, group.addrs.clone(), CLUSTER);
        // Once as the known leader, and once in a search.
        for is_known in [false, true] {
            if is_known {
                group.silent.store(usize::MAX, Ordering::SeqCst);
                ask(&masters).await.expect("it leads");
            }
            group.silent.store(0, Ordering::SeqCst);
            let (before, attempts) = (asked(&group)[0], AtomicUsize::new(0));
            // One attempt for each master that can be asked.
            let may_send = || attempts.fetch_add(1, Ordering::SeqCst) < 3;
            let patience = Patience { most: Duration::from_millis(200), ..PATIENCE };
            let asks = masters.ask_patiently::<_, MasterReply>(
                (&MasterRequest::Stores, &may_send),
                patience,
                Instant::now() + LIMIT * 2,
            );
            let answer = tokio::time::timeout(LIMIT, asks).await.expect("long before its deadline");
            assert!(matches!(answer, Err(Unanswered::Late { .. })), "{answer:?}");
            assert!(asked(&group)[0] <= before + 3);
        }
    }
}
