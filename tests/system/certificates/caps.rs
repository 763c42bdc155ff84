//! Caps of clients, of S3 keys and of background work. These tests check that a cap is not exceeded. That it is
//! also reached is tested on virtual time, in `common::flow::rate`.

use crate::faults::masters::leader_of;
use crate::support::files::seeded;
use crate::support::gateway::{request, start_gateway};
use crate::support::local_cluster::ok;
use crate::support::test_cluster::{TestCluster, connect};
use crate::support::wait::until;
use client::{Client, Config};
use futures::future::{join_all, try_join_all};
use std::time::{Duration, Instant};

const MIB: usize = 1 << 20;

fn words(typed: &str) -> Vec<&str> {
    typed.split(' ').collect()
}

fn admin(c: &TestCluster, typed: &str) -> String {
    String::from_utf8(c.done(c.scratch(), &words(&format!("admin {typed}")))).unwrap()
}

/// Another process of the client with this name.
fn process_of(c: &TestCluster, name: &str) -> Client {
    let file = client::read_client_file(&c.scratch().join(format!("{name}.toml"))).unwrap();
    c.runtime.block_on(connect(Config::of_file(&file).unwrap()))
}

fn kill_leader(c: &mut TestCluster) {
    let leader = leader_of(&c.runtime, &c.client);
    c.cluster.kill(&format!("m{leader}")).unwrap();
    until("no other master leads", || leader_of(&c.runtime, &c.client) != leader);
}

fn seconds_of(work: impl FnOnce()) -> f64 {
    let began = Instant::now();
    work();
    began.elapsed().as_secs_f64()
}

#[test]
fn the_processes_of_a_client_share_its_cap_also_after_an_election() {
    let mut c = TestCluster::start(3, 3);
    admin(&c, "client add greedy");
    assert_eq!(admin(&c, "client limit greedy --bytes 2MB"), "greedy: 2.0 MiB/s\n");
    let processes = [process_of(&c, "greedy"), process_of(&c, "greedy")];
    let data = &seeded(2 * MIB, 1);
    let write_and_read = |c: &TestCluster| {
        let each = processes.iter().zip([b"/a", b"/b"]).map(|(client, path)| async move {
            client.write(path, data).await.unwrap();
            assert!(client.read(path).await.unwrap() == *data);
        });
        seconds_of(|| drop(c.runtime.block_on(join_all(each))))
    };

    let seconds = write_and_read(&c);
    assert!(seconds > 3.6, "8 MiB in {seconds} s");
    kill_leader(&mut c);
    let seconds = write_and_read(&c);
    assert!(seconds > 3.4, "8 MiB in {seconds} s after the election");
}

#[test]
fn the_connections_of_a_client_share_its_requests_also_after_an_election() {
    let mut c = TestCluster::start(3, 3);
    admin(&c, "client add greedy");
    admin(&c, "client limit greedy --requests 50");
    let processes = [process_of(&c, "greedy"), process_of(&c, "greedy")];
    let ask = |c: &TestCluster| {
        let each = processes.iter().cycle().take(120).map(|client| client.lookup(b"/"));
        seconds_of(|| drop(c.runtime.block_on(try_join_all(each)).unwrap()))
    };

    let seconds = ask(&c);
    assert!(seconds > 2.0, "120 requests in {seconds} s");
    kill_leader(&mut c);
    let seconds = ask(&c);
    assert!(seconds > 2.0, "120 requests in {seconds} s after the election");
}

#[test]
fn an_administrator_passes_its_own_line_to_remove_its_cap() {
    let c = TestCluster::start(1, 3);
    admin(&c, "client add boss --admin");
    let boss = process_of(&c, "boss");
    admin(&c, "client limit boss --requests 10");
    let lookup = |boss: Client| c.runtime.spawn(async move { boss.lookup(b"/").await.is_ok() });
    let crowd = join_all((0..3000).map(|_| lookup(boss.clone())));

    ok(c.scratch(), &words("--cluster boss.toml admin client limit boss --remove"));
    let answers = c.runtime.block_on(async { tokio::time::timeout(Duration::from_secs(120), crowd).await });
    assert!(answers.expect("they need five minutes under the cap").into_iter().all(Result::unwrap));
}

