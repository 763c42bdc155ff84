//! Certificates, join tokens and rights: who may do what, and what each log entry changes.

mod caps;
mod delegations;
mod history;
pub mod limited;
mod s3_keys;

use crate::driver::{Driver, code, create, image, register};
use common::wire::access::{
    ACCESS_RULES, AccessList, AccessReply, AccessRequest, Applicant, LIMITS_RULES, Rights, Role, StoreRight,
};
use common::wire::chunk_master::{StoreHeartbeat, StoreReply, StoreRequest, TruncationCursor};
use common::wire::client_master::{MasterChange, MasterReply, MasterRequest, Mutation, Policy, Quota};
use common::*;
use master_core::recovery::StoreSurvey;
use master_core::{
    AccessCommand, AuthorityKey, Command, InitialMember, Metadata, Need, RecoveredMaster, Reply, describe,
};

const HOUR_NS: u64 = 3600 * 1_000_000_000;
const CS1: ServerId = ServerId(1);
const CS2: ServerId = ServerId(2);

pub fn key(n: u8) -> PublicKey {
    PublicKey([n; 32])
}

pub fn authority(n: u8) -> AuthorityKey {
    AuthorityKey { public: key(n), private: Secret(vec![n; 48]) }
}

fn found() -> AccessCommand {
    let founder = |who, n, name: &str| InitialMember { who, key: key(n), name: name.into() };
    let members = vec![
        founder(Principal::Master(1), 11, ""),
        founder(Principal::Server(CS1), 21, ""),
        founder(Principal::Server(CS2), 22, ""),
        founder(Principal::Client(ClientNumber(1)), 31, "root"),
    ];
    AccessCommand::Found { authority: authority(99), members }
}

pub fn tell(d: &mut Driver, command: AccessCommand) -> MasterReply {
    match d.apply(Command::Access(command)) {
        Reply::Client(reply) => reply,
        Reply::Store(reply) => panic!("{reply:?}"),
    }
}

pub fn closed() -> Driver {
    closed_at(master_core::RULES)
}

/// A closed cluster with this state machine version.
pub fn closed_at(rules: u16) -> Driver {
    let mut d = Driver::at_rules(rules);
    assert_eq!(tell(&mut d, found()), MasterReply::Done);
    d
}

pub fn admit(n: u8, role: Role, token: Option<[u8; 32]>) -> AccessCommand {
    AccessCommand::Admit { applicant: Applicant { key: key(n), role, name: format!("h{n}") }, token }
}

pub fn client(write: bool, admin: bool, ms: Option<u64>) -> Role {
    Role::Client { rights: Rights { root: FileId::ROOT, write, admin }, ms }
}

pub fn admitted(reply: &MasterReply) -> Principal {
    match reply {
        MasterReply::Access(AccessReply::Certificate { who, der, .. }) if der.is_empty() => *who,
        other => panic!("{other:?}"),
    }
}

pub fn member(who: Principal, n: u8) -> PeerIdentity {
    PeerIdentity::Member { who, key: key(n) }
}

