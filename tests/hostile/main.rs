//! Sends hostile frames to every port of a cluster of real processes. `FRAMES=n` sets their number.
//!
//! There are two kinds. Well-formed messages with random contents must be decoded, judged and answered. A
//! valid request follows them on the same connection, and its answer shows that this was done. Bytes that are
//! no message must make the server close the connection.
//!
//! Servers of a cluster without certificates trust their network, so no message to them names the one file
//! that must survive: a well-formed request to delete it would be carried out. In a closed cluster
//! (`members.rs`) these requests come from members that may not change the file.

mod frames;
mod members;
mod objects;
mod tunnel;

use common::wire::client_chunk::ClientChunk;
use common::wire::client_master::MasterRequest;
use common::wire::frame::{HEADER_BYTES, Header, Kind};
use common::wire::local::{ANSWER_BYTES, FileRequest, socket_name};
use common::wire::{self, Caller, Hello};
use common::*;
use frames::Hostile;
use ops::cluster::{Cluster, Security, Spec};
use rand::RngExt;
use rand::seq::IndexedRandom;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as SocketName, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};

/// How much a process may grow during the test, in KiB. This allows for caches and buffers, but not for a
/// leak.
const GROWTH_KIB_MAX: u64 = 150_000;
/// Time limit for each answer of a server.
const ANSWER_LIMIT: Duration = Duration::from_secs(20);
/// The request number of the valid request after the well-formed frames.
const LAST: u64 = 0x1a57;

/// Starts one master and three chunkservers without certificates, and connects a well-behaved client.
fn begin(dir: &Path) -> (tokio::runtime::Runtime, Cluster, client::Client) {
    begin_as(dir, Spec { security: Security::Open, ..Spec::small(1, 3) })
}

fn begin_as(dir: &Path, spec: Spec) -> (tokio::runtime::Runtime, Cluster, client::Client) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let binary = Path::new(env!("CARGO_BIN_EXE_cairn"));
    let mut servers = Cluster::open(&dir.join("c"), &spec, binary).unwrap();
    servers.start_all().unwrap();
    let client = runtime.block_on(servers.wait_until_healthy()).unwrap();
    (runtime, servers, client)
}

fn frames_and_seed() -> (u64, u64) {
    let number = |name, default| std::env::var(name).ok().and_then(|v| v.parse().ok()).unwrap_or(default);
    let frames = number("FRAMES", 100_000);
    let seed = number("SEED", 21);
    println!("seed {seed}, {frames} well-formed frames");
    (frames, seed)
}

#[test]
fn hostile_frames_do_no_harm_to_any_port() {
    let (frames, seed) = frames_and_seed();
    let dir = tempfile::TempDir::new().unwrap();
    let (runtime, mut servers, client) = begin(dir.path());
    runtime.block_on(client.create_with(b"/kept", b"kept")).unwrap();
    let kept = runtime.block_on(client.lookup(b"/kept")).unwrap();
    let layout = runtime.block_on(client.layout(kept.file)).unwrap();
    let file = servers.client_file().unwrap();
    let cluster = ClusterId(u64::from_str_radix(&file.cluster, 16).unwrap());
    let mut hostile = Hostile::new(seed, cluster, kept.file, layout.chunks()[0].config.handle);
    let stores = runtime.block_on(client.admin().stores()).unwrap();
    let mut ports: Vec<(SocketAddr, bool)> = stores.iter().map(|s| (s.addr, false)).collect();
    ports.extend(file.masters.iter().map(|m| (m.parse().unwrap(), true)));
    let before: Vec<(u32, u64)> = pids(&servers).into_iter().map(|pid| (pid, resident(pid))).collect();
    let mut understood = 0;
    let mut garbage = 0;
    while understood < frames {
        let (addr, master) = *ports.choose(&mut hostile.rng).unwrap();
        let many = hostile.rng.random_range(1..500);
        if let Err(why) = hostile.visit_as_anybody(addr, master, many) {
            let logs = logs(&servers);
            panic!("{addr}, after {understood} frames: {why}\n{logs}");
        }
        understood += many;
        let many = hostile.rng.random_range(1..50);
        hostile.insult(addr, many);
        garbage += many;
        let neighbour = stores.choose(&mut hostile.rng).unwrap().store;
        hostile.pry(neighbour);
        if let Some(dead) = servers.take_exited() {
            let logs = logs(&servers);
            panic!("{dead} has died after {understood} frames\n{}", logs);
        }
    }
    println!("{understood} frames decoded, {garbage} pieces of garbage sent");
    for (pid, before) in before {
        let now = resident(pid);
        println!("process {pid} had {before} KiB and has {now}");
        assert!(now < before + GROWTH_KIB_MAX, "process {pid} grew from {before} to {now} KiB");
    }
    let now = runtime.block_on(async { client.open(b"/kept").await?.read_at(0, 99).await });
    assert_eq!(now.unwrap(), b"kept");
    let logs = logs(&servers);
    assert!(!logs.contains("panicked"), "{logs}");
}

