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

    /// Moves the stores that are down to the end. They stay in the order, since all others may fail, too.
    pub fn put_last(&self, order: &mut [StoreId], now: Time) {
        order.sort_by_key(|store| self.0.get(store).is_some_and(|at| now.since(*at) < OUTAGE_TTL));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_that_is_down_is_asked_last_until_it_may_be_back() {
        let order = |outages: &Outages, now| {
            let mut order = [3, 1, 2].map(StoreId);
            outages.put_last(&mut order, now);
            order.map(|store| store.0)
        };
        let (mut outages, now) = (Outages::default(), Time(7));
        outages.on_connect_failed(StoreId(3), now);
        assert_eq!([order(&outages, now), order(&outages, now + OUTAGE_TTL)], [[1, 2, 3], [3, 1, 2]]);
        outages.on_connected(StoreId(3));
        assert_eq!(order(&outages, now), [3, 1, 2]);
    }
}
