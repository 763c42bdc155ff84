//! The authority of a cluster is replaced while it runs.

use crate::faults::rare_health_problems::follower;
use crate::support::cairn;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use crate::tools::private_keys::private_keys_in;
use client::ClientFile;
use common::wire::Caller;
use common::wire::access::{AccessReply, AccessRequest, Applicant, Rights, Role};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::{ClientNumber, Code, FileId, PeerIdentity, Principal, PublicKey, ServerId, StoreId};
use common_net::{Authority, Conn, Credential, Expected, Introduction, Masters, NetError, Wait, new_key};
use ops::cluster::signal;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(10);

fn introduction(file: &ClientFile, caller: Caller) -> Introduction {
    let credential = Credential::of(file).unwrap().unwrap();
    let cluster = credential.cluster();
    Introduction { caller, cluster, credentials: Some(credential).into(), snapshot: Arc::default() }
}

/// Somebody who has read a master's disk, and signs certificates for members.
struct Forger {
    files: Vec<(Caller, ClientFile)>,
}

impl Forger {
    fn new(c: &TestCluster) -> Forger {
        let file = c.cluster.client_file().unwrap();
        let key = private_keys_in(&c.cluster.dir().join("m1/data")).pop().expect("the master's log has it");
        let authority = Authority::from_secret(&key).unwrap();
        assert_eq!(authority.public().to_string(), file.authority[0]);
        let cluster = Credential::of(&file).unwrap().unwrap().cluster();
        let forge = |caller, who| (caller, authority.credential(cluster, &file.masters, who).0);
        let files = vec![
            forge(Caller::Client, Principal::Client(ClientNumber(1))),
            forge(Caller::Client, Principal::Master(1)),
            forge(Caller::Store(StoreId(1)), Principal::Server(ServerId(1))),
        ];
        Forger { files }
    }

    /// Takes notice of the new authority, by which the servers are verified from now on.
    fn trust(&mut self, authorities: &[PublicKey]) {
        let names = || authorities.iter().map(PublicKey::to_string).collect();
        self.files.iter_mut().for_each(|(_, file)| *file = file.renewed(names(), None));
    }

    /// Connects to all ports with each certificate.
    fn dial(&self, c: &TestCluster) -> Vec<Result<Conn, NetError>> {
        let stores = c.runtime.block_on(c.client.admin().stores()).unwrap();
        let mut ports = vec![(c.cluster.client_file().unwrap().masters[0].clone(), Expected::Master)];
        ports.extend(stores.iter().map(|store| (store.addr.to_string(), Expected::Server(store.server))));
        let mut conns = vec![];
        for (caller, file) in &self.files {
            for (addr, expected) in &ports {
                let caller = match expected {
                    Expected::Master if *caller != Caller::Client => Caller::Server,
                    _ => caller.clone(),
                };
                let who = introduction(file, caller);
                conns.push(c.runtime.block_on(Conn::dial_as(addr, &who, *expected, LIMIT)));
            }
        }
        conns
    }
}

fn ask(c: &TestCluster, file: &ClientFile, request: AccessRequest) -> MasterReply {
    let masters = Masters::new_as(introduction(file, Caller::Client), file.masters.clone());
    let deadline = Instant::now() + LIMIT;
    c.runtime.block_on(masters.ask(&MasterRequest::Access(request), Wait::Short, deadline)).unwrap()
}

