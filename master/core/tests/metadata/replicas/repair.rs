//! Attempts to add replicas: which store may copy, what ends an attempt, and what happens to old copies.

use crate::driver::{Driver, code, create, register};
use common::limits::COPIES_TO_STORE_MAX;
use common::wire::ChunkConfig;
use common::wire::chunk_master::{ReplicaRemoval, StoreReply};
use common::wire::client_master::{MasterReply, Mutation};
use common::*;
use master_core::{Command, Reply};

/// Four servers in three racks, and one file with three replicas.
fn with_chunk() -> (Driver, ChunkConfig) {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3", "r3"], |_| 0);
    let config = new_chunk(&mut d, "/f");
    (d, config)
}

fn new_chunk(d: &mut Driver, path: &str) -> ChunkConfig {
    let MasterReply::AttrAndChunk { chunk: Some(chunk), .. } = d.mutate(create(path, true)) else { panic!() };
    chunk.config
}

fn store(d: &mut Driver, command: Command) -> Result<StoreReply, Code> {
    match d.apply(command) {
        Reply::Store(StoreReply::Refused { refusal, .. }) => Err(refusal.code),
        Reply::Store(reply) => Ok(reply),
        Reply::Client(_) => unreachable!(),
    }
}

fn config(reply: Result<StoreReply, Code>) -> ChunkConfig {
    match reply {
        Ok(StoreReply::Config(config)) => config,
        other => panic!("{other:?}"),
    }
}

fn down(d: &mut Driver, id: StoreId) {
    let session = d.state.storage().store(id).unwrap().session().unwrap();
    d.apply(Command::StoreDown { store: id, session });
}

/// The last replica's store goes down, and the replica is removed.
fn lose_one(d: &mut Driver, before: &ChunkConfig) -> (StoreId, ChunkConfig) {
    let gone = *before.members.last().unwrap();
    down(d, gone);
    let remove = Command::Reconfigure {
        handle: before.handle,
        epoch: before.epoch,
        remove: vec![gone],
        primary: None,
    };
    (gone, config(store(d, remove)))
}

fn begin(config: &ChunkConfig) -> Command {
    Command::BeginRepair { handle: config.handle, epoch: config.epoch }
}

fn join(config: &ChunkConfig, learner: StoreId, attempt: u64) -> Command {
    Command::Join { handle: config.handle, epoch: config.epoch, replica: learner, attempt }
}

#[test]
fn an_under_replicated_chunk_has_one_attempt_at_a_time() {
    let (mut d, whole) = with_chunk();
    assert_eq!(store(&mut d, begin(&whole)), Err(Code::RepairVoid), "the chunk has all replicas");
    let (gone, two) = lose_one(&mut d, &whole);
    assert_eq!(store(&mut d, begin(&whole)), Err(Code::RepairVoid), "the epoch is outdated");
    assert_eq!(store(&mut d, begin(&two)), Ok(StoreReply::Done));
    assert_eq!(store(&mut d, begin(&two)), Err(Code::RepairVoid), "an attempt is in progress");
    let repair = d.state.storage().repair(two.handle).unwrap();
    assert!(!two.members.contains(&repair.target) && repair.target != gone);
    let orders = d.state.storage().repairs_for(repair.target);
    assert_eq!((orders.len(), &orders[0].config, orders[0].attempt), (1, &two, repair.attempt));
    let three = config(store(&mut d, join(&two, repair.target, repair.attempt)));
    assert_eq!(three.members.len(), 3);
    assert!(three.epoch > two.epoch && three.primary == two.primary);
    assert!(d.state.storage().repair(two.handle).is_none());
    d.state.check();
}

