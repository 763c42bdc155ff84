//! Raft between masters, over framed connections. Calls are pipelined, and each has a deadline.

use super::append_reply::AppendReply;
use super::candidacy::Candidacy;
use super::deferred_followers::{DEFERRED_ENTRIES_MAX, DEFERRED_FOR, Followers};
use super::image::{Image, Images, IncomingImage};
use super::peers::{ANSWER_TIMEOUT, Peers};
use super::{Raft, RaftNode, Snapshot, SnapshotMeta, TypeConfig, Vote, from_bytes, to_bytes};
use bincode::{Decode, Encode};
use common::Code;
use common::wire::Message;
use common::wire::frame::Kind;
use common_net::{Conn, Frame, NetError, Reply, ReplyFuture, accept_failures};
use futures::stream::{BoxStream, StreamExt};
use futures::{FutureExt, Stream};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::raft::{TransferLeaderRequest, TransferLeaderResponse};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::iter::Peekable;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A call of Raft. Its arguments are the payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum RaftCall {
    /// AppendEntries.
    Append,
    /// RequestVote.
    Vote,
    /// PreVote: whether a RequestVote would succeed.
    PreVote,
    /// Offers leadership.
    Transfer,
    /// Begins to send a Raft snapshot, with its description.
    SnapshotBegin,
    /// A part of the snapshot.
    SnapshotPart,
    /// The snapshot is complete, and can be installed.
    SnapshotEnd,
}

impl Message for RaftCall {
    const KIND: Kind = Kind::Raft;
}

/// The reply. Its result is the payload, which may be empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RaftReply;

impl Message for RaftReply {
    const KIND: Kind = Kind::RaftReply;
}

const APPENDS_IN_FLIGHT_MAX: usize = 64;
/// How long a new commit position waits to piggyback on entries. Sent alone, it costs as much as an entry.
const COMMIT_NOTICE_DELAY: Duration = Duration::from_millis(5);
/// How long a follower has to accept a part of a snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a follower to install a snapshot, which may contain a hundred million files.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// The send time of the last message that each follower has acknowledged. This is the basis of the leader's
/// lease: a follower grants no vote for a while after that. openraft's own count takes an answer for an
/// acknowledgement of everything that was sent before the answer arrived, which is too late by up to one
/// round trip.
#[derive(Default)]
pub struct FollowerAcks {
    /// For each master: the term, and the time.
    send_times: Mutex<BTreeMap<u64, (u64, SinceBoot)>>,
}

/// Time since this machine was booted, including time in which it was suspended, because other masters do not
/// wait meanwhile.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SinceBoot(Duration);

impl SinceBoot {
    pub fn now() -> SinceBoot {
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        SinceBoot(Duration::new(now.tv_sec as u64, now.tv_nsec as u32))
    }

    pub fn time(&self) -> common::Time {
        common::Time(self.0.as_nanos() as u64)
    }
}

impl FollowerAcks {
    fn record(&self, by: u64, term: u64, sent: SinceBoot) {
        let mut all = self.send_times.lock();
        let last = all.entry(by).or_insert((term, sent));
        *last = (*last).max((term, sent));
    }

    /// Whether master `id` has acknowledged a message of this term that was sent less than `age` ago.
    pub fn is_recent(&self, id: u64, term: u64, now: SinceBoot, age: Duration) -> bool {
        let all = self.send_times.lock();
        all.get(&id).is_some_and(|(of, sent)| *of == term && now.0.saturating_sub(sent.0) < age)
    }

