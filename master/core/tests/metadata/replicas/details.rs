//! What stores report of their hosts, directories and logs, and removing stores from the list.

use crate::driver::{Driver, code, create, register};
use common::wire::chunk_master::{StoreDetails, StoreReply, StoreRequest};
use common::wire::client_master::{MasterReply, Mutation};
use common::{ChunkHandle, Code, ServerId, StoreId};
use master_core::leader::Outlook;
use master_core::{Command, RULES, Reply};

fn refused(reply: &Reply) -> Option<Code> {
    match reply {
        Reply::Store(StoreReply::Refused { refusal, .. }) => Some(refusal.code),
        _ => None,
    }
}

#[test]
fn the_details_of_a_store_stay_known_while_it_is_down() {
    let mut d = Driver::at_rules(2);
    d.servers(&["r1", "r2"], |_| 0);
    let details = StoreDetails {
        host: "host1".into(),
        dir: "/srv/disk1/cairn".into(),
        disk: "/dev/sdb1".into(),
        version: "0.1.0".into(),
    };
    let tell = |d: &mut Driver, n| {
        refused(&d.apply(Command::StoreDetails { store: StoreId(n), details: details.clone() }))
    };
    assert_eq!(tell(&mut d, 1), Some(Code::UnknownVersion), "masters with earlier builds apply the same log");
    d.apply(Command::Rules { number: RULES });
    assert_eq!(tell(&mut d, 1), None);
    assert_eq!(tell(&mut d, 9), Some(Code::NoSuchStore));
    let session = d.state.storage().store(StoreId(1)).unwrap().session().unwrap();
    d.apply(Command::StoreDown { store: StoreId(1), session });
    let read = d.reread();
    assert_eq!(read.storage().stores().list_details(StoreId(0), 10), [(StoreId(1), details)]);
    assert!(read.storage().stores().list_details(StoreId(1), 10).is_empty());
}

#[test]
fn the_position_of_a_store_goes_back_only_in_a_later_lease() {
    let mut d = Driver::at_rules(9);
    d.servers(&["r1", "r2"], |_| 0);
    let store = StoreId(1);
    let register = d.state.storage().store(store).unwrap().register.clone();
    let uuid = register.uuid;
    let lease = |d: &Driver| d.state.storage().store(store).unwrap().session().unwrap();
    let report = |d: &mut Driver, session, position| {
        refused(&d.apply(Command::StorePosition { store, session, position }))
    };
    let first = lease(&d);
    let request = StoreRequest::RecordPosition { store, session: first, position: 8192 };
    assert!(
        d.state.contents().decide(&request).is_err(),
        "masters with earlier builds could not decode the entry"
    );
    d.apply(Command::Rules { number: RULES });
    assert_eq!((report(&mut d, first, 8192), report(&mut d, first, 4096)), (None, None));
    d.apply(Command::Register(register));
    assert_eq!(report(&mut d, first, 12288), Some(Code::NotInSession));
    assert_eq!(d.reread().storage().log_position_of(uuid), 8192);
    let second = lease(&d);
    assert_eq!(report(&mut d, second, 4096), None);
    assert_eq!(d.state.storage().log_position_of(uuid), 4096);
}

#[test]
fn only_a_store_without_a_lease_and_without_chunks_can_be_removed() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    d.mutate(create("/f", true));
    let config = d.state.storage().config(ChunkHandle(1)).unwrap();
    let gone = *config.members.iter().find(|member| **member != config.primary).unwrap();
    let server = d.state.storage().store(gone).unwrap().server;
    let may =
        |d: &Driver, store| Outlook::of_leases(&d.state).may_forget(store).map_err(|refusal| refusal.code);
    assert_eq!(may(&d, StoreId(9)), Err(Code::NoSuchStore));
    assert_eq!(may(&d, gone), Err(Code::StoreInUse));
    assert_eq!(code(&d.mutate(Mutation::Forget { store: gone })), Some(Code::StoreInUse));
    let known = d.state.storage().store(gone).unwrap().clone();
    d.apply(Command::StoreDown { store: gone, session: known.session().unwrap() });
    let why = Outlook::of_leases(&d.state).may_forget(gone).unwrap_err();
    assert!(why.about.contains("a member of 1 chunks"), "{why}");
    d.mutate(Mutation::Drain { server, on: true });
    let handle = config.handle;
    let epoch = config.epoch;
    d.apply(Command::Reconfigure { handle, epoch, remove: vec![gone], primary: None });
    assert_eq!(may(&d, gone), Ok(()));
    assert_eq!(d.mutate(Mutation::Forget { store: gone }), MasterReply::Done);

    assert!(d.state.storage().store(gone).is_none());
    assert_eq!(d.state.storage().draining().collect::<Vec<ServerId>>(), []);
    d.state.check();
    let read = d.reread();
    assert_eq!(read.storage().store_table(), d.state.storage().store_table());
    // If the store comes back after all, it is refused: its data is outdated.
    assert_eq!(refused(&d.apply(Command::Register(known.register))), Some(Code::WrongStore));
    // The server can have a new disk, which gets a new store id.
    d.apply(Command::Register(register(7, "r1", 0)));
    assert_eq!(d.state.storage().stores().by_uuid(8).unwrap().0, StoreId(4));
}
