//! Stores with lanes: connections that change their thread, and a lane that hangs.

#[path = "../../hostile/tunnel.rs"]
mod tunnel;

use crate::HANG;
use crate::faults::metrics::get;
use crate::support::cairn;
use crate::support::files::seeded;
use crate::support::needs::{Need, require};
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use common::limits::PIECE_BYTES_MAX;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::frame::{HEADER_BYTES, Header, Kind};
use common::wire::{self, Caller, ChunkConfig, Hello, Piece};
use common::{ClientId, ClusterId, Code, RequestId, StoreId};
use common_net::Expected;
use ops::cluster::{KilledOnDrop, Security, Spec};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, VecDeque};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Instant;

const MOVES: &str = "cairn_store_lane_moves_total";

/// Stops one thread until this program ends, by `PTRACE_SEIZE` and `PTRACE_INTERRUPT`.
const STOP_THREAD: &str = "
import ctypes, os, signal, sys
libc = ctypes.CDLL(None, use_errno=True)
for request in (0x4206, 0x4207):
    assert libc.ptrace(request, int(sys.argv[1]), None, None) == 0, os.strerror(ctypes.get_errno())
signal.pause()
";

/// A metric of the only store of a chunkserver, by its HTTP address.
fn metric(http: &str, name: &str) -> f64 {
    let (_, page) = get(http, "/metrics").unwrap();
    let line = page.lines().find(|line| line.starts_with(name)).expect(name);
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

fn http_of(c: &TestCluster, server: &str) -> String {
    c.cluster.chunkserver_config(server).unwrap().http.unwrap()
}

fn read_frame(stream: &mut TcpStream) -> (Header, Vec<u8>, Vec<u8>) {
    let mut head = [0; HEADER_BYTES];
    stream.read_exact(&mut head).unwrap();
    let header = Header::decode(&head).unwrap();
    let mut body = vec![0; (header.body_len + header.payload_len) as usize];
    stream.read_exact(&mut body).unwrap();
    let payload = body.split_off(header.body_len as usize);
    (header, body, payload)
}

/// Connects by TCP, on which a closed cluster keeps TLS. The library would hide a loss by its retries.
fn connect(c: &TestCluster, store: StoreId) -> TcpStream {
    let stores = c.runtime.block_on(c.client.admin().stores()).unwrap();
    let info = stores.iter().find(|info| info.store == store).unwrap();
    let mut stream = TcpStream::connect(info.addr).unwrap();
    if let Some(with) = c.cluster.client_config().unwrap().credentials.get() {
        stream = tunnel::secure(stream, &with, Expected::Server(info.server)).unwrap();
    }
    stream.set_read_timeout(Some(HANG)).unwrap();
    stream.set_write_timeout(Some(HANG)).unwrap();
    stream.write_all(&wire::frame(c.client.cluster_id(), 0, 0, &Hello::new(Caller::Client), 0)).unwrap();
    assert_eq!(read_frame(&mut stream).0.kind, Kind::HelloOk);
    stream
}

/// Sends random requests in one piece, and checks all replies. Reads may overtake one another. The other
/// requests are refused at once, which shows their order, and whether their payload was intact.
fn burst(stream: &mut TcpStream, rng: &mut StdRng, cluster: ClusterId, chunk: &ChunkConfig, data: &[u8]) {
    let mut frames: Vec<u8> = vec![];
    let mut reads: BTreeMap<u64, &[u8]> = BTreeMap::new();
    let mut refusals: VecDeque<(u64, bool)> = VecDeque::new();
    for _ in 0..rng.random_range(1..48_u32) {
        let number: u64 = rng.random();
        let len_max = [100, 5000, 40_000, PIECE_BYTES_MAX][rng.random_range(0..4_usize)];
        let len: usize = rng.random_range(1..=len_max);
        let at: usize = rng.random_range(0..data.len() - len);
        let bytes = &data[at..at + len];
        if rng.random_bool(0.5) {
            let read = ClientChunk::Read {
                handle: chunk.handle,
                offset: at as u64,
                len: len as u32,
                stale: false,
                from_disk: Default::default(),
            };
            frames.extend(wire::frame(cluster, number, chunk.epoch.0, &read, 0));
            reads.insert(number, bytes);
            continue;
        }
        let is_damaged = rng.random_bool(0.2);
        let mut piece = Piece::of(bytes);
        piece.crcs[0] ^= u32::from(is_damaged);
        let request = RequestId { client: ClientId(1), seq: 1 };
        // No client may write to a strip.
        let handle = chunk.handle.strip(0);
        let push = ClientChunk::Push { request, handle, index: 0, total: len as u32, chain: vec![], piece };
        frames.extend(wire::frame(cluster, number, 0, &push, len));
        frames.extend_from_slice(bytes);
        refusals.push_back((number, is_damaged));
    }
    stream.write_all(&frames).unwrap();

    for _ in 0..reads.len() + refusals.len() {
        let (header, body, payload) = read_frame(stream);
        match (reads.remove(&header.request), wire::decode::<ClientChunkReply>(&body).unwrap()) {
            (Some(bytes), ClientChunkReply::Data { .. }) => {
                assert!(payload == bytes, "a read has wrong data")
            }
            (None, ClientChunkReply::Refused(refusal)) => {
                assert_eq!(refusals.pop_front(), Some((header.request, refusal.code == Code::BadChecksum)));
            }
            (_, reply) => panic!("{header:?}: {reply:?}"),
        }
    }
}

fn move_connections(security: Security) {
    let seed: u64 = std::env::var("SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    println!("SEED={seed}");
    let dir = tempfile::TempDir::new().unwrap();
    let forced = dir.path().join("cairn");
    std::fs::write(
        &forced,
        format!("#!/bin/sh\nexport CAIRN_LANES=2\nexec '{}' \"$@\"\n", cairn().display()),
    )
    .unwrap();
    std::fs::set_permissions(&forced, std::fs::Permissions::from_mode(0o755)).unwrap();
    let c = TestCluster::start_by(&forced, Spec { security, ..Spec::small(1, 3) });

    // This data passes the lanes of the whole chain.
    let data = seeded(8 << 20, seed);
    let chunk = c.runtime.block_on(async {
        c.client.write("/file", &data).await.unwrap();
        assert!(c.client.read("/file").await.unwrap() == data);
        let file = c.client.lookup(b"/file").await.unwrap().file;
        c.client.layout(file).await.unwrap().chunks()[0].config.clone()
    });

    // Three connections go to each replica. Only they are active, so nearly all further moves are theirs.
    let cluster = c.client.cluster_id();
    let began = Instant::now();
    let mut seeds = StdRng::seed_from_u64(seed);
    let load = |mut stream: TcpStream, mut rng: StdRng, http: String| {
        let wanted = metric(&http, MOVES) + 50.0;
        while metric(&http, MOVES) < wanted {
            assert!(began.elapsed() < 2 * HANG, "the connections do not move");
            burst(&mut stream, &mut rng, cluster, &chunk, &data);
        }
    };
    std::thread::scope(|scope| {
        for store in chunk.members.repeat(3) {
            let stream = connect(&c, store);
            let rng = StdRng::seed_from_u64(seeds.random());
            let http = http_of(&c, &c.cluster.server_of(store).unwrap());
            scope.spawn(move || load(stream, rng, http));
        }
    });
    for server in c.cluster.chunkservers().unwrap() {
        assert!(!c.log(&server).contains("closed a connection that"), "{}", c.log(&server));
    }
}

#[test]
fn connections_that_change_their_thread_lose_and_reorder_nothing() {
    move_connections(Security::Open);
    move_connections(Security::Closed);
}

#[test]
fn a_lane_that_hangs_costs_its_store_the_lease() {
    if !require(&[Need::Root, Need::Program("python3")]) {
        return;
    }
    let c = TestCluster::start_with(1, 3, "lanes = 2\n");
    let store = c.cluster.store("cs1").unwrap().unwrap();
    let down = || -> Vec<StoreId> {
        let stores = c.runtime.block_on(c.client.admin().stores()).unwrap();
        stores.iter().filter(|info| !info.up).map(|info| info.store).collect()
    };
    let threads = std::fs::read_dir(format!("/proc/{}/task", c.cluster.worker_pid("cs1").unwrap())).unwrap();
    let lane = threads
        .map(Result::unwrap)
        .find(|thread| {
            std::fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name == "lane-1\n")
        })
        .expect("the store has two lanes");

    let mut tracer = KilledOnDrop(
        Command::new("python3").args(["-c", STOP_THREAD]).arg(lane.file_name()).spawn().unwrap(),
    );
    until("the store keeps its lease", || {
        assert_eq!(tracer.0.try_wait().unwrap(), None, "the lane could not be stopped");
        down() == [store]
    });
    let http = http_of(&c, "cs1");
    until("the server still calls itself ready", || get(&http, "/readyz").unwrap().0 == 503);

    drop(tracer);
    until("the store does not return", || down().is_empty());
}
