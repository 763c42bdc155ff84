//! Writers that cannot reach single stores, and a client that reports primaries at random. The writers run the
//! decisions of the real client. Reports may move a primary, but must harm neither chunks nor stores.

use super::World;
use super::masters::Masters;
use client_core::reachability::{Failover, FailoverStep, Reachability};
use common::limits::MIN_REPLICAS;
use common::{ChunkHandle, StoreId, Time};
use master_core::leader::{PrimaryFailure, PrimaryReport, Reporter};
use rand::RngExt;
use std::collections::{BTreeMap, BTreeSet};

/// Probability of a false report in each round of the leader's background tasks.
const FALSE_REPORT_CHANCE: f64 = 0.3;

#[derive(Default)]
pub(super) struct ClientLinks {
    /// By writer and store: until when messages are lost.
    cut_until: BTreeMap<(usize, StoreId), Time>,
    paths: BTreeMap<(usize, StoreId), Reachability>,
    /// By writer and request number.
    failovers: BTreeMap<(usize, u64), Failover>,
    /// The stores from which reports have taken the role of primary, each with the leader's term.
    departures: BTreeSet<(u64, ChunkHandle, StoreId)>,
}

impl ClientLinks {
    pub fn cut(&mut self, writer: usize, store: StoreId, until: Time) {
        let end = self.cut_until.entry((writer, store)).or_default();
        *end = until.max(*end);
    }

    pub fn is_cut(&self, now: Time, writer: usize, store: StoreId) -> bool {
        self.cut_until.get(&(writer, store)).is_some_and(|until| now < *until)
    }
}

impl World {
    /// Takes a step in a writer's search for a primary that it can reach. Probes take no time.
    pub(super) fn fail_over(&mut self, writer: usize) {
        let now = self.now;
        let config = self.writers[writer].config.clone();
        let pending = self.writers[writer].pending.as_mut().expect("the writer repeats a write");
        // The chain may begin at the store that the writer cannot reach.
        pending.primary_only |= !pending.pushed;

        let ClientLinks { cut_until, paths, failovers, .. } = &mut self.client_links;
        let failover =
            failovers.entry((writer, pending.request.seq)).or_insert_with(|| Failover::new(pending.begun_at));
        let is_marked = paths.get(&(writer, config.primary)).is_some_and(|path| path.is_marked(now));
        let reach = |store: StoreId| {
            let path = paths.entry((writer, store)).or_default();
            if path.begin_probe(now) {
                path.end_probe(now, cut_until.get(&(writer, store)).is_none_or(|until| now >= *until));
            }
            path.reach(now)
        };
        let FailoverStep::MoveTo(to) = failover.step(now, &config, is_marked, reach) else { return };
        failover.on_decided(config.epoch, to);

        let failure = PrimaryFailure::Unreachable { to, may_write: true };
        let has_moved = self.report_primary(format!("writer {writer}"), config.handle, failure);
        self.stats.primary_moves += u64::from(has_moved);
        self.writers[writer].config = self.masters.config(config.handle);
    }

    /// Reports a random primary. The reports go on while any repair does, so a run in which they keep a repair
    /// from ending is stuck. The first chunk is spared, so that moves are left for its writers.
    pub(super) fn report_falsely(&mut self) {
        let state = &self.masters.state;
        let suspect = state.storage().all_stores().find(|(_, store)| store.suspected).map(|(id, _)| id);
        assert_eq!(suspect, None, "a store is suspected, although only clients are faulty");

        let goes_on = self.faults_left > 0
            || state.storage().draining().next().is_some()
            || state.storage().repairs().next().is_some();
        if !goes_on || self.handles.len() < 2 || !self.rng.random_bool(FALSE_REPORT_CHANCE) {
            return;
        }
        let handle = self.handles[self.rng.random_range(1..self.handles.len())];
        let to = self.servers[self.rng.random_range(0..self.servers.len())].id;
        let failure = if self.rng.random_bool(0.2) {
            PrimaryFailure::Silent { may_write: true }
        } else {
            PrimaryFailure::Unreachable { to, may_write: true }
        };
        if !self.masters.is_deleted(handle) {
            self.report_primary("the faulty client".into(), handle, failure);
        }
    }

    /// Passes a report to the leader, and checks its effect. Returns whether the primary has changed.
    fn report_primary(&mut self, host: String, handle: ChunkHandle, failure: PrimaryFailure) -> bool {
        let before = self.masters.config(handle);
        let reporter = Reporter { principal: None, host };
        let report = PrimaryReport { reporter, handle, epoch: before.epoch, failure };
        let Masters { state, leader, .. } = &mut self.masters;
        let term = leader.term();
        let decision = leader.on_primary_report(self.now, state, &report);
        self.trace.push(format!("{} {report:?} {decision:?}", self.now.0));
        self.carry_out(decision);

        let after = self.masters.config(handle);
        if after.epoch == before.epoch {
            return false;
        }
        assert_eq!(after.members.len(), before.members.len(), "a client has removed a replica of {handle}");
        assert!(
            after.members.len() > MIN_REPLICAS,
            "the new primary of {handle} cannot do without the old one"
        );
        let departures = &mut self.client_links.departures;
        departures.insert((term, handle, before.primary));
        assert!(
            !departures.contains(&(term, handle, after.primary)),
            "the primary of {handle} has moved back"
        );
        true
    }
}
