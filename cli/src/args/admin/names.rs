//! Parsers for server names, store names, counts and points in time.

use super::erasure::time_ms;
use crate::args::store_id;
use chrono::{Local, NaiveDateTime, NaiveTime, TimeDelta, TimeZone};
use common::{ServerId, StoreId};

/// A chunkserver as named on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerName {
    Id(ServerId),
    Host(String),
}

/// A store, or all stores of a chunkserver, as named on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreName {
    Store(StoreId),
    AllOf(ServerName),
}

fn server_id(text: &str) -> Option<ServerId> {
    let text = text.to_ascii_lowercase();
    text.strip_prefix("cs").unwrap_or(&text).parse().ok().map(ServerId)
}

/// Parses `cs2`, `2`, or a host name.
pub fn server_name(text: &str) -> Result<ServerName, String> {
    match server_id(text) {
        None if text.is_empty() => Err("a server is named as `admin servers` shows it: cs2".into()),
        id => Ok(id.map_or_else(|| ServerName::Host(text.into()), ServerName::Id)),
    }
}

/// Parses a store (`s3`, `3`), a chunkserver (`cs2`) or a host name.
pub fn store_name(text: &str) -> Result<StoreName, String> {
    let store = store_id(text).map(|id| StoreName::Store(StoreId(id)));
    store.or_else(|why| server_name(text).map(StoreName::AllOf).map_err(|_| why))
}

/// Parses a count such as `5000`, `200k` or `1M`.
pub fn count(text: &str) -> Result<u64, String> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let power = ["", "k", "m", "g"].iter().position(|unit| unit.eq_ignore_ascii_case(&text[digits.len()..]));
    let count = power.and_then(|power| digits.parse::<u64>().ok()?.checked_mul(1000u64.pow(power as u32)));
    count.ok_or_else(|| "a count is a whole number, such as 5000, 200k or 1M".into())
}

/// Parses `--since` into nanoseconds since 1970. Accepts an age, a local date with an optional time, or a
/// time within the last day.
pub fn since_ns(text: &str) -> Result<i64, String> {
    if let Ok(ms) = time_ms(text) {
        let ns = i64::try_from(ms).unwrap_or(i64::MAX).saturating_mul(1_000_000);
        return Ok(Local::now().timestamp_nanos_opt().unwrap_or(0).saturating_sub(ns));
    }
    let read =
        |rest| NaiveDateTime::parse_from_str(&(text.replace('T', " ") + rest), "%Y-%m-%d %H:%M:%S").ok();
    let local = ["", ":00", " 00:00:00"].into_iter().find_map(read);
    let now = Local::now().naive_local();
    let last = |time| now.date().and_time(time) - TimeDelta::days((time > now.time()).into());
    let local = local.or_else(|| NaiveTime::parse_from_str(text, "%H:%M").ok().map(last));
    let ns = local.and_then(|local| Local.from_local_datetime(&local).earliest()?.timestamp_nanos_opt());
    ns.ok_or_else(|| {
        "this is an age, such as 30m, 12h or 7d, or a local time: 22:00, 2026-03-01 or \"2026-03-01 22:00\""
            .into()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_people_type_is_understood() {
        assert_eq!(["5000", "200k", "1M"].map(count), [Ok(5000), Ok(200_000), Ok(1_000_000)]);
        assert!(["", "M", "1.5M", "1MiB", "99999999999G"].map(count).iter().all(Result::is_err));
        assert_eq!(["CS2", "2"].map(server_name), [2, 2].map(|id| Ok(ServerName::Id(ServerId(id)))));
        assert_eq!(server_name("cs2.example"), Ok(ServerName::Host("cs2.example".into())));
        assert_eq!(
            ["S3", "cs3"].map(store_name),
            [Ok(StoreName::Store(StoreId(3))), Ok(StoreName::AllOf(ServerName::Id(ServerId(3))))]
        );
        assert_eq!(store_name("store3"), Ok(StoreName::AllOf(ServerName::Host("store3".into()))));
        let [day, minute, second] =
            ["2026-01-05", "2026-01-05 00:01", "2026-01-05T00:01:01"].map(|text| since_ns(text).unwrap());
        assert_eq!([minute - day, second - day], [60_000_000_000, 61_000_000_000]);
        assert!((since_ns("25h").unwrap()..since_ns("0").unwrap()).contains(&since_ns("00:00").unwrap()));
        assert!(since_ns("99999999D").unwrap() < 0 && since_ns("yesterday").is_err());
    }
}
