//! Connections of the data ports by TLS.

use crate::io::buffers::AlignedBuf;
use crate::io::disk::Engine;
use crate::io::socket::{Listener, Sock};
use crate::shard::reader::FrameReader;
use bytes::Bytes;
use common::limits::PIECE_BYTES_MAX;
use common::wire::client_chunk::ClientChunk;
use common::wire::{self, Piece};
use common::{ChunkHandle, ClientNumber, ClusterId, PeerIdentity, Principal, RequestId, ServerId};
use common_net::{Authority, Credential, Expected};
use std::future::Future;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

const CLUSTER: ClusterId = ClusterId(0xaa);
const LIMIT: Duration = Duration::from_secs(30);
const SERVER: Principal = Principal::Server(ServerId(1));
const ENGINES: [Engine; 2] = [Engine::Uring, Engine::Threads];

fn credential(authority: &Authority, who: Principal) -> Arc<Credential> {
    Credential::of(&authority.credential(CLUSTER, &[], who).0).unwrap().unwrap()
}

/// Runs a test as a shard runs.
fn run<F: Future>(engine: Engine, test: F) -> F::Output {
    match engine {
        Engine::Uring => tokio_uring::start(test),
        Engine::Threads => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            tokio::task::LocalSet::new().block_on(&runtime, test)
        }
    }
}

fn listen(engine: Engine) -> (Listener, SocketAddr) {
    let port = common_net::listen(([127, 0, 0, 1], 0).into()).unwrap();
    let addr = port.local_addr().unwrap();
    (Listener::new(port, engine).unwrap(), addr)
}

/// Both ends of a connection by TLS to chunkserver 1.
async fn pair(engine: Engine, caller: &Credential, server: &Credential) -> io::Result<(Sock, Sock)> {
    let (listener, addr) = listen(engine);
    let serve = async {
        let sock = Sock::new(listener.accept().await?, engine)?;
        assert!(sock.accept_tls(server).await?, "the caller uses TLS");
        Ok(sock)
    };
    let call = Sock::connect_tls(addr, caller, Expected::Server(ServerId(1)), LIMIT, engine);
    let (caller, served): (_, io::Result<Sock>) = tokio::join!(call, serve);
    Ok((caller?, served?))
}

#[test]
fn data_arrives_whole_and_in_order_whatever_the_sizes_of_its_parts() {
    const LENGTHS: [usize; 9] = [1, 16_384, 16_385, 2, 300, 65_536, 4096, 262_144, 77_777];
    let data: Bytes = (0..2_000_000u32).map(|i| (i ^ (i >> 8)) as u8).collect::<Vec<_>>().into();
    let authority = Authority::new();
    let client = credential(&authority, Principal::Client(ClientNumber(7)));
    let server = credential(&authority, SERVER);
    for (engine, all) in ENGINES.into_iter().flat_map(|engine| [(engine, false), (engine, true)]) {
        run(engine, async {
            let (caller, served) = pair(engine, &client, &server).await.unwrap();
            let identity = served.identity(CLUSTER);
            assert!(
                matches!(
                    identity,
                    Some(PeerIdentity::Member { who: Principal::Client(ClientNumber(7)), .. })
                ),
                "{identity:?}"
            );
            // Both directions at once.
            for from in [&caller, &served] {
                let from = from.clone();
                let rest = data.clone();
                tokio::task::spawn_local(async move {
                    let mut at = 0;
                    let mut parts = vec![];
                    for len in LENGTHS.into_iter().cycle() {
                        let end = (at + len).min(rest.len());
                        parts.push(rest.slice(at..end));
                        at = end;
                        if parts.len() == 4 || at == rest.len() {
                            from.send_all(std::mem::take(&mut parts)).await.unwrap();
                        }
                        if at == rest.len() {
                            break;
                        }
                    }
                });
            }
            for sock in [&caller, &served] {
                let mut at = 0;
                for len in LENGTHS.into_iter().rev().cycle() {
                    let len = len.min(data.len() - at);
                    sock.wait_readable().await;
                    let (got, buf) = sock.recv(AlignedBuf::new(len + 3), 3, 3 + len, all).await;
                    let got = got.unwrap();
                    assert!(if all { got == len } else { (1..=len).contains(&got) }, "{got} of {len}");
                    assert!(buf[3..3 + got] == data[at..at + got], "{engine:?}, at {at}");
                    at += got;
                    if at == data.len() {
                        break;
                    }
                }
            }
            caller.close();
            let (end, _) = served.recv(AlignedBuf::new(8), 0, 8, all).await;
            assert!(end.is_err() || end.is_ok_and(|bytes| bytes == 0), "the connection has ended");
        });
    }
}

