//! Runs the commands of `docs/deploy.md`, and those of a restore, on three simulated machines. Each has its
//! own file system on top of this machine's, and one of its addresses.

mod hardware;

use crate::support::cairn;
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use tempfile::TempDir;

/// What a page types on a machine, by section: shell commands, and commands that write its configuration
/// files.
#[derive(Default)]
struct Page(Vec<(String, String)>);

/// The file of the first administrator on that page.
const ADMINISTRATOR: &str = "/var/lib/cairn/master/admin.toml";

impl Page {
    /// Reads the commands of each section, and configuration files with the name from the line before them.
    fn read(text: &str) -> Page {
        let mut page = Page::default();
        let mut file = String::new();
        let mut lines = text.lines();
        let mut section = String::new();
        while let Some(line) = lines.next() {
            if let Some(title) = line.strip_prefix("## ").or_else(|| line.strip_prefix("### ")) {
                section = title.to_owned();
            }
            let block: String = match line {
                "```sh" | "```toml" => {
                    lines.by_ref().take_while(|l| *l != "```").fold(String::new(), |all, l| all + l + "\n")
                }
                _ => {
                    let quoted = line.split('`').skip(1).step_by(2).find(|word| word.ends_with(".toml"));
                    file = quoted.map_or(file, str::to_owned);
                    continue;
                }
            };
            let typed = match line {
                "```sh" => block,
                _ => format!("cat > {file} <<'EOF'\n{block}EOF\n"),
            };
            page.0.push((section.clone(), typed));
        }
        page
    }

    fn section(&self, title: &str) -> String {
        self.0.iter().filter(|(section, _)| section == title).map(|(_, typed)| typed.as_str()).collect()
    }
}

/// Replaces scp: copies a file to machine 2.
const SCP: &str = r#"#!/bin/bash
install -D -m 600 "$1" "/machine/upper${2#*:}/$(basename "$1")"
"#;

/// Simulated machines. Their services end with the test.
struct Machines {
    dir: TempDir,
    /// The first three numbers of their addresses, with a dot at the end.
    net: String,
}

/// Replaces systemctl: starts or restarts the service of a unit as its user, with its limits.
const SYSTEMCTL: &str = r#"#!/bin/bash
if [ "$1" = restart ]; then
    pid=$(< "/machine/$2.pid")
    kill "$pid"
    while [ -e "/proc/$pid" ]; do sleep 0.05; done
    sed -i "/^$pid$/d" /machine/pids
    set -- enable --now "$2"
fi
unit=/etc/systemd/system/$3.service
[ "$1 $2" = "enable --now" ] && [ -e "$unit" ] || { echo "systemctl: $*: not here" >&2; exit 1; }
value() { sed -n "s/^$1=//p" "$unit"; }
ulimit -n "$(value LimitNOFILE)"
ulimit -l unlimited
setsid runuser -u "$(value User)" -- $(value ExecStart) < /dev/null > "/machine/$3.log" 2>&1 &
echo $! | tee "/machine/$3.pid" >> /machine/pids
"#;

impl Machines {
    fn new() -> Machines {
        let net = format!("127.{}.{}.", rand::random_range(1..255), rand::random_range(0..255));
        let dir = TempDir::new().unwrap();
        // Imitates the checkout in which the commands are typed.
        std::fs::create_dir_all(dir.path().join("target/dist")).unwrap();
        std::os::unix::fs::symlink(cairn(), dir.path().join("target/dist/cairn")).unwrap();
        let ops = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join("ops");
        std::os::unix::fs::symlink(ops, dir.path().join("ops")).unwrap();
        Machines { dir, net }
    }

    fn home(&self, n: usize) -> PathBuf {
        self.dir.path().join(format!("machine{n}"))
    }

    /// Runs commands as root on a machine.
    fn type_on(&self, n: usize, typed: &str) -> Output {
        let home = self.home(n);
        let mut script = String::from("set -e\n");
        for part in ["etc", "usr/local", "var/lib", "srv"] {
            let upper = home.join("upper").join(part);
            let work = home.join("work").join(part);
            std::fs::create_dir_all(&upper).unwrap();
            std::fs::create_dir_all(&work).unwrap();
            let dirs = format!("lowerdir=/{part},upperdir={},workdir={}", upper.display(), work.display());
            writeln!(script, "mount -t overlay overlay -o {dirs} /{part}").unwrap();
        }
        let bin = home.join("bin");
        std::fs::create_dir_all(&bin).unwrap();
        std::fs::write(bin.join("systemctl"), SYSTEMCTL.replace("/machine", home.to_str().unwrap())).unwrap();
        std::fs::write(bin.join("scp"), SCP.replace("/machine", self.home(2).to_str().unwrap())).unwrap();
        writeln!(script, "chmod 755 {0}/*\nexport PATH={0}:/usr/local/bin:$PATH\n{typed}", bin.display())
            .unwrap();
        let typed = script.replace("10.0.0.", &self.net);
        Command::new("unshare")
            .args(["--mount", "bash", "-c", &typed])
            .current_dir(self.dir.path())
            .output()
            .unwrap()
    }

    /// Runs commands that must succeed, and returns all that they print.
    fn ok(&self, n: usize, typed: &str) -> String {
        let out = self.type_on(n, typed);
        let said = String::from_utf8([out.stdout, out.stderr].concat()).unwrap();
        assert!(out.status.success() && !typed.is_empty(), "machine {n}: {typed}\n{said}");
        said
    }

    fn token_in(&self, said: &str) -> String {
        said.lines().find(|line| line.starts_with(&self.net) && line.contains('/')).expect(said).to_owned()
    }

