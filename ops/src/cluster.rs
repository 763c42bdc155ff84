//! A local cluster of real processes in one directory: creates, starts, watches and stops it.

mod credentials;
mod join;
mod layout;
mod moved;
mod ports;
pub mod steps;
mod unfinished;

pub use client::ClientFile;
pub use join::{AdmittedServers, JoiningHost, add_master};
pub use layout::{CLIENT_FILE, init_master, is_new, names};
pub use ports::Ports;
pub use unfinished::check_directory;

use crate::files;
use crate::net::Net;
use crate::process::ProcessStatus;
use crate::shell::shell_quote;
use anyhow::{Context, anyhow, bail, ensure};
use client::{Client, Config};
use common::wire::access;
use common::{Principal, StoreId};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use steps::Step;

pub const HEALTHY_WITHIN: Duration = Duration::from_secs(60);
/// Interval at which a start checks whether the masters have registered a chunkserver.
const REGISTRATION_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// A chunkserver of an existing cluster that is not registered after this time has lost its data.
const REGISTERED_WITHIN: Duration = Duration::from_secs(20);
/// If an address is in use for this long while no master holds the directory's lock, another program uses it.
const ADDRESS_IN_USE_TIMEOUT: Duration = Duration::from_millis(300);
/// Time limit for the end of a killed worker. It ends later only if its disk hangs.
const KILLED_WITHIN: Duration = Duration::from_secs(1);
/// How long to wait for the cluster's lock. Status checks release it sooner, so a timeout means that the
/// cluster is running.
const LOCK_TIMEOUT: Duration = Duration::from_millis(300);
/// The lock file of the process that runs the cluster. It contains the pid.
const LOCK_FILE: &str = "up.lock";
/// A server that is asked to stop is killed after this time.
pub const STOP_WITHIN: Duration = Duration::from_secs(15);

/// Description of a new cluster.
#[derive(Clone, Debug)]
pub struct Spec {
    /// 1, 3 or 5.
    pub masters: u32,
    pub chunkservers: u32,
    /// Number of racks, assigned to chunkservers round-robin. With 0, all share one rack, named after this
    /// host's address.
    pub racks: u32,
    pub bind: IpAddr,
    pub ports: Ports,
    /// Additional lines for the configuration of each chunkserver.
    pub chunkserver_extra: String,
    /// Factor by which the masters' timeouts are longer.
    pub time_scale: u64,
    /// Whether members need certificates.
    pub security: Security,
}

/// Whether the members of a new cluster need certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Security {
    /// Anybody who can reach the ports has access.
    Open,
    /// Members with a certificate only. All connections between hosts are encrypted.
    Closed,
}

impl Spec {
    /// The names of all servers, masters first.
    pub fn names(&self) -> Vec<String> {
        let masters = (1..=self.masters).map(|n| format!("m{n}"));
        masters.chain((1..=self.chunkservers).map(|n| format!("cs{n}"))).collect()
    }

    /// Checks the configurations that the servers would get, before anything is written.
    pub fn check(&self) -> anyhow::Result<()> {
        layout::check(self)
    }

