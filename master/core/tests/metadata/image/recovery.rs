//! Recovery from a master that lacks the latest changes, with what the stores know.

use crate::driver::{Driver, code, create, register};
use common::wire::ChunkConfig;
use common::wire::chunk_master::{ReportedChunk, StoreReply};
use common::wire::client_master::{ExpectedKind, MasterReply, MasterRequest, Mutation, Policy};
use common::wire::delegation::DelegationRequest;
use common::wire::objects::lifecycle::{LifecycleRule, SetLifecycle};
use common::wire::objects::{BucketRef, ObjectReply};
use common::{ChunkHandle, ClientId, Code, Epoch, FileId, LockRange, Lockable, StoreId};
use master_core::legacy::repair_target_v13;
use master_core::recovery::{LOST_FOUND, RecoveryReport, StoreSurvey};
use master_core::{Command, ExpiryCutoffs, HealthCheck, Metadata, Reply};
use std::collections::BTreeMap;

const STORES: usize = 6;

/// A random number generator. A failing test prints its seed.
struct Chance(u64);

impl Chance {
    fn below(&mut self, n: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % n
    }
}

fn chunks(state: &Metadata) -> BTreeMap<ChunkHandle, ChunkConfig> {
    // After a recovery, new handles are far above these.
    (1..state.storage().next_chunk().0.min(10_000))
        .filter_map(|n| state.storage().config(ChunkHandle(n)).ok())
        .map(|config| (config.handle, config))
        .collect()
}

/// Begins to add a replica, if the chunk lacks one and a store can take it.
fn begin_copy(d: &mut Driver, handle: ChunkHandle, epoch: Epoch) {
    if let Ok(target) = repair_target_v13(d.state.contents(), handle, epoch, d.log.len() as u64) {
        let reply = d.apply(Command::Copy { handle, epoch, target, replaces: None });
        assert_eq!(reply, Reply::Store(StoreReply::Done));
    }
}

/// Creates a chunk, removes a replica, adds one, seals a chunk, or deletes one.
fn change(d: &mut Driver, chance: &mut Chance, made: &mut Vec<String>) {
    let all: Vec<ChunkConfig> = chunks(&d.state).into_values().collect();
    if made.is_empty() || chance.below(4) == 0 {
        let path = format!("/f{}", d.log.len());
        assert!(matches!(d.mutate(create(&path, true)), MasterReply::AttrAndChunk { .. }));
        return made.push(path);
    }
    let ChunkConfig { handle, epoch, members, .. } = all[chance.below(all.len())].clone();
    match chance.below(4) {
        0 if members.len() > 2 => {
            let remove = vec![members[chance.below(members.len())]];
            d.apply(Command::Reconfigure { handle, epoch, remove, primary: None });
        }
        0 | 1 => {
            begin_copy(d, handle, epoch);
            if let Some(repair) = d.state.storage().repair(handle) {
                let learner = repair.target;
                let attempt = repair.attempt;
                d.apply(Command::Join { handle, epoch, replica: learner, attempt });
            }
        }
        2 => drop(d.apply(Command::Seal { handle, epoch, length: 4096 })),
        _ => {
            let path = made.swap_remove(chance.below(made.len()));
            d.mutate(Mutation::Unlink {
                path: path.as_str().into(),
                recursive: false,
                only: ExpectedKind::Anything,
            });
            d.mutate(Mutation::EmptyTrash { before_ns: u64::MAX });
            let before = ExpiryCutoffs { trash_ns: u64::MAX, ..Default::default() };
            d.apply(Command::Expire { before, budget: 100 });
        }
    }
}

