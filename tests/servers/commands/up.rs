//! Tests of `cairn up` and `cairn down`, as people use them.

use crate::support::cairn;
use crate::support::local_cluster::run;
use crate::support::permit::Permit;
use crate::support::wait::until;
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

#[test]
#[ignore = "second tier: it takes long"]
fn down_finds_a_cluster_by_the_same_names_as_other_commands() {
    let _permit = Permit::take();
    let dir = TempDir::new().unwrap();
    let data = dir.path().join("data");
    let cairn = |args: &[&str]| {
        let mut cairn = Command::new(cairn());
        cairn
            .env_remove("CAIRN_CLUSTER")
            .env("XDG_CONFIG_HOME", dir.path().join("config"))
            .current_dir(dir.path())
            .args(args)
            .output()
            .unwrap()
    };
    let data_dir = data.to_str().unwrap();
    let small = ["--masters", "1", "--chunkservers", "1", "--racks", "1", "--log-segment-bytes", "8388608"];
    let mut dashboard = None;
    for name in [data_dir, "data/cluster.toml"] {
        let up = cairn(&[&["up", "--detach", "--dir", data_dir][..], &small].concat());
        assert!(up.status.success(), "{up:?}");
        // The second time, another program has the port of the dashboard.
        let said = String::from_utf8([up.stdout, up.stderr].concat()).unwrap();
        let shown = said.lines().find_map(|line| line.strip_prefix("  watch it: http://"));
        assert_eq!(
            (shown.is_none(), said.contains("in use")),
            (dashboard.is_some(), dashboard.is_some()),
            "{said}"
        );
        let elsewhere = cairn(&["--cluster", "127.0.0.1:1", "down"]);
        assert_eq!(elsewhere.status.code(), Some(1));
        assert!(
            String::from_utf8_lossy(&elsewhere.stderr).contains("there is no cluster in"),
            "{elsewhere:?}"
        );
        let down = cairn(&["--cluster", name, "down"]);
        assert!(String::from_utf8_lossy(&down.stdout).contains("stopped after"), "{down:?}");
        dashboard = shown.map(|addr| TcpListener::bind(addr.trim_end_matches('/')).unwrap());
    }
    assert_eq!(cairn(&["down"]).status.code(), Some(1), "nothing was started in ./cairn-data");
    let again = cairn(&["down", "--dir", data_dir]);
    assert!(again.status.success(), "a cluster that does not run counts as stopped: {again:?}");

    // A cluster ends when its directory is deleted, and holds on to no other directory.
    assert!(cairn(&["up", "--detach", "--dir", data_dir]).status.success());
    let pid = std::fs::read_to_string(data.join("up.lock")).unwrap();
    let process = Path::new("/proc").join(pid.trim());
    assert_eq!(process.join("cwd").read_link().unwrap(), Path::new("/"));
    until("its servers create files all the time", || std::fs::remove_dir_all(&data).is_ok());
    until("its servers still run", || !process.exists());
}

/// A user starts with little space, and adds more later.
#[test]
fn a_local_cluster_begins_with_one_chunkserver_and_grows() {
    let _permit = Permit::take();
    let dir = TempDir::new().unwrap();
    let cairn = |args: &[&str]| {
        let mut cairn = Command::new(cairn());
        let out = cairn
            .env_remove("CAIRN_CLUSTER")
            .env("XDG_CONFIG_HOME", dir.path().join("config"))
            .current_dir(dir.path())
            .args(args)
            .output()
            .unwrap();
        let said = [out.stdout, out.stderr].concat();
        (out.status.success(), String::from_utf8(said).unwrap())
    };
    let up = |chunkservers: &str| {
        let small = ["--masters", "1", "--segment-bytes", "33554432", "--log-segment-bytes", "8388608"];
        let (is_up, said) =
            cairn(&[&["up", "--detach", "--chunkservers", chunkservers], &small[..]].concat());
        assert!(is_up, "{said}");
        said
    };
    let down = || assert!(cairn(&["down"]).0);
    let servers = || cairn(&["admin", "servers"]).1;

    assert!(up("1").contains("1 of 3 replicas"));
    std::fs::write(dir.path().join("f"), "one replica").unwrap();
    let (done, said) = cairn(&["put", "f", "/f"]);
    assert!(done, "{said}");
    down();
    assert!(!up("2").contains("replicas"), "only a new cluster warns about this");
    until("there are not two servers up", || servers().matches(" up ").count() == 2);
    let config =
        |name: &str| std::fs::read_to_string(dir.path().join("cairn-data").join(name).join("config.toml"));
    for name in ["cs1", "cs2"] {
        assert!(config(name).unwrap().contains("stores_on_disk = 2\n"));
    }

    // Remove a chunkserver as the message says. The next one gets a new number.
    let (done, said) = cairn(&["admin", "drain", "cs2", "--wait"]);
    assert!(done && servers().contains(" drain "), "{said}\n{}", servers());
    let (done, said) = cairn(&["admin", "forget", "s2"]);
    assert!(!done && said.contains("s2 is empty, but in service: stop cs2"), "{said}");
    down();
    let (done, said) = cairn(&["up", "--detach", "--chunkservers", "1"]);
    assert!(!done && said.contains("cairn admin drain cs2 --wait"), "{said}");
    std::fs::remove_dir_all(dir.path().join("cairn-data/cs2")).unwrap();
    up("2");
    assert!(config("cs3").is_ok() && servers().contains(" cs3 "), "{}", servers());
    assert_eq!(cairn(&["cat", "/f"]).1, "one replica");
    down();
}

