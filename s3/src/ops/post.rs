//! Stores the file of a form whose signature and fields have been checked.

use super::OpContext;
use super::commit::ObjectCommit;
use super::put::{
    BODY_BYTES_MAX, PRECHECK_BYTES_MIN, check_directory_key, check_size, publish, redact_error,
};
use crate::body::blocks::{BLOCK_BYTES, Blocks};
use crate::body::checksum::{Algorithm, DeclaredDigests};
use crate::body::hashing::{BodyHasher, Digests};
use crate::http::answer::Answer;
use crate::http::error::{Kind, Result};
use crate::http::request::{PATH_ENCODE_SET, QUERY_ENCODE_SET};
use crate::http::xml::Xml;
use crate::model::conditions::etag;
use crate::model::metadata;
use crate::web::form::{Fields, Form};
use bytes::Bytes;
use client::objects::{ObjectWriter, Staged};
use hyper::StatusCode;
use percent_encoding::utf8_percent_encode;
use std::ops::RangeInclusive;

/// Handles PostObject. `lengths` is the range of file sizes that the policy allows, and `sent` the size of
/// the whole form, if known.
pub async fn object(
    call: OpContext,
    fields: Fields,
    form: Form<'_>,
    lengths: RangeInclusive<u64>,
    sent: Option<u64>,
) -> Result<Answer> {
    let key = call.key();
    let commit = ObjectCommit::of(&call)?;
    let expected = DeclaredDigests::of(&call.head)?;
    check_directory_key(key, 1)?;
    let attributes = metadata::new_object_xattrs(&call.head, key)?;
    let max_bytes = sent.unwrap_or(BODY_BYTES_MAX).min(*lengths.end());
    if max_bytes >= PRECHECK_BYTES_MIN {
        commit.precheck().await?;
    }
    let (staged, digests) = receive(&call, form, lengths, max_bytes, expected).await?;
    let info = publish(&call, &commit, attributes, &staged, &digests).await?;
    Ok(success_answer(&call, &fields, &etag(key, &info)))
}

/// Receives the form's file, verifies it and stages it durably, unless it is empty. `max_bytes` bounds its
/// length.
async fn receive(
    call: &OpContext,
    mut form: Form<'_>,
    lengths: RangeInclusive<u64>,
    max_bytes: u64,
    expected: DeclaredDigests,
) -> Result<(Option<Staged>, Digests)> {
    let mut blocks = (max_bytes >= BLOCK_BYTES as u64).then(|| Blocks::new(&call.memory));
    let mut hashing =
        BodyHasher::new(Algorithm::stored_crc(expected.algorithm), expected.algorithm, max_bytes);
    let mut writer = call.bucket.writer(call.key().as_bytes());
    let mut length = 0;
    while let Some(mut data) = form.next().await? {
        length += data.len() as u64;
        check_size(length)?;
        if length > *lengths.end() {
            let message = format!("the policy of the form allows a file of at most {} bytes", lengths.end());
            return Err(Kind::EntityTooLarge.because(message));
        }
        let Some(blocks) = &mut blocks else {
            store(call, &mut hashing, &mut writer, data).await?;
            continue;
        };
        while let Some(block) = blocks.fill(&mut data).await {
            store(call, &mut hashing, &mut writer, block).await?;
        }
    }
    if let Some(rest) = blocks.and_then(Blocks::into_rest) {
        store(call, &mut hashing, &mut writer, rest).await?;
    }
    form.finish().await?;
    if length < *lengths.start() {
        let message = format!("the policy of the form needs a file of at least {} bytes", lengths.start());
        return Err(Kind::EntityTooSmall.because(message));
    }
    let digests = hashing.finish().await;
    let found = expected.algorithm.and_then(|algorithm| digests.get(algorithm));
    expected.check(digests.md5, found, None)?;
    if length == 0 {
        return Ok((None, digests));
    }
    Ok((Some(redact_error(call, writer.finish().await).await?), digests))
}

async fn store(
    call: &OpContext,
    hashing: &mut BodyHasher,
    writer: &mut ObjectWriter,
    data: Bytes,
) -> Result<()> {
    hashing.update(&data).await;
    redact_error(call, writer.write(data).await).await
}

/// The answer that the form asks for.
fn success_answer(call: &OpContext, fields: &Fields, etag: &str) -> Answer {
    let bucket = &call.target.bucket;
    let key = call.key();
    let scheme = if call.shared.certificate.is_some() { "https" } else { "http" };
    let host = call.head.header("host").map_or(String::new(), |host| format!("{scheme}://{host}"));
    let path = if call.target.is_virtual_hosted { format!("/{key}") } else { format!("/{bucket}/{key}") };
    let location = format!("{host}{}", utf8_percent_encode(&path, PATH_ENCODE_SET));
    let page = fields.get("success_action_redirect").or(fields.get("redirect"));
    if let Some(page) = page.filter(|page| page.starts_with("https://") || page.starts_with("http://")) {
        let [bucket, key, tag] = [bucket, key, etag].map(|text| utf8_percent_encode(text, QUERY_ENCODE_SET));
        let (page, fragment) = page.split_at(page.find('#').unwrap_or(page.len()));
        let joint = if page.contains('?') { '&' } else { '?' };
        let location = format!("{page}{joint}bucket={bucket}&key={key}&etag={tag}{fragment}");
        return Answer::new(StatusCode::SEE_OTHER)
            .with_header("etag", etag)
            .with_header("location", location);
    }
    let answer = match fields.get("success_action_status") {
        Some("200") => Answer::ok(),
        Some("201") => {
            let mut xml = Xml::without_namespace("PostResponse");
            xml.text("Location", &location).text("Bucket", bucket).text("Key", key).text("ETag", etag);
            Answer { status: StatusCode::CREATED, ..Answer::xml(xml) }
        }
        _ => Answer::no_content(),
    };
    answer.with_header("etag", etag).with_header("location", location)
}
