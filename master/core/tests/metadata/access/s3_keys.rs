//! S3 keys and gateways: who gets which secrets, and where they never appear.

use crate::access::{admit, admitted, authority, client, closed, closed_at, member, tell};
use crate::driver::{Driver, code, create, image};
use common::wire::access::{AccessReply, Rights, Role};
use common::wire::client_master::{ExpectedKind, MasterReply, Mutation};
use common::wire::objects::OBJECT_RULES;
use common::wire::s3_keys::NewS3Key;
use common::*;
use master_core::recovery::StoreSurvey;
use master_core::{AccessCommand, Command, ExpiryCutoffs, Metadata};

const SECRET: &[u8] = b"a-secret-access-key";

/// A closed cluster with the directories `/x`, `/x/d` and `/out`.
fn world() -> Driver {
    let mut d = closed();
    for path in ["/x/d/f", "/out/f"] {
        assert_eq!(code(&d.mutate(create(path, false))), None);
    }
    d
}

fn id(d: &Driver, path: &str) -> FileId {
    d.state.lookup().stat(path.as_bytes()).unwrap().file
}

fn new_key(name: &str, root: FileId) -> NewS3Key {
    let id = format!("ID-{name}");
    let secret = Secret(SECRET.to_vec());
    NewS3Key { name: name.into(), id, secret, root, write: true, ms: None }
}

fn add(d: &mut Driver, key: NewS3Key) -> Result<ClientNumber, Code> {
    match tell(d, AccessCommand::AddS3Key(key)) {
        MasterReply::Access(AccessReply::S3KeyAdded(client)) => Ok(client),
        reply => Err(code(&reply).unwrap_or_else(|| panic!("{reply:?}"))),
    }
}

fn add_at(d: &mut Driver, name: &str, path: &str) -> ClientNumber {
    let root = id(d, path);
    add(d, new_key(name, root)).unwrap()
}

fn caller(d: &mut Driver, n: u8, role: Role) -> PeerIdentity {
    member(admitted(&tell(d, admit(n, role, None))), n)
}

fn gateway(d: &mut Driver, n: u8, path: &str) -> PeerIdentity {
    tell(d, AccessCommand::AddSecret { secret: Secret(vec![7; 32]) });
    let root = id(d, path);
    caller(d, n, Role::Gateway { root, ms: None })
}

fn names(state: &Metadata, caller: &PeerIdentity) -> Result<Vec<String>, Code> {
    let keys = state.callers().s3_keys_for(caller, None, state.clock_ns()).map_err(|refusal| refusal.code)?;
    Ok(keys.map(|key| key.name).collect())
}

fn rights(state: &Metadata, key: ClientNumber) -> Result<Rights, Code> {
    state.keys().rights_of_s3_key(key).map_err(|refusal| refusal.code)
}

fn has_secret(bytes: &[u8]) -> bool {
    bytes.windows(SECRET.len()).any(|part| part == SECRET)
}

#[test]
fn s3_keys_and_gateways_need_their_state_machine_version() {
    let mut d = closed_at(OBJECT_RULES - 1);
    assert_eq!(add(&mut d, new_key("a", FileId::ROOT)), Err(Code::UnknownVersion));
    let role = Role::Gateway { root: FileId::ROOT, ms: None };
    assert_eq!(code(&tell(&mut d, admit(50, role, None))), Some(Code::UnknownVersion));
    let mut open = Driver::new();
    assert_eq!(add(&mut open, new_key("a", FileId::ROOT)), Err(Code::Unexpected));
}

#[test]
fn an_s3_key_is_added_once_survives_an_image_and_ends_with_its_removal() {
    let mut d = world();
    let root = id(&d, "/x");
    let key = NewS3Key { write: false, ..new_key("a", root) };
    let number = add(&mut d, key.clone()).unwrap();
    d.state = d.reread();
    assert_eq!(add(&mut d, key.clone()), Ok(number), "the answer was lost");
    assert_eq!(rights(&d.state, number), Ok(Rights { root, write: false, admin: false }));
    assert_eq!(rights(&d.state, ClientNumber(1)), Err(Code::CredentialRemoved), "it has a certificate");
    assert!(!d.state.access().needs_secret(d.state.clock_ns()), "it uses no capabilities");

    assert_eq!(tell(&mut d, AccessCommand::Remove { who: Principal::Client(number) }), MasterReply::Done);
    assert_eq!(rights(&d.reread(), number), Err(Code::CredentialRemoved));
    assert_ne!(add(&mut d, key).unwrap(), number, "no number is given again");
}

