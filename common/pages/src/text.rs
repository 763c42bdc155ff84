//! Numbers and names as texts for people.

pub use common::units::{format_bytes as bytes, printable as name};

/// Formats a time given in nanoseconds since 1970.
pub fn time(wall_ns: i64) -> String {
    chrono::DateTime::from_timestamp_nanos(wall_ns).format("%Y-%m-%d %H:%M:%S UTC").to_string()
}

/// Formats a duration in the largest unit that fits.
pub fn age(ms: u64) -> String {
    match ms / 86_400_000 {
        days @ 2.. => format!("{} days", with_commas(days)),
        _ => common::units::format_age(ms),
    }
}

/// The upper bound of a duration, as `Load::p99_us` has it.
pub fn duration(us: Option<u64>) -> String {
    match us {
        None => "–".into(),
        Some(u64::MAX) => "> 10 s".into(),
        Some(us) => format!("{} ms", number(us as f64 / 1000.0)),
    }
}

/// Formats a number with thousands separators.
pub fn with_commas(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (n, digit) in digits.chars().enumerate() {
        if n > 0 && (digits.len() - n).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// A rate: with one decimal place if it is small.
pub fn number(value: f64) -> String {
    match value {
        0.0 => "0".into(),
        ..0.05 => "< 0.1".into(),
        ..9.95 => format!("{value:.1}"),
        _ => with_commas(value.round() as u64),
    }
}

/// Formats a count with the singular or plural noun.
pub fn counted(number: u64, one: &str, more: &str) -> String {
    format!("{} {}", with_commas(number), if number == 1 { one } else { more })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_easy_to_read() {
        assert_eq!([0, 999, 1000, 1_234_567].map(with_commas), ["0", "999", "1,000", "1,234,567"]);
        assert_eq!([0.0, 0.01, 1.25, 9.96, 12_345.6].map(number), ["0", "< 0.1", "1.2", "10", "12,346"]);
        assert_eq!([1, 2].map(|n| counted(n, "entry", "entries")), ["1 entry", "2 entries"]);
        assert_eq!([119_999, 120_000, 86_400_000 * 3].map(age), ["119 s", "2 min", "3 days"]);
        assert_eq!([Some(200), Some(u64::MAX), None].map(duration), ["0.2 ms", "> 10 s", "–"]);
        assert_eq!([1023, 1536, 5 << 40].map(bytes), ["1023 B", "1.5 KiB", "5.0 TiB"]);
    }
}
