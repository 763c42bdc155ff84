//! Copies an object, or a range of it into a part. Whole chunks are copied by reference.

use super::commit::Commit;
use super::put::{ASK_FIRST_BYTES_MIN, check_directory, check_size, content, screened};
use super::source::Source;
use super::uploads::Upload;
use super::{Call, TRIES_MAX, contended};
use crate::checksum::Algorithm;
use crate::conditions::{etag, etag_of_md5, failed, is_modified};
use crate::error::{Error, Kind, Result};
use crate::hashing::Hashing;
use crate::metadata::{self, Note};
use crate::parts::part_number;
use crate::request::Target;
use crate::xml::Xml;
use crate::{range, time};
use client::Code;
use client::objects::{Attributes, Condition, Content, ObjectInfo, Put, Staged};
use futures::TryStreamExt;
use std::ops::Range;

pub async fn object(call: Call) -> Result<Xml> {
    let (from, commit) = (named_source(&call)?, Commit::of(&call)?);
    let replaces = match call.head.header("x-amz-metadata-directive") {
        None | Some("COPY") => false,
        Some("REPLACE") => true,
        Some(_) => return Err(Kind::InvalidArgument.because("x-amz-metadata-directive is COPY or REPLACE")),
    };
    let key = call.key();
    let info = if from.bucket == call.target.bucket && from.key == key && !key.ends_with('/') {
        onto_itself(&call, &commit, replaces).await?
    } else {
        let source = open(&call, &from, true).await?;
        check_directory(key, source.length())?;
        let attributes = attributes(&call, &from, &source, replaces)?;
        if source.length() >= ASK_FIRST_BYTES_MIN {
            commit.check_early().await?;
        }
        let staged = stage(&call, &source, 0..source.length()).await?;
        source.check_unchanged(false).await?;
        let tag = source.info.tag.filter(|_| !key.ends_with('/'));
        commit
            .run(tag, attributes, |put| call.bucket.put(key.as_bytes(), content(&staged), put))
            .await?
            .done()?
    };
    let mut xml = Xml::new("CopyObjectResult");
    xml.text("LastModified", time::iso(info.mtime_ns)).text("ETag", etag(key, &info));
    Ok(xml)
}

/// Changes only the metadata, of the version that the conditions were checked with.
async fn onto_itself(call: &Call, commit: &Commit<'_>, replaces: bool) -> Result<ObjectInfo> {
    for _ in 0..TRIES_MAX {
        let source = open(call, &call.target, false).await?;
        commit.wanted.check(call.key(), Some(&source.info))?;
        let attributes = attributes(call, &call.target, &source, replaces)?;
        let put = Put { condition: Condition::Is(source.info.version), tag: None, attributes };
        match call.bucket.put(call.key().as_bytes(), Content::Present, put).await {
            Err(error) if error.code() == Some(Code::ConditionFailed) => {}
            done => return done.map_err(Error::of_change),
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
    let length = range.end - range.start;
    check_size(length)?;
    let staged = stage(&call, &source, range.clone()).await?;
    // The data must be read for its digests. The end of that also notices a change during the copy.
    let mut hashing = Hashing::new(Algorithm::to_keep(upload.algorithm), upload.algorithm, length);
    let mut data = source.read(range);
    while let Some(data) = data.try_next().await? {
        hashing.update(&data).await;
    }
    let digests = hashing.finish().await;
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
    match is_modified(&call.head, "x-amz-copy-source-", &etag(&from.key, &source.info), source.info.mtime_ns)?
    {
        true => Ok(source),
        false => Err(failed("x-amz-copy-source-if-none-match or -if-modified-since")),
    }
}

async fn stage(call: &Call, source: &Source, range: Range<u64>) -> Result<Option<Staged>> {
    let Some(reader) = source.reader.as_ref().filter(|_| !range.is_empty()) else { return Ok(None) };
    let _memory = call.memory.reserve(range.end - range.start).await?;
    let mut writer = call.bucket.writer(call.key().as_bytes());
    screened(call, writer.copy(reader, range).await).await?;
    screened(call, writer.finish().await).await.map(Some)
}

/// The attributes of the copy. Notes about the data go with the data.
fn attributes(call: &Call, from: &Target, source: &Source, replaces: bool) -> Result<Attributes> {
    let mut attributes = match replaces {
        true => metadata::of_request(&call.head, call.key())?,
        false => metadata::of_headers(&metadata::headers(&source.attributes, &from.key), call.key())?,
    };
    for note in [Note::Sha, Note::PartSizes] {
        note.add(&mut attributes, note.get(&source.attributes).filter(|_| source.info.tag.is_some()));
    }
    Ok(attributes)
}
