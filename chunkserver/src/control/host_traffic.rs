//! Measures the traffic of the host. Other stores and programs share its link, and a store that waits behind
//! them is not slow.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const INTERVAL_MIN: Duration = Duration::from_millis(400);

/// The received and sent bytes of each interface.
type Counters = BTreeMap<String, [u64; 2]>;

#[derive(Default)]
pub struct HostTraffic {
    last: Option<(Instant, Counters)>,
}

impl HostTraffic {
    /// The bytes a second since the last result, in the busiest direction of any interface but loopback.
    /// `None` if it is too early, or the kernel does not tell.
    pub fn measure(&mut self) -> Option<u64> {
        if self.last.as_ref().is_some_and(|(at, _)| at.elapsed() < INTERVAL_MIN) {
            return None;
        }
        let counters = parse(&std::fs::read_to_string("/proc/self/net/dev").ok()?);
        let rate = self
            .last
            .take()
            .map(|(at, before)| most_bytes(&before, &counters) as f64 / at.elapsed().as_secs_f64());
        self.last = Some((Instant::now(), counters));
        rate.map(|rate| rate as u64)
    }
}

fn parse(table: &str) -> Counters {
    let row = |line: &str| {
        let (name, numbers) = line.trim_start().split_once(':').filter(|(name, _)| *name != "lo")?;
        let column = |index| numbers.split_whitespace().nth(index)?.parse().ok();
        Some((name.to_owned(), [column(0)?, column(8)?]))
    };
    table.lines().filter_map(row).collect()
}

fn most_bytes(before: &Counters, after: &Counters) -> u64 {
    let pairs = after.iter().filter_map(|(name, bytes)| Some(bytes.iter().zip(before.get(name)?)));
    pairs.flatten().map(|(after, before)| after.saturating_sub(*before)).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_and_new_interfaces_do_not_count() {
        let before = parse(" face |bytes\n  lo: 0 0 0 0 0 0 0 0 0\n eth0: 10 1 0 0 0 0 0 0 20 1");
        let after =
            parse("  lo: 900 0 0 0 0 0 0 0 900\n eth0: 40 2 0 0 0 0 0 0 70 2\neth1: 500 0 0 0 0 0 0 0 0");
        assert_eq!(most_bytes(&before, &after), 50);
    }
}
