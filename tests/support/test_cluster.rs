//! A cluster of real processes, for tests.

use super::permit::Permit;
use super::{cairn, runtime};
use client::{Changes, Client, Config, Owner};
use ops::cluster::{Cluster, Security, Spec};
use std::path::Path;
use std::process::{Command, Output};
use tempfile::TempDir;
use tokio::runtime::Runtime;

/// The user who runs the tests.
fn owner() -> Owner {
    Owner { uid: rustix::process::geteuid().as_raw(), gid: rustix::process::getegid().as_raw() }
}

/// A client whose new files belong to the user who runs the tests, like those of commands.
pub async fn connect(config: Config) -> Client {
    Client::connect(Config { owner: owner(), ..config }).await.unwrap()
}

/// Starts all servers of a new cluster. As with `cairn up`, its root directory belongs to the user.
pub fn start_servers(cluster: &mut Cluster, runtime: &Runtime) -> Client {
    cluster.start_all().unwrap();
    runtime.block_on(async {
        cluster.wait_until_healthy().await.unwrap();
        let client = connect(cluster.client_config().unwrap()).await;
        let Owner { uid, gid } = owner();
        let changes = Changes { uid: Some(uid), gid: Some(gid), ..Changes::default() };
        client.change(b"/".into(), changes).await.unwrap();
        client
    })
}

/// A cluster that belongs to one test.
pub struct TestCluster {
    pub cluster: Cluster,
    pub runtime: Runtime,
    pub client: Client,
    pub(super) dir: TempDir,
    pub(super) permit: Permit,
}

impl TestCluster {
    pub fn start(masters: u32, chunkservers: u32) -> TestCluster {
        TestCluster::start_with(masters, chunkservers, "")
    }

    /// Starts a cluster without certificates.
    pub fn start_open(masters: u32, chunkservers: u32) -> TestCluster {
        TestCluster::start_as(Spec { security: Security::Open, ..Spec::small(masters, chunkservers) })
    }

    /// Starts a cluster with further lines in the chunkservers' configuration.
    pub fn start_with(masters: u32, chunkservers: u32, lines: &str) -> TestCluster {
        let mut spec = Spec::small(masters, chunkservers);
        spec.chunkserver_extra += lines;
        TestCluster::start_as(spec)
    }

    fn start_as(spec: Spec) -> TestCluster {
        TestCluster::start_by(&cairn(), spec)
    }

    /// Starts the servers through another program, which gets their arguments.
    pub fn start_by(binary: &Path, spec: Spec) -> TestCluster {
        TestCluster::start_prepared(binary, spec, |_| ())
    }

    /// Starts a cluster after `prepare` has changed its new directory.
    pub fn start_prepared(binary: &Path, spec: Spec, prepare: impl FnOnce(&Cluster)) -> TestCluster {
        let permit = Permit::take();
        let dir = TempDir::new().unwrap();
        let runtime = runtime();
        let mut cluster = Cluster::open(&dir.path().join("c"), &spec, binary).unwrap();
        prepare(&cluster);
        let client = start_servers(&mut cluster, &runtime);
        TestCluster { cluster, runtime, client, dir, permit }
    }

    /// A directory for files of the test, which is removed with the cluster.
    pub fn scratch(&self) -> &Path {
        self.dir.path()
    }

    /// What a server has logged so far.
    pub fn log(&self, name: &str) -> String {
        std::fs::read_to_string(self.cluster.dir().join(name).join("log.txt")).unwrap()
    }

    pub fn cairn<S: AsRef<std::ffi::OsStr>>(&self, args: &[S]) -> Output {
        Command::new(cairn()).arg("--cluster").arg(self.cluster.dir()).args(args).output().unwrap()
    }

    pub fn ok<S: AsRef<std::ffi::OsStr>>(&self, args: &[S]) -> Vec<u8> {
        let out = self.cairn(args);
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
        out.stdout
    }

    /// One master and one chunkserver, which has the only replica of each file.
    pub fn smallest() -> TestCluster {
        let c = TestCluster::start(1, 1);
        c.ok(&["admin", "policy", "/", "--replication", "1"]);
        c
    }

    /// A command to be run in this directory.
    pub fn within(&self, dir: &Path, args: &[&str]) -> Command {
        let mut command = Command::new(cairn());
        command.arg("--cluster").arg(self.cluster.dir()).args(args).current_dir(dir);
        command
    }

    /// The command must fail, with a message that contains `why`.
    #[track_caller]
    pub fn refused(&self, dir: &Path, args: &[&str], why: &str) -> Output {
        let out = self.within(dir, args).output().unwrap();
        let said = String::from_utf8_lossy(&out.stderr).into_owned();
        assert_eq!(out.status.code(), Some(1), "{args:?}: {said}");
        assert!(said.contains(why), "{args:?}: {said}");
        out
    }

    #[track_caller]
    pub fn done(&self, dir: &Path, args: &[&str]) -> Vec<u8> {
        let out = self.within(dir, args).output().unwrap();
        assert!(out.status.success(), "{args:?}: {}", String::from_utf8_lossy(&out.stderr));
        out.stdout
    }
}