/// What the stores report after everything in `state` has happened. Some replicas may know only an earlier
/// epoch.
fn survey(state: &Metadata, chance: &mut Chance) -> StoreSurvey {
    let mut survey = StoreSurvey::default();
    for (id, store) in state.storage().all_stores() {
        survey.add_store(id, store.register.clone(), None);
    }
    for (handle, config) in chunks(state) {
        let hears = chance.below(config.members.len());
        for (n, member) in config.members.iter().enumerate() {
            // At least one replica has heard of the latest epoch, perhaps only one.
            let mut config = config.clone();
            if n != hears && chance.below(2) == 0 && config.epoch.number() > 1 {
                config.epoch.0 -= 1;
                config.members = vec![*member];
                config.primary = *member;
            }
            survey.add_copy(*member, ReportedChunk { config, removed: false, length: 0 });
        }
        for store in state.storage().removals().old_copies_of(handle) {
            survey.add_copy(store, ReportedChunk { config: config.clone(), removed: true, length: 0 });
        }
    }
    survey
}

#[test]
fn recovered_chunks_have_the_replicas_that_the_stores_know() {
    for seed in 0..300 {
        println!("seed {seed}");
        let mut chance = Chance(seed);
        let mut d = Driver::new();
        d.servers(&["r1", "r2", "r3", "r1", "r2", "r3"][..STORES], |_| 0);
        let mut made = vec![];
        (0..chance.below(60)).for_each(|_| change(&mut d, &mut chance, &mut made));
        let mut last = d.state.clone();
        (0..chance.below(60)).for_each(|_| change(&mut d, &mut chance, &mut made));

        let truth = chunks(&d.state);
        let known = chunks(&last);
        let done = last.recover(survey(&d.state, &mut chance), &[], 7).unwrap();
        last.check();
        for (handle, config) in &truth {
            let now = last.storage().config(*handle).unwrap();
            assert_eq!((&now.members, now.primary), (&config.members, config.primary), "{handle}");
            assert!(now.epoch > config.epoch, "{handle}");
            assert_eq!(
                now.sealed.is_some(),
                config.sealed.is_some() || known.get(handle).is_some_and(|c| c.sealed.is_some())
            );
            let found = last.lookup().stat(format!("{LOST_FOUND}/{handle}").as_bytes()).is_ok();
            assert_eq!(found, !known.contains_key(handle), "{handle}: no file names it");
        }
        assert_eq!(
            done.adopted_chunks,
            truth.keys().filter(|handle| !known.contains_key(handle)).count() as u64
        );
        assert!(last.storage().next_chunk() > d.state.storage().next_chunk());

        // The cluster continues: stores register again.
        for n in 0..STORES {
            let mut again = register(n, "r1", 0);
            again.store = Some(StoreId(n as u32 + 1));
            let entry =
                |command| master_core::LogCommand { log_time_ns: u64::MAX / 2, wall_ns: 5, salt: 1, command };
            let reply = last.apply(&entry(Command::Register(again)));
            let Reply::Store(StoreReply::Registered { session, .. }) = reply else { panic!("{reply:?}") };
            assert_eq!(session.generation(), 1);
        }
        last.check();
    }
}

/// For example from a backup that was taken before another recovery.
#[test]
fn recovering_an_old_state_again_starts_another_generation() {
    let mut chance = Chance(1);
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    d.mutate(create("/f", true));
    let mut first = d.state.clone();
    let mut second = d.state.clone();
    first.recover(survey(&d.state, &mut chance), &[], 7).unwrap();
    second.recover(survey(&first, &mut chance), &[], 7).unwrap();
    for (handle, config) in chunks(&first) {
        let now = second.storage().config(handle).unwrap();
        assert!(now.epoch > config.epoch, "{handle}: {} after {}", now.epoch, config.epoch);
    }
    assert!(second.storage().next_chunk() > first.storage().next_chunk());
}

#[test]
fn files_that_may_lack_later_chunks_are_listed() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    d.mutate(create("/grown", true));
    d.mutate(create("/same", true));
    let mut backup = d.state.clone();
    let chunk = ChunkHandle(1);
    let epoch = d.state.storage().config(chunk).unwrap().epoch;
    d.apply(Command::Seal { handle: chunk, epoch, length: 4096 });
    let done = backup.recover(survey(&d.state, &mut Chance(1)), &[], 7).unwrap();
    assert_eq!(done.maybe_longer_files, [b"/grown".to_vec()]);
}

