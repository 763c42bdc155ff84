//! The metrics that Cairn's processes export, and the text format in which Prometheus reads them.
//!
//! Each metric is a constant, so a process can only export one that is in the table. Names begin with the
//! process that exports them: `cairn_master_`, `cairn_store_` (chunkservers), `cairn_mount_`, `cairn_s3_`,
//! `cairn_csi_`, and `cairn_client_` (mounts and S3 gateways). Only the leading master exports
//! `cairn_cluster_` and `cairn_health_`. Labels never contain paths, chunks or clients: each value of a label
//! is a time series of its own, which Prometheus keeps for weeks.

use crate::Code;
use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::sync::atomic::{AtomicU64, Ordering};

/// The type of a metric, as in Prometheus.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A value that can rise and fall.
    Gauge,
    /// A count since the start of the process.
    Counter,
    /// Numbers of observations by their size.
    Histogram,
}

impl Kind {
    /// The type's name in Prometheus's text format.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Gauge => "gauge",
            Kind::Counter => "counter",
            Kind::Histogram => "histogram",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metric {
    pub name: &'static str,
    pub kind: Kind,
    /// Label names, in the order in which `Page::add` takes their values.
    pub labels: &'static [&'static str],
    /// One sentence for the `# HELP` line.
    pub help: &'static str,
}

impl Metric {
    /// Whether a histogram measures durations rather than counts.
    fn measures_time(&self) -> bool {
        self.name.ends_with("_seconds")
    }
}

macro_rules! metrics {
    ($($id:ident = $kind:ident $name:literal [$($label:literal),*], $help:literal;)*) => {
        $(
            #[doc = $help]
            pub const $id: Metric =
                Metric { name: $name, kind: Kind::$kind, labels: &[$($label),*], help: $help };
        )*

        /// All metrics, in the order in which they are exported.
        pub const METRICS: &[Metric] = &[$($id),*];
    };
}

