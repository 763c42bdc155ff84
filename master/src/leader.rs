//! The leader's side of a master: writes commands to the log with a time and a random number, and decides
//! when reads may be answered. `master_core::leader` decides about leases of stores, suspicions, repairs and
//! locks; this passes it the time and the state. This folder owns `Leader` and its wait queues, and uses no
//! connections or files.

pub(crate) mod batcher;
pub(crate) mod cache_waits;
pub(crate) mod delegation_waits;
pub(crate) mod group_watch;
mod installation;
pub(crate) mod lock_waits;
pub(crate) mod observations;
pub(crate) mod wall_clock;

use crate::raft::deferred_followers::Followers;
use crate::raft::network::{FollowerAcks, SinceBoot};
use crate::raft::state_machine::SharedState;
use crate::raft::{Applied, Logged, Raft, RaftNode, TypeConfig};
use batcher::Batcher;
use cache_waits::{CacheMark, CacheWakers};
use common::limits::ELECTION_MS_MAX;
use common::metrics::SharedHistogram;
use common::wire::chunk_master::StoreReply;
use common::{ClientId, Code, Secret, SessionId, StoreId, Time};
use futures::{FutureExt, StreamExt};
use group_watch::GroupWatch;
use lock_waits::LockQueues;
use master_core::leader::{EvictionStep, Heartbeat, Leadership, PROPOSAL_TIMEOUT, RenewedLease};
use master_core::members::{Member, Members};
use master_core::planner::PendingRepair;
use master_core::{AccessCommand, Command, LogCommand, Metadata, Reply};
use observations::Observations;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, ForwardToLeader, LinearizableReadError, RaftError};
use openraft::raft::WriteOption;
use openraft::{ReadPolicy, ServerState};
use parking_lot::{Mutex, RwLockReadGuard};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use wall_clock::WallClock;

#[derive(Clone, Debug)]
pub struct NotServing {
    /// `NotLeader` or `Unavailable`.
    pub code: Code,
    /// The leader's address, if known.
    pub leader: Option<String>,
}

#[derive(Debug)]
pub enum HandoverError {
    /// The other master cannot take over, for this reason.
    Refused(String),
    /// Raft has stopped.
    Stopped(Fatal<TypeConfig>),
}

const UNAVAILABLE: NotServing = NotServing { code: Code::Unavailable, leader: None };
const NOT_LEADER: NotServing = NotServing { code: Code::NotLeader, leader: None };

/// If a majority has acknowledged a message sent within this time, a read needs no ReadIndex round. Followers
/// refuse votes for twice as long, which allows for clock drift.
const READ_LEASE_MS: u64 = ELECTION_MS_MAX / 2;
/// A master that has acknowledged no heartbeat for this long counts as down when the group of masters is to
/// change. In milliseconds.
const MASTER_LIVE_MS: u64 = 2 * ELECTION_MS_MAX;
/// Maximum number of commands that wait for a batch. With more, `propose` waits for a place in the queue.
const PROPOSALS_MAX: usize = 4096;
/// If a proposal or a ReadIndex round takes longer, there is no majority.
const QUORUM_TIMEOUT: Duration = Duration::from_nanos(PROPOSAL_TIMEOUT.0);

pub struct Leader {
    pub raft: Raft,
    pub state: SharedState,
    /// The chunks in need of repair, and their number, as of the last round of repair.
    pub repairs: Mutex<(Vec<PendingRepair>, u64)>,
    /// The chunks that are not stored as their erasure policy says, once this leader has examined all.
    pub awaiting_conversion: Mutex<Option<Vec<common::wire::erasure::WaitingChunks>>>,
    pub observations: Observations,
    /// The time of day on which the masters agree.
    pub clock: WallClock,
    /// The progress of the masters, and this master's contact with a majority.
    pub group: GroupWatch,
    /// When deleted files last occupied space that can become free.
    pub reclaimable_space_seen: Mutex<Option<Instant>>,
    /// The log time up to which the trash has nothing that could free space on the crowded stores, or 0.
    pub trash_searched_ns: AtomicU64,
    /// When a client last asked whether full disks will soon have space.
    pub space_requested_at: Mutex<Option<Instant>>,
    /// The clients that wait for locks, and those that have to return lock delegations.
    pub locks: Arc<LockQueues>,
    /// Wakes tasks that wait on the invalidation of mounts' caches.
    pub cache_wakers: CacheWakers,
    /// The leader's volatile state. Lock `state` first if both are needed.
    leadership: Mutex<Leadership>,
    clock_origin: Instant,
    waiting_reads: Mutex<Vec<oneshot::Sender<Result<(), NotServing>>>>,
    read_requested: Notify,
    /// The commands that wait for a batch, each with its size in bytes.
    proposals: mpsc::Sender<(Proposal, usize)>,
    /// The waiting commands that pass all others.
    urgent_proposals: mpsc::Sender<(Proposal, usize)>,
    acknowledged: Arc<FollowerAcks>,
    /// How fast the followers answer.
    pub followers: Arc<Followers>,
    /// The time from the proposal of a command to its answer.
    pub commit_times: SharedHistogram,
    /// How long an acknowledgement by a majority replaces a ReadIndex round.
    read_lease: Duration,
    /// A master that has acknowledged nothing for longer than this counts as down.
    liveness_timeout: Duration,
    /// The term in which leadership was last offered, and the master it was offered to. For the rest of that
    /// term this master does not act as the leader.
    handover_offer: watch::Sender<(u64, u64)>,
}

