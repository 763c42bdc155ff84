//! Lists the uploads of a bucket, and the parts of an upload.

use super::OpContext;
use super::list::{ITEMS_MAX, ListQuery};
use super::settings::OWNER_XML;
use super::uploads::{self, Upload};
use crate::http::answer::Answer;
use crate::http::error::Result;
use crate::http::time;
use crate::http::xml::Xml;
use crate::model::conditions::etag_of_md5;
use crate::model::listing::common_prefix;
use crate::model::metadata::Xattr;
use crate::model::parts::{PARTS_MAX, Part};
use client::Code;
use common::wire::objects::upload_begun_ns;
use futures::TryStreamExt;
use std::collections::BTreeSet;
use std::pin::pin;

const CONCURRENT_LOOKUPS: usize = 16;
const INITIATOR_XML: &str = "<Initiator><ID>cairn</ID><DisplayName>cairn</DisplayName></Initiator><StorageClass>STANDARD</StorageClass>";

pub async fn parts(call: OpContext) -> Result<Answer> {
    let max_items = call.head.page_size("max-parts", ITEMS_MAX)?;
    let marker = call.head.param_number("part-number-marker")?.unwrap_or(0).min(PARTS_MAX.into());
    let upload = Upload::open(&call).await?;
    // Part files are named `NUMBER-...`, and `.` sorts after `-`, so this skips all versions of the marker's
    // part.
    let all: Vec<Part> =
        upload.part_files(&format!("{marker:05}.")).await?.iter().filter_map(Part::of).collect();
    let versions = all.chunk_by(|a, b| a.number == b.number);
    let mut newest =
        versions.filter_map(|versions| versions.iter().max_by_key(|part| part.file.info.mtime_ns));
    let page: Vec<&Part> = newest.by_ref().take(max_items).collect();
    let mut xml = Xml::new("ListPartsResult");
    xml.text("Bucket", &call.target.bucket).text("Key", call.key()).text("UploadId", &upload.id);
    xml.markup(OWNER_XML).markup(INITIATOR_XML).text("PartNumberMarker", marker).text("MaxParts", max_items);
    xml.text("NextPartNumberMarker", page.last().map_or(marker, |part| part.number.into()));
    xml.text("IsTruncated", max_items > 0 && newest.next().is_some());
    xml.optional("ChecksumAlgorithm", upload.algorithm.map(|algorithm| algorithm.name()));
    for part in page {
        xml.element("Part", |xml| {
            xml.text("PartNumber", part.number)
                .text("LastModified", time::format_iso(part.file.info.mtime_ns));
            xml.text("ETag", etag_of_md5(&part.digests.md5)).text("Size", part.length);
            if let Some(checksum) = upload.algorithm.and_then(|algorithm| part.digests.get(algorithm)) {
                xml.text(&checksum.algorithm.xml_name(), checksum.base64());
            }
        });
    }
    Ok(Answer::xml(xml))
}

pub async fn uploads(call: OpContext) -> Result<Answer> {
    let query = ListQuery::of(&call.head, "max-uploads")?;
    let key_marker = call.head.param("key-marker").unwrap_or("");
    let id_marker = call.head.param("upload-id-marker").filter(|id| !id.is_empty());
    let mut page = uploads_after(&call, &query, key_marker, id_marker).await?;
    let is_truncated = page.len() > query.max_items && page.pop_last().is_some() && query.max_items > 0;
    let mut xml = Xml::new("ListMultipartUploadsResult");
    xml.text("Bucket", &call.target.bucket).text("MaxUploads", query.max_items);
    xml.text("KeyMarker", query.encoded(key_marker)).text("UploadIdMarker", id_marker.unwrap_or(""));
    if let Some((key, id)) = page.last() {
        xml.text("NextKeyMarker", query.encoded(key)).text("NextUploadIdMarker", id.as_deref().unwrap_or(""));
    }
    query.write_params(&mut xml, is_truncated);
    for (key, id) in page.iter().filter_map(|(key, id)| Some((key, id.as_ref()?))) {
        xml.element("Upload", |xml| {
            xml.text("Key", query.encoded(key)).text("UploadId", id).markup(OWNER_XML).markup(INITIATOR_XML);
            xml.optional("Initiated", upload_begun_ns(id.as_bytes()).map(time::format_iso));
        });
    }
    page.iter()
        .filter(|(_, id)| id.is_none())
        .for_each(|(group, _)| query.add_common_prefix(&mut xml, group));
    Ok(Answer::xml(xml))
}

/// The first `query.max_items + 1` keys and upload IDs after the markers. A common prefix has no ID.
async fn uploads_after(
    call: &OpContext,
    query: &ListQuery<'_>,
    key_marker: &str,
    id_marker: Option<&str>,
) -> Result<BTreeSet<(String, Option<String>)>> {
    // Permission check: listing uploads needs the right to list the prefix.
    call.bucket.list_page(query.prefix.as_bytes(), b"", true, 1).await?;
    let keyed = uploads::list_ids(&call.unrestricted_bucket())
        .map_ok(|(id, _)| lookup_upload_key(call, query.prefix, id));
    let mut keyed = pin!(keyed.try_buffered(CONCURRENT_LOOKUPS));
    let mut page = BTreeSet::new();
    while let Some(upload) = keyed.try_next().await? {
        let Some((key, id)) = upload else { continue };
        let (key, id) = match common_prefix(&key, query.prefix, query.delimiter) {
            Some(group) => (group.to_owned(), None),
            None => (key, Some(id)),
        };
        if key.as_str() > key_marker
            || (key == key_marker && id_marker.is_some() && id.as_deref() > id_marker)
        {
            page.insert((key, id));
        }
        if page.len() > query.max_items + 1 {
            page.pop_last();
        }
    }
    Ok(page)
}

/// Key and ID of an upload, unless it has just ended, or is not to be listed.
async fn lookup_upload_key(
    call: &OpContext,
    prefix: &str,
    id: String,
) -> client::Result<Option<(String, String)>> {
    let upload = match call.bucket.upload(&id).stat(b"").await {
        Err(error) if error.code() == Some(Code::NoBucket) => return Ok(None),
        directory => directory?.attributes,
    };
    let Some(key) = Xattr::UploadKey.get(&upload).filter(|key| key.starts_with(prefix)) else {
        return Ok(None);
    };
    Ok(uploads::may_use_upload(call, &upload).await?.then(|| (key.into(), id)))
}
