//! Says whether stores can leave the cluster for good: after a drain, by `forget`, or as lost.

use super::{Doubt, Left, Outlook};
use crate::{Answer, CodingJob, require};
use common::wire::client_master::{DrainItem, LOSS_ITEMS_MAX, Loss, LossItem, Remaining, StoreDrainItem};
use common::{ChunkHandle, Code, Refusal, StoreId};
use std::collections::BTreeSet;

impl Outlook<'_> {
    /// The drained servers, and what is left on them.
    pub fn server_drains(&self) -> Vec<DrainItem> {
        let item = |server| {
            let (chunks, copies) = self.left_on(&self.stores().of_server(server).map(|(id, _)| id).collect());
            DrainItem { server, chunks, copies }
        };
        self.state.storage().draining().map(item).collect()
    }

    /// The stores with a drain of their own, and what is left on them.
    pub fn store_drains(&self) -> Vec<StoreDrainItem> {
        let item = |store: StoreId| {
            let (chunks, copies) = self.left_on(&BTreeSet::from([store]));
            StoreDrainItem { store, chunks, copies }
        };
        self.stores().tables().draining_stores.keys().copied().map(item).collect()
    }

    /// The number of chunks that need these stores, and of the copies there whose deletion is not confirmed yet. A
    /// replica that was removed while its store was away counts until its successor is complete.
    fn left_on(&self, stores: &BTreeSet<StoreId>) -> (u64, u64) {
        let storage = self.state.storage();
        let members: u64 = self.groups_on(stores).iter().map(|group| group.chunks).sum();
        let kept = storage.needed_old_copies(self.state.step(), |id| stores.contains(&id));

        // Copies and jobs that began before the drain still bring their chunks.
        let copied = storage.repairs().filter(|(_, attempt)| stores.contains(&attempt.target)).count();
        let built = storage.jobs().iter().filter(|(handle, job)| {
            matches!(job, CodingJob::Building { plan, .. }
                if plan.targets(**handle).iter().any(|(store, _)| stores.contains(store)))
        });
        let arriving = (copied + built.count()) as u64;
        (members + kept + arriving, storage.removals().deletions_on(stores.iter().copied()).count() as u64)
    }

    /// Checks that a store can be removed from the list.
    ///
    /// # Errors
    /// The store is unknown, has a lease, or is a replica of a chunk.
    pub fn may_forget(&self, store: StoreId) -> Answer<()> {
        let about = format_args!("{store} is in service; drain it instead");
        require(self.stores().find(store)?.session().is_none(), Code::StoreInUse, about)?;
        let absent = BTreeSet::from([store]);
        let groups = self.groups_on(&absent);
        let alone = groups.iter().filter(|group| self.left_of(group, &absent).possible == 0);
        let about = match (
            groups.iter().map(|group| group.chunks).sum(),
            alone.map(|group| group.chunks).sum(),
        ) {
            (0_u64, _) => return Ok(()),
            (chunks, 0_u64) => format!(
                "{store} is a member of {chunks} chunks: `admin repair --wait` waits until others have taken its place"
            ),
            (_, lost) => format!(
                "{lost} chunks are on {store} alone: `admin accept-loss {store}` names their files; delete those first"
            ),
        };
        Err(Refusal::new(Code::StoreInUse, about))
    }

    /// The effect of declaring a store lost, before or after that, with the first chunks that would be lost.
    ///
    /// # Errors
    /// The store is unknown.
    pub fn remaining_without(&self, store: StoreId) -> Answer<Remaining> {
        let table = self.state.storage().chunks();
        let absent = BTreeSet::from([store]);
        let mut loss = Loss { up: self.stores().find(store)?.session().is_some(), ..Loss::default() };
        let mut unreadable = 0;
        let mut down = BTreeSet::new();

        for group in self.groups_on(&absent) {
            loss.chunks += group.chunks;
            match self.left_of(group, &absent) {
                Left { possible: 0, .. } => {
                    loss.lost += group.chunks;
                    let item = |handle| {
                        let chunk = &table[&handle];
                        let path = self.state.namespace().tree().path_of(chunk.file);
                        LossItem { handle, path, length: chunk.length }
                    };
                    let lost = table.index().chunks_after(group.set, ChunkHandle::HOLE);
                    loss.items.extend(lost.take(LOSS_ITEMS_MAX - loss.items.len()).map(item));
                }
                Left { reliable: 0, .. } => unreadable += group.chunks,
                Left { reliable: 1, .. } => loss.single += group.chunks,
                _ => {}
            }
            let is_down = |id: &StoreId| *id != store && self.doubt_in(group, *id) == Some(Doubt::Down);
            down.extend(group.holders.stores().iter().copied().filter(is_down));
        }

        common::cold::sort_by_key(&mut loss.items, |item| item.handle);
        Ok(Remaining { loss, unreadable, down: down.into_iter().collect() })
    }
}
