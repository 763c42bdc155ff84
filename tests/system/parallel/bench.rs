//! `cairn bench`, and the traces that it and other tools leave in a cluster.

use crate::support::cairn;
use crate::support::needs::{Need, require};
use crate::support::test_cluster::TestCluster;
use serde_json::Value;
use std::process::Command;

#[test]
fn the_benchmark_of_ceilings_times_stores_lanes_and_a_mount_and_delays_streams() {
    if !require(&[Need::Root, Need::Fuse, Need::Program("ip"), Need::Program("nsenter")]) {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let report = home.path().join("report.html");
    let mut command = Command::new(cairn());
    command.args(["--json", "bench", "ceilings", "--mib", "2", "--load-ms", "100", "--rounds", "1"]);
    let out = command.arg("--dir").arg(home.path()).arg("--report").arg(&report).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));

    let text = String::from_utf8(out.stdout).unwrap();
    let rows: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let of_kind = |kind: &str| Vec::from_iter(rows.iter().filter(|row| row["kind"] == kind).cloned());
    let is_positive = |value: &Value| value.as_f64().is_some_and(|number| number > 0.0);
    let has_lane = |row: &Value| row["store"]["threads_us"].to_string().contains("lane-");
    for kind in ["no lanes", "two lanes", "mount"] {
        assert_eq!(of_kind(kind).len(), 4, "{kind}: {text}");
        for row in of_kind(kind) {
            assert!(is_positive(&row["own_thread_share"]) && is_positive(&row["client"]["cpu_us"]), "{row}");
        }
    }
    assert!(of_kind("two lanes").iter().any(has_lane), "{text}");
    assert!(!of_kind("no lanes").iter().any(has_lane), "{text}");
    assert_eq!(
        of_kind("delay").iter().filter(|row| is_positive(&row["delayed_packets"])).count(),
        2,
        "{text}"
    );
    assert!(std::fs::read_to_string(&report).unwrap().contains("in shard-0"));
    assert_eq!(std::fs::read_dir(home.path()).unwrap().count(), 1, "only the report stays");
}

#[test]
fn the_tools_of_a_limited_client_leave_no_refusal_and_no_data_in_the_trash() {
    let c = TestCluster::smallest();
    c.ok(&["mkdir", "/t"]);
    c.done(c.scratch(), &["admin", "client", "add", "tenant", "--path", "/t"]);
    std::fs::write(c.scratch().join("f"), vec![7u8; 1 << 20]).unwrap();
    let run = |typed: &str| {
        let mut command = Command::new(cairn());
        command.current_dir(c.scratch()).args(["--cluster", "tenant.toml"]).args(typed.split(' '));
        let out = command.output().unwrap();
        assert!(out.status.success(), "{typed}: {}", String::from_utf8_lossy(&out.stderr));
        String::from_utf8(out.stdout).unwrap()
    };

    run("put f /t/f");
    run("cp /t/f /t/g");
    run("drill watch --seconds 1");
    let said = run("bench put --mib 8");
    assert!(said.contains("a file of 8 MiB") && said.contains("writes 1 replica"), "{said}");

    let events = String::from_utf8(c.ok(&["admin", "events"])).unwrap();
    assert!(!events.contains(" refusal "), "{events}");
    let accounts: Value = serde_json::from_slice(&c.ok(&["--json", "df", "--accounts"])).unwrap();
    assert_eq!(accounts["trash"], 0, "{accounts}");
}
