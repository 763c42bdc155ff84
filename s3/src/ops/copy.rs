//! Copies an object, or a range of it into a part. Whole chunks are copied by reference.

use super::commit::ObjectCommit;
use super::put::{PRECHECK_BYTES_MIN, check_directory_key, check_size, redact_error, staged_content};
use super::source::SourceObject;
use super::uploads::Upload;
use super::{CONFLICT_ATTEMPTS_MAX, OpContext, contention_error};
use crate::body::checksum::{Algorithm, FULL_OBJECT};
use crate::body::hashing::{BodyHasher, Digests};
use crate::http::error::{Error, Kind, Result};
use crate::http::limits::OWN_BYTES;
use crate::http::request::Target;
use crate::http::time;
use crate::http::xml::Xml;
use crate::model::conditions::{etag, etag_of_md5, is_modified, precondition_failed};
use crate::model::metadata::{self, Tags, Xattr};
use crate::model::parts::part_number;
use crate::model::range;
use client::Code;
use client::objects::{Attributes, Condition, Content, ObjectInfo, Put, Staged};
use futures::TryStreamExt;
use std::ops::Range;

/// What a request changes about the object that it copies.
struct CopyOverrides {
    replaces_metadata: bool,
    /// `None` keeps the tags.
    tags: Option<Tags>,
    /// The kind of checksum that the copy shall get.
    algorithm: Option<Algorithm>,
}

impl CopyOverrides {
    fn of(call: &OpContext) -> Result<CopyOverrides> {
        let replaces = |name| match call.head.header(name) {
            None | Some("COPY") => Ok(false),
            Some("REPLACE") => Ok(true),
            Some(_) => Err(Kind::InvalidArgument.because(format!("{name} is COPY or REPLACE"))),
        };
        let algorithm = call.head.header("x-amz-checksum-algorithm").map(Algorithm::from_name).transpose()?;
        Ok(CopyOverrides {
            replaces_metadata: replaces("x-amz-metadata-directive")?,
            tags: replaces("x-amz-tagging-directive")?.then(|| Tags::of_request(&call.head)).transpose()?,
            algorithm: algorithm.filter(|_| !call.key().ends_with('/')),
        })
    }

    /// The attributes of the copy, except for those that `copy_data_xattrs` adds.
    fn attributes(&self, call: &OpContext, from: &Target, source: &SourceObject) -> Result<Attributes> {
        let mut attributes = if self.replaces_metadata {
            metadata::headers_to_xattrs(&call.head.headers, call.key())?
        } else {
            metadata::headers_to_xattrs(
                &metadata::xattrs_to_headers(&source.attributes, &from.key),
                call.key(),
            )?
        };
        let tags = self.tags.clone().unwrap_or_else(|| Tags::of_object(&source.attributes));
        Xattr::Tags.add(&mut attributes, tags.to_xattr());
        Ok(attributes)
    }
}

pub async fn object(call: OpContext) -> Result<Xml> {
    let from = parse_source(&call)?;
    let commit = ObjectCommit::of(&call)?;
    let changes = CopyOverrides::of(&call)?;
    let key = call.key();
    let is_itself = from.bucket == call.target.bucket && from.key == key && !key.ends_with('/');
    let (info, attributes) = if is_itself && changes.algorithm.is_none() {
        copy_onto_itself(&call, &commit, &changes).await?
    } else {
        copy_with_data(&call, &from, &commit, &changes).await?
    };
    let mut xml = Xml::new("CopyObjectResult");
    xml.text("LastModified", time::format_iso(info.mtime_ns)).text("ETag", etag(key, &info));
    if let Some((algorithm, value, kind)) = metadata::checksum(&info, &attributes) {
        xml.text(&algorithm.xml_name(), value).text("ChecksumType", kind);
    }
    Ok(xml)
}

async fn copy_with_data(
    call: &OpContext,
    from: &Target,
    commit: &ObjectCommit<'_>,
    changes: &CopyOverrides,
) -> Result<(ObjectInfo, Attributes)> {
    let key = call.key();
    let source = open_source(call, from, true).await?;
    let length = source.length();
    check_directory_key(key, length)?;
    let mut attributes = changes.attributes(call, from, &source)?;
    if length >= PRECHECK_BYTES_MIN {
        commit.precheck().await?;
    }
    let staged = stage_range(call, &source, 0..length).await?;
    let known =
        metadata::checksum(&source.info, &source.attributes).map(|(algorithm, _, kind)| (algorithm, kind));
    let tag = match changes.algorithm.filter(|wanted| known != Some((*wanted, FULL_OBJECT))) {
        Some(algorithm) => {
            let digests = digests_of(source, 0..length, Some(algorithm)).await?;
            Xattr::Sha.add(
                &mut attributes,
                digests.client_checksum.as_ref().map(|sha| metadata::sha_xattr(sha, 0)),
            );
            digests.content_tag(0)
        }
        None => {
            source.check_unchanged(false).await?;
            copy_data_xattrs(&mut attributes, &source);
            source.info.tag.filter(|_| !key.ends_with('/'))
        }
    };
    let put = |put| call.bucket.put(key.as_bytes(), staged_content(&staged), put);
    Ok((commit.run(tag, attributes.clone(), put).await?.into_info()?, attributes))
}

