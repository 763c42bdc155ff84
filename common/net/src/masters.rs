//! Finds the leading master, and repeats a request until it answers. Clients and chunkservers share this. The
//! time limits here are those for a local network. For clients, they grow with the round trip.
//!
//! Only this folder looks into messages. It reaches the network through `connection` alone.

mod addresses;
mod identity;
pub(crate) mod join;
mod leader_pace;
mod search;
mod spares;
pub(crate) mod statuses;

use crate::connection::progress::wait_while_moving;
use crate::{Conn, Distances, Expected, Frame, Introduction, NetError, Patience, growing_timeout, resolver};
use addresses::Addresses;
use common::limits::{LOCK_WAIT_MS, MASTER_SILENT_MS, SESSION_MS};
use common::round_trip::RoundTrip;
use common::wire::frame::Kind;
use common::wire::{self, Caller, Encoded, FromMaster, Message};
use common::{ClusterId, Code, Refusal};
use futures::future::BoxFuture;
use leader_pace::{Deadline, SUCCESSOR_AFTER};
use spares::Spares;
use std::any::Any;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Maximum time for one master to answer, a little longer than an election. Then the request is repeated,
/// possibly to another master. This is safe because masters carry out a repeated request only once.
const CALL_TIMEOUT: Duration = Duration::from_millis(1200);
/// Timeout for requests during which the master waits for other servers to acknowledge, or for their leases
/// to expire.
const AGREEMENT_TIMEOUT: Duration = Duration::from_millis(3 * SESSION_MS);
/// Timeout for a Raft membership change. A new master may have to receive a Raft snapshot first.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(700);
/// Maximum time for connecting to a master.
const DIAL_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a client refreshes the masters' addresses from the leader. It also does so after each change of
/// leader.
const CLIENT_REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Servers refresh the masters' addresses more often than clients, since there are fewer servers.
const SERVER_REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// How long to wait for an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// The master answers as soon as it can.
    Short,
    /// The master may wait up to `LOCK_WAIT_MS` until there is something to report.
    LongPoll,
    /// The master may wait until all stores with a lease, or all masters, have answered it.
    Agreement,
    /// A Raft membership change, which can take long. It is not sent to other masters meanwhile: it has no
    /// request id, so two masters could both apply it.
    Change,
}

impl Wait {
    /// After the leader has been silent for `quiet`, the other masters are asked too. After `most` without an
    /// answer, the request is repeated.
    fn patience(self) -> Patience {
        let silent = Duration::from_millis(MASTER_SILENT_MS);
        match self {
            Wait::Short => Patience { quiet: silent, most: CALL_TIMEOUT },
            Wait::LongPoll => {
                Patience { quiet: silent + Duration::from_millis(LOCK_WAIT_MS), most: CALL_TIMEOUT }
            }
            Wait::Agreement => Patience { quiet: AGREEMENT_TIMEOUT, most: AGREEMENT_TIMEOUT },
            Wait::Change => Patience { quiet: MEMBERSHIP_CHANGE_TIMEOUT, most: MEMBERSHIP_CHANGE_TIMEOUT },
        }
    }
}

/// Called before each attempt of a request: whether it may be sent.
pub type MaySend<'a> = &'a (dyn Fn() -> bool + Send + Sync);

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
pub enum Unanswered {
    /// No reply came in time, or `MaySend` forbade another attempt. The request may or may not have been
    /// applied.
    #[error("no leading master answered within {ms} ms (last: {last})")]
    Late {
        /// How long the caller waited, in milliseconds.
        ms: u64,
        /// The result of the last attempt.
        last: String,
    },
    /// All masters refuse for good, because they use another protocol version, belong to another cluster, or
    /// do not know the request.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// A request with its types erased, so that retries and the search for the leader are compiled only once.
struct Request<'a> {
    message: Encoded,
    may_send: MaySend<'a>,
    reply_kind: Kind,
    decode_reply: DecodeReply,
    deadline: Deadline,
    /// Whether it changes nothing, and may have a deadline that a busy leader misses.
    is_poll: bool,
}

type DecodeReply = fn(&[u8]) -> Result<Box<dyn AnyReply>, Code>;