    /// How long ago this master sent the last message of this term that a majority of each of these groups
    /// has acknowledged. `own` counts as one that acknowledges at once.
    pub fn quorum_age(
        &self,
        own: u64,
        term: u64,
        now: SinceBoot,
        groups: &[BTreeSet<u64>],
    ) -> Option<Duration> {
        let all = self.send_times.lock();
        let age = |id: &u64| match all.get(id) {
            _ if *id == own => Some(Duration::ZERO),
            Some((of, sent)) if *of == term => Some(now.0.saturating_sub(sent.0)),
            _ => None,
        };
        let of_group = |group: &BTreeSet<u64>| {
            let mut ages: Vec<Duration> = group.iter().filter_map(age).collect();
            ages.sort();
            ages.get(group.len() / 2).copied()
        };
        groups.iter().map(of_group).try_fold(Duration::ZERO, |oldest, age| Some(oldest.max(age?)))
    }
}

/// Pause after a failed attempt to connect.
const REDIAL_DELAY: Duration = Duration::from_millis(50);

pub struct Network {
    /// Dials the other masters.
    pub peers: Arc<Peers>,
    /// The followers' latest acknowledgements, for the leader's lease.
    pub acknowledged: Arc<FollowerAcks>,
    /// Which followers get entries a little later.
    pub followers: Arc<Followers>,
}

/// A connection to another master, which is made when it is needed.
pub struct RaftClient {
    target: u64,
    peers: Arc<Peers>,
    /// Whether all calls are short, and take the lasting connection.
    is_for_heartbeats: bool,
    conn: Option<Conn>,
    dial_failed_at: Option<tokio::time::Instant>,
    acknowledged: Arc<FollowerAcks>,
    followers: Arc<Followers>,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = RaftClient;

    async fn new_client(&mut self, target: u64, node: &RaftNode) -> RaftClient {
        self.peers.record(target, node);
        RaftClient {
            target,
            peers: self.peers.clone(),
            is_for_heartbeats: false,
            conn: None,
            dial_failed_at: None,
            acknowledged: self.acknowledged.clone(),
            followers: self.followers.clone(),
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &RaftNode) -> RaftClient {
        RaftClient { is_for_heartbeats: true, ..self.new_client(target, node).await }
    }
}

type Rpc<T> = Result<T, RPCError<TypeConfig>>;

fn unreachable(error: &NetError) -> RPCError<TypeConfig> {
    // Never `NetworkError`: openraft retries that without a pause.
    RPCError::Unreachable(Unreachable::new(error))
}

fn undecodable() -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string("the answer cannot be decoded"))
}

impl RaftClient {
    /// Entries and snapshots have a connection of their own, so that no vote or heartbeat waits behind them.
    async fn conn(&mut self, is_short: bool) -> Result<Conn, Arc<NetError>> {
        if let Some(conn) = &self.conn
            && !conn.is_closed()
            && self.peers.may_use(self.target, conn)
        {
            return Ok(conn.clone());
        }
        // Avoid a busy loop: a dead master's host refuses connections at once, and openraft backs off only in the
        // stream of entries, which needs a connection.
        if let Some(failed) = self.dial_failed_at {
            tokio::time::sleep_until(failed + REDIAL_DELAY).await;
        }
        let conn = if is_short {
            self.peers.link(self.target).await
        } else {
            let dialled = self.peers.dial_for_raft(self.target).await;
            dialled.map(|conn| self.conn.insert(conn).clone()).map_err(Arc::new)
        };
        self.dial_failed_at = conn.is_err().then(tokio::time::Instant::now);
        conn
    }

    async fn call<Q: Serialize, R: DeserializeOwned>(
        &mut self,
        call: RaftCall,
        request: &Q,
        limit: Duration,
    ) -> Rpc<R> {
        let conn = match call {
            // An offer of leadership must not be delivered late, so its connection ends with the call.
            RaftCall::Transfer => {
                self.peers.dial(self.target, limit).await.map(|(conn, _)| conn).map_err(Arc::new)
            }
            // A master without descriptors would lead for nobody new. It cannot make a connection either.
            RaftCall::Vote | RaftCall::PreVote => self.conn(accept_failures::short_for().is_none()).await,
            _ => self.conn(self.is_for_heartbeats).await,
        };
        let conn = conn.map_err(|e| unreachable(&e))?;
        let payload = vec![to_bytes(request).into()];
        let answer = conn.call::<_, RaftReply>(&call, 0, payload, limit).await;
        let (_, frame) = answer.map_err(|e| {
            self.conn = None;
            unreachable(&e)
        })?;
        from_bytes(&frame.payload).ok_or_else(undecodable)
    }