/// A copy of a chunk on a store, and how many writes it has.
#[derive(Clone)]
struct StoredCopy {
    config: ChunkConfig,
    removed: bool,
    writes: u64,
}

/// A cluster whose stores hold data. One of them at a time can be away, and does not hear what happens
/// meanwhile.
struct Cluster {
    d: Driver,
    chance: Chance,
    copies: BTreeMap<(StoreId, ChunkHandle), StoredCopy>,
    /// The number of acknowledged writes to each chunk.
    written: BTreeMap<ChunkHandle, u64>,
    away: Option<StoreId>,
}

impl Cluster {
    fn new(seed: u64) -> Cluster {
        let mut d = Driver::new();
        d.servers(&["r1", "r2", "r3", "r1", "r2", "r3"][..STORES], |_| 0);
        let copies = BTreeMap::new();
        let written = BTreeMap::new();
        Cluster { d, chance: Chance(seed), copies, written, away: None }
    }

    fn config(&self, handle: ChunkHandle) -> ChunkConfig {
        self.d.state.storage().config(handle).unwrap()
    }

    /// All replicas record the configuration. Nothing is acknowledged before.
    fn record(&mut self, handle: ChunkHandle, writes: u64) {
        let config = self.config(handle);
        for member in &config.members {
            let copy = StoredCopy { config: config.clone(), removed: false, writes };
            self.copies.insert((*member, handle), copy);
        }
        self.written.insert(handle, writes);
    }

    fn write(&mut self, handle: ChunkHandle) {
        let ChunkConfig { epoch, members, .. } = self.config(handle);
        let absent: Vec<StoreId> = members.into_iter().filter(|member| self.away == Some(*member)).collect();
        if !absent.is_empty() {
            self.d.apply(Command::Reconfigure { handle, epoch, remove: absent, primary: None });
        }
        if self.config(handle).members.iter().all(|member| self.away != Some(*member)) {
            let writes = self.written.get(&handle).unwrap_or(&0) + 1;
            self.record(handle, writes);
        }
    }

    fn repair(&mut self, handle: ChunkHandle) {
        let ChunkConfig { epoch, members, .. } = self.config(handle);
        if members.iter().any(|member| self.away == Some(*member)) {
            return;
        }
        begin_copy(&mut self.d, handle, epoch);
        if let Some(repair) = self.d.state.storage().repair(handle) {
            let replica = repair.target;
            let attempt = repair.attempt;
            self.d.apply(Command::Join { handle, epoch, replica, attempt });
            self.record(handle, *self.written.get(&handle).unwrap_or(&0));
        }
    }

    fn leave_or_return(&mut self) {
        let Some(store) = self.away.take() else {
            let store = StoreId(self.chance.below(STORES) as u32 + 1);
            let session = self.d.state.storage().store(store).unwrap().session().unwrap();
            self.d.apply(Command::StoreDown { store, session });
            return self.away = Some(store);
        };
        let again = self.d.state.storage().store(store).unwrap().register.clone();
        self.d.apply(Command::Register(again));
        for ((_, handle), copy) in self.copies.iter_mut().filter(|((at, _), _)| *at == store) {
            copy.removed = !self.d.state.storage().config(*handle).unwrap().members.contains(&store);
        }
    }

    fn step(&mut self) {
        let chunks = self.d.state.storage().next_chunk().0 - 1;
        let handle = ChunkHandle(1 + self.chance.below(chunks.max(1) as usize) as u64);
        match self.chance.below(8) {
            0 => drop(self.d.mutate(create(&format!("/f{}", chunks + 1), true))),
            _ if chunks == 0 => {}
            1 => self.leave_or_return(),
            2 | 3 => self.repair(handle),
            _ => self.write(handle),
        }
    }

    /// What is left without the lost stores.
    fn survey(&self, lost: &[StoreId]) -> StoreSurvey {
        let mut survey = StoreSurvey::default();
        for (id, store) in self.d.state.storage().all_stores().filter(|(id, _)| !lost.contains(id)) {
            survey.add_store(id, store.register.clone(), None);
        }
        for ((at, _), copy) in self.copies.iter().filter(|((at, _), _)| !lost.contains(at)) {
            let StoredCopy { config, removed, writes } = copy.clone();
            survey.add_copy(*at, ReportedChunk { config, removed, length: writes });
        }
        survey
    }
}

