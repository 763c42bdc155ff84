//! The primary of a chunk. It gives each write the next sequence number and sends it to all replicas at once.
//! When all of them have it durably, it commits the write and answers the client.
//!
//! This folder owns `Primary`, whose fields nothing else sees. Its handlers get the chunk beside it.

mod followers;
mod fork;
mod joining;
mod pauses;
mod seal;
mod silence;
mod survivor;
mod switch;
pub(crate) mod takeover;
mod truncations;
mod writes;

pub(crate) use joining::CopyRequest;
pub(crate) use writes::cached_reply;

use crate::context::{Context, WriteWaiter, refused};
use crate::replica::{Chunk, ReplicaMut};
use common::{Code, Mutant, RequestId, Serial, StoreId, Time};
use followers::Followers;
use pauses::WritePauses;
use std::collections::BTreeMap;
use takeover::TakeoverPhase;
use truncations::LengthRequests;

/// The state of a chunk's primary. It exists only in memory: after a restart, a takeover replaces it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Primary {
    phase: TakeoverPhase,
    followers: Followers,
    pauses: WritePauses,
    /// Nothing is committed before this time, since a removed replica may still serve reads of an older
    /// epoch.
    commit_not_before: Time,
    /// The requests of clients that wait for each write.
    write_waiters: BTreeMap<RequestId, Vec<WriteWaiter>>,
    /// The last record that was adopted in the takeover. Some of the adopted records may have been
    /// acknowledged to clients before, and the primary cannot tell which. So until all of them are committed,
    /// it serves no reads and answers no request for the commit point.
    adopted_upto: Serial,
    /// When the chunk last made progress: a commit, a step of a takeover, or the first write after a pause.
    progress_at: Time,
    /// The replica that was last reported to the masters as unresponsive.
    last_suspect: Option<StoreId>,
    /// According to the masters, snapshots up to this number need no fork of the chunk. `None` forces a query
    /// before the next write.
    checked_snapshot: Option<u64>,
    /// Requests for the chunk's length after a truncation.
    truncations: LengthRequests,
    /// According to the masters, no file contains the chunk any more, so no writes are admitted. A snapshot
    /// may still need the chunk.
    is_deleted: bool,
    /// The commit point that was last sent to all secondaries.
    sent_commit_point: Serial,
    /// The secondaries may not have the chunk yet, so each `Apply` contains its configuration.
    creates_replicas: bool,
}

impl Primary {
    fn new(members: &[StoreId], now: Time, safe_after: Time) -> Primary {
        let followers = Followers::new(members);
        Primary {
            followers,
            commit_not_before: safe_after,
            progress_at: now,
            checked_snapshot: Some(0),
            ..Primary::default()
        }
    }

    /// Whether the takeover is complete.
    pub fn is_serving(&self) -> bool {
        matches!(self.phase, TakeoverPhase::Serving)
    }

    /// Whether the primary knows every acknowledged write. It does not know them before it has committed the
    /// records that it adopted in the takeover.
    pub fn is_authoritative(&self, chunk: &Chunk) -> bool {
        self.is_serving() && (chunk.state.committed() >= self.adopted_upto || Mutant::ReadUnresolved.on())
    }

    pub fn is_deleted(&self) -> bool {
        self.is_deleted
    }
}

impl ReplicaMut<'_> {
    /// Becomes the primary of a new chunk. No replica has records of it, so no takeover is needed.
    pub fn lead_new_chunk(&mut self, now: Time) {
        let primary =
            Primary { creates_replicas: true, ..Primary::new(&self.chunk.config().members, now, now) };
        *self.primary = Some(Box::new(primary));
    }

    /// This store is no longer the chunk's primary. Refuses all requests that wait for an answer of the
    /// primary.
    pub fn step_down(&mut self, code: Code, cx: &mut Context) {
        let Some(primary) = self.primary.take() else { return };
        cx.lists.busy.remove(&self.chunk.handle());
        self.chunk.invalidate_token();
        let WritePauses { seal_waiters: sealing, forking, .. } = primary.pauses;
        let cloning = forking.into_iter().flat_map(|forking| forking.into_clients());
        let writing = primary.write_waiters.into_values().flatten().map(WriteWaiter::reply_to);
        let clients = writing.chain(sealing).chain(primary.truncations.into_clients()).chain(cloning);
        cx.reply_all(clients, refused(code, self.chunk.handle()));
    }
}
