//! Records events: in the masters' state, and in the log of the leader's process, where they have the target
//! `audit`.

use super::{LOG_RESERVED_BYTES, Master};
use common::Feature;
use common::wire::health::events::{EventKind, EventNote};
use master_core::events::Events;
use master_core::{Command, NewEvent};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of the last event that this process has logged.
#[derive(Default)]
pub struct EventLog(AtomicU64);

impl EventLog {
    /// Logs the events after this number that no other task has logged.
    pub fn log_after(&self, number: u64, events: &Events) {
        let logged = self.0.fetch_max(events.last_number(), Ordering::Relaxed);
        events.after(number.max(logged)).for_each(|event| log(&event.note));
    }
}

fn log(note: &EventNote) {
    match note.kind {
        EventKind::ProblemBegan(_) | EventKind::Refusal => tracing::warn!(target: "audit", "{note}"),
        _ => tracing::info!(target: "audit", "{note}"),
    }
}

impl Master {
    /// Whether events can enter the masters' state now. Otherwise only the log of this process has them.
    pub fn keeps_events(&self) -> bool {
        let has_space = !self.disk_space.is_low() || self.disk_space.log_left() >= LOG_RESERVED_BYTES;
        has_space && self.leader.state().has(Feature::Events)
    }

    /// Records an event. If `term` is given, the event is proposed only in that term.
    pub async fn record_event(&self, note: EventNote, term: Option<u64>) {
        let before = self.leader.state().journal().events().last_number();
        let command = Command::Event(Box::new(NewEvent { note: note.clone(), path: None, change: None }));
        if self.keeps_events() && self.leader.propose(command, term).await.is_ok() {
            self.event_log.log_after(before, self.leader.state().journal().events())
        } else {
            log(&note)
        }
    }

    /// Like `record_event`, but in the background.
    pub fn record_in_background(self: &Arc<Self>, note: EventNote) {
        let master = self.clone();
        common_net::task::spawn(async move { master.record_event(note, None).await });
    }
}