metrics! {
    BUILD_INFO = Gauge "cairn_build_info" ["version"], "Always 1; the label is the version of the program.";
    LOG_LINES_LOST = Counter "cairn_log_lines_lost_total" [], "Lines of the process's log that could not be written fast enough.";
    PROCESS_CPU = Counter "process_cpu_seconds_total" [], "Processor time of the process.";
    PROCESS_MEMORY = Gauge "process_resident_memory_bytes" [], "Memory that the process occupies.";
    PROCESS_OPEN_FDS = Gauge "process_open_fds" [], "Open file descriptors.";
    PROCESS_MAX_FDS = Gauge "process_max_fds" [], "Maximum number of open file descriptors.";
    PROCESS_START = Gauge "process_start_time_seconds" [], "When the process was started, in seconds since 1970.";

    HEALTH_PROBLEMS = Gauge "cairn_health_problems" ["code", "severity"], "Affected items of each problem that `cairn admin health` lists. The value without a code is always 0.";
    CLUSTER_WAIT = Gauge "cairn_cluster_wait_seconds" ["resource"], "The longest present wait for a turn at the `leader`, on a `link` or at a `disk`.";
    CLUSTER_OVERLOADED = Gauge "cairn_cluster_overloaded" ["resource"], "1 while health reports that the `leader`, a `link` or a `disk` is overloaded.";
    CLUSTER_CHUNKS = Gauge "cairn_cluster_chunks" ["wanted", "live"], "Chunks by wanted and live replicas. Those with fewer live than wanted replicas are at risk. A coded chunk counts as one replica more than the strips that it can still lose.";
    CLUSTER_FILES = Gauge "cairn_cluster_files" [], "Files, directories and links, including those in the trash.";
    CLUSTER_CLIENTS = Gauge "cairn_cluster_clients" [], "Clients that have changed something within the last hour.";
    CLUSTER_STORES = Gauge "cairn_cluster_stores" ["state"], "Stores by state: up, suspected, draining, maintenance, down or lost.";
    CLUSTER_CAPACITY = Gauge "cairn_cluster_capacity_bytes" [], "Bytes that all stores together may use.";
    CLUSTER_USED = Gauge "cairn_cluster_used_bytes" [], "Bytes that all stores together use.";
    CLUSTER_FREE = Gauge "cairn_cluster_usable_free_bytes" [], "Bytes that clients can still store in the root directory, with all replicas.";
    CLUSTER_MIRROR_AGE = Gauge "cairn_cluster_mirror_age_seconds" ["role"], "Age of the latest complete copy, for the mirror with this role that is furthest behind; 0 without one.";
    CLUSTER_BACKUP_AGE = Gauge "cairn_cluster_backup_age_seconds" [], "Age of the last backup of the metadata. It is absent while the masters know of none.";
    CLUSTER_TRASH = Gauge "cairn_cluster_trash_files" [], "Files and directories that were deleted and can be restored.";
    CLUSTER_QUOTAS = Gauge "cairn_cluster_quotas" ["state"], "Quotas by state: `full` if used up or refusing writes, `low` if nearly used up, or `ok`.";
    QUOTA_USED_BYTES = Gauge "cairn_cluster_quota_used_bytes" ["directory"], "Bytes that count towards a quota. Only the 100 fullest quotas are exported, each with the id of its directory.";
    QUOTA_LIMIT_BYTES = Gauge "cairn_cluster_quota_limit_bytes" ["directory"], "A quota's limit of bytes, if it has one.";
    QUOTA_USED_ENTRIES = Gauge "cairn_cluster_quota_used_entries" ["directory"], "Entries that count towards a quota.";
    QUOTA_LIMIT_ENTRIES = Gauge "cairn_cluster_quota_limit_entries" ["directory"], "A quota's limit of entries, if it has one.";
    QUOTA_REFUSALS = Counter "cairn_cluster_quota_refusals_total" ["directory"], "Changes that a quota has refused.";
    CLUSTER_REPAIRS = Gauge "cairn_cluster_repairs_active" [], "Replicas that are being created.";
    CLUSTER_REPAIR_AGE = Gauge "cairn_cluster_repair_oldest_seconds" [], "For how long the leader has known the chunk that has lacked a replica for longest; 0 if none does.";
    CLUSTER_CODED_CHUNKS = Gauge "cairn_cluster_coded_chunks" [], "Chunks that are stored as the strips of an erasure code.";
    CLUSTER_CODED = Gauge "cairn_cluster_coded_bytes" [], "Bytes of data in coded chunks.";
    CLUSTER_CODED_STORED = Gauge "cairn_cluster_coded_stored_bytes" [], "Bytes that the strips of coded chunks take on the disks.";
    CLUSTER_CODED_SAVED = Gauge "cairn_cluster_coded_saved_bytes" [], "Bytes that the strips take less than the replicas of these chunks would.";
    CLUSTER_CODING_JOBS = Gauge "cairn_cluster_coding_jobs_active" [], "Chunks that are being converted to strips or replicas, or of which a strip is being built.";
    CLUSTER_CODING_WAITING = Gauge "cairn_cluster_coding_waiting_bytes" ["why"], "Bytes of chunks that are not stored as their erasure policy says, by reason. The line without a reason is always 0.";

    MASTER_LEADER = Gauge "cairn_master_leader" [], "1 on the master that a majority follows, 0 on the others.";
    MASTER_TERM = Gauge "cairn_master_term" [], "The Raft term.";
    MASTER_LAG = Gauge "cairn_master_follower_lag_entries" ["master"], "Entries of the Raft log that another master lacks, on the leader.";
    MASTER_INDEX = Gauge "cairn_master_log_index" ["at"], "Index of the last entry that is in the log, that is applied, and that is in the last Raft snapshot.";
    MASTER_LOG = Gauge "cairn_master_log_bytes" [], "Size of the Raft log.";
    MASTER_SNAPSHOT = Gauge "cairn_master_snapshot_timestamp_seconds" [], "When the last Raft snapshot was written, in seconds since 1970; 0 if there is none.";
    MASTER_SNAPSHOTS_DAMAGED = Counter "cairn_master_damaged_snapshots_total" [], "Raft snapshots that were found damaged on disk, and were written again from memory.";
    MASTER_COMMIT = Histogram "cairn_master_commit_seconds" [], "Time from the proposal of a change to its answer, on the leader.";
    MASTER_WAIT = Histogram "cairn_master_wait_seconds" [], "The longest time for which a client's request has waited for its turn, observed once a second.";
    MASTER_DISK = Histogram "cairn_master_disk_write_seconds" [], "Time of a durable write to the Raft log.";
    MASTER_BATCH = Histogram "cairn_master_batch_entries" [], "Entries in one durable write to the Raft log.";
    MASTER_REQUESTS = Counter "cairn_master_requests_total" ["caller", "op"], "Requests by kind. `caller` is `client` or `chunkserver`.";
    MASTER_REFUSALS = Counter "cairn_master_refusals_total" ["code"], "Refused requests by reason.";
    PLAIN_CONNECTIONS = Gauge "cairn_master_plain_connections" [], "Connections from callers without a certificate.";
    OLD_CERTIFICATES = Gauge "cairn_cluster_old_certificates" [], "Members that still have or use an old certificate while certificates are replaced.";

    STORE_IN_SESSION = Gauge "cairn_store_in_session" ["store"], "1 while the store has a lease, and so serves its chunks.";
    STORE_ENGINE = Gauge "cairn_store_engine_info" ["store", "engine"], "Always 1; the label `engine` is `uring` or `threads`.";
    STORE_SESSIONS_LOST = Counter "cairn_store_sessions_lost_total" ["store"], "Leases that have ended against the store's will.";
    STORE_CAPACITY = Gauge "cairn_store_capacity_bytes" ["store"], "Bytes that the store may use.";
    STORE_USED = Gauge "cairn_store_used_bytes" ["store"], "Bytes that the store uses.";
    STORE_CHUNKS = Gauge "cairn_store_chunks" ["store"], "Chunks on the store.";
    STORE_CONNECTIONS = Gauge "cairn_store_connections" ["store"], "Incoming connections.";
    STORE_LANES = Gauge "cairn_store_lanes" ["store"], "Further threads that the store uses under load.";
    STORE_LANE_CONNECTIONS = Gauge "cairn_store_lane_connections" ["store"], "Incoming connections that are on a lane.";
    STORE_LANE_MOVES = Counter "cairn_store_lane_moves_total" ["store"], "Moves of connections to a lane or back.";
    STORE_STAGED = Gauge "cairn_store_staged_bytes" ["store"], "Received data whose write has not begun.";
    STORE_READS = Counter "cairn_store_reads_total" ["store"], "Reads that were answered with data.";
    STORE_READ_BYTES = Counter "cairn_store_read_bytes_total" ["store"], "Data in the answers to reads.";
    STORE_WRITES = Counter "cairn_store_writes_total" ["store", "role"], "Committed writes, as primary or secondary.";
    STORE_WRITTEN = Counter "cairn_store_written_bytes_total" ["store"], "Data of committed writes.";
    STORE_READ_TIME = Histogram "cairn_store_read_seconds" ["store"], "Time from the receipt of a read to its answer.";
    STORE_WRITE_TIME = Histogram "cairn_store_write_seconds" ["store"], "Time from the receipt of a write, as primary, until all replicas have it.";
    STORE_DISK_TIME = Histogram "cairn_store_disk_seconds" ["store", "op"], "Time of disk operations: `read`, `write` and `sync`.";
    STORE_DISK_BUSY = Counter "cairn_store_disk_busy_seconds_total" ["store"], "Time in which the disk had any operation.";
    STORE_DISK_QUEUED = Counter "cairn_store_disk_queued_seconds_total" ["store"], "Time that the operations of clients have spent in the store's queue before the disk, added up. Its rate is the length of that queue.";
    STORE_BATCH = Histogram "cairn_store_batch_records" ["store"], "Records in one durable write to the store's log.";
    STORE_DISK_OLDEST = Gauge "cairn_store_disk_oldest_seconds" ["store"], "Time for which the disk has made no progress towards the end of its oldest operation.";
    STORE_DISK_ERRORS = Counter "cairn_store_disk_errors_total" ["store"], "Disk operations that have failed.";
    STORE_SLOW_REPLICAS = Counter "cairn_store_slow_replicas_total" ["store"], "Reports of this store to the masters that a replica slows down writes.";
    STORE_LOG = Gauge "cairn_store_log_used_bytes" ["store"], "Size of the store's log since its last checkpoint.";
    STORE_CORRUPT = Counter "cairn_store_corrupt_blocks_total" ["store"], "Reads from disk that did not match their checksums.";
    STORE_SCRUBBED = Counter "cairn_store_scrubbed_bytes_total" ["store"], "Data that the scrub has read and verified.";
    STORE_SCRUB_TIME = Gauge "cairn_store_scrub_timestamp_seconds" ["store"], "When the scrub last had verified all data, in seconds since 1970. A new store counts as verified.";
    STORE_COPIED = Counter "cairn_store_copied_bytes_total" ["store", "direction"], "Data copied for new replicas: `in` to this store, `out` to others.";
    STORE_COPIES = Gauge "cairn_store_copies_active" ["store"], "Chunks that are being copied to the store.";
    STORE_MOVED = Counter "cairn_store_moved_bytes_total" ["store", "reason"], "Data moved within the store, for `defragmentation` or `compaction`.";
    STORE_STRANDED = Gauge "cairn_store_stranded_bytes" ["store"], "Free space in runs that are too short for large writes. It counts as capacity once compaction has joined them.";
    STORE_REFUSALS = Counter "cairn_store_refusals_total" ["store", "code"], "Refused requests of clients by reason.";

    CLIENT_REQUESTS = Counter "cairn_client_requests_total" ["to", "op"], "Requests to masters and stores by kind.";
    CLIENT_RETRIES = Counter "cairn_client_retries_total" [], "Reads and writes that were repeated after a failure.";
    CLIENT_HEDGED_READS = Counter "cairn_client_hedged_reads_total" [], "Reads that were sent to another replica because the first one was slow.";
    MOUNT_REQUESTS = Counter "cairn_mount_requests_total" ["op"], "Answered requests of the kernel by kind.";
    MOUNT_TIME = Histogram "cairn_mount_request_seconds" ["op"], "Time from a request of the kernel to its answer.";

    CSI_READY = Gauge "cairn_csi_ready" [], "1 while the controller of the Kubernetes driver reaches the masters and the API server.";
    CSI_VOLUMES = Gauge "cairn_csi_volumes" [], "Volumes that the Kubernetes driver has made.";
    CSI_FAILING = Gauge "cairn_csi_failing_tasks" [], "Tasks of the controller whose last attempt has failed, such as claims that it refuses.";
    S3_READY = Gauge "cairn_s3_ready" [], "1 while the masters answer the S3 gateway, and its S3 keys are fresh.";
    S3_REQUESTS = Counter "cairn_s3_requests_total" ["op", "status"], "S3 requests by kind and HTTP status. The status is `cut` if the gateway has ended the connection instead, and `gone` if the client has.";
    S3_TIME = Histogram "cairn_s3_request_seconds" ["op"], "Time from the headers of an S3 request to the end of its answer.";
    S3_ACTIVE = Gauge "cairn_s3_requests_active" [], "S3 requests that are being answered.";
    S3_BYTES = Counter "cairn_s3_bytes_total" ["direction"], "Bodies of S3 requests (`in`) and of their answers (`out`).";
    S3_WRONG_TAGS = Counter "cairn_s3_wrong_checksums_total" [], "Reads of objects whose data did not match the checksum of their put. The gateway's log names them.";
}

