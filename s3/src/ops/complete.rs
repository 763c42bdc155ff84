//! CompleteMultipartUpload. No part is deleted before the commit, because a concurrent request with another
//! list, or a retry after a failed precondition, may still need it.

use super::commit::{Attempt, Commit};
use super::uploads::{Upload, no_upload};
use super::{Call, TRIES_MAX, contended};
use crate::body::RawBody;
use crate::body::checksum::{self, Algorithm, COMPOSITE, Checksum, Declared};
use crate::body::hashing::{Digests, joined};
use crate::http::answer::Answer;
use crate::http::error::{Kind, Result};
use crate::http::request::{Head, PATH_ENCODE_SET};
use crate::http::xml::Xml;
use crate::model::conditions::etag;
use crate::model::metadata::{self, Xattr};
use crate::model::parts::{self, Part, RequestedPart};
use client::objects::{Attributes, Listed, ObjectInfo};
use percent_encoding::utf8_percent_encode;

pub async fn upload(call: Call, body: &mut RawBody) -> Result<Answer> {
    let (body, memory) = call.document(body, Declared::without_checksum_header(&call.head)?).await?;
    let list = match RequestedPart::parse_list(&body) {
        // `NoSuchUpload` takes precedence over `InvalidPart`.
        Err(error) if error.kind == Kind::InvalidPart => return Upload::open(&call).await.and(Err(error)),
        list => list?,
    };
    Answer::with_keepalive(async move {
        let _memory = memory;
        let (info, attributes) = match complete(&call, &list).await {
            Err(error) if error.kind == Kind::NoSuchUpload => completed(&call, &list).await?,
            // The conflicting object may come from an earlier attempt of this same request.
            Err(error) if error.kind == Kind::PreconditionFailed => match Upload::open(&call).await {
                Err(gone) if gone.kind == Kind::NoSuchUpload => {
                    completed(&call, &list).await.or(Err(error))?
                }
                _ => return Err(error),
            },
            done => done?,
        };
        Ok(describe(&call, &info, &attributes))
    })
    .await
}

async fn complete(call: &Call, list: &[RequestedPart]) -> Result<(ObjectInfo, Attributes)> {
    let (key, commit) = (call.key(), Commit::of(call)?);
    let upload = Upload::open(call).await?;
    let composed = composed_algorithm(&call.head, &upload)?;
    for _ in 0..TRIES_MAX {
        let (used, unused) = parts::choose(list, &upload.files("").await?)?;
        let (crc, used) = joined(tokio::task::spawn_blocking(move || (parts::whole_crc(&used), used))).await;
        let crc = crc.ok_or_else(|| Kind::InvalidPart.because("the parts have CRCs of different kinds"))?;
        check_declared_totals(&call.head, &used, &crc)?;
        let mut attributes = metadata::of_headers(&metadata::headers(&upload.attributes, key), key)?;
        let composite = composed.and_then(|algorithm| parts::composite(&used, algorithm));
        Xattr::Sha.add(&mut attributes, composite.map(|sum| metadata::sha_xattr(&sum, used.len())));
        Xattr::Tags.add(&mut attributes, Xattr::Tags.get(&upload.attributes));
        Xattr::PartSizes.add(&mut attributes, parts::sizes(&used).filter(|_| used.len() > 1));
        let tag = Digests { md5: parts::md5_of_list(list), crc, other: None }.tag(list.len() as u16);
        let files: Vec<Listed> = used.into_iter().map(|part| part.file).collect();
        let put = |put| call.bucket.put_parts(key.as_bytes(), &upload.id, (&files, unused.clone()), put);
        if let Attempt::Done(info) = commit.run(tag, attributes.clone(), put).await? {
            return Ok((info, attributes));
        }
    }
    Err(contended())
}

/// The upload's checksum algorithm if its checksum is composite, as a SHA always is.
fn composed_algorithm(head: &Head, upload: &Upload) -> Result<Option<Algorithm>> {
    let begun = Xattr::UploadChecksumType.get(&upload.attributes);
    let asked = checksum::type_in_header(head, upload.algorithm)?;
    if let Some((begun, asked)) = begun.zip(asked).filter(|(begun, asked)| begun != asked) {
        return Err(Kind::BadDigest
            .because(format!("the upload was begun with the checksum type {begun}, not {asked}")));
    }
    Ok(upload.algorithm.filter(|algorithm| !algorithm.is_crc() || begun.or(asked) == Some(COMPOSITE)))
}

/// The object that an earlier request with this list has made.
async fn completed(call: &Call, list: &[RequestedPart]) -> Result<(ObjectInfo, Attributes)> {
    let made = (parts::md5_of_list(list), list.len());
    let object = call.stat_for_write(call.key()).await?;
    let object =
        object.filter(|object| object.info.tag.is_some_and(|tag| (tag.md5, tag.parts.into()) == made));
    object.map(|object| (object.info, object.attributes)).ok_or_else(no_upload)
}

/// Verifies the size and checksum that the headers declare for the whole object.
fn check_declared_totals(head: &Head, used: &[Part], crc: &Checksum) -> Result<()> {
    let length: u64 = used.iter().map(|part| part.length).sum();
    if head.header_number("x-amz-mp-object-size")?.is_some_and(|claimed| claimed != length) {
        return Err(
            Kind::InvalidRequest.because(format!("the parts have {length} bytes, not x-amz-mp-object-size"))
        );
    }
    let Some((algorithm, value)) = checksum::in_header(head)? else { return Ok(()) };
    // Clients send either the full-object checksum or the composite one, with or without the suffix `-N`.
    let claimed =
        Checksum::parse(algorithm, value.strip_suffix(&format!("-{}", used.len())).unwrap_or(value))?;
    if claimed != *crc && parts::composite(used, algorithm) != Some(claimed) {
        let name = algorithm.name();
        let message = format!("the parts do not match the {name}, or the upload was not begun with {name}");
        return Err(Kind::BadDigest.because(message));
    }
    Ok(())
}

fn describe(call: &Call, info: &ObjectInfo, attributes: &Attributes) -> Xml {
    let (bucket, key) = (&call.target.bucket, call.key());
    let mut xml = Xml::new("CompleteMultipartUploadResult");
    xml.text("Location", utf8_percent_encode(&format!("/{bucket}/{key}"), PATH_ENCODE_SET));
    xml.text("Bucket", bucket).text("Key", key).text("ETag", etag(key, info));
    if let Some((algorithm, value, kind)) = metadata::checksum(info, attributes) {
        xml.text(&algorithm.element(), value).text("ChecksumType", kind);
    }
    xml
}
