//! Decides in rounds which stores are slow. Without one of these signs, it sends no message.
//!
//! | Sign | The store is slow if |
//! |---|---|
//! | This store's disk keeps writers waiting | Most partners' disks are much faster |
//! | Data for a partner is backed up | A third store takes much more than the partner's host moves |
//! | Commits wait for one partner alone | The same, unless its disk is busy and about as fast as the others |
//!
//! The partners are the other replicas of the chunks that are being written.

use super::link_test::LinkTest;
use super::own_pace::OwnPace;
use super::{ROUND, SLOW_FACTOR, disks};
use crate::io::{Outbox, Output};
use common::limits::SUSPECTED_MS;
use common::wire::chunk_chunk::{ASK_PACE, Pace, Peer};
use common::{ChunkHandle, Span, StoreId, Time};
use std::collections::{BTreeMap, BTreeSet};

/// A store must be slow in so many rounds in a row, since a single lost packet costs 0.2 s, or even 1 s.
const ROUNDS_MIN: u32 = 3;
/// The number if this store's own link may be full. TCP shares such a link unevenly for seconds.
const FULL_LINK_ROUNDS_MIN: u32 = 10;
/// Data is backed up if so many of a round's five samples say so.
const BACKLOGS_MIN: u32 = 3;
const ANSWER_VALID_FOR: Span = Span::from_ms(1500);
/// So many partners are asked for the comparison of disks.
const COMPARED_MAX: usize = 6;
/// A host counts as moving at least this many bytes a second.
const LINK_BYTES_MIN: u64 = 32 << 10;
/// A finding that the masters have believed holds for this time. Once writes bypass the store, they fill the
/// other links, and no comparison shows the difference.
const BYPASS_FOR: Span = Span::from_ms(SUSPECTED_MS);

#[derive(Clone, Copy, Debug)]
struct Answer {
    at: Time,
    /// `None` from a store of an earlier build.
    pace: Option<Pace>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Judge {
    /// The samples of this round that have shown a backlog.
    backlogs: BTreeMap<StoreId, u32>,
    /// The partners with a sign in the last round, and those without.
    awaited: BTreeSet<StoreId>,
    unawaited: Vec<StoreId>,
    answers: BTreeMap<StoreId, Answer>,
    test: LinkTest,
    /// In how many rounds in a row a store has been slow.
    streaks: BTreeMap<StoreId, u32>,
    found: BTreeSet<StoreId>,
    /// The stores that others have found slow, and when they last said so.
    told: BTreeMap<StoreId, Time>,
    /// The slow stores that the masters have removed from a chunk, and when they first did.
    bypassed: BTreeMap<StoreId, Time>,
}

impl Judge {
    pub fn slow_stores(&self, now: Time) -> BTreeSet<StoreId> {
        let told = self.told.iter().filter(|(_, at)| now.since(**at) < ROUND).map(|(store, _)| store);
        self.found.iter().chain(told).copied().chain(self.bypassed(now)).collect()
    }

    pub fn bypassed(&self, now: Time) -> impl Iterator<Item = StoreId> {
        self.bypassed.iter().filter(move |(_, at)| now.since(**at) < BYPASS_FOR).map(|(store, _)| *store)
    }

    /// The masters have removed a store from a chunk. A bypass leads to more of that, so these do not prolong it.
    pub fn on_removed(&mut self, now: Time, store: StoreId) {
        if self.slow_stores(now).contains(&store) && !self.bypassed(now).any(|id| id == store) {
            self.bypassed.insert(store, now);
        }
    }

    /// Whether to send `SlowStore`. An earlier build does not know it, and hearsay could go round for ever.
    pub fn may_tell(&self, to: StoreId, suspect: StoreId) -> bool {
        self.found.contains(&suspect) && self.pace_of(to).is_some()
    }

    pub fn on_backlog(&mut self, peer: StoreId) {
        *self.backlogs.entry(peer).or_default() += 1;
    }

    pub fn on_message(&mut self, now: Time, from: StoreId, msg: &Peer, out: &mut Outbox) {
        match *msg {
            Peer::Pace(pace) => self.on_answer(now, from, Some(pace), out),
            Peer::LastRecord { handle: ChunkHandle::HOLE, .. } => self.on_answer(now, from, None, out),
            Peer::PieceStaged { request, index, refused: Some(_) } => {
                self.test.on_refusal(now, from, request, index)
            }
            Peer::SlowStore { suspect } => _ = self.told.insert(suspect, now),
            _ => {}
        }
    }

