//! Finds chunks with replicas in the same rack although another rack has space: a server was moved to another
//! rack, or a rack was down when the chunk was created. One replica of each such chunk moves.

use crate::chunks::placement::{PlacementRequest, place_one};
use crate::{Command, Metadata, StoreRecord, strips};
use common::limits::{CHUNK_BYTES_MAX, has_space};
use common::{ChunkHandle, StoreId};
use std::collections::BTreeSet;

impl Metadata {
    /// Whether several stores of a replica set share a rack, all are live, and another rack has space for a
    /// replica. Racks do not count if the label of some directory may exclude them for this set.
    fn could_spread(
        &self,
        members: &[StoreId],
        free: &[&StoreRecord],
        free_racks: &BTreeSet<&str>,
        labels: &BTreeSet<&str>,
    ) -> bool {
        let racks: BTreeSet<&str> = members.iter().map(|m| self.stores.rack_of(*m)).collect();
        if racks.len() == members.len()
            || free_racks.is_subset(&racks)
            || !members.iter().all(|m| self.stores.is_up(*m))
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
    fn sets_sharing_a_rack(&self) -> BTreeSet<&[StoreId]> {
        let labels = self.file_policies.values().filter_map(|policy| policy.label.as_deref());
        let labels: BTreeSet<&str> = labels.filter(|label| !label.is_empty()).collect();
        let takes_one = |(id, s): &(StoreId, &StoreRecord)| {
            s.session().is_some()
                && !s.suspected
                && !self.stores.is_drained(*id)
                && has_space(s.register.capacity, s.register.used, CHUNK_BYTES_MAX)
        };
        let free: Vec<&StoreRecord> = self.all_stores().filter(takes_one).map(|(_, store)| store).collect();
        let free_racks: BTreeSet<&str> = free.iter().map(|store| store.register.rack.as_str()).collect();
        let sets = self.chunks.sets().map(|(holders, _)| holders.replicas());
        sets.filter(|members| self.could_spread(members, &free, &free_racks, &labels)).collect()
    }

    /// The number of chunks with several replicas in one rack, though another rack has space for one.
    pub fn chunks_sharing_a_rack(&self) -> u64 {
        let sharing = self.sets_sharing_a_rack();
        self.chunks
            .sets()
            .filter(|(holders, _)| sharing.contains(holders.replicas()))
            .map(|(.., chunks)| chunks)
            .sum()
    }

    /// The next move that spreads a chunk over more racks, among the `limit` chunks after `after`; and where
    /// to continue.
    pub fn wanted_spread(&self, after: ChunkHandle, limit: usize) -> (Option<Command>, ChunkHandle) {
        if !self.repairs.may_move() {
            return (None, after);
        }
        if let Some(command) = strips::placement::wanted_spread(self) {
            return (Some(command), after);
        }
        let sharing = self.sets_sharing_a_rack();
        if sharing.is_empty() {
            return (None, after);
        }
        let mut at = after;
        for (handle, chunk) in self.chunks.after(after).take(limit) {
            at = handle;
            let members = self.chunks.holders(chunk).replicas();
            if !sharing.contains(members) || members.len() != chunk.want as usize || self.needs_repair(handle)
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
                if self.stores.rack_count(&others) > self.stores.rack_count(members) {
                    return (Some(Command::Move { handle, epoch: chunk.epoch, from }), at);
                }
            }
        }
        let end = self.chunks.after(at).next().is_none();
        (None, if end { ChunkHandle(0) } else { at })
    }
}
