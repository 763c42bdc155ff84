//! Requests to the masters; changes are carried out exactly once. `Masters` owns the connection, and what
//! goes with each request: the certificate, capabilities and the cache of names. It knows neither stores nor
//! `Client`.

pub(crate) mod activity;
pub(crate) mod call_ticket;
pub(crate) mod capabilities;
pub(crate) mod certificate;
pub(crate) mod credentials;
pub(crate) mod deadlines;
pub(crate) mod master_list;
pub(crate) mod name_cache;
mod stages;
pub(crate) mod store_table;

use crate::support::boot_time::boot_time;
use crate::support::in_flight::RequestWindow;
use crate::support::request_counts::RequestCounts;
use crate::support::waits::WaitReporter;
use crate::{Config, Error, Result};
use call_ticket::{KillNotice, killed, withdrawal_of};
use capabilities::Capabilities;
use certificate::Certificate;
use client_core::names::PendingLookup;
use client_core::{Attempts, RequestTicket};
use common::limits::{CLIENT_RETURN_WINDOW, CLIENT_WINDOW};
use common::wire::Caller;
use common::wire::access::AccessRequest;
use common::wire::cache::{CachedReply, CachedRequest};
use common::wire::client_master::{Attr, MasterIdentity, MasterReply, MasterRequest, Mutation, Status};
use common::{ClientId, ClusterId, Code, wire};
use common_net::{Introduction, Unanswered, Wait};
use deadlines::LeaderClock;
use futures::future::{BoxFuture, OptionFuture};
use name_cache::{CacheGrant, CacheLeaseRef, NameCache};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use tokio::time::timeout_at;

pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// The error text for a mutation that is too old to be retried safely.
const TOO_OLD_TO_RETRY: &str =
    "the masters may not recognise it any more; look whether it was done, and repeat it if not";

/// A request that takes longer than this logs a warning. A leader election takes less.
const SLOW_REQUEST_AFTER: Duration = Duration::from_secs(5);

/// The content of a `MasterReply` of this variant. Any other variant is `Error::Unexpected` for the action.
macro_rules! unpack {
    ($reply:expr, $variant:ident, $action:expr) => {
        match $reply {
            common::wire::client_master::MasterReply::$variant(content) => Ok(content),
            _ => Err(crate::Error::Unexpected($action)),
        }
    };
}
pub(crate) use unpack;

/// The client's connection to the leader, and what goes with each request.
pub(crate) struct Masters {
    config: Arc<Config>,
    group: common_net::Masters,
    introduction: Introduction,
    requests: RequestWindow,
    certificate: Arc<Certificate>,
    capabilities: Capabilities,
    /// Converts the deadlines of mutations to the leader's time.
    leader_clock: LeaderClock,
    /// The id under which this client has delegations of directories, if it has any.
    delegation_holder: Mutex<Option<ClientId>>,
    names: OnceLock<Arc<NameCache>>,
    waits: WaitReporter,
    counts: RequestCounts,
    reported_counts: activity::ReportedCounts,
    /// Whether the warning about slow requests was logged, and no reply has arrived since.
    is_slow: AtomicBool,
    /// Whether a change was sent more than once.
    has_resent_change: AtomicBool,
}

fn wait_kind(request: &MasterRequest) -> Wait {
    use AccessRequest::{Admit, FinishRotation, FinishRotationAnyway, Remove, Rotate, SetSecurity};
    use MasterRequest::{Access, AddMaster, Cache, ChangeMasters, DelegationRecalls, LockConflict};
    use MasterRequest::{Recalls, RemoveMaster, TransferLeader};
    match request {
        AddMaster { .. } | RemoveMaster { .. } | TransferLeader { .. } | ChangeMasters { .. } => Wait::Change,
        Access(Admit { .. } | Remove { .. } | SetSecurity { .. }) => Wait::Agreement,
        Access(Rotate | FinishRotation | FinishRotationAnyway) => Wait::Agreement,
        LockConflict { .. } | Recalls { .. } | DelegationRecalls { .. } | Cache(_) => Wait::LongPoll,
        MasterRequest::Differences { .. } => Wait::LongPoll,
        _ => Wait::Short,
    }
}

