//! The requests that wait for room in a window. Their connections take turns, but no write passes an earlier
//! one to the same bytes: that one may be from a client that has given it up or crashed, and would undo it.

use crate::context::ClientRequest;
use crate::io::ConnId;
use common::ChunkHandle;
use common::flow::fair::FairQueue;
use common::limits::BLOCK_BYTES;
use common::wire::client_chunk::ClientChunk;
use std::collections::{BTreeMap, BTreeSet};

/// A request's chunk, and its number in the order of arrival.
type Place = (ChunkHandle, u64);

#[derive(Clone, Debug, Default)]
pub(super) struct Held {
    requests: BTreeMap<Place, ClientRequest>,
    turns: FairQueue<ConnId, Place>,
    arrivals: u64,
}

pub(super) fn weight(request: &ClientRequest) -> u64 {
    request.data.len().max(BLOCK_BYTES) as u64
}

/// Whether two writes to a chunk must keep their order. A late append undoes nothing. The other writes of one
/// client keep theirs, since a growing file would otherwise show zeros in the gap.
fn must_precede(earlier: &ClientRequest, later: &ClientRequest) -> bool {
    let range = |offset: u64, len: u32| offset..offset.saturating_add(len.into());
    let (
        &ClientChunk::Write { request: first, offset: Some(first_offset), len: first_len, .. },
        &ClientChunk::Write { request: second, offset, len, .. },
    ) = (&earlier.msg, &later.msg)
    else {
        return false;
    };
    let written = range(first_offset, first_len);
    let overlaps = |offset| written.start < range(offset, len).end && offset < written.end;
    first.client == second.client || offset.is_none_or(overlaps)
}

impl Held {
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub fn push(&mut self, request: ClientRequest) {
        self.arrivals += 1;
        let place = (request.handle(), self.arrivals);
        self.turns.push(request.reply_to.0, weight(&request), place);
        self.requests.insert(place, request);
    }

    /// Removes the request whose turn it is, behind those that it must not pass.
    pub fn pop(&mut self) -> Vec<ClientRequest> {
        let Some((_, place)) = self.turns.pop() else { return vec![] };
        let request = self.requests.remove(&place).expect("each turn has its request");
        let mut requests = self.take_earlier(&request, place);
        requests.push(request);
        requests
    }

    /// Removes the requests that one which has just arrived must not pass.
    pub fn take_before(&mut self, request: &ClientRequest) -> Vec<ClientRequest> {
        self.take_earlier(request, (request.handle(), u64::MAX))
    }

    fn take_earlier(&mut self, request: &ClientRequest, place: Place) -> Vec<ClientRequest> {
        if !matches!(request.msg, ClientChunk::Write { .. }) {
            return vec![];
        }
        let mut places = BTreeSet::new();
        let mut followers = vec![request];
        for (place, earlier) in self.requests.range((place.0, 0)..place).rev() {
            if followers.iter().rev().any(|later| must_precede(earlier, later)) {
                places.insert(*place);
                followers.push(earlier);
            }
        }
        self.take_places(places)
    }

    pub fn take_if(&mut self, is_wanted: impl Fn(&ClientRequest) -> bool) -> Vec<ClientRequest> {
        let wanted = self.requests.iter().filter(|(_, request)| is_wanted(request));
        self.take_places(wanted.map(|(place, _)| *place).collect())
    }

    fn take_places(&mut self, places: BTreeSet<Place>) -> Vec<ClientRequest> {
        let taken = Vec::from_iter(places.iter().filter_map(|place| self.requests.remove(place)));
        for conn in BTreeSet::from_iter(taken.iter().map(|request| request.reply_to.0)) {
            for place in self.turns.take(conn).into_iter().filter(|place| !places.contains(place)) {
                self.turns.push(conn, weight(&self.requests[&place]), place);
            }
        }
        taken
    }

    /// Removes the requests of a connection.
    pub fn take(&mut self, conn: ConnId) -> Vec<ClientRequest> {
        self.turns.take(conn).iter().filter_map(|place| self.requests.remove(place)).collect()
    }

    /// The weight of a connection's requests together.
    pub fn cost_of(&self, conn: ConnId) -> u64 {
        self.turns.cost_of(conn)
    }

    pub fn iter(&self) -> impl Iterator<Item = &ClientRequest> {
        self.requests.values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::ReplyTo;
    use bytes::Bytes;
    use common::{ClientId, Epoch, RequestId};

    /// A write of 10 bytes. Each client has one connection.
    fn write(client: u64, seq: u64, offset: Option<u64>) -> ClientRequest {
        let request = RequestId { client: ClientId(client.into()), seq };
        let handle = ChunkHandle(1);
        let msg =
            ClientChunk::Write { request, lowest: 1, handle, offset, len: 10, inline: None, create: None };
        ClientRequest {
            reply_to: ReplyTo(client, seq),
            epoch: Epoch(1),
            snapshot: 0,
            msg,
            data: Bytes::new(),
        }
    }

    fn names(requests: Vec<ClientRequest>) -> Vec<(u64, u64)> {
        requests.iter().map(|request| (request.reply_to.0, request.reply_to.1)).collect()
    }

    #[test]
    fn a_turn_passes_only_writes_to_other_bytes() {
        let mut held = Held::default();
        (1..=4).for_each(|seq| held.push(write(1, seq, Some(10 * seq))));
        held.push(write(2, 1, Some(50)));
        held.push(write(3, 1, Some(39)));
        let turns = Vec::from_iter((0..4).map(|_| names(held.pop())));
        assert_eq!(turns, [vec![(1, 1)], vec![(2, 1)], vec![(1, 2), (1, 3), (1, 4), (3, 1)], vec![]]);
        assert!(held.is_empty() && held.cost_of(1) == 0);
    }

    #[test]
    fn a_commit_follows_the_writes_of_its_client_and_those_that_an_append_may_meet() {
        let mut held = Held::default();
        for request in [write(1, 1, Some(0)), write(2, 1, Some(20)), write(2, 2, None)] {
            held.push(request);
        }
        assert_eq!(names(held.take_before(&write(3, 1, Some(10)))), []);
        assert_eq!(names(held.take_before(&write(1, 2, Some(10)))), [(1, 1)]);
        assert_eq!(names(held.take_before(&write(3, 2, None))), [(2, 1)]);
        assert_eq!(names(held.pop()), [(2, 2)]);
    }
}
