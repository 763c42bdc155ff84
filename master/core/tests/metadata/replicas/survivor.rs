//! Frozen chunks, which have too few live replicas to remove the dead ones: a live replica is copied.

use crate::driver::{Driver, create};
use common::wire::ChunkConfig;
use common::wire::chunk_master::StoreReply;
use common::wire::client_master::{MasterReply, Mutation, Policy};
use common::*;
use master_core::planner::{BlockReason, Flaw, Plan};
use master_core::{Command, Reply};

/// The last version in which a new replica joins before a dead one leaves.
const UNPLANNED: u16 = Feature::Planner.version() - 1;

fn chunk_of(mut d: Driver, replicas: u8, servers: usize) -> (Driver, ChunkConfig) {
    let racks: Vec<String> = (0..servers).map(|n| format!("r{n}")).collect();
    d.servers(&racks.iter().map(|r| r.as_str()).collect::<Vec<_>>(), |_| 0);
    let policy = Policy { replication: Some(replicas), ..Default::default() };
    d.mutate(Mutation::SetPolicy { path: b"/".to_vec(), policy });
    let MasterReply::AttrAndChunk { chunk: Some(chunk), .. } = d.mutate(create("/f", true)) else { panic!() };
    (d, chunk.config)
}

fn down(d: &mut Driver, id: StoreId) {
    let session = d.state.storage().store(id).unwrap().session().unwrap();
    d.apply(Command::StoreDown { store: id, session });
}

/// The masters' answer: the configuration, if there is one.
fn done(d: &mut Driver, command: Command) -> Result<Option<ChunkConfig>, Code> {
    match d.apply(command) {
        Reply::Store(StoreReply::Config(config)) => Ok(Some(config)),
        Reply::Store(StoreReply::Refused { refusal, .. }) => Err(refusal.code),
        _ => Ok(None),
    }
}

/// The configuration after the joining replica has copied the chunk.
fn joined(d: &mut Driver, config: &ChunkConfig) -> ChunkConfig {
    let ChunkConfig { handle, epoch, .. } = *config;
    let repair = d.state.storage().repair(handle).unwrap();
    let join = Command::Join { handle, epoch, replica: repair.target, attempt: repair.attempt };
    done(d, join).unwrap().unwrap()
}

#[test]
fn the_last_live_member_leads_and_is_copied_before_the_dead_leave() {
    let (mut d, whole) = chunk_of(Driver::at_rules(0), 3, 4);
    let [a, b, c] = whole.members[..] else { panic!("{whole:?}") };
    let handle = whole.handle;
    down(&mut d, a);
    down(&mut d, b);
    let leave = |epoch| Command::Reconfigure { handle, epoch, remove: vec![a, b], primary: None };
    let begin = |epoch| Command::BeginRepair { handle, epoch };
    let blocked = |reason| Plan::Blocked(Flaw::Missing { live: 1 }, reason);
    assert_eq!(d.plan(handle), blocked(BlockReason::Refused(Code::Frozen)), "in version 0");
    assert_eq!(done(&mut d, begin(whole.epoch)), Err(Code::RepairVoid));
    d.apply(Command::Rules { number: UNPLANNED });

    assert_eq!(whole.primary, a);
    let lead = d.planned(handle);
    let led = done(&mut d, lead).unwrap().unwrap();
    assert_eq!((led.primary, &led.members), (c, &whole.members), "no replica is removed yet");
    assert_eq!(done(&mut d, leave(led.epoch)), Err(Code::Frozen));
    assert_eq!(d.planned(handle), begin(led.epoch));
    assert_eq!(done(&mut d, begin(led.epoch)), Ok(None));
    assert_eq!(d.plan(handle), blocked(BlockReason::InProgress), "one at a time");
    let four = joined(&mut d, &led);
    assert_eq!((four.members.len(), four.primary), (4, c));
    let two = done(&mut d, leave(four.epoch)).unwrap().unwrap();
    assert!(two.members.len() == 2 && two.members[0] == c, "{two:?}");
    d.state.check();

    // Without a live replica there is nothing to copy.
    two.members.iter().for_each(|m| down(&mut d, *m));
    assert_eq!(d.plan(handle), Plan::Blocked(Flaw::Unreadable, BlockReason::NoReplica));
}

#[test]
fn a_dead_member_makes_room_if_there_can_be_no_more() {
    let (mut d, whole) = chunk_of(Driver::at_rules(UNPLANNED), 5, 6);
    let handle = whole.handle;
    whole.members[1..].iter().for_each(|m| down(&mut d, *m));
    let leave = d.planned(handle);
    let four = done(&mut d, leave).unwrap().unwrap();
    assert_eq!((four.members.len(), four.primary), (4, whole.primary));
    let begin = d.planned(handle);
    assert_eq!(done(&mut d, begin), Ok(None));
    let five = joined(&mut d, &four);
    let remove = four.members[1..].to_vec();
    let leave = Command::Reconfigure { handle, epoch: five.epoch, remove, primary: None };
    assert_eq!(done(&mut d, leave).unwrap().unwrap().members.len(), 2);
    d.state.check();
}
