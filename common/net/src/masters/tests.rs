//! Tests of the search for the leader, with masters that only say who leads.

use super::search::TRY_CONFIGURED_AFTER;
use super::spares::SPARE_TTL;
use super::*;
use crate::masters::statuses::tests::status;
use crate::serve;
use crate::{Frame, Handler, Reply, ReplyFuture};
use common::PeerIdentity;
use common::limits::RECOVERY_TERMS;
use common::wire::client_master::{MasterReply, MasterRequest, Status};
use futures::stream::{FuturesUnordered, StreamExt};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

const CLUSTER: ClusterId = ClusterId(7);
/// Longer than any of these tests takes.
const LIMIT: Duration = Duration::from_secs(30);
/// `most` is so long that no attempt to reach a silent master ends by it.
const PATIENCE: Patience = Patience { quiet: Duration::from_millis(50), most: Duration::from_secs(3600) };

const ALWAYS: MaySend<'static> = &|| true;

/// Three masters, as far as clients can see them.
struct MasterGroup {
    addrs: Vec<String>,
    leader: AtomicUsize,
    /// A master that answers nothing. At first there is none.
    silent: AtomicUsize,
    /// Whether the leader refuses its next request, for lack of a majority.
    lacks_majority: AtomicBool,
    asked: [AtomicUsize; 3],
    connections: [AtomicUsize; 3],
    /// Number of refusals after which `next` leads.
    refusals: AtomicUsize,
    next: usize,
    /// The present masters, according to the leader.
    members: Mutex<Vec<(u64, String, bool)>>,
}

struct Master(usize, Arc<MasterGroup>);

impl Handler for Master {
    type State = ();

    fn connected(&self, _: &PeerIdentity) {
        self.1.connections[self.0].fetch_add(1, Ordering::SeqCst);
    }

    fn handle(&self, _: &mut (), frame: Frame) -> ReplyFuture {
        let Master(me, group) = self;
        if matches!(common::wire::decode(&frame.body), Ok(MasterRequest::Status)) {
            let members = group.members.lock().expect("never poisoned").clone();
            let leader = group.leader.load(Ordering::SeqCst) as u64;
            let status = Status { id: *me as u64, leader: Some(leader), ..status(members) };
            return Box::pin(async { Reply::new(MasterReply::Status(status), vec![]) });
        }
        group.asked[*me].fetch_add(1, Ordering::SeqCst);
        // As if this build did not know the request.
        if matches!(common::wire::decode(&frame.body), Ok(MasterRequest::Figures { .. })) {
            return Box::pin(async { Reply::from(Code::BadBody) });
        }
        if group.silent.load(Ordering::SeqCst) == *me {
            return Box::pin(std::future::pending());
        }
        let leader = group.leader.load(Ordering::SeqCst);
        // As if only the followers were upgraded.
        if leader == *me && matches!(common::wire::decode(&frame.body), Ok(MasterRequest::Stops)) {
            return Box::pin(async { Reply::from(Code::BadBody) });
        }
        if leader == *me && group.lacks_majority.swap(false, Ordering::SeqCst) {
            let refusal =
                MasterReply::Refused { code: Code::Unavailable, about: String::new(), leader: None };
            return Box::pin(async { Reply::new(refusal, vec![]) });
        }
        if leader == *me {
            return Box::pin(async { Reply::new(MasterReply::Done, vec![]) });
        }
        if group.refusals.fetch_sub(1, Ordering::SeqCst) == 1 {
            group.leader.store(group.next, Ordering::SeqCst);
        }
        let leader = Some(group.addrs[leader].clone());
        let refusal = MasterReply::Refused { code: Code::NotLeader, about: String::new(), leader };
        Box::pin(async { Reply::new(refusal, vec![]) })
    }
}

/// A group whose first master leads until it has refused that often.
async fn group(next: usize, refusals: usize) -> Arc<MasterGroup> {
    group_of([CLUSTER; 3], next, refusals).await
}

