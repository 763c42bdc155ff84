//! Creates a fork on one replica: a new chunk that refers to the same disk blocks. `primary/fork.rs` decides
//! when.

use crate::context::{Context, Task};
use crate::replica::{ChunkMut, ReplicaMut};
use crate::store::OnDurable;
use crate::store::format::Record;
use common::wire::ChunkConfig;
use common::wire::chunk_chunk::{LogPoint, Peer};
use common::{ChunkHandle, Code, Epoch, Mutant, StoreId};

/// Whether a fork exists on this store, and may still be created. The node looks this up, since a handler
/// sees no other chunk.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ForkTarget {
    /// The length of the fork in bytes, if it exists.
    pub length: Option<u64>,
    /// The fork has or may have had a tombstone, so it must not be created.
    pub is_deleted: bool,
}

impl ChunkMut<'_> {
    /// Creates a fork of a chunk without uncommitted writes. If it exists already, only confirms it again.
    pub(super) fn make_fork(&mut self, config: ChunkConfig, target: ForkTarget, cx: &mut Context) {
        let handle = self.handle();
        let point = self.state.last_committed;
        let ticket = OnDurable::Forked { of: handle, epoch: self.epoch(), to: config.handle };
        // A replay of the log must find the chunk in the same state.
        self.logged_commit = point.1;
        cx.store.record(&Record::Committed { handle, serial: point.1 }, OnDurable::None);
        if target.length.is_some() {
            return cx.store.record(&Record::Committed { handle, serial: point.1 }, ticket);
        }
        let state = Box::new(self.state.fork(config.clone()));
        for blocks in state.blocks() {
            cx.store.alloc.add_reference(blocks);
        }
        cx.store.record(&Record::Fork { handle, point, config }, ticket);
        cx.defer(Task::AddFork { state, has_unsaved_checksums: self.has_unsaved_checksums });
    }
}

impl ReplicaMut<'_> {
    /// The primary requests a fork of the chunk as of the write `point`.
    pub fn on_fork(
        &mut self,
        from: StoreId,
        epoch: Epoch,
        point: LogPoint,
        config: ChunkConfig,
        target: ForkTarget,
        cx: &mut Context,
    ) {
        let chunk = &mut self.chunk;
        let to = config.handle;
        let follows = chunk.has_primary(from, epoch) && !chunk.state.removed;
        if !follows || config.members != chunk.config().members || cx.tombstones.contains(to) {
            return;
        }
        if target.is_deleted {
            // The refusal leads to a new epoch, in which the masters assign the fork another handle.
            return chunk.refuse_apply(from, Code::NoSuchChunk, cx);
        }
        chunk.commit_up_to(point.1, cx);
        let is_drained =
            chunk.state.last_committed == point && chunk.state.tail.is_empty() || Mutant::ForkWithTail.on();
        // If this replica has not committed everything yet, the primary repeats its request.
        if is_drained && config.sealed == Some(chunk.state.length as u64) {
            chunk.make_fork(config, target, cx);
            if Mutant::ForkEarly.on() {
                self.on_fork_durable(epoch, to, target, cx);
            }
        }
    }

    pub fn on_fork_durable(&mut self, epoch: Epoch, to: ChunkHandle, target: ForkTarget, cx: &mut Context) {
        let chunk = &mut self.chunk;
        match self.primary {
            _ if chunk.epoch() != epoch => {}
            Some(primary) => primary.on_forked(chunk, cx.id, epoch, to, target, cx),
            None => cx.send(chunk.config().primary, Peer::Forked { handle: chunk.handle(), epoch, to }),
        }
    }
}
