//! How many replicas or strips of a chunk may share a rack, and whether a cluster has the servers and racks
//! for a code. Setting a policy and coding a chunk ask the same rule.

use crate::{ChunkStores, Stores};
use common::{ErasureCode, ServerId};
use std::collections::{BTreeMap, BTreeSet};

/// The most replicas or strips of a chunk that a rack should have.
pub(crate) fn copies_per_rack_max(holders: ChunkStores) -> usize {
    if let ChunkStores::Strips { code, .. } = holders { code.parity() } else { 1 }
}

/// The most strips that a rack may get when a chunk is coded. With several racks, strips must survive the
/// loss of one, as replicas do. Unlike `copies_per_rack_max`, which is a goal, this limit is strict.
pub(crate) fn strips_per_rack_max(code: ErasureCode, racks: usize) -> usize {
    if racks > 1 { code.parity() } else { code.strips() }
}

/// The number of servers beyond those that a code needs, or a message that says what the cluster lacks.
pub(crate) fn spare_servers(stores: &Stores, code: ErasureCode, label: &str) -> Result<usize, String> {
    let racks = servers_by_rack(stores, label);
    let rack_max = strips_per_rack_max(code, racks.len());
    let strips = code.strips();
    let servers = racks.values().flatten().collect::<BTreeSet<_>>().len();
    let within = if label.is_empty() { String::new() } else { format!(" within the label {label}") };
    if servers < strips {
        return Err(format!("{code} needs {strips} servers{within}, and there are {servers}"));
    }
    match racks.values().map(|servers| servers.len().min(rack_max)).sum::<usize>() {
        places if places < strips => Err(format!(
            "{code} needs {strips} servers{within} of which at most {rack_max} share a rack, and the {} racks have {places}",
            racks.len()
        )),
        _ => Ok(servers - strips),
    }
}

/// The servers in each rack that a label allows, also those that are down.
fn servers_by_rack<'a>(stores: &'a Stores, label: &str) -> BTreeMap<&'a str, BTreeSet<ServerId>> {
    let mut racks = BTreeMap::<_, BTreeSet<_>>::new();
    for (_, store) in stores.in_use().filter(|(id, _)| stores.is_in_label(*id, label)) {
        racks.entry(store.register.rack.as_str()).or_default().insert(store.server);
    }
    racks
}
