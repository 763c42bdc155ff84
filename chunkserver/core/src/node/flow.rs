//! Flow control: lets the writes of clients in by turns, and tells all who wait for this store that it still
//! makes progress for them. While anything waits, the store reviews all waits ten times a second.
//!
//! A store answers for its own disk and for its next hop. It sends no notice while its disk is late, none for
//! a write whose replica is late, and it breaks a chain whose next store is silent.

use crate::context::{ClientRequest, ReplyTo, Timer, Upstream};
use crate::io::{ConnId, Output};
use crate::node::Node;
use crate::server::backlog::{SAMPLE_INTERVAL, backlog_notice, noticed_backlog};
use common::flow::progress::notice_interval;
use common::limits::DISK_LATE_MS;
use common::wire::chunk_chunk::Peer;
use common::wire::client_chunk::{ClientChunk, NOTICE_REQUESTS_MAX};
use common::{ChunkHandle, Code, Mutant, RequestId, Serial, Span, StoreId, Time};
use std::collections::{BTreeMap, BTreeSet};

const REVIEW_INTERVAL_MS: u64 = 100;

/// A client or another store with a request that this store has not answered yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Waiter {
    Client(ReplyTo),
    /// The previous store of a write's chain.
    Chain(StoreId, RequestId),
    /// The primary of a chunk, which has the acknowledgements up to this record.
    Primary(StoreId, ChunkHandle, Serial),
}

#[derive(Clone, Copy, Debug)]
struct Schedule {
    first_seen: Time,
    due: Time,
}

/// The schedule of the progress notices that this store sends to waiting clients and stores.
#[derive(Clone, Debug, Default)]
pub(super) struct Notices {
    waiters: BTreeMap<Waiter, Schedule>,
    /// The chunks of which this store may owe its primary an acknowledgement.
    applying: BTreeSet<ChunkHandle>,
    /// When each store was last sent a `backlog_notice`.
    backlogged_at: BTreeMap<StoreId, Time>,
}

impl Notices {
    /// Replaces the waiters. A new one is due at the next review, so a quick answer needs no notice.
    fn update(&mut self, now: Time, waiters: impl Iterator<Item = Waiter>) {
        let new = Schedule { first_seen: now, due: now + notice_interval(Span(0)) };
        self.waiters = waiters.map(|who| (who, self.waiters.get(&who).copied().unwrap_or(new))).collect();
    }

    fn take_due(&mut self, now: Time) -> Vec<Waiter> {
        // The notice of a backlog stands for those of all chains, which would only make it longer.
        self.backlogged_at.retain(|_, at| now.since(*at) <= SAMPLE_INTERVAL);
        let is_covered =
            |who: &Waiter| matches!(who, Waiter::Chain(to, _) if self.backlogged_at.contains_key(to));
        let due = self.waiters.iter_mut().filter(|(who, schedule)| schedule.due <= now && !is_covered(who));
        due.map(|(who, schedule)| {
            // Only clients come in crowds. The windows of stores bound their number of waits.
            let is_client = matches!(who, Waiter::Client(_));
            let waited = if is_client { now.since(schedule.first_seen) } else { Span(0) };
            schedule.due = now + notice_interval(waited);
            *who
        })
        .collect()
    }
}

impl Node {
    /// Whether the I/O layer must stop reading a client's connection, until an `Output::ReadOn` changes that.
    pub fn is_backed_up(&self, conn: ConnId) -> bool {
        self.cx.admission.is_backed_up(conn)
    }

    pub(super) fn on_client_arrival(&mut self, request: ClientRequest) {
        if self.notices.is_none() {
            return self.on_client_request(request);
        }
        let cx = &mut self.cx;
        cx.timer_in(REVIEW_INTERVAL_MS, Timer::ReviewWaits);
        let is_begun = match request.msg {
            ClientChunk::Push { request: id, index, .. } => {
                cx.staged.total_bytes(id).is_some() && cx.staged.get_mut(id, index).is_none()
            }
            _ => false,
        };
        if let Some(request) = cx.admission.offer(cx.now, request, is_begun) {
            let earlier = cx.admission.admit_before(cx.now, &request);
            self.on_admitted(earlier);
            self.on_client_request(request);
        }
    }

    /// Notes a message after which another store waits for this one, or which explains its silence.
    pub(super) fn watch_peer_message(&mut self, from: StoreId, msg: &Peer) {
        if let Some(length) = noticed_backlog(msg) {
            return self.on_queued_answers(from, self.cx.now - length);
        }
        let Some(notices) = &mut self.notices else { return };
        match *msg {
            Peer::Apply { handle, .. } | Peer::Fetched { handle, .. } => _ = notices.applying.insert(handle),
            Peer::Forward { .. } => {}
            _ => return,
        }
        self.cx.timer_in(REVIEW_INTERVAL_MS, Timer::ReviewWaits);
    }

    /// Handles the held writes for which there is room. Without a lease, all of them get their refusal.
    pub(super) fn admit_held_writes(&mut self) {
        loop {
            let cx = &mut self.cx;
            cx.admission.set_staged_writes(cx.staged.write_count());
            if !cx.admission.holds_writes() {
                return;
            }
            let is_serving = cx.current_lease().is_some();
            let next = if is_serving { cx.admission.next_turn(cx.now) } else { cx.admission.take_any() };
            if next.is_empty() {
                return;
            }
            self.on_admitted(next);
        }
    }

    fn on_admitted(&mut self, requests: Vec<ClientRequest>) {
        for request in requests {
            self.cx.out.push(Output::ReadOn(request.reply_to.0));
            self.on_client_request(request);
            self.run_tasks();
        }
    }