    /// A cluster on loopback with small stores, for tests and drills.
    pub fn small(masters: u32, chunkservers: u32) -> Spec {
        Spec {
            masters,
            chunkservers,
            racks: 3.min(chunkservers),
            bind: [127, 0, 0, 1].into(),
            ports: Ports::Any,
            chunkserver_extra: "segment_bytes = 33554432\nlog_segment_bytes = 8388608\n".into(),
            time_scale: 1,
            security: Security::Closed,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Master,
    /// A chunkserver. Its process is the parent, and the worker is a child of that.
    Chunkserver,
}

/// A running server.
pub struct ServerProcess {
    /// For example `m1` or `cs2`.
    pub name: String,
    pub role: Role,
    pub child: Child,
}

/// A cluster whose servers are child processes of this one.
pub struct Cluster {
    dir: PathBuf,
    binary: PathBuf,
    pub processes: Vec<ServerProcess>,
    /// The network, if each server has a host of its own.
    pub net: Option<Net>,
    /// Messages for the user about changes that were made when the cluster was opened, one line each.
    pub notices: Vec<String>,
    /// Additional environment variables of the servers.
    variables: Vec<(&'static str, PathBuf)>,
    lock: File,
}

impl Cluster {
    /// Creates a cluster in a directory, or opens the existing one.
    pub fn open(dir: &Path, spec: &Spec, binary: &Path) -> anyhow::Result<Cluster> {
        Cluster::open_on(dir, spec, binary, None)
    }

    /// Like `open`, with each server on a host of `net`.
    pub fn open_on(dir: &Path, spec: &Spec, binary: &Path, net: Option<Net>) -> anyhow::Result<Cluster> {
        let is_made = |dir: &Path| dir.join(layout::CLIENT_FILE).exists();
        if !is_made(dir) {
            spec.check()?;
            check_directory(dir)?;
        }
        std::fs::create_dir_all(dir).with_context(|| format!("make {}", dir.display()))?;
        let dir = dir.canonicalize()?;
        let lock = lock(&dir)?;
        if !is_made(&dir) {
            layout::make(&dir, spec, binary, net.as_ref())?;
        }
        join::remove_leftovers(&dir);
        let notices = moved::fix_data_paths(&dir, &layout::names(&dir)?)?;
        Ok(Cluster { dir, binary: binary.into(), processes: vec![], net, notices, variables: vec![], lock })
    }

    /// Records that the new cluster has got its first settings.
    pub fn record_setup_done(&self) -> std::io::Result<()> {
        match std::fs::remove_file(self.dir.join(layout::SETUP_PENDING_FILE)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            done => done,
        }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Whether the cluster's directory was deleted. A rename does not count, nor does a `/tmp` cleaner's
    /// removal of the old lock file.
    pub fn is_deleted(&self) -> bool {
        let is_there = self.dir.join(layout::CLIENT_FILE).exists() && !self.dir.join(LOCK_FILE).exists();
        self.lock.metadata().is_ok_and(|lock| lock.nlink() == 0) && !is_there
    }

    /// The names of all servers, masters first.
    pub fn names(&self) -> anyhow::Result<Vec<String>> {
        layout::names(&self.dir)
    }

    /// The address at which a master shows the dashboard, and whether another program uses it now.
    pub fn dashboard_address(&self) -> Option<(String, bool)> {
        let master = self.names().ok()?.into_iter().find(|name| name.starts_with('m'))?;
        let addr = self.master_config(&master).ok()?.http?;
        let is_taken = ports::is_taken(&addr);
        Some((addr, is_taken))
    }

    /// The names of all chunkservers.
    pub fn chunkservers(&self) -> anyhow::Result<Vec<String>> {
        Ok(self.names()?.into_iter().filter(|n| n.starts_with("cs")).collect())
    }

    /// Sets an environment variable for the servers that start from now on.
    pub fn set_variable(&mut self, name: &'static str, value: &Path) {
        self.variables.push((name, value.into()));
    }

    /// Starts a server. The calling thread must outlive the cluster, because the server dies with it.
    pub fn start(&mut self, name: &str) -> anyhow::Result<()> {
        let home = self.dir.join(name);
        let role = if name.starts_with("cs") { Role::Chunkserver } else { Role::Master };
        let verb = if role == Role::Master { "master" } else { "chunkserver" };
        // Only the owner may read the log, because it contains file names.
        let log = OpenOptions::new().create(true).append(true).mode(0o600).open(home.join("log.txt"))?;
        let mut command = match &self.net {
            Some(_) => Net::command(name, &self.binary),
            None => Command::new(&self.binary),
        };
        let child = command
            .envs(self.variables.iter().cloned())
            .arg(verb)
            .arg("--config")
            .arg(home.join("config.toml"))
            .arg("--die-with-parent")
            .arg(std::process::id().to_string())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("start {name}"))?;
        steps::report(Step::Started(name));
        self.processes.retain(|p| p.name != name);
        self.processes.push(ServerProcess { name: name.into(), role, child });
        Ok(())
    }

    /// Starts all servers. Each new chunkserver is registered before the next one starts, so that the
    /// masters' numbers match the names.
    pub fn start_all(&mut self) -> anyhow::Result<()> {
        let end = Instant::now() + HEALTHY_WITHIN;
        for name in self.names()? {
            self.start(&name)?;
            while !self.may_start_next(&name, end)? {
                std::thread::sleep(REGISTRATION_POLL_INTERVAL);
            }
        }
        Ok(())
    }

    /// Like `start_all`, for a caller that can be interrupted in the meantime.
    pub async fn start_all_interruptibly(&mut self) -> anyhow::Result<()> {
        let end = Instant::now() + HEALTHY_WITHIN;
        let is_new = is_new(&self.dir);
        for name in self.names()? {
            self.start(&name)?;
            // On a restart, a chunkserver that has lost its data must not block the other servers.
            while is_new && !self.may_start_next(&name, end)? {
                tokio::time::sleep(REGISTRATION_POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Whether the next server may start. A chunkserver must be registered first.
    ///
    /// # Errors
    /// A server has exited, or the server `name` was not registered in time.
    fn may_start_next(&mut self, name: &str, end: Instant) -> anyhow::Result<bool> {
        if !name.starts_with("cs") || self.store(name)?.is_some() {
            return Ok(true);
        }
        self.take_exit_error().map_or(Ok(()), |(_, error)| Err(error))?;
        if Instant::now() > end {
            bail!(
                "the masters have not registered {name}; see {}",
                self.dir.join(name).join("log.txt").display()
            );
        }
        Ok(false)
    }

    /// If a server has exited: its name, and an error with the last lines of its log.
    pub fn take_exit_error(&mut self) -> Option<(String, anyhow::Error)> {
        let dead = self.take_exited()?;
        let log = std::fs::read_to_string(self.dir.join(&dead).join("log.txt")).unwrap_or_default();
        let tail: Vec<&str> = log.lines().rev().take(5).collect();
        let tail: Vec<&str> = tail.into_iter().rev().collect();
        let error = anyhow!("{dead} ended at once:\n{}", tail.join("\n"));
        Some((dead, error))
    }

    /// Returns an error if another program uses the address of a server.
    ///
    /// A killed server keeps both its address and the lock of its directory until its memory is freed. So if
    /// the lock is free and the address is not, another program uses the address.
    pub async fn check_addresses_free(&self) -> anyhow::Result<()> {
        if self.net.is_some() {
            return Ok(());
        }
        for name in self.names()? {
            let addr = if name.starts_with('m') {
                self.master_config(&name)?.listen
            } else {
                let config = self.chunkserver_config(&name)?;
                if config.port == 0 {
                    continue;
                }
                std::net::SocketAddr::new(config.bind, config.port).to_string()
            };
            let lock = self.dir.join(&name).join("data/LOCK");
            let is_locked = || File::open(&lock).is_ok_and(|lock| lock.try_lock().is_err());
            let end = Instant::now() + ADDRESS_IN_USE_TIMEOUT;
            while ports::is_taken(&addr) && !is_locked() {
                if Instant::now() > end {
                    bail!(
                        "{addr}, the address of {name}, is in use: by another program, or by the cluster of which this is a copy. \
                         Stop that first; `ss -ltnp` shows it"
                    );
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        Ok(())
    }

    pub fn master_config(&self, name: &str) -> anyhow::Result<master::config::Config> {
        master::config::Config::read(&self.config_path(name)).map_err(anyhow::Error::msg)
    }

    pub fn chunkserver_config(&self, name: &str) -> anyhow::Result<chunkserver::config::Config> {
        chunkserver::config::Config::read(&self.config_path(name)).map_err(anyhow::Error::msg)
    }

    /// The store of a chunkserver, if the masters have registered it.
    pub fn store(&self, name: &str) -> anyhow::Result<Option<StoreId>> {
        store_in(&self.dir.join(name).join("data")).with_context(|| format!("read meta.toml of {name}"))
    }

    /// The chunkserver with a store.
    pub fn server_of(&self, store: StoreId) -> anyhow::Result<String> {
        for name in self.chunkservers()? {
            if self.store(&name)? == Some(store) {
                return Ok(name);
            }
        }
        bail!("nobody serves {store}")
    }

    /// The file with which clients find the cluster.
    pub fn client_file(&self) -> anyhow::Result<ClientFile> {
        client::read_client_file(&self.dir.join(layout::CLIENT_FILE)).map_err(anyhow::Error::msg)
    }

    /// Records the addresses of all masters in `cluster.toml` and the chunkservers' configurations, this
    /// host's first.
    pub fn record_masters(&self, mut masters: Vec<String>) -> anyhow::Result<()> {
        let mut file = self.client_file()?;
        let own: Vec<String> =
            self.names()?.iter().filter_map(|name| Some(self.master_config(name).ok()?.listen)).collect();
        masters.sort_by_key(|addr| !own.contains(addr));
        if masters.is_empty() {
            return Ok(());
        }
        for name in self.chunkservers()? {
            layout::set_masters(&self.config_path(&name), &masters)?;
        }
        if masters == file.masters {
            return Ok(());
        }
        file.masters = masters;
        let path = self.dir.join(layout::CLIENT_FILE);
        let text = toml::to_string(&file)?;
        if file.key.is_some() { files::write_private(&path, &text) } else { files::replace(&path, &text) }
    }

    /// How clients connect to the cluster, as its administrator if it has certificates.
    pub fn client_config(&self) -> anyhow::Result<Config> {
        let config = Config::of_file(&self.client_file()?).map_err(anyhow::Error::msg)?;
        Ok(Config { credential_file: Some(self.dir.join(layout::CLIENT_FILE)), ..config })
    }

    /// Waits until there is a leader and all stores of this directory have a lease.
    pub async fn wait_until_healthy(&mut self) -> anyhow::Result<Client> {
        self.wait_until_running_are_healthy(|_, error| Err(error)).await
    }

    /// Like `wait_until_healthy`, but only for the servers that run. `on_end` is called with the name and
    /// error of each server that has exited, and can abort the wait by returning the error.
    pub async fn wait_until_running_are_healthy(
        &mut self,
        mut on_end: impl FnMut(&str, anyhow::Error) -> anyhow::Result<()>,
    ) -> anyhow::Result<Client> {
        let config = self.client_config()?;
        let began = Instant::now();
        let mut unknown = BTreeSet::new();
        loop {
            while let Some((name, error)) = self.take_exit_error() {
                on_end(&name, error)?;
            }
            ensure!(!self.processes.is_empty(), "no server runs");
            if began.elapsed() > HEALTHY_WITHIN {
                bail!(
                    "the cluster is not healthy after {} s; see {}/*/log.txt",
                    HEALTHY_WITHIN.as_secs(),
                    self.dir.display()
                );
            }
            let quick = Config { deadline: Duration::from_secs(2), ..config.clone() };
            if let Ok(client) = Client::connect(quick).await {
                let stores = client.admin().stores().await.unwrap_or_default();
                let up: BTreeSet<StoreId> = stores.iter().filter(|s| s.up).map(|s| s.store).collect();
                let mut chunkservers = self.chunkservers()?;
                chunkservers.retain(|name| self.pid(name).is_some());
                if began.elapsed() > REGISTERED_WITHIN && !is_new(&self.dir) {
                    let is_lost = |name: &mut String| matches!(self.store(name), Ok(None));
                    for name in chunkservers.extract_if(.., is_lost) {
                        let directory = self.dir.join(&name);
                        if unknown.insert(name.clone()) {
                            let error = anyhow!(
                                "the masters do not know {name}: if its data is lost for good, end the cluster, delete {}, and add a chunkserver with `cairn up --chunkservers N`",
                                directory.display()
                            );
                            on_end(&name, error)?;
                        }
                    }
                }
                // Skip servers whose store id is unknown because the user has moved their data.
                let mut own = chunkservers.iter().filter_map(|name| self.store(name).ok()?);
                if up.len() >= chunkservers.len() && own.all(|store| up.contains(&store)) {
                    steps::report(Step::Healthy);
                    return Ok(Client::connect(config).await?);
                }
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// A server whose process has exited, if any. It is removed from the list.
    pub fn take_exited(&mut self) -> Option<String> {
        let at = self.processes.iter_mut().position(|p| matches!(p.child.try_wait(), Ok(Some(_))))?;
        Some(self.processes.remove(at).name)
    }

    pub fn config_path(&self, name: &str) -> PathBuf {
        self.dir.join(name).join("config.toml")
    }

    /// Changes a key in the configuration of a chunkserver, for its next start. The value is TOML.
    pub fn configure(&self, name: &str, key: &str, value: &str) -> anyhow::Result<()> {
        let path = self.config_path(name);
        let text = std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        let others = text.lines().filter(|line| line.split(' ').next() != Some(key));
        crate::files::replace(&path, &format!("{}\n{key} = {value}\n", others.collect::<Vec<_>>().join("\n")))
    }

    /// The process of a server. For a chunkserver it is the parent.
    pub fn pid(&self, name: &str) -> Option<u32> {
        self.processes.iter().find(|p| p.name == name).map(|p| p.child.id())
    }

    /// The worker process of a chunkserver, if it runs.
    pub fn worker_pid(&self, name: &str) -> Option<u32> {
        child_of(self.pid(name)?)
    }

    /// Kills a server, including a chunkserver's worker, and waits for its end.
    pub fn kill(&mut self, name: &str) -> anyhow::Result<()> {
        let at = self.processes.iter().position(|p| p.name == name);
        let mut process = self.processes.remove(at.with_context(|| format!("{name} does not run"))?);
        let worker = child_of(process.child.id());
        steps::report(Step::Killed(name));
        process.child.kill()?;
        process.child.wait()?;
        // The kernel kills the worker with its parent, but a hung disk can delay the worker's exit.
        let began = Instant::now();
        let is_running = |pid| ProcessStatus::read(pid).is_ok_and(|status| status.is_alive());
        while worker.is_some_and(is_running) && began.elapsed() < KILLED_WITHIN {
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Creates and starts another chunkserver. Its name contains the number that the masters give it, which
    /// is higher than that of any earlier chunkserver.
    pub async fn add_chunkserver(&mut self, spec: &Spec, client: &Client) -> anyhow::Result<()> {
        let file = self.client_file()?;
        let (n, credential) = if file.certificate.is_some() {
            match client.admin().admit("", access::Role::Server { stores: vec![] }).await? {
                (Principal::Server(id), credential) => (id.0, Some(credential)),
                (other, _) => bail!("the masters have admitted {other} in place of a chunkserver"),
            }
        } else {
            (client.admin().stores().await?.iter().map(|s| s.server.0).max().unwrap_or(0) + 1, None)
        };
        let name = format!("cs{n}");
        if let Some(credential) = credential {
            // An interruption here is harmless, since a server directory without a configuration is ignored.
            let data = credentials::data_dir(&self.dir, &name);
            std::fs::create_dir_all(&data).with_context(|| format!("make {}", data.display()))?;
            master::credential::save(&data, &credential)?;
        }
        layout::make_chunkserver(&self.dir, spec, n, &file.masters, self.net.as_ref())?;
        self.start(&name)
    }

    /// Updates `stores_on_disk` in each chunkserver's configuration, for its next start.
    pub fn set_stores_on_disk(&self, chunkservers: u32) -> anyhow::Result<()> {
        let names = self.chunkservers()?;
        let now = layout::stores_on_disk_line(names.len() as u32);
        let then = layout::stores_on_disk_line(chunkservers);
        for name in names {
            let path = self.config_path(&name);
            let text = std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
            files::replace(&path, &text.replace(&now, &then))?;
        }
        Ok(())
    }

    /// Stops a server, and kills it if it does not stop in time.
    pub fn stop_server(&mut self, name: &str) -> anyhow::Result<()> {
        steps::report(Step::Stopped(name));
        self.stop_matching(|p| p.name == name)
    }

    /// Stops all servers, chunkservers first, and kills those that do not stop in time.
    pub fn stop_all(&mut self) -> anyhow::Result<()> {
        self.stop_matching(|p| p.role == Role::Chunkserver)?;
        self.stop_matching(|p| p.role == Role::Master)
    }

    fn stop_matching(&mut self, which: impl Fn(&ServerProcess) -> bool) -> anyhow::Result<()> {
        let mut ending: Vec<ServerProcess> = self.processes.extract_if(.., |p| which(p)).collect();
        for p in &ending {
            signal(p.child.id(), "TERM")?;
        }
        let began = Instant::now();
        for p in &mut ending {
            while p.child.try_wait()?.is_none() {
                if began.elapsed() > STOP_WITHIN {
                    p.child.kill()?;
                    p.child.wait()?;
                    break;
                }
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Leave no server running, even after an error or a panic.
        for p in &mut self.processes {
            let _ = p.child.kill();
            let _ = p.child.wait();
        }
    }
}

/// A child process that is killed when this is dropped.
pub struct KilledOnDrop(pub Child);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        // The process may already have ended.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The store in a data directory, if the masters have registered it.
pub fn store_in(data: &Path) -> anyhow::Result<Option<StoreId>> {
    let text = match std::fs::read_to_string(data.join("meta.toml")) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        text => text?,
    };
    let id = text.lines().find_map(|l| l.strip_prefix("store = ")).filter(|id| *id != "0");
    Ok(id.map(|id| id.parse().map(StoreId)).transpose()?)
}

/// The first child process of a process.
pub fn child_of(pid: u32) -> Option<u32> {
    let path = format!("/proc/{pid}/task/{pid}/children");
    std::fs::read_to_string(path).ok()?.split_whitespace().next()?.parse().ok()
}

/// Sends a signal to a process, unless it has ended already. Minimal systems have no program `kill`.
pub fn signal(pid: u32, name: &str) -> anyhow::Result<()> {
    let signal = match name {
        "CONT" => Signal::CONT,
        "HUP" => Signal::HUP,
        "INT" => Signal::INT,
        "KILL" => Signal::KILL,
        "STOP" => Signal::STOP,
        "TERM" => Signal::TERM,
        _ => bail!("no signal has the name {name}"),
    };
    let process = pid.try_into().ok().and_then(Pid::from_raw).with_context(|| format!("no process {pid}"))?;
    match kill_process(process, signal) {
        Err(Errno::SRCH) => tracing::debug!(pid, name, "the process has ended already"),
        sent => sent.with_context(|| format!("send {name} to process {pid}"))?,
    }
    Ok(())
}

/// Locks a cluster for the process that will run it.
fn lock(dir: &Path) -> anyhow::Result<File> {
    let path = dir.join(LOCK_FILE);
    let open = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
    let mut lock = open.with_context(|| format!("open {}", path.display()))?;
    let began = Instant::now();
    while lock.try_lock().is_err() {
        if began.elapsed() > LOCK_TIMEOUT {
            bail!(
                "a cluster is already running in {}; `cairn down --dir {}` stops it, and another one needs another --dir",
                dir.display(),
                shell_quote(dir)
            );
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    lock.set_len(0)?;
    writeln!(lock, "{}", std::process::id())?;
    Ok(lock)
}

/// The process that runs a cluster, if any.
pub fn running_pid(dir: &Path) -> anyhow::Result<Option<u32>> {
    let path = dir.join(LOCK_FILE);
    let Ok(lock) = File::open(&path) else { bail!("there is no cluster in {}", dir.display()) };
    // The lock is shared, so that several checks at the same time do not look like a running cluster.
    if lock.try_lock_shared().is_ok() {
        return Ok(None);
    }
    Ok(std::fs::read_to_string(&path)?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checking_whether_a_cluster_runs_does_not_prevent_its_start() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(LOCK_FILE), "1\n").unwrap();
        let looks = File::open(dir.path().join(LOCK_FILE)).unwrap();
        let mut stalls = 0..20;
        let held = loop {
            looks.lock_shared().unwrap();
            assert_eq!(running_pid(dir.path()).unwrap(), None, "a shared lock is only a check");
            let home = dir.path().to_owned();
            let began = Instant::now();
            let starts = std::thread::spawn(move || lock(&home));
            // The other thread tries the lock in this time, unless the machine is very busy.
            std::thread::sleep(Duration::from_millis(50));
            looks.unlock().unwrap();
            match starts.join().unwrap() {
                Ok(held) => break held,
                Err(_) if began.elapsed() > LOCK_TIMEOUT => assert!(stalls.next().is_some()),
                Err(error) => panic!("{error}"),
            }
        };
        assert_eq!(running_pid(dir.path()).unwrap(), Some(std::process::id()));
        assert!(lock(dir.path()).unwrap_err().to_string().contains("running"));
        // Unlock explicitly: a child that another test has just forked may share the file descriptor.
        held.unlock().unwrap();
        assert_eq!(running_pid(dir.path()).unwrap(), None);
    }
}
