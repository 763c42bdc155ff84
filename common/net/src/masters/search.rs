//! Searches for the leader: asks all masters, and those that they name, until one of them answers the
//! request.

use super::{AnyReply, Attempt, DIAL_TIMEOUT, Masters, Request};
use crate::connection::dial::dial_timeout;
use crate::connection::distances::growing_timeout;
use crate::{Conn, Introduction, NetError, Patience, Progress};
use common::{Code, Refusal};
use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// A master that does not lead refuses at once. One that has not refused after this time either leads or is
/// busy.
const ASSUME_LEADER_AFTER: Duration = Duration::from_millis(100);
/// During a search, each further master is asked this much later than the one before it.
const PROBE_STAGGER: Duration = Duration::from_millis(20);
/// Initial and maximum backoff between requests to the same master during a search. Jitter shortens each
/// pause by up to half.
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(80);
/// In a long search, the pause grows further, up to this part of its age. A crowd then leaves the masters time
/// for an election, and finds its winner hardly later.
const BACKOFF_AGE_DIVISOR: u32 = 16;
const LONG_BACKOFF_MAX: Duration = Duration::from_millis(500);
/// After an outage, all callers need handshakes at once. So one may take this many times as long as its request
/// has waited already, up to a limit.
const HANDSHAKE_AGE_FACTOR: u32 = 8;
const HANDSHAKE_PATIENCE_MAX: Duration = Duration::from_secs(20);
/// If none of the present masters answers for this time, those in the caller's configuration are asked, too.
pub(super) const TRY_CONFIGURED_AFTER: Duration = DIAL_TIMEOUT;

/// Why a search stops polling a master.
enum AbortReason {
    /// The master refuses permanently.
    Refused(Refusal),
    /// The master that a leader hint points to runs an earlier build, which does not support the request.
    Unsupported(Refusal),
    /// `MaySend` has forbidden further attempts.
    Cancelled,
}

/// Result of asking one master.
enum ProbeResult {
    Answered(Conn, Box<dyn AnyReply>),
    /// The master does not lead or did not answer. Contains the leader that it named.
    Retry {
        leader: Option<String>,
    },
}

/// One search for a leader.
struct Search<'a> {
    request: &'a Request<'a>,
    /// Maximum time to wait for the answer of one master.
    call_timeout: Duration,
    /// A leader that has already been asked and is silent.
    silent_leader: Option<&'a str>,
    /// Masters that are being asked at the moment.
    probing: Mutex<Vec<String>>,
    /// When a known master last answered.
    last_reply: Progress,
    /// The result of the last attempt.
    last_error: Mutex<String>,
    /// The last permanent refusal, while other masters are still being polled.
    last_refusal: Mutex<Option<String>>,
}

