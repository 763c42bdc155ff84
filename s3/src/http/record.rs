//! Logs and counts each request, once, when it has ended in whatever way.

use crate::http::connections::Busy;
use crate::http::error::{Error, Kind};
use crate::http::limits::Permit;
use crate::http::request::Target;
use client::objects::S3Key;
use common::metrics::{Histogram, Page, S3_ACTIVE, S3_BYTES, S3_REQUESTS, S3_TIME, S3_WRONG_TAGS};
use hyper::StatusCode;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    Answered(StatusCode),
    /// The gateway has ended the connection.
    Aborted,
    /// The client has disconnected, or has been idle for too long.
    ClientGone,
}

impl Outcome {
    fn label(&self) -> &str {
        match self {
            Outcome::Answered(status) => status.as_str(),
            Outcome::Aborted => "cut",
            Outcome::ClientGone => "gone",
        }
    }
}

#[derive(Default)]
pub struct Metrics(Mutex<Counters>);

#[derive(Default)]
struct Counters {
    requests: BTreeMap<(&'static str, Outcome), u64>,
    times: BTreeMap<&'static str, Histogram>,
    active: u64,
    received: u64,
    sent: u64,
    wrong_tags: u64,
}

impl Metrics {
    fn counters(&self) -> MutexGuard<'_, Counters> {
        self.0.lock().expect("never poisoned")
    }

    pub fn on_wrong_tag(&self) {
        self.counters().wrong_tags += 1;
    }

    pub fn export(&self, page: &mut Page) {
        let counters = self.counters();
        for ((op, outcome), count) in &counters.requests {
            page.add(&S3_REQUESTS, &[op, outcome.label()], count);
        }
        for (op, times) in &counters.times {
            page.add_histogram(&S3_TIME, &[op], times);
        }
        page.add(&S3_ACTIVE, &[], counters.active);
        page.add(&S3_BYTES, &["in"], counters.received);
        page.add(&S3_BYTES, &["out"], counters.sent);
        page.add(&S3_WRONG_TAGS, &[], counters.wrong_tags);
    }
}

/// The data for a request's log line and metrics. Omits the query string, which is a secret in a presigned
/// URL.
pub struct RequestRecord {
    counts: Arc<Metrics>,
    began: Instant,
    peer: SocketAddr,
    /// For `x-amz-request-id`.
    pub id: String,
    pub op: &'static str,
    pub target: Target,
    /// Set when the signature has been checked.
    pub s3_key: Option<Arc<S3Key>>,
    /// Holds the request's admission slot, and protects its connection from eviction.
    pub permit: Option<(Permit, Busy)>,
    pub received: u64,
    pub sent: u64,
    pub outcome: Outcome,
    error: Option<Error>,
}

impl RequestRecord {
    pub fn new(counts: &Arc<Metrics>, peer: SocketAddr) -> RequestRecord {
        counts.counters().active += 1;
        RequestRecord {
            counts: counts.clone(),
            began: Instant::now(),
            peer,
            id: format!("{:016X}", rand::random::<u64>()),
            op: "Unknown",
            target: Target::default(),
            s3_key: None,
            permit: None,
            received: 0,
            sent: 0,
            outcome: Outcome::ClientGone,
            error: None,
        }
    }

    pub fn on_error(&mut self, error: &Error) {
        self.outcome = match error.kind {
            Kind::NoAnswer => Outcome::Aborted,
            kind => Outcome::Answered(kind.status()),
        };
        self.error = Some(error.clone());
    }
}

impl Drop for RequestRecord {
    fn drop(&mut self) {
        let us = self.began.elapsed().as_micros() as u64;
        let mut counters = self.counts.counters();
        *counters.requests.entry((self.op, self.outcome)).or_default() += 1;
        counters.times.entry(self.op).or_default().add_time(us);
        counters.active -= 1;
        counters.received += self.received;
        counters.sent += self.sent;
        drop(counters);
        // Fields of the type `str` are logged in quotes and with escapes.
        tracing::info!(
            status = %self.outcome.label(),
            s3_key = self.s3_key.as_ref().map(|key| key.name.as_str()),
            bucket = truncated(&self.target.bucket),
            key = truncated(&self.target.key),
            received = self.received,
            sent = self.sent,
            us,
            peer = %self.peer,
            id = %self.id,
            error = self.error.as_ref().map(ToString::to_string),
            "{}",
            self.op
        );
    }
}

/// Truncates a name to the maximum length of a key, for the log.
fn truncated(name: &str) -> Option<&str> {
    Some(&name[..name.floor_char_boundary(client::objects::KEY_BYTES_MAX)]).filter(|name| !name.is_empty())
}