/// Number of buckets of a histogram. The last one has no upper bound.
pub const BUCKETS: usize = 16;
/// Upper bounds of the buckets of a latency histogram, in microseconds: 0.1 ms to 10 s.
pub const TIME_BOUNDS_US: [u64; BUCKETS - 1] = [
    100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000, 500_000, 1_000_000,
    3_000_000, 10_000_000,
];
/// Upper bounds of the buckets of a histogram of counts, such as batch sizes.
pub const SIZE_BOUNDS: [u64; BUCKETS - 1] =
    [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096, 8192, 16384];

/// The bucket of a time in microseconds.
pub fn time_bucket(us: u64) -> usize {
    TIME_BOUNDS_US.partition_point(|bound| *bound < us)
}

/// The bucket of a count, according to `SIZE_BOUNDS`.
pub fn size_bucket(n: u64) -> usize {
    SIZE_BOUNDS.partition_point(|bound| *bound < n)
}

/// A histogram for use by a single thread. See also `SharedHistogram`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Histogram {
    /// Observations in each bucket.
    pub counts: [u64; BUCKETS],
    /// The sum of all observations, in microseconds if they are times.
    pub sum: u64,
}

impl Histogram {
    /// Adds a time in microseconds.
    pub fn add_time(&mut self, us: u64) {
        self.counts[time_bucket(us)] += 1;
        self.sum += us;
    }

