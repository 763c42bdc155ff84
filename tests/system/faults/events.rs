//! What administrators learn of the past, and of their clients.

use crate::HANG;
use crate::faults::health::reported;
use crate::support::cairn;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, until, within};
use crate::tools::browser::Browser;
use ops::cluster::Spec;
use serde_json::Value;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};

const EVIL: &str = "<img src=x>\u{1b}[2J\nm9 leads";

/// A program that ends with the test.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn text(c: &TestCluster, args: &[&str]) -> String {
    String::from_utf8(c.ok(args)).unwrap()
}

/// Waits until the last event with this code is of this kind.
fn wait_for_event(c: &TestCluster, code: &str, kind: &str) {
    within(3 * HANG, || {
        let all = text(c, &["--json", "admin", "events"]);
        let mut events = all.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        ensure(events.rfind(|event| event["code"] == code).is_some_and(|event| event["kind"] == kind), || {
            all.clone()
        })
    });
}

#[test]
fn the_story_of_a_bad_night_survives_a_restart_of_all_masters() {
    let mut c = TestCluster::start_prepared(&cairn(), Spec::small(3, 3), |cluster| {
        std::fs::create_dir(cluster.dir().join("cs3/second")).unwrap();
        cluster.configure("cs3", "data", r#"["data", "second"]"#).unwrap();
    });
    until("four stores do not come", || text(&c, &["admin", "servers"]).matches(" up ").count() == 4);
    (0..30).for_each(|n| c.runtime.block_on(c.client.write(format!("/{n}"), b"data")).unwrap());
    c.ok(&["snapshot", "create", "/", EVIL]);

    let disk = c.cluster.dir().join("cs3/second");
    std::fs::rename(&disk, c.scratch().join("broken")).unwrap();
    std::fs::remove_dir_all(c.scratch().join("broken")).unwrap();
    wait_for_event(&c, "DISK_FAILED", "warning");
    std::fs::create_dir(&disk).unwrap();
    wait_for_event(&c, "STORE_ADDED", "cluster");
    c.ok(&["admin", "repair", "--wait"]);
    let stores = c.runtime.block_on(c.client.admin().stores()).unwrap();
    let failed = stores.iter().find(|store| !store.up).unwrap().store.to_string();
    c.ok(&["admin", "forget", &failed]);
    wait_for_event(&c, "DISK_FAILED", "ended");

    let mut follow = c.within(c.scratch(), &["admin", "events", "--follow"]);
    let mut follow = Running(follow.stdout(Stdio::piped()).spawn().unwrap());
    let leader = format!("m{}", c.runtime.block_on(c.client.admin().status()).unwrap().leader.unwrap());
    c.cluster.kill(&leader).unwrap();
    wait_for_event(&c, "MASTER_DOWN", "critical");
    c.cluster.start(&leader).unwrap();
    wait_for_event(&c, "MASTER_DOWN", "ended");
    c.ok(&["snapshot", "delete", &format!("/.snapshot/{EVIL}")]);
    let mut followed = BufReader::new(follow.0.stdout.take().unwrap()).lines();
    assert!(followed.any(|line| line.unwrap().contains("deleted the snapshot")));

    for name in ["m1", "m2", "m3"] {
        c.cluster.kill(name).unwrap();
    }
    ["m1", "m2", "m3"].iter().for_each(|name| c.cluster.start(name).unwrap());
    c.runtime.block_on(c.cluster.wait_until_healthy()).unwrap();
    until("health reports a problem", || reported(&c).is_empty());
    let story = text(&c, &["admin", "events", "--since", "1h"]);
    println!("{story}");
    let parts = [
        "(DISK_FAILED); ended after",
        "was added",
        "from the list",
        &format!("in place of {leader}"),
        "admin deleted the snapshot",
    ];
    let places = parts.map(|part| story.find(part).unwrap_or_else(|| panic!("{part}: {story}")));
    assert!(places.is_sorted() && story.lines().count() <= 12, "{story}");
    let logs = ["m1", "m2", "m3"].map(|name| c.log(name)).concat();
    for told in [&story, &logs] {
        assert!(told.contains(r"<img src=x>\x1b[2J\nm9 leads") && !told.contains('\u{1b}'), "{told}");
        assert!(
            told.lines().any(|line| line.contains(&failed) && line.contains("because of its disk")),
            "{told}"
        );
    }
}

#[test]
fn the_busy_one_of_three_clients_is_named_and_a_limited_one_sees_only_its_own_events() {
    let Some(mut browser) = Browser::start() else { return };
    let c = TestCluster::smallest();
    let names = ["idle", "<b>busy", "quiet"];
    let as_client = |name: &str| {
        let mut command = Command::new(cairn());
        command.arg("--cluster").arg(c.scratch().join(format!("{name}.toml")));
        command
    };
    let mut appenders = names.map(|name| {
        let dir = format!("/{name}");
        c.ok(&["mkdir", &dir]);
        c.done(c.scratch(), &["admin", "client", "add", name, "--path", &dir]);
        c.ok(&["admin", "quota", &dir, "--entries", "1M"]);
        Running(
            as_client(name)
                .args(["append", "--lines", &format!("{dir}/log")])
                .stdin(Stdio::piped())
                .spawn()
                .unwrap(),
        )
    });
    let mut lines = appenders[1].0.stdin.take().unwrap();
    // It ends when its reader is killed.
    std::thread::spawn(move || while lines.write_all(&[&[b'x'; 4095][..], b"\n"].concat()).is_ok() {});
    within(HANG, || {
        let top = text(&c, &["--json", "admin", "top", "--clients", "--once"]);
        let first: Value = serde_json::from_str(top.lines().next().unwrap_or("null")).unwrap();
        let is_busy = first["name"] == names[1] && first["written_bytes_per_s"].as_f64() > Some(4096.0);
        ensure(is_busy && first["pid"] == appenders[1].0.id() && first["program"] == "cairn append", || {
            top.clone()
        })
    });
    assert!(text(&c, &["admin", "top", "--clients", "--once"]).lines().nth(1).unwrap().starts_with(names[1]));
    let list = text(&c, &["admin", "client", "list"]);
    let connected = format!("cairn append [{}], version {}", appenders[1].0.id(), crate::support::VERSION);
    assert!(list.contains("only in /quiet") && list.contains(&connected), "{list}");

    assert!(
        text(&c, &["admin", "events"])
            .contains("admin added the client quiet, which writes in /quiet (client4)")
    );
    let own =
        String::from_utf8(as_client("quiet").args(["admin", "events"]).output().unwrap().stdout).unwrap();
    assert!(
        own.lines().count() == 1 && own.ends_with("admin set the quota of /quiet to 1000000 entries\n"),
        "{own}"
    );
    assert!(
        !as_client("quiet").args(["admin", "top", "--clients", "--once"]).output().unwrap().status.success()
    );

    let address = format!("http://{}/", c.cluster.master_config("m1").unwrap().http.unwrap());
    for page in ["", "clients"] {
        browser.open(&format!("{address}{page}"));
        browser.wait_for("document.querySelector('.connected td')?.innerText === '<b>busy'");
        browser.check_widths(page);
    }
    browser.open(&format!("{address}events"));
    browser.wait_for("document.body.innerText.includes('set the quota of /<b>busy to')");
    browser.check_widths("events");
    browser.open(&address);
    browser.wait_for("document.querySelector('.files td a')?.innerText === '<b>busy/'");
    browser.value("document.querySelector('.files td a').click()");
    browser.wait_for("document.querySelector('h2').innerText === '/ <b>busy'");
    assert!(browser.console.is_empty(), "{:#?}", browser.console);
}

#[test]
fn the_reports_of_a_drill_and_of_a_benchmark_fit_a_phone_and_load_nothing() {
    let Some(mut browser) = Browser::start() else { return };
    let c = TestCluster::smallest();
    let run =
        |typed: &str| String::from_utf8(c.done(c.scratch(), &Vec::from_iter(typed.split(' ')))).unwrap();
    std::fs::write(c.scratch().join("earlier.json"), run("--json bench append --seconds 1")).unwrap();
    let said = run("bench append --seconds 1 --compare earlier.json --report bench.html");
    assert!(said.contains("beside the earlier run"), "{said}");
    let said = run("drill leader-kill --dir . --report drill.html --table new.md");
    assert!(said.lines().last().unwrap().starts_with("passed: "), "{said}");
    let pages = [
        (
            "bench.html",
            [
                "1 master, 1 chunkserver",
                crate::support::VERSION,
                "A durable append",
                "Beside the earlier run",
            ],
        ),
        ("drill.html", ["Passed", "is killed", "every chunk has all its replicas", "was elected leader"]),
    ];
    // A drill's axis goes on after its load until the last repair, so its line fills no fixed share of it.
    let first_failure_x = "document.querySelector('svg .failure').getBBox().x";
    for ((file, texts), passed_x) in pages.into_iter().zip(["500", first_failure_x]) {
        let url = format!("file://{}", c.scratch().join(file).display());
        browser.requested.clear();
        browser.open(&url);
        texts
            .iter()
            .for_each(|text| browser.wait_for(&format!("document.body.innerText.includes('{text}')")));
        let line_end = "Math.max(...Array.from(document.querySelector('polyline').points, point => point.x))";
        assert_eq!(browser.value(&format!("{line_end} > {passed_x}")), true, "{file}");
        browser.check_widths(file);
        assert_eq!(browser.requested, [url]);
    }
    assert_eq!(browser.value("document.querySelectorAll('svg .failure, svg .repair').length >= 2"), true);
    assert!(browser.console.is_empty(), "{:#?}", browser.console);
}

#[test]
fn who_has_made_the_leader_step_down_is_an_event() {
    let c = TestCluster::start(3, 1);
    let next = format!("m{}", c.runtime.block_on(c.client.admin().status()).unwrap().leader.unwrap() % 3 + 1);
    c.ok(&["admin", "master", "transfer", &next]);
    c.ok(&["admin", "master", "remove", &next, "--force"]);
    let story = text(&c, &["admin", "events"]);
    assert!(
        story.contains(&format!("{next} the leader")) && story.contains(&format!("{next} from the masters")),
        "{story}"
    );
}
