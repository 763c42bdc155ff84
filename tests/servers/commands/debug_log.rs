//! The debug logs of a command, a master and stores, read as the manual describes it.

use crate::HANG;
use crate::support::permit::Permit;
use crate::support::test_cluster::start_servers;
use crate::support::wait::{ensure, within};
use crate::support::{cairn, runtime};
use ops::cluster::{Cluster, Spec};
use std::fs;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

const FILTER: &str = "debug,openraft=error";
const CONTENT: &str = "private-content.";

const ALLOCATION_AT_CLIENT: &[&str] =
    &["sending a change to the masters", "received a chunk", "a change is acknowledged"];
const ALLOCATION_AT_MASTER: &[&str] = &[
    "checking a change",
    "invalidating caches for a change",
    "proposing a change",
    "the entry of a change is applied",
    "a change returns a chunk",
    "answering a change",
];
const WRITE_AT_CLIENT: &[&str] = &[
    "beginning a write",
    "sending the data of a write",
    "the data of a write is staged",
    "asking the primary to commit a write",
    "a write is acknowledged",
];
const WRITE_AT_REPLICA: &[&str] = &["received data of a write", "a write is on disk"];
/// On a slow machine, the primary can change between any two of these stages.
const WRITE_AT_ANY_STORE: &[&str] = &[
    "received a write from its client",
    "a write has its sequence number",
    "received a write from the primary",
    "a write is committed",
    "answering a write",
];

/// The lines that have all of these fields, each given as `name=value`.
fn lines_with<'a>(log: &'a str, fields: &[&str]) -> Vec<&'a str> {
    let has_all = |line: &&str| fields.iter().all(|field| line.split(' ').any(|word| word == *field));
    log.lines().filter(has_all).collect()
}

/// The field `name=value` in the first line of a stage that also has the other fields.
#[track_caller]
fn field<'a>(log: &'a str, stage: &str, others: &[&str], name: &str) -> &'a str {
    let line = lines_with(log, others).into_iter().find(|line| line.contains(stage));
    let found = line.and_then(|line| line.split(' ').find(|word| word.starts_with(&format!("{name}="))));
    found.unwrap_or_else(|| panic!("no `{stage}` with {name} and {others:?} in:\n{log}"))
}

/// Checks that the lines with these fields have the stages in this order. Retries may add further lines.
fn has_stages(log: &str, fields: &[&str], stages: &[&str]) -> Result<(), String> {
    let mut lines = lines_with(log, fields).into_iter();
    stages.iter().try_for_each(|stage| {
        ensure(lines.any(|line| line.contains(stage)), || format!("no `{stage}` with {fields:?} in:\n{log}"))
    })
}

#[test]
fn the_debug_logs_show_the_stages_of_an_allocation_and_a_write_under_their_ids() {
    let _permit = Permit::take();
    let home = TempDir::new().unwrap();
    let runtime = runtime();
    let dir = home.path().join("c");
    let mut cluster = Cluster::open(&dir, &Spec::small(1, 3), &cairn()).unwrap();
    cluster.set_variable("CAIRN_LOG", Path::new(FILTER));
    let _client = start_servers(&mut cluster, &runtime);

    // The file takes one write, whose data is too large to go with the request.
    let file = home.path().join("file");
    fs::write(&file, CONTENT.repeat(20_000)).unwrap();
    let mut put = Command::new(cairn());
    put.env("CAIRN_LOG", FILTER).arg("--cluster").arg(&dir).arg("put").arg(&file).arg("/file");
    let put = put.output().unwrap();
    let client = String::from_utf8(put.stderr).unwrap();
    assert!(put.status.success(), "{client}");

    let write = field(&client, "a write is acknowledged", &[], "request");
    let chunk = field(&client, "a write is acknowledged", &[write], "chunk");
    let allocation = field(&client, "received a chunk", &[chunk], "request");
    has_stages(&client, &[allocation], ALLOCATION_AT_CLIENT).unwrap();
    has_stages(&client, &[write, chunk], WRITE_AT_CLIENT).unwrap();

    // A thread of each server writes its log a little later.
    let log = |name: &str| fs::read_to_string(dir.join(name).join("log.txt")).unwrap();
    let servers = within(HANG, || {
        let master = log("m1");
        has_stages(&master, &[allocation], ALLOCATION_AT_MASTER)?;
        has_stages(&master, &[allocation, chunk], &["a change returns a chunk"])?;

        let stores = ["cs1", "cs2", "cs3"].map(log);
        let all = stores.concat();
        WRITE_AT_ANY_STORE.iter().try_for_each(|stage| has_stages(&all, &[write, chunk], &[stage]))?;

        // A slow machine can cost the chunk one of its three replicas.
        let is_replica = |log: &&String| {
            has_stages(log, &[chunk], &["created a replica"]).is_ok()
                && has_stages(log, &[write, chunk], WRITE_AT_REPLICA).is_ok()
        };
        let replicas = stores.iter().filter(is_replica).count();
        ensure(replicas >= 2, || format!("only {replicas} stores show {write} as replicas:\n{all}"))?;
        Ok(master + &all)
    });

    // The debug output of a client's id is complete, and that is a secret.
    for line in client.lines().chain(servers.lines()) {
        assert!(!line.contains(CONTENT) && !line.contains("ClientId("), "{line}");
    }
}
