//! Counts requests and refusals. The counters are atomic, so that the HTTP thread never makes the master's
//! own thread wait.

use common::Code;
use common::wire::chunk_master::StoreRequest;
use common::wire::client_master::{MasterRequest, Mutation};
use std::fmt::Debug;
use std::mem::{Discriminant, discriminant};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

pub fn variant_name(value: &impl Debug) -> String {
    let text = format!("{value:?}");
    text.split(|c: char| !c.is_ascii_alphanumeric()).next().unwrap_or_default().to_owned()
}

/// Upper bound for the number of variants of a message enum.
const VARIANTS_MAX: usize = 256;

/// A counter for each variant of an enum, in the order in which they first came.
struct VariantCounters<T>([OnceLock<(Discriminant<T>, String, AtomicU64)>; VARIANTS_MAX]);

impl<T: Debug> VariantCounters<T> {
    fn new() -> Box<VariantCounters<T>> {
        Box::new(VariantCounters([const { OnceLock::new() }; VARIANTS_MAX]))
    }

    fn count(&self, value: &T) {
        let first = || (discriminant(value), variant_name(value), AtomicU64::new(0));
        let mut slots = self.0.iter().map(|slot| slot.get_or_init(first));
        if let Some((.., counter)) = slots.find(|(of, ..)| *of == discriminant(value)) {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn counts(&self, caller: &'static str) -> impl Iterator<Item = (&'static str, &str, u64)> {
        let used = self.0.iter().map_while(OnceLock::get);
        used.map(move |(_, name, n)| (caller, name.as_str(), n.load(Ordering::Relaxed)))
    }
}

const CODES_MAX: usize = 128;

/// Counters since the start of the process.
pub struct Counters {
    requests: Box<VariantCounters<MasterRequest>>,
    mutations: Box<VariantCounters<Mutation>>,
    store_requests: Box<VariantCounters<StoreRequest>>,
    refusals: [AtomicU64; CODES_MAX],
}

impl Default for Counters {
    fn default() -> Counters {
        Counters {
            requests: VariantCounters::new(),
            mutations: VariantCounters::new(),
            store_requests: VariantCounters::new(),
            refusals: [const { AtomicU64::new(0) }; CODES_MAX],
        }
    }
}

impl Counters {
    /// Counts a request of a client. Changes are counted by their own kind.
    pub fn on_client(&self, received: &MasterRequest) {
        match received {
            MasterRequest::Mutate { mutation, .. } => self.mutations.count(mutation.unconditional()),
            other => self.requests.count(other),
        }
    }

    pub fn on_chunkserver(&self, received: &StoreRequest) {
        self.store_requests.count(received);
    }

    pub fn on_refusal(&self, code: Code) {
        if let Some(counter) = self.refusals.get(code as usize) {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The kinds of requests that were received: the kind of caller, the name, and how often.
    pub fn request_counts(&self) -> impl Iterator<Item = (&'static str, &str, u64)> {
        let of_clients = self.requests.counts("client").chain(self.mutations.counts("client"));
        of_clients.chain(self.store_requests.counts("chunkserver"))
    }

    /// The codes with which requests were refused, and how often.
    pub fn refusal_counts(&self) -> impl Iterator<Item = (Code, u64)> {
        let count = |code: &Code| self.refusals.get(*code as usize).map_or(0, |n| n.load(Ordering::Relaxed));
        Code::ALL.iter().map(move |code| (*code, count(code))).filter(|(_, n)| *n > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_by_kind() {
        let counters = Counters::default();
        let request = common::RequestId::default();
        let change = MasterRequest::Mutate { request, lowest: 1, mutation: Mutation::EndClient };
        for request in [&MasterRequest::Stores, &MasterRequest::Stores, &change] {
            counters.on_client(request);
        }
        counters.on_chunkserver(&StoreRequest::Exited { uuid: 1, incarnation: 1 });
        counters.on_refusal(Code::Busy);
        let received: Vec<_> = counters.request_counts().collect();
        let expected = [("client", "Stores", 2), ("client", "EndClient", 1), ("chunkserver", "Exited", 1)];
        assert_eq!(received, expected);
        assert_eq!(counters.refusal_counts().collect::<Vec<_>>(), [(Code::Busy, 1)]);
    }
}
