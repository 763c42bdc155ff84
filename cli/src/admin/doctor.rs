//! `cairn admin doctor`: checks a machine, its disks and its network. It needs no running cluster.

mod judge;

use crate::support::find_cluster::{self, DEFAULT_DIR};
use crate::support::output::{now_ns, print_json};
use anyhow::ensure;
use client::{Client, Config};
use judge::{Finding, ServerRole, Severity, WriteTimes};
use rustix::process::{Resource, getrlimit};
use serde_json::json;
use std::collections::BTreeSet;
use std::io;
use std::net::{TcpListener, ToSocketAddrs};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// The usual paths of the servers' configurations, as in `docs/deploy.md`.
pub const DEFAULT_CONFIGS: [&str; 2] = ["/etc/cairn/master.toml", "/etc/cairn/chunkserver.toml"];
/// Number and size of the test writes.
const TEST_WRITES: u64 = 200;
const TEST_WRITE_BYTES: u64 = 4096;
/// After this time, no further test write begins.
const WRITE_TEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for each check of a disk.
const DISK_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit for a connection, and for the list of stores.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of stores to which the network is tested.
const PROBED_STORES_MAX: usize = 64;

enum ServerConfig {
    Master(master::config::Config),
    Chunkserver(chunkserver::config::Config),
}

impl ServerConfig {
    fn mistakes(&self) -> Vec<String> {
        match self {
            ServerConfig::Master(config) => config.mistakes(),
            ServerConfig::Chunkserver(config) => config.mistakes(),
        }
    }
}

#[derive(Default)]
struct CheckTargets {
    directories: Vec<(ServerRole, PathBuf)>,
    /// Addresses at which servers of this machine listen.
    listen_addrs: Vec<String>,
    masters: BTreeSet<String>,
    /// The number of stores of the largest chunkserver.
    stores_per_server: u64,
}

/// Prints the findings. Fails if there is an error.
pub async fn run(cluster: &Option<String>, configs: &[PathBuf], json: bool) -> anyhow::Result<()> {
    let mut errors = 0;
    run_checks(cluster, configs, &mut |finding| {
        errors += usize::from(finding.level == Severity::Error);
        if json { print_json(&as_json(&finding)) } else { println!("{}", format_finding(&finding)) }
    })
    .await;
    ensure!(errors == 0, "{errors} of these checks found an error");
    Ok(())
}

/// The given configurations, or else those that exist at the usual places.
pub fn configs_or_default(configs: &[PathBuf]) -> Vec<PathBuf> {
    match configs {
        [] => DEFAULT_CONFIGS.iter().map(PathBuf::from).filter(|path| path.exists()).collect(),
        given => given.to_vec(),
    }
}

fn as_json(finding: &Finding) -> serde_json::Value {
    let Finding { level, check, about, observed: found, remedy } = finding;
    json!({"level": level.text(), "check": check, "about": about, "found": found, "remedy": remedy})
}

fn format_finding(finding: &Finding) -> String {
    let Finding { level, check, about, observed: found, remedy } = finding;
    let about = if about.is_empty() { String::new() } else { format!(" {about}") };
    let remedy = if remedy.is_empty() { String::new() } else { format!(". Remedy: {remedy}") };
    format!("{:<8} {check}{about}: {found}{remedy}", level.text())
}

async fn run_checks(cluster: &Option<String>, configs: &[PathBuf], report: &mut dyn FnMut(Finding)) {
    let mut targets = CheckTargets::default();
    for path in configs_or_default(configs) {
        match read_config(&path) {
            Ok(server) => {
                for mistake in server.mistakes() {
                    let remedy = "correct the file, and restart the server";
                    report(Finding::warning("configuration", mistake, remedy).about(path.display()));
                }
                targets.add(server);
            }
            Err(why) => {
                let remedy = "correct the file; docs/configuration.md describes each key";
                report(Finding::error("configuration", why, remedy));
            }
        }
    }
    if let Some(dir) = find_cluster::cluster_dir(cluster) {
        targets.directories.push((ServerRole::Chunkserver, dir));
    }
    examine_machine(&targets, report);
    if targets.directories.is_empty() {
        let remedy = "name the configurations of servers with --config";
        report(Finding::warning("disk", "none is checked, because no configuration is known", remedy));
    }
    for (role, dir) in &targets.directories {
        examine_with_timeout(*role, dir, report);
    }
    for addr in &targets.listen_addrs {
        report(judge::listen_port(try_bind(addr).err().as_ref()).about(addr));
    }

    let mut config = None;
    if cluster.is_some() || Path::new(DEFAULT_DIR).is_dir() {
        match find_cluster::find(cluster) {
            Ok(found) => config = Some(found),
            Err(error) => {
                let remedy = "start the cluster, or name another one with --cluster";
                report(Finding::error("cluster", format!("{error:#}"), remedy));
            }
        }
    }
    let masters = config.iter().flat_map(|config| config.masters.iter().cloned());
    targets.masters.extend(masters);
    let config = config.unwrap_or_else(|| Config::new(targets.masters.iter().cloned().collect()));
    examine_network(&targets, config, report).await;
}

