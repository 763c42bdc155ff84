//! Tests of stores that are started from an older image of their directory.

use crate::support::test_cluster::{TestCluster, wait_for_latest_rules};
use crate::support::wait::{ensure, until, within};
use common::ClusterId;
use common::limits::DEAD_MS;
use common::wire::Caller;
use common::wire::chunk_master::{StoreReply, StoreRequest};
use common_net::{Masters, Wait};
use ops::cluster::signal;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

/// What a store says if it is refused.
const LACKS: &str = "lacks writes that it has acknowledged: its log ends at";

fn data(c: &TestCluster, name: &str) -> PathBuf {
    c.cluster.dir().join(name).join("data")
}

/// Copies the directory of a running chunkserver, which stands still meanwhile, as a virtual machine does.
fn take_image(c: &TestCluster, name: &str) -> PathBuf {
    let (worker, image) = (c.cluster.worker_pid(name).unwrap(), c.scratch().join("image"));
    signal(worker, "STOP").unwrap();
    let copied = Command::new("cp").args(["-a", "--sparse=always"]).args([&data(c, name), &image]).status();
    signal(worker, "CONT").unwrap();
    assert!(copied.unwrap().success());
    image
}

fn set_back(c: &TestCluster, name: &str, image: PathBuf) {
    std::fs::remove_dir_all(data(c, name)).unwrap();
    std::fs::rename(image, data(c, name)).unwrap();
}

/// Starts a chunkserver, which must end without having got a lease.
fn assert_refused(c: &mut TestCluster, name: &str) {
    let before = c.log(name).len();
    c.cluster.start(name).unwrap();
    until("the store neither ends nor serves", || {
        c.cluster.exited().is_some() || c.log(name)[before..].contains("in session")
    });
    let said = &c.log(name)[before..];
    assert!(said.contains(LACKS) && said.contains("start with an empty one"), "{said}");
    assert!(!said.contains("in session"), "{said}");
}

#[test]
fn a_store_from_an_older_image_is_refused_and_replaced() {
    let mut c = TestCluster::start(1, 3);
    wait_for_latest_rules(&c.runtime, &c.client);
    c.runtime.block_on(c.client.create_with(b"/old", b"before")).unwrap();
    let (image, store) = (take_image(&c, "cs3"), c.cluster.store("cs3").unwrap().unwrap());
    c.runtime.block_on(c.client.write_at(b"/old", 0, b"after!")).unwrap();
    let names = (0..24).map(|n| format!("/f{n}"));
    for name in names.clone() {
        c.runtime.block_on(c.client.create_with(name.as_bytes(), name.as_bytes())).unwrap();
    }
    // Nothing but the masters' disk remembers the position.
    c.cluster.stop_all().unwrap();
    set_back(&c, "cs3", image);
    ["m1", "cs1", "cs2"].iter().for_each(|name| c.cluster.start(name).unwrap());
    // Each start counts up the incarnation, which must not help.
    (0..3).for_each(|_| assert_refused(&mut c, "cs3"));
    assert_eq!(c.ok(&["cat", "/old"]), b"after!");
    names.for_each(|name| assert_eq!(c.ok(&["cat", &name]), name.as_bytes()));

    // The remedy that the message names.
    let (dir, refused) = (data(&c, "cs3"), c.scratch().join("refused"));
    std::fs::rename(&dir, &refused).unwrap();
    std::fs::create_dir(&dir).unwrap();
    std::fs::copy(refused.join("credential.toml"), dir.join("credential.toml")).unwrap();
    c.cluster.start("cs3").unwrap();
    within(Duration::from_millis(DEAD_MS) + crate::HANG, || {
        let members = c.runtime.block_on(async {
            let attr = c.client.lookup(b"/old").await.unwrap();
            c.client.layout(attr.file).await.unwrap().chunks()[0].config.members.clone()
        });
        ensure(members.len() == 3 && !members.contains(&store), || {
            format!("{store} is not replaced: {members:?}")
        })
    });
}

/// The position that the masters of an open cluster have recorded for the store of `cs1`.
fn recorded(c: &TestCluster) -> u64 {
    let meta = chunkserver::dir::read_meta(&data(c, "cs1")).unwrap();
    let request = StoreRequest::AskPosition { uuid: u128::from_str_radix(&meta.uuid, 16).unwrap() };
    c.runtime.block_on(async {
        let masters = Masters::new(Caller::Server, c.cluster.client_file().unwrap().masters, ClusterId(0));
        match masters.ask(&request, Wait::Short, Instant::now() + crate::HANG).await.unwrap() {
            StoreReply::Position(position) => position,
            other => panic!("{other:?}"),
        }
    })
}

#[test]
fn a_killed_store_serves_an_older_image_only_if_its_loss_is_accepted() {
    let mut c = TestCluster::start_open(1, 1);
    c.ok(&["admin", "policy", "/", "--replication", "1"]);
    wait_for_latest_rules(&c.runtime, &c.client);
    c.runtime.block_on(c.client.create_with(b"/file", b"before")).unwrap();
    let image = take_image(&c, "cs1");
    // The image has less than this many bytes of log.
    const WRITTEN: u64 = 256 * 1024;
    for _ in 0..WRITTEN / 4096 {
        c.runtime.block_on(c.client.write_at(b"/file", 0, b"after!")).unwrap();
    }
    until("the running store does not report its position", || recorded(&c) >= WRITTEN);
    c.cluster.kill("cs1").unwrap();
    set_back(&c, "cs1", image);
    assert_refused(&mut c, "cs1");

    let accept = data(&c, "cs1").join("accept-loss");
    std::fs::write(&accept, "").unwrap();
    c.cluster.start("cs1").unwrap();
    until("the file that accepts the loss stays", || !accept.exists());
    c.cluster.kill("cs1").unwrap();
    c.cluster.start("cs1").unwrap();
    assert_eq!(c.ok(&["cat", "/file"]), b"before");
}
