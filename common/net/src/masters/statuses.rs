//! Asks masters for their states, also while they have no leader.

use crate::masters::Masters;
use common::no_leader::latest;
use common::wire::client_master::{MasterVitals, Status};
use futures::future::{BoxFuture, join_all};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Time limit for one answer of a master.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// A master is asked again for this time before it counts as silent. While it replaces its certificate,
/// callers and the master may refuse each other.
const SILENT_AFTER: Duration = Duration::from_secs(1);
/// Pause between two attempts to get a master's status.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl Masters {
    /// The state of one master; `None` if it does not answer.
    pub fn status_of<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, Option<Status>> {
        Box::pin(async move {
            let began = Instant::now();
            loop {
                let answer = self.ask_status(addr).await;
                if answer.is_some()
                    || began.elapsed() + RETRY_DELAY >= self.distances().to(addr).for_reply(SILENT_AFTER)
                {
                    return answer;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        })
    }

    /// Asks once, on a new connection.
    async fn ask_status(&self, addr: &str) -> Option<Status> {
        self.dial(addr).await.ok()?.status(STATUS_TIMEOUT).await
    }

    /// The states of all masters that answer, by id: those at these addresses, and those that they name.
    pub fn statuses<'a>(&'a self, known: &'a [String]) -> BoxFuture<'a, BTreeMap<u64, Status>> {
        Box::pin(async move {
            let mut answers = self.statuses_at(known).await;
            let members = latest(&answers).map_or(vec![], |status| status.masters.clone());
            let others = members.into_iter().filter(|(id, ..)| !answers.contains_key(id));
            let others = others.map(|(_, addr, _)| addr).filter(|addr| !known.contains(addr));
            let others: Vec<String> = others.collect();
            answers.extend(self.statuses_at(&others).await);
            answers
        })
    }

    /// What one master says of itself; `None` if it does not answer, or is of an earlier build.
    pub fn vitals_of<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, Option<MasterVitals>> {
        Box::pin(async move { self.dial(addr).await.ok()?.vitals(STATUS_TIMEOUT).await.ok() })
    }

    /// For how long none of the masters that gave these answers has had contact with a majority. Zero if none
    /// of them can tell.
    pub fn outage_age<'a>(&'a self, answers: &'a BTreeMap<u64, Status>) -> BoxFuture<'a, Duration> {
        let members = latest(answers).into_iter().flat_map(|status| &status.masters);
        let answering = members.filter(|(id, ..)| answers.contains_key(id));
        let asked = join_all(answering.map(|(_, addr, _)| self.vitals_of(addr)));
        Box::pin(async move {
            let silences = asked.await.into_iter().filter_map(|vitals| Some(vitals?.contact?.silent_ms));
            Duration::from_millis(silences.min().unwrap_or(0))
        })
    }

    async fn statuses_at(&self, addrs: &[String]) -> BTreeMap<u64, Status> {
        let answers = join_all(addrs.iter().map(|addr| self.status_of(addr))).await;
        answers.into_iter().flatten().map(|status| (status.id, status)).collect()
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::serve;
    use crate::{Frame, Handler, Reply, ReplyFuture};
    use common::wire::Caller;
    use common::wire::client_master::MasterReply;
    use common::{ClusterId, PeerIdentity};
    use std::sync::Arc;
    use tokio::net::TcpListener;

    const CLUSTER: ClusterId = ClusterId(7);

    struct Master;

    /// The status of a leader with these masters.
    pub fn status(masters: Vec<(u64, String, bool)>) -> Status {
        Status {
            id: 1,
            leader: Some(1),
            term: 1,
            applied: 1,
            last_log: 1,
            snapshot: 0,
            masters,
            files: 0,
            chunks: 0,
            degraded: 0,
            stores: (0, 0),
            digest: (0, 0),
            rules: (4, 4),
        }
    }

    impl Handler for Master {
        type State = ();

        fn connected(&self, _: &PeerIdentity) {}

        fn handle(&self, _: &mut (), _: Frame) -> ReplyFuture {
            Box::pin(async { Reply::new(MasterReply::Status(status(vec![])), vec![]) })
        }
    }

    #[tokio::test]
    async fn a_master_that_refuses_one_connection_is_not_silent() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let addr = listener.local_addr().expect("an address").to_string();
        crate::task::spawn(async move {
            drop(listener.accept().await);
            serve(listener, CLUSTER, Arc::new(Master)).await;
        });
        let masters = Masters::new(Caller::Client, vec![addr.clone()], CLUSTER);
        assert_eq!(masters.status_of(&addr).await.map(|status| status.id), Some(1));
    }
}