impl Request<'_> {
    fn parse_reply(&self, conn: &Conn, frame: &Frame) -> Result<Box<dyn AnyReply>, NetError> {
        (self.decode_reply)(conn.reply_body(frame, self.reply_kind)?)
            .map_err(|code| conn.refused(code.into()))
    }
}

/// The part of `FromMaster` that can be used as a trait object.
trait AnyReply: Any + Send + Sync {
    fn not_leader(&self) -> Option<(Refusal, Option<&str>)>;
}

impl<A: FromMaster> AnyReply for A {
    fn not_leader(&self) -> Option<(Refusal, Option<&str>)> {
        FromMaster::not_leader(self)
    }
}

/// Result of asking the leader or searching for one.
enum Attempt {
    Answered(Box<dyn AnyReply>),
    /// There is another leader or none, so the request must be repeated. The text is the reason.
    Retry(String),
    /// A permanent refusal, as in `Unanswered::Refused`.
    Refused(Refusal),
    /// `MaySend` has forbidden further attempts.
    Cancelled,
}

/// A client of the masters, which tracks the leader and retries requests.
pub struct Masters {
    /// The `cluster` field of `Masters` overrides `who.cluster`.
    introduction: Introduction,
    addrs: Arc<Addresses>,
    /// When the leader was last asked for the addresses of all masters.
    members_refreshed_at: Mutex<Option<Instant>>,
    /// The requested cluster, or that of the first master that answered. Masters of other clusters are
    /// refused.
    cluster: Mutex<ClusterId>,
    leader: watch::Sender<Option<Conn>>,
    /// The task that holds this lock searches for the leader. Others wait for its result.
    search: tokio::sync::Mutex<()>,
    spares: Spares,
    /// Empty if the caller is a server.
    distances: Distances,
}

impl Masters {
    /// `addrs` can be some or all of the masters; the present ones are learned from the leader. With
    /// `cluster` 0 they may belong to any.
    pub fn new(caller: Caller, addrs: Vec<String>, cluster: ClusterId) -> Masters {
        let (credentials, snapshot) = Default::default();
        Masters::new_as(Introduction { caller, cluster, credentials, snapshot }, addrs)
    }

