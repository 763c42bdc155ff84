//! An open cluster gets certificates while it runs.

use crate::hosts::joining::prepare_network;
use crate::support::cairn;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use crate::tools::recorder::{Record, shows};
use client::{Client, Config};
use common::wire::Caller;
use common::wire::access::{AccessReply, AccessRequest};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::{ClientNumber, ClusterId, Principal};
use common_net::{Credential, Introduction, Masters, Wait};
use master::founding::Founding;
use ops::cluster::{ClientFile, Cluster, Security, Spec};
use ops::net::Net;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const ADMINISTRATOR: Principal = Principal::Client(ClientNumber(1));
const LIMIT: Duration = Duration::from_secs(2);

fn founding(cluster: &Cluster) -> Founding {
    let file = cluster.client_file().unwrap();
    let id = ClusterId(u64::from_str_radix(&file.cluster, 16).unwrap());
    Founding::new(id, file.masters)
}

/// The masters and clients with a certificate, once the cluster has an authority.
async fn members(administrator: &ClientFile) -> Option<Vec<Principal>> {
    let credential = Credential::of(administrator).unwrap().unwrap();
    let who = Introduction {
        caller: Caller::Client,
        cluster: credential.cluster(),
        credentials: Some(credential).into(),
        snapshot: Arc::default(),
    };
    let masters = Masters::new_as(who, administrator.masters.clone());
    let request = MasterRequest::Access(AccessRequest::Members { after: None });
    match masters.ask(&request, Wait::Short, Instant::now() + LIMIT).await {
        Ok(MasterReply::Access(AccessReply::Members { items, .. })) => {
            let all = items.into_iter().map(|member| member.who);
            Some(all.filter(|who| !matches!(who, Principal::Server(_))).collect())
        }
        _ => None,
    }
}

/// Whoever has this key can make certificates. It is in the masters' log from the moment on in which the
/// cluster has its authority.
#[test]
fn the_private_key_of_a_new_authority_is_never_readable_on_the_network() {
    if !prepare_network() {
        return;
    }
    let dir = TempDir::new().unwrap();
    let spec = Spec { security: Security::Open, ..Spec::small(3, 1) };
    let net = Net::new(spec.names()).unwrap();
    let mut cluster = Cluster::open_on(&dir.path().join("c"), &spec, &cairn(), Some(net)).unwrap();
    cluster.start_all().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(cluster.wait_until_healthy()).unwrap();

    let record = Record::begin();
    runtime.block_on(client.mkdir(b"/readable-before", false, 0o755)).unwrap();
    let mut founding = founding(&cluster);
    let administrator = founding.admit(ADMINISTRATOR, "administrator");
    let home = cluster.master_config("m2").unwrap().dir;
    founding.write(&home).unwrap();
    let entry = std::fs::read(home.join("founding")).unwrap();
    until("the cluster has no authority", || runtime.block_on(members(&administrator)).is_some());
    // Followers get entries a little later than the leader.
    let all = |name: &str| {
        ["m1", "m2", "m3"].iter().all(|master| {
            let log = std::fs::read_to_string(cluster.dir().join(master).join("log.txt")).unwrap();
            log.contains(name)
        })
    };
    until("a master has not heard of the authority", || all("this master knows the authority"));
    let seen = record.end();

    // PKCS#8: an octet string of 34 bytes with one of 32, which is the key.
    let at = entry.windows(4).position(|part| part == [4, 34, 4, 32]);
    let key = &entry[at.unwrap() + 4..][..32];
    assert!(shows(&seen, b"readable-before"), "the record lacks a log entry from before");
    // The end of a packet may be within the key.
    assert!(!shows(&seen, &key[..16]) && !shows(&seen, &key[16..]), "the key was readable");
    let found = runtime.block_on(members(&administrator)).unwrap();
    assert_eq!(found, [Principal::Master(1), Principal::Master(2), Principal::Master(3), ADMINISTRATOR]);
    // A client that began before goes on without a certificate.
    runtime.block_on(client.mkdir(b"/after", false, 0o755)).unwrap();
}

