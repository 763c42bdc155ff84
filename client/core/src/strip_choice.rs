//! Decides which store of a coded chunk is asked first for a range.
//!
//! Any store can serve any range, so a wrong choice costs only a second transfer. A read across two strips is
//! not split: the chunk may have replicas again by now, and then the read must be atomic.

use crate::replica_choice::round_robin;
use common::StoreId;
use common::limits::PIECE_BYTES_MAX;
use common::wire::ChunkConfig;
use std::time::Duration;

/// Minimum delay of a hedged read: the first store may be decoding, and a second would repeat that work.
pub const HEDGE_DELAY_MIN: Duration = Duration::from_millis(50);

/// The stores of a coded chunk in the order in which they are asked; `None` if the chunk has replicas.
///
/// The store that holds the middle of the range comes first, whatever its rack and load. The other stores,
/// which must fetch or decode the data, follow in round-robin order.
pub fn store_order(config: &ChunkConfig, offset: u64, len: u32, attempt: usize) -> Option<Vec<StoreId>> {
    let position = position_of(config, offset, len)?;
    let mut others = config.members.clone();
    let first = others.remove(position);
    let mut order = round_robin(config.handle, &others, offset, PIECE_BYTES_MAX as u64, attempt);
    order.insert(0, first);
    Some(order)
}

/// The position of the data strip that holds the middle of a range; `None` if the chunk has replicas.
pub fn position_of(config: &ChunkConfig, offset: u64, len: u32) -> Option<usize> {
    let code = config.code()?;
    // Only an estimate: the strips of a truncated chunk are longer.
    let strip_bytes = code.strip_bytes(config.sealed?.try_into().ok()?).max(1);
    let position = (offset + u64::from(len / 2)) / u64::from(strip_bytes);
    Some((position as usize).min(code.data() - 1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::{ChunkHandle, Epoch};
    use std::collections::BTreeSet;

    const MIB: u64 = 1 << 20;

    /// A chunk under `4+2` on the stores 10 to 15.
    fn coded(length: u64) -> ChunkConfig {
        let handle = ChunkHandle(7);
        let members = (10..16).map(StoreId).collect();
        let wait_ms = "4+2".parse::<common::ErasureCode>().unwrap().number().into();
        ChunkConfig { handle, epoch: Epoch(1), primary: StoreId(12), members, sealed: Some(length), wait_ms }
    }

    fn first(config: &ChunkConfig, offset: u64, len: u32) -> StoreId {
        store_order(config, offset, len, 0).unwrap()[0]
    }

    #[test]
    fn the_store_with_most_of_a_range_is_asked_first() {
        let config = coded(4 * MIB);
        let ranges =
            [(0, 1), (MIB - 1, 1), (MIB, 1), (2 * MIB - 100, 110), (2 * MIB - 10, 110), (4 * MIB - 1, 1)];
        assert_eq!(ranges.map(|(offset, len)| first(&config, offset, len).0), [10, 10, 11, 11, 12, 13]);
    }

    #[test]
    fn a_range_behind_the_known_length_goes_to_the_last_data_strip() {
        assert_eq!([first(&coded(0), 100, 1), first(&coded(MIB), 9 * MIB, 1)], [StoreId(13); 2]);
    }

    #[test]
    fn all_others_take_turns_for_a_silent_store() {
        let mut firsts = BTreeSet::new();
        for fragment in 0..5 {
            let offset = fragment * PIECE_BYTES_MAX as u64;
            let order = store_order(&coded(64 * MIB), offset, 4096, 0).unwrap();
            assert_eq!((order.iter().collect::<BTreeSet<_>>().len(), order[0]), (6, StoreId(10)));
            firsts.insert(order[1]);
        }
        assert_eq!(firsts.len(), 5);
    }

    #[test]
    fn replicas_have_no_such_order() {
        assert_eq!(store_order(&ChunkConfig { wait_ms: 0, ..coded(MIB) }, 0, 1, 0), None);
    }
}
