//! Erasure coding as the masters see it: which chunks are converted, when they are switched, and what a
//! recovery keeps.

use crate::driver::{CAPACITY, Driver, code, create, image, register};
use common::wire::ChunkConfig;
use common::wire::chunk_master::{ListedCopy, ReplicaRemoval, ReportedChunk, StoreReply, StoreRequest};
use common::wire::client_master::{MasterReply, Mutation};
use common::wire::erasure::ErasurePolicy;
use common::wire::strips::{JobFailure, JobReport, RememberedCluster, ReportedStrip};
use common::{ChunkHandle, Code, Epoch, ErasureCode, StoreId, Time};
use master_core::leader::{Conversions, CorruptionReport, StoreObservations};
use master_core::recovery::StoreSurvey;
use master_core::{Command, Decision, HealthCheck, JobPlan, LeaderView, Metadata, Reply};
use std::collections::BTreeSet;

const LENGTH: u32 = 4 << 20;
const AFTER_MS: u64 = 1000;
/// A time at which the files of a `Driver` are old enough, in nanoseconds.
const OLD: i64 = 2_000_000_000;

fn set_policy(d: &mut Driver, path: &str, code: &str) -> MasterReply {
    let policy = Some(ErasurePolicy::On { code: code.parse().expect("it is a code"), after_ms: AFTER_MS });
    d.mutate(Mutation::SetErasure { path: path.into(), policy })
}

fn with_racks(racks: &[&str]) -> Driver {
    let mut d = Driver::new();
    d.servers(racks, |_| 0);
    d
}

/// Creates a file with one sealed chunk, and returns the configuration of that.
fn add_file(d: &mut Driver, path: &str, length: u32) -> ChunkConfig {
    let handle = d.state.storage().next_chunk();
    assert!(matches!(d.mutate(create(path, true)), MasterReply::AttrAndChunk { .. }));
    let epoch = d.state.storage().config(handle).expect("it was created").epoch;
    d.apply(Command::Seal { handle, epoch, length: length.into() });
    d.state.storage().config(handle).expect("it exists")
}

/// The jobs that a new leader begins at this time, and why other chunks wait.
fn search(state: &Metadata, wall_ns: i64) -> (Vec<Command>, Vec<String>) {
    let mut conversions = Conversions::default();
    let strip_capable = state.storage().all_stores().map(|(id, _)| id).collect();
    conversions.on_store_observations(
        Time(0),
        state,
        StoreObservations { strip_capable, ..StoreObservations::default() },
    );
    conversions.search(Time(0), wall_ns, state);
    let jobs = std::iter::from_fn(|| conversions.next_job(Time(0), wall_ns, state)).collect();
    (jobs, conversions.waiting_chunks().expect("there are few chunks").into_iter().map(|w| w.why).collect())
}

/// A conversion that has begun.
struct Converting {
    d: Driver,
    /// The configuration before it.
    replicas: ChunkConfig,
    epoch: Epoch,
    stores: Vec<StoreId>,
}

impl Converting {
    fn begin(mut d: Driver, replicas: ChunkConfig, code: &str) -> Converting {
        assert_eq!(set_policy(&mut d, "/", code), MasterReply::Done);
        let command = search(&d.state, OLD).0.pop().expect("the chunk is due");
        let Command::Recode { plan: JobPlan::Encode { stores, .. }, .. } = command.clone() else { panic!() };
        d.apply(command);
        let epoch = d.state.storage().config(replicas.handle).expect("it exists").epoch;
        Converting { d, replicas, epoch, stores }
    }

    fn new() -> Converting {
        let mut d = with_racks(&["r"; 7]);
        let replicas = add_file(&mut d, "/f", LENGTH);
        Converting::begin(d, replicas, "4+2")
    }

    fn report(&mut self, store: StoreId, report: JobReport) -> Reply {
        self.d.apply(Command::Recoded { handle: self.replicas.handle, epoch: self.epoch, store, report })
    }

    fn build(&mut self, positions: std::ops::Range<usize>) {
        positions.for_each(|position| drop(self.report(self.stores[position], JobReport::Built)));
    }

