//! Copies an object, or a range of it into a part. Whole chunks are copied by reference.

use super::commit::Commit;
use super::put::{EARLY_CHECK_BYTES_MIN, check_directory, check_size, content, redact_error};
use super::source::Source;
use super::uploads::Upload;
use super::{Call, TRIES_MAX, contended};
use crate::body::checksum::{Algorithm, FULL_OBJECT};
use crate::body::hashing::{Digests, Hashing};
use crate::http::error::{Error, Kind, Result};
use crate::http::request::Target;
use crate::http::time;
use crate::http::xml::Xml;
use crate::model::conditions::{etag, etag_of_md5, failed, is_modified};
use crate::model::metadata::{self, Tags, Xattr};
use crate::model::parts::part_number;
use crate::model::range;
use client::Code;
use client::objects::{Attributes, Condition, Content, ObjectInfo, Put, Staged};
use futures::TryStreamExt;
use std::ops::Range;

/// What a request changes about the object that it copies.
struct Changes {
    replaces_metadata: bool,
    /// `None` keeps the tags.
    tags: Option<Tags>,
    /// The kind of checksum that the copy shall get.
    algorithm: Option<Algorithm>,
}

impl Changes {
    fn of(call: &Call) -> Result<Changes> {
        let replaces = |name| match call.head.header(name) {
            None | Some("COPY") => Ok(false),
            Some("REPLACE") => Ok(true),
            Some(_) => Err(Kind::InvalidArgument.because(format!("{name} is COPY or REPLACE"))),
        };
        let algorithm = call.head.header("x-amz-checksum-algorithm").map(Algorithm::named).transpose()?;
        Ok(Changes {
            replaces_metadata: replaces("x-amz-metadata-directive")?,
            tags: replaces("x-amz-tagging-directive")?.then(|| Tags::of_request(&call.head)).transpose()?,
            algorithm: algorithm.filter(|_| !call.key().ends_with('/')),
        })
    }

    /// The attributes of the copy, except for those that `copy_data_xattrs` adds.
    fn attributes(&self, call: &Call, from: &Target, source: &Source) -> Result<Attributes> {
        let mut attributes = if self.replaces_metadata {
            metadata::of_headers(&call.head.headers, call.key())?
        } else {
            metadata::of_headers(&metadata::headers(&source.attributes, &from.key), call.key())?
        };
        let tags = self.tags.clone().unwrap_or_else(|| Tags::of_object(&source.attributes));
        Xattr::Tags.add(&mut attributes, tags.to_xattr());
        Ok(attributes)
    }
}

pub async fn object(call: Call) -> Result<Xml> {
    let (from, commit, changes) = (named_source(&call)?, Commit::of(&call)?, Changes::of(&call)?);
    let key = call.key();
    let is_itself = from.bucket == call.target.bucket && from.key == key && !key.ends_with('/');
    let (info, attributes) = if is_itself && changes.algorithm.is_none() {
        onto_itself(&call, &commit, &changes).await?
    } else {
        with_data(&call, &from, &commit, &changes).await?
    };
    let mut xml = Xml::new("CopyObjectResult");
    xml.text("LastModified", time::iso(info.mtime_ns)).text("ETag", etag(key, &info));
    if let Some((algorithm, value, kind)) = metadata::checksum(&info, &attributes) {
        xml.text(&algorithm.element(), value).text("ChecksumType", kind);
    }
    Ok(xml)
}

async fn with_data(
    call: &Call,
    from: &Target,
    commit: &Commit<'_>,
    changes: &Changes,
) -> Result<(ObjectInfo, Attributes)> {
    let (key, source) = (call.key(), open(call, from, true).await?);
    let length = source.length();
    check_directory(key, length)?;
    let mut attributes = changes.attributes(call, from, &source)?;
    if length >= EARLY_CHECK_BYTES_MIN {
        commit.check_early().await?;
    }
    let staged = stage(call, &source, 0..length).await?;
    let known =
        metadata::checksum(&source.info, &source.attributes).map(|(algorithm, _, kind)| (algorithm, kind));
    let tag = match changes.algorithm.filter(|wanted| known != Some((*wanted, FULL_OBJECT))) {
        Some(algorithm) => {
            let digests = digests_of(source, 0..length, Some(algorithm)).await?;
            Xattr::Sha.add(&mut attributes, digests.other.as_ref().map(|sha| metadata::sha_xattr(sha, 0)));
            digests.tag(0)
        }
        None => {
            source.check_unchanged(false).await?;
            copy_data_xattrs(&mut attributes, &source);
            source.info.tag.filter(|_| !key.ends_with('/'))
        }
    };
    let put = |put| call.bucket.put(key.as_bytes(), content(&staged), put);
    Ok((commit.run(tag, attributes.clone(), put).await?.done()?, attributes))
}

