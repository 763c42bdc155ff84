//! The primary's last step in the conversion of a chunk: it asks the masters to switch to the strips. From
//! then on it admits no write until they have answered, since they could carry out the switch later, and the
//! strips would lack the write.

use crate::context::{Context, Timer};
use crate::io::QueryKind;
use crate::replica::{ChunkMut, Primary, ReplicaMut};
use common::limits::WRITE_PAUSE_MS;
use common::wire::strips::Label;
use common::{Epoch, Mutant};

impl ReplicaMut<'_> {
    /// Starts the takeover that makes this store the primary in this epoch, if needed. Returns whether the
    /// takeover is complete.
    pub fn ensure_primary(&mut self, epoch: Epoch, cx: &mut Context) -> bool {
        let chunk = &mut self.chunk;
        match self.primary.as_deref() {
            _ if chunk.epoch() < epoch => chunk.query_masters(QueryKind::Confirm, cx),
            _ if !chunk.has_primary(cx.id, epoch) || chunk.state.removed => {}
            Some(primary) => return primary.is_serving(),
            None => chunk.query_masters(QueryKind::Takeover { epoch }, cx),
        }
        false
    }

    /// Pauses writes and asks for the switch, if the label names the chunk's last record. Returns whether the
    /// masters were asked, now or before.
    pub fn request_switch(&mut self, label: &Label, cx: &mut Context) -> bool {
        let chunk = &mut self.chunk;
        let Some(primary) = self.primary.as_deref_mut().filter(|_| chunk.epoch() == label.epoch) else {
            return false;
        };
        if primary.pauses.switch_length.is_some() {
            return true;
        }
        let is_last = chunk.state.last_committed == label.last && chunk.state.tail.is_empty()
            || Mutant::RecodedWithWrite.on();
        // Wait for any pending query, whose response could be mistaken for the response to the switch.
        if !is_last
            || !primary.is_authoritative(chunk)
            || primary.pauses.has_seal_fork_or_last_round()
            || chunk.has_open_query()
        {
            return false;
        }
        primary.pauses.switch_length = Some(label.length);
        primary.ask_for_switch(chunk, cx);
        true
    }
}

impl Primary {
    fn ask_for_switch(&self, chunk: &mut ChunkMut, cx: &mut Context) {
        if let Some(length) = self.pauses.switch_length {
            chunk.query_masters(QueryKind::Switch { epoch: chunk.epoch(), length }, cx);
            cx.timer_in(WRITE_PAUSE_MS, Timer::RetrySwitch(chunk.handle()));
        }
    }

    /// The masters have not decided about the switch in time, so they are asked again.
    pub fn on_switch_timer(&mut self, chunk: &mut ChunkMut, cx: &mut Context) {
        if Mutant::RecodedGoesOn.on() {
            self.end_switch(chunk, cx);
        }
        self.ask_for_switch(chunk, cx);
    }

    /// Resumes writes after the masters have finally refused the switch to strips. Returns whether writes
    /// were paused.
    pub fn end_switch(&mut self, chunk: &ChunkMut, cx: &mut Context) -> bool {
        self.pauses.switch_length.take().inspect(|_| chunk.resume(cx)).is_some()
    }
}
