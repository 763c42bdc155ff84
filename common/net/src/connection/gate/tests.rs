//! Tests of the turns, with a real server on one thread. They compare orders and counts, not times.

use crate::{Conn, Frame, Handler, Masters, Reply, ReplyFuture, Schedule, Wait, off_thread, serve};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::wire::{self, Caller};
use common::{ClientId, ClusterId, PeerIdentity};
use futures::future::{join_all, try_join_all};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, oneshot};

const CLUSTER: ClusterId = ClusterId(7);
/// Longer than any of these tests takes.
const LIMIT: Duration = Duration::from_secs(60);
/// Takes more than a slice.
const DEAR: MasterRequest = MasterRequest::Clients;
/// Takes more than a slice, after it has waited for the test.
const DEAR_LATER: MasterRequest = MasterRequest::Trends;
const CHEAP: MasterRequest = MasterRequest::Time;
/// Begins only when the test lets it.
const HELD: MasterRequest = MasterRequest::Stores;
const SLOW: MasterRequest = MasterRequest::Drains;
const RENEWAL: MasterRequest = MasterRequest::Recalls { holder: ClientId(1) };
const CROWD: usize = 200;

struct Shared {
    served: Mutex<Vec<MasterRequest>>,
    arrivals: AtomicUsize,
    connections: AtomicUsize,
    /// Closed by the test to end all waits.
    barrier: Semaphore,
}

struct Server(Arc<Shared>);

fn work_for(time: Duration) {
    let began = super::timer::thread_time();
    while super::timer::thread_time() - began < time {}
}

impl Handler for Server {
    type State = OpenConnection;

    fn connected(&self, _: &PeerIdentity) -> OpenConnection {
        self.0.connections.fetch_add(1, Ordering::SeqCst);
        OpenConnection(self.0.clone())
    }

    fn schedule(&self, _: &mut OpenConnection, frame: &Frame) -> Schedule {
        let shared = self.0.clone();
        match wire::decode(&frame.body).unwrap() {
            RENEWAL => Schedule::Renewal,
            HELD => {
                shared.arrivals.fetch_add(1, Ordering::SeqCst);
                Schedule::After(Box::pin(async move { drop(shared.barrier.acquire().await) }))
            }
            _ => Schedule::InTurn,
        }
    }

    fn handle(&self, _: &mut OpenConnection, frame: Frame) -> ReplyFuture {
        let shared = self.0.clone();
        let request: MasterRequest = wire::decode(&frame.body).unwrap();
        Box::pin(async move {
            if request == DEAR_LATER {
                shared.arrivals.fetch_add(1, Ordering::SeqCst);
                drop(shared.barrier.acquire().await);
            }
            if request == DEAR || request == DEAR_LATER {
                work_for(2 * super::SLICE);
            }
            if request == SLOW {
                let shared = shared.clone();
                let slow = move || {
                    shared.arrivals.fetch_add(1, Ordering::SeqCst);
                    drop(tokio::runtime::Handle::current().block_on(shared.barrier.acquire()));
                };
                off_thread(slow).await.unwrap();
            }
            shared.served.lock().unwrap().push(request);
            Reply::new(MasterReply::Done, vec![])
        })
    }
}

struct OpenConnection(Arc<Shared>);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::SeqCst);
    }
}

async fn start() -> (String, Arc<Shared>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let (served, arrivals, connections) = Default::default();
    let shared = Arc::new(Shared { served, arrivals, connections, barrier: Semaphore::new(0) });
    tokio::spawn(serve(listener, CLUSTER, Arc::new(Server(shared.clone()))));
    (addr, shared)
}

async fn dial(addr: &str, caller: Caller) -> Conn {
    Conn::dial(addr, caller, CLUSTER, LIMIT).await.unwrap()
}

async fn send(conn: &Conn, request: &MasterRequest, count: usize) -> Vec<oneshot::Receiver<Frame>> {
    try_join_all((0..count).map(|_| conn.send(request, 0, vec![]))).await.unwrap()
}

async fn ask(conn: &Conn, request: &MasterRequest) {
    conn.call::<_, MasterReply>(request, 0, vec![], LIMIT).await.unwrap();
}

async fn until(holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < LIMIT);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn servers_renewals_new_connections_and_modest_clients_pass_a_crowd() {
    for dear in [DEAR, DEAR_LATER] {
        let (addr, shared) = start().await;
        let greedy = dial(&addr, Caller::Client).await;
        let answers = send(&greedy, &dear, CROWD).await;
        until(|| dear == DEAR || shared.arrivals.load(Ordering::SeqCst) == CROWD).await;
        shared.barrier.close();

        ask(&greedy, &RENEWAL).await;
        for caller in [Caller::Server, Caller::Client] {
            ask(&dial(&addr, caller).await, &CHEAP).await;
        }
        let served = shared.served.lock().unwrap().len();
        assert!(served < CROWD / 2, "{served} requests came first");
        assert!(join_all(answers).await.iter().all(Result::is_ok));
    }
}

#[tokio::test]
async fn requests_keep_their_order_and_those_of_a_dead_caller_never_begin() {
    let (addr, shared) = start().await;
    let live = dial(&addr, Caller::Client).await;
    let dead = dial(&addr, Caller::Client).await;
    let first = send(&live, &HELD, 1).await;
    let second = send(&live, &CHEAP, 1).await;
    send(&dead, &HELD, 3).await;
    until(|| shared.arrivals.load(Ordering::SeqCst) == 4).await;
    ask(&live, &RENEWAL).await;

    drop(dead);
    until(|| live.queued_until().is_some()).await;
    shared.barrier.close();
    join_all(first.into_iter().chain(second)).await;
    until(|| shared.connections.load(Ordering::SeqCst) == 1).await;
    assert_eq!(*shared.served.lock().unwrap(), [RENEWAL, HELD, CHEAP]);
}

#[tokio::test]
async fn a_client_has_few_threads() {
    let (addr, shared) = start().await;
    let conns = [dial(&addr, Caller::Client).await, dial(&addr, Caller::Client).await];
    let answers = join_all(conns.iter().map(|conn| send(conn, &SLOW, 5))).await;
    until(|| conns.iter().all(|conn| conn.queued_until().is_some())).await;
    let running = shared.arrivals.load(Ordering::SeqCst);
    shared.barrier.close();
    assert!(running <= super::THREADS_PER_CLIENT, "{running}");
    assert!(join_all(answers.into_iter().flatten()).await.iter().all(Result::is_ok));
}

#[tokio::test]
#[ignore = "second tier: the notices must be sent in time"]
async fn a_request_that_waits_for_its_turn_outlasts_its_deadline_and_is_sent_once() {
    const DEADLINE: Duration = Duration::from_secs(2);
    let is_served_once = async |is_leader_known: bool| {
        let (addr, shared) = start().await;
        let masters = Masters::new(Caller::Client, vec![addr], CLUSTER);
        let ask = async |request| {
            masters.ask::<_, MasterReply>(&request, Wait::Short, Instant::now() + DEADLINE).await
        };
        if is_leader_known {
            ask(CHEAP).await.unwrap();
        }
        let release = async {
            tokio::time::sleep(2 * DEADLINE).await;
            shared.barrier.close();
        };
        assert_eq!(tokio::join!(ask(HELD), release).0.unwrap(), MasterReply::Done);
        assert_eq!(shared.arrivals.load(Ordering::SeqCst), 1);
    };
    tokio::join!(is_served_once(false), is_served_once(true));
}
