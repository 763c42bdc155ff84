//! How well the replicas or strips of a chunk are spread over servers and racks.

use super::view::Store;
use crate::Holders;
use std::cmp::Reverse;

/// What the stores of a chunk have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Spread {
    /// The fewest servers whose loss makes the chunk unreadable.
    pub fatal_servers: usize,
    /// The same for racks.
    pub fatal_racks: usize,
    pub crowding: Crowding,
    racks: usize,
}

/// How many replicas or strips would have to move. Unlike the fatal losses, this improves with each of these moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Crowding {
    /// Those beyond the first on each server.
    on_servers: usize,
    /// Replicas beyond the first in each rack, or strips beyond those that may be lost.
    in_racks: usize,
}

impl Spread {
    /// The spread of a chunk of the form of `holders` on these stores.
    pub fn of<'a>(holders: Holders, stores: impl Iterator<Item = &'a Store>) -> Spread {
        let (needed, rack_max) = match holders {
            Holders::Replicas { .. } => (1, 1),
            Holders::Strips { code, .. } => (code.data(), code.parity()),
        };
        let (servers, racks): (Vec<u32>, Vec<u32>) = stores.map(|store| (store.server.0, store.rack)).unzip();
        let (servers, racks) = (group_sizes(servers), group_sizes(racks));
        let beyond = |sizes: &[usize], most| sizes.iter().map(|size| size.saturating_sub(most)).sum();
        Spread {
            fatal_servers: fatal(&servers, needed),
            fatal_racks: fatal(&racks, needed),
            crowding: Crowding { on_servers: beyond(&servers, 1), in_racks: beyond(&racks, rack_max) },
            racks: racks.len(),
        }
    }

    /// Whether the chunk would be less crowded on other stores, if there are this many racks.
    pub fn can_be_wider(self, holders: Holders, racks: impl FnOnce() -> usize) -> bool {
        let racks_needed = if holders.replicas().is_empty() { 2 } else { self.racks + 1 };
        self.crowding.on_servers > 0 || self.crowding.in_racks > 0 && racks() >= racks_needed
    }

    /// Whether the chunk survives all that it would survive with the other spread.
    pub fn is_as_safe_as(self, other: Spread) -> bool {
        self.fatal_servers >= other.fatal_servers && self.fatal_racks >= other.fatal_racks
    }
}

/// How often each value occurs, most first.
fn group_sizes(mut values: Vec<u32>) -> Vec<usize> {
    values.sort_unstable();
    let mut sizes: Vec<usize> = values.chunk_by(|a, b| a == b).map(<[u32]>::len).collect();
    sizes.sort_unstable_by_key(|size| Reverse(*size));
    sizes
}

/// The fewest of these groups without which less than `needed` is left.
fn fatal(sizes: &[usize], needed: usize) -> usize {
    (0..sizes.len()).take_while(|lost| sizes[*lost..].iter().sum::<usize>() >= needed).count()
}
