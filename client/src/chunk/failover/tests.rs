use crate::chunk::Contact;
use crate::support::fakes;
use crate::{Client, Config};
use bytes::Bytes;
use client_core::reachability::Failover;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::wire::{ChunkConfig, StoreInfo, decode};
use common::{ClusterId, Code, PeerIdentity, Serial, StoreId, Time};
use common_net::{Frame, Handler, Reply, ReplyFuture, serve};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio::net::TcpListener;

const CLUSTER: ClusterId = ClusterId(5);

enum Fake {
    /// A master that accepts only the third store as the new primary.
    Master { stores: Vec<StoreInfo>, config: Mutex<ChunkConfig> },
    /// A store that gets no larger payload than this.
    Store { bytes_max: usize },
    /// Another store, which has got the port of one that is down.
    Successor,
}

fn as_master(frame: &Frame, stores: &[StoreInfo], config: &mut ChunkConfig) -> MasterReply {
    match decode(&frame.body).unwrap() {
        MasterRequest::Stores => MasterReply::Stores { version: 1, stores: stores.to_vec() },
        MasterRequest::PrimarySilent { epoch, .. } if !stores[0].up => {
            config.epoch = epoch.next();
            config.primary = StoreId(3);
            MasterReply::Config(config.clone())
        }
        MasterRequest::Config { .. } | MasterRequest::PrimarySilent { .. } => {
            MasterReply::Config(config.clone())
        }
        MasterRequest::PrimaryUnreachable { epoch, to: to @ StoreId(3), .. } => {
            config.epoch = epoch.next();
            config.primary = to;
            MasterReply::Config(config.clone())
        }
        _ => MasterReply::refused(Code::BadBody, "as from an earlier build"),
    }
}

fn as_store(frame: &Frame) -> ClientChunkReply {
    match decode(&frame.body).unwrap() {
        ClientChunk::Push { .. } => ClientChunkReply::Staged,
        ClientChunk::Write { .. } => {
            ClientChunkReply::Written { offset: 0, len: 6, serial: Serial(1), replicas: 3 }
        }
        _ => ClientChunkReply::Refused(Code::Unexpected.into()),
    }
}

impl Handler for Fake {
    type State = ();

    fn connected(&self, _: &PeerIdentity) {}

    fn handle(&self, _: &mut (), frame: Frame) -> ReplyFuture {
        let reply = match self {
            Fake::Master { stores, config } => {
                Reply::new(as_master(&frame, stores, &mut config.lock().unwrap()), vec![])
            }
            Fake::Store { bytes_max } if frame.payload.len() > *bytes_max => {
                return Box::pin(std::future::pending());
            }
            Fake::Store { .. } => Reply::new(as_store(&frame), vec![]),
            Fake::Successor => Reply::new(ClientChunkReply::Refused(Code::NoSuchStore.into()), vec![]),
        };
        Box::pin(std::future::ready(reply))
    }
}

async fn start(fake: Fake) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(serve(listener, CLUSTER, Arc::new(fake)));
    addr
}

/// A client, and a chunk whose primary has this address, and whose other replicas are healthy.
async fn chunk_led_by(primary: SocketAddr, is_up: bool) -> (Client, ChunkConfig) {
    let MasterReply::Stores { mut stores, .. } = fakes::stores(primary) else { unreachable!() };
    let addr = start(Fake::Store { bytes_max: usize::MAX }).await;
    let others = [2, 3].map(|id| StoreInfo { store: StoreId(id), addr, ..stores[0].clone() });
    stores.extend(others);
    stores[0].up = is_up;
    let config = ChunkConfig { members: (1..=3).map(StoreId).collect(), ..fakes::config(7) };
    let master = start(Fake::Master { stores, config: Mutex::new(config.clone()) }).await;
    let settings = Config { cluster: Some(CLUSTER), ..Config::new(vec![master.to_string()]) };
    (Client::connect(settings).await.unwrap(), config)
}

async fn write_past(primary: SocketAddr, is_up: bool, len: usize) -> Client {
    let (client, mut config) = chunk_led_by(primary, is_up).await;
    client.inner.io.write_chunk(&mut config, None, Bytes::from(vec![1_u8; len])).await.unwrap();
    assert_eq!(config.primary, StoreId(3));
    client
}

#[tokio::test]
async fn writes_leave_a_primary_with_a_closed_port_lost_packets_or_a_wrong_mtu() {
    let closed = SocketAddr::from(([127, 0, 0, 1], 1));
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let narrow = start(Fake::Store { bytes_max: 1400 }).await;
    let primaries = [closed, silent.local_addr().unwrap(), narrow];
    let writes =
        primaries.into_iter().flat_map(|addr| [3000, 100_000].map(|len| write_past(addr, true, len)));
    for client in futures::future::join_all(writes).await {
        assert!(client.inner.io.conns.is_marked(StoreId(1)));
    }
}

/// Without a report, the masters would replace the primary only when it counts as dead.
#[tokio::test]
async fn writes_report_a_dead_primary_whose_port_another_store_has_got() {
    let successor = start(Fake::Successor).await;
    for len in [3000, 100_000] {
        write_past(successor, false, len).await;
    }
}

/// Probes fail, too, while a client does not know the authority of a healthy store.
#[tokio::test]
async fn a_live_primary_that_the_client_does_not_recognize_keeps_its_role() {
    for (contact, primary) in [(Contact::Unrecognized, StoreId(1)), (Contact::Unreachable, StoreId(3))] {
        let (client, mut config) = chunk_led_by(SocketAddr::from(([127, 0, 0, 1], 1)), true).await;
        let io = &client.inner.io;
        let mut since_long = Failover::new(Time::default());
        io.refresh_config(&mut config, 0, contact, &mut since_long, io.masters.deadline()).await.unwrap();
        assert_eq!(config.primary, primary);
    }
}
