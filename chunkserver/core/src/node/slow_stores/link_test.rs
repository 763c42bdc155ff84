//! Measures how fast this store can send to a third one. The usual traffic does not show that: a slow store
//! sets the pace of its whole chain, and a slow connection can be the fault of either end.

use super::{SLOW_FACTOR, per_second};
use crate::io::{Outbox, Output};
use bytes::Bytes;
use common::limits::PIECE_BYTES_MAX;
use common::wire::Piece;
use common::wire::chunk_chunk::Peer;
use common::{ChunkHandle, ClientId, RequestId, Span, StoreId, Time};

const FRAGMENT_BYTES: u64 = PIECE_BYTES_MAX as u64;
/// A test has 1/n of what the suspect moves in a second, which outlasts the burst of a limited link.
const SIZE_DIVISOR: u64 = 25;
const FRAGMENTS_MAX: u64 = 16;
/// While the links prove to be about equal, tests take 1/n of their time, or else pause for `PAUSE_MAX`.
const PAUSE_FACTOR: u64 = 200;
const PAUSE_MAX: Span = Span::from_ms(30_000);
const RESULT_VALID_FOR: Span = Span::from_ms(1200);
/// A test without an answer is forgotten after this time.
const LOST_AFTER: Span = Span::from_ms(10_000);

#[derive(Clone, Copy, Debug)]
struct Running {
    to: StoreId,
    began: Time,
    fragments: u16,
}

#[derive(Clone, Copy, Debug)]
struct Measured {
    to: StoreId,
    at: Time,
    rate: u64,
}

/// All rates are in bytes a second.
#[derive(Clone, Debug, Default)]
pub(super) struct LinkTest {
    number: u64,
    /// The rate of the suspect for which the last test was made.
    suspect_rate: u64,
    running: Option<Running>,
    measured: Option<Measured>,
    paused_until: Time,
}

impl LinkTest {
    /// The rate that was just measured to a store other than this one, or 0.
    pub fn rate_besides(&self, now: Time, store: StoreId) -> u64 {
        let valid = self.measured.filter(|test| test.to != store && now.since(test.at) < RESULT_VALID_FOR);
        valid.map_or(0, |test| test.rate)
    }

    /// Sends a test to the next of these stores. A suspect that has become much slower ends a pause.
    pub fn begin_if_due(&mut self, now: Time, stores: &[StoreId], suspect_rate: u64, out: &mut Outbox) {
        let is_running = self.running.is_some_and(|test| now.since(test.began) < LOST_AFTER);
        let is_paused = now < self.paused_until && suspect_rate > self.suspect_rate / 2;
        if is_running || is_paused || stores.is_empty() {
            return;
        }
        self.number += 1;
        self.suspect_rate = suspect_rate;
        let to = stores[self.number as usize % stores.len()];
        let fragments = (suspect_rate / SIZE_DIVISOR / FRAGMENT_BYTES).clamp(1, FRAGMENTS_MAX) as u16;
        self.running = Some(Running { to, began: now, fragments });

        // A store refuses the fragments of an empty write as soon as they have arrived.
        let data = Bytes::from(vec![0; PIECE_BYTES_MAX]);
        let piece = Piece::of(&data);
        let request = self.request();
        let handle = ChunkHandle::HOLE;
        for index in 0..fragments {
            let msg = Peer::Forward { request, handle, index, total: 0, chain: vec![], piece: piece.clone() };
            out.push(Output::Peer { to, msg, data: vec![data.clone()] });
        }
    }

    pub fn on_refusal(&mut self, now: Time, from: StoreId, request: RequestId, index: u16) {
        let expected = self.request();
        let is_last = |test: &mut Running| (from, request, index) == (test.to, expected, test.fragments - 1);
        let Some(test) = self.running.take_if(is_last) else { return };
        let took = now.since(test.began);
        let rate = per_second(u64::from(test.fragments) * FRAGMENT_BYTES, took);
        self.measured = Some(Measured { to: from, at: now, rate });

        let is_about_equal = rate / SLOW_FACTOR < self.suspect_rate / 2;
        let pause = if is_about_equal { took.0.saturating_mul(PAUSE_FACTOR) } else { 0 };
        self.paused_until = now + Span(pause).min(PAUSE_MAX);
    }

    fn request(&self) -> RequestId {
        RequestId { client: ClientId(0), seq: self.number }
    }
}
