//! Tests of the commands that move and copy files: what they replace, what they refuse, and what they print.

use crate::HANG;
use crate::support::cairn;
use crate::support::files::scratch;
use crate::support::permit::Permit;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::{ensure, until, within};
use std::ffi::OsStr;
use std::os::unix::fs::{FileTypeExt, symlink};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

fn tool(name: &str, args: &[&OsStr]) {
    assert!(Command::new(name).args(args).status().unwrap().success(), "{name}");
}

fn pipe(path: &Path) {
    tool("mkfifo", &[path.as_os_str()]);
}

#[test]
fn a_command_replaces_only_what_it_is_asked_to_replace() {
    let c = TestCluster::smallest();
    let (_dir, dir) = scratch();
    c.done(&dir, &["put", "p", "/f"]);
    c.refused(&dir, &["ln", "-s", "anywhere", "/f"], "/f");
    c.done(&dir, &["ln", "-s", "anywhere", "/new/link"]);
    c.refused(&dir, &["ln", "-s", "elsewhere", "/new/link"], "/new/link");
    c.done(&dir, &["ln", "-sf", "elsewhere", "/new/link"]);
    assert_eq!(
        c.done(&dir, &["ls", "-l", "/new"]).split(|b| *b == b' ').next_back().unwrap(),
        b"elsewhere\n"
    );
    c.done(&dir, &["mkdir", "-p", "/new/into/link"]);
    c.refused(&dir, &["ln", "-sf", "link", "/new/into"], "/new/into/link");
    c.done(&dir, &["rm", "-r", "/new/into"]);
    // A path with a slash at its end can only refer to a directory.
    c.refused(&dir, &["put", "q", "/backups/"], "/backups/: no such directory");
    c.refused(&dir, &["stat", "/backups"], "/backups");
    for args in [
        &["put", "q", "/f/"][..],
        &["rm", "/f/"],
        &["rm", "-rf", "/f/"],
        &["cp", "/new/link", "/f/"],
        &["mv", "/new/link", "/f/"],
        &["mv", "/f/", "/g"],
        &["ln", "/f/", "/g"],
        &["touch", "/f/"],
        &["append", "/f/", "more"],
        &["truncate", "/f/", "0"],
        &["get", "/f/"],
        &["ls", "/f/"],
    ] {
        c.refused(&dir, args, "/f/: not a directory");
    }
    for args in
        [&["cp", "/f", "/g/"][..], &["mv", "/f", "/g/"], &["ln", "/f", "/g/"], &["ln", "-s", "f", "/g/"]]
    {
        c.refused(&dir, args, "/g/: no such directory");
    }
    c.refused(&dir, &["touch", "/g/"], "/g");
    c.refused(&dir, &["get", "/f", "g/"], "g/: no such directory");
    c.refused(&dir, &["rm", "-r", "/new/."], "/new/.");
    c.refused(&dir, &["rm", "-r", "/new/../new/.."], "/new/..");
    assert_eq!(c.within(&dir, &["rm", "-r", ""]).output().unwrap().status.code(), Some(2));
    // For commands that only show something, an empty path means the root.
    for command in ["ls", "tree", "du", "stat"] {
        assert_eq!(c.done(&dir, &[command, ""]), c.done(&dir, &[command, "/"]), "{command}");
    }
    assert_eq!(c.done(&dir, &["cat", "/f"]), b"precious");
    // Directories may get such a path, and an existing directory can be a target.
    c.done(&dir, &["put", "-r", ".", "/tree/"]);
    c.done(&dir, &["mv", "/tree", "/moved/"]);
    c.done(&dir, &["mv", "/f", "/moved/"]);
    c.done(&dir, &["ln", "-s", "../f", "/moved/new"]);
    c.done(&dir, &["ln", "/moved/f", "/new/"]);
    assert_eq!(c.done(&dir, &["ls", "/moved"]), b"f\nnew\np\nq\n");
    assert_eq!(c.done(&dir, &["cat", "/new/f"]), b"precious");
    c.done(&dir, &["mv", "/new/f", "/new/f"]);
    assert_eq!(c.done(&dir, &["cat", "/new/f"]), b"precious");

    // A link to a directory is used like the directory. A link to a file is followed if data is copied to it.
    c.done(&dir, &["ln", "-s", "moved", "/current"]);
    c.done(&dir, &["put", "p", "/current"]);
    c.done(&dir, &["cp", "/new/f", "/current/copy"]);
    c.done(&dir, &["mv", "/new/f", "/current"]);
    assert_eq!(c.done(&dir, &["ls", "/moved"]), b"copy\nf\nnew\np\nq\n");
    c.done(&dir, &["ln", "-s", "moved/p", "/one"]);
    c.done(&dir, &["put", "q", "/one"]);
    assert_eq!(c.done(&dir, &["cat", "/moved/p"]), c.done(&dir, &["cat", "/moved/q"]));
    for link in ["/current", "/one"] {
        assert_eq!(c.done(&dir, &["ls", "-l", link])[0], b'l', "{link}");
    }
    // Errors name the path that is not a regular file.
    c.refused(&dir, &["truncate", "/moved", "0"], "/moved: it is a directory");
    c.refused(&dir, &["admin", "chunks", "/moved"], "/moved: it is a directory");
    c.refused(&dir, &["mv", "/moved", "/moved/in"], "/moved: a directory cannot be moved into itself");
    c.refused(&dir, &["rm", "-r", "/"], "/: the root directory cannot be deleted");
    // Files with long holes can be copied, too.
    c.done(&dir, &["touch", "/sparse"]);
    c.done(&dir, &["truncate", "/sparse", "200000000"]);
    c.done(&dir, &["cp", "/sparse", "/sparse.copy"]);
}