/// Whether a request changes the masters' state. The masters deduplicate only `Mutate`, but the client
/// applies the same retry limit to all such requests.
fn is_change(request: &MasterRequest) -> bool {
    matches!(request, MasterRequest::Mutate { .. } | MasterRequest::Condemn { .. })
        || matches!(wait_kind(request), Wait::Change | Wait::Agreement)
}

impl Masters {
    pub fn new(config: Arc<Config>, waits: WaitReporter) -> Masters {
        let introduction = Introduction {
            caller: Caller::Client,
            cluster: config.cluster.unwrap_or_default(),
            credentials: config.credentials.clone(),
            snapshot: Arc::default(),
        };

        Masters {
            group: common_net::Masters::new_as(introduction.clone(), config.masters.clone()),
            certificate: Arc::new(Certificate::new(Config::clone(&config))),
            config,
            introduction,
            requests: RequestWindow::new(),
            capabilities: Capabilities::default(),
            leader_clock: LeaderClock::default(),
            delegation_holder: Mutex::default(),
            names: OnceLock::new(),
            waits,
            counts: RequestCounts::default(),
            reported_counts: Default::default(),
            is_slow: AtomicBool::default(),
            has_resent_change: AtomicBool::default(),
        }
    }

    /// The underlying connections, for requests to individual masters and for round-trip estimates.
    pub fn group(&self) -> &common_net::Masters {
        &self.group
    }

    pub fn introduction(&self) -> &Introduction {
        &self.introduction
    }

    pub fn certificate(&self) -> &Arc<Certificate> {
        &self.certificate
    }

    /// The request counters of this client, including requests to stores.
    pub fn counts(&self) -> &RequestCounts {
        &self.counts
    }

    pub fn waits(&self) -> &WaitReporter {
        &self.waits
    }

    /// The capabilities that the masters have issued for access to stores.
    pub fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    /// The cluster; 0 before the first answer.
    pub fn cluster(&self) -> ClusterId {
        self.group.cluster()
    }

    pub fn set_delegation_holder(&self, holder: ClientId) {
        *self.delegation_holder.lock().expect("never poisoned") = Some(holder);
    }

    pub fn name_cache(&self) -> Option<&Arc<NameCache>> {
        self.names.get()
    }

    pub fn deadline(&self) -> Instant {
        Instant::now() + self.config.deadline
    }

    /// See `Client::within`.
    pub async fn within<T>(&self, floor: Duration, work: impl Future<Output = T>) -> Option<T> {
        common_net::growing_timeout(|| self.group.round_trip().for_transfer(floor), work).await
    }

    /// Wraps a request for which a caller waits, and reports a long wait to the user's callback. The first
    /// call also starts the background tasks, since a client can be created outside a runtime.
    pub fn in_foreground<T>(self: &Arc<Self>, answer: impl Future<Output = T>) -> impl Future<Output = T> {
        self.certificate.start_refresh(self);
        let addrs = std::fmt::from_fn(|f| write!(f, "the masters {}", self.config.masters.join(", ")));
        self.waits.report_if_slow(addrs, answer)
    }

    /// Sends a request in the foreground, with the usual deadline.
    pub async fn ask(self: &Arc<Self>, request: MasterRequest) -> Result<MasterReply> {
        self.in_foreground(self.ask_until(&request, self.deadline())).await
    }

    /// Sends a mutation in the foreground, with the usual deadline.
    pub async fn mutate(self: &Arc<Self>, mutation: Mutation) -> Result<MasterReply> {
        self.in_foreground(self.mutate_under_ticket(mutation, self.deadline())).await
    }

