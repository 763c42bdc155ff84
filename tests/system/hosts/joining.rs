//! Several hosts become one cluster, by the commands in the manual. Each host is a network namespace with a
//! directory of its own.

use crate::support::needs::{Need, require};
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use crate::support::{cairn, without_waits};
use crate::tools::recorder::{Record, shows};
use ops::net::{Net, enter_namespace};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Small files for chunkservers that share a disk.
pub const SMALL: &str = "--segment-bytes 33554432 --log-segment-bytes 8388608";

/// Prepares the test's own network for hosts and links. Returns whether this machine allows that.
#[must_use]
pub fn prepare_network() -> bool {
    crate::require_isolation();
    let is_possible = require(&[Need::Root, Need::Program("ip")]);
    if is_possible {
        enter_namespace().unwrap();
    }
    is_possible
}

fn text(out: &Output) -> String {
    String::from_utf8_lossy(&[&out.stdout[..], &out.stderr[..]].concat()).into_owned()
}

pub struct Hosts {
    pub net: Net,
    dir: TempDir,
}

impl Hosts {
    pub fn new(hosts: usize) -> Hosts {
        let net = Net::new((1..=hosts).map(|n| format!("host{n}")).collect()).unwrap();
        let dir = TempDir::new().unwrap();
        for n in 1..=hosts {
            fs::create_dir(dir.path().join(format!("host{n}"))).unwrap();
        }
        Hosts { net, dir }
    }

    pub fn home(&self, host: usize) -> PathBuf {
        self.dir.path().join(format!("host{host}"))
    }

    /// A command line for a host. The addresses of the manual become those of the hosts.
    pub fn command(&self, host: usize, typed: &str) -> Command {
        let typed = (1..=4).filter(|n| self.home(*n).exists()).fold(typed.to_owned(), |typed, n| {
            typed.replace(&format!("10.0.0.{n}"), &self.net.addr(&format!("host{n}")).to_string())
        });
        let mut command = Net::command(&format!("host{host}"), Path::new("bash"));
        let path = format!("{}:{}", cairn().parent().unwrap().display(), std::env::var("PATH").unwrap());
        command.arg("-c").arg(typed).current_dir(self.home(host)).env("PATH", path);
        command.env("HOME", self.home(host)).env_remove("XDG_CONFIG_HOME").env_remove("CAIRN_CLUSTER");
        command.stdin(Stdio::null());
        command
    }

    /// Whether a command succeeded, and its output.
    pub fn run(&self, host: usize, typed: &str) -> (bool, String) {
        let log = self.dir.path().join(format!("said{host}"));
        let out = fs::File::create(&log).unwrap();
        // To a file: background servers would keep a pipe open.
        let done = self.command(host, typed).stdout(out.try_clone().unwrap()).stderr(out).status().unwrap();
        (done.success(), without_waits(&fs::read(log).unwrap()))
    }

    pub fn ok(&self, host: usize, typed: &str) -> String {
        let (done, said) = self.run(host, typed);
        assert!(done, "host{host}: {typed}\n{said}\n{}", self.logs(host));
        said
    }

    /// The end of the logs of a host.
    fn logs(&self, host: usize) -> String {
        let logs = format!("tail -n 15 {}/cairn-data/{{up.log,*/log.txt}}", self.home(host).display());
        text(&Command::new("bash").arg("-c").arg(logs).output().unwrap())
    }

    /// Names of the servers in a host's directory.
    fn servers(&self, host: usize) -> Vec<String> {
        ops::cluster::names(&self.home(host).join("cairn-data")).unwrap_or_default()
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for host in (1..=4).filter(|n| self.home(*n).join("cairn-data/up.lock").exists()) {
            self.run(host, "cairn down");
        }
    }
}

/// What a terminal shows of a command. `script` makes one.
fn on_a_terminal(typed: &str) -> String {
    format!("script --quiet --return --command '{typed}' /dev/null")
}

