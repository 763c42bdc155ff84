//! Simulates erasure coding. The leader converts chunks as soon as a policy allows it, and writers rest for
//! long enough that this succeeds at times. Writes and slow requests are aimed at the last steps of a
//! conversion, which last only milliseconds.

use super::masters::Masters;
use super::{Event, SLOW_MASTERS_NS, World};
use chunkserver_core::io::{MasterQuery, QueryKind};
use chunkserver_core::strips_of;
use common::wire::client_master::Mutation;
use common::wire::erasure::ErasurePolicy;
use common::wire::strips::{JobFailure, JobReport};
use common::{ChunkHandle, ErasureCode, Span, StoreId, Time};
use master_core::leader::ConversionLimits;
use master_core::{CodingJob, Command, JobPlan};
use rand::RngExt;

/// Probability that a writer pauses after a write, and the longest pause.
const IDLE_CHANCE: f64 = 0.6;
const IDLE_MS_MAX: u64 = 1500;
/// Probability that a writer's first write fills the start of its chunk, since sparse chunks are not coded. A
/// long fill makes the strips longer than one fragment.
const FILL_CHANCE: f64 = 0.8;
const LONG_FILL_CHANCE: f64 = 0.02;
/// Probability that a chunk's idle writers resume when one of its strips is complete.
const WAKE_AT_STRIP_CHANCE: f64 = 0.04;
const WAKE_AT_SWITCH_CHANCE: f64 = 0.3;
/// Probability that a store's request about an erasure coding job is delayed. With `ABORT_CHANCE`, a delayed
/// request times out at the store, but still reaches the masters.
const SLOW_CHANCE: f64 = 0.05;
const SLOW_SWITCH_CHANCE: f64 = 0.2;
const SLOW_ABORT_CHANCE: f64 = 0.7;
const ABORT_CHANCE: f64 = 0.5;
/// New conversions start only for this long after the last fault, since a conversion that saves no space
/// would be retried for ever.
const CONVERSION_PERIOD_MS: u64 = 1000;
const LIMITS: ConversionLimits = ConversionLimits {
    // Simulated writers do not report chunk lengths to the masters.
    chunk_bytes_min: 0,
    search_every: Span::from_ms(20),
    backoff_min: Span::from_ms(200),
    job_timeout: Span::from_ms(10_000),
};

impl World {
    /// Sets the erasure policy of the root. The masters refuse a code that does not fit the cluster.
    pub(super) fn set_policy(&mut self, code: Option<&str>) {
        let on =
            |code: &str| ErasurePolicy::On { code: code.parse().expect("the plan is valid"), after_ms: 0 };
        if self.masters.has_leader(self.now) {
            let policy = Some(code.map_or(ErasurePolicy::Off, on));
            self.mutate(Mutation::SetErasure { path: b"/".to_vec(), policy });
        }
    }

    /// One round of conversions, as the leader decides.
    pub(super) fn run_conversions(&mut self) {
        let now = self.now;
        let goes_on = self.elapsed_ms() < self.plan.options.span_ms + CONVERSION_PERIOD_MS;
        let Masters { state, leader, repairs, conversions, .. } = &mut self.masters;
        let news = leader.take_store_observations(now, state);
        repairs.on_store_observations(&news);
        conversions.limits = LIMITS;
        conversions.on_store_observations(now, state, news);
        for command in conversions.end_late_jobs(now, state) {
            self.apply(command);
        }
        if goes_on {
            self.masters.conversions.search(now, 0, &self.masters.state);
            while let Some(command) = self.masters.conversions.next_job(now, 0, &self.masters.state) {
                self.apply(command);
            }
        }
    }

    /// Applies a command that begins a job or reports on it, and counts the jobs that succeed.
    pub(super) fn count_jobs<T>(&mut self, command: &Command, apply: impl FnOnce(&mut World) -> T) -> T {
        let (Command::Recode { handle, .. } | Command::Recoded { handle, .. }) = *command else {
            return apply(self);
        };
        self.trace.push(format!("{} {command:?}", self.now.0));
        let state = &self.masters.state;
        let job = state.storage().jobs().get(&handle).cloned();
        let epoch = state.storage().chunk(handle).map(|chunk| chunk.epoch);
        let reply = apply(self);
        let has_switched = self.masters.state.storage().chunk(handle).map(|chunk| chunk.epoch) != epoch;
        if let (Command::Recoded { .. }, Some(CodingJob::Building { plan, .. }), true) =
            (command, job, has_switched)
        {
            match plan {
                JobPlan::Encode { .. } => self.stats.coded_chunks += 1,
                JobPlan::Rebuild { .. } => self.stats.rebuilt_strips += 1,
                JobPlan::Decode { .. } => self.stats.decoded_chunks += 1,
            }
        }
        reply
    }

    /// The length of a writer's first write, if that fills the beginning of its chunk.
    pub(super) fn first_write_length(&mut self, client: usize) -> Option<usize> {
        let fills = self.plan.options.uses_erasure_coding()
            && self.writers[client].seq == 1
            && self.rng.random_bool(FILL_CHANCE);
        let is_long = fills && self.rng.random_bool(LONG_FILL_CHANCE);
        fills.then(|| self.rng.random_range(if is_long { 500_000..900_000 } else { 60_000..130_000 }))
    }

