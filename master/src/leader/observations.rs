//! In-memory observations for the health report (`HealthCheck::report`). All masters observe what is in the
//! replicated state, such as which stores are down. Only the leader knows which masters are silent, and what
//! stores report to it.

use crate::leader::Leader;
use crate::leader::installation::INSTALLATION;
use common::metrics::Histogram;
use common::problem::ProblemCode;
use common::wire::chunk_master::condition::{FaultRecord, OutageCause, StoreCondition};
use common::wire::health::events::EventNote;
use common::{ChunkHandle, Epoch, StoreId};
use master_core::members::{Member, Standing};
use master_core::overload::OverloadWatch;
use master_core::{HealthCheck, LeaderView, MasterView, Metadata, StoreConditions};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A store that was suspected counts as healthy only after this time: a slow disk gets new work between two
/// suspicions.
const HEALTHY_AFTER: Duration = Duration::from_secs(30);
/// A store repeats its report of a corrupt copy every 500 ms. If it has not done so for this time, the copy
/// was replaced.
const CORRUPT_REPORT_TTL: Duration = Duration::from_secs(5);
/// A store repeats its refusal of outdated masters every second. After this time without one, it is down.
const REFUSAL_TTL: Duration = Duration::from_secs(10);
/// Maximum number of corrupt copies that are remembered of a store.
const CORRUPT_COPIES_MAX: usize = 1000;
/// Maximum number of chunks with different replicas that are remembered.
const DIVERGED_CHUNKS_MAX: usize = 1000;

/// For each item, the time since which a condition has held.
type StartTimes<T> = BTreeMap<T, Instant>;

/// Replaces the set of items for which the condition holds. Items that remain keep their start times.
fn update<T: Ord>(since: &mut StartTimes<T>, now: BTreeSet<T>) {
    since.retain(|item, _| now.contains(item));
    for item in now {
        since.entry(item).or_insert_with(Instant::now);
    }
}

/// Like `update`, for a single condition.
fn update_one(since: &mut Option<Instant>, is_so: bool) {
    *since = is_so.then(|| since.unwrap_or_else(Instant::now));
}

fn elapsed_ms(since: &Instant) -> u64 {
    since.elapsed().as_millis() as u64
}

/// How long the condition has held for each item, in milliseconds.
fn ages<T: Clone + Ord>(since: &StartTimes<T>) -> BTreeMap<T, u64> {
    since.iter().map(|(item, since)| (item.clone(), elapsed_ms(since))).collect()
}

#[derive(Default)]
pub struct Observations(Mutex<Observed>);

#[derive(Default)]
struct Observed {
    /// Includes the stores that are declared lost.
    down_stores: StartTimes<StoreId>,
    suspected: StartTimes<StoreId>,
    /// When these stores last were suspected.
    last_suspected: StartTimes<StoreId>,
    /// Masters that do not answer.
    silent_masters: StartTimes<u64>,
    /// Masters whose state differs from the leader's.
    diverged_masters: StartTimes<u64>,
    /// For each master, the seconds by which its clock is ahead of the leader's, and when that was noticed.
    clock_offsets: BTreeMap<u64, (i64, Instant)>,
    /// Masters whose disks are full.
    full_masters: StartTimes<u64>,
    needed_full_masters: StartTimes<u64>,
    /// Since when stores of different builds have been in service.
    mixed_builds: Option<Instant>,
    /// Since when the cluster has been low on space.
    low_space: Option<Instant>,
    /// Since when replicas have had to share racks.
    few_racks: Option<Instant>,
    /// The problems that make the next failure costly, by their codes.
    failure_risks: StartTimes<ProblemCode>,
    /// Stores that went out of service because of their disk.
    out_of_service: BTreeSet<StoreId>,
    /// What stores have reported about themselves.
    conditions: StoreConditions,
    overload: OverloadWatch,
    longest_waits: Histogram,
    /// Stores that refuse the masters as outdated, and when they first and last said so.
    refusing: BTreeMap<StoreId, (Instant, Instant)>,
    /// Copies that did not match their checksums.
    corrupt: BTreeMap<StoreId, BTreeMap<ChunkHandle, CorruptCopy>>,
    /// Chunks whose replicas were found to differ during erasure coding: the time of discovery, and the last
    /// attempt's epoch.
    different_replicas: BTreeMap<ChunkHandle, (Instant, Epoch)>,
}

/// A replica that was reported as corrupt. It may have been replaced since.
#[derive(Clone, Copy)]
struct CorruptCopy {
    /// Start of the current uninterrupted series of reports.
    reported_since: Instant,
    last_report: Instant,
}

