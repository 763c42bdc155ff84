//! Answers with an object, a range of it, or only its headers.

use super::OpContext;
use super::source::SourceObject;
use crate::http::answer::{Answer, Content};
use crate::http::error::{Kind, Result};
use crate::http::request::Head;
use crate::http::time;
use crate::model::conditions::{etag, is_modified};
use crate::model::metadata::{self, STORED_HEADERS, Tags, Xattr};
use crate::model::parts;
use crate::model::range;
use crate::web::sandbox;
use futures::stream::{self, StreamExt, TryStreamExt};
use hyper::{Method, StatusCode};
use std::ops::Range;
use std::time::Duration;

/// The times between attempts to read an object that changes. Mounts report their writes within 20 ms.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(25), Duration::from_millis(100)];

pub async fn object(call: OpContext) -> Result<Answer> {
    for pause in RETRY_DELAYS {
        match try_get(&call).await {
            // A mount has changed the object, and nothing has been sent yet.
            Err(error) if error.kind == Kind::SlowDown => tokio::time::sleep(pause).await,
            done => return done,
        }
    }
    try_get(&call).await
}

async fn try_get(call: &OpContext) -> Result<Answer> {
    let head = &call.head;
    let needs_data = call.head.method == Method::GET;
    let source = SourceObject::open(call, &call.target, needs_data).await?;
    let etag = etag(call.key(), &source.info);
    let modified = time::format_http(source.info.mtime_ns);
    let mut answer =
        Answer { headers: metadata::xattrs_to_headers(&source.attributes, call.key()), ..Answer::ok() };
    answer = answer
        .with_header("etag", &etag)
        .with_header("last-modified", &modified)
        .with_header("accept-ranges", "bytes");
    for name in STORED_HEADERS {
        answer = answer.with_opt_header(name, head.param(&format!("response-{name}")));
    }
    answer = sandbox::add_headers(answer);
    let tags = Tags::of_object(&source.attributes).count();
    answer = answer.with_opt_header("x-amz-tagging-count", (tags > 0).then(|| tags.to_string()));
    if !is_modified(head, "", &etag, source.info.mtime_ns)? {
        return Ok(Answer { status: StatusCode::NOT_MODIFIED, ..answer });
    }
    let length = source.length();
    let is_current = head.header("if-range").is_none_or(|known| known == etag || known == modified);
    let range = match (head.header("range").filter(|_| is_current), head.param("partNumber")) {
        (None, None) => None,
        (Some(header), None) => range::parse_header(header, length)?,
        (None, Some(number)) => {
            let (range, count) = part_range(&source, parts::part_number(Some(number))?)?;
            answer = answer.with_opt_header("x-amz-mp-parts-count", count.map(|count| count.to_string()));
            Some(range)
        }
        (Some(_), Some(_)) => return Err(Kind::InvalidRequest.because("use Range or partNumber, not both")),
    };
    answer = match &range {
        // HTTP cannot describe an empty range.
        Some(range) if range.is_empty() => answer,
        Some(Range { start, end }) => Answer { status: StatusCode::PARTIAL_CONTENT, ..answer }
            .with_header("content-range", format!("bytes {start}-{}/{length}", end - 1)),
        None => with_checksum(answer, head, &source),
    };
    let range = range.unwrap_or(0..length);
    let count = range.end - range.start;
    if needs_data && count > 0 {
        // Read the first bytes before sending headers, so that an early failure still gets an error response.
        let mut data = source.read(range);
        let first = data.try_next().await?;
        answer.content = Content::Stream(count, stream::iter(first.map(Ok)).chain(data).boxed());
    }
    Ok(answer.with_header("content-length", count.to_string()))
}

/// The byte range of part `number`, and the part count of a multipart object. An object with unknown part
/// sizes counts as one part.
fn part_range(source: &SourceObject, number: u16) -> Result<(Range<u64>, Option<usize>)> {
    let has_parts = source.info.tag.is_some_and(|tag| tag.parts > 0);
    let sizes = Xattr::PartSizes.get(&source.attributes).filter(|_| has_parts);
    let ranges = sizes.and_then(|sizes| parts::decode_ranges(sizes, source.length()));
    let ranges = ranges.unwrap_or_else(|| std::iter::once(0..source.length()).collect());
    match ranges.get(usize::from(number) - 1) {
        Some(range) => Ok((range.clone(), has_parts.then_some(ranges.len()))),
        None => {
            Err(Kind::InvalidPartNumber.because(format!("the last part of the object is {}", ranges.len())))
        }
    }
}

fn with_checksum(answer: Answer, head: &Head, source: &SourceObject) -> Answer {
    let is_wanted =
        head.header("x-amz-checksum-mode").is_some_and(|mode| mode.eq_ignore_ascii_case("enabled"));
    match is_wanted.then(|| metadata::checksum(&source.info, &source.attributes)).flatten() {
        Some((algorithm, value, kind)) => {
            answer.with_header(&algorithm.header_name(), value).with_header("x-amz-checksum-type", kind)
        }
        None => answer,
    }
}