/// Whether the command tells that a file lacks something.
fn is_listed(done: &RecoveryReport, path: &[u8]) -> bool {
    done.unreadable_files.iter().chain(&done.outdated_files).any(|listed| listed == path)
}

#[test]
fn no_file_silently_lacks_acknowledged_writes_after_a_recovery() {
    let mut outdated = 0;
    let mut uncertain = 0;
    for seed in 0..1000 {
        println!("seed {seed}");
        let mut cluster = Cluster::new(seed);
        (0..cluster.chance.below(60)).for_each(|_| cluster.step());
        let mut state = cluster.d.state.clone();
        let is_latest = cluster.chance.below(2) == 0;
        if !is_latest {
            (0..cluster.chance.below(60)).for_each(|_| cluster.step());
        }
        let gone = cluster.chance.below(4);
        let lost: Vec<StoreId> =
            (0..gone).map(|_| StoreId(cluster.chance.below(STORES) as u32 + 1)).collect();
        let mut survey = cluster.survey(&lost);
        let accepts = cluster.chance.below(2) == 0;
        if accepts {
            survey.accept_outdated();
        }
        let known = chunks(&state);
        let done = state.recover(survey, &lost, 7).unwrap();
        state.check();
        let mut silent = 0;
        for (handle, writes) in
            cluster.written.iter().filter(|(handle, writes)| known.contains_key(handle) && **writes > 0)
        {
            let path = format!("/f{}", handle.0).into_bytes();
            let now = state.storage().config(*handle).unwrap();
            let truth = cluster.config(*handle);
            let is_current =
                |at: &StoreId| cluster.copies.get(&(*at, *handle)).is_some_and(|copy| copy.writes == *writes);
            let is_readable = !state.storage().is_lost(*handle);
            if truth.members.iter().any(|member| !lost.contains(member)) {
                assert!(
                    is_readable && now.members.iter().all(is_current),
                    "{handle}: {truth:?} became {now:?}"
                );
            } else if is_readable && !now.members.iter().all(is_current) {
                silent += u64::from(!is_listed(&done, &path));
            }
            let is_outdated = done.outdated_files.contains(&path);
            assert!(!is_outdated || is_readable == accepts, "{handle}: {now:?}");
        }
        // Nobody knows what only the lost masters and stores have heard of.
        assert!(silent <= if is_latest { 0 } else { done.uncertain_chunks }, "{silent} files, {done:?}");
        outdated += done.outdated_files.len();
        uncertain += silent;
    }
    println!("{outdated} files with outdated copies only, {uncertain} that a later state would have listed");
    assert!(outdated > 0 && uncertain > 0);
}

#[test]
fn an_outdated_copy_is_used_only_if_the_administrator_accepts_it() {
    let mut cluster = Cluster::new(1);
    cluster.d.mutate(create("/f", true));
    let chunk = ChunkHandle(1);
    cluster.write(chunk);
    let away = cluster.config(chunk).members[2];
    let session = cluster.d.state.storage().store(away).unwrap().session().unwrap();
    cluster.d.apply(Command::StoreDown { store: away, session });
    cluster.away = Some(away);
    cluster.write(chunk);
    let lost = cluster.config(chunk).members;
    assert_eq!(lost.len(), 2);

    let mut refused = cluster.d.state.clone();
    let done = refused.recover(cluster.survey(&lost), &lost, 7).unwrap();
    assert!(refused.storage().is_lost(chunk));
    assert_eq!(
        (&done.unreadable_files, &done.outdated_files),
        (&vec![b"/f".to_vec()], &vec![b"/f".to_vec()])
    );
    // The copy stays, so the administrator can still decide otherwise, by another recovery.
    assert_eq!(refused.storage().removals().old_copies_of(chunk), [away]);
    for mut state in [refused, cluster.d.state.clone()] {
        let mut survey = cluster.survey(&lost);
        survey.accept_outdated();
        let done = state.recover(survey, &lost, 7).unwrap();
        assert_eq!(state.storage().config(chunk).unwrap().members, [away]);
        assert_eq!((done.unreadable_files, done.outdated_files), (vec![], vec![b"/f".to_vec()]));
    }
}

