//! Remembers requests that took long. Other requests cost only two clock reads.

use crate::raft::state_machine::SharedState;
use crate::server::metrics::variant_name;
use common::wire::client_master::MasterRequest;
use common::wire::slow::{SLOW_KEPT, SLOW_MS, SLOW_REPORTED_KEPT, SlowRequest};
use common::{ClientId, StoreId, wire};
use master_core::{Answerer, Metadata};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// When the steps of a request were done.
#[derive(Clone, Copy, Debug)]
pub struct RequestTimes {
    received: Instant,
    /// When authorization finished, which may take a ReadIndex round.
    permitted: Option<Instant>,
}

impl RequestTimes {
    pub fn new(received: Instant) -> RequestTimes {
        RequestTimes { received, permitted: None }
    }

    /// Records the end of authorization.
    pub fn permitted(&mut self) {
        self.permitted = Some(Instant::now());
    }

    /// The steps as text, if the request took long.
    fn steps_if_slow(&self, answered: Instant) -> Option<Vec<(String, u64)>> {
        let after = |at: Instant| at.saturating_duration_since(self.received);
        if after(answered) < Duration::from_millis(SLOW_MS) {
            return None;
        }
        let permitted = self.permitted.map(|at| ("permitted", at));
        let steps = permitted.into_iter().chain([("answered", answered)]);
        Some(steps.map(|(step, at)| (step.to_owned(), after(at).as_micros() as u64)).collect())
    }
}

/// Requests, and when they were answered.
type AnsweredRequests = VecDeque<(Instant, SlowRequest)>;

/// The last requests of clients that took long.
#[derive(Default)]
pub struct SlowRequests {
    of_master: Mutex<AnsweredRequests>,
    of_stores: Mutex<AnsweredRequests>,
}

impl SlowRequests {
    /// Remembers a request that is answered now, if it took long. `body` is its encoded form.
    pub fn on_answered(&self, steps: RequestTimes, body: &[u8], state: &SharedState) {
        let now = Instant::now();
        let Some(steps) = steps.steps_if_slow(now) else { return };
        match wire::decode::<MasterRequest>(body) {
            Ok(request) if master_core::describe(&request).answerer != Answerer::LongPoll => {
                let described = describe(&request, &state.read());
                push_bounded(&self.of_master, SLOW_KEPT, now, SlowRequest { steps, ..described });
            }
            _ => {}
        }
    }

    /// A store has reported requests that took long there.
    pub fn on_store_report(&self, store: StoreId, requests: Vec<SlowRequest>) {
        let now = Instant::now();
        for request in requests {
            let answered = now.checked_sub(Duration::from_millis(request.ago_ms)).unwrap_or(now);
            let request = SlowRequest { store: Some(store), ..request };
            push_bounded(&self.of_stores, SLOW_REPORTED_KEPT, answered, request);
        }
    }

    /// The remembered slow requests of this master and of the stores.
    pub fn list(&self) -> Vec<SlowRequest> {
        let listed = |(answered, request): &(Instant, SlowRequest)| {
            let ago_ms = answered.elapsed().as_millis() as u64;
            SlowRequest { ago_ms, ..request.clone() }
        };
        let of =
            |kept: &Mutex<AnsweredRequests>| -> Vec<SlowRequest> { kept.lock().iter().map(listed).collect() };
        [of(&self.of_master), of(&self.of_stores)].concat()
    }
}

fn push_bounded(kept: &Mutex<AnsweredRequests>, most: usize, answered: Instant, mut request: SlowRequest) {
    // The id of a client is secret: with it, others could send requests in its name. Only its top 32 bits are
    // shown.
    if let Some(number) = &mut request.request {
        number.client = ClientId(number.client.0 >> 96 << 96);
    }
    let mut kept = kept.lock();
    if kept.len() >= most {
        kept.pop_front();
    }
    kept.push_back((answered, request));
}

/// Describes a request without the names in it.
fn describe(request: &MasterRequest, state: &Metadata) -> SlowRequest {
    let (kind, number) = match request {
        MasterRequest::Mutate { request, mutation, .. } => {
            (variant_name(mutation.unconditional()), Some(*request))
        }
        MasterRequest::Access(request) => (variant_name(request), None),
        request => (variant_name(request), None),
    };
    let (file, chunk) = master_core::describe(request).target(state.lookup());
    SlowRequest { store: None, kind, request: number, file, chunk, ago_ms: 0, steps: vec![] }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::wire::client_master::Mutation;
    use common::{FileId, RequestId};

    fn named(kind: &str) -> SlowRequest {
        let store = None;
        let request = None;
        let file = None;
        let chunk = None;
        SlowRequest { store, kind: kind.into(), request, file, chunk, ago_ms: 0, steps: vec![] }
    }

    #[test]
    fn only_slow_requests_are_remembered_and_the_latest_replace_the_oldest() {
        let slow = SlowRequests::default();
        let state = SharedState::default();
        let body = wire::encode(&MasterRequest::Stores);
        slow.on_answered(RequestTimes::new(Instant::now()), &body, &state);
        assert!(slow.list().is_empty());

        let Some(received) = Instant::now().checked_sub(Duration::from_secs(1)) else { return };
        let mut steps = RequestTimes::new(received);
        steps.permitted();
        slow.on_answered(steps, &body, &state);
        let kept = slow.list();
        let [only] = &kept[..] else { panic!("one is slow") };
        let names: Vec<&str> = only.steps.iter().map(|(step, _)| step.as_str()).collect();
        assert_eq!((only.kind.as_str(), names), ("Stores", vec!["permitted", "answered"]));
        assert!(only.steps.iter().all(|(_, us)| (1_000_000..10_000_000).contains(us)), "{only:?}");

        let waits = MasterRequest::Recalls { holder: ClientId(1) };
        slow.on_answered(steps, &wire::encode(&waits), &state);
        assert_eq!(slow.list().len(), 1, "the client has asked the master to wait");

        (0..SLOW_KEPT)
            .for_each(|n| push_bounded(&slow.of_master, SLOW_KEPT, Instant::now(), named(&n.to_string())));
        let secret = RequestId { client: ClientId(0x1234_5678 << 96 | 9), seq: 5 };
        slow.on_store_report(StoreId(3), vec![SlowRequest { request: Some(secret), ..named("Write") }]);
        let kept = slow.list();
        assert_eq!((kept.len(), kept[0].kind.as_str(), kept[0].store), (SLOW_KEPT + 1, "0", None));
        assert_eq!((kept[SLOW_KEPT].kind.as_str(), kept[SLOW_KEPT].store), ("Write", Some(StoreId(3))));
        let shown = kept[SLOW_KEPT].request.unwrap();
        assert_eq!((shown.client, shown.to_string()), (ClientId(0x1234_5678 << 96), secret.to_string()));
    }

    #[test]
    fn descriptions_contain_no_names() {
        let state = Metadata::default();
        let request = RequestId { client: ClientId(7), seq: 3 };
        let mutation = Mutation::EmptyTrash { before_ns: 1 };
        let described = describe(&MasterRequest::Mutate { request, lowest: 1, mutation }, &state);
        assert_eq!(described, SlowRequest { request: Some(request), ..named("EmptyTrash") });
        let described = describe(&MasterRequest::Stat { path: b"/secret".into() }, &state);
        assert_eq!(described, named("Stat"), "the file does not exist");
        let described = describe(&MasterRequest::Stat { path: b"/".into() }, &state);
        assert_eq!(described, SlowRequest { file: Some(FileId::ROOT), ..named("Stat") });
    }
}