impl Masters {
    /// Asks all masters except for `silent_leader` until one of them leads and answers, beginning with
    /// `first`. One task searches at a time, and the others use its result.
    pub(super) async fn search(
        &self,
        silent_leader: Option<&Conn>,
        first: Option<&str>,
        request: &Request<'_>,
        patience: Patience,
        limit: &(dyn Fn() -> Duration + Sync),
    ) -> Attempt {
        let mut found = self.leader.subscribe();
        let other = |leader: &Option<Conn>| {
            leader
                .as_ref()
                .is_some_and(|now| self.is_usable(now) && silent_leader.is_none_or(|old| !now.is(old)))
        };
        let search = Search {
            request,
            call_timeout: patience.most,
            silent_leader: silent_leader.map(Conn::addr),
            probing: Mutex::default(),
            last_reply: Progress::default(),
            last_error: Mutex::new("no master was reached".into()),
            last_refusal: Mutex::default(),
        };
        let find_leader = async {
            let _turn = tokio::select! {
                biased;
                _ = found.wait_for(other) => return Attempt::Retry("another leads".into()),
                turn = self.search.lock() => turn,
            };
            let mut addrs = self.addrs.search_order(first);
            search.last_reply.record();
            addrs.retain(|addr| Some(addr.as_str()) != search.silent_leader);
            let mut asked: FuturesUnordered<_> = (0..)
                .zip(&addrs)
                .map(|(n, addr)| self.poll_master(&search, addr, PROBE_STAGGER * n))
                .collect();
            let mut refused = None;
            while let Some(found) = asked.next().await {
                match found {
                    Ok((conn, answer)) => {
                        let learning = self.refresh_members(&conn, true);
                        if let Some(learning) = learning.filter(|_| !self.addrs.has_several()) {
                            // Wait for the member list: if the only known master died first, its successor
                            // could not be found.
                            let _ = learning.await;
                        }
                        self.leader.send_replace(Some(conn));
                        return Attempt::Answered(answer);
                    }
                    // One address may be wrong, or belong to another cluster by now. The others can still be
                    // right.
                    Err(AbortReason::Refused(refusal)) => refused = Some(refusal),
                    Err(AbortReason::Unsupported(refusal)) => return Attempt::Refused(refusal),
                    Err(AbortReason::Cancelled) => return Attempt::Cancelled,
                }
            }
            match refused {
                // The silent leader may still answer.
                Some(refusal) if silent_leader.is_none() => Attempt::Refused(refusal),
                // No other address is known.
                _ => std::future::pending().await,
            }
        };
        match growing_timeout(limit, find_leader).await {
            Some(asked) => asked,
            None => {
                // A refusal is a more useful error than a connection failure.
                let refused = search.last_refusal.lock().expect("never poisoned").take();
                Attempt::Retry(
                    refused.unwrap_or_else(|| search.last_error.lock().expect("never poisoned").clone()),
                )
            }
        }
    }

    /// Polls one master and follows its leader hints, until a leader replies or the master refuses
    /// permanently.
    async fn poll_master(
        &self,
        search: &Search<'_>,
        addr: &str,
        after: Duration,
    ) -> Result<(Conn, Box<dyn AnyReply>), AbortReason> {
        tokio::time::sleep(after).await;
        let began = Instant::now();
        let mut pause = BACKOFF_MIN;
        loop {
            // Ask a former member only when all current members are silent: started from an old copy of its
            // data, it may believe that it leads.
            while !self.addrs.is_known(addr)
                && search.last_reply.quiet() < self.round_trip().for_reply(TRY_CONFIGURED_AFTER)
            {
                tokio::time::sleep(BACKOFF_MAX).await;
            }
            let hint = match self.probe(search, addr).await? {
                ProbeResult::Answered(conn, answer) => return Ok((conn, answer)),
                ProbeResult::Retry { leader } => {
                    leader.filter(|leader| leader != addr && Some(leader.as_str()) != search.silent_leader)
                }
            };
            if let Some(hint) = hint {
                self.addrs.add_leader_hint(&hint);
                // The named address may belong to another cluster by now. That is no reason to give up the
                // master that named it.
                match self.probe(search, &hint).await {
                    Ok(ProbeResult::Answered(conn, answer)) => return Ok((conn, answer)),
                    Err(AbortReason::Refused(refusal)) if refusal.code == Code::BadBody => {
                        return Err(AbortReason::Unsupported(refusal));
                    }
                    _ => {}
                }
            }
            tokio::time::sleep(pause.mul_f64(rand::random_range(0.5..1.0))).await;
            pause =
                (pause * 2).min((began.elapsed() / BACKOFF_AGE_DIVISOR).clamp(BACKOFF_MAX, LONG_BACKOFF_MAX));
        }
    }