    fn ask_for_switch(&mut self) -> Result<StoreReply, Code> {
        match self.report(self.replicas.primary, JobReport::Switch { length: LENGTH }) {
            Reply::Store(StoreReply::Refused { refusal, .. }) => Err(refusal.code),
            Reply::Store(reply) => Ok(reply),
            Reply::Client(_) => unreachable!(),
        }
    }

    fn is_coded(&self) -> bool {
        code_of(&self.d.state, self.replicas.handle).is_some()
    }
}

fn code_of(state: &Metadata, handle: ChunkHandle) -> Option<ErasureCode> {
    state.storage().config(handle).expect("it exists").code()
}

#[test]
fn a_job_lasts_while_one_of_its_targets_receives_data() {
    let Converting { d, stores, .. } = Converting::new();
    let mut conversions = Conversions::default();
    let minutes = (0..20).find(|minute: &u64| {
        let now = Time(minute * 60_000_000_001);
        let copied_bytes = [(stores[1], u64::from(*minute <= 10))].into();
        let news = StoreObservations { copied_bytes, ..StoreObservations::default() };
        conversions.on_store_observations(now, &d.state, news);
        !conversions.end_late_jobs(now, &d.state).is_empty()
    });
    assert_eq!(minutes, Some(13));
}

#[test]
fn only_large_old_chunks_below_a_policy_are_converted() {
    let mut d = with_racks(&["r"; 7]);
    let due = add_file(&mut d, "/archive/deep/large", LENGTH).handle;
    add_file(&mut d, "/archive/small", (1 << 20) - 1);
    add_file(&mut d, "/other/large", LENGTH);
    assert_eq!(search(&d.state, OLD), (vec![], vec![]));
    assert_eq!(set_policy(&mut d, "/archive", "4+2"), MasterReply::Done);
    assert_eq!(search(&d.state, OLD / 4), (vec![], vec!["their files have changed recently".into()]));
    let (jobs, _) = search(&d.state, OLD);
    assert!(matches!(jobs[..], [Command::Recode { handle, .. }] if handle == due), "{jobs:?}");
}

#[test]
fn strips_survive_the_loss_of_a_rack_or_the_policy_is_refused() {
    let mut two = with_racks(&["a", "a", "a", "a", "b", "b", "b"]);
    assert_eq!(code(&set_policy(&mut two, "/", "4+2")), Some(Code::BadArgument));
    let mut d = with_racks(&["a", "a", "a", "a", "b", "b", "c", "c"]);
    let replicas = add_file(&mut d, "/f", LENGTH);
    let Converting { d, stores, .. } = Converting::begin(d, replicas, "4+2");
    let mut racks: Vec<_> =
        stores.iter().map(|id| &d.state.storage().store(*id).unwrap().register.rack).collect();
    racks.sort();
    assert_eq!(racks, ["a", "a", "b", "b", "c", "c"]);
}

#[test]
fn health_warns_if_a_strip_had_to_move_to_a_rack_that_has_enough() {
    let mut d = with_racks(&["a", "a", "a", "b", "b", "c", "c"]);
    let replicas = add_file(&mut d, "/f", LENGTH);
    let mut c = Converting::begin(d, replicas, "4+2");
    c.build(0..6);
    assert!(c.ask_for_switch().is_ok());
    let crowded = |state: &Metadata| {
        let problems = HealthCheck::new(state).report(&LeaderView::default()).problems;
        problems.into_iter().find(|problem| problem.code == "RACK_CROWDED").map(|problem| problem.items)
    };
    assert_eq!(crowded(&c.d.state), None);
    let spare = (1..=3).map(StoreId).find(|id| !c.stores.contains(id)).expect("one of the first rack");
    let position = c.stores.iter().position(|id| *id == StoreId(7)).expect("it has a strip") as u8;
    let handle = c.replicas.handle;
    let plan = JobPlan::Rebuild { position, store: spare };
    c.d.apply(Command::Recode { handle, epoch: c.epoch.next(), plan });
    c.epoch = c.epoch.next().next();
    c.report(spare, JobReport::Built);
    assert_eq!(crowded(&c.d.state), Some(vec!["a".into()]));
}

