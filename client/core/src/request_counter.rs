//! Numbers the requests of a client, and tracks the lowest unanswered number.

use common::{ClientId, RequestId};
use std::collections::BTreeSet;

#[derive(Clone, Debug)]
pub struct RequestCounter {
    client: ClientId,
    next_seq: u64,
    unanswered: BTreeSet<u64>,
}

/// The ids that are sent with each attempt of a request, so that the server can detect duplicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestTicket {
    /// Number of the request, the same in all attempts.
    pub request: RequestId,
    /// The server may forget its answers to all requests with lower numbers.
    pub lowest_unanswered: u64,
}

impl RequestCounter {
    pub fn new(client: ClientId) -> RequestCounter {
        RequestCounter { client, next_seq: 1, unanswered: BTreeSet::new() }
    }

    pub fn client(&self) -> ClientId {
        self.client
    }

    pub fn begin(&mut self) -> RequestId {
        let seq = self.next_seq;
        self.next_seq += 1;
        self.unanswered.insert(seq);
        RequestId { client: self.client, seq }
    }

    pub fn ticket(&self, request: RequestId) -> RequestTicket {
        let lowest = self.unanswered.first().copied().unwrap_or(request.seq);
        RequestTicket { request, lowest_unanswered: lowest.min(request.seq) }
    }

    /// Ends a request that was answered or given up.
    pub fn end(&mut self, request: RequestId) {
        if request.client == self.client {
            self.unanswered.remove(&request.seq);
        }
    }

    /// Replaces a client id that the server has forgotten, unless it was replaced already. Resending the
    /// refused request under the new id is safe while `Attempts::begin` allows it: had the server applied the
    /// request, it would still remember the client.
    pub fn change_client_id(&mut self, forgotten: ClientId, new: ClientId) {
        if self.client == forgotten {
            *self = RequestCounter::new(new);
        }
    }

    /// Whether the next request would lie outside a `window` that starts at the lowest unanswered request.
    pub fn is_full(&self, window: u64) -> bool {
        self.unanswered.first().is_some_and(|lowest| self.next_seq - lowest >= window)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_is_counted_from_the_lowest_unanswered() {
        let mut session = RequestCounter::new(ClientId(7));
        let first = session.begin();
        let second = session.begin();
        session.end(second);
        assert_eq!(session.ticket(first).lowest_unanswered, 1);
        assert!(!session.is_full(3));
        assert!(session.is_full(2));

        session.end(first);
        assert!(!session.is_full(1));
        let third = session.begin();
        assert_eq!(session.ticket(third), RequestTicket { request: third, lowest_unanswered: 3 });

        // A request of the old client id does not affect the new one.
        session.change_client_id(ClientId(7), ClientId(8));
        let new = session.begin();
        session.change_client_id(ClientId(7), ClientId(9));
        session.end(first);
        assert_eq!(
            (new.client, session.ticket(new).lowest_unanswered, session.is_full(1)),
            (ClientId(8), 1, true)
        );
    }
}
