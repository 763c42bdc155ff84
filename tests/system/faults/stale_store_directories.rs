//! Tests of stores that are started from an older image of their directory.

use crate::support::files::seeded;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, until, within};
use common::ClusterId;
use common::limits::DEAD_MS;
use common::wire::chunk_master::{StoreReply, StoreRequest};
use common::wire::{Caller, ChunkConfig};
use common_net::{Masters, Wait};
use ops::cluster::signal;
use ops::erasure;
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
    let worker = c.cluster.worker_pid(name).unwrap();
    let image = c.scratch().join("image");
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

fn start_and_wait(c: &mut TestCluster, chunkservers: &[&str]) {
    for name in chunkservers {
        let before = c.log(name).len();
        c.cluster.start(name).unwrap();
        until("a store gets no lease", || c.log(name)[before..].contains("in session"));
    }
}

/// Starts a chunkserver, which must end without having got a lease.
fn assert_refused(c: &mut TestCluster, name: &str) {
    let before = c.log(name).len();
    c.cluster.start(name).unwrap();
    until("the store neither ends nor serves", || {
        c.cluster.take_exited().is_some() || c.log(name)[before..].contains("in session")
    });
    let said = &c.log(name)[before..];
    assert!(said.contains(LACKS) && said.contains("start with an empty one"), "{said}");
    assert!(!said.contains("in session"), "{said}");
}