    /// What was sent to a store since `oldest` is still on its way, and moves.
    pub(super) fn on_peer_backlog(&mut self, peer: StoreId, is_bulk: bool, oldest: Time) {
        if is_bulk {
            self.cx.staged.on_backlog(self.cx.now, peer, oldest);
        } else if self.may_send_notices()
            && let Some(notices) = &mut self.notices
        {
            notices.backlogged_at.insert(peer, self.cx.now);
            self.cx.send(peer, backlog_notice(self.cx.now.since(oldest)));
        }
        for handle in self.cx.lists.busy.clone() {
            self.with_primary(handle, |primary, _, cx| primary.on_backlog(peer, is_bulk, oldest, cx.now));
        }
    }

    /// What a store has answered since `oldest` is still on its way here, and moves.
    fn on_queued_answers(&mut self, peer: StoreId, oldest: Time) {
        self.cx.staged.on_backlog(self.cx.now, peer, Time(0));
        for handle in self.cx.lists.busy.clone() {
            self.with_primary(handle, |primary, _, cx| primary.on_queued_answers(peer, oldest, cx));
        }
    }

    fn may_send_notices(&self) -> bool {
        let store = &self.cx.store;
        let is_late = |since: Time| self.cx.now.since(since) >= Span::from_ms(DISK_LATE_MS);
        let is_working = store.failure().is_none() && !store.queue.stalled_since().is_some_and(is_late);
        is_working && !Mutant::NoProgressNotices.on()
    }

    pub(super) fn review_waits(&mut self) {
        let now = self.cx.now;
        let silent = self.cx.staged.abort_silent_chains(now);
        self.cx.break_chains(silent);
        self.review_held_writes();

        // Whoever fetches from this store is not silent while its data waits for the disk here.
        for (handle, member) in Vec::from_iter(self.cx.fetching_stores()) {
            self.with_primary(handle, |primary, _, _| primary.on_fetch_at_disk(member, now));
        }
        for handle in self.cx.lists.busy.clone() {
            self.with_primary(handle, |primary, chunk, _| primary.review_followers(chunk, now));
        }
        let may_send_notices = self.may_send_notices();
        let waiters = self.moving_waiters();
        let Node { cx, notices: Some(notices), .. } = self else { return };
        let clients = waiters.iter().filter_map(|who| match who {
            Waiter::Client(to) => Some(*to),
            Waiter::Chain(..) | Waiter::Primary(..) => None,
        });
        cx.admission.keep_moving(now, &clients.collect());
        if !waiters.is_empty() || !cx.lists.busy.is_empty() || !notices.applying.is_empty() {
            cx.timer_in(REVIEW_INTERVAL_MS, Timer::ReviewWaits);
        }
        notices.update(now, waiters.into_iter());

        if may_send_notices {
            let due = notices.take_due(now);
            self.send_notices(due);
        }
    }

    fn review_held_writes(&mut self) {
        let Node { chunks, cx, .. } = self;
        let has_answer = |write: &ClientRequest| match write.msg {
            ClientChunk::Write { request, handle, .. } => {
                chunks.get(handle).is_some_and(|chunk| chunk.has_answer(request))
            }
            _ => false,
        };
        for request in cx.admission.take_answered(has_answer) {
            self.cx.out.push(Output::ReadOn(request.reply_to.0));
            self.on_client_request(request);
        }
        for request in self.cx.admission.take_excess() {
            self.cx.out.push(Output::ReadOn(request.reply_to.0));
            self.cx.refuse(&request, Code::Busy);
        }
    }

    /// The requests that wait for admission, for the disk, or for another store that makes progress.
    fn moving_waiters(&mut self) -> Vec<Waiter> {
        let Node { chunks, cx, notices: Some(notices), .. } = self else { return vec![] };
        let mut waiters: Vec<_> =
            cx.admission.held().chain(cx.reading_clients()).map(Waiter::Client).collect();
        waiters.extend(cx.staged.senders().map(|(request, upstream)| match upstream {
            Upstream::Client(to) => Waiter::Client(to),
            Upstream::Store(store) => Waiter::Chain(store, request),
        }));
        for replica in cx.lists.busy.iter().filter_map(|handle| chunks.get(*handle)) {
            let writers = replica.primary().map(|primary| primary.moving_writers(replica, cx));
            waiters.extend(writers.into_iter().flatten().map(Waiter::Client));
        }
        // Beside an idle disk, a record waits for something else, such as room in the log.
        let is_disk_busy = cx.store.queue.stalled_since().is_some();
        notices.applying.retain(|&handle| {
            let Some(chunk) = chunks.get(handle) else { return false };
            let Some(durable) = chunk.awaits_disk_after() else { return false };
            let primary = chunk.config().primary;
            waiters.extend(
                (primary != cx.id && is_disk_busy).then_some(Waiter::Primary(primary, handle, durable)),
            );
            true
        });
        waiters
    }

    fn send_notices(&mut self, due: Vec<Waiter>) {
        let mut clients: BTreeMap<ConnId, Vec<u64>> = BTreeMap::new();
        for waiter in due {
            match waiter {
                Waiter::Client(ReplyTo(conn, request)) => clients.entry(conn).or_default().push(request),
                Waiter::Chain(to, request) => self.cx.send(to, Peer::still_staging(request)),
                Waiter::Primary(to, handle, _) => self.cx.send(to, Peer::still_applying(handle)),
            }
        }
        for (conn, all) in clients {
            let notice = |requests: &[u64]| Output::Working { conn, requests: requests.to_vec() };
            self.cx.out.extend(all.chunks(NOTICE_REQUESTS_MAX).map(notice));
        }
    }
}
