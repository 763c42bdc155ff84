//! Times, as the headers and documents of S3 write them.

use chrono::{DateTime, NaiveDateTime, SecondsFormat};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const AMZ_DATE_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// The time since 1970.
pub fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Whole seconds since 1970. HTTP has no earlier times.
pub fn ns_to_seconds(ns: i64) -> u64 {
    ns.max(0) as u64 / 1_000_000_000
}

/// Formats a time like `Fri, 24 May 2013 00:00:00 GMT`.
pub fn format_http(ns: i64) -> String {
    httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(ns_to_seconds(ns)))
}

/// The seconds of a time in a header. Some clients write `+0000` for `GMT`.
pub fn parse_http(text: &str) -> Option<u64> {
    match httpdate::parse_http_date(text) {
        Ok(time) => Some(time.duration_since(UNIX_EPOCH).ok()?.as_secs()),
        Err(_) => DateTime::parse_from_rfc2822(text).ok()?.timestamp().try_into().ok(),
    }
}

/// Formats a time like `2013-05-24T00:00:00.000Z`.
pub fn format_iso(ns: i64) -> String {
    DateTime::from_timestamp_nanos(ns.max(0)).to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// Formats a time like `20130524T000000Z`.
pub fn format_amz_date(seconds: u64) -> Option<String> {
    Some(DateTime::from_timestamp(seconds.try_into().ok()?, 0)?.format(AMZ_DATE_FORMAT).to_string())
}

/// Parses a time like `20130524T000000Z` into seconds since 1970.
pub fn parse_amz_date(text: &str) -> Option<u64> {
    let time = NaiveDateTime::parse_from_str(text, AMZ_DATE_FORMAT).ok().filter(|_| text.len() == 16)?;
    time.and_utc().timestamp().try_into().ok()
}
