//! The dashboard, and the commands `doctor`, `top` and `slow`.

use crate::HANG;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, until, within};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// The response of a master to a browser on the same machine.
fn get(c: &TestCluster, path: &str, host: &str) -> String {
    let addr = c.cluster.master_config("m1").unwrap().http.unwrap();
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

fn json(out: &[u8]) -> Vec<serde_json::Value> {
    String::from_utf8_lossy(out).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn sizes_the_trash_and_times_are_shown_as_people_expect() {
    let c = TestCluster::smallest();
    let text = |typed: &str| {
        let out =
            c.within(c.scratch(), &Vec::from_iter(typed.split(' '))).env("TZ", "JST-9").output().unwrap();
        String::from_utf8([out.stdout, out.stderr].concat()).unwrap()
    };
    c.ok(&["mkdir", "-p", "/home/ann/deep", "/home/bob", "/homework"]);
    for (path, data) in [("/home/ann/deep/a", "1"), ("/home/bob/b", "22222"), ("/homework/c", "333")] {
        c.ok(&["append", path, data]);
    }
    assert_eq!(
        text("du -d 1 /home"),
        "6 B in 5 entries  /home\n5 B in 1 entry    /home/bob\n1 B in 2 entries  /home/ann\n"
    );
    assert!(
        text("du /home/ann /missing /homework")
            .starts_with("3 B in 1 entry    /homework\n1 B in 2 entries  /home/ann\ncairn: /missing")
    );
    c.ok(&["rm", "-r", "/home/bob", "/homework"]);
    let listed = text("undelete --list /home");
    assert!(listed.lines().count() == 1 && listed.ends_with(" 5 B  /home/bob\n"), "{listed}");
    let deleted: serde_json::Value = serde_json::from_str(&text("--json undelete --list /home")).unwrap();
    let hour = (deleted["deleted_seconds"].as_u64().unwrap() / 3600 + 9) % 24;
    assert_eq!(listed[11..13], format!("{hour:02}"));
    assert!(text("admin quota /home --bytes 0").contains("--remove means no limit"));
    assert!(text("admin drain nowhere").contains("nowhere: no chunkserver has this name or host"));
    assert!(text("admin maintenance 127.0.0.1 --force").contains("cs1"));
}

#[test]
fn the_dashboard_and_the_commands_show_a_cluster_and_names_stay_text() {
    let c = TestCluster::start(1, 1);
    c.ok(&["admin", "policy", "/", "--replication", "1"]);
    c.ok(&["append", "/<script>alert(1)", "one"]);

    let page = get(&c, "/", "localhost");
    assert!(page.starts_with("HTTP/1.1 200 ") && page.contains("Is my data safe?"), "{page}");
    within(HANG, || {
        let page = get(&c, "/", "localhost");
        ensure(page.contains("Every chunk has all its live replicas"), || page)
    });
    let files = get(&c, "/files", "127.0.0.1");
    assert!(files.contains("&lt;script&gt;alert(1)") && !files.contains("<script>"), "{files}");
    let file = get(&c, "/files?path=/%3Cscript%3Ealert%281%29", "127.0.0.1");
    assert!(file.contains("3 B in 1 chunk<") && !file.contains("<script>"), "{file}");
    for path in ["/", "/files", "/dashboard.js", "/dashboard.css"] {
        let response = get(&c, path, "localhost");
        assert!(response.contains("\r\nContent-Security-Policy: default-src 'none'; "), "{response}");
        assert!(get(&c, path, "evil.example").starts_with("HTTP/1.1 403 "), "{path}");
    }

    // Warnings and errors depend on the machine.
    let mut checks = vec![];
    // The command gives a store only a moment to accept its connection.
    until("the network is not well", || {
        checks = json(&c.cairn(&["--json", "admin", "doctor"]).stdout);
        checks.iter().find(|check| check["check"] == "network").is_some_and(|check| check["level"] == "ok")
    });
    for expected in ["kernel", "io_uring", "LimitNOFILE", "file system", "disk", "space", "clock"] {
        assert!(checks.iter().any(|check| check["check"] == expected), "{expected} is not in {checks:?}");
    }
    assert!(json(&c.ok(&["--json", "admin", "slow"])).iter().all(|slow| slow["server"].is_string()));

    // A store reports every five seconds, and two reports make a rate.
    within(HANG, || {
        let rows = json(&c.ok(&["--json", "admin", "top", "--once"]));
        assert_eq!((rows.len(), &rows[0]["store"]), (1, &1.into()), "{rows:?}");
        // A command for each look would keep a core busy.
        std::thread::sleep(Duration::from_millis(200));
        ensure(rows[0]["writes_per_s"].is_number(), || format!("{rows:?}"))
    });
}