#[test]
fn stores_that_were_given_up_or_copied_do_not_report_chunks() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    let register = |n: usize, incarnation| common::wire::chunk_master::Register {
        store: Some(StoreId(n as u32 + 1)),
        incarnation,
        ..register(n, "r1", 0)
    };
    let mut later = register(1, 5);
    later.store = None;
    d.apply(Command::Register(later));
    let gone = StoreId(1);
    let session = d.state.storage().store(StoreId(1)).unwrap().session().unwrap();
    d.apply(Command::StoreDown { store: gone, session });
    d.mutate(Mutation::DeclareLost { store: gone });
    let asks = |n, incarnation, lost: &[StoreId]| {
        d.state
            .storage()
            .stores()
            .may_report_chunks(&register(n, incarnation), lost)
            .map_err(|refusal| refusal.code)
    };
    assert_eq!(asks(0, 1, &[]), Err(Code::GivenUp));
    assert_eq!(asks(2, 1, &[StoreId(3)]), Err(Code::GivenUp));
    assert_eq!(asks(1, 4, &[]), Err(Code::StoreInUse), "its directory was restored from a copy");
    assert_eq!(asks(1, 6, &[]), Ok(Some(StoreId(2))));
    assert_eq!(asks(7, 1, &[]), Ok(Some(StoreId(8))), "it is newer than the state");
    assert_eq!(
        d.state.storage().stores().may_report_chunks(&crate::driver::register(9, "r1", 0), &[]),
        Ok(None)
    );
}

#[test]
fn delegations_and_locks_do_not_outlive_a_recovery() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    let holder = ClientId(7);
    let ask = |d: &mut Driver, seq, mutation: &Mutation| {
        let request = common::RequestId { client: holder, seq };
        match d.apply(Command::Mutate { request, lowest: 1, mutation: mutation.clone() }) {
            Reply::Client(reply) => code(&reply),
            Reply::Store(reply) => panic!("{reply:?}"),
        }
    };
    let begin = Mutation::Delegation(DelegationRequest::Begin { holder, name: "mount".into() });
    let delegate = Mutation::Delegation(DelegationRequest::Delegate { holder, directory: FileId::ROOT });
    let of = Lockable { file: FileId::ROOT, flock: false };
    let claim = Mutation::Claim { holder, of, range: LockRange::ALL, patient: false };
    let begin_locks = Mutation::BeginLocks { holder, name: "mount".into() };
    for (seq, mutation) in [&begin, &begin_locks, &delegate, &claim].into_iter().enumerate() {
        assert_eq!(ask(&mut d, seq as u64 + 1, mutation), None);
    }
    // The mount may have got more directories since, of which a backup does not know.
    let survey = survey(&d.state, &mut Chance(1));
    d.state.recover(survey, &[], 7).unwrap();
    d.state.check();
    assert!(!d.state.sharing().is_delegation_holder(holder) && !d.state.sharing().locks().is_holder(holder));
    assert!(!d.state.sharing().has_delegations());
    // The answers were lost, and the mount asks again: it must not believe that it has got them.
    for (seq, mutation) in [(3, &delegate), (4, &claim)] {
        assert_eq!(ask(&mut d, seq, mutation), Some(Code::ClientEnded));
    }
}