#[test]
fn bad_s3_keys_are_refused() {
    let mut d = world();
    let good = new_key("a", FileId::ROOT);
    let file = id(&d, "/out/f");
    add_at(&mut d, "h50", "/");
    let bad = [
        (NewS3Key { name: "root".into(), ..good.clone() }, Code::Exists),
        (NewS3Key { name: "h50".into(), ..good.clone() }, Code::Exists),
        (NewS3Key { id: "ID-h50".into(), ..good.clone() }, Code::Exists),
        (NewS3Key { write: false, ..new_key("h50", FileId::ROOT) }, Code::Exists),
        (NewS3Key { secret: Secret(vec![b'x'; 9]), ..new_key("h50", FileId::ROOT) }, Code::Exists),
        (NewS3Key { name: "a\nb".into(), ..good.clone() }, Code::BadName),
        (NewS3Key { id: "a/b".into(), ..good.clone() }, Code::BadArgument),
        (NewS3Key { id: "x".repeat(129), ..good.clone() }, Code::BadArgument),
        (NewS3Key { secret: Secret(b"short".to_vec()), ..good.clone() }, Code::BadArgument),
        (NewS3Key { root: file, ..good.clone() }, Code::NotADirectory),
        (NewS3Key { root: FileId(999), ..good }, Code::NotADirectory),
    ];
    for (key, code) in bad {
        assert_eq!(add(&mut d, key.clone()), Err(code), "{key:?}");
    }
    let same_name = admit(50, client(true, false, None), None);
    assert_eq!(code(&tell(&mut d, same_name)), Some(Code::Exists));
}

#[test]
fn only_a_gateway_gets_secrets_and_only_within_its_directory() {
    let mut d = world();
    let first = add_at(&mut d, "all", "/");
    for (name, path) in [("x", "/x"), ("d", "/x/d"), ("out", "/out")] {
        add_at(&mut d, name, path);
    }
    let whole = gateway(&mut d, 50, "/");
    let limited = gateway(&mut d, 51, "/x");
    d.state = d.reread();
    assert_eq!(names(&d.state, &whole).unwrap(), ["all", "x", "d", "out"]);
    assert_eq!(names(&d.state, &limited).unwrap(), ["x", "d"]);
    let next = d.state.callers().s3_keys_for(&whole, Some(first), 0).unwrap().next().unwrap();
    assert_eq!((next.id.as_str(), &next.secret.0[..]), ("ID-x", SECRET));

    d.mutate(Mutation::Rename { from: "/x/d".into(), to: "/out/d".into(), replace: false });
    assert_eq!(names(&d.state, &limited).unwrap(), ["x"]);
    let PeerIdentity::Member { who: who @ Principal::Client(number), .. } = limited else { panic!() };
    let known: Vec<String> =
        d.state.callers().s3_key_items(Some(number), None, 0).map(|item| item.name).collect();
    assert_eq!(known, ["x"]);

    tell(&mut d, AccessCommand::SetPermissive { on: true });
    let others = [
        caller(&mut d, 60, client(false, false, None)),
        caller(&mut d, 61, client(true, false, None)),
        member(Principal::Client(ClientNumber(1)), 31),
        member(Principal::Server(ServerId(1)), 21),
        member(Principal::Master(1), 11),
        PeerIdentity::Open,
        PeerIdentity::Stranger,
    ];
    for other in others {
        assert_eq!(names(&d.state, &other), Err(Code::NoRight), "{other:?}");
    }
    assert_eq!(names(&d.state, &member(who, 99)), Err(Code::CredentialRemoved), "another key");
    tell(&mut d, AccessCommand::Remove { who });
    assert_eq!(names(&d.state, &limited), Err(Code::CredentialRemoved));
    assert_eq!(d.state.access().gateways().count(), 1);
}