    async fn send_snapshot(&mut self, vote: Vote, snapshot: Snapshot) -> Rpc<SnapshotResponse<TypeConfig>> {
        let to = self.target;
        let unreadable = move |error| {
            tracing::warn!(%error, to, "cannot read the Raft snapshot that another master needs");
            RPCError::Unreachable(Unreachable::new(&error))
        };
        let mut parts = split_long_parts(snapshot.snapshot.parts().map_err(unreadable)?.skip(1));
        let _: () = self.call(RaftCall::SnapshotBegin, &(vote, snapshot.meta), SNAPSHOT_TIMEOUT).await?;
        loop {
            let read = common_net::task::spawn_blocking(move || {
                let batch = next_batch(&mut parts);
                batch.map(|batch| (batch, parts))
            });
            let (batch, rest) = read.await.map_err(io::Error::other).flatten().map_err(unreadable)?;
            if batch.is_empty() {
                break;
            }
            parts = rest;
            let _: () = self.call(RaftCall::SnapshotPart, &batch, SNAPSHOT_TIMEOUT).await?;
        }
        self.call(RaftCall::SnapshotEnd, &(), INSTALL_TIMEOUT).await
    }
}

/// The parts of a Raft snapshot, each short enough for one call.
fn split_long_parts(
    parts: impl Iterator<Item = io::Result<Vec<u8>>>,
) -> Peekable<impl Iterator<Item = io::Result<Vec<u8>>>> {
    let split = |part: io::Result<Vec<u8>>| match part {
        Ok(part) => master_core::bounded_parts(part).map(Ok).collect(),
        Err(error) => vec![Err(error)],
    };
    parts.flat_map(split).peekable()
}

/// The parts that are sent together; none at the end. A long one is sent alone.
fn next_batch(
    parts: &mut Peekable<impl Iterator<Item = io::Result<Vec<u8>>>>,
) -> io::Result<Vec<serde_bytes::ByteBuf>> {
    const BYTES: usize = 4 * 1024 * 1024;
    let mut batch = vec![];
    let mut bytes = 0;
    while let Some(part) =
        parts.next_if(|part| bytes == 0 || part.as_ref().map_or(0, Vec::len) + bytes <= BYTES).transpose()?
    {
        bytes += part.len();
        batch.push(part.into());
    }
    Ok(batch)
}