/// For example by `cairn put`, which names a file when all its data is there.
#[test]
fn files_that_got_their_name_after_the_backup_are_found() {
    let mut cluster = Cluster::new(1);
    for _ in 0..2 {
        cluster.d.mutate(Mutation::CreateUnnamed { like: b"/".to_vec(), chunk: true, near: String::new() });
    }
    let files: Vec<FileId> =
        (1..3).map(|n| cluster.d.state.storage().chunk(ChunkHandle(n)).unwrap().file).collect();
    let mut backup = cluster.d.state.clone();
    cluster.write(ChunkHandle(1));
    let done = backup.recover(cluster.survey(&[]), &[], 7).unwrap();
    backup.check();
    assert_eq!(done.unnamed_files, 1, "the other one is empty");
    let found = backup.lookup().stat(format!("{LOST_FOUND}/{}", files[0]).as_bytes());
    assert!(found.is_ok(), "{found:?}");
    let before = ExpiryCutoffs { uploads_ns: u64::MAX, ..ExpiryCutoffs::default() };
    cluster.d.state = backup;
    cluster.d.apply(Command::Expire { before, budget: 100 });
    cluster.d.apply(Command::Expire { before, budget: 100 });
    assert!(
        cluster.d.state.storage().chunk(ChunkHandle(1)).is_some()
            && cluster.d.state.storage().chunk(ChunkHandle(2)).is_none()
    );
}

/// The stores drop what a truncation has removed, so the old length must not return.
#[test]
fn a_truncation_since_the_backup_is_repeated() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    let MasterReply::AttrAndChunk { attr, .. } = d.mutate(create("/f", false)) else { panic!("no file") };
    let file = attr.file;
    let mut backups = vec![];
    for index in 0..2 {
        d.mutate(Mutation::AddChunk { file, index, declare: None, near: String::new() });
        let ChunkConfig { handle, epoch, .. } =
            d.state.storage().config(ChunkHandle(u64::from(index) + 1)).unwrap();
        d.apply(Command::Seal { handle, epoch, length: 9000 });
        backups.push(d.state.clone());
    }
    let config = d.state.storage().config(ChunkHandle(1)).unwrap();
    for (mut state, lengths) in backups.into_iter().zip([vec![4000], vec![4000, 5000, 9000]]) {
        let mut survey = StoreSurvey::default();
        state
            .storage()
            .all_stores()
            .for_each(|(id, store)| survey.add_store(id, store.register.clone(), None));
        // Only the second replica has heard of it.
        for (store, length) in config.members.iter().zip([9000, 4000, 9000]) {
            let config = ChunkConfig { sealed: Some(length), ..config.clone() };
            survey.add_copy(*store, ReportedChunk { config, removed: false, length });
        }
        assert_eq!(state.recover(survey, &[], 7).unwrap().truncated_files, [b"/f"]);
        assert_eq!(state.storage().config(config.handle).unwrap().sealed, Some(4000));
        let Ok(MasterReply::Layout { chunks, .. }) = state.contents().layout(file, 0, 9) else {
            panic!("no layout")
        };
        assert_eq!(chunks.iter().map(|chunk| chunk.length).collect::<Vec<_>>(), lengths);
        state.check();
    }
}

#[test]
fn a_truncation_before_the_backup_is_not_reported() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    write_file(&mut d, "/f");
    let file = d.state.lookup().stat(b"/f").unwrap().file;
    // With a snapshot, the chunk keeps its length, and only the file gets shorter.
    assert_eq!(code(&d.mutate(Mutation::Snapshot { path: b"/".to_vec(), name: b"s".to_vec() })), None);
    assert_eq!(code(&d.mutate(Mutation::Truncate { file, length: 1000 })), None);
    let config = ChunkConfig { sealed: Some(1000), ..d.state.storage().config(ChunkHandle(1)).unwrap() };
    let mut state = d.state.clone();
    let mut survey = StoreSurvey::default();
    state.storage().all_stores().for_each(|(id, store)| survey.add_store(id, store.register.clone(), None));
    for store in &config.members {
        survey.add_copy(*store, ReportedChunk { config: config.clone(), removed: false, length: 1000 });
    }
    assert!(state.recover(survey, &[], 7).unwrap().truncated_files.is_empty());
}

/// Creates a file with one sealed chunk.
fn write_file(d: &mut Driver, path: &str) {
    let handle = d.state.storage().next_chunk();
    assert_eq!(code(&d.mutate(create(path, true))), None);
    let epoch = d.state.storage().config(handle).unwrap().epoch;
    d.apply(Command::Seal { handle, epoch, length: 4096 });
}

