//! The links between stores. The caller draws the delay of a message. `Network` keeps the messages of each
//! `Connection` in order, and holds them back or drops them during a `ConnectionFault`.

use common::{Span, Time};
use std::collections::BTreeMap;

/// A one-way network failure between two stores.
pub(in crate::world) struct ConnectionFault {
    pub from: usize,
    pub to: usize,
    pub until: Time,
    pub disconnects: bool,
}

/// One direction of a connection between two stores. Bulk data has a connection of its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::world) struct Connection {
    pub from: usize,
    pub to: usize,
    pub bulk: bool,
}

#[derive(Default)]
pub(in crate::world) struct Network {
    faults: Vec<ConnectionFault>,
    last_arrival: BTreeMap<Connection, Time>,
}

impl Network {
    /// Returns when a message arrives, which is not before `earliest`, or `None` if it is lost.
    pub fn send(&mut self, now: Time, connection: Connection, earliest: Time) -> Option<Time> {
        let last = self.last_arrival.get(&connection).copied().unwrap_or(Time(0));
        let mut at = earliest.max(last + Span(1));

        let Connection { from, to, .. } = connection;
        if let Some(cut) = self.faults.iter().find(|c| c.from == from && c.to == to && now < c.until) {
            if cut.disconnects {
                return None;
            }
            at = at.max(cut.until);
        }

        self.last_arrival.insert(connection, at);
        Some(at)
    }

    pub fn cut(&mut self, fault: ConnectionFault) {
        self.faults.push(fault);
    }

    /// Removes the faults that are over, and returns them.
    pub fn end_expired_faults(&mut self, now: Time) -> Vec<ConnectionFault> {
        self.faults.extract_if(.., |fault| fault.until <= now).collect()
    }

    pub fn is_healthy(&self) -> bool {
        self.faults.is_empty()
    }
}
