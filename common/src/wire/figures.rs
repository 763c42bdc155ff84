//! Reports of stores on their load, and the history of these reports, which the leading master keeps.

pub mod clients;
pub mod trends;

use crate::StoreId;
use crate::metrics::BUCKETS;
use bincode::{Decode, Encode};

/// How often a store reports its load, in milliseconds.
pub const FIGURES_MS: u64 = 5_000;
/// For how long the leading master keeps these reports, in milliseconds.
pub const FIGURES_KEPT_MS: u64 = 3_600_000;
/// Most samples in a `MasterReply::Figures`. One takes less than 400 bytes.
pub const FIGURES_SAMPLES_MAX: usize = 16_384;

/// The load of a store: counters since its process was started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct StoreFigures {
    /// Reads that were answered with data.
    pub reads: u64,
    /// Bytes returned by reads.
    pub read_bytes: u64,
    /// Writes that were committed, as primary or secondary.
    pub writes: u64,
    /// Bytes of committed writes.
    pub written_bytes: u64,
    /// Reads by duration: the buckets of `metrics::TIME_BOUNDS_US`.
    pub read_us: [u64; BUCKETS],
    /// Writes by duration, counted by the primary.
    pub write_us: [u64; BUCKETS],
    /// Age of the oldest disk operation in progress, in milliseconds. A gauge, not a counter.
    pub disk_oldest_ms: u64,
    /// Bytes that were copied to this store for new replicas.
    pub copied_bytes: u64,
    /// Reads from disk that did not match their checksums.
    pub corrupt: u64,
    /// How long ago the scrub had last read all data, in milliseconds. A new store counts as read.
    pub scrubbed_ms: u64,
    /// The time in which the scrub should read all data, in milliseconds.
    pub scrub_period_ms: u64,
}

/// How a store's disk has spent its time: counters since the store was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct DiskTimes {
    /// The operations that have ended.
    pub ops: u64,
    /// The time in which the disk had any operation.
    pub busy_us: u64,
    /// The times of all operations at the disk, added up.
    pub running_us: u64,
    /// The times of all operations in the store's queue before the disk, added up. Background work is left out.
    pub queued_us: u64,
}

/// The scrub of a store, according to its last report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StoreScrub {
    /// The store.
    pub store: StoreId,
    /// How long ago the scrub had last read all data, in milliseconds. A new store counts as read.
    pub scrubbed_ms: u64,
    /// The time in which the scrub should read all data, in milliseconds.
    pub period_ms: u64,
    /// How much of the present pass is done, in thousandths. `None` if the store has not reported that.
    pub per_mille: Option<u16>,
}

/// The load of a store over time.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StoreHistory {
    pub store: StoreId,
    /// The age of each report in milliseconds, and the report; latest first.
    pub samples: Vec<(u64, StoreFigures)>,
}

/// The masters keep the load of this many minutes.
pub const MINUTES_PER_DAY: u32 = 24 * 60;

/// The load of all stores within a minute. A write counts at each replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MinuteLoad {
    pub reads: u64,
    pub writes: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// 99th percentile of request latency; see `Load::p99_us`.
    pub p99_us: Option<u64>,
}