#[test]
fn get_puts_files_where_cp_would() {
    let c = TestCluster::smallest();
    let (_dir, dir) = scratch();
    c.done(&dir, &["put", "p", "/f"]);
    c.done(&dir, &["ln", "-s", "f", "/link"]);
    let at = |name: &str| dir.join(name);
    let read = |name: &str| std::fs::read_to_string(at(name)).unwrap();
    // Into the current directory, where an older file is replaced.
    std::fs::write(at("f"), "an older one").unwrap();
    c.done(&dir, &["get", "/f"]);
    c.done(&dir, &["get", "/link"]);
    assert_eq!((read("f").as_str(), read("link").as_str()), ("precious", "precious"));
    assert!(at("link").symlink_metadata().unwrap().is_file());
    // Through a local link, which is kept.
    symlink("real", at("pointer")).unwrap();
    c.done(&dir, &["get", "/f", "pointer"]);
    assert_eq!(read("real"), "precious");
    assert!(at("pointer").symlink_metadata().unwrap().is_symlink());
    // Into a pipe.
    pipe(&at("pipe"));
    let mut reader = Command::new("cat").arg(at("pipe")).stdout(Stdio::piped()).spawn().unwrap();
    c.done(&dir, &["get", "/f", "pipe"]);
    let mut got = String::new();
    std::io::Read::read_to_string(reader.stdout.as_mut().unwrap(), &mut got).unwrap();
    reader.wait().unwrap();
    assert_eq!(got, "precious");
    assert!(at("pipe").symlink_metadata().unwrap().file_type().is_fifo());
    // A link from a tree replaces a file, but not a pipe.
    c.done(&dir, &["ln", "-s", "f", "/tree/pipe"]);
    c.done(&dir, &["ln", "-s", "f", "/tree/q"]);
    std::fs::create_dir(at("tree")).unwrap();
    std::fs::write(at("tree/q"), "an older one").unwrap();
    pipe(&at("tree/pipe"));
    c.refused(
        &dir,
        &["get", "-r", "/tree"],
        "fetch /tree/pipe to ./tree/pipe: the target is a device or pipe",
    );
    assert!(at("tree/pipe").symlink_metadata().unwrap().file_type().is_fifo());
    assert_eq!(at("tree/q").read_link().unwrap(), Path::new("f"));
    // With -r, a link that the user names is fetched as a link, as `cp` does it.
    c.done(&dir, &["ln", "-s", "tree", "/current"]);
    c.done(&dir, &["get", "-r", "/current"]);
    assert_eq!(at("current").read_link().unwrap(), Path::new("tree"));
}