    /// Collects the pages of a list. `request` asks for what follows the last item so far. `page` returns the
    /// items of a reply, and whether more may follow.
    pub async fn all_pages<T>(
        self: &Arc<Self>,
        request: impl Fn(Option<&T>) -> MasterRequest,
        page: impl Fn(MasterReply) -> Result<(Vec<T>, bool)>,
    ) -> Result<Vec<T>> {
        let mut all = vec![];
        loop {
            let (items, more) = page(self.ask(request(all.last())).await?)?;
            let is_last = !more || items.is_empty();
            all.extend(items);
            if is_last {
                return Ok(all);
            }
        }
    }

    pub async fn status(self: &Arc<Self>) -> Result<Status> {
        unpack!(self.ask(MasterRequest::Status).await?, Status, "status")
    }

    pub async fn attr(self: &Arc<Self>, path: &[u8]) -> Result<Attr> {
        unpack!(self.ask(MasterRequest::Stat { path: path.into() }).await?, Attr, "stat")
    }

    /// Wraps a request with the client's cache lease and, if it is about names, with the client's id as a
    /// holder of delegations. `None` if neither applies.
    fn wrap_request(
        &self,
        request: &MasterRequest,
        lease_ref: Option<CacheLeaseRef>,
    ) -> Option<Box<MasterRequest>> {
        let holder =
            (*self.delegation_holder.lock().expect("never poisoned")).filter(|_| request.is_about_names());
        let request = || wire::encode(request);
        Some(Box::new(match (lease_ref, holder) {
            (Some(CacheLeaseRef { lease, change_number: number }), holder) => {
                MasterRequest::Cached(CachedRequest {
                    mount: lease.mount,
                    lease: Some(lease),
                    number,
                    holder,
                    request: request(),
                })
            }
            (None, Some(holder)) => MasterRequest::As { holder, request: request() },
            (None, None) => return None,
        }))
    }

    /// Sends `request` to the leader, in its wrapped form `sent`. Logs one warning when requests become slow,
    /// and one when replies resume.
    async fn ask_leader(
        &self,
        request: &MasterRequest,
        sent: &MasterRequest,
        wait: Wait,
        deadline: Instant,
        attempts: &Mutex<Attempts>,
    ) -> std::result::Result<MasterReply, Unanswered> {
        self.counts.add_to_master(request);
        let may_send = || {
            let mut attempts = attempts.lock().expect("never poisoned");
            let now = boot_time();
            let is_retry = attempts.have_begun();
            let may_begin = attempts.begin(now);
            if let MasterRequest::Mutate { request, .. } = request {
                if is_retry {
                    self.has_resent_change.store(true, Ordering::Release);
                }
                if may_begin {
                    stages::log_attempt(*request, is_retry);
                }
            }
            may_begin
        };
        let mut answer = std::pin::pin!(self.group.ask_while(&may_send, sent, wait, deadline));

        // The warning needs no timer: an unanswered request is polled again at each retry.
        let mut slow_at =
            matches!(wait, Wait::Short | Wait::LongPoll).then(|| Instant::now() + SLOW_REQUEST_AFTER);
        let mut is_sent = false;
        let answer = std::future::poll_fn(|cx| {
            let polled = answer.as_mut().poll(cx);
            if polled.is_pending()
                && std::mem::replace(&mut is_sent, true)
                && slow_at.take_if(|at| *at <= Instant::now()).is_some()
                && !self.is_slow.swap(true, Ordering::AcqRel)
            {
                tracing::warn!(
                    "the masters have not answered a request for {} s: programs wait",
                    SLOW_REQUEST_AFTER.as_secs()
                );
            }
            polled
        });
        let answer = answer.await;

        if answer.is_ok()
            && self.is_slow.load(Ordering::Acquire)
            && self.is_slow.swap(false, Ordering::AcqRel)
        {
            tracing::warn!("the masters answer again");
        }
        answer
    }

    /// Repeats a request until a leader answers or the deadline passes.
    pub async fn ask_until(&self, request: &MasterRequest, deadline: Instant) -> Result<MasterReply> {
        let attempts = if is_change(request) { Attempts::of_change() } else { Attempts::of_query() };
        self.ask_with_retries(request, None, deadline, &Mutex::new(attempts)).await.map(|(reply, _)| reply)
    }