/// The master that gives certificates to the others is killed after each of its steps.
#[test]
fn a_cluster_gets_its_certificates_although_the_leader_is_killed_again_and_again() {
    let mut c = TestCluster::start_open(3, 1);
    let mut founding = founding(&c.cluster);
    let administrator = founding.admit(ADMINISTRATOR, "administrator");
    let home = c.cluster.master_config("m1").unwrap().dir;
    founding.write(&home).unwrap();
    for step in [
        "this master has a certificate; the others get theirs",
        "all masters have certificates",
        "the masters call each other by TLS only",
        "the cluster has certificates, and still serves callers without one",
    ] {
        let log = c.cluster.dir().join("m1/log.txt");
        until(step, || {
            std::fs::read_to_string(&log).unwrap().contains(step) || !home.join("founding").exists()
        });
        c.cluster.kill("m1").unwrap();
        c.cluster.start("m1").unwrap();
        c.ok(&["mkdir", "-p", "/still-served"]);
    }
    until("the file is not deleted", || !home.join("founding").exists());
    let found = c.runtime.block_on(members(&administrator)).unwrap();
    assert_eq!(found, [Principal::Master(1), Principal::Master(2), Principal::Master(3), ADMINISTRATOR]);
    for master in ["m1", "m2", "m3"] {
        let home = c.cluster.master_config(master).unwrap().dir;
        assert_eq!(std::fs::read_to_string(home.join("plain")).unwrap(), "accepted\n");
    }
    // All masters start again, and still serve a client that has only addresses.
    for master in ["m1", "m2", "m3"] {
        c.cluster.kill(master).unwrap();
        c.cluster.start(master).unwrap();
        c.ok(&["ls", "/"]);
    }
}

/// Clients search for a file only every 10 s, so a master or a store refuses them first.
#[test]
fn a_client_finds_its_new_credential_file_when_a_server_refuses_it() {
    let c = TestCluster::start_open(1, 3);
    let connect = |name: &str| {
        let config =
            Config { credential_file: Some(c.scratch().join(name)), ..c.cluster.client_config().unwrap() };
        c.runtime.block_on(Client::connect(config)).unwrap()
    };
    let security = |step: &[&str]| {
        let mut command = c.within(c.scratch(), &["admin", "security"]);
        let out = command.args(step).env("XDG_CONFIG_HOME", c.scratch().join("elsewhere")).output().unwrap();
        assert!(out.status.success(), "{out:?}");
    };
    let [mut connected, mut stranger] = ["given.toml", "missing.toml"].map(|name| {
        let client = connect(name);
        let mut appender = c.runtime.block_on(client.appender(b"/log")).unwrap();
        c.runtime.block_on(appender.append(b"open ")).unwrap();
        c.runtime.block_on(client.write_reports().send()).unwrap();
        appender
    });
    let mut unconnected = c.runtime.block_on(connect("given.toml").appender(b"/log")).unwrap();
    let idle = connect("given.toml");

    security(&["permissive"]);
    security(&["required", "--yes"]);
    std::fs::hard_link(c.cluster.dir().join("cluster.toml"), c.scratch().join("given.toml")).unwrap();

    c.runtime.block_on(idle.mkdir(b"/closed", false, 0o755)).unwrap();
    c.runtime.block_on(unconnected.append(b"closed ")).unwrap();
    let large = vec![b'x'; 512 << 10];
    c.runtime.block_on(connected.append(&large)).unwrap();
    let error = c.runtime.block_on(stranger.append(b"refused")).unwrap_err().to_string();
    assert!(error.contains("needs a credential file"), "{error}");
    assert!(c.ok(&["cat", "/log"]) == [&b"open open closed "[..], &large].concat());
}