/// The processes whose command line contains a text.
fn processes_with(text: &str) -> Vec<(u32, String)> {
    let all = fs::read_dir("/proc").unwrap().flatten();
    let lines = all.filter_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let line = fs::read(entry.path().join("cmdline")).ok()?;
        Some((pid, String::from_utf8_lossy(&line).replace('\0', " ")))
    });
    lines.filter(|(_, line)| line.contains(text)).collect()
}

/// The files below a directory that contain a text.
fn files_with(secret: &str, dir: &Path) -> Vec<String> {
    // Without complaints about temporary files that are renamed meanwhile.
    let found = Command::new("grep").args(["-rls", "--", secret]).arg(dir).output().unwrap();
    text(&found).lines().map(str::to_owned).collect()
}

#[test]
fn three_commands_on_three_hosts_make_a_cluster() {
    if !prepare_network() {
        return;
    }
    let page = include_str!("../../../README.md");
    let typed: Vec<&str> =
        page.lines().filter_map(|line| line.split_once("$ cairn up --bind")).map(|(_, rest)| rest).collect();
    assert_eq!(typed.len(), 3, "README.md has one command for each host");
    let hosts = Hosts::new(4);
    let up = |options: &str| format!("cairn up --detach {SMALL} --bind{options}");

    let said = hosts.ok(1, &on_a_terminal(&up(typed[0])));
    let token = said.split_whitespace().skip_while(|word| *word != "--join").nth(1);
    let token = token.unwrap_or_else(|| panic!("no token: {said}")).to_owned();
    let secret = token.rsplit('/').next().unwrap();
    assert!(said.contains("when a second host has joined"), "{said}");
    assert_eq!(hosts.servers(1), ["m1", "cs1"]);

    // A token that is not valid changes nothing.
    let address = hosts.net.addr("host1");
    let foreign = format!("{address}:7000/{}", "0".repeat(16));
    let wrong = token.replace(secret, &"0".repeat(secret.len()));
    for (bad, about) in
        [(&token[..token.len() - 1], "whole line"), (&foreign, "whole line"), (&wrong, "cairn admin token")]
    {
        let (done, said) = hosts.run(2, &format!("cairn up --detach --join {bad}"));
        assert!(!done && said.contains(about), "{bad}: {said}");
        assert!(!said.contains(secret), "{said}");
        assert!(!hosts.home(2).join("cairn-data").exists());
    }

    // Two hosts join at the same time.
    std::thread::scope(|scope| {
        for (host, typed) in [(2, typed[1]), (3, typed[2])] {
            let typed = up(&typed.replace("TOKEN", &token));
            let hosts = &hosts;
            scope.spawn(move || hosts.ok(host, &typed));
        }
    });
    let mut names = [hosts.servers(2), hosts.servers(3)].concat();
    names.sort();
    assert_eq!(names, ["cs2", "cs3", "m2", "m3"]);
    assert_eq!(hosts.servers(2).len(), 2);
    // When the commands have returned, the next file gets its replicas there.
    hosts.ok(2, "echo stored > f && cairn put f /f");
    let chunks = hosts.ok(1, "cairn --json admin chunks /f");
    assert!([1, 2, 3].iter().all(|n| chunks.contains(&format!("\"store\":{n}}}"))), "{chunks}");
    until("there are not three masters that vote", || {
        let status = hosts.run(2, "cairn admin status").1;
        status.matches("follower").count() == 2 && status.contains("3 of 3 stores up")
    });
    assert_eq!(hosts.ok(3, "cairn cat /f"), "stored\n");

    // All tokens begin like this, also those that a server may have made by itself.
    let any_token = token.strip_suffix(secret).unwrap();
    assert_eq!(processes_with(any_token), []);
    assert_eq!(files_with(any_token, hosts.dir.path()), [] as [String; 0]);

    // The same command starts a host again, and the token does not matter.
    assert!(hosts.ok(3, "cairn down").starts_with("stopped after"));
    hosts.ok(3, &up(&typed[2].replace("TOKEN", &token)));
    assert_eq!(hosts.ok(3, "cairn cat /f"), "stored\n");
    let other = token.replacen(&token[token.find('/').unwrap()..][..17], "/00000000000000bb", 1);
    let (done, said) = hosts.run(3, &format!("cairn up --detach --join {other}"));
    assert!(!done && said.contains("belongs to cluster"), "{said}");

    a_listener_sees_nothing(&hosts, secret);
    a_fourth_host_gets_only_refusals(&hosts);
    ordinary_users_of_a_client_have_only_their_own_rights(&hosts);
    joins_after_kills(&hosts, &token);
    a_disk_moves_to_another_host(&hosts);
    a_chunkserver_without_its_credential_joins_again(&hosts, &token);
    a_host_gets_a_master_in_place_of_a_removed_one(&hosts);
    a_reinstalled_host_is_told_to_remove_its_master(&hosts);
}

