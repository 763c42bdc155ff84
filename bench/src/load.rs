//! Runs a load and measures the time of each operation.
//!
//! In a *closed* load each client sends the next request when it has the answer to the last one. In an *open*
//! load operations become due at a fixed average rate, as from independent users. The latency of an operation
//! counts from the moment at which it was due, even if its client was still waiting. So a stall shows in the
//! latencies of all operations that it delayed ("coordinated omission", Gil Tene).

use hdrhistogram::Histogram;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The kind and size of a load.
#[derive(Clone, Copy, Debug)]
pub struct LoadPlan {
    /// Number of clients. Each has its own connections.
    pub clients: u32,
    pub seconds: u64,
    /// Operations per second that become due, of all clients together. `None`: a closed load.
    pub rate: Option<f64>,
}

impl LoadPlan {
    /// A closed load that runs until nothing is left to do.
    pub(crate) fn until_done(clients: u32) -> LoadPlan {
        LoadPlan { clients, seconds: UNTIL_DONE_SECONDS_MAX, rate: None }
    }
}

/// Time limit for a load that runs to completion: a day.
const UNTIL_DONE_SECONDS_MAX: u64 = 24 * 3600;
/// Latencies are clamped to this value, which is far above any deadline.
const LATENCY_US_MAX: u64 = 600_000_000;
/// Length of the periods in which operations are counted for the plot over time.
pub(crate) const TIME_SLOT: Duration = Duration::from_millis(100);
/// Maximum number of `TIME_SLOT` periods that are recorded: an hour.
const SLOTS_MAX: usize = 36_000;

pub(crate) struct FinishedOp {
    /// Index into the load's list of operation kinds.
    pub kind: usize,
    /// Size of the user data in bytes.
    pub bytes: u64,
}

/// Carries out operations one after another.
pub(crate) trait Worker: Send + 'static {
    /// Carries out the next operation; `None` if nothing is left to do.
    fn step(&mut self) -> impl Future<Output = anyhow::Result<Option<FinishedOp>>> + Send;
}

/// The results of one kind of operation.
#[derive(Clone, Debug)]
pub struct Row {
    /// Name of the measurement.
    pub load_name: String,
    /// Name of the kind of operation.
    pub name: String,
    /// Size of the user data in bytes.
    pub bytes: u64,
    /// Duration of the measurement.
    pub seconds: f64,
    pub latencies_us: Histogram<u64>,
    /// Number of operations that ended in each period of `TIME_SLOT`.
    pub ops_per_slot: Vec<u32>,
    /// CPU time of all Cairn processes including this one, for all kinds of operations together.
    pub cpu_s: f64,
    /// Number of operations of all kinds.
    pub total_ops: u64,
    /// Share of the CPU time that the host of this virtual machine took for itself or others.
    pub cpu_steal: f64,
    /// The rate relative to a baseline row, and a description of that baseline.
    pub baseline_ratio: Option<(f64, &'static str)>,
}

impl Row {
    pub(crate) fn mb_per_s(&self) -> f64 {
        self.bytes as f64 / self.seconds / 1e6
    }

    pub(crate) fn ops_per_s(&self) -> f64 {
        self.latencies_us.len() as f64 / self.seconds
    }

    /// The latency at a quantile, in microseconds.
    pub(crate) fn latency_us(&self, quantile: f64) -> f64 {
        self.latencies_us.value_at_quantile(quantile) as f64
    }

    pub(crate) fn cpu_per_gib(&self) -> f64 {
        self.cpu_s / (self.bytes as f64 / (1u64 << 30) as f64)
    }