/// As in many containers, and for users of older distributions.
#[test]
fn a_cluster_works_without_the_right_to_lock_memory() {
    let _permit = Permit::take();
    let dir = TempDir::new().unwrap();
    let is_root = dir.path().metadata().unwrap().uid() == 0;
    let limited = |args: &[&str]| {
        // Root is limited only without this capability.
        let root = ["setpriv", "--bounding-set=-ipc_lock"];
        let mut all: Vec<&std::ffi::OsStr> =
            root.iter().filter(|_| is_root).map(|word| word.as_ref()).collect();
        let cairn = cairn();
        all.push(cairn.as_os_str());
        all.extend(args.iter().map(|word| std::ffi::OsStr::new(*word)));
        let mut shell = Command::new("sh");
        shell.args(["-c", "ulimit -l 0 && exec \"$@\"", "sh"]).args(all);
        shell.env_remove("CAIRN_CLUSTER").env("XDG_CONFIG_HOME", dir.path().join("config"));
        let out = shell.current_dir(dir.path()).output().unwrap();
        assert!(out.status.success(), "{args:?}: {}", String::from_utf8_lossy(&out.stderr));
        out.stdout
    };
    let small =
        ["--masters=1", "--chunkservers=1", "--segment-bytes=33554432", "--log-segment-bytes=8388608"];
    limited(&[&["up", "--detach"], &small[..]].concat());
    std::fs::write(dir.path().join("f"), "by threads").unwrap();
    limited(&["put", "f", "/f"]);
    assert_eq!(limited(&["cat", "/f"]), b"by threads");
    // Some kernels do not count rings as locked memory.
    let has_ring = has_ring(&dir.path().join("cairn-data/cs1"));
    limited(&["down"]);
    let log = std::fs::read_to_string(dir.path().join("cairn-data/cs1/log.txt")).unwrap();
    assert_eq!(log.contains("using threads") && log.contains("ulimit -l"), !has_ring, "{log}");
}

/// Whether a process that has files below this directory open uses io_uring.
fn has_ring(dir: &Path) -> bool {
    let dir = dir.canonicalize().unwrap();
    std::fs::read_dir("/proc").unwrap().flatten().any(|process| {
        let fds = std::fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten();
        let open: Vec<_> = fds.filter_map(|fd| std::fs::read_link(fd.path()).ok()).collect();
        open.iter().any(|file| file.starts_with(&dir)) && open.contains(&"anon_inode:[io_uring]".into())
    })
}

#[test]
fn options_that_servers_refuse_are_refused_before_anything_is_written() {
    let dir = TempDir::new().unwrap();
    let dir = dir.path();
    for (option, about) in [
        ("--log-segment-bytes=4194304", "log_segment_bytes"),
        ("--bind=0.0.0.0", "reach this machine"),
        ("--time-scale=0", "time_scale"),
    ] {
        let (done, said) = run(dir, &["up", "--detach", "--dir", "t", option]);
        assert!(!done && said.contains(about), "{said}");
        assert!(!dir.join("t").exists());
    }
    for (cluster, about) in [("127.0.0.1", "HOST:PORT"), ("no-such-file", "no such file"), ("a:1,b", "\"b\"")]
    {
        let (done, said) = run(dir, &["--cluster", cluster, "ls", "/"]);
        assert!(!done && said.contains(about), "{said}");
    }
}
