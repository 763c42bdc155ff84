//! Measured times as people read them, in the reports of drills and benchmarks.

/// Formats microseconds in the unit that fits: `85 µs`, `2.5 ms`, `1.4 s`.
pub fn format_micros(us: f64) -> String {
    match us {
        ..9.95 => format!("{us:.1} µs"),
        9.95..999.5 => format!("{us:.0} µs"),
        999.5..99_950.0 => format!("{:.1} ms", us / 1e3),
        99_950.0..999_500.0 => format!("{:.0} ms", us / 1e3),
        _ => format!("{:.1} s", us / 1e6),
    }
}

/// Formats a duration like `format_micros`.
pub fn format_time(time: std::time::Duration) -> String {
    format_micros(time.as_secs_f64() * 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_has_the_unit_that_fits() {
        assert_eq!(
            [2.5, 85.0, 999.6, 250_000.0, 999_600.0, 1_359_871.0].map(format_micros),
            ["2.5 µs", "85 µs", "1.0 ms", "250 ms", "1.0 s", "1.4 s"]
        );
    }
}
