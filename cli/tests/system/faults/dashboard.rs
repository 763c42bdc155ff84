//! The dashboard in a browser.

use crate::support::test_cluster::TestCluster;
use crate::tools::browser::Browser;

const NAME: &str = "<script>alert(1)<";

#[test]
fn a_browser_shows_each_state_without_reloading_and_contacts_only_the_master() {
    let Some(mut browser) = Browser::start() else { return };
    let mut c = TestCluster::start(3, 1);
    c.ok(&["admin", "policy", "/", "--replication", "1"]);
    c.ok(&["append", &format!("/{NAME}"), "one"]);
    let address = format!("http://{}/", c.cluster.master_config("m1").unwrap().http.unwrap());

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
