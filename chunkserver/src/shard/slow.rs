//! Remembers reads and writes that took long. The store's own thread writes them into an array that each
//! `ShardReport` contains, so this needs no lock and no allocation.

use common::wire::slow::SlowRequest;
use common::{ChunkHandle, RequestId, StoreId};
use std::time::Instant;

/// Number of requests in a report. The masters get them every few seconds, and keep more.
const ENTRIES_MAX: usize = 16;

/// A read or write in progress.
#[derive(Clone, Copy, Debug)]
pub struct PendingRequest {
    /// When the request was received.
    pub at: Instant,
    pub handle: ChunkHandle,
    /// The request id of a write. `None` for a read.
    pub write_id: Option<RequestId>,
}

#[derive(Clone, Copy, Debug)]
pub struct SlowEntry {
    pub request: PendingRequest,
    /// When the reply was queued.
    pub answered_at: Instant,
    /// For a write: the replica that acknowledged last, and the microseconds from the write's receipt until
    /// all other replicas had acknowledged.
    pub slowest_replica: Option<(StoreId, u64)>,
}

impl SlowEntry {
    /// Converts the entry to the form that is sent to the masters.
    fn to_wire(self, store: Option<StoreId>) -> SlowRequest {
        let PendingRequest { at, handle, write_id: request } = self.request;
        let others = self.slowest_replica.map(|(last, us)| (format!("durable on all but {last}"), us));
        let answered = self.answered_at.saturating_duration_since(at).as_micros() as u64;
        SlowRequest {
            store,
            kind: if request.is_some() { "Write" } else { "Read" }.into(),
            request,
            file: None,
            chunk: Some(handle),
            ago_ms: self.answered_at.elapsed().as_millis() as u64,
            steps: others.into_iter().chain([("answered".into(), answered)]).collect(),
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct SlowRequests {
    /// Number of slow requests since the shard was started.
    count: u64,
    recent: [Option<SlowEntry>; ENTRIES_MAX],
}

impl SlowRequests {
    pub fn add(&mut self, slow: SlowEntry) {
        self.recent[(self.count % ENTRIES_MAX as u64) as usize] = Some(slow);
        self.count += 1;
    }

    /// The requests added since the cursor `known`, which this call advances.
    pub fn added_since(&self, known: &mut u64, store: Option<StoreId>) -> Vec<SlowRequest> {
        // A cursor above the count means that the shard was restarted, and counts from 0 again.
        let before = if *known > self.count { 0 } else { *known };
        *known = self.count;
        let first = before.max(self.count.saturating_sub(ENTRIES_MAX as u64));
        let new = (first..self.count).filter_map(|n| self.recent[(n % ENTRIES_MAX as u64) as usize]);
        new.map(|slow| slow.to_wire(store)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn slow(handle: u64) -> SlowEntry {
        let at = Instant::now();
        let began = PendingRequest { at, handle: ChunkHandle(handle), write_id: None };
        SlowEntry {
            request: began,
            answered_at: at + Duration::from_millis(200),
            slowest_replica: Some((StoreId(3), 1500)),
        }
    }

    #[test]
    fn each_request_is_reported_once_and_the_oldest_are_dropped() {
        let mut slow_ones = SlowRequests::default();
        let mut known = 0;
        let mut reported = |slow_ones: &SlowRequests| -> Vec<u64> {
            let new = slow_ones.added_since(&mut known, Some(StoreId(1)));
            new.iter().map(|slow| slow.chunk.unwrap().0).collect()
        };
        assert!(reported(&slow_ones).is_empty());
        (0..3).for_each(|n| slow_ones.add(slow(n)));
        assert_eq!(reported(&slow_ones), [0, 1, 2]);
        assert!(reported(&slow_ones).is_empty());
        (3..30).for_each(|n| slow_ones.add(slow(n)));
        assert_eq!(reported(&slow_ones), (14..30).collect::<Vec<_>>());
        let mut again = SlowRequests::default();
        again.add(slow(99));
        assert_eq!(reported(&again), [99], "the shard was started again");
    }

    #[test]
    fn a_description_names_the_replica_that_was_waited_for() {
        let described = slow(7).to_wire(None);
        let steps = vec![("durable on all but s3".to_owned(), 1500), ("answered".to_owned(), 200_000)];
        assert_eq!((described.kind.as_str(), described.steps), ("Read", steps));
    }
}
