//! The attempts and hedges of a read, as in `client/src/chunk/read.rs`.

use super::MAIN;
use super::client::{Backoff, Client, ConnClass, PASSED_OVER_MAX, Patience, Setback, span};
use crate::write_behind::scheduler::TaskId;
use bytes::Bytes;
use client_core::replica_choice::{RunChoices, preferred_index, round_robin};
use client_core::store_window::Traffic;
use client_core::{HedgeBudget, HedgeDelay, counted_attempt_time};
use common::limits::{INLINE_BYTES_MAX, RUN_BYTES};
use common::wire::ChunkConfig;
use common::wire::client_chunk::ClientChunk;
use common::{ChunkHandle, Epoch, Span, StoreId, Time};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

const PATIENCE: Patience = Patience { quiet: Span::from_ms(1000), passed_over: PASSED_OVER_MAX };
const LARGE_READ_HEDGE_DELAY: Span = Span::from_ms(1000);
const TIMER_SPREAD_NS: u64 = 100_000;
const FAR_ROUND_TRIP: Duration = Duration::from_millis(10);

/// What a client has learned from its reads.
#[derive(Default)]
pub struct ReadChoices {
    runs: RunChoices,
    hedge_delay: HedgeDelay,
    hedge_budget: HedgeBudget,
}

/// The first answer with data.
struct Winner {
    index: usize,
    took: Span,
    data: Bytes,
}

/// One attempt of a read. Each replica that it asks has a task.
struct Race {
    client: Rc<Client>,
    handle: ChunkHandle,
    epoch: Epoch,
    offset: u64,
    len: u32,
    order: Vec<StoreId>,
    began: Time,
    /// All are woken when one of them has a result.
    tasks: RefCell<Vec<TaskId>>,
    failures: Cell<usize>,
    is_won: Cell<bool>,
    winner: Cell<Option<Winner>>,
}

impl Client {
    /// Reads a range of a chunk. Panics if the call fails.
    pub async fn read(self: &Rc<Self>, config: &mut ChunkConfig, offset: u64, len: u32) -> Bytes {
        let world = &self.world;
        let mut backoff = Backoff::new(world.now());
        let mut tries = 0;
        loop {
            let race = Rc::new(Race {
                client: self.clone(),
                handle: config.handle,
                epoch: config.epoch,
                offset,
                len,
                order: self.read_order(config, offset, len, tries),
                began: world.now(),
                tasks: RefCell::new(vec![world.scheduler.current()]),
                failures: Cell::new(0),
                is_won: Cell::new(false),
                winner: Cell::new(None),
            });
            if let Some(data) = race.run().await {
                return data;
            }
            let silent_at =
                race.began + span(counted_attempt_time(self.round_trip()) * race.order.len() as u32);
            assert!(
                backoff.may_retry(world.now(), silent_at),
                "a call fails: no replica reads {}",
                race.handle
            );
            if !self.refresh(config, tries % 2 == 1) {
                world.scheduler.sleep(backoff.next_pause()).await;
                tries += 1;
            }
        }
    }

    fn read_order(&self, config: &ChunkConfig, offset: u64, len: u32, tries: usize) -> Vec<StoreId> {
        let mut order = round_robin(config.handle, &config.members, offset, RUN_BYTES, tries);
        let bulk = |store: &StoreId| self.open_connection(*store, ConnClass::Bulk);
        if tries == 0 {
            let load = |store: &StoreId| {
                bulk(store).map_or(0, |open| open.pending().len())
                    + self.window(*store, Traffic::Reads).waiting()
            };
            let preferred = preferred_index(&Vec::from_iter(order.iter().map(load)));
            let runs = &mut self.read_choices.borrow_mut().runs;
            let chosen = runs.choose(config.handle, offset, len.into(), &order, preferred, self.world.now());
            order[..=chosen].rotate_right(1);
        }
        let limit = self.scaled(self.hedge_after());
        order.sort_by_key(|store| {
            self.is_unresponsive(*store) || bulk(store).is_some_and(|open| open.silent_for() > limit)
        });
        order
    }

    fn hedge_after(&self) -> Span {
        Span(self.read_choices.borrow().hedge_delay.after_us() * 1000)
    }

    fn has_received(&self, store: StoreId, within: Span) -> bool {
        let bulk = self.open_connection(store, ConnClass::Bulk);
        bulk.is_some_and(|open| self.world.now().since(open.received_at()) < within)
    }
}

impl Race {
    fn is_large(&self) -> bool {
        self.len as usize > INLINE_BYTES_MAX
    }

