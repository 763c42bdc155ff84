//! Behaviour of tokio-uring and the kernel on which the chunkserver relies, or which it works around. If an
//! upgrade changes any of it, a test fails.

use std::cell::Cell;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Operations that are not starved end within this time, even on a busy host.
const LIMIT: Duration = Duration::from_secs(30);

/// Operations are submitted when the thread has nothing else to do. A task that is always ready therefore
/// starves all operations of its ring. A task that waits for an operation of the ring does not.
#[test]
fn yielding_by_the_ring_does_not_starve_it() {
    tokio_uring::start(async {
        let others_are_done = Rc::new(Cell::new(false));
        let busy = tokio_uring::spawn({
            let is_done = others_are_done.clone();
            let until = Instant::now() + LIMIT;
            async move {
                while !is_done.get() && Instant::now() < until {
                    tokio_uring::no_op().await.unwrap();
                }
                is_done.get()
            }
        });
        for _ in 0..50 {
            tokio_uring::no_op().await.unwrap();
        }
        others_are_done.set(true);
        assert!(busy.await.unwrap(), "operations wait until the busy task has ended");
    });
}

/// Disk operations proceed while another thread sends messages all the time, because each step of the shard
/// is short.
#[test]
fn messages_from_another_thread_do_not_starve_the_ring() {
    let (send, mut inbox) = tokio::sync::mpsc::unbounded_channel::<u64>();
    let feeder = std::thread::spawn(move || {
        let until = Instant::now() + LIMIT;
        while Instant::now() < until {
            if send.send(1).is_err() {
                return true;
            }
            std::thread::sleep(Duration::from_micros(20));
        }
        false
    });
    tokio_uring::start(async move {
        let eater = tokio_uring::spawn(async move { while inbox.recv().await.is_some() {} });
        for _ in 0..200 {
            tokio_uring::no_op().await.unwrap();
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        // Makes the other thread stop.
        eater.abort();
    });
    assert!(feeder.join().unwrap(), "operations wait until no more messages come");
}

/// A read whose future was dropped swallows the next data. Therefore each connection has a single task that
/// reads, and a timeout closes the socket instead of dropping the read.
#[test]
fn a_dropped_read_swallows_bytes_and_closing_the_socket_ends_a_read() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    let mut writer = TcpStream::connect(addr).unwrap();
    let (accepted, _) = listener.accept().unwrap();
    tokio_uring::start(async move {
        let stream = Rc::new(tokio_uring::net::TcpStream::from_std(accepted));
        let dropped = tokio::time::timeout(Duration::from_millis(20), stream.read(vec![0; 16])).await;
        assert!(dropped.is_err(), "nothing was sent yet");
        writer.write_all(b"hello").unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
        writer.write_all(b"second").unwrap();
        let (n, buf) = stream.read(vec![0; 16]).await;
        let got = &buf[..n.unwrap()];
        println!("after a dropped read: {:?}", std::str::from_utf8(got));
        assert_eq!(got, b"second", "if this is hello, a dropped read no longer swallows data");
        // The shard closes the socket instead.
        let reader = tokio_uring::spawn({
            let stream = stream.clone();
            async move { stream.read(vec![0; 16]).await.0 }
        });
        tokio::time::sleep(Duration::from_millis(20)).await;
        stream.shutdown(std::net::Shutdown::Both).unwrap();
        let ended = tokio::time::timeout(Duration::from_secs(5), reader).await.expect("the read ends");
        assert_eq!(ended.unwrap().unwrap_or(0), 0);
    });
}

/// Registered buffers are not used at present. If they ever are, a failed `register` must be noticed, since
/// every operation with such buffers fails after it. Here it fails because the ring has a set already; in
/// production, RLIMIT_MEMLOCK could be the reason.
#[test]
fn a_failed_register_can_be_seen() {
    tokio_uring::start(async {
        let set = || tokio_uring::buf::fixed::FixedBufRegistry::new((0..4).map(|_| vec![0u8; 4096]));
        let first = set();
        let second = set();
        first.register().unwrap();
        assert!(second.register().is_err(), "the error is returned, not swallowed");
        first.unregister().unwrap();
    });
}

/// The lock of a directory belongs to the open file that is used for I/O. It is free only when the last
/// reference to that open file is gone.
#[test]
fn the_lock_is_held_by_the_open_file() {
    let dir = tempfile::TempDir::new().unwrap();
    let path = dir.path().join("log");
    std::fs::write(&path, b"x").unwrap();
    let first = std::fs::File::open(&path).unwrap();
    assert!(chunkserver::dir::try_lock(&first));
    let second = std::fs::File::open(&path).unwrap();
    assert!(!chunkserver::dir::try_lock(&second));
    // An operation in progress holds another reference to the same open file.
    let under_way = first.try_clone().unwrap();
    drop(first);
    assert!(!chunkserver::dir::try_lock(&second));
    drop(under_way);
    assert!(chunkserver::dir::try_lock(&second));
    let mut text = String::new();
    (&second).read_to_string(&mut text).unwrap();
}
