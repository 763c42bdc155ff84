//! Chooses the stores of jobs. All strips of a chunk are on different servers. If there are several racks, none has more
//! strips than may be lost.
//!
//! The choice depends on the chunk's present stores, not on chance. So the chunks of one replica set get the same stores,
//! there are few lists of strips, and the simultaneous loss of any three stores rarely hits one of them.

use crate::chunks::placement::mix;
use crate::{Chunk, Command, Holders, Job, JobPlan, Metadata, StoreRecord};
use common::limits::{MIN_REPLICAS, has_space};
use common::wire::chunk_master::Register;
use common::{ChunkHandle, ErasureCode, ServerId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// A store counts as fuller than others if its use exceeds the average by this, in thousandths of its capacity. Each store
/// that crosses this line leads to new lists of strips.
const FULLER_PERMILLE: u64 = 20;
/// Maximum number of strips that are rebuilt on a store at a time.
const REBUILDS_MAX: usize = 4;
/// The same for the replicas of coded chunks.
const DECODES_MAX: usize = 8;

/// Why a job finds no stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lack {
    Servers,
    Racks,
    /// The store has to finish other jobs first.
    Turn,
}

/// The stores that can get data now, best first.
struct Candidates<'a> {
    state: &'a Metadata,
    stores: Vec<(StoreId, &'a StoreRecord)>,
}

impl<'a> Candidates<'a> {
    fn new(
        state: &'a Metadata,
        (label, bytes): (&str, u64),
        salt: u64,
        may_use: impl Fn(StoreId) -> bool,
    ) -> Self {
        let is_usable = |(id, store): &(StoreId, &StoreRecord)| {
            store.session().is_some()
                && has_space(store.register.capacity, store.register.used, bytes)
                && store.register.rack.starts_with(label)
                && may_use(*id)
        };
        let mut stores: Vec<_> = state.stores.in_use().filter(is_usable).collect();
        let average =
            stores.iter().map(|(_, store)| store.permille()).sum::<u64>() / stores.len().max(1) as u64;
        stores.sort_by_key(|(id, store)| {
            (store.suspected, store.permille() > average + FULLER_PERMILLE, mix(salt, *id))
        });
        Candidates { state, stores }
    }

    /// Adds stores to `chosen` until there are `count`, each on another server, and at most `rack_max` in a rack.
    fn fill(&self, chosen: &mut Vec<StoreId>, count: usize, rack_max: usize) {
        for (id, store) in &self.stores {
            let others = || chosen.iter().filter_map(|other| self.state.store(*other));
            let in_rack = others().filter(|other| other.register.rack == store.register.rack).count();
            if chosen.len() < count
                && in_rack < rack_max
                && others().all(|other| other.server != store.server)
            {
                chosen.push(*id);
            }
        }
    }
}

/// The servers in each rack that a label allows, also those that are down.
fn racks<'a>(state: &'a Metadata, label: &str) -> BTreeMap<&'a str, BTreeSet<ServerId>> {
    let mut racks = BTreeMap::<_, BTreeSet<_>>::new();
    for (_, store) in state.stores.in_use().filter(|(_, store)| store.register.rack.starts_with(label)) {
        racks.entry(store.register.rack.as_str()).or_default().insert(store.server);
    }
    racks
}

/// The most strips in one rack. Replicas in two racks survive the loss of one, so strips must do that, too.
fn rack_max(state: &Metadata, code: ErasureCode, label: &str) -> usize {
    if racks(state, label).len() > 1 { code.parity() } else { code.strips() }
}

