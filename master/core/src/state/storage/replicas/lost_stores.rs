//! Stores that are declared lost. The masters cannot know that a store will never return, so an administrator
//! has to say so. Its chunks then continue with their remaining replicas, even with a single one, because
//! each replica of an epoch has every acknowledged write. A chunk without any remaining replica is lost.

use crate::{Answer, Chunk, Metadata, require};
use common::limits::MIN_REPLICAS;
use common::wire::client_master::{LOSS_ITEMS_MAX, Loss, LossItem, Remaining};
use common::{ChunkHandle, Code, Mutant, Refusal, StoreId};
use std::collections::BTreeSet;

impl Metadata {
    /// Checks that a store can be removed from the list.
    ///
    /// # Errors
    /// The store is unknown, has a lease, or is a replica of a chunk.
    pub fn may_forget_store(&self, store: StoreId) -> Answer<()> {
        let about = format_args!("{store} is in service; drain its server instead");
        require(self.stores.find(store)?.session().is_none(), Code::StoreInUse, about)?;
        // Count by replica set: the leader answers this between heartbeats, and may have millions of chunks.
        let mut chunks = 0;
        let mut lost = 0;
        for (holders, count) in self.chunks.sets().filter(|(holders, _)| holders.stores().contains(&store)) {
            chunks += count;
            let is_alone = holders.redundancy(|m| m != store && !self.is_declared_lost(m)) == 0;
            lost += if is_alone { count } else { 0 };
        }
        let about = match (chunks, lost) {
            (0, _) => return Ok(()),
            (chunks, 0) => format!(
                "{store} is a member of {chunks} chunks: `admin repair --wait` waits until others have taken its place"
            ),
            (_, lost) => format!(
                "{lost} chunks are on {store} alone: `admin accept-loss {store}` names their files; delete those first"
            ),
        };
        Err(Refusal::new(Code::StoreInUse, about))
    }

    /// Whether all replicas of a chunk, or too many of its strips, are on stores that are declared lost.
    pub fn is_lost(&self, handle: ChunkHandle) -> bool {
        let holders = self.chunks.get(&handle).map(|chunk| self.chunks.holders(chunk));
        holders.is_some_and(|holders| holders.redundancy(|m| !self.is_declared_lost(m)) == 0)
    }

    /// The minimum number of live replicas that must remain when others leave a chunk. It is below the usual
    /// number only if the other stores are declared lost.
    pub(crate) fn live_replicas_min(&self, chunk: &Chunk) -> usize {
        if Mutant::NoFloor.on() {
            return 1;
        }
        let members = self.chunks.holders(chunk).replicas();
        let remaining = members.iter().filter(|m| !self.is_declared_lost(**m)).count();
        MIN_REPLICAS.min(chunk.replication as usize).min(remaining.max(1))
    }

    /// The effect of declaring a store lost, before or after that: how many of its chunks have other live
    /// replicas.
    pub fn impact_of_losing(&self, store: StoreId) -> Answer<Remaining> {
        let known = self.stores.find(store)?;
        let mut loss = Loss { up: known.session().is_some(), ..Loss::default() };
        let mut unreadable = 0;
        let mut down = BTreeSet::new();
        for (of, chunks) in self.chunks.index().counts() {
            let holders = self.chunks.holders_of(of);
            let members = holders.stores();
            if !members.contains(&store) {
                continue;
            }
            loss.chunks += chunks;
            let others = members.iter().copied().filter(|m| *m != store && !self.is_declared_lost(*m));
            let (live, away): (Vec<StoreId>, Vec<StoreId>) = others.partition(|m| self.stores.is_up(*m));
            match holders.redundancy(|m| live.contains(&m)) {
                0 if holders.redundancy(|m| live.contains(&m) || away.contains(&m)) > 0 => {
                    unreadable += chunks
                }
                0 => {
                    loss.lost += chunks;
                    let item = |handle| {
                        let chunk = &self.chunks[&handle];
                        LossItem { handle, path: self.tree.path_of(chunk.file), length: chunk.length }
                    };
                    let lost = self.chunks.index().chunks_after(of, ChunkHandle::HOLE);
                    loss.items.extend(lost.take(LOSS_ITEMS_MAX - loss.items.len()).map(item));
                }
                1 => loss.single += chunks,
                _ => {}
            }
            down.extend(away);
        }
        common::cold::sort_by_key(&mut loss.items, |item| item.handle);
        Ok(Remaining { loss, unreadable, down: down.into_iter().collect() })
    }
}
