//! The measurements, and what is calculated from them.

use super::loads::Load;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Setup {
    /// The library, and stores without lanes.
    NoLanes,
    /// The library, and stores whose connections move to two lanes even without load.
    Lanes,
    /// A mount, and stores with their default settings.
    Mount,
}

impl Setup {
    pub fn name(self) -> &'static str {
        match self {
            Setup::NoLanes => "no lanes",
            Setup::Lanes => "two lanes",
            Setup::Mount => "mount",
        }
    }
}

/// The CPU time for one unit of a load, in microseconds, by the names of threads.
#[derive(Clone)]
pub(super) struct ThreadCosts(BTreeMap<String, f64>);

impl ThreadCosts {
    /// Times with the same name are added, so those of several stores give the costs of an average one.
    pub fn new(used_us: Vec<(String, f64)>, units: f64) -> ThreadCosts {
        let mut costs = BTreeMap::<String, f64>::new();
        for (name, us) in used_us {
            *costs.entry(name).or_default() += us / units;
        }
        ThreadCosts(costs)
    }

    pub fn by_name(&self) -> &BTreeMap<String, f64> {
        &self.0
    }

    pub fn total_us(&self) -> f64 {
        self.0.values().sum()
    }

    pub fn busiest_us(&self) -> f64 {
        self.0.values().copied().fold(0.0, f64::max)
    }
}

#[derive(Clone)]
pub(super) struct Measurement {
    pub load: Load,
    pub setup: Setup,
    /// What the load has reached on this machine, in `Load::speed_unit`.
    pub speed: f64,
    /// The costs of a store for a unit that it serves or stores.
    pub store: ThreadCosts,
    pub client: ThreadCosts,
    pub cpu_steal: f64,
}

impl Measurement {
    /// The speed at which a thread with this time for each unit fills a core.
    pub fn full_at(&self, us: f64) -> f64 {
        self.load.speed(1e6 / us)
    }

    /// The time of the store's own thread, which more lanes cannot take over.
    pub fn own_thread_us(&self) -> f64 {
        self.store.0.get("shard-0").copied().unwrap_or(0.0)
    }

    pub fn own_thread_share(&self) -> f64 {
        self.own_thread_us() / self.store.total_us()
    }
}

/// For each load and setup, the round with the median of the store's CPU time.
pub(super) fn medians(mut all: Vec<Measurement>) -> Vec<Measurement> {
    let key = |one: &Measurement| (one.setup, one.load);
    common::cold::sort_by(&mut all, |a: &Measurement, b: &Measurement| {
        key(a).cmp(&key(b)).then(a.store.total_us().total_cmp(&b.store.total_us()))
    });
    all.chunk_by(|a, b| key(a) == key(b)).map(|rounds| rounds[rounds.len() / 2].clone()).collect()
}

pub(super) struct DelayedStream {
    pub load: Load,
    pub delay: Duration,
    pub mb_per_s: f64,
    pub undelayed_mb_per_s: f64,
    pub delayed_packets: u64,
    pub tcp_send_buffer_bytes: u64,
}

impl DelayedStream {
    pub fn ratio(&self) -> f64 {
        self.mb_per_s / self.undelayed_mb_per_s
    }
}

#[derive(Default)]
pub(super) struct Figures {
    pub measurements: Vec<Measurement>,
    pub streams: Vec<DelayedStream>,
    /// The parts that this machine cannot run, each with the reason.
    pub left_out: Vec<String>,
}

impl Figures {
    /// For a measurement with lanes: the store's whole CPU time, over that without lanes.
    pub fn cost_of_lanes(&self, with: &Measurement) -> Option<f64> {
        let without =
            self.measurements.iter().find(|one| one.load == with.load && one.setup == Setup::NoLanes)?;
        (with.setup == Setup::Lanes).then(|| with.store.total_us() / without.store.total_us())
    }

    pub fn json_lines(&self) -> Vec<Value> {
        let mut lines = vec![];
        for one in &self.measurements {
            let [store, client] = [&one.store, &one.client].map(|costs| {
                json!({"cpu_us": costs.total_us(), "threads_us": costs.by_name(),
                    "busiest_full_at": one.full_at(costs.busiest_us())})
            });
            lines.push(json!({"load": one.load.name(), "kind": one.setup.name(), "per": one.load.unit(),
                "speed": one.speed, "speed_unit": one.load.speed_unit(), "store": store, "client": client,
                "own_thread_share": one.own_thread_share(), "own_thread_full_at": one.full_at(one.own_thread_us()),
                "cpu_over_no_lanes": self.cost_of_lanes(one), "host_took": one.cpu_steal}));
        }
        for stream in &self.streams {
            let delay_ms = stream.delay.as_millis() as u64;
            lines.push(json!({"load": stream.load.name(), "kind": "delay", "delay_ms": delay_ms,
                "mb_per_s": stream.mb_per_s, "undelayed_mb_per_s": stream.undelayed_mb_per_s,
                "ratio": stream.ratio(), "delayed_packets": stream.delayed_packets,
                "tcp_send_buffer_bytes": stream.tcp_send_buffer_bytes}));
        }
        lines.extend(self.left_out.iter().map(|part| json!({ "left_out": part })));
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ten_reads(setup: Setup, used_us: &[(&str, f64)]) -> Measurement {
        let store =
            ThreadCosts::new(used_us.iter().map(|&(name, us)| (name.to_string(), us)).collect(), 10.0);
        Measurement { load: Load::SmallRead, setup, speed: 1.0, client: store.clone(), store, cpu_steal: 0.0 }
    }

    #[test]
    fn ceilings_and_ratios_follow_from_the_median_round() {
        let mut all =
            vec![ten_reads(Setup::Lanes, &[("shard-0", 60.0), ("lane-0", 400.0), ("shard-0", 40.0)])];
        all.extend([400.0, 900.0, 100.0].map(|us| ten_reads(Setup::NoLanes, &[("shard-0", us)])));
        let lines = Figures { measurements: medians(all), ..Figures::default() }.json_lines();
        assert_eq!(lines.len(), 2);
        assert!(lines[0]["cpu_over_no_lanes"].is_null());
        assert_eq!(lines[1]["cpu_over_no_lanes"], 1.25);
        assert_eq!(lines[1]["own_thread_share"], 0.2);
        assert_eq!(lines[1]["own_thread_full_at"], 100_000.0);
        assert_eq!(lines[1]["store"]["busiest_full_at"], 25_000.0);
    }
}