/// Such a server can neither get a certificate any more nor serve without one.
#[test]
fn a_chunkserver_that_was_down_while_the_cluster_was_closed_joins_with_a_token() {
    let mut c = TestCluster::start_open(1, 2);
    c.cluster.kill("cs2").unwrap();
    let home = c.cluster.dir().to_owned();
    let security = |args: &[&str]| {
        let mut command = Command::new(cairn());
        let out = command.env("XDG_CONFIG_HOME", home.join("config")).arg("--cluster").arg(&home);
        let out = out.args(["admin", "security"]).args(args).output().unwrap();
        let said = String::from_utf8([out.stdout, out.stderr].concat()).unwrap();
        (out.status.success(), said)
    };
    let (done, said) = security(&["permissive"]);
    assert!(done, "{said}");
    until("the lease of the killed store does not end", || {
        String::from_utf8(c.ok(&["--json", "admin", "servers"])).unwrap().contains("\"up\":false")
    });
    let (done, said) = security(&["required"]);
    assert!(!done && said.contains("Server, does not run"), "{said}");
    let (done, said) = security(&["required", "--yes"]);
    assert!(done, "{said}");

    c.cluster.start("cs2").unwrap();
    let log = || std::fs::read_to_string(home.join("cs2/log.txt")).unwrap();
    until("the log does not name the remedy", || log().contains("`cairn admin token` makes a token"));
    c.cluster.kill("cs2").unwrap();
    let token = String::from_utf8(c.ok(&["admin", "token"])).unwrap();
    let mut join = Command::new(cairn());
    let join = join.args(["chunkserver", "--init", "--join", token.trim(), "--config"]);
    let out = join.arg(home.join("cs2/config.toml")).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    c.cluster.start("cs2").unwrap();
    until("its store is not in service", || {
        let stores = String::from_utf8(c.ok(&["--json", "admin", "servers"])).unwrap();
        stores.matches("\"up\":true").count() == 2
    });
}

/// The first call is interrupted after the masters have taken over the authority. The second one must not
/// make another.
#[test]
fn a_repetition_in_another_directory_names_the_file_of_the_first_one() {
    let c = TestCluster::start_open(1, 1);
    let permissive = |name: &str| {
        let dir = c.cluster.dir().join(name);
        std::fs::create_dir_all(&dir).unwrap();
        // It would wait for ever.
        let mut command = Command::new("timeout");
        command.arg("60").arg(cairn()).args(["admin", "security", "permissive", "--config"]);
        command.arg(c.cluster.config_path("m1")).current_dir(&dir).env_remove("CAIRN_CLUSTER");
        let out = command.env("XDG_CONFIG_HOME", dir.join("config")).output().unwrap();
        let said = String::from_utf8([out.stdout, out.stderr].concat()).unwrap();
        (out.status.code(), said, dir.join("admin.toml").exists())
    };
    // The administrator of two clusters works in one directory.
    let mut other = Founding::new(ClusterId(0xaa), vec!["127.0.0.1:1".into()]);
    let other = toml::to_string(&other.admit(ADMINISTRATOR, "admin")).unwrap();
    std::fs::create_dir(c.cluster.dir().join("other")).unwrap();
    std::fs::write(c.cluster.dir().join("other/admin.toml"), other).unwrap();
    let (code, said, _) = permissive("other");
    assert!(code == Some(1) && said.contains("belongs to cluster 00000000000000aa"), "{code:?}: {said}");

    let (code, said, has_file) = permissive("first");
    assert!(code == Some(0) && has_file, "{said}");
    let (code, said, has_file) = permissive("second");
    assert!(code == Some(1) && !has_file, "{code:?}: {said}");
    let remedy = said.rsplit_once("cairn --cluster ").unwrap().1;
    let (credential, rest) = remedy.split_once(' ').unwrap();
    assert_eq!(rest.trim(), "admin client add NAME --admin");
    let mut add = Command::new(cairn());
    let add = add.args(["--cluster", credential, "admin", "client", "add", "other", "--admin"]);
    let out = add.current_dir(c.cluster.dir()).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
}