#[test]
fn a_refused_join_ends_its_attempt_for_good() {
    let (mut d, whole) = with_chunk();
    let (_, two) = lose_one(&mut d, &whole);
    store(&mut d, begin(&two)).unwrap();
    let first = d.state.storage().repair(two.handle).unwrap();
    let other = two.members[0];
    assert_eq!(store(&mut d, join(&two, other, first.attempt)), Err(Code::RepairVoid), "not the target");
    // The attempt has ended, even if its real target asks now.
    assert_eq!(store(&mut d, join(&two, first.target, first.attempt)), Err(Code::RepairVoid));
    store(&mut d, begin(&two)).unwrap();
    let second = d.state.storage().repair(two.handle).unwrap();
    assert!(second.attempt > first.attempt, "numbers of attempts are never reused");
    down(&mut d, second.target);
    assert_eq!(
        store(&mut d, join(&two, second.target, second.attempt)),
        Err(Code::RepairVoid),
        "the target is down"
    );
    assert_eq!(d.state.storage().config(two.handle).unwrap(), two, "a refusal changes nothing");
}

#[test]
fn an_attempt_ends_on_request_or_with_a_new_epoch() {
    let (mut d, whole) = with_chunk();
    let (_, two) = lose_one(&mut d, &whole);
    store(&mut d, begin(&two)).unwrap();
    let repair = d.state.storage().repair(two.handle).unwrap();
    let handle = two.handle;
    let attempt = repair.attempt;
    store(&mut d, Command::EndRepair { handle, attempt: attempt + 1 }).unwrap();
    assert!(d.state.storage().repair(handle).is_some(), "this ended another attempt");
    store(&mut d, Command::EndRepair { handle, attempt }).unwrap();
    assert_eq!(store(&mut d, join(&two, repair.target, attempt)), Err(Code::RepairVoid));
    store(&mut d, begin(&two)).unwrap();
    let repair = d.state.storage().repair(handle).unwrap();
    let again = Command::Reconfigure { handle, epoch: two.epoch, remove: vec![], primary: Some(two.primary) };
    let later = config(store(&mut d, again));
    assert!(d.state.storage().repair(handle).is_none());
    // A request with the old epoch is answered with the new configuration, and adds no replica.
    assert_eq!(config(store(&mut d, join(&two, repair.target, repair.attempt))), later);
    assert_eq!(later.members, two.members);
}

#[test]
fn a_store_copies_a_bounded_number_of_chunks_at_a_time() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    let chunks: Vec<ChunkConfig> =
        (0..=COPIES_TO_STORE_MAX).map(|n| new_chunk(&mut d, &format!("/{n}"))).collect();
    let gone = StoreId(3);
    down(&mut d, gone);
    let lessened: Vec<ChunkConfig> = chunks
        .iter()
        .map(|c| {
            let handle = c.handle;
            let epoch = c.epoch;
            config(store(&mut d, Command::Reconfigure { handle, epoch, remove: vec![gone], primary: None }))
        })
        .collect();
    assert_eq!(store(&mut d, begin(&lessened[0])), Err(Code::NoServers));
    d.apply(Command::Register(register(7, "r3", 0)));
    for config in &lessened[..COPIES_TO_STORE_MAX] {
        store(&mut d, begin(config)).unwrap();
    }
    let last = lessened.last().unwrap();
    assert_eq!(store(&mut d, begin(last)), Err(Code::Busy), "the only possible store is busy");
    let first = d.state.storage().repair(lessened[0].handle).unwrap();
    config(store(&mut d, join(&lessened[0], first.target, first.attempt)));
    store(&mut d, begin(last)).unwrap();
}

