//! What administrators set and see of erasure coding: commands, metrics and the dashboard.

use crate::HANG;
use crate::faults::corruption::forge;
use crate::faults::health::problems;
use crate::faults::metrics::get;
use crate::faults::replicas::wait_for_replicas;
use crate::support::files::seeded;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, within};
use common::limits::BLOCK_BYTES;
use common::{Code, Refusal};
use serde_json::{Value, json};
use std::fs::File;
use std::os::unix::fs::FileExt;

/// The length of the coded file: with `2+2`, its strips have 1 MiB each.
const LENGTH: u64 = 2 << 20;

/// What a command prints to standard output and standard error, whether it succeeds or not.
fn text(c: &TestCluster, command: &str) -> String {
    let out = c.cairn(&command.split(' ').collect::<Vec<_>>());
    String::from_utf8([out.stdout, out.stderr].concat()).unwrap()
}

/// The objects that a command prints.
fn objects(c: &TestCluster, command: &str) -> Vec<Value> {
    let out = c.cairn(&["--json"].into_iter().chain(command.split(' ')).collect::<Vec<_>>());
    String::from_utf8(out.stdout).unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn object(c: &TestCluster, command: &str) -> Value {
    objects(c, command).pop().unwrap_or_else(|| panic!("{command}: {}", text(c, command)))
}

/// Waits until a text has all these parts.
#[track_caller]
fn contains(parts: &[&str], text: impl Fn() -> String) {
    within(HANG, || {
        let text = text();
        ensure(parts.iter().all(|part| text.contains(part)), || format!("{parts:?} are not in\n{text}"))
    });
}

#[track_caller]
fn says(c: &TestCluster, command: &str, parts: &[&str]) {
    contains(parts, || text(c, command));
}

#[track_caller]
fn serves(c: &TestCluster, path: &str, parts: &[&str]) {
    let addr = c.cluster.master_config("m1").unwrap().http.unwrap().to_string();
    contains(parts, || get(&addr, path).unwrap_or_default().1);
}

/// A cluster with as many servers as `2+2` needs, and the file `/d/f`.
fn with_file() -> TestCluster {
    let c = TestCluster::start(1, 4);
    c.ok(&["admin", "accept-size"]);
    c.ok(&["mkdir", "/d"]);
    c.runtime.block_on(async {
        let mut file = c.client.put(b"/d/f");
        file.write(&seeded(LENGTH as usize, 5)).await.unwrap();
        file.finish(0o644, 0, false).await.unwrap();
    });
    c
}

/// Has `/d/f` coded, and returns what `admin chunks` says of its chunk.
fn code(c: &TestCluster) -> Value {
    c.ok(&["admin", "policy", "/d", "--erasure", "2+2", "--after", "0"]);
    within(HANG, || {
        let chunk = object(c, "admin chunks /d/f");
        let are_there = chunk["strips"].as_array().unwrap().iter().all(|strip| strip["length"].is_u64());
        if chunk["code"] == "2+2" && are_there { Ok(chunk) } else { Err(text(c, "admin status")) }
    })
}

/// The server with the strip at this position. Each has one store, with its own number.
fn server_of(chunk: &Value, position: usize) -> String {
    format!("cs{}", chunk["strips"][position]["store"])
}

#[test]
fn an_erasure_policy_is_checked_shown_and_inherited() {
    let c = with_file();
    c.ok(&["mkdir", "/d/e"]);
    let policy = |command: &str| {
        let shown = object(&c, &format!("admin policy {command}"));
        json!([shown["erasure"], shown["erasure_after_ms"], shown["replication"]])
    };
    assert_eq!(policy("/d"), json!([null, null, 3]));
    c.refused(c.scratch(), &["admin", "policy", "/d", "--erasure", "4+2"], "4+2 needs 6 servers");
    c.refused(
        c.scratch(),
        &["admin", "policy", "/d", "--erasure", "off", "--after", "1h"],
        "leave out --after",
    );
    says(
        &c,
        "admin policy /d --erasure 2+2",
        &["2+2 for files that have not changed for 7 days", "no spare server"],
    );
    assert_eq!(policy("/d/e --replication 4"), json!(["2+2", 604_800_000, 4]));
    assert_eq!(policy("/d/e --erasure 2+2 --after 2h"), json!(["2+2", 7_200_000, 4]));
    assert_eq!(policy("/d/e --erasure 2+2"), json!(["2+2", 7_200_000, 4]), "only named settings change");
    assert_eq!(policy("/d/e --erasure off"), json!(["off", null, 4]));
    assert_eq!(policy("/d/e --inherit"), json!(["2+2", 604_800_000, 3]));

    let why = "their files have changed recently";
    says(&c, "admin status", &["no chunk is coded", &format!("2.0 MiB in 1 chunk waiting: {why}")]);
    let waiting = json!([{"why": why, "chunks": 1, "bytes": LENGTH}]);
    assert_eq!(object(&c, "admin status")["erasure"]["waiting"], waiting);
    serves(&c, "/metrics", &[&format!("cairn_cluster_coding_waiting_bytes{{why=\"{why}\"}} {LENGTH}\n")]);
    serves(&c, "/", &[why]);
}

#[test]
fn strips_are_not_taken_for_replicas() {
    let mut c = with_file();
    let chunk = code(&c);
    let handle = chunk["handle"].as_str().unwrap();
    let strips = chunk["strips"].as_array().unwrap();
    let roles: Vec<_> = strips.iter().map(|strip| strip["role"].as_str().unwrap()).collect();
    assert_eq!((roles, &chunk["replicas"]), (vec!["data", "data", "parity", "parity"], &json!([])));
    assert!(strips.iter().all(|strip| strip["length"] == LENGTH / 2), "{chunk}");
    says(&c, "admin chunks /d/f", &["coded 2+2", "data strip 2", "parity strip 3"]);
    let found = objects(&c, &format!("admin locate /d/f {}", LENGTH / 2));
    assert!(found.iter().map(|at| &at["store"]).eq(strips[1..].iter().map(|at| &at["store"])), "{found:?}");

    let saved = "2.0 MiB in 1 chunk, stored in 4.0 MiB, which saves 2.0 MiB";
    says(&c, "admin status", &["every chunk has all its live replicas", saved]);
    says(&c, "admin health", &["no problems", saved]);
    let gauge = |name: &str, value: u64| format!("\ncairn_cluster_{name} {value}\n");
    let coded = gauge("coded_bytes", LENGTH);
    let stored = gauge("coded_stored_bytes", 2 * LENGTH);
    let saved = gauge("coded_saved_bytes", LENGTH);
    let jobs = gauge("coding_jobs_active", 0);
    serves(&c, "/metrics", &[&gauge("coded_chunks", 1), &coded, &stored, &saved, &jobs]);
    serves(&c, "/", &["stores 2.0 MiB in 4.0 MiB, which saves 2.0 MiB"]);
    let stores: Vec<_> = strips.iter().map(|strip| format!("s{}", strip["store"])).collect();
    serves(&c, "/files?path=/d/f", &[&format!("strips of 2+2, in order: {}", stores.join(", "))]);
    let explain = format!("admin explain {handle}");
    says(&c, &explain, &["4 of 4 strips are live", "Nothing needs to be done."]);
    let told = object(&c, &explain);
    assert_eq!(json!([told["want"], told["live"], told["wait_ms"], told["code"]]), json!([3, 3, 0, "2+2"]));

    // No other server could take a strip.
    let last = server_of(&chunk, 3);
    says(&c, &format!("admin drain {last} --wait"), &["waiting does not help: 2+2 has 4 strips"]);
    c.ok(&["admin", "drain", &last, "--undo"]);
    c.stop(&last);
    says(&c, &format!("admin accept-loss {} --yes", stores[3]), &["is declared lost"]);
    says(&c, "admin repair --wait", &["  3 of 4 strips  ", "waiting does not help: 2+2 has 4 strips"]);
    c.stop(&server_of(&chunk, 2));
    says(&c, "admin health", &["ONE_REPLICA", "A coded chunk counts as"]);
    c.stop(&server_of(&chunk, 1));
    says(&c, &explain, &["1 of 4 strips are live", "Too few strips are live"]);
}

/// Flips these bits in the last block of a strip of `/d/f`, if that block is intact.
fn flip(c: &TestCluster, chunk: &Value, position: usize, bits: &[u8]) {
    let strip = &chunkserver::strips_of("2+2".parse().unwrap(), &seeded(LENGTH as usize, 5))[position];
    let block = &strip[strip.len() - BLOCK_BYTES..];
    let flipped: Vec<u8> = block.iter().zip(bits).map(|(byte, bits)| byte ^ bits).collect();
    let path = c.cluster.dir().join(server_of(chunk, position)).join("data/extents/000000");
    let file = File::options().write(true).open(&path).unwrap();
    let all = std::fs::read(&path).unwrap();
    for (number, _) in all.chunks(BLOCK_BYTES).enumerate().filter(|(_, found)| *found == block) {
        file.write_all_at(&flipped, (number * BLOCK_BYTES) as u64).unwrap();
    }
}

/// The polynomial of CRC-32C: a block with these bits flipped keeps its checksum.
const UNNOTICED: &[u8] = &[0xf1, 0x76, 0xec, 0x05, 0x01];

#[test]
fn an_audit_mends_a_wrong_data_strip_that_only_a_snapshot_has() {
    let c = with_file();
    let chunk = code(&c);
    c.ok(&["snapshot", "create", "/d", "monday"]);
    assert_eq!(object(&c, "admin audit")["chunks"], 1, "a chunk that is shared is read once");
    c.ok(&["rm", "/d/f"]);
    for path in ["/", "/d", "/d/.snapshot/monday", "/ --from /d/.snapshot/monday/f"] {
        assert_eq!(object(&c, &format!("admin audit {path}"))["coded"], 1, "{path}");
    }
    assert_eq!(object(&c, "admin audit / --from /d/.snapshot/tuesday")["chunks"], 0);

    let store = &chunk["strips"][1]["store"];
    // If the scrub comes first, the strip is rebuilt before the audit reads it, and has to be damaged again.
    within(HANG, || {
        flip(&c, &chunk, 1, UNNOTICED);
        let found = objects(&c, "admin audit --repair").remove(0);
        let named = json!([found["path"], found["wrong"], found["made_anew"]]);
        ensure(named == json!(["/d/.snapshot/monday/f", [store], store]), || found.to_string())
    });
    c.runtime.block_on(ops::erasure::wait_until_settled(&c.client)).unwrap();
    assert!(c.ok(&["cat", "/d/.snapshot/monday/f"]) == seeded(LENGTH as usize, 5));
}

#[test]
fn an_audit_passes_sound_strips_and_names_wrong_ones() {
    let c = with_file();
    let chunk = code(&c);
    let sum: Value = serde_json::from_slice(&c.ok(&["--json", "admin", "audit"])).unwrap();
    assert_eq!(json!([sum["coded"], sum["bytes"], sum["differ"]]), json!([1, LENGTH, 0]));

    for (position, bits, finding, count) in [
        (1, &[4][..], "damaged", "damaged"),
        (3, &[4], "damaged", "damaged"),
        (2, UNNOTICED, "parity", "differ"),
    ] {
        // If the scrub comes first, the strip is rebuilt before the audit reads it, and has to be damaged
        // again.
        within(HANG, || {
            flip(&c, &chunk, position, bits);
            let found = objects(&c, "admin audit");
            let is_named = found[0][finding] == json!([chunk["strips"][position]["store"]]);
            ensure(is_named && found[1][count] == 1, || format!("strip {position}: {found:?}"))
        });
        says(&c, "admin audit", &["0 differ, 0 damaged, 0 could not be compared"]);
    }
}

#[test]
fn only_whole_blocks_of_a_strip_can_be_read() {
    let c = with_file();
    let config = || c.runtime.block_on(ops::erasure::chunks(&c.client, b"/d/f")).unwrap().remove(0);
    let read = |offset: u64, len: u32| {
        let config = config();
        let read = c.runtime.block_on(c.client.admin().read_strip(&config, config.members[1], offset, len));
        read.map(|parts| parts.concat()).map_err(|error| error.to_string())
    };
    let is_refused = |offset, len| {
        read(offset, len).is_err_and(|why| why.contains(&Refusal::from(Code::BadArgument).to_string()))
    };
    assert!(is_refused(0, 4096), "a chunk with replicas: {:?}", read(0, 4096));
    code(&c);
    let end = LENGTH / 2;
    assert!(read(end - 4096, 4096).unwrap() == seeded(LENGTH as usize, 5)[LENGTH as usize - 4096..]);
    for (offset, len) in
        [(0, 0), (1, 4096), (0, 100), (0, 1 << 19), (end - 4096, 8192), (1 << 32, 4096), (!4095, 4096)]
    {
        assert!(is_refused(offset, len), "{len} bytes at {offset}: {:?}", read(offset, len));
    }
}

#[test]
fn health_asks_for_an_audit_if_a_conversion_finds_that_replicas_differ() {
    let mut c = TestCluster::start(1, 4);
    c.ok(&["mkdir", "/d"]);
    let letters =
        |len, seed| -> String { seeded(len, seed).iter().map(|b| char::from(b'a' + b % 26)).collect() };
    for seed in 0..11 {
        c.ok(&["append", "/d/f", &letters(100_000, seed)]);
    }
    let record = letters(3000, 77);
    c.ok(&["append", "/d/f", &record]);
    wait_for_replicas(&c);
    // The conversion compares the primary with the first secondary.
    let server = format!("cs{}", object(&c, "admin chunks /d/f")["replicas"][1]["store"]);
    c.cluster.kill(&server).unwrap();
    forge(&c.cluster.dir().join(&server).join("data/log/0000"), record.as_bytes());
    c.cluster.start(&server).unwrap();
    says(&c, "admin audit", &["1 differ"]);

    c.ok(&["admin", "policy", "/d", "--erasure", "2+2", "--after", "0"]);
    let found = problems(&c, |found| found.contains_key("REPLICAS_DIFFER"));
    assert_eq!(found["REPLICAS_DIFFER"]["items"], json!(["/d/f"]));
    assert!(found["REPLICAS_DIFFER"]["remedy"].as_str().unwrap().contains("cairn admin audit"));
    says(&c, "admin audit --repair", &["0 differ"]);
    code(&c);
    problems(&c, |found| !found.contains_key("REPLICAS_DIFFER"));
    assert!(c.ok(&["cat", "/d/f"]).ends_with(record.as_bytes()));
}