#[test]
fn a_connection_moves_to_another_thread_with_what_it_has_buffered() {
    let server = credential(&Authority::new(), SERVER);
    for engine in ENGINES {
        let [caller, served] = run(engine, async {
            let (caller, served) = pair(engine, &server, &server).await.unwrap();
            caller.send_all(vec![Bytes::from_static(b"ab"), Bytes::from_static(b"c")]).await.unwrap();
            assert_eq!(served.recv(AlignedBuf::new(1), 0, 1, true).await.0.unwrap(), 1);
            // The timer of the handshake has a clone until its task has ended.
            while std::rc::Rc::strong_count(&caller.tls) > 1 {
                tokio::task::yield_now().await;
            }
            [caller, served].map(|sock| sock.detach().unwrap())
        });
        let other = std::thread::spawn(move || {
            run(engine, async move {
                let [caller, served] = [caller, served].map(|sock| sock.attach(engine).unwrap());
                caller.send_all(vec![Bytes::from_static(b"d")]).await.unwrap();
                let (got, buf) = served.recv(AlignedBuf::new(3), 0, 3, true).await;
                assert_eq!((got.unwrap(), &buf[..3]), (3, &b"bcd"[..]));
            })
        });
        other.join().unwrap();
    }
}

#[test]
fn a_caller_finds_out_that_it_has_reached_another_server() {
    let authority = Authority::new();
    let client = credential(&authority, Principal::Client(ClientNumber(7)));
    let others = [
        ("another chunkserver", credential(&authority, Principal::Server(ServerId(2)))),
        ("a server of another authority", credential(&Authority::new(), SERVER)),
    ];
    for engine in ENGINES {
        for (name, other) in &others {
            let refused = run(engine, pair(engine, &client, other));
            assert!(refused.is_err(), "{name} was taken for the server");
        }
    }
}

#[test]
fn a_silent_process_that_has_taken_the_local_name_of_a_server_does_not_keep_callers_away() {
    let authority = Authority::new();
    let client = credential(&authority, Principal::Client(ClientNumber(7)));
    let server = credential(&authority, SERVER);
    for engine in ENGINES {
        run(engine, async {
            let (listener, addr) = listen(engine);
            let _silent = common_net::local_socket::Listener::new(addr).unwrap();
            let serve = async {
                let sock = Sock::new(listener.accept().await.unwrap(), engine).unwrap();
                sock.accept_tls(&server).await.unwrap()
            };
            let call = Sock::connect_tls(addr, &client, Expected::Server(ServerId(1)), LIMIT, engine);
            let (called, served) = tokio::join!(call, serve);
            assert!(called.is_ok() && served);
        });
    }
}

/// The server must be able to read the greeting of an earlier client, and to answer in plain.
#[test]
fn a_caller_without_tls_is_recognized_and_its_data_stays() {
    let server = credential(&Authority::new(), SERVER);
    for engine in ENGINES {
        run(engine, async {
            let (listener, addr) = listen(engine);
            let caller = Sock::connect(addr, LIMIT, engine).await.unwrap();
            caller.send_all(vec![Bytes::from_static(b"CRN")]).await.unwrap();
            let served = Sock::new(listener.accept().await.unwrap(), engine).unwrap();
            assert!(!served.accept_tls(&server).await.unwrap() && !served.is_tls());
            let (got, buf) = served.recv(AlignedBuf::new(3), 0, 3, true).await;
            assert_eq!((got.unwrap(), &buf[..3]), (3, &b"CRN"[..]));
        });
    }
}