impl CorruptCopy {
    fn is_still_reported(&self, now: Instant) -> bool {
        now.duration_since(self.last_report) < CORRUPT_REPORT_TTL
    }
}

impl Observations {
    /// Refreshes the observations from the current state. Every master calls this periodically.
    pub fn update(&self, leader: &Leader) {
        let masters = leader.members().map(|members| members.all).unwrap_or_default();
        let silent_masters = masters
            .iter()
            .filter(|(_, master)| master.standing() == Standing::Down)
            .map(|(id, _)| *id)
            .collect();
        let wall_ns = leader.wall_ns();
        let state = leader.state();
        let down = state.storage().all_stores().filter(|(_, store)| store.session().is_none());
        let down: BTreeSet<StoreId> = down.map(|(id, _)| id).collect();
        let suspected =
            state.storage().all_stores().filter(|(_, store)| store.suspected).map(|(id, _)| id).collect();

        let mut observed = self.0.lock();
        observed.out_of_service.retain(|id| down.contains(id));
        observed.refusing.retain(|_, (_, last)| last.elapsed() < REFUSAL_TTL);
        update(&mut observed.down_stores, down);
        observed.on_suspected(suspected, Instant::now());
        update(&mut observed.silent_masters, silent_masters);
        observed.diverged_masters.retain(|id, _| masters.contains_key(id));

        let down = ages(&observed.down_stores);
        update_one(&mut observed.mixed_builds, HealthCheck::new(&state).has_mixed_versions(&down));
        update_one(&mut observed.low_space, HealthCheck::new(&state).is_space_low());
        update_one(&mut observed.few_racks, HealthCheck::new(&state).has_few_racks());
        let view = LeaderView { masters: observed.voters(masters), ..LeaderView::default() };
        let codes =
            HealthCheck::new(&state).cost_of_next_failure(&view).into_iter().map(|problem| problem.code);
        update(&mut observed.failure_risks, codes.collect());

        observed.forget_corruption(&state);
        observed.conditions.expire(&state, wall_ns);
        // A new epoch means that a replica was replaced, unless it belongs to a new conversion job that is
        // still running.
        observed.different_replicas.retain(|handle, (_, epoch)| {
            let chunk = state.storage().chunk(*handle).filter(|chunk| chunk.code().is_none());
            chunk.is_some_and(|chunk| chunk.epoch == *epoch || state.storage().jobs().contains_key(handle))
        });
    }

    /// The longest time for which a client has waited for its turn at this master in the last second.
    pub fn on_longest_wait(&self, wait: Duration) {
        self.0.lock().longest_waits.add_time(wait.as_micros() as u64);
    }

    pub fn longest_waits(&self) -> Histogram {
        self.0.lock().longest_waits
    }

