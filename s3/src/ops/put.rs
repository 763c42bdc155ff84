//! Stores the body of a request: as an object, or as a part.

use super::OpContext;
use super::commit::ObjectCommit;
use super::uploads::Upload;
use crate::body::checksum::{Algorithm, DeclaredDigests};
use crate::body::hashing::Digests;
use crate::body::{BodyReader, RawBody};
use crate::http::answer::Answer;
use crate::http::error::{Kind, Result};
use crate::model::conditions::{etag, etag_of_md5};
use crate::model::metadata::{self, Xattr};
use crate::model::parts::part_number;
use client::objects::{Attributes, Content, ObjectInfo, Staged};
use common::{Code, Refusal};

/// Maximum size of a body, and of a part.
pub const BODY_BYTES_MAX: u64 = 5 << 30;
/// Smaller bodies skip the early check with the masters, which would cost more than storing them in vain.
pub const PRECHECK_BYTES_MIN: u64 = 1 << 20;

pub async fn object(call: OpContext, body: &mut RawBody) -> Result<Answer> {
    let key = call.key();
    let commit = ObjectCommit::of(&call)?;
    let length = body.decoded_length(&call.head, &call.payload)?;
    let expected = DeclaredDigests::of(&call.head)?;
    check_size(length)?;
    check_directory_key(key, length)?;
    let attributes = metadata::new_object_xattrs(&call.head, key)?;
    if length >= PRECHECK_BYTES_MIN {
        commit.precheck().await?;
    }
    let algorithm = expected.algorithm;
    let (staged, digests) = receive(&call, body, length, expected, None).await?;
    let info = publish(&call, &commit, attributes, &staged, &digests).await?;
    Ok(with_checksum(Answer::ok().with_header("etag", etag(key, &info)), &digests, algorithm))
}

/// Commits the staged data of a single-part upload under the request's key.
pub async fn publish(
    call: &OpContext,
    commit: &ObjectCommit<'_>,
    mut attributes: Attributes,
    staged: &Option<Staged>,
    digests: &Digests,
) -> Result<ObjectInfo> {
    let tag = digests.content_tag(0).filter(|_| !call.key().ends_with('/'));
    Xattr::Sha.add(&mut attributes, digests.client_checksum.as_ref().map(|sha| metadata::sha_xattr(sha, 0)));
    let put = |put| call.bucket.put(call.key().as_bytes(), staged_content(staged), put);
    commit.run(tag, attributes, put).await?.into_info()
}

pub async fn part(call: OpContext, body: &mut RawBody) -> Result<Answer> {
    let number = part_number(call.head.param("partNumber"))?;
    let length = body.decoded_length(&call.head, &call.payload)?;
    let expected = DeclaredDigests::of(&call.head)?;
    check_size(length)?;
    let upload = Upload::open(&call).await?;
    let algorithm = expected.algorithm.or(upload.algorithm);
    // Use one CRC algorithm for all parts, whatever the client sends, so that their CRCs can be combined.
    let wanted = upload.algorithm.unwrap_or(Algorithm::stored_crc(None));
    let (staged, digests) = receive(&call, body, length, expected, Some(wanted)).await?;
    upload.add_part(number, &staged, &digests).await?;
    Ok(with_checksum(Answer::ok().with_header("etag", etag_of_md5(&digests.md5)), &digests, algorithm))
}

/// Receives a body, verifies it and stages it durably, unless it is empty.
async fn receive(
    call: &OpContext,
    body: &mut RawBody,
    length: u64,
    expected: DeclaredDigests,
    wanted: Option<Algorithm>,
) -> Result<(Option<Staged>, Digests)> {
    let mut reader = BodyReader::new(body, &call.payload, length, expected, wanted, &call.memory);
    if length == 0 {
        return Ok((None, reader.finish().await?));
    }
    let mut writer = call.bucket.writer(call.key().as_bytes());
    writer.announce(length);
    if length >= PRECHECK_BYTES_MIN {
        redact_error(call, writer.prepare().await).await?;
    }
    while let Some(data) = reader.next().await? {
        redact_error(call, writer.write(data).await).await?;
    }
    let digests = reader.finish().await?;
    Ok((Some(redact_error(call, writer.finish().await).await?), digests))
}

/// Redacts the error of a write made with the gateway's own rights, so that it reveals nothing outside the S3
/// key's directory.
pub async fn redact_error<T>(call: &OpContext, stored: client::Result<T>) -> Result<T> {
    if matches!(stored, Err(client::Error::Refused(_))) {
        call.stat_for_write(call.key()).await?;
    }
    match stored {
        // Drop the quota's figures, which may belong to a directory that the S3 key may not see.
        Err(error) if error.code() == Some(Code::QuotaExceeded) => {
            Err(client::Error::from(Refusal::new(Code::QuotaExceeded, "it has no room for this data")).into())
        }
        stored => Ok(stored?),
    }
}

pub fn staged_content(staged: &Option<Staged>) -> Content<'_> {
    staged.as_ref().map_or(Content::Empty, Content::Staged)
}

pub fn check_size(length: u64) -> Result<()> {
    if length > BODY_BYTES_MAX {
        let message = "one request can store 5 GiB at most; upload in smaller parts";
        return Err(Kind::EntityTooLarge.because(message));
    }
    Ok(())
}

pub fn check_directory_key(key: &str, length: u64) -> Result<()> {
    if key.ends_with('/') && length > 0 {
        let message = "a key that ends with `/` is a directory, and cannot have data";
        return Err(Kind::InvalidArgument.because(message));
    }
    Ok(())
}

fn with_checksum(answer: Answer, digests: &Digests, algorithm: Option<Algorithm>) -> Answer {
    match algorithm.and_then(|algorithm| digests.get(algorithm)) {
        Some(checksum) => answer.with_header(&checksum.algorithm.header_name(), checksum.base64()),
        None => answer,
    }
}