    /// The time at which a writer that has completed a write begins its next one.
    pub(super) fn next_write_time(&mut self) -> Time {
        let rests = self.plan.options.uses_erasure_coding()
            && self.elapsed_ms() < self.plan.options.span_ms
            && self.rng.random_bool(IDLE_CHANCE);
        if rests { self.now + Span::from_ms(self.rng.random_range(0..IDLE_MS_MAX)) } else { self.now }
    }

    /// Injects faults around a store's request about an erasure coding job. Returns whether it has scheduled
    /// the request with a delay.
    pub(super) fn disturb_job(&mut self, n: usize, ask: MasterQuery) -> bool {
        let (wakes, slow) = match ask.kind {
            QueryKind::Job {
                report: JobReport::GaveUp(why @ (JobFailure::ReplicasDiffer | JobFailure::BadData)),
                ..
            } => {
                panic!("{} gives up the job of {}: {why:?}", self.servers[n].id, ask.handle)
            }
            QueryKind::Job { report: JobReport::Built, .. } => (WAKE_AT_STRIP_CHANCE, SLOW_CHANCE),
            // Delay the failure report often, so that a switch request in flight can overtake it.
            QueryKind::Job { report: JobReport::GaveUp(_), .. } => (0.0, SLOW_ABORT_CHANCE),
            QueryKind::Switch { .. } => (WAKE_AT_SWITCH_CHANCE, SLOW_SWITCH_CHANCE),
            QueryKind::Job { .. } | QueryKind::Uncode { .. } | QueryKind::ConfirmCoded => (0.0, SLOW_CHANCE),
            _ => return false,
        };

        if self.rng.random_bool(wakes) {
            let within_us = 1000 << self.rng.random_range(0..10);
            let at = self.now + Span(1000 * self.rng.random_range(0..within_us));
            for client in 0..self.writers.len() {
                if self.writers[client].config.handle == ask.handle {
                    self.writers[client].idle_until = at;
                    self.queue.schedule(at, Event::WriterStep { client });
                }
            }
        }

        if !self.rng.random_bool(slow) {
            return false;
        }
        let delay = self.rng.random_range(SLOW_MASTERS_NS);
        let at = self.now + Span(delay);
        let incarnation = self.servers[n].incarnation;
        let session = self.servers[n].session;
        if self.rng.random_bool(ABORT_CHANCE) {
            self.queue.schedule(self.now + Span(delay / 2), self.servers.input_event(n, ask.unanswered()));
            self.queue.schedule(at, Event::AbandonedRequest { store: n, session, ask });
        } else {
            self.queue
                .schedule(at, Event::MasterRequest { store: n, incarnation, session, ask, since: self.now });
        }
        true
    }

    /// Checks that the strips on disk equal the encoding of `bytes`, so that any sufficient subset decodes
    /// correctly. First waits for damaged or outdated strips to be rebuilt.
    pub(super) fn check_strips(&mut self, handle: ChunkHandle, code: ErasureCode, bytes: &[u8]) {
        let expected = strips_of(code, bytes);
        let wrong = |world: &World| {
            let config = world.masters.config(handle);
            let is_wrong = |(position, store): &(usize, StoreId)| {
                world
                    .servers
                    .strip_on(*store, handle.strip(*position))
                    .is_some_and(|strip| strip != expected[*position])
            };
            config.members.iter().copied().enumerate().find(is_wrong).filter(|_| config.code() == Some(code))
        };
        if self.plan.options.has_damage() || self.plan.options.positions_unreported {
            let limit = self.now + Span::from_ms(60_000);
            while wrong(self).is_some() && self.now < limit {
                let until = self.now + Span::from_ms(100);
                self.run_until("time stands still", |world| world.now >= until);
            }
        }
        assert_eq!(wrong(self), None, "a strip of {handle} does not contain its data");
    }

    /// Checks that the stores delete all strips that no chunk uses, and all replicas of coded chunks.
    pub fn check_nothing_is_left_over(&mut self) {
        if !self.plan.options.uses_erasure_coding() || self.plan.options.may_keep_strips() {
            return;
        }
        self.run_until("strips or replicas are left over", |world| {
            world.servers.iter().all(|server| {
                let Some(node) = &server.node else { return true };
                let strips = node.strips_after(ChunkHandle::HOLE).map(|held| held.strip);
                let replicas = node.chunks_after(ChunkHandle::HOLE).map(|held| held.config.handle);
                strips.chain(replicas).all(|copy| world.may_keep_copy(server.id, copy))
            })
        });
    }

    fn may_keep_copy(&self, store: StoreId, copy: ChunkHandle) -> bool {
        let Ok(config) = self.masters.state.storage().config(copy.chunk()) else { return false };
        let is_used = match copy.position() {
            Some(position) => config.code().is_some() && config.members.get(position) == Some(&store),
            None => config.code().is_none(),
        };
        // Old copies stay while a chunk lacks some of its stores.
        is_used || config.members.iter().any(|member| self.servers.is_lost(*member))
    }
}