/// Replaces only the object's metadata. Retries if the object changes after the preconditions were checked.
async fn onto_itself(
    call: &Call,
    commit: &Commit<'_>,
    changes: &Changes,
) -> Result<(ObjectInfo, Attributes)> {
    // These headers have no effect in Cairn, but S3 counts them as a change, and so allows the copy.
    let others = ["x-amz-storage-class", "x-amz-server-side-encryption"];
    let has_purpose = changes.replaces_metadata
        || changes.tags.is_some()
        || others.iter().any(|name| call.head.header(name).is_some());
    for _ in 0..TRIES_MAX {
        let source = open(call, &call.target, false).await?;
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
            done => return Ok((done.map_err(Error::of_change)?, attributes)),
        }
    }
    Err(contended())
}

pub async fn part(call: Call) -> Result<Xml> {
    let (from, number) = (named_source(&call)?, part_number(call.head.param("partNumber"))?);
    let upload = Upload::open(&call).await?;
    let source = open(&call, &from, true).await?;
    let range = match call.head.header("x-amz-copy-source-range") {
        Some(header) => range::of_copy(header, source.length())?,
        None => 0..source.length(),
    };
    check_size(range.end - range.start)?;
    let staged = stage(&call, &source, range.clone()).await?;
    let digests = digests_of(source, range, upload.algorithm).await?;
    let info = upload.add(number, &staged, &digests).await?;
    let mut xml = Xml::new("CopyPartResult");
    xml.text("LastModified", time::iso(info.mtime_ns)).text("ETag", etag_of_md5(&digests.md5));
    if let Some(checksum) = upload.algorithm.and_then(|algorithm| digests.get(algorithm)) {
        xml.text(&checksum.algorithm.element(), checksum.base64());
    }
    Ok(xml)
}

fn named_source(call: &Call) -> Result<Target> {
    Target::of_copy_source(call.head.header("x-amz-copy-source").unwrap_or(""))
}

async fn open(call: &Call, from: &Target, needs_data: bool) -> Result<Source> {
    let source = Source::open(call, from, needs_data).await?;
    let etag = etag(&from.key, &source.info);
    if !is_modified(&call.head, "x-amz-copy-source-", &etag, source.info.mtime_ns)? {
        return Err(failed("x-amz-copy-source-if-none-match or -if-modified-since"));
    }
    Ok(source)
}

async fn stage(call: &Call, source: &Source, range: Range<u64>) -> Result<Option<Staged>> {
    let Some(reader) = source.reader.as_ref().filter(|_| !range.is_empty()) else { return Ok(None) };
    let _memory = call.memory.reserve(range.end - range.start).await?;
    let mut writer = call.bucket.writer(call.key().as_bytes());
    writer.announce(range.end - range.start);
    redact_error(call, writer.copy(reader, range).await).await?;
    redact_error(call, writer.finish().await).await.map(Some)
}

/// Hashes a range of the source after it was copied. The read also fails if the source has changed meanwhile.
async fn digests_of(source: Source, range: Range<u64>, algorithm: Option<Algorithm>) -> Result<Digests> {
    let mut hashing = Hashing::new(Algorithm::stored_crc(algorithm), algorithm, range.end - range.start);
    let mut data = source.read(range);
    while let Some(data) = data.try_next().await? {
        hashing.update(&data).await;
    }
    Ok(hashing.finish().await)
}

/// Copies the attributes that describe the data: its SHA and its part sizes.
fn copy_data_xattrs(attributes: &mut Attributes, source: &Source) {
    for note in [Xattr::Sha, Xattr::PartSizes] {
        note.add(attributes, note.get(&source.attributes).filter(|_| source.info.tag.is_some()));
    }
}
