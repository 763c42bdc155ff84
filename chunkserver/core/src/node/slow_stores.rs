//! Finds the stores that are much slower than the others, and reports them to the masters. That writes wait
//! for a store proves nothing, since a cluster under load always has a bottleneck. It is only the reason to
//! compare: a store is slow if others need a small part of its time for the same work.
//!
//! This file connects the `Judge` to the node. It needs no timer, since each wait causes regular steps.

mod disks;
mod judge;
mod link_test;
mod own_pace;

use crate::io::{Input, Output, QueryKind};
use crate::node::Node;
use common::wire::chunk_chunk::{ASK_PACE, Peer};
use common::wire::client_chunk::ClientChunk;
use common::{ChunkHandle, Span, StoreId, Time};
use judge::Judge;
use own_pace::OwnPace;
use std::collections::{BTreeMap, BTreeSet};

/// A store is slow if others are this many times as fast.
const SLOW_FACTOR: u64 = 5;
const SECOND: Span = Span::from_ms(1000);
/// The time between two comparisons.
const ROUND: Span = Span::from_ms(500);
const REPORT_INTERVAL: Span = Span::from_ms(100);
/// So many chunks are reported at a time.
const REPORTS_MAX: usize = 16;
/// A chunk counts as being written for this time after its last data.
const WRITTEN_FOR: Span = Span::from_ms(3000);
const WRITTEN_CHUNKS_MAX: usize = 256;

fn per_second(count: u64, period: Span) -> u64 {
    (u128::from(count) * u128::from(SECOND.0) / u128::from(period.0.max(1))).try_into().unwrap_or(u64::MAX)
}

#[derive(Clone, Debug, Default)]
pub(super) struct SlowStores {
    own: OwnPace,
    judge: Judge,
    /// The chunks that are being written, with the time of their last data.
    written: BTreeMap<ChunkHandle, Time>,
    next_round: Time,
    next_report: Time,
}

impl SlowStores {
    fn on_write(&mut self, now: Time, handle: ChunkHandle) {
        self.written.insert(handle, now);
        if self.written.len() > WRITTEN_CHUNKS_MAX {
            self.written.pop_first();
        }
    }
}

impl Node {
    /// Looks at an input, and returns what is left for the rest of the node.
    pub(super) fn watch_input(&mut self, input: Input) -> Input {
        if matches!(input, Input::BeginFlowControl) {
            self.slow_stores.get_or_insert_default();
        }
        let Node { chunks, cx, slow_stores: Some(watch), .. } = self else { return input };
        match &input {
            Input::Client { msg, data, .. } => {
                watch.own.on_received(data.len());
                if let ClientChunk::Push { handle, .. } | ClientChunk::Write { handle, .. } = msg {
                    watch.on_write(cx.now, *handle);
                }
            }
            Input::Peer { from, msg, .. } if *msg == ASK_PACE => {
                cx.send(*from, Peer::Pace(watch.own.pace()));
                return Input::Wake;
            }
            Input::Peer { from, msg, data, .. } => {
                if !data.is_empty() {
                    watch.own.on_received(data.len());
                }
                match msg {
                    Peer::Forward { handle, .. } | Peer::Apply { handle, .. } => {
                        watch.on_write(cx.now, *handle)
                    }
                    _ => watch.judge.on_message(cx.now, *from, msg, &mut cx.out),
                }
            }
            Input::PeerBacklog { peer, is_bulk: true, .. } => watch.judge.on_backlog(*peer),
            Input::MasterAnswer { handle, answer: Ok(config), .. } => {
                let known = chunks.get(*handle).filter(|chunk| chunk.epoch() < config.epoch);
                for store in known.into_iter().flat_map(|chunk| chunk.other_replicas(cx.id)) {
                    if !config.members.contains(&store) {
                        watch.judge.on_removed(cx.now, store);
                    }
                }
            }
            Input::HostTraffic { bytes_per_s } => watch.own.on_host_traffic(*bytes_per_s),
            _ => {}
        }
        input
    }

    /// Ends a step, whose outputs begin at this index.
    pub(super) fn watch_speeds(&mut self, first_output: usize) {
        let Node { chunks, cx, slow_stores: Some(watch), .. } = self else { return };
        let now = cx.now;
        for output in cx.out.iter().skip(first_output) {
            match output {
                Output::Peer { msg: Peer::Forward { total: 0, .. }, .. } => {}
                Output::Peer { to, data, .. } if !data.is_empty() => watch.own.on_sent(Some(*to), data),
                Output::Reply { data, .. } => watch.own.on_sent(None, data),
                _ => {}
            }
        }

        if now >= watch.next_round {
            watch.next_round = now + ROUND;
            watch.own.end_round(now, cx.store.queue.take_work(), cx.store.queue.is_seeking());
            // Behind a slow store, a commit can wait for longer than its chunk counts as being written.
            cx.lists.busy.iter().for_each(|handle| watch.on_write(now, *handle));
            watch.written.retain(|_, at| now.since(*at) < WRITTEN_FOR);
            let written = watch.written.keys().filter_map(|handle| chunks.get(*handle));
            let partners = written.flat_map(|chunk| chunk.other_replicas(cx.id)).collect();
            let lagging = cx.peers.stragglers.lagging(now).collect();
            watch.judge.end_round(now, cx.id, &watch.own, partners, lagging, &mut cx.out);
        }
        if now >= watch.next_report {
            watch.next_report = now + REPORT_INTERVAL;
            self.bypass_slow_stores();
            self.report_slow_stores();
        }
    }

    /// A slow store still makes progress, so its chains would fill the window for all other writes.
    fn bypass_slow_stores(&mut self) {
        let Node { cx, slow_stores: Some(watch), .. } = self else { return };
        cx.peers.slow = watch.judge.bypassed(cx.now).collect();
        for store in cx.peers.slow.clone() {
            let waiting = cx.staged.abort_chains_through(store);
            cx.break_chains(waiting);
        }
    }

    /// Only a primary can report a replica to the masters, so any other store tells the primary.
    fn report_slow_stores(&mut self) {
        let Node { chunks, cx, slow_stores: Some(watch), .. } = self else { return };
        let mut reports = vec![];
        let mut primaries: BTreeSet<(StoreId, StoreId)> = BTreeSet::new();
        for suspect in watch.judge.slow_stores(cx.now) {
            let written = watch.written.keys().filter_map(|handle| chunks.get(*handle));
            for chunk in written.filter(|chunk| chunk.config().members.contains(&suspect)) {
                let primary = chunk.config().primary;
                if chunk.primary().is_some_and(|primary| primary.is_serving()) {
                    reports.push((watch.written[&chunk.handle()], chunk.handle(), suspect));
                } else if watch.judge.may_tell(primary, suspect) {
                    primaries.insert((primary, suspect));
                }
            }
        }

        for (primary, suspect) in primaries {
            cx.send(primary, Peer::SlowStore { suspect });
        }
        reports.sort_unstable();
        for (_, handle, suspect) in reports.into_iter().rev().take(REPORTS_MAX) {
            self.with_primary(handle, |_, chunk, cx| {
                chunk.query_masters(QueryKind::Slow { epoch: chunk.epoch(), suspect }, cx)
            });
        }
    }
}

#[cfg(test)]
mod tests;