    /// Like `new`, but by TLS if the caller has a credential.
    pub fn new_as(who: Introduction, addrs: Vec<String>) -> Masters {
        resolver::prefetch(&addrs);
        Masters {
            addrs: Arc::new(Addresses::new(addrs)),
            members_refreshed_at: Mutex::default(),
            cluster: Mutex::new(who.cluster),
            introduction: who,
            leader: watch::Sender::new(None),
            search: tokio::sync::Mutex::new(()),
            spares: Spares::default(),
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

    /// All addresses at which a master may be found: the configured ones, and those learned since.
    pub fn addresses(&self) -> Vec<String> {
        self.addrs.search_order(None)
    }

    /// The addresses of all masters, as the leader has last named them; empty before that.
    pub fn members(&self) -> watch::Receiver<Vec<String>> {
        self.addrs.members()
    }

    /// The latest snapshot number that the caller has seen. Connections to stores share this counter.
    pub fn snapshot(&self) -> Arc<AtomicU64> {
        self.introduction.snapshot.clone()
    }

    /// Connects to one master.
    pub fn dial<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, Result<Conn, NetError>> {
        Box::pin(async move {
            resolver::wait_for_first_lookup(addr).await;
            let who = Introduction { cluster: self.cluster(), ..self.introduction.clone() };
            if who.caller == Caller::Client {
                Conn::dial_measuring(addr, &who, Expected::Master, DIAL_TIMEOUT, &self.distances).await
            } else {
                Conn::dial_as(addr, &who, Expected::Master, DIAL_TIMEOUT).await
            }
        })
    }

    /// Retries a request until a leader replies or the deadline passes. A deadline that is too short for the
    /// round-trip time is extended, and so is that of a request that waits for its turn at the leader.
    pub async fn ask<Q: Message, A: FromMaster>(
        &self,
        request: &Q,
        wait: Wait,
        deadline: Instant,
    ) -> Result<A, Unanswered> {
        self.ask_while(&|| true, request, wait, deadline).await
    }

    /// Like `ask`, but gives up as soon as `may_send` returns false.
    pub async fn ask_while<Q: Message, A: FromMaster>(
        &self,
        may_send: MaySend<'_>,
        request: &Q,
        wait: Wait,
        deadline: Instant,
    ) -> Result<A, Unanswered> {
        self.ask_with_timeouts(request, may_send, wait.patience(), deadline).await
    }

    async fn ask_with_timeouts<Q: Message, A: FromMaster>(
        &self,
        request: &Q,
        may_send: MaySend<'_>,
        patience: Patience,
        deadline: Instant,
    ) -> Result<A, Unanswered> {
        let began = Instant::now();
        let request = Request {
            deadline: Deadline::new(began, deadline),
            is_poll: patience == Wait::LongPoll.patience(),
            message: Encoded::new(request),
            may_send,
            reply_kind: A::KIND,
            decode_reply: |body| Ok(Box::new(wire::decode::<A>(body)?)),
        };
        let reply: Box<dyn Any> = self.retry_until(&request, patience, began).await?;
        Ok(*reply.downcast().expect("`decode_reply` returns this type"))
    }

    fn retry_until<'a>(
        &'a self,
        request: &'a Request<'a>,
        patience: Patience,
        began: Instant,
    ) -> BoxFuture<'a, Result<Box<dyn AnyReply>, Unanswered>> {
        Box::pin(async move {
            let mut now = began;
            let mut last = None;
            let late = |last: Option<String>| {
                let last = last.unwrap_or_else(|| "nobody was asked".into());
                Err(Unanswered::Late { ms: began.elapsed().as_millis() as u64, last })
            };
            loop {
                let deadline = request.deadline.get();
                let round_trip = self.round_trip();
                let earliest = began + round_trip.for_transfer(Duration::ZERO);
                let left = deadline.max(earliest).saturating_duration_since(now);
                if left.is_zero() || deadline <= began {
                    return late(last);
                }
                let leader = self.leader();
                let patience = leader.as_ref().map_or(patience, |conn| self.patience_with(conn, patience));
                let patience = Patience {
                    quiet: round_trip.for_reply(patience.quiet).min(left),
                    most: round_trip.for_transfer(patience.most).min(left),
                };
                let asked = match leader {
                    Some(leader) => self.ask_leader(&leader, request, patience, now).await,
                    None => {
                        let limit = || left.max(request.deadline.get().saturating_duration_since(now));
                        Box::pin(self.search(None, None, request, patience, &limit)).await
                    }
                };
                match asked {
                    Attempt::Answered(answer) => return Ok(answer),
                    Attempt::Refused(refusal) => return Err(refusal.into()),
                    Attempt::Cancelled => return late(last),
                    Attempt::Retry(why) => (now, last) = (Instant::now(), Some(why)),
                }
            }
        })
    }

    /// The timeouts for a request to `leader`. Servers keep the usual ones, on which their leases depend.
    fn patience_with(&self, leader: &Conn, usual: Patience) -> Patience {
        if self.introduction.caller != Caller::Client {
            return usual;
        }
        leader_pace::patience(usual, leader.receive_progress().quiet())
    }

    /// Whether further requests can use a connection.
    fn is_usable(&self, conn: &Conn) -> bool {
        !conn.is_closed() && !conn.is_outdated(&self.introduction.credentials)
    }

    fn leader(&self) -> Option<Conn> {
        self.leader.borrow().as_ref().filter(|conn| self.is_usable(conn)).cloned()
    }

    /// Makes a new connection for the next request, for example with a new certificate. Requests in progress
    /// end on the old one.
    pub fn reconnect(&self) {
        self.spares.forget_all();
        self.leader.send_replace(None);
    }

    /// Forgets `conn` as the connection to the leader. Returns whether it was that.
    fn forget_leader(&self, conn: &Conn) -> bool {
        self.leader.send_if_modified(|leader| {
            let is_lost = leader.as_ref().is_some_and(|now| now.is(conn));
            if is_lost {
                *leader = None;
            }
            is_lost
        })
    }

