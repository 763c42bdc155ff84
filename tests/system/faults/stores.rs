//! Tests of chunkservers with several stores, which fail independently.

use crate::faults::health::reported;
use crate::support::cairn;
use crate::support::files::seeded;
use crate::support::mounted_cluster::{MountedCluster, worker_of};
use crate::support::needs::{Need, require};
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, until, within};
use ops::cluster::{Cluster, Spec, signal};
use ops_drills::drill::{FileSystem, LoopDisk};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// A cluster of three chunkservers. The last one also uses these directories.
fn with_more_disks(dir: &Path, more: &[&Path]) -> Cluster {
    let cluster = Cluster::open(&dir.join("c"), &Spec::small(1, 3), &cairn()).unwrap();
    let config = cluster.config_path("cs3");
    let text = std::fs::read_to_string(&config).unwrap();
    let first = "data = [\"data\"";
    assert!(text.contains(first), "{text}");
    let all = more.iter().fold(first.to_owned(), |all, path| format!("{all}, {path:?}"));
    std::fs::write(&config, text.replace(first, &all)).unwrap();
    cluster
}

#[test]
fn a_server_continues_without_a_failed_and_an_unmounted_disk() {
    if !require(&[Need::LoopDisks]) {
        return;
    }
    let dir = TempDir::new().unwrap();
    // Declared before the cluster, so that it is dropped after it.
    let disk = LoopDisk::new(&dir.path().join("disk"), 8 << 30, FileSystem::Ext4).unwrap();
    let failing = disk.path().join("cairn");
    let missing = dir.path().join("missing");
    std::fs::create_dir(&failing).unwrap();
    let mut cluster = with_more_disks(dir.path(), &[&failing, &missing]);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    cluster.start_all().unwrap();
    let client = runtime.block_on(cluster.wait_until_healthy()).unwrap();
    let log = || std::fs::read_to_string(cluster.dir().join("cs3/log.txt")).unwrap();
    let stores = || runtime.block_on(client.admin().stores()).unwrap();
    let up = || stores().iter().filter(|s| s.up).count();
    until("the disks that are there do not serve", || up() == 4);
    until("the masters do not know where they are", || {
        runtime.block_on(client.admin().store_details()).unwrap().len() == 4
    });
    assert!(log().contains("the directory does not exist"), "{}", log());
    let worker = cluster.worker_pid("cs3").unwrap();

    let meta = std::fs::read_to_string(failing.join("meta.toml")).unwrap();
    let id = meta.lines().find_map(|line| line.strip_prefix("store = ")).unwrap().parse().unwrap();
    let [failed, other] = [true, false].map(|is_failed| {
        let of_server = cluster.store("cs3").unwrap().unwrap();
        if is_failed { common::StoreId(id) } else { of_server }
    });
    // Create chunks on both stores.
    let places = |n: u32| {
        let path = format!("/f{n}");
        runtime.block_on(async {
            client.create_with(path.as_bytes(), b"bytes").await.unwrap();
            let attr = client.lookup(path.as_bytes()).await.unwrap();
            client.layout(attr.file).await.unwrap().chunks()[0].config.clone()
        })
    };
    let chunks: Vec<_> = (0..40).map(places).collect();
    let at_other = chunks.iter().find(|chunk| chunk.members.contains(&other)).unwrap().clone();
    let at_failed = chunks.iter().position(|chunk| chunk.members.contains(&failed)).unwrap();

    disk.unplug().unwrap();
    let mut longest = Duration::ZERO;
    let mut n = 0;
    loop {
        // Write to the failed disk, and measure how soon the other one answers meanwhile.
        runtime.block_on(async {
            client.write_at(format!("/f{at_failed}").as_bytes(), 0, b"again").await.unwrap();
            let began = Instant::now();
            client.admin().replica(&at_other, other).await.unwrap();
            longest = longest.max(began.elapsed());
        });
        if !stores().iter().any(|s| s.store == failed && s.up) {
            break;
        }
        n += 1;
        assert!(n < 10_000, "the failed store stays in service");
    }
    println!("the other disk answered within {longest:?}");
    assert!(longest < Duration::from_secs(10), "{longest:?}");
    until("other stores do not serve", || up() == 3);
    let http = cluster.chunkserver_config("cs3").unwrap().http.unwrap();
    until("the metrics lack the error of the disk", || {
        let errors = format!("cairn_store_disk_errors_total{{store=\"{failed}\"}} ");
        let (_, page) = crate::faults::metrics::get(&http, "/metrics").unwrap();
        page.lines().any(|line| line.strip_prefix(&errors).is_some_and(|errors| errors != "0"))
    });

    // The list of servers shows its host and directory.
    let cairn_said = |args: &[&str]| {
        let out = Command::new(cairn()).arg("--cluster").arg(cluster.dir()).args(args).output().unwrap();
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
        String::from_utf8(out.stdout).unwrap()
    };
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    let place = format!("{}:{} (/dev/loop", host.trim(), failing.display());
    let table = cairn_said(&["admin", "servers"]);
    let line = table
        .lines()
        .find(|line| line.contains(&place))
        .unwrap_or_else(|| panic!("{place} is not in {table}"));
    assert!(line.contains(&format!(" {failed} ")) && line.contains(" down "), "{line}");
    let json = cairn_said(&["--json", "admin", "servers"]);
    let dirs = json.lines().filter(|line| line.contains(&format!("\"dir\":{failing:?}"))).count();
    assert_eq!(dirs, 1, "{json}");

    // A disk that returns is used again without a restart of the server.
    std::fs::create_dir(&missing).unwrap();
    disk.remount().unwrap();
    until("the disks do not come back", || up() == 5);
    assert_eq!(cluster.worker_pid("cs3"), Some(worker), "the server was restarted");
    let servers: std::collections::BTreeSet<_> = stores().iter().map(|s| s.server).collect();
    assert_eq!(servers.len(), 3);
    let logged = |name: &str, what: &str| {
        let store = format!("store={} ", cluster.store(name).unwrap().unwrap());
        let log = std::fs::read_to_string(cluster.dir().join(name).join("log.txt")).unwrap();
        log.lines().filter(|line| line.contains(what) && line.contains(&store)).count()
    };
    // The other store keeps its lease, unless its own disk has stalled, or the whole machine.
    let sessions = ["cs1", "cs2", "cs3"].map(|name| logged(name, "in session"));
    let allowed = sessions[0].max(sessions[1]) + logged("cs3", "the disk is stalled");
    assert!((1..=allowed).contains(&sessions[2]), "{sessions:?}: {}", log());
    for n in 0..40 {
        let expected: &[u8] = if n == at_failed { b"again" } else { b"bytes" };
        let read = runtime
            .block_on(async { client.open(format!("/f{n}").as_bytes()).await.unwrap().read_at(0, 10).await });
        assert_eq!(read.unwrap(), expected);
    }
}

