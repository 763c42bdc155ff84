//! Invariants of data placement. These checks share no code with the planner: they try all stores, one by
//! one.

use super::cluster::{Cluster, DiskCondition};
use common::limits::{CHUNK_BYTES_MAX, has_space};
use common::wire::erasure::ErasurePolicy;
use common::{ChunkHandle, ErasureCode, Span, StoreId};
use master_core::{Command, HealthCheck, JobPlan, LeaderView, RULES, erasure_report};
use std::collections::{BTreeMap, BTreeSet};

/// The health report lists a repair as stalled after this long.
const STALL_REPORT_DELAY: Span = Span::from_ms(16 * 60_000);

/// The current or a hypothetical placement of a chunk.
#[derive(Clone)]
struct Placement<'a> {
    cluster: &'a Cluster,
    handle: ChunkHandle,
    stores: Vec<StoreId>,
    code: Option<ErasureCode>,
}

impl<'a> Placement<'a> {
    fn of(cluster: &'a Cluster, handle: ChunkHandle) -> Placement<'a> {
        let config = cluster.state.storage().config(handle).expect("it exists");
        Placement { cluster, handle, code: config.code(), stores: config.members }
    }

    fn with_move(&self, from: Option<StoreId>, to: StoreId) -> Placement<'a> {
        let stores = self.stores.iter().copied().filter(|id| Some(*id) != from).chain([to]).collect();
        Placement { stores, ..self.clone() }
    }

    fn live_stores(&self) -> impl Iterator<Item = StoreId> {
        self.stores.iter().copied().filter(|id| is_up(self.cluster, *id))
    }

    /// The fewest servers or racks whose loss makes the chunk unreadable.
    fn losses_until_unreadable<K: Ord>(&self, place: impl Fn(StoreId) -> K) -> usize {
        let mut groups = BTreeMap::<K, usize>::new();
        self.live_stores().for_each(|id| *groups.entry(place(id)).or_default() += 1);
        let mut sizes: Vec<usize> = groups.into_values().collect();
        let mut lost: usize = 0;
        sizes.sort_unstable();
        while sizes.iter().sum::<usize>() >= self.code.map_or(1, ErasureCode::data) {
            sizes.pop();
            lost += 1;
        }
        lost
    }

    fn fatal_server_losses(&self) -> usize {
        self.losses_until_unreadable(|id| self.cluster.disk(id).register.server_uuid)
    }

    fn fatal_rack_losses(&self) -> usize {
        self.losses_until_unreadable(|id| self.rack(id))
    }

    fn rack(&self, id: StoreId) -> &'a str {
        &self.cluster.disk(id).register.rack
    }

    fn is_in_label(&self, id: StoreId) -> bool {
        let label = self.cluster.label(self.handle);
        self.rack(id).starts_with(label) || self.cluster.disk(id).label == label
    }

    fn is_drained(&self, id: StoreId) -> bool {
        self.cluster.state.storage().stores().is_drained(id)
    }

    /// Whether the chunk must move off this store, because of a drain or its label.
    fn must_leave(&self, id: StoreId) -> bool {
        self.is_drained(id) || !self.is_in_label(id)
    }

    /// The lower bound on `fatal_rack_losses` after a move that a policy demands. A chunk that could survive
    /// the loss of one rack must still do so, if enough racks remain.
    fn fatal_rack_losses_min(&self) -> usize {
        let is_used =
            |id: &StoreId| !self.must_leave(*id) && !self.cluster.state.storage().is_declared_lost(*id);
        let racks: BTreeSet<&str> =
            self.cluster.disks().map(|(id, _)| id).filter(is_used).map(|id| self.rack(id)).collect();
        self.fatal_rack_losses().min(racks.len()).min(2)
    }

    fn is_degraded(&self) -> bool {
        self.live_stores().count()
            < self.code.map_or(self.cluster.file(self.handle).replicas, ErasureCode::strips)
    }

    /// Whether the chunk has all the replicas that it ever had, so that another one would be no repair.
    fn has_lost_nothing(&self) -> bool {
        self.code.is_none() && self.live_stores().count() >= self.cluster.file(self.handle).attained
    }

    fn needs_repair_or_move(&self) -> bool {
        self.is_degraded() || self.stores.iter().any(|id| self.must_leave(*id))
    }

    fn bytes_per_store(&self) -> u64 {
        let length = self.cluster.length(self.handle);
        self.code.map_or(length, |code| code.strip_bytes(length as u32).into())
    }
}

fn is_up(cluster: &Cluster, id: StoreId) -> bool {
    cluster.disk(id).condition == DiskCondition::Up
}

/// Whether a disk with `used` bytes stays below the level at which the trash is purged early.
fn has_headroom(cluster: &Cluster, id: StoreId, used: u64) -> bool {
    let capacity = cluster.disk(id).register.capacity;
    used <= capacity / 1000 * 900 && used + 2 * CHUNK_BYTES_MAX <= capacity
}

