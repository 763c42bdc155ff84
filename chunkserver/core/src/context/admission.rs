//! Decides when the data of a client's write may enter the cluster. The store takes as much as its chains and
//! replicas confirm in a short time, whether a link or a disk is their limit. Other writes are held, and their
//! connections take turns.
//!
//! Only clients are held. What another store sends is always taken, since chains form cycles.

mod held;

use crate::context::{ClientRequest, ReplyTo, piece_len};
use crate::io::ConnId;
use common::flow::window::Window;
use common::limits::{
    CHUNK_CLIENT_WINDOW, INLINE_BYTES_MAX, PIECE_BYTES_MAX, STAGED_BYTES_MAX, WRITE_BYTES_MAX,
};
use common::wire::client_chunk::ClientChunk;
use common::{Mutant, Span, Time};
use held::{Held, weight};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// Hard disks need a queue of this length to write whole runs.
const PUSH_HORIZON: Span = Span::from_ms(200);
/// Small writes share their connections with the acknowledgements of all chunks.
const INLINE_HORIZON: Span = Span::from_ms(100);
/// A connection is not read while this much of its pushes is held.
const HELD_PUSH_BYTES_MAX: u64 = PIECE_BYTES_MAX as u64;
/// A connection with this much of small writes held has sent twice a client's window. They are refused, since
/// `take_answered` would not see those that wait in the socket.
const HELD_INLINE_BYTES_MAX: u64 = 2 * CHUNK_CLIENT_WINDOW * INLINE_BYTES_MAX as u64;
/// With this many staged writes, at most `UNFINISHED_MAX` connections may be in the middle of one. Otherwise a
/// crowd could fill the space for staged data with beginnings.
const CROWDED_WRITES: usize = STAGED_BYTES_MAX / WRITE_BYTES_MAX / 2;
const UNFINISHED_MAX: usize = CROWDED_WRITES / 2;
/// A connection that has sent no fragment for this time does not count.
const UNFINISHED_FOR: Span = Span::from_ms(10_000);

/// The writes of one size: small ones never wait behind streams.
#[derive(Clone, Debug)]
struct Gate {
    window: Window,
    /// The requests in the window, with their weights.
    admitted: BTreeMap<ReplyTo, u64>,
    held: Held,
}

impl Gate {
    fn new(floor_bytes: usize, horizon: Span) -> Gate {
        let window = Window::new(floor_bytes as u64, horizon);
        Gate { window, admitted: BTreeMap::new(), held: Held::default() }
    }

