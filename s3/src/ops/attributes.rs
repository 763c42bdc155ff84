//! Answers GetObjectAttributes.

use super::{OpContext, stat};
use crate::http::answer::Answer;
use crate::http::error::{Kind, Result, quoted};
use crate::http::request::Head;
use crate::http::time;
use crate::http::xml::Xml;
use crate::model::conditions::etag;
use crate::model::metadata::{self, Xattr};
use crate::model::parts;
use client::objects::Object;
use std::collections::BTreeSet;

const HEADER: &str = "x-amz-object-attributes";
const ATTRIBUTE_NAMES: &str = "ETag, Checksum, ObjectParts, StorageClass or ObjectSize";
/// Maximum number of parts in an answer.
const PAGE_PARTS_MAX: u64 = 1000;

pub async fn get(call: OpContext) -> Result<Answer> {
    let lines = call.head.headers.get_all(HEADER).iter().map(|line| line.to_str().unwrap_or("?"));
    let wanted: BTreeSet<&str> = lines.flat_map(|line| line.split(',')).map(str::trim).collect();
    if wanted.is_empty() {
        return Err(Kind::InvalidRequest.because(format!("the header {HEADER} must name {ATTRIBUTE_NAMES}")));
    }
    let object = stat(&call.bucket, call.key()).await?;
    let mut xml = Xml::new("GetObjectAttributesResponse");
    for name in wanted {
        match name {
            "ETag" => _ = xml.text(name, etag(call.key(), &object.info).trim_matches('"')),
            "StorageClass" => _ = xml.text(name, "STANDARD"),
            "ObjectSize" => _ = xml.text(name, object.info.version.length),
            "Checksum" => add_checksum(&mut xml, &object),
            "ObjectParts" => add_parts(&mut xml, &call.head, &object)?,
            _ => {
                return Err(
                    Kind::InvalidArgument.because(format!("{} is not {ATTRIBUTE_NAMES}", quoted(name)))
                );
            }
        }
    }
    Ok(Answer::xml(xml).with_header("last-modified", time::format_http(object.info.mtime_ns)))
}

fn add_checksum(xml: &mut Xml, object: &Object) {
    if let Some((algorithm, value, kind)) = metadata::checksum(&object.info, &object.attributes) {
        // In this response, S3 omits the checksum's suffix `-N`.
        let value = value.split('-').next().unwrap_or("");
        xml.element("Checksum", |xml| {
            xml.text(&algorithm.xml_name(), value).text("ChecksumType", kind);
        });
    }
}

/// Adds a page of part numbers and sizes. Per-part checksums are not stored.
fn add_parts(xml: &mut Xml, head: &Head, object: &Object) -> Result<()> {
    let Some(count) = object.info.tag.map(|tag| tag.parts).filter(|count| *count > 0) else { return Ok(()) };
    let most = head.header_number("x-amz-max-parts")?.unwrap_or(PAGE_PARTS_MAX).min(PAGE_PARTS_MAX);
    let marker = head.header_number("x-amz-part-number-marker")?.unwrap_or(0);
    let length = object.info.version.length;
    let ranges = match Xattr::PartSizes.get(&object.attributes) {
        _ if count == 1 => std::iter::once(0..length).collect(),
        sizes => sizes.and_then(|sizes| parts::decode_ranges(sizes, length)).unwrap_or_default(),
    };
    let mut rest = (1u64..).zip(ranges).skip_while(|(number, _)| *number <= marker);
    let page: Vec<_> = rest.by_ref().take(most as usize).collect();
    xml.element("ObjectParts", |xml| {
        xml.text("PartsCount", count).text("PartNumberMarker", marker).text("MaxParts", most);
        xml.optional("NextPartNumberMarker", page.last().map(|(number, _)| number));
        xml.text("IsTruncated", most > 0 && rest.next().is_some());
        for (number, range) in &page {
            xml.element("Part", |xml| {
                xml.text("PartNumber", number).text("Size", range.end - range.start);
            });
        }
    });
    Ok(())
}