/// Checks the safety of a command: it must not reduce a chunk's fault tolerance unless a policy demands that.
/// Only a repair or a conversion to strips may fill a disk to the level at which the trash is purged early.
pub fn check_command(cluster: &Cluster, command: &Command) {
    let (Command::Copy { handle, .. } | Command::Recode { handle, .. }) = command else { return };
    let before = Placement::of(cluster, *handle);
    let (from, after) = match command {
        Command::Copy { target, replaces, .. } => (*replaces, before.with_move(*replaces, *target)),
        Command::Recode { plan: JobPlan::Rebuild { position, store }, .. } => {
            let from = Some(before.stores[usize::from(*position)]);
            (from, before.with_move(from, *store))
        }
        Command::Recode { plan: JobPlan::Encode { code, stores, .. }, .. } => {
            (None, Placement { stores: stores.clone(), code: Some(*code), ..before.clone() })
        }
        Command::Recode { plan: JobPlan::Decode { stores, .. }, .. } => {
            (None, Placement { stores: stores.clone(), code: None, ..before.clone() })
        }
        _ => return,
    };
    let replicas = cluster.file(*handle).replicas;
    let is_decoded = before.code.is_some() && after.code.is_none();
    let asked = if is_decoded { replicas } else { usize::MAX };
    let is_asked = before.code != after.code || from.is_some_and(|from| before.must_leave(from));
    let racks_min =
        if is_asked { before.fatal_rack_losses_min().min(asked) } else { before.fatal_rack_losses() };
    let is_marked = cluster.state.storage().moving_chunks().any(|(marked, _)| marked == *handle);
    assert!(
        after.fatal_server_losses() >= before.fatal_server_losses().min(asked),
        "{handle} would survive fewer lost servers"
    );
    assert!(after.fatal_rack_losses() >= racks_min || is_marked, "{handle} would survive fewer lost racks");
    let is_wish = from.is_none() && after.code.is_none() && before.has_lost_nothing();
    if is_decoded || is_wish || from.is_some_and(|from| is_up(cluster, from)) && !is_marked {
        let incoming = cluster.incoming_bytes();
        for id in after.stores.iter().filter(|id| is_decoded || !before.stores.contains(id)) {
            let used = cluster.disk(*id).used() + incoming.get(id).unwrap_or(&0) + after.bytes_per_store();
            assert!(has_headroom(cluster, *id, used), "{handle} would make {id} crowded");
        }
    }
}

/// Checks a settled cluster: no useful move is left, nothing moves, and the health report is accurate.
pub fn check_settled(cluster: &mut Cluster, directories: &[String]) {
    // Earlier state machine versions choose target stores themselves, so some moves wait until that choice
    // matches the planner's.
    if cluster.state.rules() < RULES {
        return;
    }
    cluster.sleep(STALL_REPORT_DELAY);
    for chunk in cluster.files().map(|handle| Placement::of(cluster, handle)) {
        check_no_move_left(&chunk);
        check_no_strips_left(&chunk);
    }
    check_no_copy_left(cluster);
    let down = cluster.disks().filter(|(id, _)| !is_up(cluster, *id)).map(|(id, _)| (id, 0)).collect();
    let view =
        LeaderView { down_ms: down, repairs: cluster.pending_repairs.clone(), ..LeaderView::default() };
    let codes: Vec<String> = HealthCheck::new(&cluster.state)
        .report(&view)
        .problems
        .into_iter()
        .map(|problem| problem.code)
        .collect();
    let has = |wanted: &[&str]| codes.iter().any(|code| wanted.contains(&code.as_str()));
    match cluster.files().find(|handle| Placement::of(cluster, *handle).needs_repair_or_move()) {
        Some(handle) => {
            let is_reported =
                has(&["REPAIR_STALLED", "REPLICAS_FEW", "SERVERS_FEW", "DATA_LOST", "DATA_UNAVAILABLE"]);
            assert!(is_reported, "{handle} is not where it should be, and health reports only {codes:?}");
        }
        None => assert!(!has(&["REPAIR_STALLED"]), "all chunks are well, and health reports {codes:?}"),
    }
    for directory in directories {
        let handle = cluster.state.storage().next_chunk();
        if cluster.add_file(directory, 0) {
            cluster.delete(handle)
        } else {
            assert!(
                has(&["SPACE_FULL", "SERVERS_FEW", "SPACE_LOW"]),
                "{directory} is full, and health reports {codes:?}"
            )
        }
    }
}

/// Checks that a disk keeps an unused copy only if a store of its chunk is down, or if it could stand in for
/// a lost replica.
fn check_no_copy_left(cluster: &Cluster) {
    let server = |id: StoreId| cluster.disk(id).register.server_uuid;
    for (id, disk) in cluster.disks().filter(|(id, _)| is_up(cluster, *id)) {
        for copy in disk.copies().filter(|copy| !cluster.state.storage().uses_copy(id, *copy)) {
            assert!(cluster.state.storage().chunk(copy.chunk()).is_some(), "{id} keeps the deleted {copy}");
            let chunk = Placement::of(cluster, copy.chunk());
            let is_apart = !copy.is_strip() && chunk.stores.iter().all(|other| server(*other) != server(id));
            let can_stand_in =
                chunk.code.is_none() && !chunk.has_lost_nothing() && (is_apart || chunk.stores.len() == 1);
            assert!(
                can_stand_in || chunk.live_stores().count() < chunk.stores.len(),
                "{id} keeps {copy} for nothing"
            );
        }
    }
}

