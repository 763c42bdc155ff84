//! Reads into the page cache. A prefetch is a read job like any other, so its blocks are not written to
//! before it has ended.

use super::alloc::Blocks;
use super::format::PAGE_PAIR_BYTES;
use super::index::Extent;
use super::queue::Class;
use super::read::ReadJob;
use super::{PendingOp, Store};
use crate::io::{DiskKind, FileRef, Outbox};
use common::limits::BLOCK_BYTES;
use std::collections::BTreeSet;

/// Data that lies in more places than this gains nothing from a prefetch.
const PLACES_MAX: usize = 16;
/// Checksum pages are prefetched in groups of this many.
const GROUP_PAGES: u32 = 16;
const GROUP_BLOCKS: u32 = GROUP_PAGES * PAGE_PAIR_BYTES as u32 / BLOCK_BYTES as u32;

impl Store {
    /// Starts to prefetch extents and their checksums, if that saves seeks. The job has an empty result.
    pub(crate) fn prefetch(&mut self, extents: &[Extent], class: Class, out: &mut Outbox) -> Option<u64> {
        if !self.queue.is_seeking() || self.has_too_many_reads() {
            return None;
        }
        let places = places_of(extents);
        if !(1..=PLACES_MAX).contains(&places.len()) {
            return None;
        }
        let pages = extents.iter().flat_map(|extent| self.missing_pages(extent));
        let groups: BTreeSet<(u32, u32)> =
            pages.map(|page| (page.segment, page.number / GROUP_PAGES)).collect();

        let job = self.next_job;
        self.next_job += 1;
        self.reads.insert(job, ReadJob { pending_ops: groups.len() + places.len(), ..ReadJob::default() });
        for (segment, group) in groups {
            let block = group * GROUP_BLOCKS;
            let count = GROUP_BLOCKS.min(self.alloc.head_blocks() - block);
            self.submit_prefetch(job, Blocks { segment, block, count }, class.for_pages(), out);
        }
        for place in places {
            self.submit_prefetch(job, place, class, out);
        }
        Some(job)
    }

    fn submit_prefetch(&mut self, job: u64, at: Blocks, class: Class, out: &mut Outbox) {
        let offset = u64::from(at.block) * BLOCK_BYTES as u64;
        let kind = DiskKind::Prefetch { offset, len: at.count * BLOCK_BYTES as u32 };
        self.submit(FileRef::Extents(at.segment), kind, PendingOp::Prefetch(job), class, out);
    }
}

/// The blocks of these extents, with neighbours joined.
fn places_of(extents: &[Extent]) -> Vec<Blocks> {
    let mut places: Vec<Blocks> = extents.iter().filter_map(Extent::blocks).collect();
    places.sort_unstable();
    places.dedup_by(|next, place| {
        let joins = next.segment == place.segment && next.block <= place.end();
        if joins {
            place.count = place.end().max(next.end()) - place.block;
        }
        joins
    });
    places
}
