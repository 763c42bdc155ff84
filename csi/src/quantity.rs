//! Sizes as Kubernetes writes them, such as `10Gi`, `1500M` and `2e9`.

use anyhow::Context;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use std::collections::BTreeMap;

pub fn storage(resources: &Option<BTreeMap<String, Quantity>>) -> Option<&Quantity> {
    resources.as_ref()?.get("storage")
}

/// Rounds up to whole bytes.
pub fn bytes(Quantity(text): &Quantity) -> anyhow::Result<u64> {
    let bytes = parse(text).filter(|bytes| (1..=i64::MAX as u128).contains(bytes));
    Ok(bytes.with_context(|| format!("storage {text:?}: needs a size from 1 byte to below 8Ei"))? as u64)
}

fn parse(text: &str) -> Option<u128> {
    let text = text.strip_prefix('+').unwrap_or(text);
    let (number, suffix) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let place = |units: &[&str]| units.iter().position(|unit| *unit == suffix).map(|place| place as i32);
    let (twos, tens) = match (
        place(&["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]),
        place(&["n", "u", "m", "", "k", "M", "G", "T", "P", "E"]),
    ) {
        (Some(place), _) => (10 * place, 0),
        (_, Some(place)) => (0, 3 * (place - 3)),
        _ => (0, suffix.strip_prefix(['e', 'E'])?.parse().ok()?),
    };
    let digits = format!("{whole}{fraction}").parse::<u128>().ok()?.checked_mul(1 << twos)?;
    let tens = tens.checked_sub(fraction.len() as i32)?;
    let power = 10u128.checked_pow(tens.unsigned_abs())?;
    if tens < 0 { Some(digits.div_ceil(power)) } else { digits.checked_mul(power) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_exactly_or_refused() {
        let read = |text: &str| bytes(&Quantity(text.into())).ok();
        let right = [
            ("20Mi", 20 << 20),
            ("1.5Gi", 3 << 29),
            ("2E", 2 * 10u64.pow(18)),
            ("2e3", 2000),
            ("1500m", 2),
            ("7", 7),
        ];
        right.into_iter().for_each(|(text, value)| assert_eq!(read(text), Some(value), "{text}"));
        for wrong in ["", "0", "-1", "8Ei", "1e999999999", "1e-2147483648", "1GiB", "1.2.3", "Gi"] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
    }
}