/// A client that sends many requests and reads no answers must use little of the server's memory, and must
/// not delay others.
#[test]
fn a_client_that_reads_no_answers_uses_little_memory() {
    const CALLERS: u64 = 4;
    const QUESTIONS: u64 = 4000;
    const MIB: usize = 1024 * 1024;
    /// For each client: the limit, the batch that is being written to the socket, and what is read when the
    /// limit is exceeded.
    const GROWTH_KIB_MAX: u64 = CALLERS * 3 * limits::CONN_ANSWERS_BYTES_MAX as u64 / 1024;
    let dir = tempfile::TempDir::new().unwrap();
    let (runtime, servers, client) = begin(dir.path());
    let bytes: Vec<u8> = (0..MIB).map(|n| n as u8).collect();
    runtime.block_on(client.create_with(b"/read", &bytes)).unwrap();
    let file = runtime.block_on(client.lookup(b"/read")).unwrap().file;
    let handle = runtime.block_on(client.layout(file)).unwrap().chunks()[0].config.handle;
    let stores = runtime.block_on(client.admin().stores()).unwrap();
    let addr = stores[0].addr;
    let cluster = ClusterId(u64::from_str_radix(&servers.client_file().unwrap().cluster, 16).unwrap());
    let before: Vec<(u32, u64)> = pids(&servers).into_iter().map(|pid| (pid, resident(pid))).collect();
    let grown = || before.iter().map(|(pid, before)| resident(*pid).saturating_sub(*before)).max().unwrap();
    let len = limits::PIECE_BYTES_MAX as u32;
    let ask = |caller| {
        let mut stream = dial(addr, caller % 2 == 0);
        stream.set_write_timeout(Some(Duration::from_secs(2))).unwrap();
        let mut all = wire::frame(cluster, 0, 0, &Hello::new(Caller::Client), 0);
        for n in 0..QUESTIONS {
            all.extend(wire::frame(
                cluster,
                n + 1,
                0,
                &ClientChunk::Read { handle, offset: 0, len, stale: true, from_disk: Default::default() },
                0,
            ));
        }
        // The server may stop reading before everything is sent.
        let _ = stream.write_all(&all);
        stream
    };
    let callers: Vec<TcpStream> = (0..CALLERS).map(ask).collect();
    let began = std::time::Instant::now();
    let mut most = 0;
    while began.elapsed() < Duration::from_secs(2) {
        let again = runtime.block_on(async { client.open(b"/read").await?.read_at(0, MIB as u64).await });
        assert!(again.unwrap() == bytes, "other clients must get their answers meanwhile");
        most = most.max(grown());
    }
    println!("a server grew by {most} KiB at most");
    assert!(most < GROWTH_KIB_MAX);
    // The server has not closed these connections: a client that reads after all gets all answers.
    for stream in callers {
        stream.set_read_timeout(Some(ANSWER_LIMIT)).unwrap();
        let mut answers = std::io::BufReader::with_capacity(MIB, stream);
        let mut head = [0; HEADER_BYTES];
        let mut last = 0;
        while last < QUESTIONS {
            answers.read_exact(&mut head).unwrap();
            let header = Header::decode(&head).unwrap();
            last = last.max(header.request);
            let rest = u64::from(header.body_len) + u64::from(header.payload_len);
            std::io::copy(&mut (&mut answers).take(rest), &mut std::io::sink()).unwrap();
        }
    }
}

impl Hostile {
    /// Sends well-formed or random bytes to the socket for clients on the same machine. The server must
    /// answer, or close the connection.
    fn pry(&mut self, store: StoreId) {
        let name = SocketName::from_abstract_name(socket_name(self.cluster, store)).unwrap();
        let mut stream = UnixStream::connect_addr(&name).unwrap();
        stream.set_read_timeout(Some(ANSWER_LIMIT)).unwrap();
        let mut bytes = match self.rng.random_range(0..3) {
            0 => FileRequest::Segment(self.number() as u32).encode().to_vec(),
            1 => FileRequest::ValidityTable.encode().to_vec(),
            _ => (0..self.rng.random_range(0..40)).map(|_| self.rng.random()).collect(),
        };
        if self.flag() {
            let more = self.rng.random_range(0..20);
            bytes.extend((0..more).map(|_| self.rng.random::<u8>()));
        }
        // The server may have closed the connection already.
        let _ = stream.write_all(&bytes);
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let mut answer = vec![];
        if let Err(why) = stream.read_to_end(&mut answer) {
            assert_ne!(
                why.kind(),
                std::io::ErrorKind::WouldBlock,
                "the server neither answers nor closes the connection"
            );
        }
        assert!(answer.len() <= ANSWER_BYTES, "{answer:?}");
    }