#[test]
fn failures_are_named_and_do_not_stop_the_rest() {
    let c = TestCluster::smallest();
    let (_dir, dir) = scratch();
    // A link that the user names is followed.
    symlink("p", dir.join("latest")).unwrap();
    c.done(&dir, &["put", "latest", "/backup"]);
    assert_eq!(c.done(&dir, &["cat", "/backup"]), b"precious");
    symlink("nothing", dir.join("broken")).unwrap();
    c.refused(&dir, &["put", "broken", "/broken"], "broken: No such file");
    c.done(&dir, &["ln", "-s", "nothing", "/broken"]);
    c.refused(&dir, &["get", "/broken", "-"], "/broken is a symbolic link to nothing");
    // A link that leads to no file in the cluster is fetched as a link.
    for target in ["nothing", "/etc/elsewhere", "/", "round", "/backup/below"] {
        c.done(&dir, &["ln", "-sf", target, "/round"]);
        c.done(&dir, &["get", "/round"]);
        assert_eq!(dir.join("round").read_link().unwrap(), Path::new(target));
    }
    // Standard input, by both names, from a file and from a pipe.
    for name in ["/dev/stdin", "-"] {
        let file = std::fs::File::open(dir.join("q")).unwrap();
        assert!(c.within(&dir, &["put", name, "/in"]).stdin(file).status().unwrap().success());
        assert_eq!(c.done(&dir, &["cat", "/in"]), b"quick");
        let mut cat = Command::new("cat").arg(dir.join("p")).stdout(Stdio::piped()).spawn().unwrap();
        let piped = cat.stdout.take().unwrap();
        assert!(c.within(&dir, &["put", name, "/in"]).stdin(piped).status().unwrap().success());
        cat.wait().unwrap();
        assert_eq!(c.done(&dir, &["cat", "/in"]), b"precious");
    }
    // A pipe in a tree is skipped, and the rest is stored.
    let tree = dir.join("tree");
    std::fs::create_dir_all(tree.join("deep")).unwrap();
    std::fs::write(tree.join("deep/f"), "deep").unwrap();
    std::fs::write(tree.join("z"), "last").unwrap();
    pipe(&tree.join("a pipe\n"));
    let out = c.refused(&dir, &["--json", "put", "-r", "tree", "/tree"], "a pipe\\n: skipped");
    let said: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
    assert_eq!((&said["files"], &said["failed"]), (&2.into(), &1.into()));
    assert_eq!(c.done(&dir, &["cat", "/tree/deep/f", "/tree/z"]), b"deeplast");
    // If one source, path or file fails, the others are still handled.
    c.refused(&dir, &["put", "p", "missing", "q", "/tree"], "missing");
    std::fs::create_dir_all(dir.join("out/deep/f")).unwrap();
    c.refused(&dir, &["get", "-r", "/tree/deep", "/tree/p", "/nothing", "/tree/q", "out"], "/nothing");
    assert_eq!(std::fs::read_to_string(dir.join("out/q")).unwrap(), "quick");
    c.refused(&dir, &["rm", "/tree/p", "/nothing", "/tree/q"], "/nothing");
    assert_eq!(c.done(&dir, &["ls", "/tree"]), b"deep/\nz\n");
    c.done(&dir, &["rm", "-f", "/nothing"]);
}

