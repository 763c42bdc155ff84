//! `cairn drill watch` on three hosts.

use super::joining::{Hosts, SMALL, prepare_network};
use crate::support::wait::until;
use serde_json::Value;
use std::fs::{self, File};
use std::process::Child;

/// A run of the command.
struct Watch<'a> {
    hosts: &'a Hosts,
    host: usize,
    process: Child,
}

impl Watch<'_> {
    /// Returns when the load runs.
    fn begin(hosts: &Hosts, host: usize) -> Watch<'_> {
        let file = |name| File::create(hosts.home(host).join(name)).unwrap();
        let mut command = hosts
            .command(host, "exec cairn --json drill watch --seconds 300 --path '/<i>' --report watch.html");
        let process = command.stdout(file("result")).stderr(file("lines")).spawn().unwrap();
        let watch = Watch { hosts, host, process };
        watch.wait_for("cause the failures now");
        watch
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.hosts.home(self.host).join(name)).unwrap()
    }

    fn wait_for(&self, text: &str) {
        until(&format!("host{} does not print {text}", self.host), || self.read("lines").contains(text));
    }

    /// Its result, and its report.
    fn end(mut self) -> (Value, String) {
        ops::cluster::signal(self.process.id(), "TERM").unwrap();
        let is_success = self.process.wait().unwrap().success();
        let result: Value =
            serde_json::from_str(&self.read("result")).unwrap_or_else(|_| panic!("{}", self.read("lines")));
        assert_eq!(result["passed"], is_success, "{result}");
        let report = self.read("watch.html");
        assert!(!report.contains("<i>"), "{report}");
        (result, report)
    }
}

#[test]
fn a_watch_reports_the_pause_of_a_pulled_cable_and_fails_if_data_is_destroyed() {
    if !prepare_network() {
        return;
    }
    let hosts = Hosts::new(3);
    hosts.ok(1, &format!("cairn up --detach {SMALL} --bind 10.0.0.1"));
    let token = hosts.ok(1, "cairn admin token --master");
    for host in [2, 3] {
        hosts.ok(host, &format!("cairn up --detach {SMALL} --bind 10.0.0.{host} --join {}", token.trim()));
    }
    until("there are not three masters that vote", || {
        hosts.run(1, "cairn admin status").1.matches("follower").count() == 2
    });
    hosts.ok(1, "cairn mkdir '/<i>' && cairn touch /deleted && cairn rm /deleted");

    let watches = [2, 3].map(|host| Watch::begin(&hosts, host));
    hosts.net.disconnect("host1").unwrap();
    for watch in &watches {
        ["pause     operations wait", "pause     ended after", "(STORE_DOWN)"]
            .iter()
            .for_each(|text| watch.wait_for(text));
    }
    hosts.net.reconnect("host1").unwrap();
    watches[0].wait_for("no longer reports STORE_DOWN");
    for (result, report) in watches.map(Watch::end) {
        assert!(result["passed"] == true && result["pauses"][0]["ms"].as_u64() >= Some(500), "{result}");
        assert!(result["counts"]["operations verified"].as_u64() > Some(50), "{result}");
        assert!(
            ["Passed", "mark pause", "mark failure"].iter().all(|text| report.contains(text)),
            "{report}"
        );
    }
    assert_eq!(hosts.ok(1, "cairn ls '/<i>'"), "", "its files are removed");
    let trash = hosts.ok(1, "cairn undelete");
    assert!(trash.contains("/deleted") && !trash.contains("/load"), "{trash}");

    // One byte of a file that was acknowledged is replaced.
    let watch = Watch::begin(&hosts, 2);
    let dir = format!("'/<i>'/{}load", hosts.ok(1, "cairn ls '/<i>'").trim());
    until("no second small file appears", || hosts.run(1, &format!("cairn stat {dir}/small-1")).0);
    hosts.ok(1, &format!("cairn get {dir}/small-0 f && printf Z | dd of=f conv=notrunc status=none && cairn put f {dir}/small-0"));
    let (result, report) = watch.end();
    assert!(
        result["passed"] == false && result["reason"].as_str().unwrap().contains("small-0 is corrupt"),
        "{result}"
    );
    assert!(report.contains("Failed") && report.contains("/&lt;i&gt;/cairn-watch-"), "{report}");
    hosts.ok(1, &format!("cairn stat {dir}/small-0"));
}
