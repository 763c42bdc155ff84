//! Remembers the stores to which the client could not connect, so that reads ask them last. Otherwise each
//! read would first try to connect to a store whose process has ended.

use common::{Span, StoreId, Time};
use std::collections::BTreeMap;

/// After this time a store gets its turn again, which shows whether it is back.
const OUTAGE_TTL: Span = Span::from_ms(1000);

/// When the latest attempt to connect to each store failed.
#[derive(Clone, Debug, Default)]
pub struct Outages(BTreeMap<StoreId, Time>);

impl Outages {
    pub fn on_connect_failed(&mut self, store: StoreId, now: Time) {
        self.0.insert(store, now);
    }

    pub fn on_connected(&mut self, store: StoreId) {
        self.0.remove(&store);
    }

    /// Moves the silent stores to the end, and those that are down behind them. They stay in the order, since all
    /// others may fail, too.
    pub fn put_last(&self, order: &mut [StoreId], now: Time, is_silent: impl Fn(StoreId) -> bool) {
        let is_down = |store: &StoreId| self.0.get(store).is_some_and(|at| now.since(*at) < OUTAGE_TTL);
        order.sort_by_cached_key(|store| (is_down(store), is_silent(*store)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_that_is_down_is_asked_last_until_it_may_be_back() {
        let order = |outages: &Outages, now| {
            let mut order = [3, 1, 2].map(StoreId);
            outages.put_last(&mut order, now, |_| false);
            order.map(|store| store.0)
        };
        let mut outages = Outages::default();
        let now = Time(7);
        outages.on_connect_failed(StoreId(3), now);
        assert_eq!([order(&outages, now), order(&outages, now + OUTAGE_TTL)], [[1, 2, 3], [3, 1, 2]]);
        outages.on_connected(StoreId(3));
        assert_eq!(order(&outages, now), [3, 1, 2]);
    }

    #[test]
    fn a_silent_store_is_asked_only_before_those_that_are_down() {
        let mut outages = Outages::default();
        outages.on_connect_failed(StoreId(1), Time(7));
        let mut order = [1, 2, 4, 3].map(StoreId);
        outages.put_last(&mut order, Time(7), |store| store == StoreId(2));
        assert_eq!(order, [4, 3, 2, 1].map(StoreId));
    }
}
