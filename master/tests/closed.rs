//! A cluster of three masters with certificates, in this process: who may ask for what.

use common::wire::access::{
    AccessList, AccessReply, AccessRequest, Applicant, CAPABILITY_FORM, LIMITS_RULES, Rights, Role,
    StoreRight,
};
use common::wire::chunk_master::{Register, StoreHeartbeat, StoreReply, StoreRequest, TruncationCursor};
use common::wire::client_master::{Attr, MasterChange, MasterReply, MasterRequest, Mutation, Owner, Policy};
use common::wire::delegation::{DELEGATION_RULES, DelegationRequest};
use common::wire::{Caller, ChunkConfig};
use common::*;
use common_net::capability::{allows_writing, secret_number};
use common_net::{
    Conn, Credential, CredentialFile, Credentials, Expected, Introduction, Masters, NetError, StoreKey,
    Token, Wait, new_key,
};
use master::config::Config;
use master::founding::Founding;
use master::raft::network::{RaftCall, RaftReply};
use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::Path;
use std::sync::atomic::{AtomicU8, AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const CLUSTER: ClusterId = ClusterId(0xc105ed);
const LIMIT: Duration = Duration::from_secs(30);
const ADMIN: Principal = Principal::Client(ClientNumber(1));
const SERVER: Principal = Principal::Server(ServerId(1));

/// The ports are free until the masters start. So each test has a host address of its own.
fn addresses(count: usize) -> Vec<String> {
    static HOST: AtomicU8 = AtomicU8::new(1);
    let any_port = format!("127.0.5.{}:0", HOST.fetch_add(1, Ordering::Relaxed));
    let bound: Vec<_> = (0..count).map(|_| TcpListener::bind(&any_port).unwrap()).collect();
    bound.iter().map(|listener| listener.local_addr().unwrap().to_string()).collect()
}

fn config(dir: &Path, id: u64, listen: &str, initial: &[String]) -> Config {
    let item = |(n, addr): (usize, &String)| format!("{{ id = {}, addr = \"{addr}\" }}", n + 1);
    let initial: Vec<String> = initial.iter().enumerate().map(item).collect();
    let text = format!(
        "id = {id}\ncluster = \"{CLUSTER}\"\nlisten = \"{listen}\"\ndir = \"{}\"\ninitial = [{}]\n",
        dir.display(),
        initial.join(", ")
    );
    Config::parse(&text).unwrap()
}

fn credentials(file: &CredentialFile) -> Credentials {
    Credentials::from(Credential::of(file).unwrap())
}

fn introduction(caller: Caller, credentials: Credentials) -> Introduction {
    Introduction { caller, cluster: CLUSTER, credentials, snapshot: Arc::default() }
}

/// The leader that answers whoever has this credential.
struct Asks(Masters);

impl Asks {
    fn new(credentials: Credentials, addrs: &[String]) -> Asks {
        Asks(Masters::new_as(introduction(Caller::Client, credentials), addrs.to_vec()))
    }

    async fn client(&self, request: MasterRequest) -> MasterReply {
        self.0.ask(&request, Wait::Short, Instant::now() + LIMIT).await.unwrap()
    }

    /// As the client library does, this waits longer for changes of the members.
    async fn access(&self, request: AccessRequest) -> MasterReply {
        let request = MasterRequest::Access(request);
        self.0.ask(&request, Wait::Agreement, Instant::now() + LIMIT).await.unwrap()
    }
}

fn register(n: u128) -> StoreRequest {
    StoreRequest::Register(Register {
        store: None,
        uuid: n,
        server_uuid: n,
        incarnation: 1,
        boot_id: 1,
        dev_ino: (1, 1),
        rack: "r".into(),
        addr: ([127, 0, 0, 1], 1).into(),
        capacity: 1 << 40,
        used: 0,
    })
}

fn certified(reply: MasterReply, key: &Secret, addrs: &[String]) -> (Principal, CredentialFile) {
    let MasterReply::Access(AccessReply::Certificate { who, der, authorities }) = reply else {
        panic!("{reply:?}")
    };
    (who, CredentialFile::of_member(CLUSTER, addrs, &authorities, &der, key))
}

/// The refusal, if the caller may not do this; `None` if the request was served, or refused for another
/// reason.
fn denied(outcome: Result<Option<Code>, NetError>) -> Option<Code> {
    let code = match outcome {
        Ok(code) => code,
        Err(NetError::Refused { refusal, .. }) => Some(refusal.code),
        Err(error) => panic!("{error}"),
    };
    code.filter(|code| matches!(code, Code::NoRight | Code::CredentialRemoved | Code::UnknownVersion))
}

fn code(reply: &MasterReply) -> Option<Code> {
    match reply {
        MasterReply::Refused { code, .. } => Some(*code),
        _ => None,
    }
}

/// One request of each kind to the leader: status, a read, a change, administration, a chunkserver's, Raft.
async fn served(conn: &Conn, n: u128) -> Vec<bool> {
    let mkdir = |path: String| MasterRequest::Mutate {
        request: RequestId { client: ClientId(n), seq: 1 },
        lowest: 1,
        mutation: Mutation::Mkdir {
            path: path.into_bytes(),
            parents: false,
            mode: 0o755,
            owner: Owner::default(),
        },
    };
    let set_policy = MasterRequest::Mutate {
        request: RequestId { client: ClientId(n), seq: 2 },
        lowest: 1,
        mutation: Mutation::SetPolicy { path: b"/".to_vec(), policy: Policy::default() },
    };
    let mut served = vec![];
    let stat = MasterRequest::Stat { path: b"/".to_vec() };
    for request in [MasterRequest::Status, stat, mkdir(format!("/d{n}")), set_policy] {
        let outcome = conn.call::<_, MasterReply>(&request, 0, vec![], LIMIT).await;
        served.push(denied(outcome.map(|(reply, _)| code(&reply))).is_none());
    }
    let outcome = conn.call::<_, StoreReply>(&register(n), 0, vec![], LIMIT).await;
    let refused = |reply: &StoreReply| match reply {
        StoreReply::Refused { refusal, .. } => Some(refusal.code),
        _ => None,
    };
    served.push(denied(outcome.map(|(reply, _)| refused(&reply))).is_none());
    // The body of this message is incomplete, so a master that accepts the caller refuses it for that.
    let outcome = conn.call::<_, RaftReply>(&RaftCall::Vote, 0, vec![], LIMIT).await;
    served.push(denied(outcome.map(|_| None)).is_none());
    served
}

fn authority(file: &CredentialFile) -> PublicKey {
    let text = &file.authority[0];
    let bytes = (0..64).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap());
    PublicKey(bytes.collect::<Vec<u8>>().try_into().unwrap())
}