    /// Records a count, such as a batch size.
    pub fn add_size(&mut self, n: u64) {
        self.counts[size_bucket(n)] += 1;
        self.sum += n;
    }

    /// The number of observations.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }
}

/// A lock-free histogram that several threads can update and read.
#[derive(Debug, Default)]
pub struct SharedHistogram {
    counts: [AtomicU64; BUCKETS],
    sum: AtomicU64,
}

impl SharedHistogram {
    /// Adds a time in microseconds.
    pub fn add_time(&self, us: u64) {
        self.add(time_bucket(us), us);
    }

    /// Records a count, such as a batch size.
    pub fn add_size(&self, n: u64) {
        self.add(size_bucket(n), n);
    }

    fn add(&self, bucket: usize, n: u64) {
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum.fetch_add(n, Ordering::Relaxed);
    }

    /// A copy of the current values. It is not atomic: a concurrent observation may be in only the sum or the
    /// counts.
    pub fn get(&self) -> Histogram {
        let get = |n: &AtomicU64| n.load(Ordering::Relaxed);
        Histogram { counts: self.counts.each_ref().map(get), sum: get(&self.sum) }
    }
}

/// Refusal codes have smaller numbers than this.
const CODES_END: usize = 128;
const _: () = {
    let mut at = 0;
    while at < Code::ALL.len() {
        assert!((Code::ALL[at] as usize) < CODES_END);
        at += 1;
    }
};