    /// Asks one master once, unless another part of this search is asking it already.
    async fn probe(&self, search: &Search<'_>, addr: &str) -> Result<ProbeResult, AbortReason> {
        {
            let mut probing = search.probing.lock().expect("never poisoned");
            if probing.iter().any(|other| other == addr) {
                return Ok(ProbeResult::Retry { leader: None });
            }
            probing.push(addr.into());
        }
        let answer = match self.reuse_or_dial(search, addr).await {
            Ok(_) if !(search.request.may_send)() => return Err(AbortReason::Cancelled),
            Ok(conn) => self.call(search, conn).await,
            Err(e) => Err(e),
        };
        let (error, retry) = match answer {
            Ok((conn, answer)) => match answer.not_leader() {
                None => return Ok(ProbeResult::Answered(conn, answer)),
                Some((refusal, leader)) => {
                    self.forget_leader(&conn);
                    self.spares.put_back(conn);
                    if self.addrs.is_known(addr) {
                        search.last_reply.record();
                    }
                    let leader = leader.map(str::to_owned);
                    (format!("{addr}: {refusal}"), ProbeResult::Retry { leader })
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
                *search.last_refusal.lock().expect("never poisoned") =
                    Some(format!("{addr} refuses: {refusal}"));
                // Allow another visit if a leader hint names this master: it may only be replacing its
                // certificate.
                search.probing.lock().expect("never poisoned").retain(|other| *other != addr);
                return Err(AbortReason::Refused(refusal));
            }
            Err(e) => (e.to_string(), ProbeResult::Retry { leader: None }),
        };
        *search.last_error.lock().expect("never poisoned") = error;
        search.probing.lock().expect("never poisoned").retain(|other| other != addr);
        Ok(retry)
    }

    /// Reuses a spare connection if possible, or else connects to the master.
    async fn reuse_or_dial(&self, search: &Search<'_>, addr: &str) -> Result<Conn, NetError> {
        let is_usable =
            |conn: &Conn| self.is_usable(conn) && !conn.has_stale_certificate(&self.introduction.credentials);
        let dial = || {
            let patience = (search.request.deadline.age() * HANDSHAKE_AGE_FACTOR).min(HANDSHAKE_PATIENCE_MAX);
            let who = Introduction { cluster: self.cluster(), ..self.introduction.clone() };
            Conn::dial_busy_master(addr.into(), who, DIAL_TIMEOUT, patience, self.distances.clone())
        };
        let limit = || self.distances.to(addr).for_reply(DIAL_TIMEOUT);
        let late = || dial_timeout(addr, limit());
        let conn =
            growing_timeout(limit, self.spares.take(addr, is_usable, dial)).await.ok_or_else(late)??;
        self.check_cluster(&conn)?;
        Ok(conn)
    }

    /// Adopts the cluster of the first master that was reached, and refuses others.
    fn check_cluster(&self, conn: &Conn) -> Result<(), NetError> {
        let mut cluster = self.cluster.lock().expect("never poisoned");
        if cluster.0 == 0 {
            *cluster = conn.cluster();
        }
        if *cluster == conn.cluster() {
            return Ok(());
        }
        Err(conn.refused(Refusal::new(Code::WrongCluster, conn.cluster())))
    }

    /// Asks one master. If it answers a later request before this one, or sends a notice, it is assumed to be
    /// the leader in the meantime.
    async fn call(&self, search: &Search<'_>, conn: Conn) -> Result<(Conn, Box<dyn AnyReply>), NetError> {
        let mut call = conn
            .call_encoded(&search.request.message, 0, vec![], search.call_timeout)
            .map(|frame| search.request.parse_reply(&conn, &frame?));
        let is_overtaken = async {
            tokio::time::sleep(conn.round_trip().for_reply(ASSUME_LEADER_AFTER)).await;
            // Only the order of the answers matters: a master that does not lead sends its refusal first.
            conn.status(search.call_timeout).await;
        };
        let is_queued = || async {
            tokio::time::sleep(ASSUME_LEADER_AFTER).await;
            search.request.deadline.watch(&conn).is_some()
        };
        let seems_to_lead = async {
            tokio::select! {
                () = is_overtaken => {}
                () = async { while !is_queued().await {} } => {}
            }
        };
        let answer = tokio::select! {
            biased;
            answer = &mut call => answer,
            () = seems_to_lead => {
                self.leader.send_replace(Some(conn.clone()));
                loop {
                    tokio::select! {
                        biased;
                        answer = &mut call => break answer.inspect_err(|_| _ = self.forget_leader(&conn)),
                        _ = is_queued() => {}
                    }
                }
            }
        };
        drop(call);
        Ok((conn, answer?))
    }
}
