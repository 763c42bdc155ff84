//! Outages of the masters, and planned stops of whole hosts.

use crate::HANG;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, until, within};
use std::time::Instant;

fn text(c: &TestCluster, args: &[&str]) -> String {
    String::from_utf8_lossy(&c.cairn(args).stdout).into_owned()
}

#[test]
fn an_outage_has_an_age_and_becomes_an_event_although_all_masters_were_killed() {
    let mut c = TestCluster::start(3, 3);
    let masters = ["m1", "m2", "m3"];
    until("a master has not saved its contact", || {
        let file = |name: &str| c.cluster.dir().join(name).join("data/last-majority");
        masters.into_iter().all(|name| file(name).metadata().is_ok_and(|found| found.len() > 0))
    });
    let began = Instant::now();
    masters.iter().for_each(|name| c.cluster.kill(name).unwrap());
    c.cluster.start("m1").unwrap();
    within(HANG, || {
        let problems = c.runtime.block_on(c.client.admin().health_report()).unwrap().problems;
        let is_old = problems.iter().any(|problem| problem.code == "NO_MAJORITY" && problem.ms >= 13_000);
        ensure(is_old, || format!("{problems:?}"))
    });
    until("m1 does not log the loss", || c.log("m1").contains("has lost the majority"));

    c.cluster.start("m2").unwrap();
    let seconds: u64 = within(HANG, || {
        let events = text(&c, &["admin", "events"]);
        let rest = events.split("no majority for ").nth(1).ok_or_else(|| events.clone())?;
        Ok(rest.split(' ').next().unwrap().parse().unwrap())
    });
    assert!((10..began.elapsed().as_secs() + 10).contains(&seconds), "{seconds}");
    until("m1 does not log the return", || c.log("m1").contains("has regained the majority"));
}

#[test]
fn the_servers_of_a_host_are_announced_and_ended_together_or_not_at_all() {
    let c = TestCluster::start(3, 3);
    let host = c.runtime.block_on(c.client.admin().stores()).unwrap()[0].addr.ip().to_string();
    let announced = || c.runtime.block_on(c.client.admin().planned_stops()).unwrap().len();

    // The cluster can spare each server alone, but all of them share this host.
    let said = text(&c, &["admin", "maintenance", &host]);
    assert!(said.contains("do NOT stop") && !said.contains("Safe to stop"), "{said}");
    assert_eq!(announced(), 0);
    c.ok(&["admin", "maintenance", &host, "--force"]);
    assert_eq!(announced(), 6);
    c.ok(&["admin", "maintenance", &host, "--end"]);
    assert_eq!(announced(), 0);
}

#[test]
fn simultaneous_callers_get_verdicts_while_a_master_is_down() {
    let mut c = TestCluster::start(3, 1);
    c.cluster.kill("m2").unwrap();
    until("m2 is not missed", || text(&c, &["admin", "health"]).contains("MASTER_DOWN"));
    std::thread::scope(|scope| {
        for (name, verdict) in [("m1", "do NOT stop"), ("m2", "Safe to stop"), ("m3", "do NOT stop")] {
            let c = &c;
            scope.spawn(move || {
                let said = text(c, &["admin", "maintenance", name]);
                assert!(said.contains(verdict), "{name}: {said}");
            });
        }
    });
}
