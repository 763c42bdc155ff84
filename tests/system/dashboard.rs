//! The dashboard in a browser.

use crate::HANG;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, within};
use crate::tools::browser::Browser;
use common::ClusterId;
use common::wire::Caller;
use common::wire::chunk_master::{Register, StoreDetails, StoreReply, StoreRequest};
use common_net::{Masters, Wait};
use std::time::Instant;

const NAME: &str = "<script>alert(1)<";
/// A name with markup, and with a character that would reverse the rest of its line.
const REVERSING: &str = "<i>ann\u{202e}txt";

fn address_of(c: &TestCluster) -> String {
    format!("http://{}/", c.cluster.master_config("m1").unwrap().http.unwrap())
}

fn wait_for_text(browser: &mut Browser, selector: &str, text: &str) {
    browser.wait_for(&format!("document.querySelector('{selector}').innerText.includes('{text}')"));
}

fn wait_for_rows(browser: &mut Browser, table: &str, rows: usize) {
    browser.wait_for(&format!("document.querySelectorAll('{table} tbody tr').length === {rows}"));
}

/// Checks that the page fits, and that `REVERSING` has had no effect.
fn check_page(browser: &mut Browser, name: &str) {
    assert_eq!(browser.value("document.querySelectorAll('i').length"), 0, "{name}");
    assert_eq!(browser.value(r"document.documentElement.outerHTML.includes('\u202e')"), false, "{name}");
    browser.check_and_photograph(name);
}

fn filter(browser: &mut Browser, words: &str) {
    browser.value(&format!(
        "document.querySelector('input').value = '{words}'; document.querySelector('button').click()"
    ));
    browser.wait_for("location.search.includes('q=') && document.readyState === 'complete'");
}

#[test]
fn a_browser_shows_each_state_without_reloading_and_contacts_only_the_master() {
    let Some(mut browser) = Browser::start() else { return };
    let mut c = TestCluster::start(3, 1);
    c.ok(&["admin", "policy", "/", "--replication", "1"]);
    c.ok(&["append", &format!("/{NAME}"), "one"]);
    let address = address_of(&c);

    browser.open(&format!("{address}files"));
    browser.check_widths("files");
    let link = format!("[...document.querySelectorAll('td a')].find(a => a.textContent === '{NAME}')");
    assert_eq!(browser.value("document.scripts.length"), 1, "names are texts");
    browser.value(&format!("{link}.click()"));
    browser.wait_for("document.body.innerText.includes('3 B in 1 chunk')");
    assert_eq!(browser.value("document.querySelector('h2').innerText"), format!("/ {NAME}"));
    browser.check_widths("a file");

    browser.open(&address);
    browser.wait_for("document.body.innerText.includes('Yes. Every chunk has all its live replicas.')");
    browser.check_widths("healthy");
    // The page itself stays, and follows the cluster.
    browser.value("document.body.dataset.same = 'yes'");
    c.cluster.stop_server("cs1").unwrap();
    browser.wait_for("document.body.innerText.includes('No. 1 of 1 chunk cannot be read now.')");
    browser.check_widths("a server is down");
    for master in ["m2", "m3"] {
        c.cluster.stop_server(master).unwrap();
    }
    browser.wait_for("document.body.innerText.includes('Unknown: no leading master answers.')");
    browser.wait_for("document.querySelector('article').innerText.includes('Start these masters.')");
    browser.check_widths("no leader");
    assert_eq!(browser.value("document.body.dataset.same"), "yes", "the page was loaded again");

    assert!(browser.console.is_empty(), "{:#?}", browser.console);
    let others: Vec<&String> = browser.requested.iter().filter(|url| !url.starts_with(&address)).collect();
    assert!(others.is_empty() && browser.requested.len() > 5, "{others:?}");
}

