//! Numbers for requests to the masters, by which a store recognises responses that are too old.

use std::num::NonZeroU32;

#[derive(Clone, Debug, Default)]
pub(crate) struct QueryNumbers {
    /// The highest number that new requests no longer use. A number is retired with each new lease, and when
    /// a chunk with an unanswered request is removed.
    last_retired: u32,
    /// Requests with numbers up to this one were made before the present lease.
    last_before_lease: u32,
}

impl QueryNumbers {
    /// The number for a request about a chunk. If the chunk was removed and created again, it differs from
    /// that of any earlier request that is still unanswered.
    pub fn current(&self) -> NonZeroU32 {
        NonZeroU32::MIN.saturating_add(self.last_retired)
    }

    /// A chunk is removed while a request about it is in progress.
    pub fn on_query_abandoned(&mut self) {
        self.last_retired = self.last_retired.wrapping_add(1);
    }

    /// The store has a new lease. Further requests get other numbers than those in progress.
    pub fn on_new_lease(&mut self) {
        self.last_before_lease = self.current().get();
        self.last_retired = self.last_before_lease;
    }

    /// Whether the request with this number was made before the present lease.
    pub fn is_of_earlier_lease(&self, number: NonZeroU32) -> bool {
        number.get() <= self.last_before_lease
    }
}