/// A listener between the hosts sees no data, names or keys.
fn a_listener_sees_nothing(hosts: &Hosts, token: &str) {
    let record = Record::begin();
    hosts.ok(2, "yes 'readable data' | head -c 3000000 > f && cairn put f /readable-name");
    assert_eq!(hosts.ok(3, "cairn cat /readable-name | cmp - ../host2/f"), "");
    hosts.ok(2, "cairn admin token && cairn rm /readable-name");
    let seen = record.end();
    // The data was sent to two other hosts, and read by one.
    assert!(seen.len() > 6_000_000, "{} bytes", seen.len());
    let file = client::read_client_file(&hosts.home(1).join("cairn-data/cluster.toml")).unwrap();
    let key = file.key.unwrap();
    // The beginning is the same for all keys.
    let key = &key.as_bytes()[key.len() / 2..];
    let digits = |digits: &[u8]| u8::from_str_radix(std::str::from_utf8(digits).unwrap(), 16).unwrap();
    let bytes: Vec<u8> = key.chunks(2).map(digits).collect();
    for text in [b"readable data\nreadable", &b"readable-name"[..], key, &bytes, token.as_bytes()] {
        assert!(!shows(&seen, text), "{}", String::from_utf8_lossy(text));
    }
}

fn a_fourth_host_gets_only_refusals(hosts: &Hosts) {
    for host in 1..=3 {
        for port in [7000, 7100] {
            let (done, said) = hosts.run(4, &format!("cairn --cluster 10.0.0.{host}:{port} ls /"));
            assert!(!done && said.contains("cairn admin client add"), "{host}:{port}: {said}");
        }
    }
}

fn ordinary_users_of_a_client_have_only_their_own_rights(hosts: &Hosts) {
    if !require(&[Need::Fuse]) {
        return;
    }
    hosts.ok(1, "cairn admin client add web && mv web.toml ../host4");
    hosts.ok(4, "chmod 755 .. . && mkdir mnt && cairn --cluster web.toml mount --detach --allow-other mnt");
    hosts.ok(4, "chmod 755 mnt && echo private > mnt/own && chmod 600 mnt/own");
    for typed in [
        "cat mnt/own",
        "rm -f mnt/own",
        "touch mnt/other",
        "cat web.toml",
        "cairn --cluster web.toml cat /own",
        "cairn --cluster 10.0.0.1:7000 cat /own",
    ] {
        let (done, said) =
            hosts.run(4, &format!("HOME=/ setpriv --reuid 65534 --regid 65534 --clear-groups {typed}"));
        let is_clear = said.contains("ermission denied") || said.contains("cairn admin client add");
        assert!(!done && is_clear && !said.contains("private\n"), "{typed}: {said}");
    }
    assert_eq!(hosts.ok(4, "cat mnt/own && rm mnt/own && umount mnt"), "private\n");
    hosts.ok(1, "cairn admin client remove web");
    hosts.ok(4, "rm -r web.toml mnt");
}