#[test]
fn a_state_file_that_hangs_stops_only_its_own_store() {
    let dir = TempDir::new().unwrap();
    let [hung, second, third] = ["hung", "second", "third"].map(|name| dir.path().join(name));
    std::fs::create_dir(&hung).unwrap();
    let mut cluster = with_more_disks(dir.path(), &[&hung, &second, &third]);
    let runtime = crate::support::runtime();
    cluster.start_all().unwrap();
    let client = runtime.block_on(cluster.wait_until_healthy()).unwrap();
    let stores = || runtime.block_on(client.admin().stores()).unwrap();
    let meta = || chunkserver::dir::read_meta(&hung);
    until("the disk does not register", || meta().is_ok_and(|meta| meta.store != 0));

    // A store with strips records all stores of the cluster.
    cluster.stop_server("cs3").unwrap();
    let mut with_strips = meta().unwrap();
    with_strips.format = chunkserver::dir::FORMAT_WITH_STRIPS;
    chunkserver::dir::write_meta(&hung, &with_strips).unwrap();
    cluster.start("cs3").unwrap();
    until("the stores are not recorded", || meta().is_ok_and(|meta| meta.stores.len() == 4));

    // Whoever opens a pipe for writing waits for a reader.
    let pipe = hung.join("meta.toml.tmp");
    std::fs::remove_file(&pipe).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, rustix::fs::Mode::RWXU).unwrap();
    for (added, count) in [(&second, 5), (&third, 6)] {
        std::fs::create_dir(added).unwrap();
        within(crate::HANG, || {
            let stores = stores();
            let is_right = stores.iter().all(|info| info.up == (info.store.0 != with_strips.store));
            ensure(stores.len() == count && is_right, || format!("{stores:?}"))
        });
    }

    let _reader = File::options().read(true).write(true).open(&pipe).unwrap();
    std::fs::remove_file(&pipe).unwrap();
}

