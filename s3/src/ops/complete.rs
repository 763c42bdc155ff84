//! CompleteMultipartUpload. No part is deleted before the commit, because a concurrent request with another
//! list, or a retry after a failed precondition, may still need it.

use super::commit::{CommitOutcome, ObjectCommit};
use super::uploads::{Upload, no_such_upload};
use super::{CONFLICT_ATTEMPTS_MAX, OpContext, contention_error};
use crate::body::RawBody;
use crate::body::checksum::{self, Algorithm, COMPOSITE, Checksum, DeclaredDigests};
use crate::body::hashing::{Digests, join_task};
use crate::http::answer::Answer;
use crate::http::error::{Kind, Result};
use crate::http::request::{Head, PATH_ENCODE_SET};
use crate::http::xml::Xml;
use crate::model::conditions::etag;
use crate::model::metadata::{self, Xattr};
use crate::model::parts::{self, Part, RequestedPart};
use client::objects::{Attributes, Listed, ObjectInfo};
use percent_encoding::utf8_percent_encode;

pub async fn upload(call: OpContext, body: &mut RawBody) -> Result<Answer> {
    let (body, memory) = call.read_xml(body, DeclaredDigests::without_checksum_header(&call.head)?).await?;
    let list = match RequestedPart::parse_list(&body) {
        // `NoSuchUpload` takes precedence over `InvalidPart`.
        Err(error) if error.kind == Kind::InvalidPart => return Upload::open(&call).await.and(Err(error)),
        list => list?,
    };
    Answer::with_keepalive(async move {
        let _memory = memory;
        let (info, attributes) = match complete(&call, &list).await {
            Err(error) if error.kind == Kind::NoSuchUpload => find_completed_object(&call, &list).await?,
            // The conflicting object may come from an earlier attempt of this same request.
            Err(error) if error.kind == Kind::PreconditionFailed => match Upload::open(&call).await {
                Err(gone) if gone.kind == Kind::NoSuchUpload => {
                    find_completed_object(&call, &list).await.or(Err(error))?
                }
                _ => return Err(error),
            },
            done => done?,
        };
        Ok(result_xml(&call, &info, &attributes))
    })
    .await
}

async fn complete(call: &OpContext, list: &[RequestedPart]) -> Result<(ObjectInfo, Attributes)> {
    let key = call.key();
    let commit = ObjectCommit::of(call)?;
    let upload = Upload::open(call).await?;
    let composed = composite_algorithm(&call.head, &upload)?;
    for _ in 0..CONFLICT_ATTEMPTS_MAX {
        let (used, unused) = parts::select_requested(list, &upload.part_files("").await?)?;
        let (crc, used) =
            join_task(tokio::task::spawn_blocking(move || (parts::whole_crc(&used), used))).await;
        let crc = crc.ok_or_else(|| Kind::InvalidPart.because("the parts have CRCs of different kinds"))?;
        check_declared_totals(&call.head, &used, &crc)?;
        let mut attributes =
            metadata::headers_to_xattrs(&metadata::xattrs_to_headers(&upload.attributes, key), key)?;
        let composite = composed.and_then(|algorithm| parts::composite_checksum(&used, algorithm));
        Xattr::Sha.add(&mut attributes, composite.map(|sum| metadata::sha_xattr(&sum, used.len())));
        Xattr::Tags.add(&mut attributes, Xattr::Tags.get(&upload.attributes));
        Xattr::PartSizes.add(&mut attributes, parts::encode_sizes(&used).filter(|_| used.len() > 1));
        let tag = Digests { md5: parts::multipart_md5(list), crc, client_checksum: None }
            .content_tag(list.len() as u16);
        let files: Vec<Listed> = used.into_iter().map(|part| part.file).collect();
        let put = |put| call.bucket.put_parts(key.as_bytes(), &upload.id, (&files, unused.clone()), put);
        if let CommitOutcome::Done(info) = commit.run(tag, attributes.clone(), put).await? {
            return Ok((info, attributes));
        }
    }
    Err(contention_error())
}

/// The upload's checksum algorithm if its checksum is composite, as a SHA always is.
fn composite_algorithm(head: &Head, upload: &Upload) -> Result<Option<Algorithm>> {
    let begun = Xattr::UploadChecksumType.get(&upload.attributes);
    let asked = checksum::parse_type_header(head, upload.algorithm)?;
    if let Some((begun, asked)) = begun.zip(asked).filter(|(begun, asked)| begun != asked) {
        return Err(Kind::BadDigest
            .because(format!("the upload was begun with the checksum type {begun}, not {asked}")));
    }
    Ok(upload.algorithm.filter(|algorithm| !algorithm.is_crc() || begun.or(asked) == Some(COMPOSITE)))
}

/// The object that an earlier request with this list has made.
async fn find_completed_object(call: &OpContext, list: &[RequestedPart]) -> Result<(ObjectInfo, Attributes)> {
    let made = (parts::multipart_md5(list), list.len());
    let object = call.stat_for_write(call.key()).await?;
    let object =
        object.filter(|object| object.info.tag.is_some_and(|tag| (tag.md5, tag.parts.into()) == made));
    object.map(|object| (object.info, object.attributes)).ok_or_else(no_such_upload)
}

/// Verifies the size and checksum that the headers declare for the whole object.
fn check_declared_totals(head: &Head, used: &[Part], crc: &Checksum) -> Result<()> {
    let length: u64 = used.iter().map(|part| part.length).sum();
    if head.header_number("x-amz-mp-object-size")?.is_some_and(|claimed| claimed != length) {
        return Err(
            Kind::InvalidRequest.because(format!("the parts have {length} bytes, not x-amz-mp-object-size"))
        );
    }
    let Some((algorithm, value)) = checksum::parse_header(head)? else { return Ok(()) };
    // Clients send either the full-object checksum or the composite one, with or without the suffix `-N`.
    let claimed =
        Checksum::parse(algorithm, value.strip_suffix(&format!("-{}", used.len())).unwrap_or(value))?;
    if claimed != *crc && parts::composite_checksum(used, algorithm) != Some(claimed) {
        let name = algorithm.name();
        let message = format!("the parts do not match the {name}, or the upload was not begun with {name}");
        return Err(Kind::BadDigest.because(message));
    }
    Ok(())
}

fn result_xml(call: &OpContext, info: &ObjectInfo, attributes: &Attributes) -> Xml {
    let bucket = &call.target.bucket;
    let key = call.key();
    let mut xml = Xml::new("CompleteMultipartUploadResult");
    xml.text("Location", utf8_percent_encode(&format!("/{bucket}/{key}"), PATH_ENCODE_SET));
    xml.text("Bucket", bucket).text("Key", key).text("ETag", etag(key, info));
    if let Some((algorithm, value, kind)) = metadata::checksum(info, attributes) {
        xml.text(&algorithm.xml_name(), value).text("ChecksumType", kind);
    }
    xml
}