fn register_by(d: &mut Driver, server: ServerId, n: usize) -> Result<StoreId, Code> {
    match d.apply(Command::RegisterBy { server, register: register(n, "r", 0) }) {
        Reply::Store(StoreReply::Registered { store, server: by, .. }) => {
            assert_eq!(by, server);
            Ok(store)
        }
        Reply::Store(StoreReply::Refused { refusal, .. }) => Err(refusal.code),
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_open_cluster_stays_as_it_was() {
    let mut d = Driver::at_rules(ACCESS_RULES - 1);
    d.servers(&["r1"], |_| 0);
    assert_eq!(code(&tell(&mut d, found())), Some(Code::UnknownVersion), "other masters cannot read it");
    assert_eq!(register_by(&mut d, CS1, 7), Err(Code::UnknownVersion));
    d.apply(Command::Rules { number: ACCESS_RULES });
    let token = AccessCommand::MakeToken { hash: [1; 32], masters: true };
    assert_eq!(code(&tell(&mut d, token)), Some(Code::Unexpected), "nothing but a founding closes it");
    for need in [Need::Certificate, Need::Read, Need::Write, Need::Admin, Need::Server] {
        assert_eq!(d.state.access().authorize(&PeerIdentity::Open, need, 0), Ok(()));
    }
    // `StoreDetails`, the last part that earlier builds know, has this number.
    assert!(image(&d.state).iter().all(|part| part[0] <= LAST_RELEASED_PART));
    let closed = closed();
    assert!(image(&closed.state).iter().any(|part| part[0] > LAST_RELEASED_PART));
}

const LAST_RELEASED_PART: u8 = 41;

#[test]
fn entries_can_be_repeated_and_survive_an_image() {
    let mut d = closed();
    assert_eq!(tell(&mut d, found()), MasterReply::Done, "the next leader repeats it");
    let other = AccessCommand::Found { authority: authority(98), members: vec![] };
    assert_eq!(code(&tell(&mut d, other)), Some(Code::Exists));

    let roles = [Role::Master { id: None }, Role::Server { stores: vec![] }, client(true, false, None)];
    let expected = [Principal::Master(2), Principal::Server(ServerId(3)), Principal::Client(ClientNumber(2))];
    for (n, (role, who)) in roles.into_iter().zip(expected).enumerate() {
        let command = admit(50 + n as u8, role, None);
        assert_eq!(admitted(&tell(&mut d, command.clone())), who);
        d.state = d.reread();
        assert_eq!(admitted(&tell(&mut d, command)), who, "the answer was lost");
        assert_eq!(d.state.access().check_member(&member(who, 50 + n as u8), 0), Ok(()));
        assert_eq!(tell(&mut d, AccessCommand::Remove { who }), MasterReply::Done);
        assert_eq!(tell(&mut d, AccessCommand::Remove { who }), MasterReply::Done);
        d.state = d.reread();
        assert!(d.state.callers().is_removed(&member(who, 50 + n as u8)));
    }
    assert_eq!(d.state.access().list_for_stores().removed_masters, [2]);
    // No number is given again.
    assert_eq!(admitted(&tell(&mut d, admit(60, Role::Master { id: None }, None))), Principal::Master(3));
    assert_eq!(code(&tell(&mut d, admit(61, Role::Master { id: Some(2) }, None))), Some(Code::Exists));
    assert_eq!(
        admitted(&tell(&mut d, admit(62, Role::Server { stores: vec![] }, None))),
        Principal::Server(ServerId(4))
    );
    assert_eq!(
        admitted(&tell(&mut d, admit(63, client(true, true, None), None))),
        Principal::Client(ClientNumber(3))
    );
    assert_eq!(code(&tell(&mut d, admit(63, Role::Master { id: None }, None))), Some(Code::Exists));
    let mut twice = admit(64, client(true, true, None), None);
    if let AccessCommand::Admit { applicant, .. } = &mut twice {
        applicant.name = "h63".into();
    }
    assert_eq!(code(&tell(&mut d, twice)), Some(Code::Exists), "two clients of one name");

    let rotate = |n| AccessCommand::Rotate { authority: authority(n) };
    tell(&mut d, rotate(100));
    tell(&mut d, rotate(101));
    assert_eq!(d.state.access().trusted_keys(), [key(100), key(99)], "a repeated rotation is the same one");
    tell(&mut d, AccessCommand::FinishRotation);
    d.state = d.reread();
    assert_eq!(d.state.access().trusted_keys(), [key(100)]);
}

#[test]
fn private_keys_are_neither_printed_nor_in_a_copy_without_secrets() {
    let mut d = closed();
    tell(&mut d, AccessCommand::MakeToken { hash: [77; 32], masters: false });
    let private = &authority(99).private.0[..];
    let holds = |state: &Metadata, bytes: &[u8]| {
        image(state).iter().any(|part| part.windows(bytes.len()).any(|window| window == bytes))
    };
    assert!(holds(&d.state, private) && holds(&d.state, &[77; 32]));
    let without = d.state.clone().without_secrets();
    assert!(!holds(&without, private) && !holds(&without, &[77; 32]));
    let printed = format!("{:?} {:?}", d.log, d.state.access());
    assert!(!printed.contains(&"99, ".repeat(40)), "the private key has 48 such bytes, the public one 32");
    assert!(printed.contains("private: Secret"));
}

/// Each kind of caller, and what it may do.
#[test]
fn callers_may_do_what_their_certificate_allows_and_nothing_else() {
    use Need::*;
    let mut d = closed();
    let reader = admitted(&tell(&mut d, admit(41, client(false, false, None), None)));
    let writer = admitted(&tell(&mut d, admit(42, client(true, false, None), None)));
    let gone = admitted(&tell(&mut d, admit(43, client(true, true, None), None)));
    let brief = admitted(&tell(&mut d, admit(44, client(true, true, Some(1000)), None)));
    tell(&mut d, AccessCommand::Remove { who: gone });
    let now = d.state.clock_ns();
    let later = d.state.clock_ns() + 1_000_000_000;
    let all = [Certificate, Member, Read, Write, Admin, ChangeMembers, Server, Join];
    let callers: [(&str, PeerIdentity, &[Need]); 12] = [
        ("without a certificate", PeerIdentity::Stranger, &[Join]),
        ("to a master that has lost its own", PeerIdentity::Open, &[]),
        (
            "master",
            member(Principal::Master(1), 11),
            &[Certificate, Member, Read, Write, Admin, ChangeMembers],
        ),
        ("chunkserver", member(Principal::Server(CS1), 21), &[Certificate, Member, Server]),
        (
            "administrator",
            member(Principal::Client(ClientNumber(1)), 31),
            &[Certificate, Member, Read, Write, Admin, ChangeMembers],
        ),
        ("reader", member(reader, 41), &[Certificate, Member, Read]),
        ("writer", member(writer, 42), &[Certificate, Member, Read, Write]),
        ("removed", member(gone, 43), &[]),
        ("with an end", member(brief, 44), &[Certificate, Member, Read, Write, Admin, ChangeMembers]),
        ("forged, of a known member", member(Principal::Master(1), 12), &[]),
        ("forged, of a chunkserver", member(Principal::Server(CS1), 22), &[]),
        ("forged, with a new number", member(Principal::Client(ClientNumber(900)), 31), &[]),
    ];
    for (name, caller, may) in callers {
        for need in all {
            let permitted = d.state.access().authorize(&caller, need, now);
            assert_eq!(permitted.is_ok(), may.contains(&need), "{name}, {need:?}: {permitted:?}");
        }
    }
    assert!(d.state.access().authorize(&member(brief, 44), Read, later).is_err(), "its time is over");

    // A master whose state is old refuses only what it knows to be wrong.
    assert!(!d.state.callers().is_removed(&member(Principal::Master(9), 19)), "it may have joined since");
    assert!(d.state.callers().is_removed(&member(gone, 43)));
    assert!(!d.state.callers().is_removed(&member(Principal::Master(1), 12)), "it may have a new key since");

    let new = Driver::new();
    let refused = new.state.access().authorize(&member(Principal::Server(CS1), 21), Server, 0).unwrap_err();
    assert_eq!(refused.code, Code::Unavailable, "the first leader is about to log the authority");
}

#[test]
fn requests_need_the_rights_that_the_design_names() {
    let mutate = |mutation| MasterRequest::Mutate { request: RequestId::default(), lowest: 1, mutation };
    let path = b"/a".to_vec();
    let holder = ClientId(1);
    let applicant = Applicant { key: key(1), role: Role::Master { id: None }, name: String::new() };
    let access = MasterRequest::Access;
    let cases = [
        (MasterRequest::Status, Need::Certificate),
        (MasterRequest::Identify, Need::Certificate),
        (access(AccessRequest::Certify), Need::Member),
        (access(AccessRequest::Join { secret: Secret::default(), applicant: applicant.clone() }), Need::Join),
        (access(AccessRequest::Admit { applicant }), Need::ChangeMembers),
        (access(AccessRequest::HandOver { store: 1, to: CS1 }), Need::Server),
        (access(AccessRequest::Rotate), Need::ChangeMembers),
        (access(AccessRequest::Members { after: None }), Need::Admin),
        (MasterRequest::Stat { path: path.clone() }, Need::Read),
        (MasterRequest::Recalls { holder }, Need::Read),
        (MasterRequest::HealthReport, Need::Read),
        (mutate(Mutation::BeginLocks { holder, name: String::new() }), Need::Read),
        (mutate(Mutation::KeepOrphans { files: vec![] }), Need::Read),
        (mutate(create("/a", true)), Need::Write),
        (mutate(Mutation::EmptyTrash { before_ns: 0 }), Need::Write),
        (mutate(Mutation::SetPolicy { path: path.clone(), policy: Policy::default() }), Need::Admin),
        (mutate(Mutation::SetQuota { path, quota: Quota::default() }), Need::Admin),
        (mutate(Mutation::DeclareLost { store: StoreId(1) }), Need::Admin),
        (MasterRequest::Backup { id: 1, from: 0 }, Need::ChangeMembers),
        (MasterRequest::Condemn { handle: ChunkHandle(1), epoch: Epoch(1), store: StoreId(1) }, Need::Admin),
        (
            MasterRequest::ChangeMasters { change: MasterChange::Remove { id: 1 }, force: true },
            Need::ChangeMembers,
        ),
    ];
    for (request, need) in cases {
        assert_eq!(describe(&request).needed_right, need, "{request:?}");
    }
}

#[test]
fn a_chunkserver_speaks_only_for_its_own_stores() {
    let mut d = closed();
    assert_eq!(
        d.apply(Command::Register(register(0, "r", 0))),
        Reply::Store(StoreReply::Refused {
            refusal: Refusal::new(Code::NoRight, "a chunkserver needs a credential file"),
            leader: None
        })
    );
    let stores: Vec<_> = [CS1, CS2, CS1]
        .into_iter()
        .enumerate()
        .map(|(n, server)| register_by(&mut d, server, n).expect("it is new"))
        .collect();
    assert_eq!(register_by(&mut d, CS2, 0), Err(Code::WrongStore));
    assert_eq!(register_by(&mut d, ServerId(9), 5), Err(Code::CredentialRemoved));
    let MasterReply::AttrAndChunk { chunk: Some(chunk), .. } = d.mutate(create("/f", true)) else { panic!() };
    let handle = chunk.config.handle;
    let epoch = chunk.config.epoch;
    let primary = chunk.config.primary;
    let other = *stores.iter().find(|store| **store != primary).unwrap();
    let owner = |store: StoreId| d.state.storage().store(store).unwrap().server;
    let stranger = |store| if owner(store) == CS1 { CS2 } else { CS1 };

    let session = SessionId(1);
    let requests = |store: StoreId| {
        let uuid = d.state.storage().store(store).unwrap().register.uuid;
        let beat =
            StoreHeartbeat { store, session, capacity: 1, used: 0, confirmed: vec![], table: 0, snapshot: 0 };
        vec![
            StoreRequest::Heartbeat(beat.clone()),
            StoreRequest::HeartbeatSince {
                beat,
                heard: TruncationCursor::default(),
                late: Default::default(),
            },
            StoreRequest::Exited { uuid, incarnation: 1 },
            StoreRequest::ExitedFrom { uuid, incarnation: 1, boot_id: 1, dev_ino: (1, 1) },
            StoreRequest::Details { uuid, incarnation: 1, details: Default::default() },
            StoreRequest::ReportChunks { uuid, chunks: vec![], last: true },
            StoreRequest::OutOfService { store, session },
            StoreRequest::Confirm { store, session, handle },
            StoreRequest::Takeover { store, handle, epoch },
            StoreRequest::Silent { store, handle, epoch, suspects: vec![] },
            StoreRequest::Slow { store, handle, epoch, suspect: store },
            StoreRequest::Seal { store, handle, epoch, length: 1, serial: Serial(1) },
            StoreRequest::Corrupt { store, handle, epoch },
            StoreRequest::Fork { store, handle, epoch },
            StoreRequest::Late { store, session, ms: 1 },
            StoreRequest::CheckLog { store, last_known: None },
            StoreRequest::RecordPosition { store, session, position: 4096 },
            StoreRequest::Join { store, handle, epoch, replica: store, attempt: 1 },
            StoreRequest::Forked { store, handle, epoch, to: handle, length: 1 },
        ]
    };
    for request in requests(primary) {
        assert_eq!(
            d.state.storage().authorize_store_request(owner(primary), &request),
            Ok(()),
            "{request:?}"
        );
        assert!(
            d.state.storage().authorize_store_request(stranger(primary), &request).is_err(),
            "{request:?}"
        );
    }
    let refused = |request: &StoreRequest| {
        d.state.storage().authorize_store_request(owner(other), request).err().map(|why| why.code)
    };
    let join = |epoch| StoreRequest::Join { store: other, handle, epoch, replica: other, attempt: 1 };
    assert_eq!(refused(&join(epoch)), Some(Code::NotPrimary));
    assert_eq!(refused(&join(epoch.next())), None, "only the log entry gives a final refusal");
    let forked = StoreRequest::Forked { store: other, handle, epoch, to: handle, length: 1 };
    assert_eq!(refused(&forked), Some(Code::NotPrimary));
}

#[test]
fn a_store_passes_to_another_chunkserver_only_while_it_has_no_lease() {
    let mut d = closed();
    let store = register_by(&mut d, CS1, 0).unwrap();
    let uuid = d.state.storage().store(store).unwrap().register.uuid;
    let hand_over = |from, to| AccessCommand::HandOver { store: uuid, from, to };
    assert_eq!(code(&tell(&mut d, hand_over(CS1, CS2))), Some(Code::StoreInUse), "a copy of its directory");
    let joins = |n| admit(n, Role::Server { stores: vec![uuid] }, None);
    assert_eq!(code(&tell(&mut d, joins(70))), Some(Code::StoreInUse));
    let session = d.state.storage().store(store).unwrap().session().unwrap();
    d.apply(Command::StoreDown { store, session });
    assert_eq!(code(&tell(&mut d, hand_over(CS2, CS1))), None, "CS1 has it already");
    assert_eq!(d.state.storage().store(store).unwrap().server, CS1);
    d.mutate(Mutation::Drain { server: CS1, on: true });
    d.mutate(Mutation::Maintain { server: CS1, ms: 1000 });
    let announced = |d: &Driver| {
        (
            d.state.storage().draining().count(),
            d.state.storage().stores().maintained_servers(d.state.clock_ns()).count(),
        )
    };
    assert_eq!(announced(&d), (1, 1));
    assert_eq!(tell(&mut d, hand_over(CS1, CS2)), MasterReply::Done);
    assert_eq!(d.state.storage().store(store).unwrap().server, CS2);
    assert_eq!(announced(&d), (0, 0), "CS1 has no stores");
    let session = |d: &Driver| d.state.storage().store(store).unwrap().session();
    assert_eq!(code(&tell(&mut d, hand_over(CS1, CS1))), Some(Code::WrongStore));
    assert_eq!(register_by(&mut d, CS1, 0), Err(Code::WrongStore));
    assert_eq!(register_by(&mut d, CS2, 0), Ok(store));
    // A host that has lost its credential joins again, with the directories that it has.
    let lease = session(&d).unwrap();
    d.apply(Command::StoreDown { store, session: lease });
    assert_eq!(admitted(&tell(&mut d, joins(70))), Principal::Server(ServerId(3)));
    assert_eq!(register_by(&mut d, CS2, 0), Err(Code::WrongStore));
    assert_eq!(register_by(&mut d, ServerId(3), 0), Ok(store));
}

#[test]
fn a_join_token_admits_servers_for_an_hour_and_masters_up_to_the_third() {
    let mut d = closed();
    let any = [1; 32];
    let servers = [2; 32];
    tell(&mut d, AccessCommand::MakeToken { hash: any, masters: true });
    tell(&mut d, AccessCommand::MakeToken { hash: servers, masters: false });
    let master = || Role::Master { id: None };
    let server = || Role::Server { stores: vec![] };
    assert_eq!(code(&tell(&mut d, admit(1, server(), Some([3; 32])))), Some(Code::NoRight), "a wrong secret");
    assert_eq!(code(&tell(&mut d, admit(1, master(), Some(servers)))), Some(Code::NoRight));
    assert_eq!(code(&tell(&mut d, admit(1, client(false, false, None), Some(any)))), Some(Code::NoRight));
    assert_eq!(admitted(&tell(&mut d, admit(1, master(), Some(any)))), Principal::Master(2));
    assert_eq!(admitted(&tell(&mut d, admit(2, master(), Some(any)))), Principal::Master(3));
    assert_eq!(code(&tell(&mut d, admit(3, master(), Some(any)))), Some(Code::NoRight), "there are three");
    assert_eq!(admitted(&tell(&mut d, admit(3, server(), Some(any)))), Principal::Server(ServerId(3)));
    assert_eq!(admitted(&tell(&mut d, admit(4, server(), Some(servers)))), Principal::Server(ServerId(4)));
    // Somebody who joined with a stolen token must not return with it.
    tell(&mut d, AccessCommand::Remove { who: Principal::Server(ServerId(3)) });
    assert_eq!(code(&tell(&mut d, admit(6, server(), Some(any)))), Some(Code::NoRight));
    // An administrator asks for one more master.
    tell(&mut d, AccessCommand::MakeToken { hash: [4; 32], masters: true });
    assert_eq!(admitted(&tell(&mut d, admit(5, master(), Some([4; 32])))), Principal::Master(4));
    assert_eq!(code(&tell(&mut d, admit(6, master(), Some([4; 32])))), Some(Code::NoRight));
    let invalid = tell(&mut d, admit(6, master(), Some([9; 32])));
    assert!(matches!(&invalid, MasterReply::Refused { about, .. } if about.contains("admin token --master")));

    // The removal above has ended all tokens.
    tell(&mut d, AccessCommand::MakeToken { hash: servers, masters: false });
    d.ahead_ns = HOUR_NS / 2;
    assert_eq!(admitted(&tell(&mut d, admit(8, server(), Some(servers)))), Principal::Server(ServerId(5)));
    d.ahead_ns = HOUR_NS;
    assert_eq!(code(&tell(&mut d, admit(7, server(), Some(servers)))), Some(Code::NoRight), "it is too old");
    let may_join = |n, token| {
        let applicant = Applicant { key: key(n), role: server(), name: String::new() };
        d.state.access().may_join(&token, &applicant, u64::MAX).is_ok()
    };
    assert!(
        may_join(8, servers) && !may_join(7, servers),
        "one was admitted in time, and repeats its request"
    );
    assert!(!may_join(8, [3; 32]), "it has an old credential file, but no token");
    assert_eq!(admitted(&tell(&mut d, admit(4, server(), Some(servers)))), Principal::Server(ServerId(4)));
}

#[test]
fn after_a_recovery_removed_members_stay_removed_and_numbers_are_new() {
    let mut d = closed();
    let removed = admitted(&tell(&mut d, admit(50, Role::Server { stores: vec![] }, None)));
    tell(&mut d, AccessCommand::Remove { who: removed });
    tell(&mut d, AccessCommand::MakeToken { hash: [1; 32], masters: true });
    let mut old = d.state.clone();
    // The masters' state lacks this.
    let later = admitted(&tell(&mut d, admit(51, Role::Server { stores: vec![] }, None)));
    let Principal::Server(later_id) = later else { panic!() };
    let mut survey = StoreSurvey::default();
    survey.add_store(StoreId(1), register(0, "r", 0), Some((CS1, key(21))));
    survey.add_store(StoreId(2), register(1, "r", 0), Some((later_id, key(51))));
    old.recover(survey, &[], 7).unwrap();
    old.recover_masters(RecoveredMaster { id: 2, key: key(12), certified_as: None }, Some(authority(100)));
    let knows = |who, n| old.access().check_member(&member(who, n), 0).is_ok();
    assert!(knows(Principal::Server(CS1), 21) && knows(later, 51) && knows(Principal::Master(2), 12));
    assert!(!knows(removed, 50) && !knows(Principal::Master(1), 11));
    assert_eq!(old.storage().store(StoreId(2)).unwrap().server, later_id);
    d.state = old;
    assert_eq!(code(&tell(&mut d, admit(1, Role::Master { id: None }, Some([1; 32])))), Some(Code::NoRight));
    let Principal::Server(next) = admitted(&tell(&mut d, admit(52, Role::Server { stores: vec![] }, None)))
    else {
        panic!()
    };
    assert!(next.0 > later_id.0 + 1000, "{next}");
}

/// The recovered state is older than the last change of members, but a store has heard of that.
#[test]
fn after_a_recovery_members_stay_removed_that_only_the_stores_know_to_be_removed() {
    let mut d = closed();
    let kept = admitted(&tell(&mut d, admit(41, client(true, false, None), None)));
    let removed = admitted(&tell(&mut d, admit(42, client(true, false, None), None)));
    let backup = d.state.clone().without_secrets();
    tell(&mut d, AccessCommand::Remove { who: removed });
    tell(&mut d, AccessCommand::Remove { who: Principal::Server(CS2) });
    let latest = d.state.access().list_for_stores();
    assert_eq!(latest.clients.len(), 2);

    let recover = |lists: &[AccessList]| {
        let mut state = backup.clone();
        let mut survey = StoreSurvey::default();
        for (n, list) in lists.iter().enumerate() {
            survey.add_access(Some(ServerId(7 - n as u32)), list.clone());
        }
        state.recover(survey, &[], 7).unwrap();
        // The backup has no private key, so the new master shows the certificate of a lost one for now.
        state.recover_masters(
            RecoveredMaster { id: 7, key: key(11), certified_as: Some(1) },
            Some(authority(100)),
        );
        state
    };
    let of_backup = backup.access().list_for_stores();
    let state = recover(&[latest.clone(), of_backup.clone()]);
    let knows = |state: &Metadata, who, n| state.access().check_member(&member(who, n), 0).is_ok();
    assert!(knows(&state, kept, 41) && knows(&state, Principal::Server(CS1), 21));
    assert!(!knows(&state, removed, 42) && !knows(&state, Principal::Server(CS2), 22));
    assert!(knows(&state, Principal::Master(1), 11) && knows(&state, Principal::Master(7), 11));
    assert_eq!(state.access().trusted_keys(), [key(100), key(99)], "a rotation has begun");
    let refused = state.access().list_for_stores().removed_masters;
    assert!(refused.is_empty(), "the lost master's certificate is in use: {refused:?}");
    assert!(state.access().version() > latest.version, "stores take the next list");
    let mut again = state;
    again.recover_masters(RecoveredMaster { id: 8, key: key(12), certified_as: None }, Some(authority(101)));
    let trusted = again.access().trusted_keys();
    assert_eq!(trusted, [key(101), key(100), key(99)], "the lost masters had the key of 100, too");
    let state = recover(&[of_backup, AccessList::default()]);
    assert!(knows(&state, removed, 42), "nobody has heard of it");
    // A chunkserver that was removed invents a later list, by which the others are removed in its place.
    let others = vec![ServerId(6), ServerId(5)];
    let forged =
        AccessList { version: latest.version + 9, clients: vec![], removed: others, ..latest.clone() };
    let honest = AccessList { removed: vec![CS2, ServerId(7)], ..latest.clone() };
    let state = recover(&[forged, honest.clone(), honest]);
    assert!(knows(&state, kept, 41) && !knows(&state, removed, 42));
    // A client that the list does not name although it is older was admitted since.
    let older = AccessList { version: 1, clients: vec![(ClientNumber(1), StoreRight::Write)], ..latest };
    assert!(knows(&recover(&[older]), kept, 41));
}

#[test]
fn a_rotation_lists_the_members_that_have_no_new_certificate_yet() {
    let mut d = closed_at(LIMITS_RULES - 1);
    let outdated = |d: &Driver| {
        let members = d.state.access().members_after(None, 0);
        members.filter(|member| member.is_outdated).map(|member| member.who).collect::<Vec<_>>()
    };
    let renewed =
        |n, members: &[Principal]| AccessCommand::Renewed { authority: key(n), members: members.into() };
    let cs1 = Principal::Server(CS1);
    let cs2 = Principal::Server(CS2);
    assert_eq!(code(&tell(&mut d, renewed(99, &[cs1]))), Some(Code::UnknownVersion));
    d.apply(Command::Rules { number: master_core::RULES });
    assert_eq!(outdated(&d), []);
    tell(&mut d, AccessCommand::Rotate { authority: authority(100) });
    let m1 = Principal::Master(1);
    let admin = Principal::Client(ClientNumber(1));
    assert_eq!(outdated(&d), [m1, cs1, cs2, admin]);
    admitted(&tell(&mut d, admit(41, client(true, false, None), None)));
    tell(&mut d, renewed(99, &[cs1]));
    tell(&mut d, renewed(100, &[cs2, Principal::Server(ServerId(77)), Principal::Master(1)]));
    d.state = d.reread();
    assert_eq!(outdated(&d), [m1, cs1, admin], "a new member has a certificate of the latest authority");
    tell(&mut d, AccessCommand::Remove { who: cs1 });
    assert_eq!(outdated(&d), [m1, admin], "masters need a new key");
    tell(&mut d, AccessCommand::FinishRotation);
    assert_eq!(outdated(&d), [admin], "the rotation has cut it off");
    tell(&mut d, AccessCommand::Rotate { authority: authority(101) });
    assert_eq!(outdated(&d).len(), 3, "everybody needs another one");
}

/// An administrator has ended the rotation without them.
#[test]
fn members_that_a_rotation_has_cut_off_stay_listed_as_such() {
    let cut_off = |rules| {
        let mut d = closed_at(rules);
        let outdated = |d: &Driver| {
            let members = d.state.access().members_after(None, 0);
            members.filter(|member| member.is_outdated).map(|member| member.who).collect::<Vec<_>>()
        };
        let renewed = |who| AccessCommand::Renewed { authority: key(100), members: vec![who] };
        tell(&mut d, AccessCommand::Rotate { authority: authority(100) });
        tell(&mut d, AccessCommand::ReplaceKey { master: 1, key: key(12) });
        tell(&mut d, renewed(Principal::Server(CS1)));
        tell(&mut d, AccessCommand::FinishRotation);
        d.state = d.reread();
        admitted(&tell(&mut d, admit(41, client(true, false, None), None)));
        let at_end = outdated(&d);
        // It had a new certificate, and shows it only now.
        tell(&mut d, renewed(Principal::Client(ClientNumber(1))));
        (at_end, outdated(&d))
    };
    let cs2 = Principal::Server(CS2);
    let admin = Principal::Client(ClientNumber(1));
    assert_eq!(cut_off(7), (vec![cs2, admin], vec![cs2]));
    assert_eq!(cut_off(6), (vec![], vec![]), "log entries of earlier builds have their old effect");
}

/// Somebody can write the latest authority into the text of an old token.
#[test]
fn join_tokens_end_with_a_rotation() {
    let server = || Role::Server { stores: vec![] };
    let joins = |rules| {
        let mut d = closed_at(rules);
        tell(&mut d, AccessCommand::Rotate { authority: authority(100) });
        tell(&mut d, AccessCommand::MakeToken { hash: [1; 32], masters: true });
        admitted(&tell(&mut d, admit(41, server(), Some([1; 32]))));
        tell(&mut d, AccessCommand::FinishRotation);
        code(&tell(&mut d, admit(42, server(), Some([1; 32]))))
    };
    assert_eq!(joins(7), Some(Code::NoRight));
    assert_eq!(joins(6), None, "log entries of earlier builds have their old effect");
}

/// Whoever has read the authority's private key on the disk of a master has that master's own one, too.
#[test]
fn a_rotation_replaces_the_keys_of_the_masters() {
    let mut d = closed_at(LIMITS_RULES - 1);
    let replace = |master, n| AccessCommand::ReplaceKey { master, key: key(n) };
    assert_eq!(code(&tell(&mut d, replace(1, 12))), Some(Code::UnknownVersion));
    d.apply(Command::Rules { number: master_core::RULES });
    assert_eq!(code(&tell(&mut d, replace(1, 12))), Some(Code::Unexpected), "no rotation is in progress");
    let second = admitted(&tell(&mut d, admit(13, Role::Master { id: None }, None)));
    tell(&mut d, AccessCommand::Rotate { authority: authority(100) });
    let third = admitted(&tell(&mut d, admit(14, Role::Master { id: None }, None)));
    assert_eq!(code(&tell(&mut d, replace(1, 21))), Some(Code::Exists), "a chunkserver has this key");
    for _ in 0..2 {
        assert_eq!(tell(&mut d, replace(1, 12)), MasterReply::Done);
        d.state = d.reread();
    }
    assert_eq!(code(&tell(&mut d, replace(1, 15))), Some(Code::Exists), "the first one counts");
    let knows = |d: &Driver, who, n| d.state.access().check_member(&member(who, n), 0).is_ok();
    let first = Principal::Master(1);
    assert!(knows(&d, first, 11) && knows(&d, first, 12), "it has a certificate for the new key only now");
    tell(&mut d, AccessCommand::FinishRotation);
    assert!(!knows(&d, first, 11) && knows(&d, first, 12));
    assert_eq!(d.state.access().member_with_key(&key(11)), None, "or it could get a new certificate");
    assert!(!knows(&d, second, 13), "it has not replaced its key");
    assert!(knows(&d, third, 14), "its key is new");
}

/// An open cluster gets certificates while it runs. Until every member has one, callers without one are
/// served.
#[test]
fn a_permissive_cluster_serves_callers_without_a_certificate_but_lets_none_in_for_good() {
    use Need::*;
    let all = [Certificate, Member, Read, Write, Admin, ChangeMembers, Server];
    let may = |d: &Driver| {
        let permits = |need: &Need| d.state.access().authorize(&PeerIdentity::Open, *need, 0).is_ok();
        all.into_iter().filter(permits).collect::<Vec<_>>()
    };
    let permissive = |on| AccessCommand::SetPermissive { on };
    let mut d = Driver::at_rules(ACCESS_RULES - 1);
    d.servers(&["r1", "r2"], |_| 0);
    assert_eq!(code(&tell(&mut d, permissive(true))), Some(Code::UnknownVersion));
    d.apply(Command::Rules { number: master_core::RULES });
    let enroll = |uuid, n| AccessCommand::Enroll { server_uuid: uuid, key: key(n), name: "h".into() };
    assert_eq!(tell(&mut d, permissive(true)), MasterReply::Done);
    assert_eq!(may(&d), all, "it has no effect without an authority");
    assert_eq!(code(&tell(&mut d, enroll(1, 21))), Some(Code::Unexpected));
    let members = vec![
        InitialMember { who: Principal::Master(1), key: key(11), name: String::new() },
        InitialMember { who: Principal::Client(ClientNumber(1)), key: key(31), name: "root".into() },
    ];
    tell(&mut d, AccessCommand::Found { authority: authority(99), members });
    d.state = d.reread();
    assert_eq!(may(&d), [Certificate, Member, Read, Write, Admin, Server]);
    let refused = d.state.access().authorize(&PeerIdentity::Open, ChangeMembers, 0).unwrap_err();
    assert_eq!(refused.code, Code::UnknownVersion, "released clients cannot decode `NoRight`");
    assert!(
        d.state.access().authorize(&member(Principal::Client(ClientNumber(1)), 31), ChangeMembers, 0).is_ok()
    );

    // Chunkservers keep their numbers, and the first key wins.
    let plain = |d: &mut Driver, n| match d.apply(Command::Register(register(n, "r", 0))) {
        Reply::Store(StoreReply::Refused { refusal, .. }) => Some(refusal.code),
        _ => None,
    };
    assert_eq!(plain(&mut d, 0), None);
    assert_eq!(code(&tell(&mut d, admit(50, client(true, false, None), None))), Some(Code::Busy));
    let first = d.state.storage().store(StoreId(1)).unwrap().server;
    assert_eq!(code(&tell(&mut d, enroll(77, 21))), Some(Code::NotFound));
    for _ in 0..2 {
        assert_eq!(admitted(&tell(&mut d, enroll(1, 21))), Principal::Server(first));
        d.state = d.reread();
    }
    assert_eq!(code(&tell(&mut d, enroll(1, 22))), Some(Code::Exists));
    assert_eq!(code(&tell(&mut d, enroll(2, 21))), Some(Code::Exists));
    assert_eq!(plain(&mut d, 0), Some(Code::NoRight), "only its certificate speaks for it now");
    let Principal::Server(second) = admitted(&tell(&mut d, enroll(2, 22))) else { panic!() };
    admitted(&tell(&mut d, admit(50, client(true, false, None), None)));
    // Whoever was removed cannot come back by itself.
    tell(&mut d, AccessCommand::Remove { who: Principal::Server(second) });
    d.state = d.reread();
    assert_eq!(code(&tell(&mut d, enroll(2, 23))), Some(Code::CredentialRemoved));
    assert_eq!(plain(&mut d, 1), Some(Code::NoRight));
    assert_eq!(d.state.access().removed_servers().collect::<Vec<_>>(), [second]);

    let mut recovered = d.state.clone();
    recovered
        .recover_masters(RecoveredMaster { id: 1, key: key(11), certified_as: None }, Some(authority(100)));
    assert!(recovered.access().is_closed(), "an old state must not open a port");
    tell(&mut d, permissive(false));
    assert_eq!(may(&d), []);
    assert_eq!(code(&tell(&mut d, enroll(1, 21))), Some(Code::NoRight));
    assert_eq!(plain(&mut d, 5), Some(Code::NoRight));
    tell(&mut d, permissive(true));
    assert_eq!(may(&d).len(), 6);
}

#[test]
fn the_three_newest_secrets_for_capabilities_are_kept_and_a_rotation_drops_them() {
    let mut d = closed();
    let secret = |n| Secret(vec![n; 32]);
    let numbers = |d: &Driver| d.state.access().secrets().iter().map(|(n, ..)| *n).collect::<Vec<_>>();
    for n in 0..130 {
        tell(&mut d, AccessCommand::AddSecret { secret: secret(n) });
        d.state = d.reread();
    }
    assert_eq!(numbers(&d), [1, 0, 127]);
    let (_, added_ns, newest) = d.state.access().secrets()[0].clone();
    assert_eq!((added_ns, newest), (d.state.clock_ns(), secret(129)));
    let copy = image(&d.state.clone().without_secrets());
    assert!(!copy.iter().any(|part| part.windows(32).any(|window| window == [129; 32])));
    tell(&mut d, AccessCommand::Rotate { authority: authority(100) });
    assert_eq!(numbers(&d), []);
    tell(&mut d, AccessCommand::AddSecret { secret: secret(1) });
    tell(&mut d, AccessCommand::Rotate { authority: authority(101) });
    assert_eq!(numbers(&d), [0], "a repeated rotation is the same one");
}