#[test]
fn a_switch_that_was_refused_cannot_happen_later() {
    let mut c = Converting::new();
    c.build(0..5);
    assert_eq!(c.ask_for_switch(), Err(Code::RepairVoid));
    c.build(5..6);
    assert_eq!(c.ask_for_switch(), Err(Code::RepairVoid));
    assert!(!c.is_coded());
}

#[test]
fn a_conversion_continues_from_a_saved_state() {
    let mut c = Converting::new();
    c.build(0..3);
    c.d.state = c.d.reread();
    c.build(3..6);
    assert!(!c.is_coded(), "the primary may still admit a write");
    assert!(matches!(c.ask_for_switch(), Ok(StoreReply::Coded(_))));
    let saved = c.d.reread();
    let handle = c.replicas.handle;
    assert_eq!(saved.storage().config(handle).unwrap().members, c.stores);
    assert_eq!(code_of(&saved, handle), "4+2".parse().ok());
    assert_eq!(image(&saved), image(&c.d.state));
}

#[test]
fn chunks_that_cannot_be_coded_wait_ever_longer_and_keep_no_other_waiting() {
    let mut d = with_racks(&["r"; 7]);
    let handles: Vec<_> = (0..20).map(|n| add_file(&mut d, &format!("/f{n}"), LENGTH).handle).collect();
    assert_eq!(set_policy(&mut d, "/", "4+2"), MasterReply::Done);
    let strip_capable: BTreeSet<_> = d.state.storage().all_stores().map(|(id, _)| id).collect();
    let mut conversions = Conversions::default();
    let mut failures = vec![];
    let mut begun = vec![];
    // One job begins and fails in each second.
    for second in 0..600 {
        let now = Time(second * 1_000_000_000);
        let news = StoreObservations {
            strip_capable: strip_capable.clone(),
            failed_jobs: std::mem::take(&mut failures),
            ..StoreObservations::default()
        };
        conversions.on_store_observations(now, &d.state, news);
        conversions.search(now, OLD, &d.state);
        if let Some(Command::Recode { handle, .. }) = conversions.next_job(now, OLD, &d.state) {
            failures.push((handle, JobFailure::NoSaving));
            begun.push(handle);
        }
    }
    assert_eq!(begun[..20], handles);
    assert!(begun.len() <= 20 * 9, "{} jobs in ten minutes", begun.len());
}

#[test]
fn chunks_get_replicas_again_only_as_far_as_all_of_them_fit() {
    let mut d = with_racks(&["r"; 4]);
    for n in 0..4 {
        let config = add_file(&mut d, &format!("/f{n}"), LENGTH);
        let mut c = Converting::begin(d, config, "2+2");
        c.build(0..4);
        assert!(c.ask_for_switch().is_ok());
        d = c.d;
    }
    // Each store can take one more chunk before it is crowded, and two chunks always share a store.
    d.servers(&["r"; 4], |_| CAPACITY / 1000 * master_core::CROWDED_PER_MILLE - u64::from(LENGTH));
    d.mutate(Mutation::SetErasure { path: b"/".into(), policy: Some(ErasurePolicy::Off) });
    let first = search(&d.state, OLD).0.pop().expect("one chunk fits");
    d.apply(first);
    assert_eq!((d.state.storage().jobs().len(), search(&d.state, OLD).0), (1, vec![]));
}

/// What the stores report after a conversion, if those in `lost` are lost.
fn survey(c: &Converting, lost: &[StoreId]) -> StoreSurvey {
    let mut survey = StoreSurvey::default();
    for (n, (id, _)) in c.d.state.storage().all_stores().enumerate().filter(|(_, (id, _))| !lost.contains(id))
    {
        survey.add_store(id, register(n, "r", 0), None);
    }
    let code = ErasureCode::ALL.into_iter().find(|code| code.strips() == c.stores.len()).expect("it exists");
    for (store, strip) in c.stores.iter().zip(c.replicas.handle.strips()).filter(|(id, _)| !lost.contains(id))
    {
        survey
            .add_strip(*store, ReportedStrip { strip, built: c.epoch, code, label: c.epoch, length: LENGTH });
    }
    survey
}

