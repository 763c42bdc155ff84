//! Counts the requests that everyday work on a mount sends to servers, by the metrics of the mount.

use crate::faults::masters::free_addr;
use crate::faults::metrics::get;
use crate::support::cairn;
use crate::support::mounted_cluster::{MountedCluster, SecondMount};
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use std::fs;
use std::path::Path;
use std::process::Command;

const DIRECTORIES: u64 = 20;
const FILES: u64 = 13 * DIRECTORIES;

/// A mount that exports metrics.
pub(super) struct Counted {
    pub mount: SecondMount,
    addr: String,
}

impl Counted {
    pub fn new(m: &MountedCluster, name: &str, args: &[&str]) -> Counted {
        let addr = free_addr();
        let mount = m.again(name, &[&["--http", &addr, "--no-local-reads"], args].concat());
        // A mount does not wait for an address that is still in use.
        until("the mount serves no metrics", || get(&addr, "/metrics").is_some());
        Counted { mount, addr }
    }

    pub fn count(&self, to: &str, op: &str) -> u64 {
        self.value_of(&format!("cairn_client_requests_total{{to=\"{to}\",op=\"{op}\"}}"))
    }

    fn value_of(&self, series: &str) -> u64 {
        let (_, page) = get(&self.addr, "/metrics").unwrap();
        page.lines().find_map(|line| line.strip_prefix(series)).unwrap().trim().parse().unwrap()
    }

    /// Runs a command of the shell on the mount. Returns how many requests of each of these kinds it has
    /// caused.
    fn run<const N: usize>(&self, command: &str, kinds: [RequestKind; N]) -> [u64; N] {
        let before = kinds.map(|kind| self.count(kind.to, kind.op));
        let mut shell = Command::new("sh");
        shell.current_dir(&self.mount.point).env("GIT_CONFIG_GLOBAL", "/dev/null").args(["-ec", command]);
        assert!(shell.status().unwrap().success(), "{command}");
        std::array::from_fn(|n| self.count(kinds[n].to, kinds[n].op) - before[n])
    }
}

fn names() -> impl Iterator<Item = String> {
    (0..FILES).map(|n| format!("tree/d{}/f{n}", n / 13))
}

fn write_tree(root: &Path) {
    for name in names() {
        fs::create_dir_all(root.join(&name).parent().unwrap()).unwrap();
        fs::write(root.join(&name), &name).unwrap();
    }
}

/// Waits until the masters know that all files of the tree are complete.
fn wait_for_seals(m: &MountedCluster) {
    for name in names() {
        let is_sealed =
            || m.runtime.block_on(m.client.lookup(format!("/{name}").as_bytes())).unwrap().open.is_none();
        until(&format!("{name} is not sealed"), is_sealed);
    }
}

/// The labels of a series of `cairn_client_requests_total`.
#[derive(Clone, Copy)]
struct RequestKind {
    to: &'static str,
    op: &'static str,
}

const LOOKUPS: RequestKind = RequestKind { to: "master", op: "lookup" };
const LISTINGS: RequestKind = RequestKind { to: "master", op: "list" };
const CHANGES: RequestKind = RequestKind { to: "master", op: "change" };
const LENGTHS: RequestKind = RequestKind { to: "store", op: "stat" };
const READS: RequestKind = RequestKind { to: "store", op: "read" };

#[test]
fn closed_files_need_no_store_for_their_lengths_and_are_read_ahead() {
    if !require(&[Need::Fuse]) {
        return;
    }
    for args in [&[][..], &["--write-behind"]] {
        let m = MountedCluster::start(1, 3, args);
        write_tree(&m.point);
        wait_for_seals(&m);
        let other = Counted::new(&m, "other", &[]);
        assert_eq!(other.run("ls -lR tree > /dev/null", [LENGTHS, READS]), [0, 0], "{args:?}");
        // Two files of each directory are read, and some more ahead of time.
        other.run("for d in tree/*; do set -- $d/*; cat $1 $2; done > /dev/null", []);
        until("nothing is read ahead", || other.count("store", "read") > 3 * DIRECTORIES);
        let [lengths, reads] = other.run("! grep -r absent tree", [LENGTHS, READS]);
        assert!(lengths == 0 && reads < 3 * FILES / 2, "{args:?}: {lengths} lengths, {reads} reads");
        for name in names() {
            assert_eq!(fs::read_to_string(other.mount.point.join(&name)).unwrap(), name);
        }
    }
}

/// A mount that is without its lease for a moment asks the masters for each name, so this looks at the best
/// of several trees.
#[test]
fn a_mount_does_not_ask_for_what_it_knows() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedCluster::start(1, 3, &[]);
    let counted = Counted::new(&m, "counted", &[]);
    let fewest = |command: &str, kind| {
        (0..DIRECTORIES).map(|n| counted.run(&format!("d=d{n}; {command}"), [kind])[0]).min()
    };
    let absent = "mkdir $d; for n in 1 2 3 4 5 6 7; do test ! -e $d/$n; done";
    assert_eq!(fewest(absent, LOOKUPS), Some(0), "names in a new directory");
    assert_eq!(fewest("ls $d; ls $d", LISTINGS), Some(0), "listings of a known directory");
    let stat = "python3 -c 'import os, sys; f = open(sys.argv[1], \"wb\", 0); f.write(b\"x\"); assert os.fstat(f.fileno()).st_size == 1' $d/new";
    assert_eq!(fewest(stat, LENGTHS), Some(0), "the length of a new file");
}

#[test]
fn write_behind_delays_the_links_of_git_and_works_under_a_quota() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedCluster::start(1, 3, &[]);
    fs::create_dir(m.at("limited")).unwrap();
    let mut quota = Command::new(cairn());
    quota.arg("--cluster").arg(m.cluster.dir()).args(["admin", "quota", "/limited", "--bytes", "10GiB"]);
    assert!(quota.output().unwrap().status.success());
    let counted = Counted::new(&m, "counted", &["--write-behind"]);
    let before = counted.count("master", "change");
    write_tree(&counted.mount.point.join("limited"));
    let changes = counted.count("master", "change") - before;
    assert!(changes < FILES / 4, "{changes} changes of their own under a quota");
    counted.run("! echo x | dd of=limited/sparse bs=1 seek=100G conv=notrunc status=none 2> /dev/null", []);
    counted.run("git init -q limited", []);
    let [changes] = counted.run("git -C limited add .", [CHANGES]);
    assert!(changes < FILES / 2, "{changes} changes of their own for `git add`");
    assert!(
        Command::new("git")
            .arg("-C")
            .arg(m.at("limited"))
            .args(["fsck", "--no-progress"])
            .status()
            .unwrap()
            .success()
    );
}

#[test]
fn write_behind_lists_each_directory_of_a_tree_once_to_remove_it() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedCluster::start(1, 3, &[]);
    write_tree(&m.point);
    wait_for_seals(&m);
    let counted = Counted::new(&m, "counted", &["--write-behind"]);
    let [listings, lengths] = counted.run("rm -r tree; sync .", [LISTINGS, LENGTHS]);
    assert!(listings < 2 * DIRECTORIES && lengths == 0, "{listings} listings, {lengths} lengths");
    let lookups = counted.value_of("cairn_mount_requests_total{op=\"lookup\"}");
    assert!(lookups < FILES / 2, "the kernel has looked up {lookups} names");
    assert!(!m.at("tree").exists());
}