/// Numbers of refusals by code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusals([u64; CODES_END]);

impl Default for Refusals {
    fn default() -> Refusals {
        Refusals([0; CODES_END])
    }
}

impl Refusals {
    pub fn add(&mut self, code: Code) {
        self.0[code as usize] += 1;
    }

    /// The codes that were counted, and how often.
    pub fn iter(&self) -> impl Iterator<Item = (Code, u64)> {
        Code::ALL.iter().map(|code| (*code, self.0[*code as usize])).filter(|(_, n)| *n > 0)
    }
}

/// The metrics that a process exports at one moment.
#[derive(Clone, Debug, Default)]
pub struct Page {
    /// Output lines by metric name. The format requires a metric's lines to be adjacent, even if they come
    /// from several stores.
    lines: BTreeMap<&'static str, String>,
}

impl Page {
    /// Adds the value of a gauge or counter. `labels` are the values of its labels, in the table's order.
    pub fn add(&mut self, metric: &Metric, labels: &[&str], value: impl Display) {
        self.add_line(metric, "", labels, None, value);
    }

    pub fn add_histogram(&mut self, metric: &Metric, labels: &[&str], histogram: &Histogram) {
        let measures_time = metric.measures_time();
        let bounds = if measures_time { &TIME_BOUNDS_US } else { &SIZE_BOUNDS };
        let shown = |n: u64| if measures_time { n as f64 / 1e6 } else { n as f64 };
        let bounds = bounds.iter().map(|bound| shown(*bound).to_string()).chain(["+Inf".to_owned()]);
        let mut below = 0;
        for (bound, count) in bounds.zip(histogram.counts) {
            // Each bucket includes the smaller ones.
            below += count;
            self.add_line(metric, "_bucket", labels, Some(bound.as_str()), below);
        }
        self.add_line(metric, "_sum", labels, None, shown(histogram.sum));
        self.add_line(metric, "_count", labels, None, below);
    }

    fn add_line(
        &mut self,
        metric: &Metric,
        suffix: &str,
        labels: &[&str],
        bound: Option<&str>,
        value: impl Display,
    ) {
        debug_assert_eq!(metric.labels.len(), labels.len(), "{}", metric.name);
        let pairs = metric.labels.iter().copied().zip(labels.iter().copied());
        let pairs = pairs.chain(bound.map(|bound| ("le", bound)));
        let pairs: Vec<String> =
            pairs.map(|(name, value)| format!("{name}=\"{}\"", escape_label(value))).collect();
        let pairs = if pairs.is_empty() { String::new() } else { format!("{{{}}}", pairs.join(",")) };
        let lines = self.lines.entry(metric.name).or_default();
        writeln!(lines, "{}{suffix}{pairs} {value}", metric.name).expect("writing to memory does not fail");
    }

