//! One cluster for all tests of a program that change nothing but a directory of their own.

use super::test_cluster::{connect, start_servers};
use super::{cairn, runtime};
use client::{Client, Config};
use ops::cluster::{Cluster, Spec};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{LazyLock, mpsc};
use tempfile::TempDir;

/// The cluster's directory, and the configuration of its clients. The first test that needs them starts the
/// servers.
static CLUSTER: LazyLock<(PathBuf, Config)> = LazyLock::new(|| {
    let (started, wait) = mpsc::channel();
    // Servers end with the thread that has started them, so this one lives as long as the program.
    std::thread::spawn(move || {
        let dir = TempDir::new().unwrap().keep();
        #[expect(clippy::zombie_processes, reason = "it ends after this program")]
        let _remover = remove_at_exit(&dir);
        let mut cluster = Cluster::open(&dir.join("c"), &Spec::small(1, 3), &cairn()).unwrap();
        let runtime = runtime();
        start_servers(&mut cluster, &runtime);
        started.send((cluster.dir().to_owned(), cluster.client_config().unwrap())).unwrap();
        loop {
            std::thread::park();
        }
    });
    wait.recv().expect("the shared cluster does not start")
});

/// Starts a shell that removes a directory when this program has ended, which closes the shell's input. The
/// servers may still create files for a moment.
fn remove_at_exit(dir: &Path) -> Child {
    let script = "trap '' INT; read _; for _ in 1 2 3 4 5; do rm -rf \"$0\" && break; sleep 1; done";
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).arg(dir).stdin(Stdio::piped());
    shell.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
}

/// A directory of the shared cluster that belongs to one test.
pub struct SharedDirectory {
    path: String,
}

impl SharedDirectory {
    /// The local directory of the cluster, for `--cluster`.
    pub fn dir(&self) -> &Path {
        &CLUSTER.0
    }

    /// The path in the cluster of a name in this directory, or of the directory itself if the name is empty.
    pub fn path(&self, name: &str) -> String {
        if name.is_empty() { self.path.clone() } else { format!("{}/{name}", self.path) }
    }
}

/// A new directory in the shared cluster, and a client.
pub struct SharedClient {
    pub cluster: SharedDirectory,
    pub runtime: tokio::runtime::Runtime,
    pub client: Client,
}

impl SharedClient {
    pub fn new() -> SharedClient {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let path = format!("/test{}", NEXT.fetch_add(1, Ordering::Relaxed));
        let runtime = runtime();
        let client = runtime.block_on(connect(CLUSTER.1.clone()));
        runtime.block_on(client.mkdir(path.as_bytes(), false, 0o755)).unwrap();
        SharedClient { cluster: SharedDirectory { path }, runtime, client }
    }

    /// The path in the cluster of a name in the test's directory.
    pub fn path(&self, name: &str) -> Vec<u8> {
        self.cluster.path(name).into_bytes()
    }

    /// Connects another client.
    pub async fn other_client(&self) -> Client {
        connect(CLUSTER.1.clone()).await
    }
}
