//! Everything that happens in the simulator is an `Event`. It waits in the `EventQueue` until its time.

use super::direct_reads::DataLocation;
use super::parts::server::DiskImage;
use chunkserver_core::io::{DiskOp, Input, MasterQuery};
use chunkserver_core::renewal::HeartbeatAnswer;
use common::fence::EnforcedFences;
use common::wire::chunk_master::ReplicaRemoval;
use common::{SessionId, Time};
use std::collections::BTreeMap;

/// Events by their time, and then by the order in which they were added.
#[derive(Default)]
pub(super) struct EventQueue {
    events: BTreeMap<(Time, u64), Event>,
    added: u64,
}

impl EventQueue {
    pub fn schedule(&mut self, at: Time, event: Event) {
        self.added += 1;
        self.events.insert((at, self.added), event);
    }

    /// Removes the earliest event, and returns it with its time.
    pub fn pop(&mut self) -> Option<(Time, Event)> {
        self.events.pop_first().map(|((at, _), event)| (at, event))
    }
}

/// An event in virtual time. `incarnation` changes with each kill and restart of the store's process.
pub(super) enum Event {
    /// A fault, by its number in the plan.
    Fault {
        number: usize,
    },
    StoreInput {
        store: usize,
        incarnation: u64,
        input: Box<Input>,
    },
    /// A disk carries out an operation.
    Disk {
        store: usize,
        incarnation: u64,
        op: DiskOp,
    },
    /// The deadline of a store has come.
    Wake {
        store: usize,
        incarnation: u64,
    },
    /// A killed store is started again.
    Restart {
        store: usize,
    },
    /// A writer begins its next write, or repeats the last one.
    WriterStep {
        client: usize,
    },
    /// A client creates a file without a name.
    BeginPut,
    /// A put goes on, and a reader looks for its file.
    PutStep {
        number: usize,
    },
    /// A reader asks for acknowledged data.
    Read,
    /// A reader asks for a longer range.
    RangeRead,
    /// A reader asks where data is on a store's disk.
    Locate,
    /// A client that knows where data is on a store's disk reads it directly.
    DirectRead {
        store: usize,
        incarnation: u64,
        location: Box<DataLocation>,
    },
    Register {
        store: usize,
        incarnation: u64,
    },
    /// The next heartbeat of a store is due.
    SendHeartbeat {
        store: usize,
        incarnation: u64,
        session: SessionId,
    },
    /// An extra heartbeat is due, so that erasure coding jobs and fences advance sooner.
    EarlyHeartbeat {
        store: usize,
        incarnation: u64,
        session: SessionId,
    },
    /// A heartbeat arrives at the masters.
    Heartbeat {
        store: usize,
        incarnation: u64,
        session: SessionId,
        sent: Time,
        confirmed: Vec<ReplicaRemoval>,
        snapshot: u64,
        fences: EnforcedFences,
    },
    /// The reply to a heartbeat arrives at the store.
    HeartbeatAnswer {
        store: usize,
        incarnation: u64,
        answer: Box<HeartbeatAnswer>,
    },
    /// The store learns that its lease has ended.
    LeaseExpired {
        store: usize,
        incarnation: u64,
        session: SessionId,
    },
    /// A request to the masters, sent under this lease.
    MasterRequest {
        store: usize,
        incarnation: u64,
        session: SessionId,
        ask: MasterQuery,
        since: Time,
    },
    /// A request reaches the masters after it has timed out at the store.
    AbandonedRequest {
        store: usize,
        session: SessionId,
        ask: MasterQuery,
    },
    /// A client's clone request times out.
    CloneTimeout {
        number: u64,
    },
    /// A truncating client's request times out.
    TruncationTimeout {
        number: usize,
    },
    /// The leader runs its background tasks.
    LeaderTick,
    /// The store's disk has been hanging for so long that it goes out of service.
    SelfFence {
        store: usize,
        incarnation: u64,
    },
    /// The drain of a server ends.
    Undrain {
        store: usize,
    },
    /// A store is declared lost.
    DeclareLost {
        store: usize,
    },
    /// The image replaces the store's disk.
    RollBackDisk {
        store: usize,
        image: Box<DiskImage>,
    },
    /// A new master recovers the cluster after the loss of all masters.
    RecoverMasters,
}

impl Event {
    /// The store and incarnation that must still be running for the event to take effect.
    pub(super) fn target_process(&self) -> Option<(usize, u64)> {
        match self {
            Event::StoreInput { store, incarnation, .. }
            | Event::Disk { store, incarnation, .. }
            | Event::Wake { store, incarnation }
            | Event::Register { store, incarnation }
            | Event::SelfFence { store, incarnation }
            | Event::SendHeartbeat { store, incarnation, .. }
            | Event::EarlyHeartbeat { store, incarnation, .. }
            | Event::HeartbeatAnswer { store, incarnation, .. }
            | Event::LeaseExpired { store, incarnation, .. } => Some((*store, *incarnation)),
            // `Heartbeat` and `MasterRequest` name a process, but happen at the masters.
            _ => None,
        }
    }
}
