//! The ranges of an object that a request can name.

use crate::http::error::{Kind, Result, quoted};
use crate::http::request::parse_u64;
use std::ops::Range;

/// Parses the `Range` header. `None` means the whole object: as in S3, malformed and multiple ranges are
/// ignored.
pub fn parse_header(header: &str, length: u64) -> Result<Option<Range<u64>>> {
    let Some((first, last)) = bounds(header) else { return Ok(None) };
    let range = match (parse_u64(first), parse_u64(last)) {
        (Some(first), Some(last)) if first <= last => first..last.saturating_add(1).min(length),
        (Some(first), None) if last.is_empty() => first..length,
        (None, Some(1..)) if first.is_empty() && length == 0 => return Ok(None),
        (None, Some(count)) if first.is_empty() => length.saturating_sub(count)..length,
        _ => return Ok(None),
    };
    if range.is_empty() {
        let message = format!("the range {} lies outside the object of {length} bytes", quoted(header));
        return Err(Kind::InvalidRange.because(message));
    }
    Ok(Some(range))
}

/// What the header `x-amz-copy-source-range` selects.
pub fn parse_copy_source(header: &str, length: u64) -> Result<Range<u64>> {
    match bounds(header).map(|(first, last)| (parse_u64(first), parse_u64(last))) {
        Some((Some(first), Some(last))) if first <= last && last < length => Ok(first..last + 1),
        _ => Err(Kind::InvalidArgument
            .because(format!("x-amz-copy-source-range must be bytes=FIRST-LAST, within {length} bytes"))),
    }
}

fn bounds(header: &str) -> Option<(&str, &str)> {
    header.strip_prefix("bytes=")?.trim().split_once('-')
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn ranges_are_cut_to_the_object_refused_or_ignored() {
        let of = |text: &str| parse_header(&format!("bytes={text}"), 10).ok();
        for (text, range) in [("0-0", 0..1), ("2-", 2..10), ("-3", 7..10), ("-30", 0..10), ("9-99", 9..10)] {
            assert_eq!(of(text), Some(Some(range)), "{text}");
        }
        assert_eq!(["10-", "10-11", "-0"].map(of), [None, None, None]);
        assert!(["3-2", "-", "0-1,3-4", "a-b"].iter().all(|text| of(text) == Some(None)));
        assert_eq!(parse_header("bytes=-8", 0), Ok(None));
        assert_eq!(
            (parse_copy_source("bytes=0-9", 10).ok(), parse_copy_source("bytes=0-10", 10).ok()),
            (Some(0..10), None)
        );
    }

    proptest! {
        #[test]
        fn a_range_has_data_and_lies_in_the_object(
            text in "bytes=([0-9]{0,2}|18446744073709551615|.)-([0-9]{0,2}|18446744073709551615|.)",
            length in 0..100u64,
        ) {
            for range in [parse_header(&text, length).ok().flatten(), parse_copy_source(&text, length).ok()].iter().flatten() {
                prop_assert!(range.start < range.end && range.end <= length);
            }
        }
    }
}