#[test]
fn waiting_work_goes_on_when_its_cap_is_removed() {
    let c = TestCluster::start(1, 3);
    c.runtime.block_on(c.client.write(b"/large", &seeded(16 * MIB, 1))).unwrap();
    admin(&c, "client add greedy");
    admin(&c, "client limit greedy --bytes 64KB");
    admin(&c, "client limit greedy --requests 1k");
    let listed = admin(&c, "client limit --json");
    assert!(
        listed.contains(r#""bytes_per_s":65536"#) && listed.contains(r#""requests_per_s":1000"#),
        "{listed}"
    );

    let greedy = process_of(&c, "greedy");
    let mut read = c.runtime.spawn(async move { greedy.read(b"/large").await.map(|data| data.len()) });
    let mut wait = |seconds| {
        c.runtime.block_on(async { tokio::time::timeout(Duration::from_secs(seconds), &mut read).await.ok() })
    };
    assert!(wait(2).is_none(), "it needs four minutes under the cap");
    assert_eq!(admin(&c, "client limit greedy --remove"), "greedy: no limit\n");
    assert_eq!(wait(120).expect("the cap is gone").unwrap().unwrap(), 16 * MIB);

    assert_eq!(admin(&c, "client limit"), "no client has a cap\n");
    until("the events lack the changes", || {
        let events = admin(&c, "events");
        events.contains("set the cap of greedy to 64.0 KiB/s and 1000 requests/s")
            && events.contains("removed the cap of greedy")
    });
}

#[test]
fn a_cap_that_is_nonsense_is_refused_with_a_remedy() {
    let c = TestCluster::start(1, 3);
    admin(&c, "client add web");
    for (typed, why) in [
        ("admin client limit web --bytes 50", "give at least 64.0 KiB, with a unit"),
        ("admin client limit web --bytes 1GB --requests 0", "give at least 10"),
        ("admin client limit nobody --bytes 1GB", "see `cairn admin client list`"),
        ("admin background --bytes 0", "give at least 1.0 MiB"),
    ] {
        c.refused(c.scratch(), &words(typed), why);
    }
    let web = process_of(&c, "web");
    let refused = c.runtime.block_on(web.admin().set_cap(client::Capped::Background, client::Cap::NONE));
    assert_eq!(refused.unwrap_err().code(), Some(client::Code::NoRight));
    assert_eq!(c.runtime.block_on(c.client.admin().caps()).unwrap(), []);
}

#[test]
fn an_s3_key_is_slowed_down_to_its_cap() {
    let c = TestCluster::start(1, 3);
    let (_gateway, addr) = start_gateway(&c.cluster, &c.runtime, &c.client);
    let ok = |method, path, body: &str| {
        let answer = request(addr, method, path, body);
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    };
    c.ok(&["mkdir", "/bucket"]);
    ok("PUT", "/bucket/empty", "");
    admin(&c, "client limit key --bytes 256KB --requests 10");

    // The gateway learns of the cap a moment later.
    let body = "x".repeat(MIB / 2);
    until("uploads are fast", || seconds_of(|| ok("PUT", "/bucket/object", &body)) > 1.6);
    until("downloads are fast", || seconds_of(|| ok("GET", "/bucket/object", "")) > 1.6);
    let twenty = || (0..20).for_each(|_| ok("GET", "/bucket/empty", ""));
    until("requests are fast", || seconds_of(twenty) > 1.6);
}

#[test]
fn a_drain_keeps_to_the_cap_of_background_work() {
    let c = TestCluster::start_open(1, 4);
    let server = c.runtime.block_on(async {
        c.client.write(b"/f", &seeded(12 * MIB, 1)).await.unwrap();
        let layout = c.client.layout(c.client.lookup(b"/f").await.unwrap().file).await.unwrap();
        let stores = c.client.admin().stores().await.unwrap();
        stores.iter().find(|info| info.store == layout.chunks()[0].config.primary).unwrap().server
    });
    admin(&c, "background --bytes 2MB");
    assert_eq!(admin(&c, "background --json"), "{\"bytes_per_s\":2097152}\n");

    // A store learns of the cap while its first copy begins.
    let seconds = seconds_of(|| drop(admin(&c, &format!("drain {server} --wait"))));
    assert!(seconds > 4.0, "12 MiB in {seconds} s");
    assert!(admin(&c, "background --remove").contains("no limit"));
}