#[test]
fn old_copies_are_preferred_for_repair_and_deleted_once_the_chunk_is_complete() {
    let (mut d, whole) = with_chunk();
    let gone = *whole.members.last().unwrap();
    let handle = whole.handle;
    let epoch = whole.epoch;
    let two =
        config(store(&mut d, Command::Reconfigure { handle, epoch, remove: vec![gone], primary: None }));
    let session = d.state.storage().store(gone).unwrap().session().unwrap();
    assert_eq!(store(&mut d, begin(&two)), Err(Code::Busy), "the store has not confirmed its removal yet");
    let (orders, _) = d.state.storage().removals_for(gone, 10);
    assert_eq!(orders, [ReplicaRemoval { handle: two.handle, epoch: two.epoch, discard: false }]);
    d.apply(Command::Confirmed { store: gone, session, removals: orders });
    store(&mut d, begin(&two)).unwrap();
    assert_eq!(d.state.storage().repair(two.handle).unwrap().target, gone);
    // That attempt fails, and another store becomes a replica. Then the old copy is deleted.
    down(&mut d, gone);
    let attempt = d.state.storage().repair(two.handle).unwrap().attempt;
    store(&mut d, Command::EndRepair { handle: two.handle, attempt }).unwrap();
    store(&mut d, begin(&two)).unwrap();
    let other = d.state.storage().repair(two.handle).unwrap();
    assert_ne!(other.target, gone);
    let three = config(store(&mut d, join(&two, other.target, other.attempt)));
    assert!(d.state.storage().removals().old_copies_of(two.handle).is_empty());
    let (orders, _) = d.state.storage().removals_for(gone, 10);
    assert_eq!(orders, [ReplicaRemoval { handle: two.handle, epoch: three.epoch, discard: true }]);
}

#[test]
fn a_corrupt_replica_is_removed_and_deleted_if_two_others_remain() {
    let (mut d, whole) = with_chunk();
    let handle = whole.handle;
    let bad = whole.members[1];
    let condemn = |epoch, store| Command::Condemn { handle, epoch, store };
    let two = config(store(&mut d, condemn(whole.epoch, bad)));
    assert!(!two.members.contains(&bad));
    assert_eq!(
        d.state.storage().removals().old_copies_of(handle),
        [],
        "a corrupt copy cannot be used for repair"
    );
    let (orders, _) = d.state.storage().removals_for(bad, 10);
    assert!(orders.contains(&ReplicaRemoval { handle, epoch: two.epoch, discard: true }), "{orders:?}");
    assert_eq!(store(&mut d, condemn(two.epoch, two.members[1])), Err(Code::Frozen));
    assert_eq!(config(store(&mut d, condemn(whole.epoch, bad))), two, "the same report again");
}

#[test]
fn a_drained_server_gets_no_chunks_and_its_replicas_move() {
    let (mut d, whole) = with_chunk();
    let first = whole.members[0];
    let server = d.state.storage().store(first).unwrap().server;
    let missing = Mutation::Drain { server: ServerId(99), on: true };
    assert_eq!(code(&d.mutate(missing)), Some(Code::NoSuchStore));
    d.mutate(Mutation::Drain { server, on: true });
    assert_eq!(left_by_drain(&d), (1, 0));
    assert!(d.state.storage().needs_repair(whole.handle));
    // First another replica is added, and only then is the old one removed.
    store(&mut d, begin(&whole)).unwrap();
    let repair = d.state.storage().repair(whole.handle).unwrap();
    let four = config(store(&mut d, join(&whole, repair.target, repair.attempt)));
    assert_eq!(four.members.len(), 4);
    assert_eq!(store(&mut d, begin(&four)), Err(Code::RepairVoid), "enough replicas stay");
    let handle = four.handle;
    let epoch = four.epoch;
    let leave = Command::Reconfigure { handle, epoch, remove: vec![first], primary: None };
    let three = config(store(&mut d, leave));
    assert!(!three.members.contains(&first) && three.members.len() == 3);
    assert!(!d.state.storage().needs_repair(handle));
    let (chunks, copies) = left_by_drain(&d);
    assert_eq!((chunks, copies), (0, 1), "the store still has to delete its copy");
    let (orders, _) = d.state.storage().removals_for(first, 10);
    assert!(orders.contains(&ReplicaRemoval { handle, epoch: three.epoch, discard: true }), "{orders:?}");
    let session = d.state.storage().store(first).unwrap().session().unwrap();
    d.apply(Command::Confirmed { store: first, session, removals: orders });
    assert_eq!(left_by_drain(&d), (0, 0));
    for n in 0..20 {
        assert!(!new_chunk(&mut d, &format!("/{n}")).members.contains(&first));
    }
    d.mutate(Mutation::Drain { server, on: false });
    let used = (20..60).any(|n| new_chunk(&mut d, &format!("/{n}")).members.contains(&first));
    assert!(used, "the server gets chunks again");
    d.state.check();
}

