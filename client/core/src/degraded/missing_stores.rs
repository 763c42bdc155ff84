//! Remembers the stores that do not serve their strips. A wrong entry costs only arithmetic, and ends with the
//! next probe.

use common::{Span, StoreId, Time};
use std::collections::BTreeMap;

const PROBE_INTERVAL: Span = Span::from_ms(1000);

/// The missing stores, each with the earliest time of its next probe.
#[derive(Debug, Default)]
pub struct MissingStores(BTreeMap<StoreId, Time>);

impl MissingStores {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, store: StoreId) -> bool {
        self.0.contains_key(&store)
    }

    pub fn on_missed(&mut self, store: StoreId) {
        self.0.entry(store).or_insert(Time(0));
    }

    pub fn on_answer(&mut self, store: StoreId) {
        self.0.remove(&store);
    }

    /// Takes all stores of the cluster, each with whether it is up. A store that is up can still be out of this
    /// client's reach.
    pub fn on_store_table(&mut self, stores: impl IntoIterator<Item = (StoreId, bool)>) {
        let before = std::mem::take(&mut self.0);
        for (store, is_up) in stores {
            if let Some(next_probe) = before.get(&store) {
                self.0.insert(store, *next_probe);
            } else if !is_up {
                self.on_missed(store);
            }
        }
    }

    /// Whether the caller should now find out if a store is back.
    pub fn begin_probe(&mut self, store: StoreId, now: Time) -> bool {
        let Some(next_probe) = self.0.get_mut(&store).filter(|at| **at <= now) else { return false };
        *next_probe = now + PROBE_INTERVAL;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_is_missing_until_it_answers_or_leaves_the_cluster() {
        let all @ [down, cut_off, removed, healthy] = [1, 2, 3, 4].map(StoreId);
        let mut missing = MissingStores::default();
        missing.on_missed(cut_off);
        missing.on_missed(removed);
        missing.on_store_table([(down, false), (cut_off, true), (healthy, true)]);
        assert_eq!(all.map(|store| missing.contains(store)), [true, true, false, false]);

        let times = [Time(7), Time(8), Time(7) + PROBE_INTERVAL];
        assert_eq!(times.map(|now| missing.begin_probe(down, now)), [true, false, true]);
        assert!(!missing.begin_probe(healthy, Time(7)));
        missing.on_answer(down);
        assert!(!missing.contains(down));
    }
}