#[test]
fn a_rotation_locks_out_forgers_but_neither_chunkservers_nor_clients_that_were_away() {
    let mut c = TestCluster::start(1, 2);
    let local = c.cluster.dir().join("text");
    std::fs::write(&local, "text").unwrap();
    c.ok(&["put", local.to_str().unwrap(), "/text"]);
    let before = c.cluster.client_file().unwrap();
    let authorities = |c: &TestCluster| {
        ["cs1", "cs2"].map(|name| {
            let path = c.cluster.dir().join(name).join("data/credential.toml");
            client::read_client_file(&path).unwrap().authority.len()
        })
    };

    let mut forger = Forger::new(&c);
    assert_eq!(ask(&c, &before, AccessRequest::Rotate), MasterReply::Done);
    until("all chunkservers have new certificates", || authorities(&c) == [2, 2]);
    let MasterReply::Access(AccessReply::Certificate { der, authorities: trusted, .. }) =
        ask(&c, &before, AccessRequest::Certify)
    else {
        panic!()
    };
    forger.trust(&trusted);
    // The masters know the keys of their members, so they sign no new certificate for a forger.
    for (_, file) in &forger.files[..2] {
        let answer = ask(&c, file, AccessRequest::Certify);
        assert!(matches!(answer, MasterReply::Refused { code: Code::CredentialRemoved, .. }), "{answer:?}");
    }
    // A client that has not heard of the rotation reads from both, also after a restart.
    for name in ["cs1", "cs2"] {
        c.cluster.kill(name).unwrap();
        c.cluster.start(name).unwrap();
    }
    c.runtime.block_on(c.cluster.wait_until_healthy()).unwrap();
    assert_eq!(c.ok(&["cat", "/text"]), b"text");

    let renewed = before.renewed(trusted.iter().map(PublicKey::to_string).collect(), Some(&der));
    std::fs::write(c.cluster.dir().join("cluster.toml"), toml::to_string(&renewed).unwrap()).unwrap();
    c.client = c.runtime.block_on(c.cluster.wait_until_healthy()).unwrap();
    let forged: Vec<Conn> = forger.dial(&c).into_iter().filter_map(Result::ok).collect();
    assert!(forged.len() > 3, "until the end of the rotation, the stores accept forged certificates");
    until("the rotation can end", || ask(&c, &renewed, AccessRequest::FinishRotation) == MasterReply::Done);
    until("all chunkservers trust only the new authority", || authorities(&c) == [1, 1]);
    let (at_masters, at_stores): (Vec<Conn>, Vec<Conn>) = forged
        .into_iter()
        .partition(|conn| matches!(conn.identity(), PeerIdentity::Member { who: Principal::Master(_), .. }));
    until("a forger stays connected to a store", || at_stores.iter().all(Conn::is_closed));
    // Masters judge each request by the caller's key.
    for conn in at_masters {
        let request = MasterRequest::Stat { path: b"/".into() };
        let answer = c.runtime.block_on(conn.call::<_, MasterReply>(&request, 0, vec![], LIMIT));
        let is_refused = match &answer {
            Ok((MasterReply::Refused { code, .. }, _)) => *code == Code::CredentialRemoved,
            Ok(_) => false,
            Err(_) => true,
        };
        assert!(is_refused, "{answer:?}");
    }
    let mut results = vec![];
    until("a forged certificate is still accepted", || {
        results = forger.dial(&c);
        results.iter().all(Result::is_err)
    });
    for refused in results.into_iter().filter_map(Result::err) {
        assert!(matches!(refused, NetError::Refused { .. }), "{refused}");
    }
    for name in ["cs1", "cs2"] {
        c.cluster.kill(name).unwrap();
        c.cluster.start(name).unwrap();
    }
    c.runtime.block_on(c.cluster.wait_until_healthy()).unwrap();
    assert_eq!(c.ok(&["cat", "/text"]), b"text");
}

/// Admits a member, and returns its file after it has connected to a majority of three masters. The third one
/// may be too slow for the leader to wait for it.
fn admit_and_connect(c: &TestCluster, admin: &ClientFile, role: Role) -> ClientFile {
    let caller = if matches!(role, Role::Server { .. }) { Caller::Server } else { Caller::Client };
    let (secret, key) = new_key();
    let applicant = Applicant { key, role, name: key.to_string()[..8].into() };
    let reply = ask_patiently(c, admin, AccessRequest::Admit { applicant });
    let MasterReply::Access(AccessReply::Certificate { der, authorities, .. }) = reply else {
        panic!("{reply:?}")
    };
    let cluster = Credential::of(admin).unwrap().unwrap().cluster();
    let file = ClientFile::of_member(cluster, &admin.masters, &authorities, &der, &secret);
    let who = introduction(&file, caller);
    let dial = |addr: &String| c.runtime.block_on(Conn::dial_as(addr, &who, Expected::Master, LIMIT)).err();
    let failures: Vec<NetError> = file.masters.iter().filter_map(dial).collect();
    assert!(file.masters.len() == 3 && failures.len() <= 1, "{failures:?}");
    file
}

fn ask_patiently(c: &TestCluster, file: &ClientFile, request: AccessRequest) -> MasterReply {
    let masters = Masters::new_as(introduction(file, Caller::Client), file.masters.clone());
    let request = MasterRequest::Access(request);
    let deadline = Instant::now() + 6 * LIMIT;
    c.runtime.block_on(masters.ask(&request, Wait::Agreement, deadline)).unwrap()
}