#[test]
fn a_store_whose_files_are_deleted_fails_and_its_replicas_are_replaced() {
    let c = TestCluster::start(1, 4);
    c.ok(&["append", "/file", "data"]);
    let file = c.runtime.block_on(c.client.lookup(b"/file")).unwrap().file;
    let replicas = || c.runtime.block_on(c.client.layout(file)).unwrap().chunks()[0].config.members.clone();
    let store_of = |name: &str| c.cluster.store(name).unwrap().unwrap();
    let name = ["cs1", "cs2"].into_iter().find(|name| replicas().contains(&store_of(name))).unwrap();
    let store = store_of(name);
    for sub in ["log", "extents", "checkpoint"] {
        std::fs::remove_dir_all(c.cluster.dir().join(name).join("data").join(sub)).unwrap();
    }
    until("health does not report the store", || reported(&c).contains_key("DISK_FAILED"));
    assert!(c.log(name).contains("was deleted, moved or replaced"), "{}", c.log(name));
    c.ok(&["append", "/file", "more"]);
    within(Duration::from_millis(common::limits::DEAD_MS) + crate::HANG, || {
        let replicas = replicas();
        ensure(replicas.len() == 3 && !replicas.contains(&store), || {
            format!("{store} is not replaced: {replicas:?}")
        })
    });
    assert_eq!(c.ok(&["cat", "/file"]), b"datamore");
}

#[test]
fn an_idle_store_is_reported_if_one_segment_is_deleted_replaced_or_truncated() {
    type Harm = fn(&Path);
    let c = TestCluster::start(1, 3);
    c.runtime.block_on(c.client.write("/file", &seeded(1 << 20, 1))).unwrap();
    let replace: Harm = |path| {
        std::fs::write(path.with_extension("new"), "").unwrap();
        std::fs::rename(path.with_extension("new"), path).unwrap();
    };
    let truncate: Harm = |path| File::options().write(true).open(path).unwrap().set_len(4096).unwrap();
    let harms: [(&str, Harm, &str); 3] = [
        ("cs1", |path| std::fs::remove_file(path).unwrap(), "deleted, moved or replaced"),
        ("cs2", replace, "deleted, moved or replaced"),
        ("cs3", truncate, "truncated"),
    ];
    for (name, harm, _) in harms {
        harm(&c.cluster.dir().join(name).join("data/extents/000000"));
    }
    within(Duration::from_secs(60), || {
        let problems = c.runtime.block_on(c.client.admin().health_report()).unwrap().problems;
        let failed = problems.iter().filter(|problem| problem.code == "DISK_FAILED");
        ensure(failed.map(|problem| problem.items.len()).sum::<usize>() == 3, || format!("{problems:?}"))
    });
    for (name, _, said) in harms {
        assert!(c.log(name).contains(&format!("extents/000000 was {said}")), "{}", c.log(name));
    }
}