    /// For what clients wait. The caller must not take the lock of the state while it holds this.
    pub fn overload(&self) -> MappedMutexGuard<'_, OverloadWatch> {
        MutexGuard::map(self.0.lock(), |observed| &mut observed.overload)
    }

    /// The conversion of a chunk in this epoch has found that two replicas have different data.
    pub fn on_different_replicas(&self, handle: ChunkHandle, epoch: Epoch) {
        let known = &mut self.0.lock().different_replicas;
        if known.len() < DIVERGED_CHUNKS_MAX || known.contains_key(&handle) {
            let (_, last) = known.entry(handle).or_insert((Instant::now(), epoch));
            *last = epoch.max(*last);
        }
    }

    /// A store has ended its lease because its disk has failed or is stalled.
    pub fn on_out_of_service(&self, store: StoreId) {
        let mut observed = self.0.lock();
        // A store that refuses the masters ends its lease in the same way.
        if !observed.refusing.contains_key(&store) {
            observed.out_of_service.insert(store);
        }
    }

    /// Takes a store's report about itself. Returns the faults that the store has to keep.
    pub fn on_condition(
        &self,
        leader: &Leader,
        store: StoreId,
        condition: &StoreCondition,
    ) -> Vec<FaultRecord> {
        let now_ns = leader.log_time_ns();
        let wall_ns = leader.wall_ns();
        let mut observed = self.0.lock();
        // A store that cannot open a file ends its lease as if its disk were stalled.
        if condition.outage == Some(OutageCause::NoDescriptors) {
            observed.out_of_service.remove(&store);
        }
        observed.conditions.on_report(store, condition, now_ns, wall_ns)
    }

    /// Marks those of these events that are planned outages of servers.
    pub fn mark_planned(&self, leader: &Leader, mut notes: Vec<EventNote>) -> Vec<EventNote> {
        let now_ns = leader.log_time_ns();
        let state = leader.state();
        let observed = self.0.lock();
        notes.iter_mut().for_each(|note| observed.conditions.mark_if_planned(note, &state, now_ns));
        notes
    }

    /// A store has asked whether the log has an entry. If that is missing, the store refuses the masters.
    pub fn on_log_checked(&self, store: StoreId, is_entry_missing: bool) {
        let mut observed = self.0.lock();
        let now = Instant::now();
        if is_entry_missing {
            observed.refusing.entry(store).or_insert((now, now)).1 = now;
            observed.out_of_service.remove(&store);
        } else {
            observed.refusing.remove(&store);
        }
    }

    /// A store reports that its copy of a chunk does not match its checksums.
    pub fn on_corruption(&self, store: StoreId, handle: ChunkHandle, wall_ns: i64) {
        let mut observed = self.0.lock();
        observed.on_corruption(store, handle, Instant::now());
        observed.conditions.on_damage(store, handle, wall_ns);
    }

    /// The stores that report their copies of a chunk as corrupt now.
    pub fn corrupt_copies_of(&self, handle: ChunkHandle) -> BTreeSet<StoreId> {
        let observed = self.0.lock();
        let now = Instant::now();
        let is_corrupt = |copies: &BTreeMap<ChunkHandle, CorruptCopy>| {
            copies.get(&handle).is_some_and(|copy| copy.is_still_reported(now))
        };
        observed.corrupt.iter().filter(|(_, copies)| is_corrupt(copies)).map(|(id, _)| *id).collect()
    }

    /// The state of another master was compared with the leader's.
    pub fn on_comparison(&self, master: u64, differs: bool) {
        let mut observed = self.0.lock();
        if differs {
            observed.diverged_masters.entry(master).or_insert_with(Instant::now);
        } else {
            observed.diverged_masters.remove(&master);
        }
    }

    /// The clock of another master was compared with the leader's. `ahead_s` is missing if they agree.
    pub fn on_clock(&self, master: u64, ahead_s: Option<i64>) {
        let mut observed = self.0.lock();
        match ahead_s {
            Some(ahead_s) => {
                observed.clock_offsets.entry(master).or_insert((ahead_s, Instant::now())).0 = ahead_s
            }
            None => _ = observed.clock_offsets.remove(&master),
        }
    }

    /// The disks of these masters are full now, and the majority depends on the `needed` ones.
    pub fn on_full_disks(&self, masters: BTreeSet<u64>, needed: BTreeSet<u64>) {
        let mut known = self.0.lock();
        update(&mut known.full_masters, masters);
        update(&mut known.needed_full_masters, needed);
    }

    /// A full master on which the majority depends, and for how long it has.
    pub fn needed_full_master(&self) -> Option<(u64, Duration)> {
        let known = self.0.lock();
        known.needed_full_masters.iter().map(|(id, since)| (*id, since.elapsed())).max_by_key(|(_, age)| *age)
    }

    /// The observations for a report. `live` contains the stores with a recent heartbeat, and `masters` the
    /// members of the group.
    pub fn view(
        &self,
        leader: &Leader,
        state: &Metadata,
        live: &BTreeSet<StoreId>,
        masters: BTreeMap<u64, Member>,
    ) -> LeaderView {
        let now_ns = leader.log_time_ns();
        let led_ms = leader.led_for().as_millis() as u64;
        let (repairs, _) = leader.repairs.lock().clone();
        let unreachable_stores = leader.decide(|leadership, _, now| leadership.unreachable_stores(now));

        let mut observed = self.0.lock();
        // Otherwise a quick restart could count as an outage until the next `update`.
        observed.silent_masters.retain(|id, _| masters.get(id).is_none_or(|member| !member.live));

        let down = state.storage().all_stores().map(|(id, _)| id).filter(|id| !live.contains(id));
        let view = LeaderView {
            now_ns,
            wall_ns: leader.wall_ns(),
            clock_doubt: leader.clock.doubt(),
            term_age_ms: led_ms,
            unreachable_stores,
            overloads: observed.overload.overloads(leader.now()),
            down_ms: down.map(|id| (id, observed.down_stores.get(&id).map_or(0, elapsed_ms))).collect(),
            out_of_service: observed.out_of_service.clone(),
            refusing_ms: observed.refusing.iter().map(|(id, (first, _))| (*id, elapsed_ms(first))).collect(),
            suspected_ms: ages(&observed.suspected),
            still_corrupt: observed.still_corrupt(Instant::now()),
            different_replicas: observed
                .different_replicas
                .iter()
                .map(|(id, (at, _))| (*id, elapsed_ms(at)))
                .collect(),
            installation: *INSTALLATION,
            masters: observed.voters(masters),
            repairs,
            mixed_versions_ms: observed.mixed_builds.as_ref().map(elapsed_ms),
            low_space_ms: observed.low_space.as_ref().map(elapsed_ms),
            few_racks_ms: observed.few_racks.as_ref().map(elapsed_ms),
            next_failure_ms: ages(&observed.failure_risks),
            ..LeaderView::default()
        };
        observed.conditions.complete(view, state)
    }

    /// What `Majority` needs to know.
    pub fn view_of_masters(&self, leader: &Leader, masters: BTreeMap<u64, Member>) -> LeaderView {
        let now_ns = leader.log_time_ns();
        let mut observed = self.0.lock();
        observed.silent_masters.retain(|id, _| masters.get(id).is_none_or(|member| !member.live));
        LeaderView { now_ns, masters: observed.voters(masters), ..LeaderView::default() }
    }
}