impl RaftNetworkV2<TypeConfig> for RaftClient {
    type SnapshotData = Arc<Image>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<AppendResult<TypeConfig>> {
        let sent = SinceBoot::now();
        let reply: AppendReply =
            self.call(RaftCall::Append, &rpc, option.soft_ttl().max(ANSWER_TIMEOUT)).await?;
        let response = reply.into_result(rpc.prev_log_id, rpc.last_log_id()).ok_or_else(undecodable)?;
        if accepts_leader(&response) {
            self.acknowledged.record(self.target, rpc.vote.leader_id.term, sent);
        }
        Ok(response)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> futures::future::BoxFuture<'s, Rpc<BoxStream<'s, Rpc<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        async move {
            let target = self.target;
            let followers = self.followers.clone();
            followers.on_disconnected(target);
            let conn = self.conn(self.is_for_heartbeats).await.map_err(|e| unreachable(&e))?;
            let peers = self.peers.clone();
            followers.on_connected(target);

            let sent = coalesce_appends(input, target, followers.clone()).then(move |request| {
                // Appends are sent here, one after another, so that they are in the order of the log.
                let conn = conn.clone();
                let peers = peers.clone();
                let followers = followers.clone();
                async move {
                    let term = request.vote.leader_id.term;
                    let since_boot = SinceBoot::now();
                    let now = Instant::now();
                    let first = request.prev_log_id;
                    let last = request.last_log_id();
                    let payload = vec![to_bytes(&request).into()];
                    followers.on_sent(target, now);
                    if let Some(entry) = request.entries.last() {
                        followers.on_entries_sent(target, entry.log_id, now);
                    }
                    // Check the connection only after the entries were chosen. On an error, openraft
                    // reconnects.
                    let answer = if peers.may_use(target, &conn) {
                        conn.send(&RaftCall::Append, 0, payload).await
                    } else {
                        Err(NetError::Closed { addr: conn.addr().into() })
                    };
                    (conn, (first, last), (term, since_boot, now), answer)
                }
            });

            let acknowledged = self.acknowledged.clone();
            let followers = self.followers.clone();
            let answers = sent.map(move |(conn, (first, last), (term, since_boot, sent), answer)| {
                let acknowledged = acknowledged.clone();
                let followers = followers.clone();
                async move {
                    let frame = match answer {
                        Ok(answer) => conn.answer::<RaftReply>(answer, ANSWER_TIMEOUT).await,
                        Err(e) => Err(e),
                    };
                    let after = if frame.is_ok() { sent.elapsed() } else { ANSWER_TIMEOUT };
                    followers.on_answered(target, after, Instant::now());
                    let (_, frame) = frame.map_err(|e| {
                        followers.on_disconnected(target);
                        unreachable(&e)
                    })?;
                    let reply: AppendReply = from_bytes(&frame.payload).ok_or_else(undecodable)?;
                    let response = reply.into_result(first, last).ok_or_else(undecodable)?;
                    if accepts_leader(&response) {
                        acknowledged.record(target, term, since_boot);
                    }
                    if let Ok(Some(flushed)) = response {
                        followers.on_flushed(target, flushed, Instant::now());
                    }
                    Ok(response)
                }
            });
            Ok(answers.buffered(APPENDS_IN_FLIGHT_MAX).boxed())
        }
        .boxed()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        self.call(RaftCall::Vote, &Candidacy::from(rpc), option.soft_ttl().max(ANSWER_TIMEOUT)).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        self.call(RaftCall::PreVote, &Candidacy::from(rpc), option.soft_ttl().max(ANSWER_TIMEOUT)).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(vote, snapshot) => sent.map_err(|e| match e {
                RPCError::Unreachable(u) => StreamingError::Unreachable(u),
                other => StreamingError::Unreachable(Unreachable::from_string(other)),
            }),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<TransferLeaderResponse<TypeConfig>> {
        self.call(RaftCall::Transfer, &req, option.soft_ttl()).await
    }
}

/// Whether the follower that sent this answer accepts this master as leader.
fn accepts_leader(response: &AppendResult<TypeConfig>) -> bool {
    !matches!(response, Err(AppendError::HigherVote(_)))
}

/// Drops an append that carries only a commit position if another append follows soon, since the later append
/// carries the position too. Also delays appends to a deferred follower, so that entries accumulate.
fn coalesce_appends<S>(
    input: S,
    target: u64,
    followers: Arc<Followers>,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    futures::stream::unfold((input.peekable(), followers), move |(mut input, followers)| async move {
        loop {
            let request = input.next().await?;
            let next = Pin::new(&mut input).peek();
            if request.entries.is_empty()
                && matches!(tokio::time::timeout(COMMIT_NOTICE_DELAY, next).await, Ok(Some(_)))
            {
                continue;
            }
            let held = 1..DEFERRED_ENTRIES_MAX;
            if held.contains(&request.entries.len()) && followers.is_deferred(target, Instant::now()) {
                tokio::time::sleep(DEFERRED_FOR).await;
            }
            return Some((request, (input, followers)));
        }
    })
}

/// A Raft snapshot of which some parts have arrived.
struct PartialSnapshot {
    vote: Vote,
    meta: SnapshotMeta,
    image: IncomingImage,
}

/// State of an incoming connection: the leader that sends entries on it, and an incomplete snapshot.
pub struct InboundState {
    leader: Option<(Raft, Vote)>,
    snapshot: Arc<tokio::sync::Mutex<Option<PartialSnapshot>>>,
    images: Arc<Images>,
}

impl InboundState {
    /// For a new connection. Received snapshots are stored in `images`.
    pub fn new(images: Arc<Images>) -> InboundState {
        InboundState { leader: None, snapshot: Arc::default(), images }
    }
}

impl Drop for InboundState {
    fn drop(&mut self) {
        // Without a runtime, this master is ending as well.
        if let (Some((raft, vote)), Ok(runtime)) = (self.leader.take(), tokio::runtime::Handle::try_current())
        {
            runtime.spawn(async move { super::early_election::connection_ended(&raft, vote).await });
        }
    }
}

/// Whether a leader sends this call: entries, or a heartbeat without any.
pub fn is_append(frame: &Frame) -> bool {
    matches!(common::wire::decode(&frame.body), Ok(RaftCall::Append))
}

/// Answers a call. Raft gets appends in the order of their frames, because they are started in that order.
pub fn handle(raft: &Raft, votes: bool, state: &mut InboundState, frame: Frame) -> Result<ReplyFuture, Code> {
    let call = common::wire::decode::<RaftCall>(&frame.body).map_err(|_| Code::BadBody)?;
    let raft = raft.clone();
    Ok(match call {
        RaftCall::Append => {
            let request: AppendEntriesRequest<TypeConfig> = arguments(&frame)?;
            state.leader.get_or_insert_with(|| (raft.clone(), request.vote)).1 = request.vote;
            answer(async move {
                raft.append_entries(request).await.map(AppendReply::from).or(Err(Code::Unavailable))
            })
        }
        // A master that has just started does not vote yet, because it may have granted a lease before.
        RaftCall::Vote | RaftCall::PreVote if !votes => return Err(Code::Unavailable),
        RaftCall::Vote => {
            let request = vote_request(&raft, &frame)?;
            answer(async move { raft.vote(request).await.or(Err(Code::Unavailable)) })
        }
        RaftCall::PreVote => {
            let request = vote_request(&raft, &frame)?;
            answer(async move { raft.pre_vote(request).await.or(Err(Code::Unavailable)) })
        }
        RaftCall::Transfer => {
            let request = arguments(&frame)?;
            answer(async move { raft.handle_transfer_leader(request).await.or(Err(Code::Unavailable)) })
        }
        RaftCall::SnapshotBegin => {
            let (vote, meta): (Vote, SnapshotMeta) = arguments(&frame)?;
            let slot = state.snapshot.clone();
            let images = state.images.clone();
            answer(async move {
                let mut slot = slot.lock().await;
                // An unfinished image would keep the reserve.
                *slot = None;
                let header = meta.clone();
                let image = run_blocking(move || images.receive(&header)).await?;
                *slot = Some(PartialSnapshot { vote, meta, image });
                Ok(())
            })
        }
        RaftCall::SnapshotPart => {
            let parts: Vec<serde_bytes::ByteBuf> = arguments(&frame)?;
            let slot = state.snapshot.clone();
            answer(async move {
                let mut slot = slot.lock().await;
                let mut partial = slot.take().ok_or(Code::Unexpected)?;
                let push =
                    move || parts.iter().try_for_each(|part| partial.image.push(part)).map(|()| partial);
                *slot = Some(run_blocking(push).await?);
                Ok(())
            })
        }
        RaftCall::SnapshotEnd => {
            let slot = state.snapshot.clone();
            answer(async move {
                let PartialSnapshot { vote, meta, image } =
                    slot.lock().await.take().ok_or(Code::Unexpected)?;
                let snapshot = Arc::new(run_blocking(move || image.end()).await?);
                raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await.or(Err(Code::Unavailable))
            })
        }
    })
}

fn vote_request(raft: &Raft, frame: &Frame) -> Result<VoteRequest<TypeConfig>, Code> {
    let own = raft.server_metrics().borrow_watched().vote;
    Ok(arguments::<Candidacy>(frame)?.into_request(own))
}

fn arguments<T: DeserializeOwned>(frame: &Frame) -> Result<T, Code> {
    from_bytes(&frame.payload).ok_or(Code::BadBody)
}

/// Runs work that waits for the disk. If it fails, the received parts are dropped, and the sender starts
/// over.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Code> {
    let done = common_net::task::spawn_blocking(work).await.map_err(io::Error::other).flatten();
    done.map_err(|error| {
        tracing::warn!(%error, "cannot write the Raft snapshot that another master sends");
        Code::Unavailable
    })
}

