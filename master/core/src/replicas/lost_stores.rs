//! Stores that are declared lost. The masters cannot know that a store will never return, so an administrator
//! has to say so. Its chunks then continue with their remaining replicas, even with a single one, because
//! each replica of an epoch has every acknowledged write. A chunk without any remaining replica is lost.

use crate::{Answer, Chunk, Metadata};
use common::limits::MIN_REPLICAS;
use common::wire::client_master::{LOSS_ITEMS_MAX, Loss, LossItem, MasterReply, Remaining};
use common::{ChunkHandle, Code, Mutant, Refusal, StoreId};
use std::collections::BTreeSet;

impl Metadata {
    /// Declares a store lost, which is final. A repetition has no effect.
    pub(crate) fn declare_lost(&mut self, store: StoreId) -> Answer<MasterReply> {
        let known = self.stores.get(&store).ok_or_else(|| Refusal::new(Code::NoSuchStore, store))?;
        if known.session().is_some() {
            return Err(Refusal::new(Code::StoreInUse, format!("{store} is in service; drain it instead")));
        }
        if self.declared_lost.insert(store, ()).is_none() {
            self.table += 1;
        }
        Ok(MasterReply::Done)
    }

    /// Whether a store is declared lost.
    pub fn is_declared_lost(&self, store: StoreId) -> bool {
        self.declared_lost.contains_key(&store)
    }

    /// The stores that are declared lost.
    pub fn declared_lost(&self) -> impl Iterator<Item = StoreId> {
        self.declared_lost.keys().copied()
    }

    /// Whether all replicas of a chunk are on stores that are declared lost.
    pub fn is_lost(&self, handle: ChunkHandle) -> bool {
        self.chunks.get(&handle).is_some_and(|c| self.members_of(c).iter().all(|m| self.is_declared_lost(*m)))
    }

    /// The minimum number of live replicas that must remain when others leave a chunk. It is below the usual
    /// number only if the other stores are declared lost.
    pub(crate) fn live_replicas_min(&self, chunk: &Chunk) -> usize {
        if Mutant::NoFloor.on() {
            return 1;
        }
        let members = self.members_of(chunk);
        let hope = members.iter().filter(|m| !self.is_declared_lost(**m)).count();
        MIN_REPLICAS.min(chunk.want as usize).min(hope.max(1))
    }

    /// The effect of declaring a store lost, before or after that: how many of its chunks have other live
    /// replicas.
    pub fn remaining_without(&self, store: StoreId) -> Answer<Remaining> {
        let known = self.stores.get(&store).ok_or_else(|| Refusal::new(Code::NoSuchStore, store))?;
        let mut loss = Loss { up: known.session().is_some(), ..Loss::default() };
        let (mut unreadable, mut down) = (0, BTreeSet::new());
        for (of, chunks) in self.chunk_index.counts() {
            let members = &self.sets[&of.0];
            if !members.contains(&store) {
                continue;
            }
            loss.chunks += chunks;
            let others = members.iter().copied().filter(|m| *m != store && !self.is_declared_lost(*m));
            let (live, away): (Vec<StoreId>, Vec<StoreId>) = others.partition(|m| self.is_up(*m));
            match live.len() {
                0 if !away.is_empty() => unreadable += chunks,
                0 => {
                    loss.lost += chunks;
                    let item = |handle| {
                        let chunk = &self.chunks[&handle];
                        LossItem { handle, path: self.tree.path_of(chunk.file), length: chunk.length }
                    };
                    let lost = self.chunk_index.after(of, ChunkHandle::HOLE);
                    loss.items.extend(lost.take(LOSS_ITEMS_MAX - loss.items.len()).map(item));
                }
                1 => loss.single += chunks,
                _ => {}
            }
            down.extend(away);
        }
        loss.items.sort_by_key(|item| item.handle);
        Ok(Remaining { loss, unreadable, down: down.into_iter().collect() })
    }

    /// Drops instructions to delete copies on lost stores, since these will never confirm them. At most
    /// `budget` at a time, so that the work per log entry is bounded.
    pub(crate) fn drop_deletions_of_lost_stores(&mut self, budget: u32) {
        let keys: Vec<_> = self.deletions_of_lost_stores().take(budget as usize).collect();
        for key in keys {
            self.deletions.remove(&key);
        }
    }

    pub(crate) fn has_deletions_of_lost_stores(&self) -> bool {
        self.deletions_of_lost_stores().next().is_some()
    }

    fn deletions_of_lost_stores(&self) -> impl Iterator<Item = (StoreId, ChunkHandle)> {
        let of = |id: StoreId| (id, ChunkHandle(0))..=(id, ChunkHandle(u64::MAX));
        self.declared_lost().flat_map(move |id| self.deletions.range(of(id)).map(|(key, _)| *key))
    }
}
