//! Prints the results as a table or as JSON.

use crate::limits::MachineLimits;
use crate::load::Row;
use crate::workloads::{DURABLE_WRITE, FIRST_READ, HOT_READ, LARGE_WRITE};
use serde_json::json;

/// With less data than this, in bytes, the CPU time per GiB is not meaningful.
const CPU_PER_GIB_BYTES_MIN: u64 = 100_000_000;
pub(crate) const QUANTILES: [(&str, f64); 4] =
    [("p50 us", 0.5), ("p99 us", 0.99), ("p99.9 us", 0.999), ("max us", 1.0)];

/// A warning is printed if the host takes more than this share of the CPU time.
pub(crate) const STEAL_WARNING_THRESHOLD: f64 = 0.02;

pub(crate) fn steal_warning(share: f64) -> String {
    format!("the host of this machine took {:.0} % of the cores meanwhile", 100.0 * share)
}

pub(crate) fn print(rows: &[Row], limits: &MachineLimits, json: bool) {
    if json {
        rows.iter().for_each(|row| println!("{}", row_json(row, limits)));
        return println!("{}", json!({ "limits": limits_json(limits) }));
    }
    let titles = QUANTILES.map(|(title, _)| format!("{title:>9}")).join(" ");
    let mut group = "";
    for r in rows {
        if r.load_name != group {
            group = &r.load_name;
            println!("\n{group}");
            println!(
                "  {:<22} {:>9} {:>9} {titles} {:>10} {:>9}",
                "", "MB/s", "op/s", "CPU s/GiB", "CPU us/op"
            );
        }
        let times = QUANTILES.map(|(_, q)| format!("{:>9.0}", r.latency_us(q))).join(" ");
        let name = &r.name;
        let mbs = throughput_text(r);
        let ops = r.ops_per_s();
        let cpu = cpu_per_gib_text(r);
        println!("  {name:<22} {mbs:>9} {ops:>9.0} {times} {cpu:>10} {:>9.1}", r.cpu_per_op());
        if let Some(share) = share_text(r, limits) {
            println!("  {:<22} {share}", "");
        }
        if r.cpu_steal > STEAL_WARNING_THRESHOLD {
            println!("  {:<22} {}", "", steal_warning(r.cpu_steal));
        }
    }
    println!("\nthis machine, in the same run:");
    for (name, value) in named_limits(limits) {
        println!("  {name:<40} {value:>9.0}");
    }
}

pub(crate) fn throughput_text(row: &Row) -> String {
    if row.bytes > 0 { format!("{:.1}", row.mb_per_s()) } else { "-".into() }
}

pub(crate) fn cpu_per_gib_text(row: &Row) -> String {
    if row.bytes > CPU_PER_GIB_BYTES_MIN { format!("{:.2}", row.cpu_per_gib()) } else { "-".into() }
}

/// The limits of the machine, with their names.
pub(crate) fn named_limits(limits: &MachineLimits) -> [(&'static str, f64); 6] {
    [
        ("direct sequential write, MB/s", limits.write_mbs),
        ("the same, rewriting, MB/s", limits.rewrite_mbs),
        ("direct sequential read, MB/s", limits.read_mbs),
        ("loopback TCP, one stream, MB/s", limits.tcp_mbs),
        ("memcpy of 1 MiB, MB/s", limits.memcpy_mbs),
        ("4 KiB O_DSYNC write, p50, us", limits.dsync_us),
    ]
}

fn limits_json(limits: &MachineLimits) -> serde_json::Value {
    json!({"direct_write_mb_per_s": limits.write_mbs, "direct_rewrite_mb_per_s": limits.rewrite_mbs,
        "direct_read_mb_per_s": limits.read_mbs, "loopback_tcp_mb_per_s": limits.tcp_mbs,
        "memcpy_mb_per_s": limits.memcpy_mbs, "dsync_4k_p50_us": limits.dsync_us})
}

pub(crate) fn row_json(r: &Row, limits: &MachineLimits) -> serde_json::Value {
    let share = baseline_share(r, limits);
    json!({"load": r.load_name, "kind": r.name, "operations": r.latencies_us.len(), "seconds": r.seconds, "bytes": r.bytes,
        "mb_per_s": r.mb_per_s(), "ops_per_s": r.ops_per_s(), "p50_us": r.latency_us(0.5), "p90_us": r.latency_us(0.9), "p99_us": r.latency_us(0.99),
        "p999_us": r.latency_us(0.999), "max_us": r.latency_us(1.0), "cpu_s_per_gib": (r.bytes > 0).then(|| r.cpu_per_gib()),
        "cpu_us_per_op": r.cpu_per_op(), "host_took": r.cpu_steal, "share": share.map(|s| s.0), "share_of": share.map(|s| s.1)})
}

/// Formats the result of `share` for people, with clearer labels than the fixed ones of the JSON output.
pub(crate) fn share_text(row: &Row, limits: &MachineLimits) -> Option<String> {
    let (share, of) = baseline_share(row, limits)?;
    let percent = |limit: f64, what: &str| format!("{:.0} % of {limit:.0} MB/s, {what}", 100.0 * share);
    Some(match (row.load_name.split(' ').next()?, row.name.as_str()) {
        _ if row.baseline_ratio.is_some() => format!("{share:.2} x {of}"),
        ("put", _) => percent(limits.write_mbs / 3.0, "at which one disk writes three copies"),
        ("get", HOT_READ) => percent(limits.tcp_mbs, "the speed of loopback TCP"),
        ("get", _) => percent(limits.read_mbs, "at which the disk reads"),
        _ => format!(
            "the median takes {share:.1} times the {:.0} us of one synced write to the disk",
            limits.dsync_us
        ),
    })
}

/// The result in relation to another row, or to what the machine can do without Cairn.
fn baseline_share(row: &Row, limits: &MachineLimits) -> Option<(f64, &'static str)> {
    match (row.load_name.split(' ').next()?, row.name.as_str()) {
        _ if row.baseline_ratio.is_some() => row.baseline_ratio,
        ("put", LARGE_WRITE) => {
            Some((row.mb_per_s() / (limits.write_mbs / 3.0), "a direct write, a third of it"))
        }
        ("get", HOT_READ) => Some((row.mb_per_s() / limits.tcp_mbs, "loopback TCP")),
        ("get", FIRST_READ) => Some((row.mb_per_s() / limits.read_mbs, "a direct read")),
        ("append", _) => Some((row.latency_us(0.5) / limits.dsync_us, "a 4 KiB O_DSYNC write (p50)")),
        ("random", DURABLE_WRITE) => {
            Some((row.latency_us(0.5) / limits.dsync_us, "a 4 KiB O_DSYNC write (p50)"))
        }
        _ => None,
    }
}