    pub(crate) fn cpu_per_op(&self) -> f64 {
        self.cpu_s * 1e6 / self.total_ops.max(1) as f64
    }
}

/// CPU time so far of all processes that run this binary, in seconds.
fn cpu_seconds() -> f64 {
    let Ok(me) = std::fs::read_link("/proc/self/exe") else { return 0.0 };
    let Ok(all) = std::fs::read_dir("/proc") else { return 0.0 };
    let ticks = all.flatten().filter_map(|p| {
        // "self" and "thread-self" are other names of this process, which is also listed by its number.
        p.file_name().to_str()?.parse::<u32>().ok()?;
        let path = p.path();
        (std::fs::read_link(path.join("exe")).ok()? == me).then_some(())?;
        let stat = std::fs::read_to_string(path.join("stat")).ok()?;
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        Some(fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?)
    });
    // USER_HZ is 100 on every Linux.
    ticks.sum::<u64>() as f64 / 100.0
}

/// CPU time of all cores so far, in ticks.
#[derive(Clone, Copy)]
pub(crate) struct CpuTicks {
    /// Time that this machine wanted, but did not get ("steal", proc_stat(5)).
    steal: u64,
    total: u64,
}

impl CpuTicks {
    pub(crate) fn now() -> CpuTicks {
        let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
        let first = stat.lines().next().unwrap_or_default();
        // user nice system idle iowait irq softirq steal. The fields after these are already included in
        // `user` and `nice`.
        let ticks: Vec<u64> = first.split_whitespace().skip(1).take(8).flat_map(str::parse).collect();
        CpuTicks { steal: ticks.get(7).copied().unwrap_or(0), total: ticks.iter().sum() }
    }

    /// The share of CPU time that the hypervisor has stolen since this sample.
    pub(crate) fn steal_since(self) -> f64 {
        let now = CpuTicks::now();
        now.steal.saturating_sub(self.steal) as f64 / now.total.saturating_sub(self.total).max(1) as f64
    }
}

/// Number of shards of the statistics. A single one would cause lock contention. One per worker would distort
/// the measured CPU time, since each histogram has 200 KB.
const TALLY_SHARDS: usize = 16;

/// Statistics of one kind of operation for some workers, or for all.
struct Tally {
    latencies_us: Histogram<u64>,
    bytes: u64,
    ops_per_slot: Vec<u32>,
}

impl Tally {
    fn new() -> Tally {
        let times = Histogram::new_with_bounds(1, LATENCY_US_MAX, 3).expect("three digits are allowed");
        Tally { latencies_us: times, bytes: 0, ops_per_slot: vec![] }
    }

    fn record(&mut self, start: Instant, due: Instant, bytes: u64) {
        self.latencies_us.saturating_record(due.elapsed().as_micros() as u64);
        self.bytes += bytes;
        let slot = (start.elapsed().as_nanos() / TIME_SLOT.as_nanos()) as usize;
        if slot < SLOTS_MAX {
            self.ops_per_slot.resize(self.ops_per_slot.len().max(slot + 1), 0);
            self.ops_per_slot[slot] += 1;
        }
    }

