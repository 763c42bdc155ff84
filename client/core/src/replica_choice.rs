//! Decides which replica is asked first for a range of a chunk.
//!
//! All clients prefer the same replica for a range, so that only one store caches the data. A lagging replica
//! is skipped, since other clients may be loading its link or disk.

use common::{ChunkHandle, StoreId};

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

#[cfg(test)]
mod tests {
    use super::*;

    const STRIPE: u64 = 256 << 10;

    /// How many of 3,000 fragments of a stream each replica is asked for, and how many of them out of turn.
    /// Replicas answer one request in this many steps.
    fn stream(in_flight: usize, steps: [usize; 3]) -> ([usize; 3], usize) {
        let members = [0, 1, 2].map(StoreId);
        let (mut waiting, mut asked, mut out_of_turn) = ([0; 3], [0; 3], 0);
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
}
