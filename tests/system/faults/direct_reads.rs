//! Clients on the machine of a chunkserver read its files themselves. They must never read data that is older
//! than an acknowledged write: not if the server was killed and replaced at once, not if it is stopped and
//! its lease has ended, and not if the data was overwritten a moment ago.

mod hung_disk;

use client::{Client, FileReader};
use ops::cluster::{Cluster, Security, Spec, signal};
use std::path::Path;
use std::time::{Duration, Instant};

/// So large that the data is not stored in the log, but in extents, where clients can read it.
const BYTES: usize = 256 * 1024;

/// A little more than the time that the masters wait for stores after a start.
const GRACE: Duration = Duration::from_millis(3000);

struct DirectReadCluster {
    cluster: Cluster,
    writer: Client,
    reader: Client,
    _dir: tempfile::TempDir,
}

async fn start() -> DirectReadCluster {
    start_with(Security::Open).await
}

async fn start_with(security: Security) -> DirectReadCluster {
    let dir = tempfile::TempDir::new().unwrap();
    let binary = Path::new(env!("CARGO_BIN_EXE_cairn"));
    let spec = Spec { security, ..Spec::small(1, 3) };
    let mut cluster = Cluster::open(&dir.path().join("c"), &spec, binary).unwrap();
    cluster.start_all().unwrap();
    let writer = cluster.wait_until_healthy().await.unwrap();
    // A new leader first waits for stores that it has not heard from yet.
    tokio::time::sleep(GRACE).await;
    let reader = Client::connect(cluster.client_config().unwrap()).await.unwrap();
    DirectReadCluster { cluster, writer, reader, _dir: dir }
}

impl DirectReadCluster {
    /// A file that clients read from a server's disk by now, and that server.
    async fn read_here(&self, path: &[u8]) -> (FileReader, String) {
        self.writer.create_with(path, &vec![1; BYTES]).await.unwrap();
        let file = self.reader.open(path).await.unwrap();
        let end = Instant::now() + Duration::from_secs(20);
        loop {
            let before = self.reader.bytes_read_here();
            assert!(file.read_at(0, BYTES as u64).await.unwrap() == vec![1; BYTES]);
            if self.reader.bytes_read_here() == before + BYTES as u64 {
                break;
            }
            assert!(Instant::now() < end, "it is read through a connection");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let id = self.writer.lookup(path).await.unwrap().file;
        let layout = self.writer.layout(id).await.unwrap();
        let config = &layout.chunks()[0].config;
        let first = config.members[config.handle.0 as usize % config.members.len()];
        let names = self.cluster.names().unwrap();
        let served =
            |name: &&String| name.starts_with("cs") && self.cluster.store(name).unwrap() == Some(first);
        (file, names.iter().find(served).expect("a server has this store").clone())
    }

    /// Overwrites the file and reads it, repeatedly.
    async fn overwrite(&self, path: &[u8], file: &FileReader) {
        for n in 2..12u8 {
            self.writer.write_at(path, 0, &vec![n; BYTES]).await.unwrap();
            let read = file.read_at(0, BYTES as u64).await.unwrap();
            let old = read.iter().filter(|byte| **byte != n).count();
            assert_eq!(old, 0, "data from before write {n}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overwritten_data_is_not_read() {
    let running = start().await;
    let (file, _) = running.read_here(b"/written").await;
    running.overwrite(b"/written", &file).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_of_a_dead_server_are_not_read() {
    // With certificates, clients need a ticket for these files.
    for security in [Security::Open, Security::Closed] {
        let running = start_with(security).await;
        let (file, server) = running.read_here(b"/dead").await;
        let began = Instant::now();
        signal(running.cluster.worker_pid(&server).unwrap(), "KILL").unwrap();
        running.writer.write_at(b"/dead", 0, &vec![2; BYTES]).await.unwrap();
        // According to its validity table, its lease is still valid for a while.
        let took = began.elapsed();
        println!("written over {took:?} after {server} has died");
        assert!(
            file.read_at(0, BYTES as u64).await.unwrap() == vec![2; BYTES],
            "{took:?} after {server} has died"
        );
        running.overwrite(b"/dead", &file).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_of_a_stopped_server_are_not_read_after_its_session() {
    let running = start().await;
    let (file, server) = running.read_here(b"/still").await;
    let worker = running.cluster.worker_pid(&server).unwrap();
    signal(worker, "STOP").unwrap();
    // This waits until the server's lease has ended, and then succeeds.
    running.writer.write_at(b"/still", 0, &vec![2; BYTES]).await.unwrap();
    assert!(file.read_at(0, BYTES as u64).await.unwrap() == vec![2; BYTES], "{server} is stopped");
    running.overwrite(b"/still", &file).await;
    signal(worker, "CONT").unwrap();
    running.overwrite(b"/still", &file).await;
}

/// Number of files below a directory that this process has open.
fn open_below(dir: &Path) -> usize {
    let files = std::fs::read_dir("/proc/self/fd").unwrap();
    let below = |entry: std::io::Result<std::fs::DirEntry>| {
        std::fs::read_link(entry.ok()?.path()).ok().filter(|path| path.starts_with(dir))
    };
    files.filter_map(below).count()
}

/// So the server's disk can be unmounted, although clients on this machine continue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_close_the_files_of_a_dead_server() {
    let running = start().await;
    let (_file, server) = running.read_here(b"/closed").await;
    let data = running.cluster.dir().join(&server).join("data").canonicalize().unwrap();
    assert!(open_below(&data) > 0);
    signal(running.cluster.worker_pid(&server).unwrap(), "KILL").unwrap();
    let end = Instant::now() + Duration::from_secs(20);
    while open_below(&data) > 0 {
        assert!(Instant::now() < end, "files of {server} are still open");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