/// A disk was replaced, and its old store is removed from the list.
#[test]
fn a_replaced_store_can_be_removed_from_the_list() {
    let dir = TempDir::new().unwrap();
    let more = dir.path().join("more");
    std::fs::create_dir(&more).unwrap();
    let mut cluster = with_more_disks(dir.path(), &[&more]);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    cluster.start_all().unwrap();
    let client = runtime.block_on(cluster.wait_until_healthy()).unwrap();
    let stores = || runtime.block_on(client.admin().stores()).unwrap();
    until("four stores do not come", || stores().iter().filter(|s| s.up).count() == 4);
    let before = stores();
    // The masters list a store before it has saved its number.
    let saved = || ops::cluster::store_in(&more).unwrap();
    until("the second disk does not save its number", || saved().is_some());
    let id = saved().unwrap().0;
    cluster.stop_server("cs3").unwrap();
    std::fs::remove_dir_all(&more).unwrap();
    std::fs::create_dir(&more).unwrap();
    cluster.start("cs3").unwrap();
    let forget = |id: u32| {
        let store = format!("s{id}");
        let args = ["admin", "forget", &store];
        Command::new(cairn()).arg("--cluster").arg(cluster.dir()).args(args).output().unwrap()
    };
    let others_serve = || stores().iter().filter(|s| s.up && s.store.0 != id).count() == 4;
    until("the old disk still serves", || stores().iter().all(|s| !s.up || s.store.0 != id));
    until("the new disk does not serve", others_serve);
    let refused = forget(1);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(refused.status.code() == Some(1) && said.contains("in service"), "{said}");
    let done = forget(id);
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    until("the other disks do not serve", others_serve);
    let after = stores();
    assert_eq!(after.len(), 4, "{after:?}");
    // With its new disk, the server keeps its identity.
    let servers = |stores: &[common::wire::StoreInfo]| -> std::collections::BTreeSet<_> {
        stores.iter().map(|s| s.server).collect()
    };
    assert_eq!(servers(&after), servers(&before));
}

#[test]
fn a_chunkserver_that_finds_no_master_names_the_address() {
    let dir = TempDir::new().unwrap();
    std::fs::create_dir(dir.path().join("data")).unwrap();
    // A port that was free a moment ago could be that of another test's server by now.
    let wrong = "127.0.0.1:1";
    let config = format!(
        "masters = [\"{wrong}\"]\ndata = [{:?}]\nrack = \"r\"\nlog_segment_bytes = 8388608\n",
        dir.path().join("data")
    );
    std::fs::write(dir.path().join("config.toml"), config).unwrap();
    let mut server = Command::new(cairn())
        .arg("chunkserver")
        .arg("--config")
        .arg(dir.path().join("config.toml"))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(server.stderr.take().unwrap()).lines().map(Result::unwrap);
    let said = lines.find(|line| line.contains("no leading master answers"));
    ops::cluster::signal(server.id(), "TERM").unwrap();
    server.wait().unwrap();
    assert!(said.as_ref().is_some_and(|line| line.contains(wrong)), "{said:?}");
}

/// XFS does not flush the disk's cache if the file system itself has nothing to write.
#[test]
fn data_of_a_killed_server_is_flushed_before_it_is_used() {
    if !require(&[Need::LoopDisks]) {
        return;
    }
    let dir = TempDir::new().unwrap();
    let disk = LoopDisk::new(&dir.path().join("disk"), 1 << 30, FileSystem::Xfs).unwrap();
    let log = std::fs::File::create(disk.path().join("log")).unwrap();
    log.set_len(4096).unwrap();
    log.sync_all().unwrap();
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap();
    let mount = mounts.lines().find(|line| line.split(' ').nth(1) == disk.path().to_str()).unwrap();
    let device = mount.split(' ').next().unwrap().trim_start_matches("/dev/");
    let flushes = || -> u64 {
        let stat = std::fs::read_to_string(format!("/sys/block/{device}/stat")).unwrap();
        stat.split_whitespace().nth(15).unwrap().parse().unwrap()
    };
    // Wait until the file system has written its own data.
    rustix::fs::syncfs(&log).unwrap();
    let before = flushes();
    chunkserver::dir::make_durable(&log).unwrap();
    assert!(flushes() > before, "the data may still be only in the disk's cache");
}