impl Observed {
    /// The health observations for each voting master.
    fn voters(&self, masters: BTreeMap<u64, Member>) -> BTreeMap<u64, MasterView> {
        let master = |(id, member): (u64, Member)| {
            let silent_ms = self.silent_masters.get(&id).map(elapsed_ms);
            let behind_ms = if let Standing::Behind(ms) = member.standing() { Some(ms) } else { None };
            let differs_ms = self.diverged_masters.get(&id).map(elapsed_ms);
            let clock = self.clock_offsets.get(&id).map(|(ahead_s, since)| (*ahead_s, elapsed_ms(since)));
            let full_ms = self.full_masters.get(&id).map(elapsed_ms);
            (
                id,
                MasterView {
                    is_catching_up: !member.has_caught_up(),
                    addr: member.addr,
                    silent_ms,
                    behind_ms,
                    refusal: None,
                    diverged_ms: differs_ms,
                    disk_full_ms: full_ms,
                    clock_skew: clock,
                },
            )
        };
        masters.into_iter().filter(|(_, member)| member.votes).map(master).collect()
    }

    fn on_corruption(&mut self, store: StoreId, handle: ChunkHandle, now: Instant) {
        let copies = self.corrupt.entry(store).or_default();
        if copies.len() >= CORRUPT_COPIES_MAX && !copies.contains_key(&handle) {
            let replaced = copies.iter().find(|(_, copy)| !copy.is_still_reported(now));
            let Some(replaced) = replaced.map(|(handle, _)| *handle) else { return };
            copies.remove(&replaced);
        }
        let copy = copies.entry(handle).or_insert(CorruptCopy { reported_since: now, last_report: now });
        if !copy.is_still_reported(now) {
            copy.reported_since = now;
        }
        copy.last_report = now;
    }

    /// The copies that their stores still report as corrupt, and for how long they have done so, in
    /// milliseconds.
    fn still_corrupt(&self, now: Instant) -> BTreeMap<(StoreId, ChunkHandle), u64> {
        let stores = self.corrupt.iter();
        let all = stores.flat_map(|(id, copies)| copies.iter().map(|(chunk, copy)| ((*id, *chunk), copy)));
        let reported = all.filter(|(_, copy)| copy.is_still_reported(now));
        reported.map(|(id, copy)| (id, now.duration_since(copy.reported_since).as_millis() as u64)).collect()
    }

    /// Forgets corrupt copies that were replaced, and those of stores that were forgotten or declared lost.
    fn forget_corruption(&mut self, state: &Metadata) {
        self.corrupt.retain(|id, copies| {
            copies.retain(|_, copy| copy.is_still_reported(Instant::now()));
            !copies.is_empty()
                && state.storage().store(*id).is_some()
                && !state.storage().is_declared_lost(*id)
        });
    }