    fn admit(&mut self, now: Time, request: &ClientRequest) {
        self.window.on_sent(now, weight(request));
        if let Some(same_number) = self.admitted.insert(request.reply_to, weight(request)) {
            self.window.on_dropped(now, same_number);
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Admission {
    pushes: Gate,
    inline: Gate,
    /// The connections from which the rest of a write is due, with the time of their last fragment.
    unfinished: BTreeMap<ConnId, Time>,
    is_crowded: bool,
}

impl Default for Admission {
    fn default() -> Admission {
        Admission {
            pushes: Gate::new(2 * WRITE_BYTES_MAX, PUSH_HORIZON),
            inline: Gate::new(2 * INLINE_BYTES_MAX, INLINE_HORIZON),
            unfinished: BTreeMap::new(),
            is_crowded: false,
        }
    }
}

impl Admission {
    pub fn set_staged_writes(&mut self, count: usize) {
        self.is_crowded = count >= CROWDED_WRITES;
    }

    /// Takes a request that has arrived, and returns it unless it is held. `is_begun` says that it is a further
    /// fragment of a staged write.
    pub fn offer(&mut self, now: Time, request: ClientRequest, is_begun: bool) -> Option<ClientRequest> {
        let conn = request.reply_to.0;
        let (may_pass, gate) = match request.msg {
            _ if Mutant::AdmitsAllWrites.on() => return Some(request),
            ClientChunk::Push { .. } => {
                // The rest of a write cannot come while its connection is held, so nothing may wait for it.
                self.unfinished.remove(&conn);
                (is_begun || self.pushes.held.is_empty() && self.has_room_for_push(), &mut self.pushes)
            }
            ClientChunk::Write { inline: Some(_), .. } => {
                (self.inline.held.is_empty() && self.inline.window.has_room(), &mut self.inline)
            }
            _ => return Some(request),
        };
        if !may_pass {
            gate.held.push(request);
            return None;
        }
        self.admit(now, &request);
        Some(request)
    }

    fn has_room_for_push(&self) -> bool {
        self.pushes.window.has_room() && (!self.is_crowded || self.unfinished.len() < UNFINISHED_MAX)
    }

    fn admit(&mut self, now: Time, request: &ClientRequest) {
        let ClientChunk::Push { index, total, .. } = request.msg else {
            return self.inline.admit(now, request);
        };
        self.pushes.admit(now, request);
        let conn = request.reply_to.0;
        if piece_len(total, index.saturating_add(1)).is_some() && self.pushes.held.cost_of(conn) == 0 {
            self.unfinished.insert(conn, now);
        }
    }

    /// The held request whose turn it is, if there is room for it. Those that it must not pass come first.
    pub fn next_turn(&mut self, now: Time) -> Vec<ClientRequest> {
        let mut requests = if self.inline.window.has_room() { self.inline.held.pop() } else { vec![] };
        if requests.is_empty() && self.has_room_for_push() {
            requests = self.pushes.held.pop();
        }
        requests.iter().for_each(|request| self.admit(now, request));
        requests
    }

    /// Admits the held writes that a request must not pass, although `offer` has returned it.
    pub fn admit_before(&mut self, now: Time, request: &ClientRequest) -> Vec<ClientRequest> {
        let earlier = self.inline.held.take_before(request);
        earlier.iter().for_each(|request| self.admit(now, request));
        earlier
    }

    /// A replica fetches the data of this commit, since its push has reached only a part of the chain. So the
    /// data is on its way again, and takes room in the window until the commit is answered.
    pub fn on_fetched_write(&mut self, now: Time, commit: ReplyTo, bytes: u64) {
        if let Entry::Vacant(place) = self.pushes.admitted.entry(commit) {
            self.pushes.window.on_sent(now, *place.insert(bytes));
        }
    }

    pub fn on_answered(&mut self, now: Time, to: ReplyTo, is_refused: bool) {
        for gate in [&mut self.pushes, &mut self.inline] {
            match gate.admitted.remove(&to) {
                Some(bytes) if is_refused => gate.window.on_dropped(now, bytes),
                Some(bytes) => gate.window.on_delivered(now, bytes),
                None => {}
            }
        }
    }

    /// Takes all but the `moving` requests out of the windows. The others wait for a failed store or for the
    /// masters, and must not keep the writes to other chunks out.
    pub fn keep_moving(&mut self, now: Time, moving: &BTreeSet<ReplyTo>) {
        for gate in [&mut self.pushes, &mut self.inline] {
            for (_, bytes) in gate.admitted.extract_if(.., |to, _| !moving.contains(to)) {
                gate.window.on_dropped(now, bytes);
            }
        }
        self.unfinished.retain(|_, at| now.since(*at) < UNFINISHED_FOR);
    }

    /// Removes the small writes whose chunk has an answer already. If such a repetition waited until the chunk
    /// has forgotten that, it would take effect twice.
    pub fn take_answered(&mut self, has_answer: impl Fn(&ClientRequest) -> bool) -> Vec<ClientRequest> {
        self.inline.held.take_if(has_answer)
    }

    /// Removes the small writes of each connection that holds too many. If the store has no memory for all,
    /// that is more than an equal share.
    pub fn take_excess(&mut self) -> Vec<ClientRequest> {
        let held = &mut self.inline.held;
        let mut conns: BTreeSet<ConnId> = held.iter().map(|request| request.reply_to.0).collect();
        let mut limit = HELD_INLINE_BYTES_MAX;
        if held.iter().map(weight).sum::<u64>() > STAGED_BYTES_MAX as u64 {
            limit = limit.min((STAGED_BYTES_MAX / conns.len()) as u64);
        }
        conns.retain(|conn| held.cost_of(*conn) >= limit);
        conns.into_iter().flat_map(|conn| held.take(conn)).collect()
    }

    /// Removes the next held requests, whether or not there is room for them.
    pub fn take_any(&mut self) -> Vec<ClientRequest> {
        if self.inline.held.is_empty() { self.pushes.held.pop() } else { self.inline.held.pop() }
    }

    pub fn on_conn_closed(&mut self, conn: ConnId) {
        self.pushes.held.take(conn);
        self.inline.held.take(conn);
        self.unfinished.remove(&conn);
    }

    pub fn holds_writes(&self) -> bool {
        !(self.pushes.held.is_empty() && self.inline.held.is_empty())
    }

    pub fn held(&self) -> impl Iterator<Item = ReplyTo> {
        self.pushes.held.iter().chain(self.inline.held.iter()).map(|request| request.reply_to)
    }

    pub fn is_backed_up(&self, conn: ConnId) -> bool {
        self.pushes.held.cost_of(conn) >= HELD_PUSH_BYTES_MAX
            || self.inline.held.cost_of(conn) >= HELD_INLINE_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use common::wire::Piece;
    use common::{ChunkHandle, ClientId, Epoch, RequestId};

    const NOW: Time = Time(0);
    const ID: RequestId = RequestId { client: ClientId(1), seq: 1 };

    fn request(reply_to: ReplyTo, len: usize, msg: impl FnOnce(Piece) -> ClientChunk) -> ClientRequest {
        let data = Bytes::from(vec![0; len]);
        ClientRequest { reply_to, epoch: Epoch(1), snapshot: 0, msg: msg(Piece::of(&data)), data }
    }

    /// The first fragment of a write.
    fn push(conn: ConnId, number: u64) -> ClientRequest {
        request(ReplyTo(conn, number), PIECE_BYTES_MAX, |piece| ClientChunk::Push {
            request: ID,
            handle: ChunkHandle(1),
            index: 0,
            total: WRITE_BYTES_MAX as u32,
            chain: vec![],
            piece,
        })
    }

    fn small(number: u64) -> ClientRequest {
        request(ReplyTo(9, number), INLINE_BYTES_MAX, |piece| ClientChunk::Write {
            request: ID,
            lowest: 1,
            handle: ChunkHandle(2),
            offset: None,
            len: piece.len,
            inline: Some(piece),
            create: None,
        })
    }

    fn full() -> Admission {
        let mut admission = Admission::default();
        assert_eq!((0..20).filter_map(|n| admission.offer(NOW, push(1, n), false)).count(), 8);
        admission
    }

    #[test]
    fn held_connections_take_turns_and_small_writes_pass_them() {
        let mut admission = full();
        assert!(admission.offer(NOW, push(2, 0), false).is_none() && admission.is_backed_up(2));
        assert!(admission.offer(NOW, small(0), false).is_some() && admission.next_turn(NOW).is_empty());

        admission.on_answered(NOW, ReplyTo(1, 0), false);
        let turns: Vec<_> =
            std::iter::from_fn(|| admission.next_turn(NOW).pop()).map(|r| r.reply_to).collect();
        assert_eq!(turns, [ReplyTo(1, 8), ReplyTo(2, 0)]);
        assert!(!admission.is_backed_up(2));
    }

    #[test]
    fn writes_that_are_stuck_leave_the_window() {
        let mut admission = full();
        admission.keep_moving(NOW, &(0..5).map(|n| ReplyTo(1, n)).collect());
        assert_eq!(std::iter::from_fn(|| admission.next_turn(NOW).pop()).count(), 3);
    }

    #[test]
    fn a_crowd_cannot_begin_more_writes_than_can_be_finished() {
        let mut admission = Admission::default();
        admission.set_staged_writes(CROWDED_WRITES);
        for conn in 0..100 {
            admission.offer(NOW, push(conn, 0), false);
            admission.on_answered(NOW, ReplyTo(conn, 0), false);
        }
        assert_eq!(admission.held().count(), 100 - UNFINISHED_MAX);
        admission.on_conn_closed(0);
        assert!(!admission.next_turn(NOW).is_empty() && admission.next_turn(NOW).is_empty());
        admission.set_staged_writes(UNFINISHED_MAX);
        assert!(!admission.next_turn(NOW).is_empty(), "silent connections alone hold nobody up");
    }

    #[test]
    fn without_memory_the_connections_that_hold_most_are_refused() {
        let mut admission = Admission::default();
        let write = small(0);
        for number in 0..5000 {
            admission.offer(
                NOW,
                ClientRequest { reply_to: ReplyTo(number % 40, number), ..write.clone() },
                false,
            );
        }
        let modest = ReplyTo(99, 0);
        admission.offer(NOW, ClientRequest { reply_to: modest, ..write }, false);
        admission.take_excess();
        assert_eq!(Vec::from_iter(admission.held()), [modest]);
    }

    #[test]
    fn no_small_write_waits_unseen_in_its_socket() {
        let mut admission = Admission::default();
        assert_eq!((0..CHUNK_CLIENT_WINDOW).filter_map(|n| admission.offer(NOW, small(n), false)).count(), 2);
        assert!(!admission.is_backed_up(9) && admission.take_excess().is_empty());
        while !admission.is_backed_up(9) {
            admission.offer(NOW, small(99), false);
        }
        assert_eq!(admission.take_excess().len() as u64, 2 * CHUNK_CLIENT_WINDOW);
        assert!(!admission.is_backed_up(9));
    }

    #[test]
    fn repetitions_leave_the_queue_and_the_others_keep_their_order() {
        let mut admission = Admission::default();
        (0..6).for_each(|n| drop(admission.offer(NOW, small(n), false)));
        let answered = admission.take_answered(|request| request.reply_to.1 == 4);
        assert_eq!(Vec::from_iter(answered.iter().map(|request| request.reply_to.1)), [4]);
        assert_eq!(Vec::from_iter(admission.held().map(|to| to.1)), [2, 3, 5]);
    }

    #[test]
    fn data_that_replicas_fetch_fills_the_window_until_its_commit() {
        let mut admission = Admission::default();
        for commit in [1, 1, 2, 2] {
            admission.on_fetched_write(NOW, ReplyTo(7, commit), WRITE_BYTES_MAX as u64);
        }
        assert!(admission.offer(NOW, push(1, 0), false).is_none() && admission.next_turn(NOW).is_empty());
        admission.on_answered(NOW, ReplyTo(7, 1), true);
        assert!(!admission.next_turn(NOW).is_empty());
    }
}