#[test]
fn a_recovery_prefers_strips_to_the_replica_of_a_store_that_was_away() {
    let mut d = with_racks(&["r"; 7]);
    let config = add_file(&mut d, "/f", LENGTH);
    let mut backup = d.state.clone();
    let c = Converting::begin(d, config.clone(), "4+2");
    let mut survey = survey(&c, &[]);
    let handle = config.handle;
    survey.add_copy(config.members[2], ReportedChunk { config, length: LENGTH.into(), removed: false });
    let done = backup.recover(survey, &[], 0).expect("no store is lost");
    backup.check();
    assert_eq!((done.unreadable_files, done.outdated_files), (vec![], vec![]));
    assert_eq!(backup.storage().config(handle).unwrap().members, c.stores);
}

#[test]
fn a_recovery_goes_by_the_generation_and_the_new_stores_that_the_stores_of_strips_remember() {
    let mut c = Converting::new();
    let mut survey = survey(&c, &[]);
    survey.add_remembered_cluster(
        RememberedCluster { generation: 1, stores: vec![StoreId(1), StoreId(8)] },
        c.d.state.storage(),
    );
    assert_eq!(survey.referenced_stores(), [StoreId(8)].into());
    c.d.state.recover(survey, &[], 0).expect("no store is lost");
    assert_eq!(c.d.state.storage().config(c.replicas.handle).unwrap().epoch.generation(), 2);
}

#[test]
fn a_recovery_warns_of_strips_if_the_lost_stores_could_have_had_replicas() {
    for (code, lost, uncertain) in [("2+2", 2, 1), ("2+2", 1, 0), ("4+2", 2, 1), ("4+2", 1, 0)] {
        let mut d = with_racks(&["r"; 7]);
        let config = add_file(&mut d, "/f", LENGTH);
        let mut c = Converting::begin(d, config, code);
        c.build(0..c.stores.len());
        assert!(c.ask_for_switch().is_ok());
        let survey = survey(&c, &c.stores[..lost]);
        let done = c.d.state.recover(survey, &c.stores[..lost], 0).expect("the stores are known");
        assert_eq!(
            (done.uncertain_chunks, done.unreadable_files),
            (uncertain, vec![]),
            "{code} without {lost}"
        );
    }
}

/// A chunk that has just been switched to `4+2`.
fn coded() -> Converting {
    let mut c = Converting::new();
    c.build(0..6);
    assert!(c.ask_for_switch().is_ok());
    c
}

#[test]
fn the_strip_of_a_drained_disk_stays_until_another_disk_of_its_server_has_it() {
    let mut d = with_racks(&["r"; 6]);
    let replicas = add_file(&mut d, "/f", LENGTH);
    let handle = replicas.handle;
    let mut c = Converting::begin(d, replicas, "4+2");
    c.build(0..6);
    assert!(c.ask_for_switch().is_ok());

    let old = c.stores[0];
    let mut disk = register(6, "r", 0);
    disk.server_uuid = c.d.state.storage().store(old).unwrap().register.server_uuid;
    c.d.apply(Command::Register(disk));
    c.d.mutate(Mutation::DrainStore { store: old, on: true });
    c.d.apply(c.d.planned(handle));
    let building = c.d.state.storage().config(handle).unwrap();
    assert_eq!(building.members, c.stores);

    c.epoch = building.epoch;
    c.report(StoreId(7), JobReport::Built);
    c.stores[0] = StoreId(7);
    assert_eq!(c.d.state.storage().config(handle).unwrap().members, c.stores);
}

/// Like `survey`, with the first strip removed this many epochs after the switch to strips.
fn survey_with_removal(c: &Converting, lost: &[StoreId], epochs: u64) -> StoreSurvey {
    let mut survey = survey(c, lost);
    let epoch = Epoch(c.epoch.next().0 + epochs);
    let removal = ReplicaRemoval { handle: c.replicas.handle.strip(0), epoch, discard: false };
    survey.add_strip_removal(c.stores[0], removal);
    survey
}