#[test]
fn every_command_prints_json() {
    let c = TestCluster::smallest();
    let (_dir, dir) = scratch();
    let json = |args: &[&str]| -> Vec<serde_json::Value> {
        let out = String::from_utf8(c.done(&dir, &[&["--json"], args].concat())).unwrap();
        let parse = |line| serde_json::from_str(line).unwrap_or_else(|e| panic!("{args:?}: {e}: {line}"));
        out.lines().map(parse).collect()
    };
    let says = |args: &[&str]| {
        let all = json(args);
        assert!(!all.is_empty(), "{args:?} prints nothing");
        all
    };
    says(&["put", "-r", ".", "/d"]);
    says(&["get", "/d/p", "copy"]);
    says(&["cp", "/d/p", "/d/copy"]);
    says(&["append", "/d/log", "one"]);
    says(&["ls", "-R", "/"]);
    says(&["du", "/"]);
    let tree = says(&["tree", "/"]);
    let paths: Vec<_> = tree.iter().map(|entry| entry["path"].as_str().unwrap()).collect();
    assert_eq!(paths, ["/", "/d", "/d/copy", "/d/log", "/d/p", "/d/q"]);
    let stat = &says(&["stat", "/d/p"])[0];
    let exact =
        stat["mtime_seconds"].as_i64().unwrap() * 1_000_000_000 + stat["mtime_nanoseconds"].as_i64().unwrap();
    assert_eq!(stat["mtime_ns"], exact);
    for quiet in [
        &["mkdir", "/e"][..],
        &["mv", "/d/q", "/e/q"],
        &["ln", "/d/p", "/e/p"],
        &["touch", "/e/t"],
        &["truncate", "/e/t", "5"],
        &["rm", "/e/q"],
    ] {
        json(quiet);
    }
    says(&["undelete"]);
    json(&["undelete", "/e/q"]);
    says(&["snapshot", "create", "/d", "s"]);
    says(&["snapshot", "list"]);
    json(&["snapshot", "delete", "/d", "s"]);
    let handle = says(&["admin", "chunks", "/d/p"])[0]["handle"].as_str().unwrap().to_owned();
    for args in [
        &["admin", "servers"][..],
        &["admin", "explain", &handle],
        &["admin", "locate", "/d/p"],
        &["admin", "policy", "/"],
        &["admin", "quota", "/"],
        &["admin", "audit", "/"],
        &["drill", "list"],
        &["sim", "--scenario", "list"],
        &["bench", "memory", "--files", "1000"],
        &["bench", "start", "--files", "1000"],
    ] {
        says(args);
    }
    // This command fails while a master needs more than a moment for its answer.
    within(HANG, || {
        let out = c.cairn(&["--json", "admin", "status"]);
        serde_json::from_slice::<serde_json::Value>(&out.stdout).unwrap();
        ensure(out.status.success(), || format!("{out:?}"))
    });
    for args in
        [&["admin", "repair"][..], &["admin", "drain"], &["admin", "maintenance"], &["admin", "locks"]]
    {
        json(args);
    }
    // Data on standard output is not mixed with JSON.
    assert_eq!(c.done(&dir, &["--json", "get", "/d/p", "-"]), b"precious");
}

/// A process that is killed when the test ends.
struct Started(Child);

