//! Prints the results as a table or as JSON.

use crate::limits::MachineLimits;
use crate::load::Row;
use crate::yardstick::Yardstick;
use common_pages::text::number;
use common_pages::units::format_micros;
use serde_json::json;

/// With less data than this, in bytes, the CPU time per GiB is not meaningful.
const CPU_PER_GIB_BYTES_MIN: u64 = 100_000_000;
pub(crate) const QUANTILES: [(&str, f64); 4] = [("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999), ("max", 1.0)];

/// A warning is printed if the host takes more than this share of the CPU time.
pub(crate) const STEAL_WARNING_THRESHOLD: f64 = 0.02;

pub(crate) fn steal_warning(share: f64) -> String {
    format!("the host of this machine took {:.0} % of the cores meanwhile", 100.0 * share)
}

pub(crate) fn print_json(rows: &[Row], yardstick: &Yardstick, limits: Option<&MachineLimits>) {
    rows.iter().for_each(|row| println!("{}", row_json(row, yardstick)));
    println!("{}", json!({ "limits": limits.map(limits_json) }));
}

pub(crate) fn print(rows: &[Row], yardstick: &Yardstick) {
    let titles = QUANTILES.map(|(title, _)| format!("{title:>9}")).join(" ");
    let mut group = "";
    for r in rows {
        if r.load_name != group {
            group = &r.load_name;
            println!("\n{group}");
            println!("  {:<22} {:>9} {:>9} {titles} {:>10} {:>9}", "", "MB/s", "op/s", "CPU s/GiB", "CPU/op");
        }
        let times = QUANTILES.map(|(_, q)| format!("{:>9}", format_micros(r.latency_us(q)))).join(" ");
        let name = &r.name;
        let mbs = throughput_text(r);
        let ops = r.ops_per_s();
        let cpu = cpu_per_gib_text(r);
        println!("  {name:<22} {mbs:>9} {ops:>9.0} {times} {cpu:>10} {:>9}", format_micros(r.cpu_per_op()));
        if let Some(share) = yardstick.share(r) {
            println!("  {:<22} {}", "", share.text);
        }
        if r.cpu_steal > STEAL_WARNING_THRESHOLD {
            println!("  {:<22} {}", "", steal_warning(r.cpu_steal));
        }
    }
    println!("\n{}", yardstick.note());
    for (name, value) in yardstick.limits().into_iter().flat_map(named_limits) {
        println!("  {name:<40} {value:>12}");
    }
}

pub(crate) fn throughput_text(row: &Row) -> String {
    if row.bytes > 0 { format!("{:.1}", row.mb_per_s()) } else { "-".into() }
}

pub(crate) fn cpu_per_gib_text(row: &Row) -> String {
    if row.bytes > CPU_PER_GIB_BYTES_MIN { format!("{:.2}", row.cpu_per_gib()) } else { "-".into() }
}

/// The limits of the machine, with their names.
pub(crate) fn named_limits(limits: &MachineLimits) -> [(&'static str, String); 6] {
    let rate = |mbs: f64| format!("{} MB/s", number(mbs));
    [
        ("direct sequential write", rate(limits.write_mbs)),
        ("the same, rewriting", rate(limits.rewrite_mbs)),
        ("direct sequential read", rate(limits.read_mbs)),
        ("loopback TCP, one stream", rate(limits.tcp_mbs)),
        ("memcpy of 1 MiB", rate(limits.memcpy_mbs)),
        ("4 KiB O_DSYNC write, p50", format_micros(limits.dsync_us)),
    ]
}

fn limits_json(limits: &MachineLimits) -> serde_json::Value {
    json!({"direct_write_mb_per_s": limits.write_mbs, "direct_rewrite_mb_per_s": limits.rewrite_mbs,
        "direct_read_mb_per_s": limits.read_mbs, "loopback_tcp_mb_per_s": limits.tcp_mbs,
        "memcpy_mb_per_s": limits.memcpy_mbs, "dsync_4k_p50_us": limits.dsync_us})
}

pub(crate) fn row_json(r: &Row, yardstick: &Yardstick) -> serde_json::Value {
    let share = yardstick.share(r).and_then(|share| share.ratio);
    json!({"load": r.load_name, "kind": r.name, "operations": r.latencies_us.len(), "seconds": r.seconds, "bytes": r.bytes,
        "mb_per_s": r.mb_per_s(), "ops_per_s": r.ops_per_s(), "p50_us": r.latency_us(0.5), "p90_us": r.latency_us(0.9), "p99_us": r.latency_us(0.99),
        "p999_us": r.latency_us(0.999), "max_us": r.latency_us(1.0), "cpu_s_per_gib": (r.bytes > 0).then(|| r.cpu_per_gib()),
        "cpu_us_per_op": r.cpu_per_op(), "host_took": r.cpu_steal, "share": share.map(|s| s.0), "share_of": share.map(|s| s.1)})
}