#[test]
fn masters_accept_at_once_whom_they_admit_at_the_beginning_or_the_end_of_a_rotation() {
    let c = TestCluster::start(3, 1);
    let rights = Rights { root: FileId::ROOT, write: true, admin: true };
    let role = || Role::Client { rights, ms: None };
    let first = c.cluster.client_file().unwrap();
    until("the rotation begins", || ask_patiently(&c, &first, AccessRequest::Rotate) == MasterReply::Done);
    let during = admit_and_connect(&c, &first, role());
    let master = admit_and_connect(&c, &during, Role::Master { id: None });
    until("the rotation ends", || {
        ask_patiently(&c, &during, AccessRequest::FinishRotationAnyway) == MasterReply::Done
    });
    let after = admit_and_connect(&c, &during, role());
    assert_eq!(after.authority.len(), 1);
    // This master has not started yet, so it has no state with which it could sign for itself.
    let signer = Credential::of(&master).unwrap().unwrap().signer();
    assert_eq!(signer.unwrap().to_string(), after.authority[0]);

    // The masters still accept the first authority for some seconds.
    assert_eq!(ask_patiently(&c, &after, AccessRequest::Rotate), MasterReply::Done);
    assert_eq!(admit_and_connect(&c, &after, Role::Server { stores: vec![] }).authority.len(), 2);
}

/// The others accept only certificates of the new authority by then, and this master has none.
#[test]
fn a_master_that_dies_just_before_the_end_of_a_rotation_comes_back() {
    let mut c = TestCluster::start(3, 1);
    let before = c.cluster.client_file().unwrap();
    until("the rotation begins", || ask(&c, &before, AccessRequest::Rotate) == MasterReply::Done);
    let authorities = |c: &TestCluster, name: &str| {
        let path = c.cluster.master_config(name).unwrap().dir.join("credential.toml");
        client::read_client_file(&path).unwrap().authority.len()
    };
    let all = ["m1", "m2", "m3"];
    until("all masters trust both authorities", || all.iter().all(|name| authorities(&c, name) == 2));
    until("all masters have new keys", || {
        let members = c.runtime.block_on(c.client.admin().members()).unwrap();
        !members.iter().any(|member| matches!(member.who, Principal::Master(_)) && member.is_outdated)
    });
    let MasterReply::Access(AccessReply::Certificate { der, authorities: trusted, .. }) =
        ask(&c, &before, AccessRequest::Certify)
    else {
        panic!()
    };
    let renewed = before.renewed(trusted.iter().map(PublicKey::to_string).collect(), Some(&der));
    let late = &*follower(&c);
    let pid = c.cluster.pid(late).unwrap();
    until("the rotation ends without this master", || {
        signal(pid, "STOP").unwrap();
        // The leader notices soon that it does not answer, and refuses then.
        let is_done = ask(&c, &renewed, AccessRequest::FinishRotationAnyway) == MasterReply::Done;
        if !is_done {
            signal(pid, "CONT").unwrap();
        }
        is_done
    });
    let others: Vec<&str> = all.into_iter().filter(|name| *name != late).collect();
    until("the others trust only the new one", || others.iter().all(|name| authorities(&c, name) == 1));
    c.cluster.kill(late).unwrap();
    assert_eq!(authorities(&c, late), 2, "it has heard of the end");
    c.cluster.start(late).unwrap();
    until("it has not come back", || authorities(&c, late) == 1);
}

#[test]
fn a_masters_file_leads_to_the_others_when_the_first_one_is_lost() {
    let mut c = TestCluster::start(3, 1);
    let path = c.cluster.master_config("m2").unwrap().dir.join("credential.toml");
    let file = client::read_client_file(&path).unwrap();
    // As a master has it that joined the first one.
    let joined = ClientFile { masters: file.masters[..1].to_vec(), ..file.clone() };
    std::fs::write(&path, toml::to_string(&joined).unwrap()).unwrap();
    until("the file names all masters", || client::read_client_file(&path).unwrap().masters.len() == 3);
    c.cluster.kill("m1").unwrap();
    let status =
        Command::new(cairn()).arg("--cluster").arg(&path).args(["admin", "servers"]).output().unwrap();
    assert!(status.status.success(), "{status:?}");
}