    /// Like `ask`, under a mount's cache lease. Also returns which parts of the reply may be cached.
    pub async fn ask_under_lease(
        self: &Arc<Self>,
        request: MasterRequest,
        pending: &PendingLookup,
    ) -> Result<(MasterReply, Option<CacheGrant>)> {
        let lease_ref = pending.lease.map(|lease| CacheLeaseRef { lease, change_number: 0 });
        let attempts = Mutex::new(Attempts::of_query());
        self.in_foreground(self.ask_with_retries(&request, lease_ref, self.deadline(), &attempts)).await
    }

    /// Sends a request, retries it as far as `attempts` and the deadline allow, and unwraps the reply.
    fn ask_with_retries<'a>(
        &'a self,
        request: &'a MasterRequest,
        lease_ref: Option<CacheLeaseRef>,
        deadline: Instant,
        attempts: &'a Mutex<Attempts>,
    ) -> BoxFuture<'a, Result<(MasterReply, Option<CacheGrant>)>> {
        Box::pin(async move {
            let wrapped = self.wrap_request(request, lease_ref);
            let sent = wrapped.as_deref().unwrap_or(request);
            let wait = wait_kind(request);
            let had_certificate = self.certificate.exists();
            let mut answer = self.ask_leader(request, sent, wait, deadline, attempts).await;

            // The cluster may have begun to require certificates since this client started. The refused
            // request had no effect, so retry it if a certificate can be found.
            let code = match &answer {
                Ok(MasterReply::Refused { code, .. }) => Some(*code),
                Err(Unanswered::Refused(refusal)) => Some(refusal.code),
                _ => None,
            };
            if code == Some(Code::UnknownVersion)
                && !had_certificate
                && matches!(
                    timeout_at(deadline.into(), self.certificate.find_if_missing(self.cluster())).await,
                    Ok(true)
                )
            {
                answer = self.ask_leader(request, sent, wait, deadline, attempts).await;
            }

            let mut grant = None;
            if let Ok(MasterReply::Cached(CachedReply { reply, read_ns, may, seen })) = answer {
                grant = Some(CacheGrant { read_ns, may_cache: may, effects: seen });
                answer = Ok(wire::decode(&reply)?);
            }
            if let Ok(MasterReply::Limited { reply, capabilities }) = answer {
                self.capabilities.add(capabilities);
                answer = Ok(wire::decode(&reply)?);
            }
            if let Ok(MasterReply::AttrAndChunk { attr, .. }) = &mut answer {
                attr.unshift();
            }

            match answer {
                // An absent name can be cached, too.
                Ok(MasterReply::Refused { code, about, .. })
                    if grant.is_none()
                        || !matches!(request, MasterRequest::Lookup { .. })
                        || code != Code::NotFound =>
                {
                    Err(common::Refusal { code, about }.into())
                }
                Ok(reply) => Ok((reply, grant)),
                Err(Unanswered::Refused(refusal)) => Err(refusal.into()),
                Err(Unanswered::Late { ms, last }) => {
                    let is_old = attempts.lock().expect("never poisoned").have_expired(boot_time());
                    let last = if is_old { TOO_OLD_TO_RETRY.into() } else { last };
                    let action = match request {
                        MasterRequest::Mutate { .. } | MasterRequest::Condemn { .. } => {
                            "have the masters change metadata"
                        }
                        _ if matches!(wait, Wait::Change) => "change the group of masters",
                        _ => return Err(Error::unanswered_query("the masters", ms, last)),
                    };
                    Err(Error::Unknown { action: action.into(), ms, last })
                }
            }
        })
    }

    /// The id under which this client currently changes metadata.
    pub fn client_id(&self) -> ClientId {
        self.requests.client()
    }

    /// Chooses the id of a client that has changed nothing yet.
    pub fn set_client_id(&self, id: ClientId) {
        self.requests.replace_client(self.client_id(), id);
    }

    /// See `Succession::watch_id`.
    pub fn watch_client_id(&self, watcher: Box<dyn Fn(ClientId) + Send + Sync>) {
        self.requests.watch_id(watcher);
    }

    /// Carries out a change exactly once, however often the request has to be repeated.
    pub fn mutate_until(&self, mutation: Mutation, deadline: Instant) -> BoxFuture<'_, Result<MasterReply>> {
        self.mutate_unless(None, mutation, deadline)
    }

    /// Like `mutate_until`. After a kill, this only learns whether the change has arrived.
    fn mutate_unless(
        &self,
        kill: Option<Arc<KillNotice>>,
        mutation: Mutation,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<MasterReply>> {
        Box::pin(async move {
            let own = self.names.get().map(|names| names.begin_change(&mutation));
            let lease_ref = own.as_ref().and_then(|own| own.lease_ref());
            let done = self
                .mutate_with_retries(mutation, lease_ref, deadline, Attempts::of_change(), kill.as_deref())
                .await;
            // The kernel does not learn the outcome of a killed call, so its entries are invalidated as after
            // an unknown one.
            if let Some(own) = own.filter(|_| !kill.is_some_and(|kill| kill.is_given())) {
                own.end(&done).await;
            }
            done.map(|(reply, _)| reply)
        })
    }

    async fn mutate_with_retries(
        &self,
        mutation: Mutation,
        lease_ref: Option<CacheLeaseRef>,
        deadline: Instant,
        attempts: Attempts,
        kill: Option<&KillNotice>,
    ) -> Result<(MasterReply, Option<CacheGrant>)> {
        let attempts = Mutex::new(attempts);
        let window = match mutation {
            Mutation::Delegation(_) => CLIENT_RETURN_WINDOW,
            _ => CLIENT_WINDOW,
        };
        loop {
            let open = self.requests.begin(window).await;
            let RequestTicket { request, lowest_unanswered: lowest } = open.ticket();
            let change = MasterRequest::Mutate { request, lowest, mutation: mutation.clone() };
            let answered = tokio::select! {
                biased;
                Some(()) = OptionFuture::from(kill.map(KillNotice::given)) => None,
                done = self.ask_with_retries(&change, lease_ref, deadline, &attempts) => Some(done),
            };
            let done = match answered {
                Some(done) => done,
                None if !attempts.lock().expect("never poisoned").have_begun() => return Err(killed()),
                None => {
                    // A change without an outcome makes the kernel drop its entries, so later calls come here.
                    drop(self.names.get().map(|names| names.begin_change(&mutation)));
                    let withdrawal =
                        MasterRequest::Mutate { request, lowest, mutation: withdrawal_of(&mutation) };
                    self.ask_with_retries(&withdrawal, lease_ref, deadline, &attempts).await
                }
            };
            stages::log_outcome(request, done.as_ref().map(|(reply, _)| reply));

            match done {
                // The masters have expired this client, for example a mount that was idle overnight. A retry
                // under a new id is safe: had they applied an earlier attempt, they would remember the client
                // for as long as `attempts` allows retries.
                Err(Error::Refused(r)) if r.code == Code::Forgotten => {
                    self.requests.on_client_forgotten(request)
                }
                done => return done,
            }
        }
    }

    /// Whether a delayed duplicate of a mutation can still reach the masters.
    pub fn may_have_duplicates(&self) -> bool {
        self.has_resent_change.load(Ordering::Acquire)
    }

    /// Ends this client's session. If any mutation was retried, the session is left to expire after an hour
    /// instead: without it, the masters would apply a delayed duplicate of one of the client's first
    /// requests.
    pub async fn end_session(self: &Arc<Self>) {
        self.report_final_activity().await;
        if !self.may_have_duplicates() {
            // Errors do not matter, since the masters forget idle clients by themselves.
            let _ = self.mutate(Mutation::EndClient).await;
        }
        self.certificate.wait_for_first_check().await;
    }

    /// The identity of the master at an address, and what it knows of its group.
    pub async fn identity_of(&self, addr: &str) -> Option<MasterIdentity> {
        self.group.dial(addr).await.ok()?.identify(STATUS_TIMEOUT).await.ok()
    }
}

#[cfg(test)]
mod tests;
