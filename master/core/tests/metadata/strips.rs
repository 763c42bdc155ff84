//! Erasure coding as the masters see it: which chunks are converted, when they are switched, and what a recovery keeps.

use crate::driver::{Driver, code, create, image, register};
use common::wire::ChunkConfig;
use common::wire::chunk_master::{ReportedChunk, StoreReply};
use common::wire::client_master::{MasterReply, Mutation};
use common::wire::erasure::ErasurePolicy;
use common::wire::strips::{JobReport, ReportedStrip};
use common::{ChunkHandle, Code, Epoch, ErasureCode, StoreId, Time};
use master_core::leader::{Conversions, StripNews};
use master_core::recovery::Survey;
use master_core::{Command, JobPlan, Metadata, RULES, Reply};

const LENGTH: u32 = 4 << 20;
const AFTER_MS: u64 = 1000;
/// A time at which the files of a `Driver` are old enough, in nanoseconds.
const OLD: i64 = 2_000_000_000;

fn four_plus_two() -> ErasureCode {
    "4+2".parse().expect("it is a code")
}

fn set_policy(d: &mut Driver, path: &str) -> MasterReply {
    let policy = Some(ErasurePolicy::On { code: four_plus_two(), after_ms: AFTER_MS });
    d.mutate(Mutation::SetErasure { path: path.into(), policy })
}

fn with_racks(racks: &[&str]) -> Driver {
    let mut d = Driver::new();
    d.apply(Command::Rules { number: RULES });
    d.servers(racks, |_| 0);
    d
}

/// Creates a file with one sealed chunk, and returns the configuration of that.
fn add_file(d: &mut Driver, path: &str, length: u32) -> ChunkConfig {
    let handle = d.state.next_chunk();
    assert!(matches!(d.mutate(create(path, true)), MasterReply::AttrAndChunk { .. }));
    let epoch = d.state.config(handle).expect("it was created").epoch;
    d.apply(Command::Seal { handle, epoch, length: length.into() });
    d.state.config(handle).expect("it exists")
}

/// The jobs that a new leader begins at this time, and why other chunks wait.
fn search(state: &Metadata, wall_ns: i64) -> (Vec<Command>, Vec<String>) {
    let mut conversions = Conversions::default();
    let able = state.all_stores().map(|(id, _)| id).collect();
    conversions.on_news(Time(0), state, StripNews { able, failures: vec![] });
    conversions.search(Time(0), wall_ns, state);
    let jobs = std::iter::from_fn(|| conversions.next(Time(0), wall_ns, state)).collect();
    (jobs, conversions.waiting().expect("there are few chunks").into_iter().map(|w| w.why).collect())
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
    fn begin(mut d: Driver, replicas: ChunkConfig) -> Converting {
        assert_eq!(set_policy(&mut d, "/"), MasterReply::Done);
        let command = search(&d.state, OLD).0.pop().expect("the chunk is due");
        let Command::Recode { plan: JobPlan::Encode { stores, .. }, .. } = command.clone() else { panic!() };
        d.apply(command);
        let epoch = d.state.config(replicas.handle).expect("it exists").epoch;
        Converting { d, replicas, epoch, stores }
    }

    fn new() -> Converting {
        let mut d = with_racks(&["r"; 7]);
        let replicas = add_file(&mut d, "/f", LENGTH);
        Converting::begin(d, replicas)
    }

    fn report(&mut self, store: StoreId, report: JobReport) -> Reply {
        self.d.apply(Command::Recoded { handle: self.replicas.handle, epoch: self.epoch, store, report })
    }

    fn build(&mut self, positions: std::ops::Range<usize>) {
        positions.for_each(|position| drop(self.report(self.stores[position], JobReport::Built)));
    }

    fn ask_for_switch(&mut self) -> Result<StoreReply, Code> {
        match self.report(self.replicas.primary, JobReport::Switch { length: LENGTH }) {
            Reply::Store(StoreReply::Refused { code, .. }) => Err(code),
            Reply::Store(reply) => Ok(reply),
            Reply::Client(_) => unreachable!(),
        }
    }

    fn is_coded(&self) -> bool {
        code_of(&self.d.state, self.replicas.handle).is_some()
    }
}

fn code_of(state: &Metadata, handle: ChunkHandle) -> Option<ErasureCode> {
    state.config(handle).expect("it exists").code()
}

#[test]
fn only_large_old_chunks_below_a_policy_are_converted() {
    let mut d = with_racks(&["r"; 7]);
    let due = add_file(&mut d, "/archive/deep/large", LENGTH).handle;
    add_file(&mut d, "/archive/small", (1 << 20) - 1);
    add_file(&mut d, "/other/large", LENGTH);
    assert_eq!(search(&d.state, OLD), (vec![], vec![]));
    assert_eq!(set_policy(&mut d, "/archive"), MasterReply::Done);
    assert_eq!(search(&d.state, OLD / 4), (vec![], vec!["their files have changed recently".into()]));
    let (jobs, _) = search(&d.state, OLD);
    assert!(matches!(jobs[..], [Command::Recode { handle, .. }] if handle == due), "{jobs:?}");
}

#[test]
fn strips_survive_the_loss_of_a_rack_or_the_policy_is_refused() {
    let mut two = with_racks(&["a", "a", "a", "a", "b", "b", "b"]);
    assert_eq!(code(&set_policy(&mut two, "/")), Some(Code::BadArgument));
    let mut d = with_racks(&["a", "a", "a", "a", "b", "b", "c", "c"]);
    let replicas = add_file(&mut d, "/f", LENGTH);
    let Converting { d, stores, .. } = Converting::begin(d, replicas);
    let mut racks: Vec<_> = stores.iter().map(|id| &d.state.store(*id).unwrap().register.rack).collect();
    racks.sort();
    assert_eq!(racks, ["a", "a", "b", "b", "c", "c"]);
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
    let (saved, handle) = (c.d.reread(), c.replicas.handle);
    assert_eq!(saved.config(handle).unwrap().members, c.stores);
    assert_eq!(code_of(&saved, handle), Some(four_plus_two()));
    assert_eq!(image(&saved), image(&c.d.state));
}

#[test]
fn a_recovery_prefers_strips_to_the_replica_of_a_store_that_was_away() {
    let mut d = with_racks(&["r"; 7]);
    let replicas = add_file(&mut d, "/f", LENGTH);
    let mut backup = d.state.clone();
    let Converting { replicas, epoch, stores, .. } = Converting::begin(d, replicas);
    let (handle, mut survey) = (replicas.handle, Survey::default());
    for (n, (id, _)) in backup.all_stores().enumerate() {
        survey.store(id, register(n, "r", 0), None);
    }
    let (away, length) = (replicas.members[2], LENGTH.into());
    survey.add_copy(away, ReportedChunk { config: replicas, length, removed: false });
    for (store, strip) in stores.iter().zip(handle.strips()) {
        let (code, stores) = (four_plus_two(), stores.clone());
        survey.add_strip(
            *store,
            ReportedStrip { strip, built: epoch, stores, code, label: epoch, length: LENGTH },
        );
    }
    let done = backup.recover(survey, &[], 0).expect("no store is lost");
    backup.check();
    assert_eq!((done.missing, done.outdated), (vec![], vec![]));
    assert_eq!(backup.config(handle).unwrap().members, stores);
}