/// A command that waits to be written to the log.
struct Proposal {
    command: Command,
    /// If set, the command is valid only in this term.
    term: Option<u64>,
    /// Keeps mounts from caching the affected entries until the command is applied.
    cache_mark: Option<CacheMark>,
    /// Gets the reply, and the time that it took to apply the command.
    answer: oneshot::Sender<Result<(Reply, Duration), NotServing>>,
}

impl Leader {
    /// Starts the tasks that run ReadIndex rounds and write commands to the log.
    pub fn start(
        raft: Raft,
        state: SharedState,
        acknowledged: Arc<FollowerAcks>,
        followers: Arc<Followers>,
        group: GroupWatch,
        time_scale: u64,
    ) -> io::Result<Arc<Leader>> {
        let (proposals, queue) = mpsc::channel(PROPOSALS_MAX);
        let (urgent_proposals, urgent) = mpsc::channel(PROPOSALS_MAX);
        let leader = Arc::new(Leader {
            raft,
            state,
            repairs: Mutex::default(),
            awaiting_conversion: Mutex::default(),
            observations: Observations::default(),
            clock: WallClock::default(),
            group,
            reclaimable_space_seen: Mutex::default(),
            trash_searched_ns: AtomicU64::default(),
            space_requested_at: Mutex::default(),
            locks: Arc::default(),
            cache_wakers: CacheWakers::default(),
            leadership: Mutex::default(),
            clock_origin: Instant::now(),
            waiting_reads: Mutex::default(),
            read_requested: Notify::new(),
            proposals,
            urgent_proposals,
            acknowledged,
            followers,
            commit_times: SharedHistogram::default(),
            read_lease: Duration::from_millis(READ_LEASE_MS * time_scale),
            liveness_timeout: Duration::from_millis(MASTER_LIVE_MS * time_scale),
            handover_offer: watch::Sender::default(),
        });

        common_net::task::spawn(leader.clone().run_read_index_rounds());
        common_net::task::spawn(leader.clone().run_batches(Batcher::new(urgent, queue)?));
        Ok(leader)
    }