/// Creates the directory of a master, and runs it in a thread of this process.
async fn start(dir: &Path, id: u64, listen: &str, initial: &[String]) {
    let config = config(dir, id, listen, initial);
    let copy = config.clone();
    tokio::task::spawn_blocking(move || master::init(&copy)).await.unwrap().unwrap();
    std::thread::spawn(move || master::run(config).unwrap());
}

async fn wait_until(what: &str, is_so: impl AsyncFn() -> bool) {
    let began = Instant::now();
    while !is_so().await {
        assert!(began.elapsed() < LIMIT, "{what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A client is removed while its change waits for a directory that another one has to return.
async fn a_removed_client_changes_nothing_after_it_has_waited(admin: &Asks, who: Principal, removed: Asks) {
    assert!(rules(admin).await >= DELEGATION_RULES, "all masters know delegations");
    let change = |client, seq, mutation| {
        let request = RequestId { client: ClientId(client), seq };
        MasterRequest::Mutate { request, lowest: 1, mutation }
    };
    let mkdir = |path: &str| Mutation::Mkdir {
        path: path.into(),
        parents: false,
        mode: 0o755,
        owner: Owner::default(),
    };
    let reply = admin.client(change(71, 1, mkdir("/held"))).await;
    let MasterReply::Attr(Attr { file: directory, .. }) = reply else { panic!("{reply:?}") };
    let holder = ClientId(72);
    let delegation = |seq, request| admin.client(change(71, seq, Mutation::Delegation(request)));
    for (seq, request) in [
        (2, DelegationRequest::Begin { holder, name: String::new() }),
        (3, DelegationRequest::Delegate { holder, directory }),
    ] {
        let reply = delegation(seq, request).await;
        assert_eq!(code(&reply), None, "{reply:?}");
    }
    let returned = async {
        // This is answered as soon as the change waits.
        admin.client(MasterRequest::DelegationRecalls { holder }).await;
        assert_eq!(admin.access(AccessRequest::Remove { who }).await, MasterReply::Done);
        delegation(4, DelegationRequest::Return { holder, directories: vec![directory], recalled: true })
            .await
    };
    let (reply, _) = tokio::join!(removed.client(change(73, 1, mkdir("/held/x"))), returned);
    assert_eq!(code(&reply), Some(Code::CredentialRemoved), "{reply:?}");
    let found = admin.client(MasterRequest::Stat { path: b"/held/x".to_vec() }).await;
    assert_eq!(code(&found), Some(Code::NotFound));
}

/// `joined` is a chunkserver whose store 7 goes on sending heartbeats.
async fn a_removed_client_is_refused_when_the_answer_comes(
    admin: &Asks,
    joined: &Masters,
    reader: Principal,
    reader_file: &CredentialFile,
    leader: &str,
) {
    let Principal::Client(number) = reader else { panic!() };
    let who = introduction(Caller::Client, credentials(reader_file));
    let conn = Conn::dial_as(leader, &who, Expected::Master, LIMIT).await.unwrap();
    let lease = Lease::begin(joined, 7).await;
    let beat = async |access| lease.renew(joined, access, 1).await;
    let first = beat(0).await.expect("it has no list yet");
    assert!(first.clients.contains(&(number, StoreRight::Read)), "{first:?}");
    assert_eq!(beat(first.version).await, None);
    let has_list = std::cell::Cell::new(false);
    let removal = admin.access(AccessRequest::Remove { who: reader });
    let beats = async {
        let second = loop {
            if let Some(list) = beat(first.version).await {
                break list;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        assert!(!second.clients.iter().any(|(id, _)| *id == number), "{second:?}");
        has_list.set(true);
        let learned = Instant::now();
        loop {
            // The other store of this test is silent, so the masters wait until its lease ends.
            beat(second.version).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
            assert!(learned.elapsed() < LIMIT);
        }
    };
    tokio::select! {
        reply = removal => {
            assert_eq!(reply, MasterReply::Done);
            assert!(has_list.get(), "a store goes on serving the client");
        }
        () = beats => {}
    }
    let stat = MasterRequest::Stat { path: b"/".to_vec() };
    let (reply, _) = conn.call::<_, MasterReply>(&stat, 0, vec![], LIMIT).await.unwrap();
    assert_eq!(code(&reply), Some(Code::CredentialRemoved), "on a connection from before");
}

#[tokio::test]
async fn the_second_master_that_joins_votes_when_there_is_a_third() {
    let home = tempfile::tempdir().unwrap();
    let addrs = addresses(3);
    let dir = |id: usize| home.path().join(format!("m{id}"));
    let mut founding = Founding::new(CLUSTER, addrs[..1].to_vec());
    let first = founding.admit(Principal::Master(1), "");
    let admin = founding.admit(ADMIN, "root");
    std::fs::create_dir(dir(1)).unwrap();
    master::credential::save(&dir(1), &first).unwrap();
    founding.write(&dir(1)).unwrap();
    start(&dir(1), 1, &addrs[0], &addrs[..1]).await;

    let asks = Asks::new(credentials(&admin), &addrs[..1]);
    let token = Token::new(addrs[0].clone(), CLUSTER, authority(&admin));
    let make = AccessRequest::MakeToken { hash: token.hash(), masters: true };
    assert_eq!(asks.access(make).await, MasterReply::Done);
    let voters = async || -> (usize, usize) {
        let MasterReply::Status(status) = asks.client(MasterRequest::Status).await else { panic!() };
        (status.masters.len(), status.masters.iter().filter(|(_, _, votes)| *votes).count())
    };
    let wait_for = async |expected: (usize, usize)| {
        let began = Instant::now();
        while voters().await != expected {
            assert!(began.elapsed() < LIMIT, "{:?}, not {expected:?}", voters().await);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    for id in [2, 3] {
        std::fs::create_dir(dir(id)).unwrap();
        let file = dir(id).join(master::credential::CREDENTIAL_FILE);
        let who = common_net::join(&token, Role::Master { id: None }, &file).await.unwrap();
        assert_eq!(who, Principal::Master(id as u64));
        start(&dir(id), id as u64, &addrs[id - 1], &[]).await;
        if id == 2 {
            wait_for((2, 1)).await;
            // The leader decides once a second.
            tokio::time::sleep(Duration::from_millis(2500)).await;
            assert_eq!(voters().await, (2, 1), "either of two voters would stop the cluster");
        }
    }
    wait_for((3, 3)).await;
}

/// An earlier leader may have taken it out of the group without an answer, and the client repeats its
/// request.
#[tokio::test]
async fn a_master_that_is_not_in_the_group_any_more_still_loses_its_certificate() {
    let home = tempfile::tempdir().unwrap();
    let addrs = addresses(1);
    let dir = home.path().join("m1");
    let mut founding = Founding::new(CLUSTER, addrs.clone());
    let [first, admin] = [Principal::Master(1), ADMIN].map(|who| founding.admit(who, "root"));
    std::fs::create_dir(&dir).unwrap();
    master::credential::save(&dir, &first).unwrap();
    founding.write(&dir).unwrap();
    start(&dir, 1, &addrs[0], &addrs).await;

    let admin = Asks::new(credentials(&admin), &addrs);
    let applicant = Applicant { key: new_key().1, role: Role::Master { id: None }, name: "h".into() };
    let admitted = admin.access(AccessRequest::Admit { applicant }).await;
    assert!(matches!(admitted, MasterReply::Access(AccessReply::Certificate { .. })), "{admitted:?}");
    let remove = |id| MasterRequest::ChangeMasters { change: MasterChange::Remove { id }, force: false };
    for _ in 0..2 {
        assert_eq!(admin.client(remove(2)).await, MasterReply::Done);
    }
    let MasterReply::Access(AccessReply::Members { items, .. }) =
        admin.access(AccessRequest::Members { after: None }).await
    else {
        panic!()
    };
    assert_eq!(items.iter().map(|item| item.who).collect::<Vec<_>>(), [Principal::Master(1), ADMIN]);
    for id in [1, 3] {
        let refused = admin.client(remove(id)).await;
        assert_eq!(code(&refused), Some(Code::MastersUnchanged), "master {id}: {refused:?}");
    }
}

async fn rules(asks: &Asks) -> u16 {
    let MasterReply::Status(status) = asks.client(MasterRequest::Status).await else { panic!() };
    status.rules.0
}

/// The answer to a request to end a rotation, as soon as all masters follow and have replaced their keys.
async fn finish_rotation(asks: &Asks, request: AccessRequest) -> MasterReply {
    let began = Instant::now();
    loop {
        let reply = asks.access(request.clone()).await;
        if code(&reply) != Some(Code::MastersUnchanged) || began.elapsed() > LIMIT {
            return reply;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The members without a certificate of the latest authority.
async fn outdated(asks: &Asks) -> Vec<Principal> {
    match asks.access(AccessRequest::Members { after: None }).await {
        MasterReply::Access(AccessReply::Members { items, .. }) => {
            items.iter().filter(|item| item.is_outdated).map(|item| item.who).collect()
        }
        other => panic!("{other:?}"),
    }
}

async fn ask(masters: &Masters, request: &StoreRequest) -> StoreReply {
    masters.ask(request, Wait::Short, Instant::now() + LIMIT).await.unwrap()
}

/// The lease of a store that does not exist.
struct Lease {
    /// What the store registers with.
    number: u128,
    store: StoreId,
    session: Mutex<SessionId>,
}

impl Lease {
    async fn begin(masters: &Masters, number: u128) -> Lease {
        let reply = ask(masters, &register(number)).await;
        let StoreReply::Registered { store, session, .. } = reply else { panic!("{reply:?}") };
        Lease { number, store, session: Mutex::new(session) }
    }

    /// Sends a heartbeat, and returns the list of callers unless `access` is its version. Like a real
    /// store, this registers again if a stall has ended the lease.
    async fn renew(&self, masters: &Masters, access: u64, knows: u16) -> Option<AccessList> {
        loop {
            let store = self.store;
            let session = *self.session.lock().unwrap();
            let capacity = 1 << 40;
            let used = 0;
            let confirmed = vec![];
            let beat = StoreHeartbeat { store, session, capacity, used, confirmed, table: 0, snapshot: 1 };
            let heard = TruncationCursor::default();
            match ask(
                masters,
                &StoreRequest::HeartbeatAccess { beat, heard, access, knows, late: Default::default() },
            )
            .await
            {
                StoreReply::RenewedAccess { access, .. } => return access,
                StoreReply::Lapsed => {
                    let new = Lease::begin(masters, self.number).await;
                    *self.session.lock().unwrap() = new.session.into_inner().unwrap();
                }
                other => panic!("{other:?}"),
            }
        }
    }
}

/// A chunkserver with one store, which sends heartbeats until this is dropped. `knows` is what it says to
/// enforce, and the latest list of callers is kept.
struct FakeStore {
    knows: Arc<AtomicU16>,
    list: Arc<Mutex<AccessList>>,
    store: StoreId,
    beats: tokio::task::JoinHandle<()>,
}

impl Drop for FakeStore {
    fn drop(&mut self) {
        self.beats.abort();
    }
}

impl FakeStore {
    async fn start(n: u128, file: &CredentialFile, addrs: &[String]) -> FakeStore {
        let masters = Masters::new_as(introduction(Caller::Server, credentials(file)), addrs.to_vec());
        let lease = Lease::begin(&masters, n).await;
        let store = lease.store;
        let knows = Arc::new(AtomicU16::new(1));
        let list = Arc::new(Mutex::new(AccessList::default()));
        let said = knows.clone();
        let heard_list = list.clone();
        let beats = tokio::spawn(async move {
            loop {
                let access = heard_list.lock().unwrap().version;
                if let Some(list) = lease.renew(&masters, access, said.load(Ordering::Relaxed)).await {
                    *heard_list.lock().unwrap() = list;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
        FakeStore { knows, list, store, beats }
    }
}

#[tokio::test]
async fn a_limited_client_is_served_within_its_directory_and_gets_capabilities() {
    let home = tempfile::tempdir().unwrap();
    let addrs = addresses(1);
    let dir = home.path().join("m1");
    let mut founding = Founding::new(CLUSTER, addrs.clone());
    let [first, admin] = [Principal::Master(1), ADMIN].map(|who| founding.admit(who, "root"));
    let servers = [1, 2].map(|n| founding.admit(Principal::Server(ServerId(n)), "h"));
    std::fs::create_dir(&dir).unwrap();
    master::credential::save(&dir, &first).unwrap();
    founding.write(&dir).unwrap();
    start(&dir, 1, &addrs[0], &addrs).await;

    let admin = Asks::new(credentials(&admin), &addrs);
    let stores =
        [FakeStore::start(1, &servers[0], &addrs).await, FakeStore::start(2, &servers[1], &addrs).await];
    let mut seq = 0;
    let mut mutate = |mutation| {
        seq += 1;
        let request = RequestId { client: ClientId(1), seq };
        MasterRequest::Mutate { request, lowest: 1, mutation }
    };
    let create = |path: &str| Mutation::Create {
        path: path.into(),
        mode: 0o644,
        owner: Owner::default(),
        exclusive: true,
        parents: true,
        chunk: true,
        near: String::new(),
    };
    let mut files = vec![];
    for path in ["/x/a", "/out/a"] {
        match admin.client(mutate(create(path))).await {
            MasterReply::AttrAndChunk { attr, .. } => files.push(attr.file),
            other => panic!("{other:?}"),
        }
    }
    let MasterReply::Attr(root) = admin.client(MasterRequest::Stat { path: "/x".into() }).await else {
        panic!()
    };
    let rights = Rights { root: root.file, write: true, admin: false };
    let (secret, key) = new_key();
    let admit = || AccessRequest::Admit {
        applicant: Applicant { key, role: Role::Client { rights, ms: None }, name: "limited".into() },
    };
    assert!(rules(&admin).await >= LIMITS_RULES, "the master knows limited clients");
    let refused = admin.access(admit()).await;
    let MasterReply::Refused { code: Code::UnknownVersion, about, .. } = refused else {
        panic!("{refused:?}")
    };
    assert!(about.contains("upgrade its chunkserver"), "{about}");
    stores.iter().for_each(|store| store.knows.store(CAPABILITY_FORM, Ordering::Relaxed));
    let (who, file) = certified(admin.access(admit()).await, &secret, &addrs);
    let Principal::Client(number) = who else { panic!() };
    let limited = Asks::new(credentials(&file), &addrs);

    let stat = |path: &str| MasterRequest::Stat { path: path.into() };
    assert!(matches!(limited.client(stat("/x/a")).await, MasterReply::Attr(_)));
    assert_eq!(code(&limited.client(stat("/out/a")).await), Some(Code::NoRight));
    assert_eq!(code(&limited.client(mutate(create("/out/b"))).await), Some(Code::NoRight));
    let layout = |file| MasterRequest::Layout { file, from: 0, limit: 10 };
    assert_eq!(code(&limited.client(layout(files[1])).await), Some(Code::NoSuchFileId));
    let created = mutate(create("/x/b"));
    for request in [created.clone(), layout(files[0])] {
        let MasterReply::Limited { reply, capabilities } = limited.client(request).await else { panic!() };
        let config = match common::wire::decode::<MasterReply>(&reply).unwrap() {
            MasterReply::AttrAndChunk { chunk: Some(chunk), .. } => chunk.config,
            MasterReply::Layout { chunks, .. } => chunks[0].config.clone(),
            other => panic!("{other:?}"),
        };
        assert_eq!(capabilities.len(), 2);
        for (handle, store, capability) in capabilities {
            assert_eq!(handle, config.handle);
            let store = stores.iter().find(|known| known.store == store).unwrap();
            wait_until("the store has no key for the capability", async || {
                let list = store.list.lock().unwrap();
                let keys = list.keys.iter().filter(|(number, _)| *number == secret_number(&capability));
                let mut keys = keys.map(|(_, key)| StoreKey::from_secret(key.clone()));
                keys.any(|key| key.check(number, handle, config.epoch, &capability))
            })
            .await;
            assert!(allows_writing(&capability));
        }
    }
    // The stores have heard of the snapshot with number 1 already.
    let snapshot = Mutation::Snapshot { path: "/x".into(), name: "s".into() };
    assert!(matches!(admin.client(mutate(snapshot)).await, MasterReply::Snapshots(_)));
    // What was moved out is as good as deleted.
    let rename = Mutation::Rename { from: "/x/a".into(), to: "/out/c".into(), replace: false };
    assert_eq!(code(&admin.client(mutate(rename)).await), None);
    assert_eq!(code(&limited.client(layout(files[0])).await), Some(Code::NoSuchFileId));
    // The snapshot still shows it.
    let MasterReply::Layout { chunks, .. } = admin.client(layout(files[0])).await else { panic!() };
    let ChunkConfig { handle, epoch, .. } = chunks[0].config;
    let shown = limited.client(MasterRequest::Config { handle, snapshot: 1 }).await;
    let MasterReply::Limited { capabilities, .. } = shown else { panic!("{shown:?}") };
    assert!(capabilities.iter().all(|(_, _, capability)| !allows_writing(capability)));
    // This answer can take a while, and others may have written to the file since it was judged.
    let silent = limited.client(MasterRequest::PrimarySilent { handle, epoch }).await;
    assert!(matches!(silent, MasterReply::Config(_)), "it has no capabilities: {silent:?}");
    let rename = Mutation::Rename { from: "/x/b".into(), to: "/out/d".into(), replace: false };
    assert_eq!(code(&admin.client(mutate(rename)).await), None);
    let again = limited.client(created).await;
    assert!(
        matches!(again, MasterReply::AttrAndChunk { .. }),
        "an old answer has no new capabilities: {again:?}"
    );
}

#[tokio::test]
async fn a_closed_cluster_serves_its_members_by_their_rights() {
    let home = tempfile::tempdir().unwrap();
    let addrs = addresses(3);
    let mut founding = Founding::new(CLUSTER, addrs.clone());
    let mut files = BTreeMap::new();
    let members = [(Principal::Master(1), ""), (Principal::Master(2), ""), (Principal::Master(3), "")];
    for (who, name) in members.into_iter().chain([(SERVER, "h1"), (ADMIN, "root")]) {
        files.insert(who, founding.admit(who, name));
    }
    let dir = |id: u64| home.path().join(format!("m{id}"));
    for id in 1..=3 {
        std::fs::create_dir(dir(id)).unwrap();
        master::credential::save(&dir(id), &files[&Principal::Master(id)]).unwrap();
        founding.write(&dir(id)).unwrap();
    }
    for id in 1..=3 {
        start(&dir(id), id, &addrs[id as usize - 1], &addrs).await;
    }
    let admin = Asks::new(credentials(&files[&ADMIN]), &addrs);

    // A client that may only read.
    let admit = |key, name: &str, rights| AccessRequest::Admit {
        applicant: Applicant { key, role: Role::Client { rights, ms: None }, name: name.into() },
    };
    let may = |write, admin| Rights { root: FileId::ROOT, write, admin };
    let (secret, key) = new_key();
    let reply = admin.access(admit(key, "reader", may(false, false))).await;
    let (reader, reader_file) = certified(reply, &secret, &addrs);
    let (secret, key) = new_key();
    let reply = admin.access(admit(key, "writer", may(true, false))).await;
    let (_, writer_file) = certified(reply, &secret, &addrs);
    let (secret, key) = new_key();
    let reply = admin.access(admit(key, "leaver", may(true, false))).await;
    let (leaver, file) = certified(reply, &secret, &addrs);
    let leaves = Asks::new(credentials(&file), &addrs);
    a_removed_client_changes_nothing_after_it_has_waited(&admin, leaver, leaves).await;

    let MasterReply::Status(status) = admin.client(MasterRequest::Status).await else { panic!() };
    let leader = addrs[status.leader.unwrap() as usize - 1].clone();
    let other_cluster = Founding::new(CLUSTER, addrs.clone()).admit(ADMIN, "root");
    let authority = authority(&reader_file);
    let stranger = Credentials::from(Some(Credential::stranger(CLUSTER, authority)));

    //                                                      status read  change admin store  Raft
    let table: [(&str, Credentials, [bool; 6]); 6] = [
        ("stranger", stranger.clone(), [false, false, false, false, false, false]),
        ("master", credentials(&files[&Principal::Master(2)]), [true, true, true, true, false, true]),
        ("chunkserver", credentials(&files[&SERVER]), [true, false, false, false, true, false]),
        ("administrator", credentials(&files[&ADMIN]), [true, true, true, true, false, false]),
        ("reader", credentials(&reader_file), [true, true, false, false, false, false]),
        ("writer", credentials(&writer_file), [true, true, true, false, false, false]),
    ];
    for (n, (name, with, expected)) in table.into_iter().enumerate() {
        let caller = if name == "master" { Caller::Master(2) } else { Caller::Client };
        let caller = if name == "chunkserver" { Caller::Server } else { caller };
        let who = introduction(caller, with);
        let conn = Conn::dial_as(&leader, &who, Expected::Master, LIMIT).await.unwrap();
        assert_eq!(served(&conn, 100 + n as u128).await, expected, "{name}");
    }
    let plain = Conn::dial(&leader, Caller::Master(2), CLUSTER, LIMIT).await;
    assert!(matches!(plain, Err(NetError::Refused { .. })), "without TLS");
    let foreign = introduction(Caller::Client, credentials(&other_cluster));
    assert!(Conn::dial_as(&leader, &foreign, Expected::Master, LIMIT).await.is_err(), "another authority");

    let without = config(&home.path().join("m9"), 3, &addrs[2], &addrs);
    let refused = tokio::task::spawn_blocking(move || master::init(&without)).await.unwrap();
    assert!(refused.unwrap_err().to_string().contains("have certificates"), "a master that lost its disk");

    // A host joins with a token, also if it asks again, and then registers a store.
    let token = Token::new(leader.clone(), CLUSTER, authority);
    let make = AccessRequest::MakeToken { hash: token.hash(), masters: false };
    assert_eq!(admin.access(make).await, MasterReply::Done);
    let joins = Asks::new(stranger, &addrs);
    let (secret, key) = new_key();
    let join = |secret: &Secret, role| AccessRequest::Join {
        secret: secret.clone(),
        applicant: Applicant { key, role, name: "h2".into() },
    };
    let server = || Role::Server { stores: vec![] };
    let wrong = joins.access(join(&Secret(vec![0; 16]), server())).await;
    assert_eq!(code(&wrong), Some(Code::NoRight));
    let wrong = joins.access(join(&token.secret, Role::Master { id: None })).await;
    assert_eq!(code(&wrong), Some(Code::NoRight), "the token is for chunkservers");
    let reply = joins.access(join(&token.secret, server())).await;
    let (who, file) = certified(reply, &secret, &addrs);
    assert_eq!(who, Principal::Server(ServerId(2)));
    assert_eq!(certified(joins.access(join(&token.secret, server())).await, &secret, &addrs).0, who);
    let joined = Masters::new_as(introduction(Caller::Server, credentials(&file)), addrs.clone());
    let reply: StoreReply = joined.ask(&register(7), Wait::Short, Instant::now() + LIMIT).await.unwrap();
    assert!(matches!(reply, StoreReply::Registered { server: ServerId(2), .. }), "{reply:?}");

    let MasterReply::Access(AccessReply::Members { items, more }) =
        admin.access(AccessRequest::Members { after: Some(SERVER) }).await
    else {
        panic!()
    };
    let names: Vec<_> = items.iter().map(|item| item.name.as_str()).collect();
    assert_eq!((names, more), (vec!["h2", "root", "reader", "writer"], false));
    assert_eq!(items[2].who, reader);

    a_removed_client_is_refused_when_the_answer_comes(&admin, &joined, reader, &reader_file, &leader).await;

    // A rotation: a client that asks in time gets a new certificate, and another one does not.
    assert!(rules(&admin).await >= LIMITS_RULES, "all masters know rotations");
    assert_eq!(admin.access(AccessRequest::Rotate).await, MasterReply::Done);
    let trusted = |id: u64| {
        let text = std::fs::read_to_string(dir(id).join(master::credential::CREDENTIAL_FILE)).unwrap();
        CredentialFile::parse(&text).unwrap().authority.len()
    };
    wait_until("all masters trust both authorities", async || (1..=3).all(|id| trusted(id) == 2)).await;
    let key = credentials(&files[&ADMIN]).get().unwrap().key();
    let MasterReply::Access(AccessReply::Certificate { who, der, authorities }) =
        admin.access(AccessRequest::Certify).await
    else {
        panic!()
    };
    let names = authorities.iter().map(PublicKey::to_string).collect();
    let renewed = files[&ADMIN].renewed(names, Some(&der));
    assert_eq!((who, credentials(&renewed).get().unwrap().key()), (ADMIN, key));
    let early = finish_rotation(&admin, AccessRequest::FinishRotation).await;
    let MasterReply::Refused { code: Code::NotForProduction, about, .. } = early else { panic!("{early:?}") };
    assert!(about.contains("(root)") && about.contains("(writer)"), "{about}");
    let renewed_admin = Asks::new(credentials(&renewed), &addrs);
    wait_until("the new certificate is not seen", async || !outdated(&renewed_admin).await.contains(&ADMIN))
        .await;
    assert!(!outdated(&renewed_admin).await.is_empty(), "the others have none");
    // Somebody who has read a master's disk makes a certificate, and connects before the rotation ends.
    let forged = credentials(&founding.admit(Principal::Master(99), ""));
    let forged = introduction(Caller::Master(99), forged);
    let forged = Conn::dial_as(&leader, &forged, Expected::Master, LIMIT).await.unwrap();
    let may_replicate = async || {
        let outcome = forged.call::<_, RaftReply>(&RaftCall::Vote, 0, vec![], LIMIT).await;
        denied(outcome.map(|_| None)).is_none()
    };
    assert!(may_replicate().await, "a master may have joined that this one has not heard of");
    let anyway = AccessRequest::FinishRotationAnyway;
    assert_eq!(finish_rotation(&renewed_admin, anyway).await, MasterReply::Done);
    wait_until("the masters trust only the new authority", async || (1..=3).all(|id| trusted(id) == 1)).await;
    // A master writes the file first.
    wait_until("it goes on with the earlier authority", async || !may_replicate().await).await;
    // The disk also has the master's own key. Old files of other members have theirs, and the masters still
    // know those.
    let stolen = &files[&Principal::Master(1)];
    let thief = introduction(Caller::Master(1), credentials(stolen));
    assert!(Conn::dial_as(&leader, &thief, Expected::Master, LIMIT).await.is_err());
    let latest = credentials(&renewed).get().unwrap().signer().unwrap();
    let thief = Asks::new(Credentials::from(Some(Credential::stranger(CLUSTER, latest))), &addrs);
    let token = Token::new(leader.clone(), CLUSTER, latest);
    let make = AccessRequest::MakeToken { hash: token.hash(), masters: false };
    assert_eq!(Asks::new(credentials(&renewed), &addrs).access(make).await, MasterReply::Done);
    for (stolen, role, secret, expected) in [
        (stolen, Role::Master { id: None }, Secret(vec![0; 16]), Some(Code::NoRight)),
        (&writer_file, server(), Secret(vec![0; 16]), Some(Code::NoRight)),
        (&writer_file, server(), token.secret.clone(), Some(Code::Exists)),
        (&file, server(), Secret(vec![0; 16]), Some(Code::NoRight)),
        (&file, server(), token.secret.clone(), None),
    ] {
        let key = credentials(stolen).get().unwrap().key().unwrap();
        let applicant = Applicant { key, role, name: "h".into() };
        let joined = thief.access(AccessRequest::Join { secret, applicant }).await;
        assert_eq!(code(&joined), expected, "{joined:?}");
    }
    for id in 1..=3 {
        let text = std::fs::read_to_string(dir(id).join(master::credential::CREDENTIAL_FILE)).unwrap();
        let present = credentials(&CredentialFile::parse(&text).unwrap()).get().unwrap();
        assert_eq!((present.principal(), present.signer()), (Some(Principal::Master(id)), Some(latest)));
        assert_ne!(present.key(), credentials(&files[&Principal::Master(id)]).get().unwrap().key());
    }
    let renewed = Asks::new(credentials(&renewed), &addrs);
    let stat = MasterRequest::Stat { path: b"/".to_vec() };
    assert!(matches!(renewed.client(stat).await, MasterReply::Attr(_)));
    let late = introduction(Caller::Client, credentials(&writer_file));
    assert!(Conn::dial_as(&leader, &late, Expected::Master, LIMIT).await.is_err());

    // The authority's private key is in the masters' log now.
    let began = Instant::now();
    while (1..=3).any(|id| dir(id).join("founding").exists()) {
        assert!(began.elapsed() < LIMIT, "every master deletes its copy");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