/// How many servers more there are than a code needs, or what the cluster lacks for it.
pub(crate) fn spare_servers(state: &Metadata, code: ErasureCode, label: &str) -> Result<usize, String> {
    let (racks, rack_max, strips) = (racks(state, label), rack_max(state, code, label), code.strips());
    let servers = racks.values().flatten().collect::<BTreeSet<_>>().len();
    let within =
        if label.is_empty() { String::new() } else { format!(" in racks whose names begin with {label}") };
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

/// The stores for all strips of a chunk with this many bytes. `able` contains the stores that know strips.
pub(crate) fn for_strips(
    state: &Metadata,
    (code, label, length): (ErasureCode, &str, u64),
    salt: u64,
    able: &BTreeSet<StoreId>,
) -> Result<Vec<StoreId>, Lack> {
    let wish = (label, code.strip_bytes(length as u32).into());
    let candidates =
        Candidates::new(state, wish, salt, |id| able.contains(&id) && !state.stores[&id].suspected);
    let with = |rack_max| {
        let mut chosen = vec![];
        candidates.fill(&mut chosen, code.strips(), rack_max);
        (chosen.len() == code.strips()).then_some(chosen)
    };
    with(rack_max(state, code, label))
        .ok_or_else(|| if with(code.strips()).is_some() { Lack::Racks } else { Lack::Servers })
}

/// The stores for the replicas of a coded chunk. As for a new chunk, fewer than configured will do, and they share a rack
/// only if they must.
pub(crate) fn for_replicas(
    state: &Metadata,
    handle: ChunkHandle,
    able: &BTreeSet<StoreId>,
) -> Result<Vec<StoreId>, Lack> {
    let (chunk, coding) = (&state.chunks[&handle], state.chunks.coding(handle).expect("it is coded"));
    let (want, mut chosen) = (usize::from(coding.replicas), vec![]);
    let wish = (state.label_of(handle, chunk), coding.length.into());
    // Sets are never forgotten. With the number of the present one, each round of conversions would add two.
    let salt = state.chunks.holders(chunk).stores()[0].0.into();
    let candidates = Candidates::new(state, wish, salt, |id| able.contains(&id));
    (1..=want).for_each(|rack_max| candidates.fill(&mut chosen, want, rack_max));
    match chosen.len() < MIN_REPLICAS.min(want) {
        true => Err(Lack::Servers),
        false if chosen.iter().all(|store| can_decode(state, *store, handle)) => Ok(chosen),
        false => Err(Lack::Turn),
    }
}

/// Whether a store can build a replica beside those of other jobs. Jobs take their space bit by bit, so too many could fill
/// the disk without any of them ending.
fn can_decode(state: &Metadata, store: StoreId, handle: ChunkHandle) -> bool {
    let is_there = |(other, job): &(&ChunkHandle, &Job)| {
        **other != handle
            && matches!(job, Job::Building { plan: JobPlan::Decode { stores, .. }, .. } if stores.contains(&store))
    };
    let length = |handle| state.chunks.coding(handle).map_or(0, |coding| u64::from(coding.length));
    let others: Vec<u64> = state.jobs.iter().filter(is_there).map(|(other, _)| length(*other)).collect();
    let Register { capacity, used, .. } = state.stores[&store].register;
    others.len() < DECODES_MAX && has_space(capacity, used + others.iter().sum::<u64>(), length(handle))
}

/// Another store for the strip at a position. Unless the move `is_optional`, the wrong rack is better than none.
pub(crate) fn for_rebuild(
    state: &Metadata,
    (handle, position): (ChunkHandle, usize),
    is_optional: bool,
    may_use: impl Fn(StoreId) -> bool,
) -> Result<StoreId, Lack> {
    let chunk = &state.chunks[&handle];
    let (Holders::Strips { stores, code }, Some(coding)) =
        (state.chunks.holders(chunk), state.chunks.coding(handle))
    else {
        unreachable!("{handle} is coded")
    };
    let (label, bytes) = (state.label_of(handle, chunk), code.strip_bytes(coding.length).into());
    let choose = |label, rack_max| {
        let mut candidates = Candidates::new(state, (label, bytes), chunk.set.into(), |id| {
            id != stores[position] && may_use(id)
        });
        if is_optional {
            candidates.stores.sort_by_key(|(_, store)| (store.suspected, store.permille() / FULLER_PERMILLE));
        }
        // A store that is declared lost takes no place in its rack or on its server.
        let is_there = |(at, store): &(usize, &StoreId)| *at != position && !state.is_declared_lost(**store);
        let mut chosen: Vec<StoreId> =
            stores.iter().enumerate().filter(is_there).map(|(_, store)| *store).collect();
        let others = chosen.len();
        candidates.fill(&mut chosen, others + 1, rack_max);
        chosen.get(others).copied()
    };
    let anywhere =
        || choose(label, code.strips()).or_else(|| choose("", code.strips())).filter(|_| !is_optional);
    let store = choose(label, rack_max(state, code, label)).or_else(anywhere).ok_or(Lack::Servers)?;
    in_turn(state, store)
}

/// The store, if it can rebuild one more strip now.
fn in_turn(state: &Metadata, store: StoreId) -> Result<StoreId, Lack> {
    let rebuilds = state.jobs.values().filter(|job| job.rebuilder() == Some(store)).count();
    if rebuilds < REBUILDS_MAX { Ok(store) } else { Err(Lack::Turn) }
}

/// The store that replaces a damaged strip: its own, if that has space for a second copy.
pub(crate) fn for_damaged(
    state: &Metadata,
    (handle, position): (ChunkHandle, usize),
    able: &BTreeSet<StoreId>,
) -> Result<StoreId, Lack> {
    let chunk = &state.chunks[&handle];
    let (code, coding) = chunk.code().zip(state.chunks.coding(handle)).expect("it is coded");
    let own = state.chunks.holders(chunk).stores()[position];
    let Register { capacity, used, .. } = state.stores[&own].register;
    match has_space(capacity, used, code.strip_bytes(coding.length).into()) {
        true => in_turn(state, own),
        // The store itself knows best whether the strip still fits.
        false => match for_rebuild(state, (handle, position), false, |id| able.contains(&id)) {
            Err(Lack::Servers | Lack::Racks) => in_turn(state, own),
            other => other,
        },
    }
}

/// Whether the strip on a store could move to one of these now.
pub(crate) fn can_move(
    state: &Metadata,
    handle: ChunkHandle,
    from: StoreId,
    may_use: impl Fn(StoreId) -> bool,
) -> bool {
    let stores = state.chunks.holders(&state.chunks[&handle]).stores();
    let position = stores.iter().position(|store| *store == from);
    position.is_some_and(|position| for_rebuild(state, (handle, position), true, may_use).is_ok())
}

/// The move of a strip that shares its server with another one, or its rack with too many. That happens when racks are
/// renamed or added, and when a strip was rebuilt while a rack was down.
pub(crate) fn wanted_spread(state: &Metadata) -> Option<Command> {
    let has_racks = state.chunks.coded_totals().chunks > 0 && racks(state, "").len() > 1;
    state.chunks.index().counts().find_map(|(of, _)| {
        let Holders::Strips { stores, code } = state.chunks.holders_of(of) else { return None };
        let records: Vec<&StoreRecord> = stores
            .iter()
            .map(|id| state.store(*id).filter(|s| s.session().is_some()))
            .collect::<Option<_>>()?;
        let is_crowded = |store: &&StoreRecord| {
            records.iter().filter(|other| other.server == store.server).count() > 1
                || has_racks
                    && records.iter().filter(|other| other.register.rack == store.register.rack).count()
                        > code.parity()
        };
        let position = records.iter().position(is_crowded)?;
        let handle = state.chunks.index().after(of, ChunkHandle::HOLE).next()?;
        let (chunk @ Chunk { epoch, .. }, from) = (&state.chunks[&handle], stores[position]);
        // A label may allow only one rack.
        let shares_server =
            records.iter().filter(|other| other.server == records[position].server).count() > 1;
        let helps = shares_server || rack_max(state, code, state.label_of(handle, chunk)) < code.strips();
        let can =
            helps && state.may_move_from(handle, chunk, from) && can_move(state, handle, from, |_| true);
        can.then_some(Command::Move { handle, epoch: *epoch, from })
    })
}