impl Drop for Started {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn signal(pid: u32, name: &str) {
    ops::cluster::signal(pid, name).unwrap();
}

#[test]
fn an_interrupted_fetch_leaves_no_incomplete_file() {
    let c = TestCluster::smallest();
    let (_dir, dir) = scratch();
    std::fs::File::create(dir.join("large")).unwrap().set_len(128 << 20).unwrap();
    c.done(&dir, &["put", "large", "/tree/large"]);
    c.done(&dir, &["put", "p", "/tree/pipe"]);
    let to = dir.join("tree");
    std::fs::create_dir(&to).unwrap();
    // No process reads from this pipe, so the fetch cannot finish.
    pipe(&to.join("pipe"));
    let part = || {
        let mut names =
            std::fs::read_dir(&to).unwrap().map(|e| e.unwrap().file_name().into_string().unwrap());
        names.any(|name| name.starts_with(".cairn-get-"))
    };
    // Not Ctrl-C, since a test runner may ignore it, and its children inherit that. Twice, since the first
    // attempt may succeed by luck.
    for ending in ["TERM", "TERM"] {
        let mut get = loop {
            let get = Started(c.within(&dir, &["get", "-r", "/tree"]).stderr(Stdio::null()).spawn().unwrap());
            until("nothing is fetched", || part() || to.join("large").exists());
            signal(get.0.id(), "STOP");
            if part() {
                break get;
            }
            // The fetch was faster than this test.
            drop(get);
            std::fs::remove_file(to.join("large")).unwrap();
        };
        signal(get.0.id(), ending);
        signal(get.0.id(), "CONT");
        assert_eq!(get.0.wait().unwrap().code(), Some(1));
        assert!(!part(), "{ending}");
        // The file may have been complete in time.
        let _ = std::fs::remove_file(to.join("large"));
    }
}

#[test]
fn a_soak_refuses_wrong_arguments_before_it_makes_anything() {
    let dir = TempDir::new().unwrap();
    std::fs::write(dir.path().join("plan"), "{}").unwrap();
    for (args, expected) in [
        ("soak --plan plan", "read the plan plan: line 1: the cluster: missing field `seed`"),
        ("soak --program /bin/true", "/bin/true is no build of Cairn"),
        ("soak --repeats 2", "--seconds says how long it runs"),
        ("leader-kill --seed 1", "are for `cairn drill soak`"),
    ] {
        let mut command = Command::new(cairn());
        let done = command
            .current_dir(dir.path())
            .args(["drill", "--dir", "."])
            .args(args.split(' '))
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&done.stderr);
        assert!(!done.status.success() && said.contains(expected), "{args}: {said}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "{args}");
    }
}

#[test]
fn drills_and_simulations_end_with_the_process_that_started_them() {
    let _permit = Permit::take();
    let dir = TempDir::new().unwrap();
    let home = dir.path().to_str().unwrap();
    for args in [&["sim", "--seeds", "100000000"][..], &["drill", "worker-kill", "--dir", home]] {
        let mut shell = Command::new("sh");
        shell.args(["-c", r#""$@" & echo $!; wait"#, "sh"]).arg(cairn()).args(args);
        let mut shell = Started(shell.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap());
        let mut pid = String::new();
        let mut said = std::io::BufReader::new(shell.0.stdout.take().unwrap());
        std::io::BufRead::read_line(&mut said, &mut pid).unwrap();
        let process = Path::new("/proc").join(pid.trim());
        if args[0] == "drill" {
            // Wait until the drill's servers run.
            until("there is no cluster", || {
                std::fs::read_dir(dir.path())
                    .unwrap()
                    .any(|e| e.unwrap().path().join("cluster/cs1/log.txt").exists())
            });
        }
        until("the process does not watch its parent", || {
            let threads = std::fs::read_dir(process.join("task")).unwrap();
            let name = |thread: std::io::Result<std::fs::DirEntry>| {
                std::fs::read_to_string(thread.unwrap().path().join("comm")).unwrap_or_default()
            };
            threads.map(name).any(|name| name == "parent\n")
        });
        drop(shell);
        until("the process continues without its parent", || {
            let state = std::fs::read_to_string(process.join("stat")).unwrap_or_default();
            state.is_empty() || state.rsplit(") ").next().is_some_and(|rest| rest.starts_with('Z'))
        });
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}

#[test]
fn a_command_tells_what_it_waits_for() {
    // No process listens there.
    let addr = "127.0.0.1:1";
    let mut ls = Command::new(cairn());
    ls.args(["--cluster", addr, "ls", "/"]).stderr(Stdio::piped());
    let mut ls = Started(ls.spawn().unwrap());
    let mut said = String::new();
    std::io::BufRead::read_line(&mut std::io::BufReader::new(ls.0.stderr.take().unwrap()), &mut said)
        .unwrap();
    let why = "up to 30 s: nothing accepts connections there";
    assert_eq!(said.trim(), format!("cairn: waiting for the masters {addr}, {why}"));
}