/// A fourth host becomes a chunkserver only. It is killed at each step, and the leading master while it
/// joins.
fn joins_after_kills(hosts: &Hosts, token: &str) {
    // The address in the token is that of the first master, so another one leads.
    hosts.ok(1, "cairn admin master transfer 2");
    let leader = [2, 3].map(|host| format!("{}/cairn-data/m2/config.toml", hosts.home(host).display()));
    let leader = processes_with(&leader[0]).into_iter().chain(processes_with(&leader[1])).next().unwrap().0;
    ops::cluster::signal(leader, "KILL").unwrap();
    let data = hosts.home(4).join("cairn-data");
    let typed = format!("cairn up --detach {SMALL} --bind 10.0.0.4 --join {token}");
    for step in [
        "joining.tmp/cluster",
        "joining.tmp/chunkserver",
        "cs4/config.toml",
        "cs4/data/credential.toml",
        "cluster.toml",
    ] {
        let mut joining = hosts.command(4, &format!("exec {typed}")).stdout(Stdio::null()).spawn().unwrap();
        let end = Instant::now() + Duration::from_secs(30);
        while !data.join(step).exists() && joining.try_wait().unwrap().is_none() {
            assert!(Instant::now() < end, "{step}");
        }
        joining.kill().unwrap();
        joining.wait().unwrap();
    }
    until("host 4 does not start", || {
        let (done, said) = hosts.run(4, &typed);
        if !done {
            // The last kill came after the command had started the process that stays in the background.
            assert!(said.contains("is already running"), "{said}\n{}", hosts.logs(4));
            hosts.run(4, "cairn down");
        }
        done
    });
    assert_eq!(hosts.servers(4), ["cs4"]);
    assert!(!data.join("joining.tmp").exists());
    let members = hosts.ok(1, "cairn admin certs");
    assert_eq!(members.matches("cs").count(), 4, "a number was given twice or lost: {members}");
    let (done, said) = hosts.run(4, "cairn ls /");
    assert!(!done && said.contains("cairn admin client add"), "{said}");
}

/// The chunkserver of host 4 is gone, but its disk works in host 3. The masters pass its store on.
fn a_disk_moves_to_another_host(hosts: &Hosts) {
    let is_up = || {
        let stores = hosts.run(1, "cairn --json admin servers").1;
        stores.lines().any(|line| line.contains("\"store\":4") && line.contains("\"up\":true"))
    };
    // A store that the masters have never seen would be a new one in host 3, with nothing to pass on.
    until("the store of host 4 does not come", is_up);
    hosts.ok(4, "cairn down");
    hosts.ok(3, "cairn down");
    let servers = hosts.servers(3);
    let server = servers.iter().find(|name| name.starts_with("cs")).unwrap();
    let home = hosts.home(3).join("cairn-data").join(server);
    fs::rename(hosts.home(4).join("cairn-data/cs4/data"), home.join("moved")).unwrap();
    let config = fs::read_to_string(home.join("config.toml")).unwrap();
    let both = config.replace("data = [\"data\"]", "data = [\"data\", \"moved\"]");
    assert_ne!(both, config);
    fs::write(home.join("config.toml"), both).unwrap();
    hosts.ok(3, "cairn up --detach");
    let credential = |data: &str| fs::read_to_string(home.join(data).join("credential.toml")).unwrap();
    // This comes first, because the store counts as up until its lease from host 4 is over.
    until("the moved disk keeps its former credential", || credential("moved") == credential("data"));
    until("the moved store does not come", is_up);
}

fn a_chunkserver_without_its_credential_joins_again(hosts: &Hosts, token: &str) {
    hosts.ok(2, "cairn down");
    let server = hosts.servers(2).into_iter().find(|name| name.starts_with("cs")).unwrap();
    let data = hosts.home(2).join("cairn-data").join(server).join("data");
    fs::remove_file(data.join("credential.toml")).unwrap();
    hosts.ok(2, &format!("cairn up --detach --join {token}"));
    until("its store does not come back", || {
        hosts.run(1, "cairn admin status").1.contains("4 of 4 stores up")
    });
}

