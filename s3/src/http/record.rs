//! Logs and counts each request, once, when it has ended in whatever way.

use crate::http::connections::BusyGuard;
use crate::http::error::{Error, Kind};
use crate::http::limits::RequestPermit;
use crate::http::request::Target;
use client::objects::S3Key;
use common::metrics::{Histogram, Page, S3_ACTIVE, S3_BYTES, S3_REQUESTS, S3_TIME, S3_WRONG_TAGS};
use hyper::StatusCode;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestOutcome {
    Answered(StatusCode),
    /// The gateway has ended the connection.
    Aborted,
    /// The client has disconnected, or has been idle for too long.
    ClientGone,
}

impl RequestOutcome {
    fn label(&self) -> &str {
        match self {
            RequestOutcome::Answered(status) => status.as_str(),
            RequestOutcome::Aborted => "cut",
            RequestOutcome::ClientGone => "gone",
        }
    }
}

#[derive(Default)]
pub struct Metrics(Mutex<Counters>);

#[derive(Default)]
struct Counters {
    requests: BTreeMap<(&'static str, RequestOutcome), u64>,
    latencies: BTreeMap<&'static str, Histogram>,
    active_requests: u64,
    received_bytes: u64,
    sent_bytes: u64,
    crc_mismatches: u64,
}

impl Metrics {
    fn counters(&self) -> MutexGuard<'_, Counters> {
        self.0.lock().expect("never poisoned")
    }

    pub fn on_crc_mismatch(&self) {
        self.counters().crc_mismatches += 1;
    }

    pub fn export(&self, page: &mut Page) {
        let counters = self.counters();
        for ((op, outcome), count) in &counters.requests {
            page.add(&S3_REQUESTS, &[op, outcome.label()], count);
        }
        for (op, times) in &counters.latencies {
            page.add_histogram(&S3_TIME, &[op], times);
        }
        page.add(&S3_ACTIVE, &[], counters.active_requests);
        page.add(&S3_BYTES, &["in"], counters.received_bytes);
        page.add(&S3_BYTES, &["out"], counters.sent_bytes);
        page.add(&S3_WRONG_TAGS, &[], counters.crc_mismatches);
    }
}

/// The data for a request's log line and metrics. Omits the query string, which is a secret in a presigned
/// URL.
pub struct RequestRecord {
    metrics: Arc<Metrics>,
    began: Instant,
    peer: SocketAddr,
    /// For `x-amz-request-id`.
    pub id: String,
    pub op: &'static str,
    pub target: Target,
    /// Set when the signature has been checked.
    pub s3_key: Option<Arc<S3Key>>,
    /// Holds the request's admission slot, and protects its connection from eviction.
    pub permit: Option<(RequestPermit, BusyGuard)>,
    pub received_bytes: u64,
    pub sent_bytes: u64,
    pub outcome: RequestOutcome,
    error: Option<Error>,
}

impl RequestRecord {
    pub fn new(counts: &Arc<Metrics>, peer: SocketAddr) -> RequestRecord {
        counts.counters().active_requests += 1;
        RequestRecord {
            metrics: counts.clone(),
            began: Instant::now(),
            peer,
            id: format!("{:016X}", rand::random::<u64>()),
            op: "Unknown",
            target: Target::default(),
            s3_key: None,
            permit: None,
            received_bytes: 0,
            sent_bytes: 0,
            outcome: RequestOutcome::ClientGone,
            error: None,
        }
    }

    pub fn on_error(&mut self, error: &Error) {
        self.outcome = match error.kind {
            Kind::NoAnswer => RequestOutcome::Aborted,
            kind => RequestOutcome::Answered(kind.status()),
        };
        self.error = Some(error.clone());
    }
}

impl Drop for RequestRecord {
    fn drop(&mut self) {
        let us = self.began.elapsed().as_micros() as u64;
        let mut counters = self.metrics.counters();
        *counters.requests.entry((self.op, self.outcome)).or_default() += 1;
        counters.latencies.entry(self.op).or_default().add_time(us);
        counters.active_requests -= 1;
        counters.received_bytes += self.received_bytes;
        counters.sent_bytes += self.sent_bytes;
        drop(counters);
        // Fields of the type `str` are logged in quotes and with escapes.
        tracing::info!(
            status = %self.outcome.label(),
            s3_key = self.s3_key.as_ref().map(|key| key.name.as_str()),
            bucket = truncated(&self.target.bucket),
            key = truncated(&self.target.key),
            received = self.received_bytes,
            sent = self.sent_bytes,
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
