//! Parsers for the options of `cairn admin health` and `cairn admin events`.

use super::erasure::time_ms;
use chrono::{Local, NaiveDate, NaiveDateTime, NaiveTime, TimeDelta, TimeZone};
use common::problem::ProblemCode;

/// Parses a code for `--ignore`.
pub fn ignored_problem(text: &str) -> Result<ProblemCode, String> {
    match ProblemCode::from_name(&text.trim().to_ascii_uppercase()) {
        Some(ProblemCode::NoMajority) => {
            Err("it cannot be ignored, since no other problem is known without a leader".into())
        }
        Some(code) => Ok(code),
        None => {
            let names: Vec<&str> = ProblemCode::ALL.iter().map(|code| code.name()).collect();
            Err(format!("no problem has this code; the codes are {}", names.join(", ")))
        }
    }
}

/// Parses `--since`, which is an age or a local time, into nanoseconds since 1970.
pub fn since_ns(text: &str) -> Result<i64, String> {
    let now = Local::now();
    if let Some(ms) = age_ms(text) {
        let ns = i64::try_from(ms).unwrap_or(i64::MAX).saturating_mul(1_000_000);
        return Ok(now.timestamp_nanos_opt().unwrap_or(0).saturating_sub(ns));
    }

    let local = local_time(text, now.naive_local());
    let ns = local.and_then(|local| Local.from_local_datetime(&local).earliest()?.timestamp_nanos_opt());
    ns.ok_or_else(|| {
        "this is an age, such as 30m, 1h30m or 7d, or a local time: 22:00, yesterday, 2026-03-01 or \"2026-03-01 22:00\""
            .into()
    })
}

/// Parses an age with one unit or several: `12h`, `1h30m`.
fn age_ms(text: &str) -> Option<u64> {
    let mut sum: u64 = 0;
    let mut rest = text;
    loop {
        let unit = rest.trim_start_matches(|c: char| c.is_ascii_digit());
        let next = unit.trim_start_matches(|c: char| !c.is_ascii_digit());
        sum = sum.checked_add(time_ms(rest[..rest.len() - next.len()].trim_end()).ok()?)?;
        if next.is_empty() {
            return Some(sum);
        }
        rest = next;
    }
}

/// Parses a day with an optional time, or a time within the 24 hours before `now`.
fn local_time(text: &str, now: NaiveDateTime) -> Option<NaiveDateTime> {
    if let Some(time) = time_of_day(text) {
        return Some(now.date().and_time(time) - TimeDelta::days((time > now.time()).into()));
    }

    let is_date = text.starts_with(|c: char| c.is_ascii_digit());
    let text = if is_date { text.replace('T', " ") } else { text.to_ascii_lowercase() };
    let (day, time) = text.split_once(' ').unwrap_or((text.as_str(), "00:00"));
    let day = match day {
        "today" => now.date(),
        "yesterday" => now.date().pred_opt()?,
        _ => NaiveDate::parse_from_str(day, "%Y-%m-%d").ok()?,
    };
    Some(day.and_time(time_of_day(time)?))
}

fn time_of_day(text: &str) -> Option<NaiveTime> {
    ["%H:%M:%S", "%H:%M"].into_iter().find_map(|format| NaiveTime::parse_from_str(text, format).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_and_times_are_understood_as_people_type_them() {
        assert_eq!(["1h30m", "1h 30 min", "90m"].map(age_ms), [Some(5_400_000); 3]);
        let now = NaiveDate::from_ymd_opt(2026, 3, 1).unwrap().and_hms_opt(8, 0, 0).unwrap();
        for (typed, meant) in [
            ("07:30", "2026-03-01 07:30:00"),
            ("19:13:23", "2026-02-28 19:13:23"),
            ("Today", "2026-03-01 00:00:00"),
            ("yesterday", "2026-02-28 00:00:00"),
            ("yesterday 06:00", "2026-02-28 06:00:00"),
            ("2026-01-05", "2026-01-05 00:00:00"),
            ("2026-01-05 00:01", "2026-01-05 00:01:00"),
            ("2026-01-05T00:01:01", "2026-01-05 00:01:01"),
        ] {
            assert_eq!(local_time(typed, now).unwrap().to_string(), meant);
        }

        assert!((since_ns("25h").unwrap()..since_ns("0").unwrap()).contains(&since_ns("00:00").unwrap()));
        assert!(since_ns("99999999D").unwrap() < 0);
        assert!(["", "1h30", "h", "25:00", "tomorrow"].map(since_ns).iter().all(Result::is_err));
    }

    #[test]
    fn only_known_problems_can_be_ignored_and_never_a_missing_leader() {
        assert_eq!(ignored_problem("quota_low"), Ok(ProblemCode::QuotaLow));
        assert!(ignored_problem("QUOTA").unwrap_err().contains("QUOTA_FULL"));
        assert!(ignored_problem("NO_MAJORITY").is_err());
    }
}