    /// Locks the replicated state for reading. A query needs a successful `ensure_linearizable` first.
    pub fn state(&self) -> RwLockReadGuard<'_, Metadata> {
        self.state.read()
    }

    /// Whether the read lease is valid: no other master can lead, and the state has every acknowledged
    /// change. A follower grants no vote for `ELECTION_MS_MAX` after acknowledging a message. Votes for a
    /// handover skip that wait, so offering leadership ends the lease. One gap remains: an offer from an
    /// earlier term, delayed for longer than an election, can make two masters answer reads for up to
    /// `READ_LEASE_MS`.
    ///
    /// openraft's `ReadPolicy::LeaseRead` is not used: it counts a reply as acknowledging everything sent
    /// before the reply arrived, so it can consider an expired lease valid.
    fn holds_lease(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let term = metrics.current_term;
        let groups = metrics.membership_config.membership().get_joint_config();
        let age = || self.acknowledged.quorum_age(metrics.id, term, SinceBoot::now(), groups);
        metrics.state == ServerState::Leader
            && metrics.last_applied.is_some_and(|id| id.leader_id.term == term)
            && self.handover_offer.borrow().0 != term
            && age().is_some_and(|age| age < self.read_lease)
    }

    /// When this master sent the last message that a majority has acknowledged: nobody else can lead before
    /// `ELECTION_MS_MAX` have passed since then. `None` if it does not lead.
    pub fn acknowledged(&self) -> Option<Time> {
        let term = self.leading_term()?;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let groups = metrics.membership_config.membership().get_joint_config();
        let now = self.now();
        let age = self.acknowledged.quorum_age(metrics.id, term, SinceBoot::now(), groups)?;
        Some(Time(now.0.saturating_sub(age.as_nanos() as u64)))
    }

    /// Whether this master leads, and a majority has followed it lately. Raft keeps a leader in its role when
    /// the others are gone.
    pub fn leads_majority(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let groups = metrics.membership_config.membership().get_joint_config();
        let id = metrics.id;
        let term = metrics.current_term;
        let age = || self.acknowledged.quorum_age(id, term, SinceBoot::now(), groups);
        self.leading_term() == Some(term) && age().is_some_and(|age| age < self.liveness_timeout)
    }

    /// The group of masters, if this one is the leader.
    pub fn members(&self) -> Option<Members> {
        self.members_within(self.liveness_timeout)
    }

    /// Whether the stop of a master has been promised.
    pub fn is_in_maintenance(&self, master: u64) -> bool {
        let now_ns = self.log_time_ns();
        self.state().storage().stores().maintained_masters(now_ns).any(|(id, _)| id == master)
    }

    /// Like `members`, but a master counts as live only if it has acknowledged something within this time.
    pub fn members_within(&self, within: Duration) -> Option<Members> {
        self.leading_term()?;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let term = metrics.current_term;
        let leader = metrics.id;
        let last = metrics.last_log_index.unwrap_or(0);
        let now = SinceBoot::now();

        let matched = |id: &u64| metrics.replication.as_ref()?.get(id)?.map(|log_id| log_id.index);
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let progress = self.group.progress.lock();

        let member = |(id, node): (&u64, &RaftNode)| {
            let is_leader = *id == leader;
            let member = Member {
                addr: node.addr.clone(),
                votes: voters.contains(id),
                live: is_leader || self.acknowledged.is_recent(*id, term, now, within),
                lag_entries: if is_leader { 0 } else { last.saturating_sub(matched(id).unwrap_or(0)) },
                is_running: is_leader || progress.is_running(now.time(), *id),
                behind_ms: progress.behind_ms(now.time(), term, *id),
            };
            (*id, member)
        };
        Some(Members { leader, all: membership.nodes().map(member).collect() })
    }

    /// Offers leadership to master `to`, once all cache leases have ended: the successor does not know them.
    /// The successor does not wait for the read lease to expire, so this master answers nothing more in this
    /// term, not even requests in progress.
    ///
    /// # Errors
    /// `to` cannot take over, so this master remains the leader; or Raft has stopped.
    pub async fn offer_leadership(&self, to: u64) -> Result<(), HandoverError> {
        let term = loop {
            let (Some(term), Some(members)) = (self.leading_term(), self.members()) else {
                return Err(HandoverError::Refused("this master is not the leader".into()));
            };
            if let Err(why) = members.can_take_over(to) {
                self.decide(|leadership, _, _| leadership.caches.cancel_hand_over());
                return Err(HandoverError::Refused(why));
            }
            match self.decide(|leadership, _, now| leadership.caches.hand_over(now)) {
                None => break term,
                Some(until) => tokio::time::sleep(Duration::from_nanos(until.since(self.now()).0)).await,
            }
        };
        self.handover_offer.send_replace((term, to));
        self.raft.trigger().transfer_leader(to).await.map_err(HandoverError::Stopped)
    }

    /// The current leader, as far as this master knows, or the master to which this one has offered
    /// leadership. This does not ask Raft, which may itself wait for a disk.
    pub fn current_leader(&self) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        match (metrics.state, *self.handover_offer.borrow()) {
            (ServerState::Leader, (term, to)) if term == metrics.current_term => Some(to),
            (ServerState::Leader, _) => Some(metrics.id),
            _ => metrics.current_leader.filter(|leader| *leader != metrics.id),
        }
    }

    /// Whether this master leads, or follows another one.
    pub fn knows_leader(&self) -> bool {
        self.raft.server_metrics().borrow_watched().current_leader.is_some()
    }

    /// Waits until `knows_leader` holds, at most until `until`.
    pub async fn wait_for_leader(self: Arc<Self>, until: Instant) {
        let mut metrics = self.raft.server_metrics();
        let known = async { while !self.knows_leader() && metrics.changed().await.is_ok() {} };
        let _ = tokio::time::timeout_at(until.into(), known).await;
    }

    /// If this master is not the leader, or has offered leadership: the refusal, which names the leader if it
    /// is known.
    fn redirect(&self) -> Option<NotServing> {
        let leads = self.current_leader();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if leads == Some(metrics.id) {
            return None;
        }
        let node = leads.and_then(|id| metrics.membership_config.membership().get_node(&id));
        Some(NotServing { code: Code::NotLeader, leader: node.map(|node| node.addr.clone()) })
    }

    /// Why this master does not answer as the leader.
    pub fn not_serving(&self) -> NotServing {
        self.redirect().unwrap_or(NOT_LEADER)
    }

    /// Runs `work` as the leader. If this master offers leadership meanwhile, cancels the work and refuses.
    async fn while_leading<T>(
        &self,
        work: impl Future<Output = Result<T, NotServing>>,
    ) -> Result<T, NotServing> {
        let mut offered = self.handover_offer.subscribe();
        if let Some(elsewhere) = self.redirect() {
            return Err(elsewhere);
        }
        tokio::select! {
            done = work => done,
            _ = offered.changed() => Err(self.not_serving()),
        }
    }

    /// Runs one ReadIndex round after another. Each serves all requests that arrived before it began.
    async fn run_read_index_rounds(self: Arc<Self>) {
        loop {
            let waiting_reads = std::mem::take(&mut *self.waiting_reads.lock());
            if waiting_reads.is_empty() {
                self.read_requested.notified().await;
                continue;
            }

            let round = async {
                let round = self.raft.ensure_linearizable(ReadPolicy::ReadIndex);
                match tokio::time::timeout(QUORUM_TIMEOUT, round).await {
                    Ok(Ok(_)) => Ok(()),
                    Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(f)))) => {
                        Err(not_leader(f))
                    }
                    Ok(Err(_)) | Err(_) => Err(UNAVAILABLE),
                }
            };

            let outcome = self.while_leading(round).await;
            for waiter in waiting_reads {
                // The request may have been abandoned.
                let _ = waiter.send(outcome.clone());
            }
        }
    }

    /// Waits until the state contains every change that was acknowledged before this call. Under a lease that
    /// is so at once; otherwise it takes a ReadIndex round that begins after this call.
    pub async fn ensure_linearizable(&self) -> Result<(), NotServing> {
        if self.holds_lease() {
            return Ok(());
        }
        let (sender, receiver) = oneshot::channel();
        self.waiting_reads.lock().push(sender);
        self.read_requested.notify_one();
        receiver.await.unwrap_or(Err(UNAVAILABLE))
    }

    /// Writes a command to the log, and returns the answer when it is applied. If `term` is given, the
    /// command is refused in any other term, where the leader's reasons for it, such as a store's silence,
    /// may no longer hold. After an error the command may still be applied.
    pub async fn propose(&self, command: Command, term: Option<u64>) -> Result<Reply, NotServing> {
        self.propose_marked(command, term, None).await
    }

    /// Like `propose`, for a command that invalidates mounts' caches. `mark` is held until the command is
    /// applied.
    pub async fn propose_marked(
        &self,
        command: Command,
        term: Option<u64>,
        mark: Option<CacheMark>,
    ) -> Result<Reply, NotServing> {
        let (answer, answered) = oneshot::channel();
        let proposed = async {
            let bytes = common::wire::encoded_len(&command);
            let queue = if is_urgent(&command) { &self.urgent_proposals } else { &self.proposals };
            queue.send((Proposal { command, term, cache_mark: mark, answer }, bytes)).await.ok()?;
            answered.await.ok()
        };
        let began = Instant::now();
        let _queued = common_net::queued();
        let done = tokio::time::timeout(QUORUM_TIMEOUT, proposed).await;
        let done = done.ok().flatten().unwrap_or_else(|| Err(self.redirect().unwrap_or(UNAVAILABLE)));
        let (reply, cost) = done?;
        self.commit_times.add_time(began.elapsed().as_micros() as u64);
        common_net::charge(cost);
        Ok(reply)
    }

    /// Writes the proposed commands to the log, in batches.
    async fn run_batches(self: Arc<Self>, mut batcher: Batcher<Proposal>) {
        loop {
            let batch = batcher.next().await;
            let len = batch.len();
            if len == 0 {
                break;
            }
            self.commit(batch).await;
            batcher.on_written(len);
        }
    }

    async fn commit(&self, batch: Vec<Proposal>) {
        // A master that leads right after its start does not know yet whether its clock is right.
        if !self.clock.is_set() && self.while_leading(self.clock.wait_for_comparison().map(Ok)).await.is_err()
        {
            // The answers are dropped, and `propose` reports the failure.
            return;
        }

        let term = self.leading_term();
        let mut entries = vec![];
        let mut answers = vec![];
        for proposal in batch {
            if proposal.term.is_some() && proposal.term != term {
                // The request may have been abandoned.
                let _ = proposal.answer.send(Err(NOT_LEADER));
                continue;
            }

            let stamp_ns = self.log_time_ns();
            let wall_ns = self.wall_ns();
            let salt = rand::random();
            entries.push(Logged(Arc::new(LogCommand {
                log_time_ns: stamp_ns,
                wall_ns,
                salt,
                command: proposal.command,
            })));
            answers.push((proposal.answer, proposal.cache_mark));
        }
        if entries.is_empty() {
            return;
        }

        {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            self.followers.set_voters(metrics.id, metrics.membership_config.membership().get_joint_config());
        }

        let written = async {
            let written = self.raft.client_write_many(entries, WriteOption::default()).await;
            let mut written = written.map_err(|_| UNAVAILABLE)?.fuse();
            for (answer, mark) in answers {
                let done = match written.next().await {
                    Some(Ok(Ok(done))) => {
                        let Applied { reply, cost } = done.response;
                        Ok((reply.expect("a command has an answer"), cost))
                    }
                    Some(Ok(Err(ClientWriteError::ForwardToLeader(forward)))) => Err(not_leader(forward)),
                    _ => Err(UNAVAILABLE),
                };
                drop(mark);
                let _ = answer.send(done);
            }
            Ok(())
        };
        // If this fails, the answers are dropped, and `propose` reports the failure.
        let _ = self.while_leading(written).await;
    }

    /// The term in which this master is the leader. `None` if it is not, or has offered leadership in that
    /// term.
    pub fn leading_term(&self) -> Option<u64> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let term = metrics.vote.leader_id.term;
        (metrics.state == ServerState::Leader && self.handover_offer.borrow().0 != term).then_some(term)
    }

    /// The log's time. It continues from the last entry by the monotonic clock of this machine.
    pub fn log_time_ns(&self) -> u64 {
        let state_ns = self.state().clock_ns();
        self.leadership.lock().log_time_ns(self.now(), state_ns)
    }

    /// The time of day on which the masters agree, in nanoseconds since 1970.
    pub fn wall_ns(&self) -> i64 {
        self.clock.wall_ns()
    }

    // --- decisions by this master's clock ---------------------------------------------------

    /// The monotonic time on which the leader's decisions are based.
    pub fn now(&self) -> Time {
        self.time_of(Instant::now())
    }

    fn time_of(&self, at: Instant) -> Time {
        Time(at.saturating_duration_since(self.clock_origin).as_nanos() as u64)
    }

    /// Resets the leader's volatile state if a new term has begun. Returns the term, if this master leads.
    pub fn begin_term_if_new(&self) -> Option<u64> {
        let term = self.leading_term()?;
        if self.leadership.lock().term() < term {
            let state = self.state();
            let mut leadership = self.leadership.lock();
            leadership.enter_term(term, self.now(), state.clock_ns());
        }
        Some(term)
    }

    /// Calls `decide` with both the replicated and the leader's volatile state locked. The caller must not
    /// hold the state's lock: a second read lock could deadlock behind a waiting writer.
    pub fn decide<T>(&self, decide: impl FnOnce(&mut Leadership, &Metadata, Time) -> T) -> T {
        self.begin_term_if_new();
        let state = self.state();
        let mut leadership = self.leadership.lock();
        decide(&mut leadership, &state, self.now())
    }

    /// Lets mounts cache again the entries that a finished change affected.
    pub fn end_cache_mark(&self, term: u64, number: u64) {
        self.leadership.lock().caches.end_change(term, number);
    }

    /// How long this process has been the leader in its current term.
    pub fn led_for(&self) -> Duration {
        self.begin_term_if_new();
        let leadership = self.leadership.lock();
        Duration::from_nanos(leadership.leases.term_age(self.now()).0)
    }

    /// Computes an answer for which a store holds back its next heartbeat. The store is not silent meanwhile.
    pub async fn while_store_waits(
        &self,
        store: StoreId,
        session: SessionId,
        received: Instant,
        answer: impl Future<Output = StoreReply>,
    ) -> StoreReply {
        let asked = self.time_of(received);
        self.decide(|leadership, state, _| leadership.leases.on_store_waiting(state, store, session, asked));
        let answer = answer.await;
        self.decide(|leadership, _, now| leadership.leases.on_store_answered(now, store, asked, &answer));
        answer
    }

    /// Renews a store's lease, if it still has it. A majority must have confirmed this master after the
    /// heartbeat was received.
    pub fn renew_lease(&self, heartbeat: &Heartbeat, received: Instant) -> Option<RenewedLease> {
        let received = self.time_of(received);
        self.decide(|leadership, state, _| leadership.renew_lease(state, received, heartbeat))
    }

    /// Starts the lease of a store that has registered.
    pub async fn on_registered(&self, store: StoreId, session: SessionId, received: Instant) {
        let received = self.time_of(received);
        let is_suspected = self.decide(|leadership, state, now| {
            leadership.leases.on_store_contact(state, store, session, received);
            leadership.suspicions.on_registered(now, state, store)
        });
        if is_suspected {
            self.propose_suspected(store, true).await;
        }
    }

    /// Removes the mark from stores that have been suspected for long enough.
    pub async fn end_suspicions(&self) {
        for store in self.decide(|leadership, state, now| leadership.suspicions.stores_to_clear(now, state)) {
            self.propose_suspected(store, false).await;
            tracing::info!(%store, "a store is no longer suspected");
        }
    }

    /// Marks a store as suspected in the log, or removes the mark.
    pub async fn propose_suspected(&self, store: StoreId, suspected: bool) {
        // Without a majority nothing is decided, and it is proposed again later.
        let _ = self.propose(Command::Suspect { store, suspected }, None).await;
    }

    /// Records the time of the last contact with a client that holds lock delegations. Returns whether that has
    /// renewed its lease.
    pub fn on_holder_contact(&self, holder: ClientId, at: Instant) -> bool {
        self.begin_term_if_new();
        let at = self.time_of(at);
        let is_in_time = self.leadership.lock().on_holder_contact(holder, at);
        // The leader forgets that it has given a client up as soon as the state has.
        is_in_time && self.state().sharing().locks().require_holder(holder).is_ok()
    }

    /// The clients with lock delegations that lose them, and the next step for each. `own_delay` is the time for
    /// which renewals may have waited here.
    pub fn holders_to_end(&self, own_delay: Duration) -> Vec<(ClientId, EvictionStep)> {
        if !self.leads_majority() {
            return vec![];
        }
        self.decide(|leadership, state, now| {
            leadership.excuse_own_absence(now, state);
            self.locks.retain_recalls(|holder| state.sharing().locks().is_holder(holder));
            leadership.holders_to_evict(Time(now.0.saturating_sub(own_delay.as_nanos() as u64)), state)
        })
    }

    /// Ends all lock delegations of a client. See `propose` for `term`.
    pub async fn end_locks(&self, holder: ClientId, term: Option<u64>) -> Result<(), NotServing> {
        let claimed = self.state().sharing().locks().claimed_by(holder);
        self.propose(Command::EndLocks { holder }, term).await?;
        self.locks.on_holder_ended(holder, &claimed);
        Ok(())
    }

    /// Adds a secret for capabilities. See `propose` for `term`.
    pub async fn add_secret(&self, term: Option<u64>) -> Result<(), NotServing> {
        let secret = Secret(rand::random::<[u8; 32]>().to_vec());
        let command = AccessCommand::AddSecret { secret };
        self.propose(Command::Access(command), term).await.map(drop)
    }
}

/// Whether a store waits for this command to get a lease, or to go on without a failed one.
fn is_urgent(command: &Command) -> bool {
    use Command::{Confirmed, Reconfigure, Register, RegisterBy, StoreDown, StorePosition};
    matches!(
        command,
        Register(_)
            | RegisterBy { .. }
            | StorePosition { .. }
            | StoreDown { .. }
            | Reconfigure { .. }
            | Confirmed { .. }
    )
}

fn not_leader(forward: ForwardToLeader<TypeConfig>) -> NotServing {
    NotServing { code: Code::NotLeader, leader: forward.leader_node.map(|n: RaftNode| n.addr) }
}