fn a_host_gets_a_master_in_place_of_a_removed_one(hosts: &Hosts) {
    let master = hosts.servers(2).into_iter().find(|name| name.starts_with('m')).unwrap();
    hosts.ok(1, &format!("cairn admin master remove {}", &master[1..]));
    hosts.ok(2, "cairn down");
    let token = hosts.ok(1, "cairn admin token --master");
    let again = format!("cairn master --config cairn-data/{master}/config.toml --init --join {token}");
    let (done, said) = hosts.run(2, &again);
    assert!(!done && said.contains("was removed from the cluster"), "{said}");
    hosts.ok(2, &format!("rm -r cairn-data/{master}"));
    hosts.ok(2, &format!("cairn up --detach --join {token}"));
    assert!(hosts.servers(2).contains(&"m4".into()), "{:?}", hosts.servers(2));
    until("the new master does not vote", || {
        hosts.run(1, "cairn admin status").1.matches("follower").count() == 2
    });
}

fn a_reinstalled_host_is_told_to_remove_its_master(hosts: &Hosts) {
    hosts.ok(2, "cairn down && rm -r cairn-data");
    let token = hosts.ok(1, "cairn admin token --master");
    let join = format!("cairn up --detach {SMALL} --bind 10.0.0.2 --join {token}");
    let (done, said) = hosts.run(2, &join);
    assert!(!done && said.contains("`cairn admin master remove 4`"), "{said}");
    hosts.ok(1, "cairn admin master remove 4");
    hosts.ok(2, &join);
    let status = hosts.run(2, "cairn --json admin status").1;
    assert_eq!(status.matches("\"votes\":true").count(), 3, "{status}");
    hosts.ok(2, "cairn down");
    let said = hosts.ok(1, "cairn down");
    assert!(said.starts_with("cairn: this stops the whole cluster"), "{said}");
}

/// Its credential file is still there: the masters say whether it is valid.
#[test]
fn a_chunkserver_whose_certificate_is_refused_joins_again_by_the_same_command() {
    let mut c = TestCluster::start(1, 2);
    let file = c.cluster.dir().join("cs2/data/credential.toml");
    let join = |c: &TestCluster, token: &str| {
        let mut command = Command::new(cairn());
        command
            .args(["chunkserver", "--init", "--join", token, "--config"])
            .arg(c.cluster.config_path("cs2"));
        let out = command.output().unwrap();
        (out.status.success(), text(&out), fs::read_to_string(&file).unwrap())
    };
    let token = |c: &TestCluster| String::from_utf8(c.ok(&["admin", "token"])).unwrap().trim().to_owned();
    let before = fs::read_to_string(&file).unwrap();
    let old = token(&c);
    let (done, said, kept) = join(&c, &old);
    assert!(done && said.contains("member of the cluster already: cs2") && kept == before, "{said}");

    c.cluster.kill("cs2").unwrap();
    c.ok(&["admin", "certs", "revoke", "cs2"]);
    for (round, (refused, who)) in [("cs2", "cs3"), ("cs3", "cs4")].into_iter().enumerate() {
        let before = fs::read_to_string(&file).unwrap();
        // After a rotation, the masters accept old certificates for a few seconds.
        until("the old certificate is still accepted", || !join(&c, &old).0);
        let (done, said, kept) = join(&c, &old);
        assert!(!done && said.contains("cairn admin token") && kept == before, "{said}");
        let token = token(&c);
        let mut joined = None;
        until("the lease of the killed process does not end", || {
            let (done, said, new) = join(&c, &token);
            joined = Some((said, new));
            done
        });
        let (said, new) = joined.unwrap();
        assert!(said.contains(&format!("{refused}: this chunkserver is {who} now")), "{said}");
        assert_ne!(new, before);
        let left = fs::read_dir(file.parent().unwrap()).unwrap().flatten().map(|entry| entry.file_name());
        assert!(left.into_iter().all(|name| name != "credential-new.toml"));
        c.cluster.start("cs2").unwrap();
        until("its store is not in service", || {
            let stores = String::from_utf8(c.ok(&["--json", "admin", "servers"])).unwrap();
            stores.matches("\"up\":true").count() == 2
        });
        if round == 0 {
            c.cluster.kill("cs2").unwrap();
            c.ok(&["admin", "certs", "rotate"]);
            let finish = ["admin", "certs", "rotate", "--finish", "--force"];
            until("the rotation cannot end", || c.cairn(&finish).status.success());
        }
    }
}