    fn add(&mut self, other: &Tally) {
        self.latencies_us.add(&other.latencies_us).expect("the same bounds");
        self.bytes += other.bytes;
        self.ops_per_slot.resize(self.ops_per_slot.len().max(other.ops_per_slot.len()), 0);
        self.ops_per_slot.iter_mut().zip(&other.ops_per_slot).for_each(|(sum, n)| *sum += n);
    }
}

/// The times at which the operations of one worker become due: random, as from many independent users.
struct Arrivals {
    rng: StdRng,
    mean_interval_s: f64,
    next: Instant,
}

impl Arrivals {
    fn next(&mut self) -> Instant {
        // `1 - x` is never 0, so its logarithm is finite.
        let gap = -(1.0 - self.rng.random::<f64>()).ln() * self.mean_interval_s;
        self.next += Duration::from_secs_f64(gap);
        self.next
    }
}

/// Runs all workers until they finish or the time is over. Returns a row per kind of operation.
pub(crate) async fn run_workers<W: Worker>(
    group: &str,
    kinds: &[&str],
    plan: &LoadPlan,
    workers: Vec<W>,
) -> anyhow::Result<Vec<Row>> {
    let share = workers.len() as f64;
    let new = || kinds.iter().map(|_| Tally::new()).collect::<Vec<_>>();
    let tallies: Vec<_> = (0..TALLY_SHARDS).map(|_| Arc::new(Mutex::new(new()))).collect();
    let cpu = cpu_seconds();
    let cores = CpuTicks::now();
    let start = Instant::now();
    let until = start + Duration::from_secs(plan.seconds);
    let mut running = tokio::task::JoinSet::new();
    for (n, worker) in workers.into_iter().enumerate() {
        let arrivals = plan.rate.map(|rate| Arrivals {
            rng: StdRng::seed_from_u64(n as u64),
            mean_interval_s: share / rate,
            next: start,
        });
        running.spawn(run_worker(worker, tallies[n % TALLY_SHARDS].clone(), arrivals, start, until));
    }
    while let Some(ended) = running.join_next().await {
        ended??;
    }
    let seconds = start.elapsed().as_secs_f64();
    let cpu_s = cpu_seconds() - cpu;
    let taken = cores.steal_since();
    let mut all = new();
    for tallies in tallies {
        let tallies = tallies.lock().expect("no worker panicked");
        all.iter_mut().zip(tallies.iter()).for_each(|(sum, tally)| sum.add(tally));
    }
    let total_ops = all.iter().map(|tally| tally.latencies_us.len()).sum();
    let row = |(name, tally): (&&str, Tally)| Row {
        load_name: group.into(),
        name: (*name).into(),
        bytes: tally.bytes,
        seconds,
        latencies_us: tally.latencies_us,
        ops_per_slot: tally.ops_per_slot,
        cpu_s,
        total_ops,
        cpu_steal: taken,
        baseline_ratio: None,
    };
    Ok(kinds.iter().zip(all).map(row).collect())
}

async fn run_worker<W: Worker>(
    mut worker: W,
    tallies: Arc<Mutex<Vec<Tally>>>,
    mut arrivals: Option<Arrivals>,
    start: Instant,
    until: Instant,
) -> anyhow::Result<()> {
    loop {
        let mut due = Instant::now();
        if let Some(arrivals) = &mut arrivals {
            let next = arrivals.next();
            if next >= until {
                break;
            }
            if next > due {
                tokio::time::sleep_until(next.into()).await;
                // A timer that fires late must not count as latency.
                due = Instant::now();
            } else {
                due = next;
            }
        } else if due >= until {
            break;
        }
        let Some(done) = worker.step().await? else { break };
        tallies.lock().expect("no worker panicked")[done.kind].record(start, due, done.bytes);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A worker that stalls in its tenth operation.
    struct Stalls(u32);

    /// Duration of the stall, which is far longer than the delays on a busy machine.
    const STALL: Duration = Duration::from_millis(600);

    impl Worker for Stalls {
        async fn step(&mut self) -> anyhow::Result<Option<FinishedOp>> {
            self.0 += 1;
            if self.0 == 10 {
                tokio::time::sleep(STALL).await;
            }
            Ok(Some(FinishedOp { kind: 0, bytes: 1 }))
        }
    }

    #[tokio::test]
    async fn a_stall_counts_for_all_that_became_due_meanwhile() {
        let plan = LoadPlan { clients: 1, seconds: 2, rate: Some(200.0) };
        let rows = run_workers("stall", &["step"], &plan, vec![Stalls(0)]).await.expect("nothing fails");
        let row = &rows[0];
        assert!(
            row.latencies_us.len() > 250 && row.bytes == row.latencies_us.len(),
            "{} operations",
            row.latencies_us.len()
        );
        // About 120 operations became due during the 600 ms, out of 2 s. So at least the slowest tenth had to
        // wait.
        assert!(row.latency_us(0.9) > 100_000.0, "p90 {} us", row.latency_us(0.9));
        assert!(row.latency_us(1.0) >= 600_000.0 * 0.95);
        assert_eq!(row.ops_per_slot.iter().map(|n| *n as u64).sum::<u64>(), row.latencies_us.len());
    }

    #[tokio::test]
    async fn a_closed_load_counts_a_stall_once() {
        struct Ends(Stalls);
        impl Worker for Ends {
            async fn step(&mut self) -> anyhow::Result<Option<FinishedOp>> {
                if self.0.0 == 1000 { Ok(None) } else { self.0.step().await }
            }
        }
        let plan = LoadPlan::until_done(1);
        let rows =
            run_workers("stall", &["step"], &plan, vec![Ends(Stalls(0))]).await.expect("nothing fails");
        assert_eq!(rows[0].latencies_us.len(), 1000);
        assert!(rows[0].latency_us(0.9) < 100_000.0 && rows[0].latency_us(1.0) >= 600_000.0 * 0.95);
    }
}