fn delete(d: &mut Driver, path: &str) {
    let unlink = Mutation::Unlink { path: path.into(), recursive: true, only: ExpectedKind::Anything };
    assert_eq!(code(&d.mutate(unlink)), None);
}

/// Returns a backup with five deleted files and `/live`, and the cluster after it has restored one of the
/// five and freed all other files.
fn backup_with_deleted_files() -> (Metadata, Driver) {
    let mut d = Driver::new();
    // A recovery gives its placeholder store the UUID 1, which no real store has.
    for (n, rack) in (10..).zip(["r1", "r2", "r3"]) {
        d.apply(Command::Register(register(n, rack, 0)));
    }
    for path in ["/live", "/restored", "/trashed", "/tree/deep/file", "/linked", "/scratch/orphan"] {
        write_file(&mut d, path);
    }
    let policy = Policy { trash: Some(false), ..Policy::default() };
    assert_eq!(code(&d.mutate(Mutation::SetPolicy { path: "/scratch".into(), policy })), None);
    assert_eq!(code(&d.mutate(Mutation::Link { from: "/linked".into(), to: "/tree/link".into() })), None);
    for path in ["/restored", "/trashed", "/linked", "/tree", "/scratch/orphan"] {
        delete(&mut d, path);
    }
    let backup = d.state.clone();
    d.mutate(Mutation::Undelete { path: "/restored".into(), to: "/restored".into() });
    delete(&mut d, "/live");
    let before = ExpiryCutoffs { trash_ns: u64::MAX, orphans_ns: u64::MAX, ..Default::default() };
    d.apply(Command::Expire { before, budget: 100 });
    assert_eq!(chunks(&d.state).len(), 1);
    (backup, d)
}

#[test]
fn files_that_were_deleted_before_the_backup_and_freed_after_it_are_not_lost_data() {
    let (mut backup, mut d) = backup_with_deleted_files();
    let done = backup.recover(survey(&d.state, &mut Chance(1)), &[], 7).unwrap();
    backup.check();
    assert_eq!(HealthCheck::new(&backup).lost_chunks(), 1, "only the file that has a name counts");
    assert_eq!(done.purged_files, ["/trashed", "/linked", "/tree"].map(str::as_bytes));
    assert_eq!((done.unreadable_files, done.lost_in_history), (vec![b"/live".to_vec()], 0));
    d.state = backup;
    for (path, refusal) in [("/restored", None), ("/tree", None), ("/trashed", Some(Code::NotInTrash))] {
        assert_eq!(code(&d.mutate(Mutation::Undelete { path: path.into(), to: path.into() })), refusal);
    }
    d.reread().check();
}

#[test]
fn deleted_files_stay_if_lost_stores_may_have_had_their_data() {
    let (backup, d) = backup_with_deleted_files();
    for (known, newer) in [(vec![StoreId(1)], vec![]), (vec![], vec![StoreId(9)])] {
        let mut survey = survey(&d.state, &mut Chance(1));
        survey.add_newer_stores(newer, backup.storage());
        let done = backup.clone().recover(survey, &known, 7).unwrap();
        assert_eq!((done.purged_files.len(), done.lost_in_history), (0, 4));
    }
}

#[test]
fn a_recovery_disables_lifecycle_rules() {
    let mut d = Driver::new();
    let bucket = BucketRef { path: "/b".into(), s3_key: None };
    let rules = |is_enabled| vec![LifecycleRule { is_enabled, ..Default::default() }];
    d.mutate(create("/b/k", false));
    d.mutate(Mutation::SetLifecycle(SetLifecycle {
        bucket: bucket.clone(),
        rules: rules(true),
        trash: false,
    }));
    let mut state = d.reread();
    assert_eq!(state.recover(StoreSurvey::default(), &[], 7).unwrap().disabled_lifecycles, [b"/b"]);
    let answer = state.answer(None, MasterRequest::Lifecycle(bucket));
    assert_eq!(answer, Ok(MasterReply::Object(ObjectReply::Lifecycle(rules(false)))));
}
