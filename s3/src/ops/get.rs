//! Answers with an object, a range of it, or only its headers.

use super::Call;
use super::source::Source;
use crate::http::answer::{Answer, Content};
use crate::http::error::{Kind, Result};
use crate::http::request::Head;
use crate::http::time;
use crate::model::conditions::{etag, is_modified};
use crate::model::metadata::{self, KEPT_HEADERS, Tags, Xattr};
use crate::model::parts;
use crate::model::range;
use crate::web::sandbox;
use futures::stream::{self, StreamExt, TryStreamExt};
use hyper::{Method, StatusCode};
use std::ops::Range;
use std::time::Duration;

/// The times between attempts to read an object that changes. Mounts report their writes within 20 ms.
const PAUSES: [Duration; 2] = [Duration::from_millis(25), Duration::from_millis(100)];

pub async fn object(call: Call) -> Result<Answer> {
    for pause in PAUSES {
        match attempt(&call).await {
            // A mount has changed the object, and nothing has been sent yet.
            Err(error) if error.kind == Kind::SlowDown => tokio::time::sleep(pause).await,
            done => return done,
        }
    }
    attempt(&call).await
}

async fn attempt(call: &Call) -> Result<Answer> {
    let (head, needs_data) = (&call.head, call.head.method == Method::GET);
    let source = Source::open(call, &call.target, needs_data).await?;
    let (etag, modified) = (etag(call.key(), &source.info), time::http(source.info.mtime_ns));
    let mut answer = Answer { headers: metadata::headers(&source.attributes, call.key()), ..Answer::ok() };
    answer = answer.with("etag", &etag).with("last-modified", &modified).with("accept-ranges", "bytes");
    for name in KEPT_HEADERS {
        answer = answer.with_optional(name, head.param(&format!("response-{name}")));
    }
    answer = sandbox::confine(answer);
    let tags = Tags::of_object(&source.attributes).count();
    answer = answer.with_optional("x-amz-tagging-count", (tags > 0).then(|| tags.to_string()));
    if !is_modified(head, "", &etag, source.info.mtime_ns)? {
        return Ok(Answer { status: StatusCode::NOT_MODIFIED, ..answer });
    }
    let length = source.length();
    let is_current = head.header("if-range").is_none_or(|known| known == etag || known == modified);
    let range = match (head.header("range").filter(|_| is_current), head.param("partNumber")) {
        (None, None) => None,
        (Some(header), None) => range::of_header(header, length)?,
        (None, Some(number)) => {
            let (range, count) = part(&source, parts::part_number(Some(number))?)?;
            answer = answer.with_optional("x-amz-mp-parts-count", count.map(|count| count.to_string()));
            Some(range)
        }
        (Some(_), Some(_)) => return Err(Kind::InvalidRequest.because("use Range or partNumber, not both")),
    };
    answer = match &range {
        // HTTP cannot describe an empty range.
        Some(range) if range.is_empty() => answer,
        Some(Range { start, end }) => Answer { status: StatusCode::PARTIAL_CONTENT, ..answer }
            .with("content-range", format!("bytes {start}-{}/{length}", end - 1)),
        None => with_checksum(answer, head, &source),
    };
    let range = range.unwrap_or(0..length);
    let count = range.end - range.start;
    if needs_data && count > 0 {
        // Read the first bytes before sending headers, so that an early failure still gets an error response.
        let mut data = source.read(range);
        let first = data.try_next().await?;
        answer.content = Content::Data(count, stream::iter(first.map(Ok)).chain(data).boxed());
    }
    Ok(answer.with("content-length", count.to_string()))
}

/// The byte range of part `number`, and the part count of a multipart object. An object with unknown part
/// sizes counts as one part.
fn part(source: &Source, number: u16) -> Result<(Range<u64>, Option<usize>)> {
    let has_parts = source.info.tag.is_some_and(|tag| tag.parts > 0);
    let sizes = Xattr::PartSizes.get(&source.attributes).filter(|_| has_parts);
    let ranges = sizes.and_then(|sizes| parts::ranges(sizes, source.length()));
    let ranges = ranges.unwrap_or_else(|| std::iter::once(0..source.length()).collect());
    match ranges.get(usize::from(number) - 1) {
        Some(range) => Ok((range.clone(), has_parts.then_some(ranges.len()))),
        None => {
            Err(Kind::InvalidPartNumber.because(format!("the last part of the object is {}", ranges.len())))
        }
    }
}

fn with_checksum(answer: Answer, head: &Head, source: &Source) -> Answer {
    let is_wanted =
        head.header("x-amz-checksum-mode").is_some_and(|mode| mode.eq_ignore_ascii_case("enabled"));
    match is_wanted.then(|| metadata::checksum(&source.info, &source.attributes)).flatten() {
        Some((algorithm, value, kind)) => {
            answer.with(&algorithm.header(), value).with("x-amz-checksum-type", kind)
        }
        None => answer,
    }
}