#[test]
fn attempts_and_old_copies_survive_encoding() {
    let (mut d, whole) = with_chunk();
    let (_, two) = lose_one(&mut d, &whole);
    store(&mut d, begin(&two)).unwrap();
    let read = d.reread();
    assert_eq!(read.storage().repair(two.handle), d.state.storage().repair(two.handle));
    assert_eq!(
        read.storage().removals().old_copies_of(two.handle),
        d.state.storage().removals().old_copies_of(two.handle)
    );
    d.state = read;
    let repair = d.state.storage().repair(two.handle).unwrap();
    assert_eq!(config(store(&mut d, join(&two, repair.target, repair.attempt))).members.len(), 3);
}

/// Two of three replicas are down. The chunk waits for them until their stores are declared lost. Then it
/// continues with the third one. If that is declared lost as well, the chunk is lost.
#[test]
fn a_chunk_continues_without_replicas_on_lost_stores() {
    let (mut d, whole) = with_chunk();
    let [a, b, c] = whole.members[..] else { panic!("{whole:?}") };
    let handle = whole.handle;
    let give_up = |d: &mut Driver, store| code(&d.mutate(Mutation::DeclareLost { store }));
    assert_eq!(give_up(&mut d, b), Some(Code::StoreInUse));
    assert_eq!(give_up(&mut d, StoreId(99)), Some(Code::NoSuchStore));
    let down = |d: &mut Driver, store| {
        let session = d.state.storage().store(store).unwrap().session().unwrap();
        d.apply(Command::StoreDown { store, session });
    };
    let leave = |d: &mut Driver, epoch, remove: Vec<StoreId>| {
        store(d, Command::Reconfigure { handle, epoch, remove, primary: None })
    };
    down(&mut d, b);
    down(&mut d, c);
    assert_eq!(leave(&mut d, whole.epoch, vec![b, c]), Err(Code::Frozen));
    assert_eq!(give_up(&mut d, b), None);
    assert_eq!(leave(&mut d, whole.epoch, vec![b, c]), Err(Code::Frozen), "{c} may come back");
    assert_eq!(leave(&mut d, whole.epoch, vec![b]), Err(Code::Frozen), "only {a} would be live");
    assert_eq!(give_up(&mut d, c), None);
    let one = config(leave(&mut d, whole.epoch, vec![b, c]));
    assert_eq!((&one.members[..], one.primary), (&[a][..], a));
    assert!(
        d.state.storage().removals().old_copies_of(handle).is_empty() && !d.state.storage().is_lost(handle)
    );
    let register = d.state.storage().store(b).unwrap().register.clone();
    assert_eq!(store(&mut d, Command::Register(register)), Err(Code::GivenUp));

    down(&mut d, a);
    let said = master_core::leader::Outlook::of_leases(&d.state).remaining_without(a).unwrap().loss;
    assert_eq!((said.chunks, said.single, said.lost, said.items[0].handle), (1, 0, 1, handle));
    assert_eq!(give_up(&mut d, a), None);
    assert!(d.state.storage().is_lost(handle));
    assert_eq!(leave(&mut d, one.epoch, vec![a]), Err(Code::Frozen));
    d.state.check();
    let read = d.reread();
    assert_eq!(
        read.storage().stores().declared_lost().collect::<Vec<_>>(),
        d.state.storage().stores().declared_lost().collect::<Vec<_>>()
    );
}

/// The chunks and the outdated copies that are left on the only drained server.
fn left_by_drain(d: &Driver) -> (u64, u64) {
    let [item] = &master_core::leader::Outlook::of_leases(&d.state).server_drains()[..] else { panic!() };
    (item.chunks, item.copies)
}