    /// Fetches the masters' addresses from the leader, if the refresh interval has passed or the leader
    /// `is_new`. After a membership change, all previously known masters may be gone.
    fn refresh_members(&self, leader: &Conn, is_new: bool) -> Option<JoinHandle<()>> {
        let pause = if self.introduction.caller == Caller::Client {
            CLIENT_REFRESH_INTERVAL
        } else {
            SERVER_REFRESH_INTERVAL
        };
        {
            let mut asked = self.members_refreshed_at.lock().expect("never poisoned");
            if !is_new && asked.is_some_and(|asked| asked.elapsed() < pause) {
                return None;
            }
            *asked = Some(Instant::now());
        }
        let leader = leader.clone();
        let addrs = self.addrs.clone();
        Some(tokio::spawn(async move {
            // A master that was removed, or leads no more, may know an old list.
            if let Some(status) = leader.status(DIAL_TIMEOUT).await
                && status.leader == Some(status.id)
                && !status.masters.is_empty()
            {
                resolver::prefetch(status.masters.iter().map(|(_, addr, _)| addr));
                addrs.set_members(status);
            }
        }))
    }

    /// Asks the known leader. If nothing arrives from it, the other masters are asked, too.
    async fn ask_leader(
        &self,
        leader: &Conn,
        request: &Request<'_>,
        patience: Patience,
        began: Instant,
    ) -> Attempt {
        if !(request.may_send)() {
            return Attempt::Cancelled;
        }
        let most = || {
            let queued = request.deadline.watch(leader).map(|until| until.saturating_duration_since(began));
            patience.most.max(queued.unwrap_or_default())
        };
        let quiet = || {
            if leader.queued_until().is_some() { Duration::ZERO } else { leader.receive_progress().quiet() }
        };
        let mut call = std::pin::pin!(async {
            let answer =
                leader.enqueue(leader.reserve().await?, &request.message, 0, vec![])?.into_receiver();
            request.parse_reply(leader, &answer.await.map_err(|_| leader.closed_error())?)
        });
        let mut answer = wait_while_moving(|| Patience { most: most(), ..patience }, quiet, &mut call).await;
        let waited = if answer.is_none() { began.elapsed() } else { Duration::ZERO };
        let rest = || most().saturating_sub(waited);
        if answer.is_none() && !rest().is_zero() {
            answer = tokio::select! {
                answer = growing_timeout(rest, &mut call) => answer,
                found = Box::pin(self.search(Some(leader), None, request, patience, &rest)) => return found,
            };
        }
        let late = || NetError::Timeout { addr: leader.addr().into(), ms: patience.most.as_millis() as u64 };
        match answer.unwrap_or_else(|| Err(late())) {
            Ok(answer) => match answer.not_leader() {
                None => {
                    self.refresh_members(leader, false);
                    Attempt::Answered(answer)
                }
                Some((refusal, hint)) => {
                    let was_leader = self.forget_leader(leader);
                    match hint.filter(|hint| *hint != leader.addr()) {
                        Some(hint) => {
                            // The named master may have a queue, too.
                            let first = request.deadline.get();
                            let rest = patience.most.saturating_sub(began.elapsed());
                            let now = Instant::now();
                            let limit = || match request.deadline.get() {
                                moved if moved > first => moved.saturating_duration_since(now),
                                _ => rest,
                            };
                            Box::pin(self.search(None, Some(hint), request, patience, &limit)).await
                        }
                        None => {
                            // It may lack its majority only for a moment, and all callers would then connect at once.
                            if was_leader {
                                self.spares.put_back(leader.clone());
                            }
                            Attempt::Retry(format!("{}: {refusal}", leader.addr()))
                        }
                    }
                }
            },
            // A leader of an earlier build, which does not know the request.
            Err(NetError::Refused { refusal, .. }) if refusal.code == Code::BadBody => {
                Attempt::Refused(refusal)
            }
            Err(e @ NetError::Timeout { .. }) if request.is_poll && quiet() < SUCCESSOR_AFTER => {
                Attempt::Retry(e.to_string())
            }
            Err(e) => {
                self.forget_leader(leader);
                Attempt::Retry(e.to_string())
            }
        }
    }
}

#[cfg(test)]
mod tests;