fn answer<T: Serialize>(work: impl Future<Output = Result<T, Code>> + Send + 'static) -> ReplyFuture {
    let encode = |value: T| Reply::new(RaftReply, vec![to_bytes(&value).into()]);
    work.map(move |done| done.map_or_else(Reply::from, encode)).boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_any_length_are_sent_in_calls_that_fit_a_frame() {
        let lengths = [10, 3 << 20, master_core::PART_BYTES_MAX, 10, 17 << 20, 10];
        let mut parts = split_long_parts(lengths.into_iter().map(|len| Ok(vec![7; len])));
        let mut sent = 0;
        for batch in
            std::iter::repeat_with(|| next_batch(&mut parts).unwrap()).take_while(|batch| !batch.is_empty())
        {
            assert!(to_bytes(&batch).len() <= Kind::Raft.payload_bytes_max());
            sent += batch.iter().map(|part| part.len()).sum::<usize>();
        }
        assert!(sent >= lengths.iter().sum());
    }

    #[test]
    fn a_quorum_is_a_recent_majority_of_every_group_in_this_term() {
        let group = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
        let age = Duration::from_secs(60);
        let acknowledged = FollowerAcks::default();
        let now = SinceBoot(10 * age);
        let ago = |age| SinceBoot(now.0 - age);
        let holds = |groups: &[BTreeSet<u64>]| {
            acknowledged.quorum_age(1, 7, now, groups).is_some_and(|oldest| oldest < age)
        };

        assert!(holds(&[group(&[1])]), "it is the only master");
        assert!(!holds(&[group(&[1, 2, 3])]));
        acknowledged.record(2, 6, now);
        assert!(!holds(&[group(&[1, 2, 3])]), "an acknowledgement of another term");
        acknowledged.record(2, 7, ago(2 * age));
        assert!(!holds(&[group(&[1, 2, 3])]), "long ago");

        acknowledged.record(2, 7, now);
        acknowledged.record(2, 7, ago(2 * age));
        assert!(holds(&[group(&[1, 2, 3])]), "an older acknowledgement arrives later");
        assert!(!holds(&[group(&[1, 2, 3, 4])]), "two of four");
        assert!(!holds(&[group(&[1, 2, 3]), group(&[3, 4, 5])]), "nobody of the new group");

        acknowledged.record(4, 7, now);
        acknowledged.record(5, 7, now);
        assert!(holds(&[group(&[1, 2, 3]), group(&[3, 4, 5])]), "the leader may leave the group");
    }

    #[tokio::test]
    async fn a_dead_master_is_not_called_without_a_pause() {
        let gone = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let node = RaftNode::new(gone.local_addr().expect("an address"));
        drop(gone);
        let acknowledged = Arc::new(FollowerAcks::default());
        let peers = Arc::new(Peers::new(1, common::ClusterId(7), Default::default(), BTreeMap::new()));
        let mut network = Network { peers, acknowledged, followers: Arc::default() };
        let mut client = network.new_client(2, &node).await;
        let began = Instant::now();
        for _ in 0..4 {
            assert!(client.conn(true).await.is_err(), "nobody listens");
        }
        assert!(began.elapsed() >= 3 * REDIAL_DELAY, "4 calls in {:?}", began.elapsed());
    }
}