/// CPU time that this thread has used.
fn cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Measures the CPU time of a store in the middle of a chain, with and without TLS. Its thread decrypts and
/// encrypts each byte once, so the difference is the cost of one TLS connection on both sides: at most one
/// CPU-second per GiB.
#[test]
#[ignore = "measures speed: run it alone, in a release build"]
fn a_store_that_passes_data_on_by_tls_uses_little_cpu_time() {
    const BYTES: usize = 4 << 30;
    let authority = Authority::new();
    let server = credential(&authority, SERVER);
    let data: Bytes = (0..PIECE_BYTES_MAX).map(|i| i as u8).collect::<Vec<_>>().into();
    let msg = ClientChunk::Push {
        request: RequestId::default(),
        handle: ChunkHandle(1),
        index: 0,
        total: data.len() as u32,
        chain: vec![],
        piece: Piece::of(&data),
    };
    let head: Bytes = wire::frame(CLUSTER, 1, 0, &msg, data.len()).into();
    let dial = async |addr, with: Option<&Credential>| match with {
        Some(with) => {
            Sock::connect_tls(addr, with, Expected::Server(ServerId(1)), LIMIT, Engine::Uring).await.unwrap()
        }
        None => Sock::connect(addr, LIMIT, Engine::Uring).await.unwrap(),
    };
    let accept = async |port: TcpListener, with: Option<&Credential>| {
        let listener = Listener::new(port, Engine::Uring).unwrap();
        let sock = Sock::new(listener.accept().await.unwrap(), Engine::Uring).unwrap();
        if let Some(with) = with {
            assert!(sock.accept_tls(with).await.unwrap());
        }
        sock
    };
    let measure = |with: Option<&Credential>| {
        let [first, second] = [(), ()].map(|()| common_net::listen(([127, 0, 0, 1], 0).into()).unwrap());
        let [first_addr, second_addr] = [&first, &second].map(|port| port.local_addr().unwrap());
        let accept = &accept;
        let dial = &dial;
        let head = &head;
        let data = &data;
        std::thread::scope(|scope| {
            scope.spawn(move || {
                tokio_uring::start(async {
                    let mut reader = FrameReader::new(accept(second, with).await);
                    for _ in 0..BYTES / PIECE_BYTES_MAX {
                        assert_eq!(reader.frame().await.unwrap().unwrap().payload.len(), PIECE_BYTES_MAX);
                    }
                })
            });
            scope.spawn(move || {
                tokio_uring::start(async {
                    let sock = dial(first_addr, with).await;
                    for _ in 0..BYTES / PIECE_BYTES_MAX {
                        sock.send_all(vec![head.clone(), data.clone()]).await.unwrap();
                    }
                })
            });
            tokio_uring::start(async {
                let mut reader = FrameReader::new(accept(first, with).await);
                let next = dial(second_addr, with).await;
                let began = Instant::now();
                let before = cpu_time();
                for _ in 0..BYTES / PIECE_BYTES_MAX {
                    let payload = reader.frame().await.unwrap().unwrap().payload;
                    next.send_all(vec![head.clone(), payload]).await.unwrap();
                }
                let gib = BYTES as f64 / (1u64 << 30) as f64;
                let cpu = (cpu_time() - before).as_secs_f64() / gib;
                println!("{cpu:.2} CPU-s per GiB, {:.2} GiB/s", gib / began.elapsed().as_secs_f64());
                cpu
            })
        })
    };
    let plain = measure(None);
    let sealed = measure(Some(&server));
    println!("TLS takes {:.2} CPU-s per GiB and hop", sealed - plain);
    assert!(sealed - plain <= 1.0);
}