    /// Sends well-formed messages to a server that believes what callers say about themselves.
    fn visit_as_anybody(&mut self, addr: SocketAddr, master: bool, many: u64) -> Result<(), String> {
        let callers = [
            Caller::Client,
            Caller::Store(StoreId(self.rng.random_range(0..5))),
            Caller::Server,
            Caller::Master(self.rng.random_range(0..4)),
        ];
        // Stores accept messages between stores only from stores.
        let caller = if master { callers.choose(&mut self.rng).unwrap() } else { &callers[1] }.clone();
        let store = matches!(caller, Caller::Store(_));
        let frames = (0..many).map(|_| match (master, self.rng.random()) {
            (true, true) if store => self.store_request(),
            (true, _) => self.master_request(),
            (false, true) => self.client_chunk(),
            (false, false) => self.peer(),
        });
        let frames = frames.collect::<Vec<_>>().concat();
        let stream = dial(addr, self.flag());
        self.visit(stream, caller, master, &frames)
    }

    /// Sends well-formed messages, and then a request whose answer shows that all were decoded.
    fn visit(&self, stream: TcpStream, caller: Caller, master: bool, frames: &[u8]) -> Result<(), String> {
        let hello = wire::frame(self.cluster, 0, 0, &Hello::new(caller), 0);
        let last = if master {
            self.frame(LAST, &MasterRequest::Status, &[])
        } else {
            self.frame(LAST, &ClientChunk::Stat { handle: ChunkHandle::HOLE }, &[])
        };
        let bytes = [&hello, frames, &last].concat();
        let mut writer = stream.try_clone().unwrap();
        // Answers are read while frames are still being written, so that no buffer fills up.
        let writer = std::thread::spawn(move || writer.write_all(&bytes));
        let answered = answers_until_last(stream);
        writer.join().unwrap().map_err(|e| format!("hung up on well-formed frames: {e}"))?;
        answered.map_err(|e| format!("the last question was not answered: {e}"))
    }

    /// Sends bytes that are no message. The server must close the connection, with or without an answer.
    fn insult(&mut self, addr: SocketAddr, many: u64) {
        let mut stream = dial(addr, self.flag());
        if self.rng.random_bool(0.9) {
            stream.write_all(&wire::frame(self.cluster, 0, 0, &Hello::new(Caller::Client), 0)).unwrap();
        }
        for _ in 0..many {
            let frame = self.garbage();
            // The server may have closed the connection already, as it should.
            if stream.write_all(&frame).is_err() {
                break;
            }
        }
        let _ = stream.set_read_timeout(Some(Duration::from_millis(1)));
        let _ = stream.read(&mut [0; 4096]);
    }
}

/// Connects like a client on the same machine, or like one on another.
fn dial(addr: SocketAddr, near: bool) -> TcpStream {
    if !near {
        return TcpStream::connect(addr).unwrap();
    }
    // This does not wait, so it fails while the queue of a busy server is full. Clients use TCP then.
    let end = Instant::now() + ANSWER_LIMIT;
    let stream = loop {
        match common_net::local_socket::connect(addr) {
            Some(stream) => break stream,
            None => assert!(Instant::now() < end, "the server accepts no local connections"),
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    stream.set_nonblocking(false).unwrap();
    stream
}

/// Reads answers up to that of the last request.
fn answers_until_last(stream: TcpStream) -> Result<(), String> {
    stream.set_read_timeout(Some(ANSWER_LIMIT)).unwrap();
    let mut stream = std::io::BufReader::new(stream);
    loop {
        let mut head = [0; HEADER_BYTES];
        stream.read_exact(&mut head).map_err(|e| e.to_string())?;
        let header = Header::decode(&head).unwrap();
        let mut rest = vec![0; (header.body_len + header.payload_len) as usize];
        stream.read_exact(&mut rest).map_err(|e| e.to_string())?;
        if header.request == LAST {
            return Ok(());
        }
        if header.kind == Kind::Refused && header.request == 0 {
            let refusal: Refusal = wire::decode(&rest[..header.body_len as usize]).unwrap();
            return Err(format!("hung up on well-formed frames: {refusal}"));
        }
    }
}

/// The logs of all servers.
fn logs(cluster: &Cluster) -> String {
    let log = |name: String| std::fs::read_to_string(cluster.dir().join(name).join("log.txt")).unwrap();
    cluster.names().unwrap().into_iter().map(log).collect()
}

/// The processes that do the work, not their parents.
fn pids(cluster: &Cluster) -> Vec<u32> {
    let all = cluster.processes.iter().map(|p| p.child.id());
    all.map(|pid| ops::cluster::child_of(pid).unwrap_or(pid)).collect()
}

fn resident(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|l| l.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}
