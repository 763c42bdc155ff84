//! Fences make the stores refuse writes from a range of client ids.
//!
//! A mount's ids consist of a random prefix (64 bits), the worker's number (32) and a unique number (32). A
//! fence is an id, and covers all ids with the same prefix up to itself. A mount holds its locks under its
//! highest id, so fencing that id stops all its writes, and no id has to be registered. The random ids of
//! other clients have no mount's prefix.

use crate::limits::FENCES_MAX;
use crate::{ChunkHandle, ClientId};
use bincode::{Decode, Encode};
use std::collections::BTreeMap;

/// The number that no worker of a mount reaches, and that marks the ids of a receiver of snapshots.
const REVOCABLE_WORKER: u32 = u32::MAX - 1;

/// The ids under which one worker of a mount writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WriterIds {
    mount_prefix: u64,
    worker: u32,
}

impl WriterIds {
    /// The ids of the first worker of the mount with this random prefix.
    pub fn first(family: u64) -> WriterIds {
        WriterIds { mount_prefix: family, worker: 0 }
    }

    /// The ids of a client that a fence stops for good, also at the masters.
    pub fn revocable(prefix: u64) -> WriterIds {
        WriterIds { mount_prefix: prefix, worker: REVOCABLE_WORKER }
    }

    pub fn is_revocable(self) -> bool {
        self.worker == REVOCABLE_WORKER
    }

    /// The id range of the worker that uses `id`.
    pub fn of(id: ClientId) -> WriterIds {
        WriterIds { mount_prefix: mount_prefix_of(id), worker: (id.0 >> 32) as u32 }
    }

    /// The ids of the first worker that writes under the locks of this holder.
    pub fn of_holder(holder: ClientId) -> WriterIds {
        WriterIds::first(mount_prefix_of(holder))
    }

    /// The ids of the next worker.
    pub fn next(self) -> WriterIds {
        WriterIds { worker: self.worker.saturating_add(1), ..self }
    }

    /// The id with this number within the worker's range.
    pub fn id(self, number: u32) -> ClientId {
        ClientId(u128::from(self.mount_prefix) << 64 | u128::from(self.worker) << 32 | u128::from(number))
    }

    /// The fence that stops this worker and those before it.
    pub fn fence(self) -> ClientId {
        self.id(u32::MAX)
    }

    /// The id under which all workers of the mount hold locks.
    pub fn holder(self) -> ClientId {
        WriterIds { worker: u32::MAX, ..self }.fence()
    }

    /// Whether writes under these ids stop when this holder is fenced.
    pub fn belong_to(self, holder: ClientId) -> bool {
        fence_covers(holder, self.id(0))
    }
}

fn mount_prefix_of(id: ClientId) -> u64 {
    (id.0 >> 64) as u64
}

pub fn fence_covers(fence: ClientId, id: ClientId) -> bool {
    mount_prefix_of(fence) == mount_prefix_of(id) && id <= fence
}

/// The id under which a fenced holder gets its locks back. It follows from the former id, so the masters find a
/// client that has missed their answer.
pub fn next_holder(holder: ClientId) -> ClientId {
    /// Any large odd number keeps the new prefix apart from those of other mounts.
    const PREFIX_STEP: u128 = 0x9e37_79b9_7f4a_7c15;
    ClientId(holder.0.wrapping_add(PREFIX_STEP << 64))
}

/// A fence in the masters' list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Fence {
    /// Later fences have higher numbers. The first has 1.
    pub number: u64,
    /// The mount's highest client id that this fence covers.
    pub last_id: ClientId,
}

/// The fencing state that a store reports in its heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct EnforcedFences {
    /// The store enforces the fences up to this number.
    pub last_number: u64,
    /// Writes that the store admitted before their client was fenced and has not committed yet: client and
    /// chunk.
    pub uncommitted_writes: Vec<(ClientId, ChunkHandle)>,
}

/// Whether a fence covers all workers of its mount, and their locks.
pub fn is_holder_fence(fence: ClientId) -> bool {
    WriterIds::of(fence).worker == u32::MAX
}

/// The latest fences, at most one per mount. Any client can add worker fences, so holder fences have a
/// separate limit of `FENCES_MAX`.
#[derive(Clone, Debug, Default)]
pub struct Fences {
    holder_fences: BTreeMap<u64, ClientId>,
    worker_fences: BTreeMap<u64, ClientId>,
    by_mount: BTreeMap<u64, Fence>,
    last_number: u64,
}

impl Fences {
    /// Adds a fence under the next number, unless an existing fence already covers `last`.
    pub fn add(&mut self, last: ClientId) {
        if self.covering(last).is_none() {
            self.restore(Fence { number: self.last_number + 1, last_id: last });
        }
    }

    /// Adds a fence that has its number already.
    pub fn restore(&mut self, fence: Fence) {
        self.last_number = self.last_number.max(fence.number);
        if let Some(replaced) = self.by_mount.insert(mount_prefix_of(fence.last_id), fence) {
            self.list_for(replaced).remove(&replaced.number);
        }
        let list = self.list_for(fence);
        list.insert(fence.number, fence.last_id);
        if list.len() > FENCES_MAX
            && let Some((_, oldest)) = list.pop_first()
        {
            self.by_mount.remove(&mount_prefix_of(oldest));
        }
    }

    fn list_for(&mut self, fence: Fence) -> &mut BTreeMap<u64, ClientId> {
        if is_holder_fence(fence.last_id) { &mut self.holder_fences } else { &mut self.worker_fences }
    }

    /// The fence that rejects writes from `id`, if any.
    pub fn covering(&self, id: ClientId) -> Option<Fence> {
        self.by_mount.get(&mount_prefix_of(id)).copied().filter(|fence| fence_covers(fence.last_id, id))
    }

    /// The fences with higher numbers than this one: those of holders in order, and then those of workers.
    pub fn after(&self, number: u64) -> impl Iterator<Item = Fence> + '_ {
        let lists = [&self.holder_fences, &self.worker_fences].into_iter();
        let later = lists.flat_map(move |list| list.range(number.saturating_add(1)..));
        later.map(|(number, last)| Fence { number: *number, last_id: *last })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fence_of_a_worker_spares_the_next_one_and_the_locks() {
        let first = WriterIds::first(7);
        let other = WriterIds::first(6);
        let mut fences = Fences::default();
        let stopped = |fences: &Fences| {
            let ids = [first.id(3), first.next().id(0), first.holder(), other.id(3)];
            ids.map(|id| fences.covering(id).map(|fence| fence.number))
        };
        fences.add(first.fence());
        assert_eq!(stopped(&fences), [Some(1), None, None, None]);
        fences.add(first.holder());
        fences.add(first.fence());
        assert_eq!(stopped(&fences), [Some(2), Some(2), Some(2), None]);
        assert_eq!(fences.after(0).collect::<Vec<_>>(), [Fence { number: 2, last_id: first.holder() }]);
        assert_eq!(fences.after(2).count(), 0);
    }

    #[test]
    fn only_the_oldest_fence_of_its_kind_gives_way() {
        let mut fences = Fences::default();
        let holder = |family| WriterIds::first(family).holder();
        (0..=FENCES_MAX as u64).for_each(|family| fences.add(holder(family)));
        (1..=2 * FENCES_MAX as u64).for_each(|n| fences.add(WriterIds::first(n << 32).fence()));
        assert!(fences.covering(holder(0)).is_none() && fences.covering(holder(1)).is_some());
        assert_eq!(fences.after(0).count(), 2 * FENCES_MAX);
    }
}
