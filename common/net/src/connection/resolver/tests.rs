//! Tests of the resolver, with name servers that answer only when the test says so.

use super::*;
use crate::{Conn, Masters};
use common::ClusterId;
use common::wire::Caller;
use futures::FutureExt;
use std::sync::mpsc;

/// Longer than any of these tests takes.
const LIMIT: Duration = Duration::from_secs(30);

/// The name server of one name. Tests share their process, so each has its own names.
struct NameServer {
    name: Arc<Name>,
    answers: mpsc::Sender<io::Result<Vec<SocketAddr>>>,
}

impl NameServer {
    fn of(addr: &str) -> NameServer {
        let (answers, queue) = mpsc::channel::<io::Result<Vec<SocketAddr>>>();
        let queue = Mutex::new(queue);
        let lookup = move |_: &str| queue.lock().unwrap().recv().unwrap_or_else(|_| failure());
        NameServer { name: Resolver::of_process().name_with(addr, Box::new(lookup)), answers }
    }

    /// Ends the lookup that is running.
    async fn answer(&self, answer: io::Result<Vec<SocketAddr>>) {
        let mut ended = self.name.state.subscribe();
        self.answers.send(answer).unwrap();
        tokio::time::timeout(LIMIT, ended.changed()).await.expect("a lookup is running").unwrap();
    }
}

fn at(port: u16) -> Vec<SocketAddr> {
    vec![SocketAddr::from(([127, 0, 0, 1], port))]
}

fn failure() -> io::Result<Vec<SocketAddr>> {
    Err(io::Error::other("no such name"))
}

#[tokio::test]
async fn the_last_good_address_outlasts_slow_and_failed_lookups_until_another_comes() {
    let server = NameServer::of("moves.test:1");
    let resolved = || async { tokio::time::timeout(LIMIT, resolve("moves.test:1")).await.unwrap().unwrap() };
    assert!(resolve("moves.test:1").now_or_never().is_none());
    server.answer(Ok(at(1))).await;
    assert_eq!(resolved().await, at(1));

    let began = server.name.state.borrow().began;
    assert_eq!(resolve_blocking("moves.test:1", LIMIT).unwrap(), at(1));
    assert_eq!(server.name.state.borrow().began, began, "callers share the running lookup");

    server.answer(failure()).await;
    assert_eq!(resolved().await, at(1));
    server.answer(Ok(at(2))).await;
    assert_eq!(resolved().await, at(2));

    server.answer(Ok(at(2))).await;
    server.answers.send(Ok(at(3))).unwrap();
    let asked = Instant::now();
    assert!(resolved().await == at(3) || asked.elapsed() >= FRESH_ANSWER_WAIT, "a prompt answer counts");
}

#[tokio::test]
async fn a_dial_blames_the_name_until_a_late_answer_leads_it_to_the_server() {
    let server = NameServer::of("late.test:1");
    let dial = |limit| Conn::dial("late.test:1", Caller::Client, ClusterId(7), limit);
    let error = || async { dial(FRESH_ANSWER_WAIT).await.map(drop).unwrap_err().to_string() };
    assert!(error().await.contains("unresolved (no name server has answered yet)"));
    server.answer(failure()).await;
    assert!(error().await.contains("unresolved (no such name)"));

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    server.answer(Ok(vec![listener.local_addr().unwrap()])).await;
    tokio::select! {
        dialled = dial(LIMIT) => panic!("{:?}", dialled.err()),
        accepted = listener.accept() => drop(accepted.unwrap()),
    }
}

#[tokio::test]
async fn all_masters_are_looked_up_at_once_and_one_answer_is_enough_to_begin() {
    let addrs = ["first.test:1", "second.test:1"].map(String::from);
    let servers = addrs.each_ref().map(|addr| NameServer::of(addr));
    let _masters = Masters::new(Caller::Client, addrs.to_vec(), ClusterId(7));
    servers[1].answer(Ok(at(2))).await;
    let began = Instant::now();
    wait_for_any_blocking(&addrs);
    assert!(began.elapsed() < FIRST_LOOKUP_TIMEOUT);
    assert_eq!(resolve_blocking(&addrs[0], Duration::ZERO).unwrap_err().kind(), ErrorKind::TimedOut);
}

#[test]
fn a_forked_process_uses_no_lock_of_its_ancestors() {
    let parent = Resolver::new(1);
    let _held = parent.of(1).names.lock().unwrap();
    assert!(parent.of(2).names.try_lock().is_ok());
    assert!(Arc::ptr_eq(&parent.of(2).name("a:1"), &parent.of(2).name("a:1")));
    assert!(parent.of(1).names.try_lock().is_ok(), "a grandchild can get the id of the first process");
}

#[test]
fn the_table_of_names_is_bounded() {
    let resolver = Resolver::new(1);
    for n in 0..2 * NAMES_MAX {
        resolver.name(&format!("m{n}:1"));
    }
    assert_eq!(resolver.names.lock().unwrap().len(), NAMES_MAX);
}
