//! Runs the manual's commands to remove a disk and to replace a host, while a client works. There are as many
//! servers as replicas, so the disk's data can only go to the other disk of its server.

use super::{ADMINISTRATOR, Machines, Page, stop};
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use serde_json::Value;
use std::fs;
use std::path::Path;

/// Makes a shell on the second machine that of the client from the deployment page.
const AS_CLIENT: &str = "export CAIRN_CLUSTER=/etc/cairn/web1.toml";
/// Makes a shell on any master that of an administrator.
const AS_MASTER: &str = "export CAIRN_CLUSTER=/var/lib/cairn/master/credential.toml";

#[test]
fn the_commands_of_the_manual_drain_a_disk_and_replace_a_host_under_load() {
    if !require(&[Need::Root]) {
        return;
    }
    let deploy = Page::read(include_str!("../../../../docs/deploy.md"));
    let machines = Machines::deployed(&deploy);
    machines.ok(1, &deploy.section("Clients"));
    let for_each_file =
        |typed: &str| machines.ok(2, &format!("{AS_CLIENT}\nfor n in $(seq 12); do {typed}; done"));
    for_each_file("seq $n 50000 | cairn put - /old-$n");

    let load = Load::begin(&machines);
    remove_a_disk(&machines);
    replace_the_first_host(&machines, &deploy);
    load.verify();

    for_each_file("cairn cat /old-$n | cmp - <(seq $n 50000)");
    machines.ok(1, &format!("CAIRN_CLUSTER={ADMINISTRATOR} cairn admin audit /"));
}

fn remove_a_disk(machines: &Machines) {
    let page = Page::read(include_str!("../../../../docs/servers.md"));
    let stores = admin(machines, "servers");
    let disk =
        stores.iter().find(|store| store["rack"] == "r2" && store["dir"] == "/srv/disk2/cairn").unwrap();
    let name = format!("s{}", disk["store"]);
    let [drain, restart, forget] = blocks(&page, "Remove a disk").map(|typed| typed.replace("s4", &name));
    let chunks = || admin(machines, &format!("accept-loss {name}"))[0]["chunks"].as_u64().unwrap();
    assert!(chunks() > 0);

    // `admin repair` fails, and the shell with it, if any chunk lacks a live replica.
    let watched = format!(
        "({drain}) &\nwhile [ -e /proc/$! ]; do cairn admin repair; done\nwait $!\ncairn admin repair"
    );
    let said = machines.ok(1, &format!("{AS_MASTER}\ncairn admin repair --wait\n{watched}"));
    assert!(said.contains("empty, can be removed"), "{said}");
    assert_eq!(chunks(), 0);
    assert_eq!(stores_with(machines, "drained", true), 1);

    machines.ok(2, &format!("sed -i 's|, \"/srv/disk2/cairn\"||' /etc/cairn/chunkserver.toml\n{restart}"));
    until("the server does not return with one disk", || {
        admin(machines, "servers").iter().all(|store| store["up"] != store["drained"])
    });
    machines.ok(1, &format!("{AS_MASTER}\n{forget}"));
    assert_eq!(admin(machines, "servers").len(), 5);
}

fn replace_the_first_host(machines: &Machines, deploy: &Page) {
    let page = Page::read(include_str!("../../../../docs/replace.md"));
    let [remove, finish] = blocks(&page, "Replace a host");

    // Each service has a process group of its own.
    for pid in fs::read_to_string(machines.home(1).join("pids")).unwrap().lines() {
        machines.ok(1, &format!("kill -KILL -- -{pid}"));
    }
    fs::rename(machines.home(1), machines.dir.path().join("lost")).unwrap();
    until("the stores of the host stay up", || stores_with(machines, "up", false) == 2);

    let token = machines.token_in(&machines.ok(2, &remove));
    machines.install(1, deploy, Some(token.as_str()));
    until("the new stores do not come", || stores_with(machines, "up", true) == 5);
    machines.ok(2, &format!("{AS_MASTER}\n{finish}"));
    machines.ok(1, &page.section("If it was the first master"));

    assert_eq!(admin(machines, "servers").len(), 5);
    until("three masters do not vote", || {
        let status = machines.type_on(1, &format!("CAIRN_CLUSTER={ADMINISTRATOR} cairn admin status"));
        status.status.success() && String::from_utf8_lossy(&status.stdout).matches("follower").count() == 2
    });
}

/// All blocks of commands in a section, so that none that is added to the page goes untested.
fn blocks<const N: usize>(page: &Page, title: &str) -> [String; N] {
    let found = page.0.iter().filter(|(section, _)| section == title).map(|(_, typed)| typed.clone());
    found.collect::<Vec<String>>().try_into().unwrap()
}

/// The objects that an administrator's command prints on the third machine, to which nothing happens.
fn admin(machines: &Machines, command: &str) -> Vec<Value> {
    let said = machines.ok(3, &format!("{AS_MASTER}\ncairn --json admin {command}"));
    said.lines()
        .filter(|line| line.starts_with('{'))
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

fn stores_with(machines: &Machines, field: &str, value: bool) -> usize {
    admin(machines, "servers").iter().filter(|store| store[field] == value).count()
}

/// A run of `cairn drill watch`.
struct Load<'a> {
    machines: &'a Machines,
    pid: String,
}

impl Load<'_> {
    fn begin(machines: &Machines) -> Load<'_> {
        let typed = "cairn --json drill watch --seconds 600 > load.json 2> load.log &\necho $!";
        let pid = machines.ok(2, &format!("{AS_CLIENT}\n{typed}")).trim().to_owned();
        let load = Load { machines, pid };
        until("the load does not begin", || load.read("load.log").contains("cause the failures now"));
        load
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.machines.dir.path().join(name)).unwrap()
    }

    /// Ends the load, which then reads all that was acknowledged.
    fn verify(self) {
        stop(&self.pid);
        let log = self.read("load.log");
        let result: Value = serde_json::from_str(&self.read("load.json")).expect(&log);
        assert_eq!(result["passed"], true, "{result}\n{log}");
        assert!(result["counts"]["operations verified"].as_u64() > Some(50), "{result}");
    }
}

impl Drop for Load<'_> {
    fn drop(&mut self) {
        if Path::new("/proc").join(&self.pid).exists() {
            ops::cluster::signal(self.pid.parse().unwrap(), "KILL").unwrap();
        }
    }
}
