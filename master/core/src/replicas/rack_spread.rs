//! Finds chunks with replicas in the same rack although another rack has space: a server was moved to another
//! rack, or a rack was down when the chunk was created. One replica of each such chunk moves.

use crate::chunks::placement::{PlacementRequest, place_one};
use crate::{Command, Metadata, StoreRecord};
use common::limits::{CHUNK_BYTES_MAX, has_space};
use common::{ChunkHandle, StoreId};
use std::collections::BTreeSet;

impl Metadata {
    fn rack_of(&self, id: StoreId) -> &str {
        self.store(id).map_or("", |store| store.register.rack.as_str())
    }

    /// Whether several stores of a replica set share a rack, all are live, and another rack has space for a
    /// replica. Racks do not count if the label of some directory may exclude them for this set.
    fn is_crowded(
        &self,
        members: &[StoreId],
        free: &[&StoreRecord],
        free_racks: &BTreeSet<&str>,
        labels: &BTreeSet<&str>,
    ) -> bool {
        let racks: BTreeSet<&str> = members.iter().map(|m| self.rack_of(*m)).collect();
        if racks.len() == members.len()
            || free_racks.is_subset(&racks)
            || !members.iter().all(|m| self.is_up(*m))
        {
            return false;
        }
        let suits = |rack: &str| {
            let mut binding =
                labels.iter().filter(|label| racks.iter().all(|rack| rack.starts_with(**label)));
            binding.all(|label| rack.starts_with(label))
        };
        let is_elsewhere = |store: &StoreRecord| {
            let rack = store.register.rack.as_str();
            let has_one = |m: &StoreId| self.store(*m).is_some_and(|other| other.server == store.server);
            !racks.contains(rack) && !members.iter().any(has_one) && suits(rack)
        };
        free.iter().any(|store| is_elsewhere(store))
    }

    /// Replica sets whose chunks should be spread over more racks.
    fn crowded_sets(&self) -> BTreeSet<&[StoreId]> {
        let labels = self.file_policies.values().filter_map(|policy| policy.label.as_deref());
        let labels: BTreeSet<&str> = labels.filter(|label| !label.is_empty()).collect();
        let takes_one = |(id, s): &(StoreId, &StoreRecord)| {
            s.session().is_some()
                && !s.suspected
                && !self.is_drained(*id)
                && has_space(s.register.capacity, s.register.used, CHUNK_BYTES_MAX)
        };
        let free: Vec<&StoreRecord> = self.all_stores().filter(takes_one).map(|(_, store)| store).collect();
        let free_racks: BTreeSet<&str> = free.iter().map(|store| store.register.rack.as_str()).collect();
        let sets = self.chunk_sets().map(|(members, ..)| members);
        sets.filter(|members| self.is_crowded(members, &free, &free_racks, &labels)).collect()
    }

    /// The number of chunks with several replicas in one rack, though another rack has space for one.
    pub fn crowded_chunks(&self) -> u64 {
        let crowded = self.crowded_sets();
        self.chunk_sets().filter(|(members, ..)| crowded.contains(members)).map(|(.., chunks)| chunks).sum()
    }

    /// The next move that spreads a chunk over more racks, among the `limit` chunks after `after`; and where
    /// to continue.
    pub fn wanted_spread(&self, after: ChunkHandle, limit: usize) -> (Option<Command>, ChunkHandle) {
        let crowded = self.crowded_sets();
        if crowded.is_empty() || !self.may_move() {
            return (None, after);
        }
        let racks =
            |stores: &[StoreId]| stores.iter().map(|m| self.rack_of(*m)).collect::<BTreeSet<_>>().len();
        let mut at = after;
        for (handle, chunk) in self.chunks.from(ChunkHandle(after.0.saturating_add(1))).take(limit) {
            at = handle;
            let members = self.members_of(chunk);
            if !crowded.contains(members) || members.len() != chunk.want as usize || self.needs_repair(handle)
            {
                continue;
            }
            let label = self.label_of(handle, chunk);
            let wish =
                PlacementRequest { replicas: 1, chunk_bytes: chunk.length, label, near: "", salt: handle.0 };
            // Prefer replicas that are not the primary, because writes then continue without a pause.
            let mut sources = members.to_vec();
            sources.sort_by_key(|m| *m == chunk.primary);
            for from in sources {
                let mut others: Vec<StoreId> = members.iter().copied().filter(|m| *m != from).collect();
                let Some(target) = place_one(self, &wish, members, &others, &[], &BTreeSet::new()) else {
                    continue;
                };
                others.push(target);
                if racks(&others) > racks(members) {
                    return (Some(Command::Move { handle, epoch: chunk.epoch, from }), at);
                }
            }
        }
        let end = self.chunks.from(ChunkHandle(at.0.saturating_add(1))).next().is_none();
        (None, if end { ChunkHandle(0) } else { at })
    }
}