    /// Installs a master and a chunkserver, which begin a cluster if there is no token. Returns the token.
    fn install(&self, n: usize, page: &Page, token: Option<&str>) -> String {
        let masters = if token.is_none() { "The first master" } else { "The other masters" };
        let mut token = token.unwrap_or_default().to_owned();
        for section in ["Every machine", "Masters", masters, "Chunkservers"] {
            // The values that differ between machines, according to the comments on the page. Here all stores
            // share one disk.
            let typed =
                page.section(section).replace("\"r1\"", &format!("\"r{n}\"")).replace("TOKEN", &token);
            let typed = ["listen = \"10.0.0.", "bind = \"10.0.0."]
                .iter()
                .fold(typed, |typed, own| typed.replace(&format!("{own}1"), &format!("{own}{n}")));
            let small = "segment_bytes = 33554432\nlog_segment_bytes = 8388608\nport = 7100";
            let said = self.ok(n, &typed.replace("port = 7100", small));
            if section == "The first master" {
                token = self.token_in(&said);
            }
        }
        token
    }

    /// Three machines with the servers of the deployment page.
    fn deployed(page: &Page) -> Machines {
        let machines = Machines::new();
        let token = machines.install(1, page, None);
        for n in [2, 3] {
            machines.install(n, page, Some(token.as_str()));
        }

        let up = |what: &str| {
            let said = machines.type_on(1, &format!("CAIRN_CLUSTER={ADMINISTRATOR} cairn admin {what}"));
            String::from_utf8_lossy(&said.stdout).into_owned()
        };
        until("six stores do not come", || up("servers").matches(" up ").count() == 6);
        until("three masters do not vote", || up("status").matches("follower").count() == 2);
        machines
    }

    /// That is its master.
    fn stop_first_service(&self, n: usize) {
        let pids = std::fs::read_to_string(self.home(n).join("pids")).unwrap();
        let (first, others) = pids.split_once('\n').unwrap();
        std::fs::write(self.home(n).join("pids"), others).unwrap();
        stop(first);
    }
}

fn stop(pid: &str) {
    ops::cluster::signal(pid.parse().unwrap(), "TERM").unwrap();
    until("a service does not end", || !Path::new("/proc").join(pid).exists());
}

impl Drop for Machines {
    fn drop(&mut self) {
        for n in 1..=3 {
            let pids = std::fs::read_to_string(self.home(n).join("pids")).unwrap_or_default();
            pids.lines().for_each(stop);
        }
    }
}

#[test]
fn the_commands_of_the_deployment_page_make_a_cluster() {
    if !require(&[Need::Root]) {
        return;
    }
    let page = Page::read(include_str!("../../../docs/deploy.md"));
    let machines = Machines::deployed(&page);
    machines.ok(1, &page.section("Clients"));
    let client = page.section("On the client");
    machines.ok(2, &client);
    let read = machines.type_on(2, &client.replace("cairn put /etc/hostname", "cairn cat"));
    assert!(read.status.success(), "{read:?}");
    assert_eq!(
        String::from_utf8(read.stdout).unwrap().lines().last(),
        std::fs::read_to_string("/etc/hostname").unwrap().lines().last()
    );
    // Only the server's own user may read its files.
    for dir in ["var/lib/cairn", "srv/disk1/cairn"] {
        use std::os::unix::fs::PermissionsExt;
        let mode = machines.home(1).join("upper").join(dir).metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700);
    }
    a_restore_by_its_page_ends_with_three_masters(&machines, &page);
    assert_eq!(
        machines.type_on(1, &format!("CAIRN_CLUSTER={ADMINISTRATOR} cairn cat /kept")).stdout,
        b"kept\n"
    );
}

/// All masters are lost with the administrator's file, and no client runs.
fn a_restore_by_its_page_ends_with_three_masters(machines: &Machines, deploy: &Page) {
    let page = Page::read(include_str!("../../../docs/backup.md"));
    let run = |n: usize, typed: &str| {
        let typed =
            format!("cd /srv\nexport CAIRN_CLUSTER={ADMINISTRATOR}\n{typed}").replace(" /backup/", " /srv/");
        let out = machines.type_on(n, &typed);
        (out.status.success(), String::from_utf8([out.stdout, out.stderr].concat()).unwrap())
    };
    let ok = |n: usize, typed: &str| {
        let (is_done, said) = run(n, typed);
        assert!(is_done && !typed.is_empty(), "machine {n}: {typed}\n{said}");
        said
    };
    ok(
        1,
        "echo kept | cairn put - /kept && cairn admin backup /backup/cairn-2026-12-20 && cp /var/lib/cairn/master/credential.toml .",
    );
    let cluster = ok(1, "sed -n 's/^cluster = //p' credential.toml");
    for n in 1..=3 {
        machines.stop_first_service(n);
        ok(n, "rm -r /var/lib/cairn/master");
    }
    ok(1, &page.section("Create one master").replace("\"5ca1ab1e0ddba11e\"", cluster.trim()));
    ok(1, &page.section("Replace the administrator"));
    let (is_done, said) = run(1, "cairn admin token --master");
    assert!(!is_done && said.contains("rotate --finish"), "{said}");
    let (is_done, said) = run(1, &page.section("End the old certificates"));
    assert!(!is_done && said.contains("(web1) would lose access"), "{said}");
    ok(1, &page.section("Clients that are switched off"));
    let token = ok(1, &page.section("Add two masters"));
    for n in [2, 3] {
        ok(n, &deploy.section("The other masters").replace("TOKEN", token.trim()));
    }
    until("three masters do not vote", || run(1, "cairn admin status").1.matches("follower").count() == 2);
    assert!(ok(1, "cairn admin events").contains("the masters were restored from /var/lib/cairn/backup"));
    until("health reports a problem", || !run(1, "cairn admin health").1.contains("MASTER"));
}
