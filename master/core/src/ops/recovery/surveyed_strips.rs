//! The strips that stores report in a recovery of the masters, and whether a chunk continues with strips or
//! with replicas.
//!
//! A strip counts as soon as it is built, since its store may have missed the switch to strips. A strip is
//! outdated if the chunk had replicas in a later epoch, or has strips with a later label, which were computed
//! from such replicas.
//!
//! If these replicas are lost, the only evidence is on the strips' own stores: the switch to replicas has
//! marked the strips as removed.

use crate::state::storage::chunks::table::Coding;
use crate::{Chunk, CodingJob, Step, Storage};
use common::wire::chunk_master::ReplicaRemoval;
use common::wire::strips::ReportedStrip;
use common::{ChunkHandle, Epoch, ErasureCode, StoreId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default)]
pub(super) struct SurveyedStrips {
    strips: Vec<(StoreId, ReportedStrip)>,
    /// The epochs in which strips were removed from their stores.
    removal_epochs: BTreeMap<(StoreId, ChunkHandle), Epoch>,
}

/// Enough strips with one label to read a chunk.
#[derive(Clone, Debug)]
pub(super) struct ReadableStrips {
    code: ErasureCode,
    pub label: Epoch,
    pub length: u32,
    /// The store of each strip that is left.
    stores: Vec<Option<StoreId>>,
}

impl SurveyedStrips {
    pub fn add(&mut self, store: StoreId, strip: ReportedStrip) {
        // A store repeats a report whose answer it has missed.
        self.strips.retain(|(other, known)| (*other, known.strip) != (store, strip.strip));
        self.strips.push((store, strip));
    }

    pub fn add_removal(&mut self, store: StoreId, removal: ReplicaRemoval) {
        self.removal_epochs.insert((store, removal.handle), removal.epoch);
    }

    /// The stores, each with the handle of its strip.
    pub fn all(&self) -> impl Iterator<Item = (StoreId, ChunkHandle)> {
        self.strips.iter().map(|(store, strip)| (*store, strip.strip))
    }

    /// The latest label (epoch of coding) of any strip. All replicas had recorded that epoch, so a replica of
    /// an earlier epoch is outdated.
    pub fn latest_label(&self) -> Option<Epoch> {
        self.strips.iter().map(|(_, strip)| strip.label).max()
    }

    /// The strips with the latest label of which enough are left.
    pub fn readable(&self) -> Option<ReadableStrips> {
        let labels: BTreeSet<Epoch> = self.strips.iter().map(|(_, strip)| strip.label).collect();
        labels.into_iter().rev().find_map(|label| {
            let of_label = || self.strips.iter().filter(|(_, strip)| strip.label == label);
            let ReportedStrip { code, length, .. } = of_label().next()?.1;
            // Of two copies of a strip, the later one has replaced the other.
            let at = |position| {
                of_label()
                    .filter(|(_, strip)| strip.strip.position() == Some(position))
                    .max_by_key(|(_, strip)| strip.built)
            };
            let stores: Vec<_> =
                (0..code.strips()).map(|position| at(position).map(|(store, _)| *store)).collect();
            (stores.iter().flatten().count() >= code.data()).then_some(ReadableStrips {
                code,
                label,
                length,
                stores,
            })
        })
    }

    /// Whether a strip with this label was removed after the last epoch in which the chunk is known to have
    /// been coded. If so, the chunk was converted to replicas, or the strip moved to a store that is now
    /// lost.
    pub fn were_replaced(&self, label: Epoch, storage: &Storage, handle: ChunkHandle) -> bool {
        let of_label = || self.strips.iter().filter(|(_, strip)| strip.label == label);
        // A job that builds a strip ends with a switch to that strip, in the next epoch.
        let by_jobs = of_label().map(|(_, strip)| strip.built.next());
        let coding = storage.chunks().coding(handle).filter(|coding| coding.label_epoch == label);
        let coded_until = by_jobs.chain(coding.map(|_| storage.chunks()[&handle].epoch)).max();
        of_label()
            .any(|(store, strip)| self.removal_epochs.get(&(*store, strip.strip)).copied() > coded_until)
    }

    /// Whether nothing else shows that the chunk was written to after these strips were computed. `replicas`
    /// is the latest epoch that a replica has recorded.
    pub fn are_current(
        &self,
        label: Epoch,
        replicas: Option<Epoch>,
        storage: &Storage,
        handle: ChunkHandle,
    ) -> bool {
        let chunk = &storage.chunks()[&handle];
        if storage.chunks().coding(handle).is_some_and(|coding| coding.label_epoch == label) {
            // The masters used these strips in `chunk.epoch`, so only data from that epoch on can supersede
            // them.
            return self.latest_label().is_some_and(|latest| latest == label || latest < chunk.epoch)
                && replicas < Some(chunk.epoch);
        }
        let is_named = match storage.jobs().get(&handle) {
            Some(CodingJob::Building { epoch, .. }) => *epoch == label,
            Some(CodingJob::Settling { label: before }) => *before == Some(label),
            None => false,
        };
        self.latest_label() == Some(label) && replicas <= Some(label) && (chunk.epoch < label || is_named)
    }
}

impl ReadableStrips {
    /// Stores `chunk` as a coded chunk with these strips. `chunk.want` is its configured number of replicas.
    pub fn adopt(self, storage: &mut Storage, step: Step, handle: ChunkHandle, mut chunk: Chunk) {
        let ReadableStrips { code, label, length, stores } = self;
        chunk.epoch = Epoch::first(step.generation).next();
        chunk.primary = *stores.iter().flatten().next().expect("enough strips are left");
        let stores = stores
            .into_iter()
            .map(|store| store.unwrap_or_else(|| storage.stores_mut().placeholder_store(step.generation)));
        let stores = stores.collect();
        let coding = Coding { label_epoch: label, length, replicas: chunk.replication };
        storage.chunks_mut().put_coded(handle, chunk, code, stores, coding);
    }
}
