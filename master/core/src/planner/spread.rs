//! How well the replicas or strips of a chunk are spread over servers and racks.

use super::view::Store;
use crate::ChunkStores;
use crate::state::storage::placement::racks::copies_per_rack_max;
use common::erasure::STRIPS_MAX;
use std::cmp::Reverse;

/// The most stores that a chunk can have, plus the target of a planned step.
const FAILURE_DOMAINS_MAX: usize = STRIPS_MAX + 1;

/// How a chunk's stores are distributed over servers and racks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Spread {
    /// The fewest servers whose loss makes the chunk unreadable.
    pub fatal_server_losses: usize,
    /// The fewest racks whose loss makes the chunk unreadable.
    pub fatal_rack_losses: usize,
    pub crowding: Crowding,
    pub racks: usize,
}

/// How many replicas or strips would have to move for an ideal spread. Unlike `fatal_rack_losses`, this
/// improves with every single move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Crowding {
    /// Replicas or strips beyond the first on each server.
    on_servers: usize,
    /// Replicas beyond the first in each rack, or strips beyond those that may be lost.
    in_racks: usize,
}

impl Spread {
    /// The spread that a chunk would have on `stores`. `holders` only supplies its erasure code, if any.
    pub fn of<'a>(holders: ChunkStores, stores: impl Iterator<Item = &'a Store>) -> Spread {
        let needed = if let ChunkStores::Strips { code, .. } = holders { code.data() } else { 1 };
        let mut servers = DomainCounts::default();
        let mut racks = DomainCounts::default();
        for store in stores {
            servers.add(store.server.0);
            racks.add(store.rack);
        }
        let servers = servers.sizes();
        let racks = racks.sizes();
        let beyond = |sizes: &[usize], most| sizes.iter().map(|size| size.saturating_sub(most)).sum();
        Spread {
            fatal_server_losses: fatal_losses(servers, needed),
            fatal_rack_losses: fatal_losses(racks, needed),
            crowding: Crowding {
                on_servers: beyond(servers, 1),
                in_racks: beyond(racks, copies_per_rack_max(holders)),
            },
            racks: racks.len(),
        }
    }

    /// Whether the chunk would be less crowded on other stores. `has_rack` says whether any rack may take
    /// another replica or strip.
    pub fn can_improve(self, has_rack: impl FnOnce() -> bool) -> bool {
        self.crowding.on_servers > 0 || self.crowding.in_racks > 0 && has_rack()
    }

    /// Whether the chunk survives all that it would survive with the other spread.
    pub fn is_as_safe_as(self, other: Spread) -> bool {
        self.fatal_server_losses >= other.fatal_server_losses
            && self.fatal_rack_losses >= other.fatal_rack_losses
    }
}

/// Counts a chunk's stores per server or per rack. Uses fixed arrays, because each plan builds many counts.
#[derive(Default)]
struct DomainCounts {
    domain_ids: [u32; FAILURE_DOMAINS_MAX],
    sizes: [usize; FAILURE_DOMAINS_MAX],
    count: usize,
}

impl DomainCounts {
    fn add(&mut self, name: u32) {
        let at = self.domain_ids[..self.count].iter().position(|known| *known == name).unwrap_or(self.count);
        self.domain_ids[at] = name;
        self.count = self.count.max(at + 1);
        self.sizes[at] += 1;
    }

    fn sizes(&mut self) -> &[usize] {
        self.sizes[..self.count].sort_unstable_by_key(|size| Reverse(*size));
        &self.sizes[..self.count]
    }
}

/// The fewest groups whose loss leaves fewer than `needed` stores. `sizes` is sorted, largest first.
fn fatal_losses(sizes: &[usize], needed: usize) -> usize {
    (0..sizes.len()).take_while(|lost| sizes[*lost..].iter().sum::<usize>() >= needed).count()
}
