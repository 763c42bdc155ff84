//! The load: streams that write a file and read it back, and on each client a modest program that appends small
//! records and reads them. All begin at once.

use super::client::Client;
use super::plan::MIB;
use super::{LOOK_INTERVAL_MS, MAIN, World};
use bytes::Bytes;
use common::limits::{BLOCK_BYTES, INLINE_BYTES_MAX, PIECE_BYTES_MAX, REPLICATION_DEFAULT, WRITE_BYTES_MAX};
use common::wire::ChunkConfig;
use common::{Span, Time};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// Each file repeats the same random bytes with this period, from a beginning of its own. It is a prime, so a
/// block in a wrong place shows.
const PERIOD_BYTES: u64 = 1_000_003;
/// One of so many streams makes writes that are small enough to go through the log.
const STREAMS_PER_SMALL_ONE: u64 = 16;
/// The records of all modest programs together.
const RECORDS: u64 = 200;
const RECORDS_EACH_MIN: u64 = 2;

struct File {
    client: Rc<Client>,
    config: RefCell<ChunkConfig>,
    noise: Bytes,
    beginning: u64,
}

pub(super) fn start(world: &Rc<World>) {
    let plan = world.plan;
    let mut period = vec![0; PERIOD_BYTES as usize];
    StdRng::seed_from_u64(plan.seed).fill(&mut period[..]);
    let noise = Bytes::from(period.repeat(WRITE_BYTES_MAX.div_ceil(period.len()) + 1));
    let create = |client: &Rc<Client>| {
        let config = RefCell::new(world.masters.borrow_mut().create_file());
        let beginning = world.scheduler.random(0..PERIOD_BYTES);
        Rc::new(File { client: client.clone(), config, noise: noise.clone(), beginning })
    };

    let clients: Vec<_> = (0..plan.clients).map(|_| Client::new(world)).collect();
    let writing = Rc::new(Cell::new(plan.streams));
    for (number, client) in (1..=plan.streams).zip(clients.iter().cycle()) {
        let call_bytes =
            if number.is_multiple_of(STREAMS_PER_SMALL_ONE) { INLINE_BYTES_MAX } else { WRITE_BYTES_MAX };
        world.scheduler.spawn(MAIN, create(client).stream(call_bytes, writing.clone()));
    }
    for client in &clients {
        world.scheduler.spawn(MAIN, create(client).append_records());
    }
    world.running_programs.set(plan.streams + plan.clients);
}

#[derive(Clone, Copy)]
enum Call {
    Write,
    Append,
    Read,
}

impl File {
    async fn call(&self, call: Call, offset: u64, len: usize) {
        let world = &self.client.world;
        let start = ((self.beginning + offset) % PERIOD_BYTES) as usize;
        let data = self.noise.slice(start..start + len);
        let mut config = self.config.borrow().clone();
        let handle = config.handle;
        if let Call::Read = call {
            let read = self.client.read(&mut config, offset, len as u32).await;
            assert!(read == data, "{handle} has wrong bytes at {offset}");
            world.stats.borrow_mut().reads += 1;
            world.on_useful_bytes(len as u64);
        } else {
            let place = matches!(call, Call::Write).then_some(offset);
            let written_at = self.client.write(&mut config, place, data).await;
            assert_eq!(written_at, offset, "a write to {handle} is lost or doubled");
            world.stats.borrow_mut().acked_writes += 1;
            world.on_useful_bytes(len as u64 * u64::from(REPLICATION_DEFAULT));
        }
        if config.epoch > self.config.borrow().epoch {
            self.config.replace(config);
        }
    }

    /// `writing` counts the streams that have not written everything.
    async fn stream(self: Rc<Self>, call_bytes: usize, writing: Rc<Cell<u64>>) {
        let world = &self.client.world;
        self.pass(Call::Write, call_bytes).await;
        writing.update(|count| count - 1);
        while world.plan.reads_together && writing.get() > 0 {
            world.scheduler.sleep_ms(LOOK_INTERVAL_MS).await;
        }
        self.pass(Call::Read, PIECE_BYTES_MAX).await;
        world.running_programs.update(|count| count - 1);
    }

    /// Goes through the whole file, with several calls at a time.
    async fn pass(self: &Rc<Self>, call: Call, call_bytes: usize) {
        let World { scheduler, plan, .. } = &*self.client.world;
        let in_flight = Rc::new(Cell::new(0));
        let wait_for_fewer_than = async |limit| {
            while in_flight.get() >= limit {
                scheduler.wait(Time::NEVER).await;
            }
        };
        for offset in (0..plan.stream_mib * MIB).step_by(call_bytes) {
            wait_for_fewer_than(plan.depth).await;
            in_flight.update(|count| count + 1);
            let file = self.clone();
            let in_flight = in_flight.clone();
            let stream = scheduler.current();
            scheduler.spawn(MAIN, async move {
                file.call(call, offset, call_bytes).await;
                in_flight.update(|count| count - 1);
                file.client.world.scheduler.wake(stream);
            });
        }
        wait_for_fewer_than(1).await;
    }

    /// Spreads its records over the time of the streams.
    async fn append_records(self: Rc<Self>) {
        let World { scheduler, plan, running_programs, .. } = &*self.client.world;
        let records = (RECORDS / plan.clients).max(RECORDS_EACH_MIN);
        let pause_max = Span::from_ms(plan.ideal_ms() + 1).0 / (records - 1);
        let mut offset = 0;
        for record in 0..records {
            if record > 0 {
                scheduler.sleep(Span(scheduler.random(0..pause_max))).await;
            }
            let len_max = if scheduler.chance(0.1) { INLINE_BYTES_MAX } else { 2 * BLOCK_BYTES };
            let len = scheduler.random(1..len_max as u64);
            self.call(Call::Append, offset, len as usize).await;
            self.call(Call::Read, offset, len as usize).await;
            offset += len;
        }
        running_programs.update(|count| count - 1);
    }
}