fn read_config(path: &Path) -> Result<ServerConfig, String> {
    let text = std::fs::read_to_string(path).map_err(|error| format!("read {}: {error}", path.display()))?;
    // Ignore syntax errors here: `Config::read` below reports them with their position.
    let keys: toml::Table = toml::from_str(&text).unwrap_or_default();
    if keys.contains_key("listen") {
        master::config::Config::read(path).map(ServerConfig::Master)
    } else {
        chunkserver::config::Config::read(path).map(ServerConfig::Chunkserver)
    }
}

impl CheckTargets {
    fn add(&mut self, server: ServerConfig) {
        match server {
            ServerConfig::Master(config) => {
                self.directories.push((ServerRole::Master, config.dir));
                self.listen_addrs.push(config.listen);
                self.masters.extend(config.initial.into_iter().map(|master| master.addr));
            }
            ServerConfig::Chunkserver(config) => {
                // With port 0, each store takes any free port.
                let ports = (config.port..=u16::MAX).take(config.data.len()).filter(|_| config.port != 0);
                self.listen_addrs
                    .extend(ports.map(|port| std::net::SocketAddr::new(config.bind, port).to_string()));
                self.stores_per_server = self.stores_per_server.max(config.data.len() as u64);
                self.directories.extend(config.data.into_iter().map(|dir| (ServerRole::Chunkserver, dir)));
                self.masters.extend(config.masters);
            }
        }
    }
}

fn examine_machine(targets: &CheckTargets, report: &mut dyn FnMut(Finding)) {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    report(judge::kernel(release.trim()));
    report(judge::io_uring(chunkserver::check_ring().err().as_ref()));
    report(judge::open_files(common_net::files::open_max(), targets.stores_per_server));
    report(judge::locked_memory(getrlimit(Resource::Memlock).current, targets.stores_per_server));
}

/// Examines a directory on a thread of its own, because a disk that hangs never answers.
fn examine_with_timeout(role: ServerRole, dir: &Path, report: &mut dyn FnMut(Finding)) {
    let (findings, received) = mpsc::channel();
    let examined = dir.to_owned();
    std::thread::spawn(move || {
        examine_directory(role, &examined, &mut |finding| drop(findings.send(finding)))
    });
    loop {
        match received.recv_timeout(DISK_TIMEOUT) {
            Ok(finding) => report(finding),
            Err(mpsc::RecvTimeoutError::Disconnected) => return,
            Err(mpsc::RecvTimeoutError::Timeout) => {
                let found = format!("does not answer for {} s", DISK_TIMEOUT.as_secs());
                let remedy = "look for errors of this disk with `dmesg`, and replace it";
                return report(Finding::error("disk", found, remedy).about(dir.display()));
            }
        }
    }
}

/// Checks a data directory, or its nearest existing ancestor if it does not exist yet.
fn examine_directory(role: ServerRole, dir: &Path, report: &mut dyn FnMut(Finding)) {
    let whole = std::path::absolute(dir).unwrap_or_else(|_| dir.into());
    let existing = whole.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("/"));
    if existing != whole {
        let remedy = "mount its disk, or create the directory for the user of the server";
        let found = format!("does not exist; the following lines are about {}", existing.display());
        report(Finding::warning("directory", found, remedy).about(whole.display()));
    }
    let shown = existing.display().to_string();
    let unreadable = |what: &'static str, error: io::Error| {
        let remedy = "run this command as root, or as the user of the server";
        Finding::error(what, format!("cannot be examined: {error}"), remedy).about(&shown)
    };
    match rustix::fs::statfs(existing) {
        Ok(found) => report(judge::file_system(found.f_type as u64).about(&shown)),
        Err(error) => report(unreadable("file system", error.into())),
    }
    match rustix::fs::statvfs(existing) {
        Ok(disk) => {
            let free = disk.f_bavail * disk.f_frsize;
            let total = disk.f_blocks * disk.f_frsize;
            report(judge::free_space(role, free, total).about(&shown));
        }
        Err(error) => report(unreadable("space", error.into())),
    }
    match measure_writes(existing) {
        Ok(times) => report(judge::write_latency(role, &times).about(&shown)),
        Err(error) => report(unreadable("disk", error)),
    }
}

