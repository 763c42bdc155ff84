//! The windows of a client for all stores, and the requests that wait before them.
//! `client_core::store_window` makes the decisions.

use super::ChunkIo;
use crate::support::boot_time::boot_time;
use crate::support::request_counts::MeasuredTransfer;
use crate::support::user::current_user;
use client_core::store_window::{Place, StoreLoad, StoreWindow, Traffic};
use client_core::stream_meter::Transfer;
use common::{ChunkHandle, Span, StoreId};
use common_net::NetError;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

type Key = (StoreId, Traffic);
/// A waiting request learns from a dropped sender that the store is silent.
type Window = StoreWindow<oneshot::Sender<Turn>>;

#[derive(Clone, Default)]
pub(super) struct StoreWindows(Arc<Mutex<HashMap<Key, Window>>>);

/// A request's place in a window, until this is dropped. Others wait for it, so a large request must not
/// depend on a program that polls it (`detached`).
pub(super) struct Turn {
    windows: StoreWindows,
    key: Key,
    place: Option<Place>,
    is_delivered: bool,
    measured: Option<MeasuredTransfer>,
}

impl StoreWindows {
    fn table(&self) -> MutexGuard<'_, HashMap<Key, Window>> {
        self.0.lock().expect("never poisoned")
    }

    fn turn(&self, key: Key, place: Place) -> Turn {
        Turn { windows: self.clone(), key, place: Some(place), is_delivered: false, measured: None }
    }

    /// `None` if the store has fallen silent meanwhile.
    async fn enter(&self, key: Key, chunk: ChunkHandle, bytes: u64, round_trip: Duration) -> Option<Turn> {
        let granted = {
            let mut table = self.table();
            let window = table.entry(key).or_insert_with(|| StoreWindow::new(key.1));
            window.set_round_trip(round_trip);
            let now = boot_time();
            if let Some(place) = window.try_enter(now, bytes) {
                return Some(self.turn(key, place));
            }
            let (grant, granted) = oneshot::channel();
            window.wait(now, current_user(), chunk, bytes, grant);
            granted
        };
        granted.await.ok()
    }

    pub fn waiting_reads(&self, store: StoreId) -> usize {
        self.table().get(&(store, Traffic::Reads)).map_or(0, Window::waiting)
    }

    pub fn has_pushes(&self, store: StoreId) -> bool {
        self.table().get(&(store, Traffic::Pushes)).is_some_and(Window::is_in_use)
    }

    /// The pushes that wait for a store's window end as if it were silent.
    pub fn fail_waiting_pushes(&self, store: StoreId) {
        self.fail_waiting((store, Traffic::Pushes));
    }

    fn fail_waiting(&self, key: Key) {
        drop(self.table().get_mut(&key).map(Window::take_waiting));
    }

    /// Whether the bulk connection to a store has large requests.
    pub fn has_streams(&self, store: StoreId) -> bool {
        let table = self.table();
        [Traffic::Reads, Traffic::Pushes]
            .iter()
            .any(|of| table.get(&(store, *of)).is_some_and(Window::is_in_use))
    }

    fn read_load(&self, store: StoreId, is_queued: bool) -> StoreLoad {
        self.table()
            .get(&(store, Traffic::Reads))
            .map(|window| window.load(boot_time(), is_queued))
            .unwrap_or_default()
    }
}

impl Turn {
    pub fn on_delivered(mut self) {
        self.is_delivered = true;
        if let Some(measured) = self.measured.take() {
            measured.on_delivered();
        }
    }

    /// After a timeout, the requests that wait behind this one fail, too.
    pub fn on_failed(self, error: &NetError) {
        if matches!(error, NetError::Timeout { .. }) {
            self.windows.fail_waiting(self.key);
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut ended = Vec::from_iter(self.place.take().map(|place| (place, self.is_delivered)));
        while let Some((place, is_delivered)) = ended.pop() {
            let now = boot_time();
            let mut table = self.windows.table();
            let window = table.get_mut(&self.key).expect("windows stay");
            window.on_ended(now, place, is_delivered);
            let next: Vec<_> = std::iter::from_fn(|| window.next_turn(now)).collect();
            drop(table);

            for (place, grant) in next {
                // The places of cancelled requests are freed by this loop, since a recursion could be deep.
                if let Err(mut unwanted) = grant.send(self.windows.turn(self.key, place)) {
                    ended.extend(unwanted.place.take().map(|place| (place, false)));
                }
            }
        }
    }
}

impl ChunkIo {
    /// Whether a large read that has waited for `store` should also be sent to `other`.
    pub(super) fn is_worth_a_hedge(&self, store: StoreId, other: StoreId, waited: Duration) -> bool {
        let load = |store| self.windows.read_load(store, self.conns.has_queued_transfers(store));
        load(store).is_worth_a_hedge(Span(waited.as_nanos() as u64), load(other))
    }

    /// Waits until a request of this size may be sent to a store.
    pub(super) async fn wait_for_turn(
        &self,
        store: StoreId,
        traffic: Traffic,
        chunk: ChunkHandle,
        bytes: usize,
    ) -> Result<Turn, NetError> {
        let began = Instant::now();
        let round_trip = self.conns.round_trip(&[store]);
        // The delay of a slow link grows with its load, so it belongs to the wait.
        let distance = round_trip.behind(Duration::ZERO).time();
        let measured = self.masters.counts().measure(Transfer {
            chunk,
            store,
            is_write: traffic != Traffic::Reads,
            bytes: bytes as u64,
            round_trip: Span(distance.as_nanos() as u64),
        });
        let turn = self.windows.enter((store, traffic), chunk, bytes as u64, round_trip.time()).await;
        let mut turn = turn.ok_or_else(|| NetError::Timeout {
            addr: store.to_string(),
            ms: began.elapsed().as_millis() as u64,
        })?;
        turn.measured = Some(measured);
        Ok(turn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn cancelled_requests_keep_no_place_and_a_timeout_ends_all_waits() {
        let windows = StoreWindows::default();
        let enter =
            || windows.enter((StoreId(1), Traffic::Reads), ChunkHandle(1), 1 << 20, Duration::ZERO).boxed();
        let first = enter().now_or_never().flatten().unwrap();
        (0..100_000).for_each(|_| assert!(enter().now_or_never().is_none()));
        let mut waiting = [enter(), enter(), enter()];
        waiting.iter_mut().for_each(|request| assert!(request.now_or_never().is_none()));

        let [unpolled, second, third] = waiting;
        drop(first);
        drop(unpolled);
        second.now_or_never().flatten().unwrap().on_failed(&NetError::Timeout { addr: "s1".into(), ms: 1 });
        assert!(matches!(third.now_or_never(), Some(None)));
        assert!(!windows.has_streams(StoreId(1)));
    }
}