    /// The page in the text format, version 0.0.4.
    pub fn text(&self) -> String {
        let mut text = String::new();
        for metric in METRICS {
            if let Some(lines) = self.lines.get(metric.name) {
                let Metric { name, kind, help, .. } = metric;
                let head = format!("# HELP {name} {help}\n# TYPE {name} {}\n", kind.name());
                text.extend([head.as_str(), lines.as_str()]);
            }
        }
        text
    }
}

/// Escapes a label value for the text format.
fn escape_label(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_follow_the_conventions_of_prometheus() {
        for (n, metric) in METRICS.iter().enumerate() {
            let Metric { name, kind, labels, help } = metric;
            assert!(METRICS[..n].iter().all(|other| other.name != *name), "{name} is there twice");
            assert!(name.starts_with("cairn_") || name.starts_with("process_"), "{name}");
            assert_eq!(name.ends_with("_total"), *kind == Kind::Counter, "{name}");
            assert!(!labels.contains(&"le"), "{name}");
            // `Page::text` does not escape help texts.
            assert!(help.ends_with('.') && !help.contains(['\\', '\n']), "{name}");
        }
    }

    #[test]
    fn lines_of_a_metric_stay_together_and_labels_are_escaped() {
        let mut page = Page::default();
        for store in ["s1", "a\"b\\c\nd"] {
            page.add(&STORE_CHUNKS, &[store], 7);
            page.add(&STORE_IN_SESSION, &[store], 1);
        }
        page.add(&MASTER_TERM, &[], 3);
        let lines: Vec<String> =
            page.text().lines().filter(|l| !l.starts_with('#')).map(Into::into).collect();
        let odd = r#"a\"b\\c\nd"#;
        let expected = [
            "cairn_master_term 3".to_owned(),
            "cairn_store_in_session{store=\"s1\"} 1".into(),
            format!("cairn_store_in_session{{store=\"{odd}\"}} 1"),
            "cairn_store_chunks{store=\"s1\"} 7".into(),
            format!("cairn_store_chunks{{store=\"{odd}\"}} 7"),
        ];
        assert_eq!(lines, expected);
        assert_eq!(page.text().matches("# TYPE cairn_store_chunks gauge").count(), 1);
    }

    #[test]
    fn each_bucket_includes_the_smaller_ones() {
        let mut times = Histogram::default();
        [0, 100, 101, 10_000_000, 10_000_001].into_iter().for_each(|us| times.add_time(us));
        assert_eq!((times.counts[0], times.counts[1], times.counts[14], times.counts[15]), (2, 1, 1, 1));
        let mut page = Page::default();
        page.add_histogram(&STORE_DISK_TIME, &["s1", "read"], &times);
        let text = page.text();
        let has = |line: &str| assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        has("cairn_store_disk_seconds_bucket{store=\"s1\",op=\"read\",le=\"0.0001\"} 2");
        has("cairn_store_disk_seconds_bucket{store=\"s1\",op=\"read\",le=\"0.0002\"} 3");
        has("cairn_store_disk_seconds_bucket{store=\"s1\",op=\"read\",le=\"10\"} 4");
        has("cairn_store_disk_seconds_bucket{store=\"s1\",op=\"read\",le=\"+Inf\"} 5");
        has("cairn_store_disk_seconds_sum{store=\"s1\",op=\"read\"} 20.000202");
        has("cairn_store_disk_seconds_count{store=\"s1\",op=\"read\"} 5");
        let mut sizes = Histogram::default();
        [1, 3, 20_000].into_iter().for_each(|n| sizes.add_size(n));
        assert_eq!((sizes.counts[0], sizes.counts[2], sizes.counts[15], sizes.count()), (1, 1, 1, 3));
    }

    #[test]
    fn refusals_are_counted_by_code() {
        let mut refusals = Refusals::default();
        [Code::Busy, Code::WrongMaster, Code::Busy].into_iter().for_each(|code| refusals.add(code));
        let counted: Vec<_> = refusals.iter().collect();
        assert_eq!(counted, [(Code::Busy, 2), (Code::WrongMaster, 1)]);
    }
}