#[test]
fn a_store_from_an_older_image_is_refused_and_replaced() {
    let mut c = TestCluster::start(1, 3);
    c.runtime.block_on(c.client.create_with(b"/old", b"before")).unwrap();
    let image = take_image(&c, "cs3");
    let store = c.cluster.store("cs3").unwrap().unwrap();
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
    let dir = data(&c, "cs3");
    let refused = c.scratch().join("refused");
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

/// `accept-loss` has the effect of a crash before the next report of the position, and does not depend on
/// time.
#[test]
fn an_older_image_that_the_masters_accept_serves_no_old_data_and_is_repaired() {
    let mut c = TestCluster::start(1, 3);
    let names: Vec<_> = (0..24).map(|n| format!("/f{n}")).collect();
    let (old, new) = names.split_at(12);
    for name in old {
        c.runtime.block_on(c.client.create_with(name.as_bytes(), b"old")).unwrap();
    }
    let image = take_image(&c, "cs3");
    let store = c.cluster.store("cs3").unwrap().unwrap();
    for name in old {
        c.runtime.block_on(c.client.write_at(name.as_bytes(), 0, name.as_bytes())).unwrap();
    }
    for name in new {
        c.runtime.block_on(c.client.create_with(name.as_bytes(), name.as_bytes())).unwrap();
    }
    c.cluster.stop_all().unwrap();
    set_back(&c, "cs3", image);
    std::fs::write(data(&c, "cs3").join("accept-loss"), "").unwrap();
    c.cluster.start("m1").unwrap();
    start_and_wait(&mut c, &["cs1", "cs2", "cs3"]);
    names.iter().for_each(|name| assert_eq!(c.ok(&["cat", name]), name.as_bytes()));

    within(crate::HANG, || {
        let is_complete = |name: &&String| {
            c.runtime.block_on(async {
                let attr = c.client.lookup(name.as_bytes()).await.unwrap();
                let config = c.client.layout(attr.file).await.unwrap().chunks()[0].config.clone();
                // A replica notices what it lacks when it is read.
                let read = c.client.admin().read_replica(&config, store, 0, 100).await;
                read.is_ok_and(|data| data.concat() == name.as_bytes())
            })
        };
        let incomplete: Vec<_> = names.iter().filter(|name| !is_complete(name)).collect();
        ensure(incomplete.is_empty(), || format!("{store} still lacks writes to {incomplete:?}"))
    });
}

/// The image has nothing of some chunks, and old data of others.
#[test]
fn an_older_image_gets_the_replicas_and_strips_that_it_lacks_although_nothing_is_read() {
    let mut c = TestCluster::start(1, 4);
    let names: Vec<_> = (0..16).map(|n| format!("/f{n}")).collect();
    for name in &names[..8] {
        c.runtime.block_on(c.client.create_with(name.as_bytes(), b"old")).unwrap();
    }
    let image = take_image(&c, "cs3");
    let store = c.cluster.store("cs3").unwrap().unwrap();
    for name in &names[..8] {
        c.runtime.block_on(c.client.write_at(name.as_bytes(), 0, b"new")).unwrap();
    }
    for name in &names[8..] {
        c.runtime.block_on(c.client.create_with(name.as_bytes(), b"new")).unwrap();
    }
    c.runtime.block_on(c.client.write("/coded", &seeded(1 << 20, 1))).unwrap();
    c.ok(&["admin", "policy", "/", "--erasure", "2+2", "--after", "0"]);
    let coded = c.runtime.block_on(erasure::wait_until_coded(&c.client, b"/coded")).unwrap().remove(0);
    let config_of =
        |name: &String| c.runtime.block_on(erasure::chunks(&c.client, name.as_bytes())).unwrap().remove(0);
    let lacking: Vec<_> =
        names.iter().map(config_of).filter(|config| config.members.contains(&store)).collect();
    assert!(!lacking.is_empty());

    c.stop("cs3");
    set_back(&c, "cs3", image);
    std::fs::write(data(&c, "cs3").join("accept-loss"), "").unwrap();
    start_and_wait(&mut c, &["cs3"]);
    // Only the masters are asked, since a request to the store would make it notice what it lacks. The
    // removal of a replica and the addition of its successor take an epoch each, and so do the beginning and
    // the end of a rebuild.
    within(crate::HANG, || {
        let now = |before: &ChunkConfig| c.runtime.block_on(c.client.admin().config(before.handle)).unwrap();
        let is_left = |before: &&ChunkConfig| {
            let now = now(before);
            now.epoch.0 < before.epoch.0 + 2 || now.members.len() < before.members.len()
        };
        let left: Vec<_> = lacking.iter().chain([&coded]).filter(is_left).collect();
        ensure(left.is_empty(), || format!("not repaired: {left:?}"))
    });
    c.runtime.block_on(erasure::wait_until_settled(&c.client)).unwrap();
    c.ok(&["admin", "audit"]);
}

/// Sends the masters of an open cluster a request that is made from the uuid and the incarnation of the store
/// of `cs1`.
fn ask(c: &TestCluster, request: impl FnOnce(u128, u64) -> StoreRequest) -> StoreReply {
    let meta = chunkserver::dir::read_meta(&data(c, "cs1")).unwrap();
    let request = request(u128::from_str_radix(&meta.uuid, 16).unwrap(), meta.incarnation);
    c.runtime.block_on(async {
        let masters = Masters::new(Caller::Server, c.cluster.client_file().unwrap().masters, ClusterId(0));
        masters.ask(&request, Wait::Short, Instant::now() + crate::HANG).await.unwrap()
    })
}

/// The position that they have recorded for it.
fn recorded(c: &TestCluster) -> u64 {
    match ask(c, |uuid, _| StoreRequest::AskPosition { uuid }) {
        StoreReply::Position(position) => position,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_end_of_a_copy_leaves_the_lease_of_the_original() {
    let c = TestCluster::start_open(1, 1);
    c.ok(&["admin", "policy", "/", "--replication", "1"]);
    let exited =
        |uuid, incarnation| StoreRequest::ExitedFrom { uuid, incarnation, boot_id: 1, dev_ino: (1, 1) };
    assert_eq!(ask(&c, exited), StoreReply::Done);
    c.runtime.block_on(c.client.create_with(b"/file", b"data")).unwrap();
    assert_eq!(c.log("cs1").matches("in session").count(), 1, "{}", c.log("cs1"));
}

#[test]
fn an_image_from_many_starts_ago_is_accepted_and_then_its_original_is_not() {
    let mut c = TestCluster::start_open(1, 1);
    c.ok(&["admin", "policy", "/", "--replication", "1"]);
    c.runtime.block_on(c.client.create_with(b"/file", b"before")).unwrap();
    let image = take_image(&c, "cs1");
    let original = c.scratch().join("original");
    for _ in 0..3 {
        c.cluster.kill("cs1").unwrap();
        c.cluster.start("cs1").unwrap();
        c.runtime.block_on(c.client.write_at(b"/file", 0, &[b'x'; 60_000])).unwrap();
    }
    c.cluster.kill("cs1").unwrap();
    std::fs::rename(data(&c, "cs1"), &original).unwrap();
    std::fs::rename(image, data(&c, "cs1")).unwrap();
    std::fs::write(data(&c, "cs1").join("accept-loss"), "").unwrap();
    c.cluster.start("cs1").unwrap();
    c.runtime.block_on(c.client.create_with(b"/new", b"new")).unwrap();

    // Its log is longer, but lacks the new file.
    c.cluster.kill("cs1").unwrap();
    set_back(&c, "cs1", original);
    let before = c.log("cs1").len();
    c.cluster.start("cs1").unwrap();
    let has_said = |text| c.log("cs1")[before..].contains(text);
    until("the store is neither refused nor accepted", || {
        has_said("an older incarnation") || has_said("in session")
    });
    assert!(!has_said("in session"), "{}", &c.log("cs1")[before..]);
}

#[test]
fn a_killed_store_serves_an_older_image_only_if_its_loss_is_accepted() {
    let mut c = TestCluster::start_open(1, 1);
    c.ok(&["admin", "policy", "/", "--replication", "1"]);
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