#[test]
fn a_quota_and_a_client_of_the_past_are_shown_after_a_restart_in_local_time() {
    let Some(mut browser) = Browser::start() else { return };
    browser.set_time_zone("Asia/Kolkata");
    let mut c = TestCluster::smallest();
    let address = address_of(&c);
    let dir = format!("/{REVERSING}");
    let file = format!("{dir}/data");
    c.ok(&["mkdir", &dir]);
    c.ok(&["admin", "quota", &dir, "--bytes", "1000KiB"]);
    c.ok(&["snapshot", "create", &dir, "evening"]);
    std::fs::write(c.scratch().join("data"), vec![1u8; 930 << 10]).unwrap();
    c.done(c.scratch(), &["put", "data", &file]);

    browser.open(&format!("{address}tenants"));
    for text in ["<i>ann", "93 %", "evening"] {
        wait_for_text(&mut browser, "main", text);
    }
    check_page(&mut browser, "tenants");
    browser.open(&format!("{address}events?q=QUOTA_LOW"));
    wait_for_text(&mut browser, ".story", "ongoing for");
    c.ok(&["rm", &file]);
    wait_for_text(&mut browser, ".story", "ended after");

    // The leader records its clients once a minute.
    c.done(c.scratch(), &["admin", "client", "add", "batch7"]);
    let mut list = std::process::Command::new(crate::support::cairn());
    list.arg("--cluster").arg(c.scratch().join("batch7.toml")).args(["ls", "/"]);
    assert!(list.output().unwrap().status.success());
    browser.open(&format!("{address}clients"));
    within(4 * HANG, || {
        let shown = browser.value("document.querySelector('.busiest')?.innerText").to_string();
        ensure(shown.contains("batch7"), || shown)
    });
    check_page(&mut browser, "clients");

    browser.open("about:blank");
    c.cluster.kill("m1").unwrap();
    c.cluster.start("m1").unwrap();
    c.runtime.block_on(c.cluster.wait_until_healthy()).unwrap();
    browser.open(&address);
    wait_for_text(&mut browser, ".busiest", "batch7");
    wait_for_text(&mut browser, ".incidents", "<i>ann");
    browser.wait_for("document.querySelector('svg line.warning') !== null");
    check_page(&mut browser, "overview");
    browser.open(&format!("{address}server?id=1"));
    browser.wait_for("document.querySelector('polyline') !== null");
    check_page(&mut browser, "server");

    browser.open(&format!("{address}events"));
    wait_for_text(&mut browser, ".story", "elected leader");
    check_page(&mut browser, "events");
    filter(&mut browser, "ann quota_low");
    wait_for_rows(&mut browser, ".story", 1);
    let minutes_ahead = "(t => (Date.parse(t.innerText + 'Z') - Date.parse(t.dateTime)) / 60000)";
    assert_eq!(browser.value(&format!("{minutes_ahead}(document.querySelector('time'))")), 330);
    assert!(browser.console.is_empty(), "{:#?}", browser.console);
}

/// Registers a chunkserver that has no process. Its store is up until its lease ends.
async fn register(masters: &Masters, number: u64) {
    let deadline = Instant::now() + HANG;
    let uuid = u128::from(number);
    let request = StoreRequest::Register(Register {
        store: None,
        uuid,
        server_uuid: uuid,
        incarnation: 1,
        boot_id: uuid,
        dev_ino: (1, number),
        rack: if number == 2 { REVERSING.into() } else { format!("rack{}", number % 10) },
        addr: ([127, 0, 1, number as u8], 1).into(),
        capacity: 100 << 37,
        used: (20 + number * 7 % 60) << 37,
    });
    let reply: StoreReply = masters.ask(&request, Wait::Short, deadline).await.unwrap();
    let StoreReply::Registered { store, .. } = reply else { panic!("{reply:?}") };

    let details = StoreDetails {
        host: format!("node{number}.storage.example.org"),
        dir: "/srv/disk1/cairn".into(),
        disk: "/dev/sdb".into(),
        version: crate::support::VERSION.into(),
    };
    let label = String::from(if number.is_multiple_of(4) { "fast-ssd" } else { "hdd" });
    for request in
        [StoreRequest::Details { uuid, incarnation: 1, details }, StoreRequest::Label { store, label }]
    {
        let reply: StoreReply = masters.ask(&request, Wait::Short, deadline).await.unwrap();
        assert!(!matches!(reply, StoreReply::Refused { .. }), "{reply:?}");
    }
}

#[test]
fn two_hundred_servers_fit_a_phone_and_are_found_by_their_label() {
    let Some(mut browser) = Browser::start() else { return };
    let c = TestCluster::start_open(1, 1);
    let address = address_of(&c);
    c.runtime.block_on(async {
        let masters = Masters::new(Caller::Server, c.cluster.client_file().unwrap().masters, ClusterId(0));
        for number in 2..=200 {
            register(&masters, number).await;
        }
    });

    browser.open(&address);
    browser.wait_for("document.querySelectorAll('.squares a').length === 200");
    wait_for_text(&mut browser, ".tiers", "50 disks");
    check_page(&mut browser, "200-overview");

    browser.open(&format!("{address}servers"));
    wait_for_rows(&mut browser, ".chunkservers", 200);
    wait_for_text(&mut browser, ".chunkservers", "<i>ann");
    check_page(&mut browser, "200-servers");
    filter(&mut browser, "fast-ssd");
    wait_for_rows(&mut browser, ".chunkservers", 50);

    browser.value("document.querySelector('.chunkservers a').click()");
    browser.wait_for("location.pathname === '/server' && document.readyState === 'complete'");
    wait_for_text(&mut browser, "main", "/srv/disk1/cairn");
    check_page(&mut browser, "200-server");
    assert!(browser.console.is_empty(), "{:#?}", browser.console);
}
