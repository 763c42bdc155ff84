//! Decides which replica is asked first for a range of a chunk.
//!
//! All clients prefer the same replica for a range, so that only one store caches the data. A lagging replica
//! is skipped, since other clients may be loading its link or disk.

use crate::recent::Recent;
use common::limits::{INLINE_BYTES_MAX, RUN_BYTES};
use common::{ChunkHandle, Span, StoreId, Time};

/// Smaller reads are mostly random, and gain more from the shortest queue than from staying with a replica.
const STREAM_READ_BYTES_MIN: u64 = INLINE_BYTES_MAX as u64;
/// The choice for a run ends when it was not used for this time.
const RUN_IDLE_MAX: Span = Span::from_ms(2000);
const RUNS_KEPT: usize = 2048;

/// The replicas in round-robin order for an offset. The order rotates every `stripe_bytes`, so that a stream
/// uses all replicas, and with each attempt.
pub fn round_robin(
    handle: ChunkHandle,
    members: &[StoreId],
    offset: u64,
    stripe_bytes: u64,
    attempt: usize,
) -> Vec<StoreId> {
    let first = (offset / stripe_bytes) as usize + handle.0 as usize + attempt;
    (0..members.len()).map(|i| members[(first + i) % members.len()]).collect()
}

/// Picks the index of the replica to read from, given this client's outstanding requests at each equally near
/// replica, in round-robin order. The first replica is skipped only if it lags by more than a quarter of all
/// these requests: smaller differences come and go during read-ahead.
pub fn preferred_index(waiting: &[usize]) -> usize {
    let Some((least, fewest)) = waiting.iter().enumerate().min_by_key(|(_, count)| **count) else { return 0 };
    if waiting[0] - fewest > waiting.iter().sum::<usize>() / 4 { least } else { 0 }
}

/// The replicas from which runs are being read. A stream's own requests make its replica look busy, so a new
/// choice for each fragment would scatter the run.
#[derive(Debug, Default)]
pub struct RunChoices(Recent<(ChunkHandle, u64), RunChoice, RUNS_KEPT>);

#[derive(Debug)]
struct RunChoice {
    store: StoreId,
    /// The choice ends after `RUN_BYTES`, so that a run which is read all the time can use all replicas.
    requested_bytes: u64,
    used_at: Time,
}

impl RunChoices {
    /// The index in `order` of the replica for a read. `preferred` is the best one by the present load.
    pub fn choose(
        &mut self,
        handle: ChunkHandle,
        offset: u64,
        len: u64,
        order: &[StoreId],
        preferred: usize,
        now: Time,
    ) -> usize {
        let key = (handle, offset / RUN_BYTES);
        if let Some(run) = self.0.get(key)
            && run.requested_bytes < RUN_BYTES
            && now.since(run.used_at) < RUN_IDLE_MAX
            && let Some(index) = order.iter().position(|store| *store == run.store)
        {
            run.requested_bytes += len;
            run.used_at = now;
            return index;
        }

        if len >= STREAM_READ_BYTES_MIN
            && let Some(&store) = order.get(preferred)
        {
            self.0.insert(key, RunChoice { store, requested_bytes: len, used_at: now });
        }
        preferred
    }

    /// Gives the rest of a run to a store that has answered in place of the first one.
    pub fn move_to(&mut self, handle: ChunkHandle, offset: u64, store: StoreId) {
        if let Some(run) = self.0.get((handle, offset / RUN_BYTES)) {
            run.store = store;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STRIPE: u64 = 256 << 10;

    /// How many of 3,000 fragments of a stream each replica is asked for, and how many of them out of turn.
    /// Replicas answer one request in this many steps.
    fn stream(in_flight: usize, steps: [usize; 3]) -> ([usize; 3], usize) {
        let members = [0, 1, 2].map(StoreId);
        let mut waiting = [0; 3];
        let mut asked = [0; 3];
        let mut out_of_turn = 0;
        let mut fragment = 0;

        for step in 1.. {
            while fragment < 3000 && waiting.iter().sum::<usize>() < in_flight {
                let order = round_robin(ChunkHandle(7), &members, fragment * STRIPE, STRIPE, 0);
                let at =
                    preferred_index(&order.iter().map(|store| waiting[store.0 as usize]).collect::<Vec<_>>());
                let store = order[at].0 as usize;
                waiting[store] += 1;
                asked[store] += 1;
                out_of_turn += usize::from(at > 0);
                fragment += 1;
            }
            if waiting == [0; 3] {
                break;
            }
            for store in (0..3).filter(|store| step % steps[*store] == 0) {
                waiting[store] = waiting[store].saturating_sub(1);
            }
        }
        (asked, out_of_turn)
    }

    #[test]
    fn equally_fast_replicas_keep_their_turns() {
        assert_eq!(stream(32, [1, 1, 1]), ([1000; 3], 0));
        assert_eq!((preferred_index(&[14, 8, 10]), preferred_index(&[]), preferred_index(&[5])), (0, 0, 0));
    }

    #[test]
    fn a_slow_replica_gets_few_requests() {
        for in_flight in [4, 8, 32] {
            let (asked, _) = stream(in_flight, [1, 10, 1]);
            assert!(asked[1] < 250, "{in_flight} in flight: {asked:?}");
        }
    }

    const CHUNK: ChunkHandle = ChunkHandle(7);
    const ORDER: [StoreId; 3] = [StoreId(0), StoreId(1), StoreId(2)];

    #[test]
    fn each_pass_over_a_run_stays_with_its_first_replica() {
        let mut runs = RunChoices::default();
        for fragment in 0..64_usize {
            let offset = fragment as u64 % 32 * STRIPE;
            assert_eq!(runs.choose(CHUNK, offset, STRIPE, &ORDER, fragment % 3, Time(0)), fragment / 16 % 3);
        }
    }

    #[test]
    fn small_reads_follow_the_load() {
        let mut runs = RunChoices::default();
        assert_eq!([2, 0, 1].map(|best| runs.choose(CHUNK, 0, 4096, &ORDER, best, Time(0))), [2, 0, 1]);
    }

    #[test]
    fn a_run_leaves_a_replica_that_was_overtaken_or_removed_and_ends_when_idle() {
        let mut runs = RunChoices::default();
        runs.choose(CHUNK, 0, STRIPE, &ORDER, 0, Time(0));
        runs.move_to(CHUNK, 0, ORDER[2]);
        assert_eq!(runs.choose(CHUNK, 0, STRIPE, &ORDER, 0, Time(0)), 2);
        assert_eq!(runs.choose(CHUNK, 0, STRIPE, &ORDER[..2], 1, Time(0)), 1);
        assert_eq!(runs.choose(CHUNK, 0, STRIPE, &ORDER, 0, Time(0) + RUN_IDLE_MAX), 0);
    }
}