#[test]
fn a_recovery_lists_removed_strips_as_outdated_if_their_successors_may_be_lost() {
    for (lost, is_accepted, is_outdated) in [(2, false, true), (2, true, true), (1, false, false)] {
        let mut c = coded();
        let lost = c.stores[6 - lost..].to_vec();
        let mut survey = survey_with_removal(&c, &lost, 2);
        if is_accepted {
            survey.accept_outdated();
        }
        let done = c.d.state.recover(survey, &lost, 0).expect("the stores are known");
        c.d.state.check();
        let listed = |is_listed: bool| Vec::from_iter(is_listed.then(|| b"/f".to_vec()));
        let is_unreadable = is_outdated && !is_accepted;
        assert_eq!(
            (done.outdated_files, done.unreadable_files),
            (listed(is_outdated), listed(is_unreadable)),
            "{lost:?}"
        );
        assert_eq!(c.is_coded(), !is_unreadable);
    }
}

#[test]
fn lost_stores_that_are_newer_than_the_backup_may_have_had_the_successors_of_strips() {
    let mut c = coded();
    let mut survey = survey_with_removal(&c, &[], 2);
    survey.add_remembered_cluster(
        RememberedCluster { generation: 0, stores: vec![StoreId(8), StoreId(9)] },
        c.d.state.storage(),
    );
    assert_eq!(c.d.state.recover(survey, &[], 0).expect("no known store is lost").outdated_files, [b"/f"]);
}

#[test]
fn a_strip_that_has_moved_to_another_store_is_not_outdated() {
    let mut c = coded();
    let lost = c.stores[4..].to_vec();
    let strip = c.replicas.handle.strip(0);
    let mut survey = survey_with_removal(&c, &lost, 2);
    let spare = (1..=7).map(StoreId).find(|id| !c.stores.contains(id)).expect("one store has no strip");
    let code = "4+2".parse().expect("it is a code");
    let built = c.epoch.next().next();
    survey.add_strip(spare, ReportedStrip { strip, built, code, label: c.epoch, length: LENGTH });
    let done = c.d.state.recover(survey, &lost, 0).expect("the stores are known");
    assert_eq!((done.outdated_files, done.unreadable_files), (vec![], vec![]));
    assert_eq!(c.d.state.storage().config(c.replicas.handle).unwrap().members[0], spare);
}

#[test]
fn removed_strips_of_a_chunk_that_is_newer_than_the_backup_are_used_only_on_request() {
    for is_accepted in [false, true] {
        let c = coded();
        let mut backup = with_racks(&["r"; 7]).state;
        let mut survey = survey_with_removal(&c, &c.stores[4..], 2);
        if is_accepted {
            survey.accept_outdated();
        }
        let done = backup.recover(survey, &c.stores[4..], 0).expect("the stores are known");
        let used = u64::from(is_accepted);
        assert_eq!(
            (done.adopted_chunks, done.outdated_files.len() as u64, done.unadopted_chunks),
            (used, used, 1 - used)
        );
    }
}

#[test]
fn the_list_of_a_store_has_each_of_its_replicas_and_strips_once() {
    let mut c = coded();
    let store = c.stores[4];
    let strip =
        ListedCopy::Strip { strip: c.replicas.handle.strip(4), epoch: c.epoch.next(), label: c.epoch };
    let configs = (0..1000).map(|n| add_file(&mut c.d, &format!("/g{n}"), LENGTH));
    let replicas = configs.filter(|config| config.members.contains(&store)).map(ListedCopy::Replica);
    let expected: Vec<_> = std::iter::once(strip).chain(replicas).collect();
    let mut pages = vec![];
    let mut next = Some(ChunkHandle::HOLE);
    while let Some(after) = next {
        let answer = c.d.state.contents().decide(&StoreRequest::ListCopies { store, after });
        let Ok(Decision::Answer(StoreReply::Copies(page))) = answer else { panic!("{answer:?}") };
        next = page.next;
        pages.push(page.copies);
    }
    assert!(pages.len() > 1);
    assert_eq!(pages.concat(), expected);
}

