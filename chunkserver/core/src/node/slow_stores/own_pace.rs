//! Measures what this store has done in its last two rounds.

use super::per_second;
use bytes::Bytes;
use common::limits::{BLOCK_BYTES, PIECE_BYTES_MAX};
use common::wire::chunk_chunk::{DiskWork, Pace};
use common::{StoreId, Time};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default)]
struct Round {
    began: Time,
    received_bytes: u64,
    /// By the receiving store. `None` stands for all clients.
    sent_bytes: BTreeMap<Option<StoreId>, u64>,
    disk: DiskWork,
}

#[derive(Clone, Debug, Default)]
pub(super) struct OwnPace {
    present: Round,
    last: Round,
    host_bytes_per_s: Option<u64>,
    pace: Pace,
}

impl OwnPace {
    pub fn pace(&self) -> Pace {
        self.pace
    }

    /// The highest rate at which the last round sent data to a store other than this one.
    pub fn best_rate_besides(&self, store: StoreId) -> u64 {
        let others = self.last.sent_bytes.iter().filter(|(to, _)| to.is_some_and(|to| to != store));
        per_second(
            others.map(|(_, bytes)| *bytes).max().unwrap_or(0),
            self.present.began.since(self.last.began),
        )
    }

    /// A request counts as a block at least, since many small ones keep a store busy, too.
    pub fn on_received(&mut self, bytes: usize) {
        self.present.received_bytes += bytes.max(BLOCK_BYTES) as u64;
    }

    pub fn on_sent(&mut self, to: Option<StoreId>, data: &[Bytes]) {
        *self.present.sent_bytes.entry(to).or_default() += data.iter().map(Bytes::len).sum::<usize>() as u64;
    }

    pub fn on_host_traffic(&mut self, bytes_per_s: u64) {
        self.host_bytes_per_s = Some(bytes_per_s);
    }

    pub fn end_round(&mut self, now: Time, disk: DiskWork, is_seeking: bool) {
        let ended = Round { disk, ..std::mem::take(&mut self.present) };
        let rate = |count: fn(&Round) -> u64| {
            per_second(count(&self.last).saturating_add(count(&ended)), now.since(self.last.began))
        };
        let own_bytes = rate(|round| round.received_bytes).max(rate(|round| round.sent_bytes.values().sum()));
        let disk = DiskWork {
            busy_ns: rate(|round| round.disk.busy_ns),
            waited_ns: rate(|round| round.disk.waited_ns),
            writes: rate(|round| round.disk.writes),
            written_bytes: rate(|round| round.disk.written_bytes),
            reads: rate(|round| round.disk.reads),
            read_bytes: rate(|round| round.disk.read_bytes),
            jumps: rate(|round| round.disk.jumps),
        };
        // Without the host's counters, a fragment shows only when it is complete.
        let link_bytes = own_bytes.max(self.host_bytes_per_s.unwrap_or(PIECE_BYTES_MAX as u64));
        self.pace = Pace { link_bytes, disk, is_seeking };
        self.last = ended;
        self.present.began = now;
    }
}
