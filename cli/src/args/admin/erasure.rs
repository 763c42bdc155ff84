//! The values of `cairn admin policy --erasure` and `--after`.

use super::security::DAY_MS;
use common::ErasureCode;

/// How the cold files below a directory are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErasureArg {
    Off,
    Code(ErasureCode),
}

pub fn erasure(text: &str) -> Result<ErasureArg, String> {
    match text.to_ascii_lowercase().as_str() {
        "off" => Ok(ErasureArg::Off),
        code => {
            code.parse().map(ErasureArg::Code).map_err(|codes| format!("{codes}, and `off` means replicas"))
        }
    }
}

/// Parses a duration such as `90s` or `7d` into milliseconds. Only 0 needs no unit.
pub fn time_ms(text: &str) -> Result<u64, String> {
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit());
    let number = text[..text.len() - unit.len()].parse::<u64>().ok();
    // `M` could be meant as months.
    let unit = if unit.trim_start() == "M" { unit.into() } else { unit.to_ascii_lowercase() };
    let unit_ms = match (unit.trim_start(), number) {
        ("s", _) | ("", Some(0)) => Some(1000),
        ("m" | "min", _) => Some(60_000),
        ("h", _) => Some(3_600_000),
        ("d" | "day" | "days", _) => Some(DAY_MS),
        _ => None,
    };
    let ms = number.zip(unit_ms).and_then(|(number, unit_ms)| number.checked_mul(unit_ms));
    ms.ok_or_else(|| "a time is 0, or a whole number with a unit: 90s, 30m, 12h or 7d".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_a_unit_unless_it_is_zero() {
        let times = ["0", "90s", "30m", "30 min", "12h", "7D"].map(|text| time_ms(text).unwrap());
        assert_eq!(times, [0, 90_000, 1_800_000, 1_800_000, 43_200_000, 604_800_000]);
        for text in ["", "7", "d", "-1d", "1.5h", "7w", "1M", "999999999999999d"] {
            assert!(time_ms(text).is_err(), "{text}");
        }
    }
}
