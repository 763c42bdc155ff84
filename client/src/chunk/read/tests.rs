use crate::support::fakes;
use crate::{Client, Config};
use bytes::Bytes;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::wire::frame::Kind;
use common::wire::{ChunkConfig, Piece, StoreInfo, decode};
use common::{ClusterId, Code, Epoch, PeerIdentity, StoreId};
use common_net::{Frame, Handler, Reply, ReplyFuture, serve};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;

const CHUNK: u8 = 7;
const FORK: u8 = 8;
const EPOCH: Epoch = Epoch(3);

/// A master and three stores at one address. Each byte of a chunk is its handle.
struct Fake {
    addr: SocketAddr,
    read_time: Duration,
}

fn present(handle: u8) -> ChunkConfig {
    ChunkConfig { epoch: EPOCH, members: (1..=3).map(StoreId).collect(), ..fakes::config(handle.into()) }
}

fn outdated() -> ChunkConfig {
    fakes::config(CHUNK.into())
}

impl Fake {
    fn as_master(&self, request: MasterRequest) -> MasterReply {
        match request {
            MasterRequest::Stores => {
                let MasterReply::Stores { version, stores } = fakes::stores(self.addr) else {
                    unreachable!()
                };
                let stores =
                    (1..=3).map(|id| StoreInfo { store: StoreId(id), ..stores[0].clone() }).collect();
                MasterReply::Stores { version, stores }
            }
            MasterRequest::Config { snapshot: 1.., .. } => MasterReply::Config(present(FORK)),
            MasterRequest::Config { .. } | MasterRequest::PrimarySilent { .. } => {
                MasterReply::Config(present(CHUNK))
            }
            _ => MasterReply::refused(Code::Unexpected, "no reader needs it"),
        }
    }
}

fn as_store(frame: &Frame) -> Reply {
    if frame.header.epoch != EPOCH.0 {
        return Reply::new(ClientChunkReply::Refused(Code::StaleEpoch.into()), vec![]);
    }
    let ClientChunk::Read { handle, len, .. } = decode(&frame.body).unwrap() else { panic!("it is no read") };
    let data = Bytes::from(vec![handle.0 as u8; len as usize]);
    Reply::new(ClientChunkReply::Data { pieces: vec![Piece::of(&data)] }, vec![data])
}

impl Handler for Fake {
    type State = ();

    fn connected(&self, _: &PeerIdentity) {}

    fn handle(&self, _: &mut (), frame: Frame) -> ReplyFuture {
        if frame.header.kind != Kind::ClientChunk {
            let reply = self.as_master(decode(&frame.body).unwrap());
            return Box::pin(async { Reply::new(reply, vec![]) });
        }
        let read_time = self.read_time;
        Box::pin(async move {
            tokio::time::sleep(read_time).await;
            as_store(&frame)
        })
    }
}

async fn start(read_time: Duration) -> Client {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(serve(listener, ClusterId(5), Arc::new(Fake { addr, read_time })));
    let config =
        Config { cluster: Some(ClusterId(5)), reads_here: false, ..Config::new(vec![addr.to_string()]) };
    let client = Client::connect(config).await.unwrap();
    client.inner.io.stores().await.unwrap();
    client
}

#[tokio::test]
async fn only_the_first_read_of_a_moved_chunk_is_repeated_and_a_snapshot_keeps_its_data() {
    let client = start(Duration::ZERO).await;
    let io = &client.inner.io;
    for _ in 0..20 {
        for (snapshot, byte) in [(0, CHUNK), (1, FORK)] {
            assert_eq!(io.read_chunk(&outdated(), snapshot, 0, 1).await.unwrap().concat(), [byte]);
        }
    }
    assert_eq!(io.repeated_requests().retries, 2);
}

#[tokio::test]
async fn busy_stores_do_not_get_each_read_several_times() {
    let client = start(Duration::from_millis(300)).await;
    let io = &client.inner.io;
    let config = present(CHUNK);
    let reads = (0..100).map(|offset| io.read_chunk(&config, 0, offset, 1));
    futures::future::try_join_all(reads).await.unwrap();
    let hedges = io.repeated_requests().hedged_reads;
    assert!(hedges <= 32 + 100 / 20, "{hedges} hedges");
}

#[tokio::test]
async fn replicas_take_turns_by_runs() {
    let client = start(Duration::ZERO).await;
    let first = |fragment: u64| client.inner.io.read_order(&present(CHUNK), fragment << 18, 1 << 18, 0)[0];
    assert_eq!([0, 1, 15, 16, 31, 32].map(first), [2, 2, 2, 3, 3, 1].map(StoreId));
}