    fn on_answer(&mut self, now: Time, from: StoreId, pace: Option<Pace>, out: &mut Outbox) {
        self.answers.insert(from, Answer { at: now, pace });
        // Beside a bypass, a test would find the links about equal, and the next one would have to wait for long.
        if let Some(pace) = pace.filter(|_| self.awaited.contains(&from) && self.bypassed.is_empty()) {
            self.test.begin_if_due(now, &self.unawaited, pace.link_bytes.max(LINK_BYTES_MIN), out);
        }
    }

    fn pace_of(&self, store: StoreId) -> Option<Pace> {
        self.answers.get(&store)?.pace
    }

    fn paces_besides(&self, store: StoreId) -> impl Iterator<Item = Pace> {
        self.answers.iter().filter(move |(id, _)| **id != store).filter_map(|(_, answer)| answer.pace)
    }

    /// Judges by the answers to the last round, and asks again.
    pub fn end_round(
        &mut self,
        now: Time,
        own_id: StoreId,
        own: &OwnPace,
        partners: BTreeSet<StoreId>,
        lagging: BTreeSet<StoreId>,
        out: &mut Outbox,
    ) {
        self.answers.retain(|_, answer| now.since(answer.at) < ANSWER_VALID_FOR);
        self.told.retain(|_, at| now.since(*at) < ROUND);
        self.bypassed.retain(|_, at| now.since(*at) < BYPASS_FOR);
        self.sort_partners(own, &partners, &lagging);

        let is_disk_awaited = disks::keeps_writers_waiting(&own.pace());
        let is_disk_slow = is_disk_awaited && disks::is_slow(&own.pace(), self.paces_besides(own_id));
        let slow_partners =
            self.awaited.iter().filter_map(|&id| Some((id, self.rounds_to_convict(now, id, own, &lagging)?)));
        let slow: Vec<_> = slow_partners.chain(is_disk_slow.then_some((own_id, ROUNDS_MIN))).collect();
        self.streaks = slow.iter().map(|(id, _)| (*id, self.streaks.get(id).map_or(1, |n| n + 1))).collect();
        self.found =
            slow.iter().filter(|(id, rounds)| self.streaks[id] >= *rounds).map(|(id, _)| *id).collect();

        // Before a verdict, all partners are asked, since any of them may be a primary that has to be told.
        let compared = if is_disk_awaited || !lagging.is_empty() { COMPARED_MAX } else { 0 };
        for (index, to) in partners.into_iter().enumerate() {
            if index < compared || !slow.is_empty() || self.awaited.contains(&to) || lagging.contains(&to) {
                out.push(Output::Peer { to, msg: ASK_PACE, data: vec![] });
            }
        }
    }

    fn sort_partners(&mut self, own: &OwnPace, partners: &BTreeSet<StoreId>, lagging: &BTreeSet<StoreId>) {
        let backlogs = std::mem::take(&mut self.backlogs);
        let is_backed_up = |store: &StoreId| backlogs.get(store).is_some_and(|count| *count >= BACKLOGS_MIN);
        let has_busy_disk = |store: StoreId| {
            let others = self.paces_besides(store).chain([own.pace()]);
            self.pace_of(store).is_some_and(|pace| disks::is_busy(&pace) && !disks::is_slow(&pace, others))
        };
        // If many partners lag, the cause is rather at this store.
        let are_few = lagging.len() <= (partners.len() / 3).max(1);
        let lags = |store: &StoreId| are_few && lagging.contains(store) && !has_busy_disk(*store);
        self.awaited = partners.iter().copied().filter(|store| is_backed_up(store) || lags(store)).collect();
        self.unawaited = partners.difference(&self.awaited).copied().collect();
    }

    /// If an awaited partner is slow in this round, returns how many such rounds a verdict needs.
    fn rounds_to_convict(
        &self,
        now: Time,
        store: StoreId,
        own: &OwnPace,
        lagging: &BTreeSet<StoreId>,
    ) -> Option<u32> {
        let Some(pace) = self.answers.get(&store)?.pace else {
            // An earlier build does not say whether it is busy.
            return lagging.contains(&store).then_some(FULL_LINK_ROUNDS_MIN);
        };
        let possible = self.test.rate_besides(now, store).max(own.best_rate_besides(store));
        let may_be_full = own.pace().link_bytes > possible / 2;
        let rounds = if may_be_full { FULL_LINK_ROUNDS_MIN } else { ROUNDS_MIN };
        (pace.link_bytes.max(LINK_BYTES_MIN) < possible / SLOW_FACTOR).then_some(rounds)
    }
}