    /// These stores are suspected now.
    fn on_suspected(&mut self, stores: BTreeSet<StoreId>, now: Instant) {
        self.last_suspected.extend(stores.into_iter().map(|id| (id, now)));
        self.last_suspected.retain(|_, last| now.duration_since(*last) < HEALTHY_AFTER);
        let last = &self.last_suspected;
        self.suspected.retain(|id, _| last.contains_key(id));
        last.keys().for_each(|id| {
            self.suspected.entry(*id).or_insert(now);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::wire::chunk_master::Register;
    use common::wire::client_master::Mutation;
    use common::{ClientId, RequestId};
    use master_core::{Command, LogCommand};

    #[test]
    fn an_age_begins_again_when_something_was_well_in_between() {
        let mut since = StartTimes::new();
        update(&mut since, [1, 2].into());
        let first = since.clone();
        update(&mut since, [2, 3].into());
        assert_eq!((since.len(), since[&2]), (2, first[&2]));
        std::thread::sleep(Duration::from_millis(1));
        update(&mut since, [1].into());
        assert!(since[&1] > first[&1]);

        let mut one = None;
        update_one(&mut one, true);
        let first = one;
        update_one(&mut one, true);
        assert!(one.is_some() && one == first);
        update_one(&mut one, false);
        assert_eq!(one, None);
    }

    #[test]
    fn a_store_that_is_suspected_again_and_again_was_not_well_in_between() {
        let mut observed = Observed::default();
        let began = Instant::now();
        let mut at = |s: u64, stores: &[u32]| {
            observed
                .on_suspected(stores.iter().copied().map(StoreId).collect(), began + Duration::from_secs(s));
            observed.suspected.clone()
        };
        at(0, &[1]);
        at(10, &[]);
        assert_eq!(at(29, &[1]), [(StoreId(1), began)].into());
        assert_eq!(at(58, &[]).len(), 1);
        assert!(at(59, &[]).is_empty());
        assert_eq!(at(60, &[1]), [(StoreId(1), began + Duration::from_secs(60))].into());
    }

    #[test]
    fn corrupt_copies_are_counted_once() {
        let observations = Observations::default();
        for handle in [1, 2, 2, 1] {
            observations.on_corruption(StoreId(1), ChunkHandle(handle), 0);
        }
        assert_eq!(observations.0.lock().corrupt[&StoreId(1)].len(), 2);
    }

    #[test]
    fn a_copy_stays_corrupt_while_its_store_repeats_the_report() {
        let mut observed = Observed::default();
        let began = Instant::now();
        let copy = (StoreId(1), ChunkHandle(1));
        let at = |s| began + Duration::from_secs(s);
        for s in [0, 4, 8] {
            observed.on_corruption(copy.0, copy.1, at(s));
        }
        assert_eq!(observed.still_corrupt(at(12)), [(copy, 12_000)].into());
        assert!(observed.still_corrupt(at(13)).is_empty(), "it was replaced");
        observed.on_corruption(copy.0, copy.1, at(20));
        assert_eq!(observed.still_corrupt(at(21)), [(copy, 1000)].into(), "it is corrupt again");
    }

    #[test]
    fn a_copy_that_is_corrupt_now_takes_the_place_of_one_that_was_replaced() {
        let mut observed = Observed::default();
        let began = Instant::now();
        let later = began + CORRUPT_REPORT_TTL;
        (0..=CORRUPT_COPIES_MAX as u64)
            .for_each(|n| observed.on_corruption(StoreId(1), ChunkHandle(n), began));
        assert_eq!(observed.corrupt[&StoreId(1)].len(), CORRUPT_COPIES_MAX);
        let latest = ChunkHandle(CORRUPT_COPIES_MAX as u64 + 1);
        observed.on_corruption(StoreId(1), latest, later);
        assert_eq!(observed.still_corrupt(later), [((StoreId(1), latest), 0)].into());
        assert_eq!(observed.corrupt[&StoreId(1)].len(), CORRUPT_COPIES_MAX);
    }

    #[test]
    fn corrupt_copies_are_forgotten_with_their_store() {
        let apply = |state: &mut Metadata, command| {
            state.apply(&LogCommand { log_time_ns: 1, wall_ns: 1, salt: 1, command });
        };

        let mut state = Metadata::new();
        for n in 1..=2 {
            let register = Register {
                store: None,
                uuid: n,
                server_uuid: n,
                incarnation: 1,
                boot_id: 1,
                dev_ino: (1, n as u64),
                rack: "r".into(),
                addr: ([127, 0, 0, 1], n as u16).into(),
                capacity: 1 << 40,
                used: 0,
            };
            apply(&mut state, Command::Register(register));
        }

        let mut observed = Observed::default();
        for store in 1..=3 {
            observed.on_corruption(StoreId(store), ChunkHandle(1), Instant::now());
        }
        observed.forget_corruption(&state);
        assert!(observed.corrupt.keys().eq(&[StoreId(1), StoreId(2)]), "no store has the third id");

        let Some(session) = state.storage().store(StoreId(2)).and_then(|store| store.session()) else {
            panic!()
        };
        apply(&mut state, Command::StoreDown { store: StoreId(2), session });
        let request = RequestId { client: ClientId(1), seq: 1 };
        let mutation = Mutation::DeclareLost { store: StoreId(2) };
        apply(&mut state, Command::Mutate { request, lowest: 1, mutation });
        observed.forget_corruption(&state);
        assert!(observed.corrupt.keys().eq(&[StoreId(1)]), "the second one is declared lost");
    }
}