#[test]
fn a_missing_strip_is_damage_only_on_the_store_that_should_have_it() {
    let mut c = Converting::new();
    let damaged = |c: &Converting| {
        let handle = c.replicas.handle.strip(0);
        let report = |store| CorruptionReport { store, handle, epoch: Epoch(0), is_self_reported: true };
        (1..=7).map(StoreId).filter(|store| report(*store).is_damage(&c.d.state)).collect::<Vec<_>>()
    };
    assert_eq!(damaged(&c), []);
    c.build(0..6);
    c.ask_for_switch().unwrap();
    assert_eq!(damaged(&c), [c.stores[0]]);
}

/// Carries out a job for a coded chunk, and returns the stores that are then told to delete a strip.
fn stores_freed_by(c: &mut Converting, plan: JobPlan) -> BTreeSet<StoreId> {
    let handle = c.replicas.handle;
    let epoch = c.d.state.storage().config(handle).unwrap().epoch;
    c.d.apply(Command::Recode { handle, epoch, plan: plan.clone() });
    c.epoch = epoch.next();
    plan.targets(handle).into_iter().for_each(|(store, _)| drop(c.report(store, JobReport::Built)));
    c.epoch = c.epoch.next();
    c.report(c.d.state.storage().config(handle).unwrap().primary, JobReport::TakenOver);
    let deletes_strip = |removal: &ReplicaRemoval| removal.discard && removal.handle.is_strip();
    (1..=7)
        .map(StoreId)
        .filter(|store| c.d.state.storage().removals_for(*store, 10).0.iter().any(deletes_strip))
        .collect()
}

#[test]
fn replaced_strips_are_deleted_while_a_strip_or_replica_is_lacking() {
    let mut c = Converting::new();
    c.build(0..6);
    c.ask_for_switch().unwrap();
    let stores = c.stores.clone();
    let lost = c.stores[5];
    c.d.apply(Command::StoreDown {
        store: lost,
        session: c.d.state.storage().stores().session_of(lost).unwrap(),
    });
    c.d.mutate(Mutation::DeclareLost { store: lost });
    let spare = (1..=7).map(StoreId).find(|store| !stores.contains(store)).unwrap();
    assert_eq!(stores_freed_by(&mut c, JobPlan::Rebuild { position: 0, store: spare }), [stores[0]].into());
    let two_of_three = JobPlan::Decode { stores: stores[..2].to_vec(), is_urgent: true };
    assert_eq!(stores_freed_by(&mut c, two_of_three).len(), 6);
}

fn begin_maintenance(d: &mut Driver, store: StoreId) {
    let server = d.state.storage().store(store).expect("it exists").server;
    d.mutate(Mutation::Maintain { server, ms: 600_000 });
}

#[test]
fn coding_waits_for_a_server_in_maintenance() {
    let mut d = with_racks(&["r"; 6]);
    add_file(&mut d, "/f", LENGTH);
    set_policy(&mut d, "/", "4+2");
    assert_eq!(search(&d.state, OLD).0.len(), 1);
    begin_maintenance(&mut d, StoreId(6));
    let (jobs, waits) = search(&d.state, OLD);
    assert!(jobs.is_empty() && waits[0].contains("maintenance"), "{jobs:?} {waits:?}");
}

#[test]
fn decoded_replicas_do_not_depend_on_servers_in_maintenance() {
    let mut d = with_racks(&["a", "a", "a", "a", "b", "c"]);
    let replicas = add_file(&mut d, "/f", LENGTH);
    let mut c = Converting::begin(d, replicas, "2+2");
    c.build(0..4);
    c.ask_for_switch().unwrap();
    c.report(c.d.state.storage().config(c.replicas.handle).unwrap().primary, JobReport::TakenOver);
    [5, 6].into_iter().for_each(|store| begin_maintenance(&mut c.d, StoreId(store)));
    c.d.mutate(Mutation::SetErasure { path: "/".into(), policy: Some(ErasurePolicy::Off) });
    let job = search(&c.d.state, OLD).0.pop();
    let Some(Command::Recode { plan: JobPlan::Decode { stores, .. }, .. }) = job else { panic!("{job:?}") };
    assert_eq!((stores.len(), stores.iter().filter(|store| store.0 >= 5).count()), (3, 1));
}