#[test]
fn a_join_token_admits_no_gateway() {
    let mut d = world();
    tell(&mut d, AccessCommand::MakeToken { hash: [1; 32], masters: true });
    let join = admit(50, Role::Gateway { root: FileId::ROOT, ms: None }, Some([1; 32]));
    assert_eq!(code(&tell(&mut d, join)), Some(Code::NoRight));
}

#[test]
fn an_s3_key_ends_with_its_time() {
    let mut d = world();
    let whole = gateway(&mut d, 50, "/");
    let number = add(&mut d, NewS3Key { ms: Some(1000), ..new_key("a", FileId::ROOT) }).unwrap();
    assert!(
        rights(&d.state, number).is_ok()
            && d.state.access().expired_clients(d.state.clock_ns(), 9).is_empty()
    );
    assert_eq!(names(&d.state, &whole).unwrap(), ["a"]);
    d.ahead_ns += 1_000_000_000;
    d.mutate(Mutation::EndClient);
    assert_eq!(rights(&d.state, number), Err(Code::CredentialRemoved));
    assert!(names(&d.state, &whole).unwrap().is_empty());
    assert_eq!(d.state.access().expired_clients(d.state.clock_ns(), 9), [number]);
}

#[test]
fn an_s3_key_is_no_member() {
    let mut d = world();
    let before = d.state.access().list_for_stores();
    let number = add_at(&mut d, "a", "/x");
    let who = Principal::Client(number);
    assert_eq!(d.state.access().list_for_stores(), before);
    assert_eq!(d.state.access().key_of(who), None, "no certificate can be signed for it");
    assert_eq!(d.state.access().check_member(&member(who, 0), 0).unwrap_err().code, Code::CredentialRemoved);
    assert_eq!(code(&d.mutate_for(number, create("/x/new", false))), Some(Code::CredentialRemoved));
    tell(&mut d, AccessCommand::Rotate { authority: authority(98) });
    assert!(
        d.state.access().members_after(None, 0).all(|item| item.who != who),
        "a rotation waits for these"
    );
    tell(&mut d, AccessCommand::FinishRotation);
    assert!(rights(&d.state, number).is_ok());
}

#[test]
fn secrets_are_in_no_backup_and_in_no_debug_output() {
    let mut d = world();
    add_at(&mut d, "a", "/x");
    // The masters remember where these were for as long as the S3 key exists.
    d.mutate(Mutation::Unlink { path: "/x".into(), recursive: true, only: ExpectedKind::Anything });
    d.apply(Command::Expire {
        before: ExpiryCutoffs { trash_ns: u64::MAX, ..Default::default() },
        budget: 99,
    });
    assert!(has_secret(&image(&d.state).concat()));
    let backup = d.state.clone().without_secrets();
    backup.check();
    assert!(!has_secret(&image(&backup).concat()));
    let printed = format!("{:?} {:?}", d.state.access(), d.log);
    let as_numbers = format!("{SECRET:?}");
    assert!(printed.contains("ID-a") && !has_secret(printed.as_bytes()) && !printed.contains(&as_numbers));
}

#[test]
fn a_recovery_brings_no_removed_s3_key_back() {
    let mut d = world();
    let number = add_at(&mut d, "a", "/x");
    let old = d.state.clone();
    let recovered = |list| {
        let mut state = old.clone();
        let mut survey = StoreSurvey::default();
        survey.add_access(Some(ServerId(1)), list);
        state.recover(survey, &[], 7).unwrap();
        state
    };
    assert!(rights(&recovered(old.access().list_for_stores()), number).is_ok());
    tell(&mut d, AccessCommand::Remove { who: Principal::Client(number) });
    assert_eq!(rights(&recovered(d.state.access().list_for_stores()), number), Err(Code::CredentialRemoved));
}