/// So it is after a drain. Nothing reads or writes its files.
#[test]
fn an_empty_store_notices_that_its_disk_has_failed_and_lets_go_of_it() {
    if !require(&[Need::LoopDisks]) {
        return;
    }
    let dir = TempDir::new().unwrap();
    let disks = [("ext4", FileSystem::Ext4), ("xfs", FileSystem::Xfs)]
        .map(|(name, file_system)| LoopDisk::new(&dir.path().join(name), 1 << 30, file_system).unwrap());
    let data = disks.each_ref().map(|disk| disk.path().join("cairn"));
    data.iter().for_each(|data| std::fs::create_dir(data).unwrap());
    let mut cluster = with_more_disks(dir.path(), &[&data[0], &data[1]]);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    cluster.start_all().unwrap();
    let client = runtime.block_on(cluster.wait_until_healthy()).unwrap();
    let up = || runtime.block_on(client.admin().stores()).unwrap().iter().filter(|store| store.up).count();
    until("the disks do not serve", || runtime.block_on(client.admin().store_details()).unwrap().len() == 5);

    disks.iter().for_each(|disk| disk.unplug().unwrap());
    until("the stores of the failed disks stay in service", || up() == 3);
    until("the chunkserver keeps files open", || disks.iter().all(|disk| disk.unmount().is_ok()));
}

#[test]
fn a_disk_that_another_process_has_mounted_works_again_after_it_was_pulled() {
    if !require(&[Need::LoopDisks]) {
        return;
    }
    let dir = TempDir::new().unwrap();
    let disk = LoopDisk::new(&dir.path().join("disk"), 1 << 30, FileSystem::Ext4).unwrap();
    // It has a copy of all mounts.
    let mut other = Command::new("unshare").args(["--mount", "cat"]).stdin(Stdio::piped()).spawn().unwrap();
    let own = std::fs::read_link("/proc/self/ns/mnt").unwrap();
    until("the process has no mounts of its own", || {
        std::fs::read_link(format!("/proc/{}/ns/mnt", other.id())).unwrap() != own
            && std::fs::read(format!("/proc/{}/comm", other.id())).unwrap() == b"cat\n"
    });
    let file = disk.path().join("file");
    std::fs::write(&file, "synced").unwrap();
    std::fs::File::open(&file).unwrap().sync_all().unwrap();
    disk.unplug().unwrap();
    disk.remount().unwrap();
    assert_eq!(std::fs::read(&file).unwrap(), b"synced");
    std::fs::write(&file, "changed").unwrap();
    drop(other.stdin.take());
    other.wait().unwrap();
}

/// A soak cuts the power of disks while its mounts wait for the cluster.
#[test]
fn a_drill_freezes_and_unplugs_a_disk_beside_a_mount_that_does_not_answer() {
    if !require(&[Need::LoopDisks, Need::Fuse]) {
        return;
    }
    let dir = TempDir::new().unwrap();
    let disk = LoopDisk::new(&dir.path().join("disk"), 64 << 20, FileSystem::Ext4).unwrap();
    let m = MountedCluster::start(1, 3, &["--strict"]);
    let worker = worker_of(&m.process);
    signal(worker, "STOP").unwrap();

    let (done, has_ended) = std::sync::mpsc::channel();
    let result = std::thread::scope(|scope| {
        scope.spawn(|| done.send(disk.freeze().map(drop).and_then(|()| disk.unplug())).unwrap());
        let result = has_ended.recv_timeout(crate::HANG);
        signal(worker, "CONT").unwrap();
        result
    });
    result.expect("the disk waits for the mount").unwrap();
    assert!(std::fs::write(disk.path().join("file"), "data").is_err());
}
