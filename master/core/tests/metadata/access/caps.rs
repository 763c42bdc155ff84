//! Caps: which ones the state takes, who has to obey them, and how a server's stores share theirs.

use crate::access::{admit, admitted, client, closed, closed_at, member, tell};
use crate::driver::{Driver, code, create, image, register};
use common::wire::access::{AccessReply, Role};
use common::wire::caps::{Account, Cap, Capped, Meter};
use common::wire::chunk_master::Register;
use common::wire::client_master::MasterReply;
use common::wire::s3_keys::NewS3Key;
use common::*;
use master_core::{AccessCommand, Command};

const ROOT: Capped = Capped::Client(ClientNumber(1));
const CAP: Cap = Cap { bytes: Some(50 << 20), requests: Some(2000) };
const BYTES: Cap = Cap { requests: None, ..CAP };

fn set(d: &mut Driver, of: Capped, cap: Cap) -> Option<Code> {
    code(&tell(d, AccessCommand::SetCap { of, cap }))
}

#[test]
fn a_cap_lasts_until_it_or_its_client_is_removed() {
    let mut d = closed();
    let who = admitted(&tell(&mut d, admit(40, client(true, false, None), None)));
    let Principal::Client(number) = who else { panic!("{who}") };
    for (of, cap) in [(ROOT, CAP), (Capped::Client(number), CAP), (Capped::Background, BYTES)] {
        assert_eq!(set(&mut d, of, cap), None);
        assert_eq!(d.reread().access().cap(of), cap);
    }
    assert_eq!(set(&mut d, ROOT, Cap::NONE), None);
    tell(&mut d, AccessCommand::Remove { who });
    let left: Vec<Capped> = d.state.access().cap_items().iter().map(|item| item.of).collect();
    assert_eq!(left, [Capped::Background]);

    let mut open = Driver::new();
    assert_eq!(set(&mut open, Capped::Background, BYTES), None);
    assert_eq!(image(&open.reread()), image(&open.state));
}

#[test]
fn nonsense_and_earlier_versions_get_no_cap() {
    let mut d = closed();
    for (of, cap, refused) in [
        (ROOT, Cap { bytes: Some(50), ..CAP }, Code::BadArgument),
        (ROOT, Cap { requests: Some(0), ..CAP }, Code::BadArgument),
        (Capped::Background, CAP, Code::BadArgument),
        (Capped::Background, Cap { bytes: Some(100 << 10), requests: None }, Code::BadArgument),
        (Capped::Client(ClientNumber(9)), CAP, Code::NotFound),
    ] {
        assert_eq!(set(&mut d, of, cap), Some(refused), "{of:?}: {cap}");
    }
    assert_eq!(d.state.access().cap_items(), []);
    assert_eq!(set(&mut closed_at(Feature::Caps.version() - 1), ROOT, CAP), Some(Code::UnknownVersion));
}

#[test]
fn only_the_gateways_of_an_s3_key_learn_its_cap_and_draw_on_it() {
    let mut d = closed();
    d.mutate(create("/x/f", false));
    tell(&mut d, AccessCommand::AddSecret { secret: Secret(vec![7; 32]) });
    let secret = Secret(b"a-secret-access-key".to_vec());
    let new =
        NewS3Key { name: "k".into(), id: "KEY".into(), secret, root: FileId::ROOT, write: true, ms: None };
    let MasterReply::Access(AccessReply::S3KeyAdded(key)) = tell(&mut d, AccessCommand::AddS3Key(new)) else {
        panic!("the key is refused")
    };
    assert_eq!([set(&mut d, Capped::Client(key), CAP), set(&mut d, ROOT, CAP)], [None, None]);

    let below = d.state.lookup().stat(b"/x").unwrap().file;
    let gateway = |root| Role::Gateway { root, ms: None };
    for (n, role, serves) in [
        (40, gateway(FileId::ROOT), true),
        (41, gateway(below), false),
        (42, client(true, true, None), false),
    ] {
        let caller = member(admitted(&tell(&mut d, admit(n, role, None))), n);
        let callers = d.state.callers();
        assert_eq!(callers.caps_for(&caller).s3_keys.len(), usize::from(serves));
        let rate = |s3_key| callers.rate_of(&caller, Account { s3_key, meter: Meter::Requests });
        assert_eq!(rate(Some(key)), serves.then_some((key, 2000)));
        assert_eq!([rate(None), rate(Some(ClientNumber(1)))], [None, None]);
    }
}

#[test]
fn busy_stores_share_their_servers_cap_unless_a_last_replica_is_copied() {
    let mut d = Driver::new();
    d.servers(&["r1", "r2", "r3"], |_| 0);
    let MasterReply::AttrAndChunk { chunk: Some(chunk), .. } = d.mutate(create("/f", true)) else { panic!() };
    let first = register(7, "r4", 0);
    d.apply(Command::Register(Register { server_uuid: first.server_uuid, ..register(8, "r4", 0) }));
    d.apply(Command::Register(first));
    let handle = chunk.config.handle;
    let members = chunk.config.members;
    let stop = |d: &mut Driver, store| {
        let session = d.state.storage().stores().session_of(store).unwrap();
        d.apply(Command::StoreDown { store, session });
    };

    stop(&mut d, members[2]);
    d.apply(Command::Reconfigure {
        handle,
        epoch: chunk.config.epoch,
        remove: vec![members[2]],
        primary: None,
    });
    d.apply(Command::BeginRepair { handle, epoch: d.state.storage().config(handle).unwrap().epoch });
    let target = d.state.storage().repair(handle).unwrap().target;
    let sibling = StoreId(9 - target.0);
    let shares = |d: &Driver| [target, sibling].map(|store| d.state.storage().background_share(store, 100));
    assert_eq!(shares(&d), [Some(100), Some(50)]);
    stop(&mut d, members[1]);
    assert_eq!(shares(&d)[0], None);
}