    /// Asks the next replica whenever one has failed, or a hedge is due.
    async fn run(self: &Rc<Self>) -> Option<Bytes> {
        let scheduler = &self.client.world.scheduler;
        let hedge_after = self.client.hedge_after();
        let mut asked = 0;
        let mut asked_at = self.began;
        let mut hedges = 0;
        while self.failures.get() < self.order.len() {
            if asked - self.failures.get() <= hedges && asked < self.order.len() {
                scheduler.spawn(MAIN, self.clone().ask(asked));
                asked += 1;
                asked_at = scheduler.now();
            }
            // A real client sends one hedge before it decides on the next, so no two are due at the same moment.
            let pause = Span(hedge_after.0 + scheduler.random(0..TIMER_SPREAD_NS));
            let due = if asked < self.order.len() { scheduler.now() + pause } else { Time::NEVER };
            scheduler.wait(due).await;
            if let Some(winner) = self.winner.take() {
                self.record(&winner, hedges);
                return Some(winner.data);
            }
            let is_due = scheduler.now() >= due && self.wants_hedge(asked, asked_at, hedge_after);
            hedges += usize::from(is_due && self.client.read_choices.borrow_mut().hedge_budget.try_spend());
        }
        None
    }

    fn wants_hedge(&self, asked: usize, asked_at: Time, hedge_after: Span) -> bool {
        let client = &self.client;
        let now = client.world.now();
        let waited = now.since(asked_at);
        let cost = span(client.world.network.cost_of_repeating(client.host, self.len));
        let quiet = client.scaled(hedge_after).max(cost.min(LARGE_READ_HEDGE_DELAY));

        let may_be_slow = client.round_trip().time() >= FAR_ROUND_TRIP
            || self.is_large() && now.since(self.began) < LARGE_READ_HEDGE_DELAY;
        let is_coming = may_be_slow && client.has_received(self.order[asked - 1], quiet);
        let [late, other] = [self.order[asked - 1], self.order[asked]].map(|store| {
            let bulk = client.open_connection(store, ConnClass::Bulk);
            let is_queued =
                bulk.is_some_and(|open| open.silent_for() == Span(0) && !open.pending().is_empty());
            client.window(store, Traffic::Reads).load(now, is_queued)
        });
        let would_gain = !self.is_large() || late.is_worth_a_hedge(waited, other);
        waited >= quiet && !is_coming && would_gain
    }

    fn record(&self, winner: &Winner, hedges: usize) {
        let latency = self.client.world.now().since(self.began);
        let lately = winner.took.max(Span(latency.0 / 2));
        let passed = self.order[..winner.index].iter();
        let overtaken =
            passed.filter(|store| !self.client.has_received(**store, lately)).take(hedges).count();

        let mut choices = self.client.read_choices.borrow_mut();
        choices.hedge_delay.record_latency(latency.0 / 1000);
        choices.hedge_budget.on_answer(winner.took.0 / 1000, overtaken);
        if winner.index > 0 {
            choices.runs.move_to(self.handle, self.offset, self.order[winner.index]);
        }
    }

    async fn ask(self: Rc<Self>, index: usize) {
        let world = &self.client.world;
        let began = world.now();
        let store = self.order[index];
        self.tasks.borrow_mut().push(world.scheduler.current());
        let result = self.request_in_turn(store).await;
        let took = world.now().since(began);
        match result {
            _ if self.is_won.get() => return,
            Ok(data) => {
                self.is_won.set(true);
                self.winner.set(Some(Winner { index, took, data }));
            }
            Err(setback) => {
                world.note(format!(
                    "read of {} bytes of {} at {store}: {setback:?} after {took}",
                    self.len, self.handle
                ));
                self.failures.update(|count| count + 1);
            }
        }
        self.tasks.borrow().iter().for_each(|task| world.scheduler.wake(*task));
    }

    async fn request_in_turn(&self, store: StoreId) -> Result<Bytes, Setback> {
        let client = &self.client;
        if !self.is_large() {
            let has_streams =
                [Traffic::Reads, Traffic::Pushes].iter().any(|of| client.window(store, *of).is_in_use());
            return self.request(store, if has_streams { ConnClass::Control } else { ConnClass::Bulk }).await;
        }
        let turn = client.wait_for_turn(store, Traffic::Reads, self.handle, self.len as usize).await?;
        let data = self.request(store, ConnClass::Bulk).await;
        client.end_turn(turn, data.as_ref().err());
        data
    }

    async fn request(&self, store: StoreId, class: ConnClass) -> Result<Bytes, Setback> {
        if self.is_won.get() {
            return Err(Setback::Cancelled);
        }
        let msg = ClientChunk::Read {
            handle: self.handle,
            offset: self.offset,
            len: self.len,
            stale: false,
            from_disk: Default::default(),
        };
        let awaited = self.client.connect(store, class).await?.send(self.epoch, msg, Bytes::new());
        Ok(self.client.answer(awaited, PATIENCE, || self.is_won.get()).await?.data)
    }
}