/// Checks that no repair or move is left that would clearly improve this chunk's placement.
fn check_no_move_left(chunk: &Placement) {
    let cluster = chunk.cluster;
    let handle = chunk.handle;
    let bytes = chunk.bytes_per_store();
    let server = |id: StoreId| cluster.disk(id).register.server_uuid;
    let dead: Vec<StoreId> = chunk.stores.iter().copied().filter(|id| !is_up(cluster, *id)).collect();
    let is_candidate =
        |id: &StoreId| is_up(cluster, *id) && !chunk.is_drained(*id) && !chunk.stores.contains(id);
    for (to, disk) in cluster.disks().filter(|(id, _)| is_candidate(id) && chunk.fatal_server_losses() > 0) {
        let neighbours: Vec<StoreId> = chunk.live_stores().filter(|id| server(*id) == server(to)).collect();
        let fits = if chunk.has_lost_nothing() {
            has_headroom(cluster, to, disk.used() + bytes)
        } else {
            has_space(disk.register.capacity, disk.used(), bytes)
        };
        let can_repair = neighbours.is_empty() && fits;
        assert!(
            !chunk.is_degraded() || !can_repair,
            "{handle} lacks a replica or strip that {to} could take"
        );
        // The only remaining replica cannot move, since another replica must be the primary during a move.
        let is_last = chunk.stores.len() == 1 && chunk.is_degraded();
        if is_last
            || !dead.is_empty()
            || !chunk.is_in_label(to)
            || !has_headroom(cluster, to, disk.used() + bytes)
        {
            continue;
        }
        for from in chunk.stores.iter().copied().filter(|from| neighbours.iter().all(|id| id == from)) {
            let racks = chunk.fatal_rack_losses();
            let after = chunk.with_move(Some(from), to).fatal_rack_losses();
            assert!(
                !chunk.must_leave(from) || after < racks,
                "{handle} stays on {from}, and {to} could take it"
            );
            // A coded chunk need only survive the loss of one rack. Replicas spread over as many as possible.
            let is_spread = after <= racks || chunk.code.is_some() && racks > 1;
            assert!(is_spread, "{handle} would survive more lost racks on {to} instead of {from}");
            let share = |id, used: u64| used as f64 / cluster.disk(id).register.capacity as f64;
            let fuller = cluster.disk(from).used();
            let emptier = disk.used();
            let is_uneven = share(from, fuller) > share(to, emptier) + 0.101
                && share(from, fuller - bytes) > share(to, emptier + bytes) + 0.001;
            let has_rack = chunk.rack(from) == chunk.rack(to)
                || chunk.stores.iter().all(|id| chunk.rack(*id) != chunk.rack(to));
            assert!(
                !is_uneven || !has_rack || chunk.is_drained(from),
                "{handle} could move from {from} to the emptier {to}"
            );
        }
    }
}

/// Checks that a chunk whose erasure policy is off is replicated again, if there is a rack per replica.
fn check_no_strips_left(chunk: &Placement) {
    let cluster = chunk.cluster;
    let file = chunk.cluster.file(chunk.handle);
    let policy =
        erasure_report(cluster.state.contents(), file.path.as_bytes()).expect("the file exists").policy;
    if chunk.code.is_some() && chunk.fatal_server_losses() > 0 && policy == Some(ErasurePolicy::Off) {
        let has_free_space =
            |id: StoreId| has_headroom(cluster, id, cluster.disk(id).used() + cluster.length(chunk.handle));
        let open = cluster
            .disks()
            .map(|(id, _)| id)
            .filter(|id| is_up(cluster, *id) && !chunk.must_leave(*id) && has_free_space(*id));
        let racks: BTreeSet<&str> = open.map(|id| chunk.rack(id)).collect();
        assert!(racks.len() < file.replicas, "{} stays coded, although {racks:?} have room", chunk.handle);
    }
}

/// Whether all chunks have their replicas, on disks that stay and are not crowded.
pub fn is_healthy(cluster: &Cluster) -> bool {
    let has_free_space =
        cluster.disks().all(|(id, disk)| has_headroom(cluster, id, disk.used() + CHUNK_BYTES_MAX));
    has_free_space
        && cluster.state.rules() == RULES
        && !cluster.files().any(|handle| Placement::of(cluster, handle).needs_repair_or_move())
}

/// Checks that rebalancing has moved little more data than the added disk received.
pub fn check_moved_bytes(cluster: &Cluster, added: StoreId, moved: u64) {
    let kept = cluster.disk(added).used();
    assert!(
        moved <= kept + kept / 2 + 2 * CHUNK_BYTES_MAX,
        "{} MiB have moved, and {added} has {}",
        moved >> 20,
        kept >> 20
    );
}