/// Times overwrites of a temporary file, with a flush after each write, as servers write their logs.
fn measure_writes(dir: &Path) -> io::Result<WriteTimes> {
    let file = tempfile::tempfile_in(dir)?;
    file.write_all_at(&vec![0; (TEST_WRITES * TEST_WRITE_BYTES) as usize], 0)?;
    file.sync_all()?;
    let data = vec![1; TEST_WRITE_BYTES as usize];
    let began = Instant::now();
    let mut times = vec![];
    for write in 0..TEST_WRITES {
        if began.elapsed() > WRITE_TEST_TIMEOUT {
            break;
        }
        let began = Instant::now();
        file.write_all_at(&data, write * TEST_WRITE_BYTES)?;
        file.sync_data()?;
        times.push(began.elapsed());
    }
    Ok(WriteTimes::new(times))
}

fn try_bind(addr: &str) -> io::Result<()> {
    let addrs: Vec<_> = addr.to_socket_addrs()?.collect();
    TcpListener::bind(&addrs[..]).map(drop)
}

async fn try_connect(addr: &str) -> io::Result<()> {
    let addrs = client::resolver::resolve(addr).await?;
    match tokio::time::timeout(CONNECT_TIMEOUT, tokio::net::TcpStream::connect(&addrs[..])).await {
        Ok(connected) => connected.map(drop),
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "no answer")),
    }
}

async fn examine_network(targets: &CheckTargets, config: Config, report: &mut dyn FnMut(Finding)) {
    client::resolver::prefetch(&targets.masters);
    let mut is_any_reachable = false;
    for addr in targets.masters.iter().filter(|addr| !targets.listen_addrs.contains(addr)) {
        let connected = try_connect(addr).await;
        is_any_reachable |= connected.is_ok();
        report(judge::remote_port(connected.err().as_ref()).about(addr));
    }
    let mut local_masters = targets.masters.iter().filter(|addr| targets.listen_addrs.contains(addr));
    is_any_reachable |= local_masters.any(|addr| find_cluster::is_listening(addr));
    let client = is_any_reachable.then(|| Client::new(Config { deadline: CONNECT_TIMEOUT, ..config }));
    let Some(Ok(client)) = client else {
        let remedy = "check that an NTP client runs: `timedatectl`";
        return report(Finding::warning("clock", "not compared, because no master answers yet", remedy));
    };
    let mut is_compared = false;
    for addr in &targets.masters {
        let before = now_ns();
        if let Some(master) = client.admin().identity_of(addr).await {
            is_compared = true;
            let finding = judge::clock_skew(before, now_ns(), master.wall_ns);
            report(finding.about(format!("of master {} at {addr}", master.id)));
        }
    }
    if !is_compared {
        let remedy = "name a credential file with --cluster to examine clocks and stores, too";
        return report(Finding::warning("clock", "not compared: the masters serve only members", remedy));
    }
    // A cluster that is only being set up has no stores yet.
    let stores = client.admin().stores().await.unwrap_or_default();
    for store in stores.iter().filter(|store| store.up).take(PROBED_STORES_MAX) {
        let about = format!("to {} at {}", store.store, store.addr);
        report(judge::large_frames(&client.admin().probe(store.store).await).about(about));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_says_what_to_do() {
        let fine = Finding::ok("kernel", "Linux 6.18");
        assert_eq!(format_finding(&fine), "ok       kernel: Linux 6.18");
        let full = Finding::error("space", "1 GiB free", "make room").about("/srv");
        assert_eq!(format_finding(&full), "error    space /srv: 1 GiB free. Remedy: make room");
        assert_eq!(as_json(&full)["level"], "error");
    }

    #[test]
    fn configurations_name_directories_and_addresses() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        let mut targets = CheckTargets::default();
        let mut add = |text: &str| {
            std::fs::write(&path, text).unwrap();
            read_config(&path).map(|server| targets.add(server))
        };
        add("listen = \"10.0.0.1:7000\"\ndir = \"/m\"\n").unwrap();
        let chunkserver =
            "masters = [\"10.0.0.1:7000\"]\ndata = [\"/a\", \"/b\"]\nrack = \"r\"\nbind = \"10.0.0.1\"\n";
        add(&format!("{chunkserver}port = 7100\n")).unwrap();
        assert!(add("listen = 1\n").unwrap_err().contains("config.toml"));
        assert!(add("masters = [\n").is_err());
        assert_eq!(targets.listen_addrs, ["10.0.0.1:7000", "10.0.0.1:7100", "10.0.0.1:7101"]);
        assert_eq!(targets.masters, BTreeSet::from(["10.0.0.1:7000".to_owned()]));
        let directories =
            [(ServerRole::Master, "/m"), (ServerRole::Chunkserver, "/a"), (ServerRole::Chunkserver, "/b")];
        assert_eq!(targets.directories, directories.map(|(role, dir)| (role, PathBuf::from(dir))));
        assert_eq!(targets.stores_per_server, 2);
    }

    #[test]
    fn test_writes_leave_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        measure_writes(dir.path()).unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