/// Replaces only the object's metadata. Retries if the object changes after the preconditions were checked.
async fn copy_onto_itself(
    call: &OpContext,
    commit: &ObjectCommit<'_>,
    changes: &CopyOverrides,
) -> Result<(ObjectInfo, Attributes)> {
    // These headers have no effect in Cairn, but S3 counts them as a change, and so allows the copy.
    let others = ["x-amz-storage-class", "x-amz-server-side-encryption"];
    let has_purpose = changes.replaces_metadata
        || changes.tags.is_some()
        || others.iter().any(|name| call.head.header(name).is_some());
    for _ in 0..CONFLICT_ATTEMPTS_MAX {
        let source = open_source(call, &call.target, false).await?;
        commit.precondition.check(call.key(), Some(&source.info))?;
        if !has_purpose {
            let message = "a copy of an object onto itself must change something; use x-amz-metadata-directive: REPLACE";
            return Err(Kind::InvalidRequest.because(message));
        }
        let mut attributes = changes.attributes(call, &call.target, &source)?;
        copy_data_xattrs(&mut attributes, &source);
        let put =
            Put { condition: Condition::Is(source.info.version), tag: None, attributes: attributes.clone() };
        match call.bucket.put(call.key().as_bytes(), Content::Present, put).await {
            Err(error) if error.code() == Some(Code::ConditionFailed) => {}
            done => return Ok((done.map_err(Error::from_mutation)?, attributes)),
        }
    }
    Err(contention_error())
}

pub async fn part(call: OpContext) -> Result<Xml> {
    let from = parse_source(&call)?;
    let number = part_number(call.head.param("partNumber"))?;
    let upload = Upload::open(&call).await?;
    let source = open_source(&call, &from, true).await?;
    let range = match call.head.header("x-amz-copy-source-range") {
        Some(header) => range::parse_copy_source(header, source.length())?,
        None => 0..source.length(),
    };
    check_size(range.end - range.start)?;
    let staged = stage_range(&call, &source, range.clone()).await?;
    let digests = digests_of(source, range, upload.algorithm).await?;
    let info = upload.add_part(number, &staged, &digests).await?;
    let mut xml = Xml::new("CopyPartResult");
    xml.text("LastModified", time::format_iso(info.mtime_ns)).text("ETag", etag_of_md5(&digests.md5));
    if let Some(checksum) = upload.algorithm.and_then(|algorithm| digests.get(algorithm)) {
        xml.text(&checksum.algorithm.xml_name(), checksum.base64());
    }
    Ok(xml)
}

fn parse_source(call: &OpContext) -> Result<Target> {
    Target::of_copy_source(call.head.header("x-amz-copy-source").unwrap_or(""))
}

async fn open_source(call: &OpContext, from: &Target, needs_data: bool) -> Result<SourceObject> {
    let source = SourceObject::open(call, from, needs_data).await?;
    let etag = etag(&from.key, &source.info);
    if !is_modified(&call.head, "x-amz-copy-source-", &etag, source.info.mtime_ns)? {
        return Err(precondition_failed("x-amz-copy-source-if-none-match or -if-modified-since"));
    }
    Ok(source)
}

async fn stage_range(call: &OpContext, source: &SourceObject, range: Range<u64>) -> Result<Option<Staged>> {
    let Some(reader) = source.reader.as_ref().filter(|_| !range.is_empty()) else { return Ok(None) };
    let length = range.end - range.start;
    let _memory = if length > OWN_BYTES { Some(call.memory.reserve(length).await) } else { None };
    let mut writer = call.bucket.writer(call.key().as_bytes());
    writer.announce(length);
    redact_error(call, writer.copy(reader, range).await).await?;
    redact_error(call, writer.finish().await).await.map(Some)
}

/// Hashes a range of the source after it was copied. The read also fails if the source has changed meanwhile.
async fn digests_of(
    source: SourceObject,
    range: Range<u64>,
    algorithm: Option<Algorithm>,
) -> Result<Digests> {
    let mut hashing = BodyHasher::new(Algorithm::stored_crc(algorithm), algorithm, range.end - range.start);
    let mut data = source.read(range);
    while let Some(data) = data.try_next().await? {
        hashing.update(&data).await;
    }
    Ok(hashing.finish().await)
}

/// Copies the attributes that describe the data: its SHA and its part sizes.
fn copy_data_xattrs(attributes: &mut Attributes, source: &SourceObject) {
    for note in [Xattr::Sha, Xattr::PartSizes] {
        note.add(attributes, note.get(&source.attributes).filter(|_| source.info.tag.is_some()));
    }
}