async fn group_of(clusters: [ClusterId; 3], next: usize, refusals: usize) -> Arc<MasterGroup> {
    let (listeners, group) = listen(next, refusals).await;
    for (n, (listener, cluster)) in listeners.into_iter().zip(clusters).enumerate() {
        tokio::spawn(serve(listener, cluster, Arc::new(Master(n, group.clone()))));
    }
    group
}

/// The sockets of a group whose masters do not run yet.
async fn listen(next: usize, refusals: usize) -> (Vec<tokio::net::TcpListener>, Arc<MasterGroup>) {
    let mut listeners = vec![];
    for _ in 0..3 {
        listeners.push(tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port"));
    }
    let addr = |l: &tokio::net::TcpListener| l.local_addr().expect("an address").to_string();
    let group = Arc::new(MasterGroup {
        addrs: listeners.iter().map(addr).collect(),
        leader: AtomicUsize::new(0),
        silent: AtomicUsize::new(usize::MAX),
        lacks_majority: AtomicBool::new(false),
        asked: Default::default(),
        connections: Default::default(),
        refusals: AtomicUsize::new(refusals),
        next,
        members: Mutex::default(),
    });
    (listeners, group)
}

#[tokio::test]
async fn a_leader_that_refuses_callers_for_a_moment_is_found() {
    let (mut listeners, group) = listen(0, usize::MAX).await;
    let leader = listeners.remove(0).into_std().expect("a socket");
    for (n, listener) in (1..).zip(listeners) {
        tokio::spawn(serve(listener, CLUSTER, Arc::new(Master(n, group.clone()))));
    }
    let listener = |socket| tokio::net::TcpListener::from_std(socket).expect("a socket");
    let first = listener(leader.try_clone().expect("a socket"));
    let refuses = tokio::spawn(serve(first, ClusterId(8), Arc::new(Master(0, group.clone()))));
    let masters = Masters::new(Caller::Client, group.addrs.clone(), CLUSTER);
    tokio::spawn(async move {
        let asked = || group.asked.iter().map(|asked| asked.load(Ordering::SeqCst)).sum::<usize>();
        while asked() < 8 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        refuses.abort();
        let _ = refuses.await;
        serve(listener(leader), CLUSTER, Arc::new(Master(0, group.clone()))).await;
    });
    assert_eq!(ask(&masters).await.expect("the leader answers"), MasterReply::Done);
}

async fn ask(masters: &Masters) -> Result<MasterReply, Unanswered> {
    let asked =
        masters.ask_with_timeouts(&MasterRequest::Stores, ALWAYS, PATIENCE, Instant::now() + LIMIT * 2);
    tokio::time::timeout(LIMIT, asked).await.expect("in time")
}

fn asked(group: &MasterGroup) -> [usize; 3] {
    group.asked.each_ref().map(|n| n.load(Ordering::SeqCst))
}

#[tokio::test]
async fn the_others_are_asked_while_the_leader_is_silent() {
    // The third master leads only after a few refusals.
    let group = group(2, 10).await;
    let masters = Masters::new(Caller::Client, group.addrs.clone(), CLUSTER);
    assert_eq!(ask(&masters).await.expect("it leads"), MasterReply::Done);
    group.silent.store(0, Ordering::SeqCst);
    let before = asked(&group)[0];
    let all = (0..16).map(|_| ask(&masters)).collect::<FuturesUnordered<_>>();
    let answers: Vec<_> = all.collect().await;
    assert!(answers.iter().all(|a| matches!(a, Ok(MasterReply::Done))), "{answers:?}");
    assert_eq!(asked(&group)[0] - before, 16, "each caller asks the silent master once");
    // From now on, requests go directly to the new leader.
    let [first, second, third] = asked(&group);
    ask(&masters).await.expect("it leads");
    assert_eq!(asked(&group), [first, second, third + 1]);
}

#[tokio::test]
async fn a_client_looks_for_no_successor_before_there_can_be_one() {
    let group = group(0, usize::MAX).await;
    let masters = Masters::new(Caller::Client, group.addrs.clone(), CLUSTER);
    let began = Instant::now();
    ask(&masters).await.expect("it leads");
    group.silent.store(0, Ordering::SeqCst);
    group.leader.store(2, Ordering::SeqCst);
    ask(&masters).await.expect("the third one leads");
    assert!(began.elapsed() >= SUCCESSOR_AFTER, "{:?}", began.elapsed());
}

#[tokio::test]
async fn a_master_that_is_named_as_leader_is_asked_and_remembered() {
    let group = group(2, 1).await;
    // Only the second master is known. It names the first one, and later the third.
    let masters = Masters::new(Caller::Client, vec![group.addrs[1].clone()], ClusterId(0));
    ask(&masters).await.expect("one leads");
    assert_eq!(masters.cluster(), CLUSTER);
    ask(&masters).await.expect("one leads");
    group.leader.store(1, Ordering::SeqCst);
    ask(&masters).await.expect("one leads");
    assert!(masters.addrs.is_known(&group.addrs[2]));
}

/// The caller has talked to the same leader all the time, while the two others were replaced.
#[tokio::test]
async fn masters_that_have_replaced_all_others_are_found_when_the_leader_dies() {
    let old = group(0, usize::MAX).await;
    let new = group(0, usize::MAX).await;
    let masters = Masters::new(Caller::Client, old.addrs.clone(), CLUSTER);
    ask(&masters).await.expect("it leads");
    let members = [&old.addrs[0], &new.addrs[0], &new.addrs[1]].map(|addr| (0, addr.clone(), true));
    *old.members.lock().expect("never poisoned") = members.to_vec();
    // A minute passes.
    *masters.members_refreshed_at.lock().expect("never poisoned") = None;
    ask(&masters).await.expect("it leads");
    masters.members().wait_for(|members| !members.is_empty()).await.expect("it exists");
    old.silent.store(0, Ordering::SeqCst);
    ask(&masters).await.expect("a new one leads");
    assert!(asked(&new)[0] > 0);
}

/// The removed master runs again, from an old copy of its data in which it is the only master.
#[tokio::test]
async fn a_removed_master_is_asked_only_while_no_present_one_answers() {
    let old = group(0, usize::MAX).await;
    let new = group(2, 20).await;
    // The present masters need a while to elect the third one.
    new.leader.store(1, Ordering::SeqCst);
    new.silent.store(1, Ordering::SeqCst);
    let masters = Masters::new(Caller::Client, old.addrs[..1].to_vec(), CLUSTER);
    let learn = |term: u64, applied: u64, addrs: &[String]| {
        let members = addrs.iter().map(|addr| (0, addr.clone(), true)).collect();
        masters.addrs.set_members(Status { term, applied, ..status(members) });
    };
    learn(1, 3, &new.addrs);
    learn(2, 2, &old.addrs[..1]);
    assert_eq!(*masters.members().borrow(), new.addrs, "the list of the removed master is older");
    let mut asks = std::pin::pin!(ask(&masters));
    // If this process pauses, the present masters do not answer either.
    let mut has_paused = false;
    let answer = loop {
        let began = Instant::now();
        let answer = tokio::time::timeout(Duration::from_millis(10), &mut asks).await;
        has_paused |= began.elapsed() > TRY_CONFIGURED_AFTER / 4;
        if let Ok(answer) = answer {
            break answer;
        }
    };
    answer.expect("one is elected");
    let before = asked(&old);
    assert!(before == [0; 3] || has_paused, "{before:?}");

    // The present masters are recovered from a backup, and gone again.
    learn(1 + RECOVERY_TERMS, 1, &["127.0.0.1:1".into()]);
    masters.reconnect();
    ask(&masters).await.expect("the configured one leads");
    assert_eq!(asked(&old), [before[0] + 1, 0, 0]);
}

#[tokio::test]
async fn only_the_leader_is_asked_while_it_answers() {
    let group = group(0, usize::MAX).await;
    let masters = Masters::new(Caller::Client, group.addrs.clone(), CLUSTER);
    ask(&masters).await.expect("it leads");
    let before = asked(&group);
    for _ in 0..100 {
        ask(&masters).await.expect("it leads");
    }
    let [first, second, third] = before;
    assert_eq!(asked(&group), [first + 100, second, third]);
}

#[tokio::test]
async fn a_request_that_only_the_leader_does_not_know_is_refused() {
    let group = group(0, usize::MAX).await;
    let masters = Masters::new(Caller::Client, group.addrs.clone(), CLUSTER);
    let answer: Result<MasterReply, _> =
        masters.ask_with_timeouts(&MasterRequest::Stops, ALWAYS, PATIENCE, Instant::now() + LIMIT).await;
    assert!(matches!(&answer, Err(Unanswered::Refused(r)) if r.code == Code::BadBody), "{answer:?}");
}

#[tokio::test]
async fn a_request_that_the_masters_do_not_know_is_refused_at_once_and_the_leader_stays() {
    let group = group(0, usize::MAX).await;
    let masters = Masters::new(Caller::Client, group.addrs.clone(), CLUSTER);
    let figures = MasterRequest::Figures { after_ms: 0, limit: 2 };
    let ask_figures = async || {
        let answer = masters.ask_with_timeouts(&figures, ALWAYS, PATIENCE, Instant::now() + LIMIT * 2);
        let answer: Result<MasterReply, _> = tokio::time::timeout(LIMIT, answer).await.expect("in time");
        assert!(matches!(&answer, Err(Unanswered::Refused(r)) if r.code == Code::BadBody), "{answer:?}");
    };
    ask_figures().await;
    ask(&masters).await.expect("it leads");
    let before = asked(&group)[0];
    let leader = masters.leader().expect("it is known");
    ask_figures().await;
    ask(&masters).await.expect("it leads");
    // The followers' counts say nothing here, since a request of the last search can reach them late.
    assert_eq!(asked(&group)[0], before + 2);
    assert!(masters.leader().is_some_and(|now| now.is(&leader)));
}

#[tokio::test]
async fn a_master_of_another_cluster_refuses_for_good() {
    let group = group(0, usize::MAX).await;
    let masters = Masters::new(Caller::Client, group.addrs.clone(), ClusterId(8));
    match ask(&masters).await {
        Err(Unanswered::Refused(refusal)) => assert_eq!(refusal.code, Code::WrongCluster),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_master_of_another_cluster_does_not_keep_others_from_being_asked() {
    let group = group_of([ClusterId(8), CLUSTER, CLUSTER], 1, 0).await;
    group.leader.store(1, Ordering::SeqCst);
    ask(&Masters::new(Caller::Client, group.addrs[..2].to_vec(), CLUSTER)).await.expect("one leads");
}

#[tokio::test]
async fn a_master_that_names_one_of_another_cluster_is_asked_again() {
    // The second master names the first one until it leads itself.
    let group = group_of([ClusterId(8), CLUSTER, CLUSTER], 1, 3).await;
    ask(&Masters::new(Caller::Client, vec![group.addrs[1].clone()], CLUSTER)).await.expect("it leads");
}

#[tokio::test]
async fn a_request_that_nobody_answers_ends_at_its_deadline() {
    let group = group(0, usize::MAX).await;
    group.leader.store(2, Ordering::SeqCst);
    let masters = Masters::new(Caller::Client, group.addrs[..2].to_vec(), CLUSTER);
    group.silent.store(2, Ordering::SeqCst);
    let deadline = Instant::now() + Duration::from_millis(300);
    let asked =
        masters.ask_with_timeouts::<_, MasterReply>(&MasterRequest::Stores, ALWAYS, PATIENCE, deadline);
    let asked = tokio::time::timeout(LIMIT, asked).await.expect("in time");
    assert!(matches!(asked, Err(Unanswered::Late { .. })), "{asked:?}");
}

#[tokio::test]
async fn a_request_that_may_not_be_sent_again_is_given_up_at_once() {
    let group = group(0, usize::MAX).await;
    let masters = Masters::new(Caller::Client, group.addrs.clone(), CLUSTER);
    // Once as the known leader, and once in a search.
    for is_known in [false, true] {
        if is_known {
            group.silent.store(usize::MAX, Ordering::SeqCst);
            ask(&masters).await.expect("it leads");
        }
        group.silent.store(0, Ordering::SeqCst);
        let before = asked(&group)[0];
        let attempts = AtomicUsize::new(0);
        // One attempt for each master that can be asked.
        let may_send = || attempts.fetch_add(1, Ordering::SeqCst) < 3;
        let patience = Patience { most: Duration::from_millis(200), ..PATIENCE };
        let asks = masters.ask_with_timeouts::<_, MasterReply>(
            &MasterRequest::Stores,
            &may_send,
            patience,
            Instant::now() + LIMIT * 2,
        );
        let answer = tokio::time::timeout(LIMIT, asks).await.expect("long before its deadline");
        assert!(matches!(answer, Err(Unanswered::Late { .. })), "{answer:?}");
        assert!(asked(&group)[0] <= before + 3);
    }
}

/// The most connections that a caller may have made to one master since `began`.
fn connections_max(began: Instant) -> usize {
    1 + (began.elapsed().as_millis() / SPARE_TTL.as_millis()) as usize
}

#[tokio::test]
async fn searches_share_their_connection_to_a_follower() {
    let group = group(0, usize::MAX).await;
    let began = Instant::now();
    let follower = &group.addrs[1..2];
    let mut masters = Masters::new(Caller::Client, follower.to_vec(), CLUSTER);
    for _ in 0..10 {
        // The caller forgets the leader, so only the follower's refusal leads there.
        masters.addrs = Arc::new(Addresses::new(follower.to_vec()));
        masters.leader.send_replace(None);
        ask(&masters).await.expect("the leader answers");
    }
    let connections = group.connections[1].load(Ordering::SeqCst);
    assert!(asked(&group)[1] >= 10 && connections <= connections_max(began), "{connections} connections");
}

#[tokio::test]
async fn a_leader_that_lacks_its_majority_for_a_moment_keeps_its_connections() {
    let group = group(0, usize::MAX).await;
    let began = Instant::now();
    let masters = Masters::new(Caller::Client, group.addrs.clone(), CLUSTER);
    for _ in 0..10 {
        group.lacks_majority.store(true, Ordering::SeqCst);
        ask(&masters).await.expect("the majority is back");
    }
    let connections = group.connections[0].load(Ordering::SeqCst);
    assert!(asked(&group)[0] >= 20 && connections <= connections_max(began), "{connections} connections");
}

#[tokio::test]
#[ignore = "second tier: the first connection must be accepted in time"]
async fn a_master_that_is_slow_to_greet_gets_no_second_connection() {
    let (mut listeners, group) = listen(0, usize::MAX).await;
    let masters = Masters::new(Caller::Client, group.addrs[..1].to_vec(), CLUSTER);
    let began = Instant::now();
    for _ in 0..2 {
        tokio::time::timeout(DIAL_TIMEOUT * 3 / 2, ask(&masters)).await.expect_err("nobody accepts it");
    }
    let queued: Vec<_> =
        listeners.remove(0).into_std().expect("a socket").incoming().map_while(Result::ok).collect();
    assert!((1..=connections_max(began)).contains(&queued.len()), "{} connections", queued.len());
}

/// A master that greets its callers, and is too busy for any request.
struct Overloaded;

impl Handler for Overloaded {
    type State = ();

    fn connected(&self, _: &PeerIdentity) {}

    fn handle(&self, _: &mut (), _: Frame) -> ReplyFuture {
        Box::pin(std::future::pending())
    }
}

#[tokio::test]
async fn a_master_is_taken_for_the_leader_if_it_holds_a_request_but_not_if_it_is_only_slow() {
    let (mut listeners, group) = listen(0, usize::MAX).await;
    tokio::spawn(serve(listeners.remove(0), CLUSTER, Arc::new(Overloaded)));
    tokio::spawn(serve(listeners.remove(0), CLUSTER, Arc::new(Master(1, group.clone()))));
    group.silent.store(1, Ordering::SeqCst);
    let masters = Masters::new(Caller::Client, group.addrs[..2].to_vec(), CLUSTER);
    let mut leader = masters.leader.subscribe();
    tokio::select! {
        answer = ask(&masters) => panic!("{answer:?}"),
        _ = leader.changed() => {}
    }
    assert_eq!(masters.leader().expect("one is assumed").addr(), group.addrs[1]);
}
