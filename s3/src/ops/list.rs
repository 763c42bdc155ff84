//! Lists objects, in the three forms that S3 has for that.

use super::OpContext;
use super::settings::OWNER_XML;
use crate::http::answer::Answer;
use crate::http::error::{Kind, Result};
use crate::http::request::{Head, PATH_ENCODE_SET};
use crate::http::time;
use crate::http::xml::Xml;
use crate::model::conditions::etag;
use crate::model::listing::{ListItem, PageRequest, Pager};
use client::objects::{Bucket, is_outside_xml};
use data_encoding::BASE64URL_NOPAD;
use percent_encoding::utf8_percent_encode;
use std::borrow::Cow;

/// Maximum number of items in an answer.
pub const ITEMS_MAX: usize = 1000;

/// The parameters that all listings have.
pub struct ListQuery<'a> {
    pub prefix: &'a str,
    pub delimiter: &'a str,
    pub max_items: usize,
    is_url_encoded: bool,
}

impl<'a> ListQuery<'a> {
    /// `size_param` is the name of the parameter with the size of a page.
    pub fn of(head: &'a Head, size_param: &str) -> Result<ListQuery<'a>> {
        let is_encoded = match head.param("encoding-type") {
            None | Some("") => false,
            Some("url") => true,
            Some(_) => return Err(Kind::InvalidArgument.because("the only encoding-type is `url`")),
        };
        let prefix = head.param("prefix").unwrap_or("");
        let delimiter = head.param("delimiter").unwrap_or("");
        Ok(ListQuery {
            prefix,
            delimiter,
            max_items: head.page_size(size_param, ITEMS_MAX)?,
            is_url_encoded: is_encoded,
        })
    }

    /// URL-encodes a key if the client has requested that.
    pub fn encoded<'k>(&self, key: &'k str) -> Cow<'k, str> {
        if self.is_url_encoded { utf8_percent_encode(key, PATH_ENCODE_SET).into() } else { key.into() }
    }

    /// Repeats the query in its answer.
    pub fn write_params(&self, xml: &mut Xml, is_truncated: bool) {
        xml.text("Prefix", self.encoded(self.prefix));
        xml.optional("Delimiter", (!self.delimiter.is_empty()).then(|| self.encoded(self.delimiter)));
        xml.optional("EncodingType", self.is_url_encoded.then_some("url")).text("IsTruncated", is_truncated);
    }

    pub fn add_common_prefix(&self, xml: &mut Xml, group: &str) {
        xml.element("CommonPrefixes", |xml| {
            xml.text("Prefix", self.encoded(group));
        });
    }
}

/// At most `max_items` items after `marker`, and whether more follow. Keys that are not `is_shown` are left
/// out.
pub async fn fetch_page(
    bucket: &Bucket,
    prefix: &str,
    delimiter: &str,
    marker: &str,
    max_items: usize,
    is_shown: impl Fn(&str) -> bool,
) -> Result<(Vec<ListItem>, bool)> {
    let mut pager = Pager::new(prefix, delimiter, marker, max_items);
    while let Some(PageRequest { after, delimited, limit }) = pager.next_request() {
        let mut page = bucket.list_page(prefix.as_bytes(), &after, delimited, limit).await?;
        page.items.retain(|item| is_shown(&item.key));
        pager.on_page(page);
    }
    Ok(pager.finish())
}

pub fn token_of_marker(marker: &str) -> String {
    BASE64URL_NOPAD.encode(marker.as_bytes())
}

pub fn marker_of_token(token: &str) -> Result<String> {
    let marker =
        BASE64URL_NOPAD.decode(token.as_bytes()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    marker.ok_or_else(|| Kind::InvalidArgument.because("the continuation token is not of this gateway"))
}

/// A page of a listing, with the beginning of its XML response.
struct Listing<'a> {
    query: ListQuery<'a>,
    items: Vec<ListItem>,
    next_marker: Option<String>,
    xml: Xml,
}

impl<'a> Listing<'a> {
    async fn fetch_after(call: &'a OpContext, marker: &str, root: &'static str) -> Result<Listing<'a>> {
        let query = ListQuery::of(&call.head, "max-keys")?;
        let is_shown = |key: &str| query.is_url_encoded || key.is_ascii() || !key.contains(is_outside_xml);
        let (items, is_truncated) =
            fetch_page(&call.bucket, query.prefix, query.delimiter, marker, query.max_items, is_shown)
                .await?;
        let next = items.last().filter(|_| is_truncated).map(|item| item.key.clone());
        let mut xml = Xml::new(root);
        xml.text("Name", &call.target.bucket).text("MaxKeys", query.max_items);
        query.write_params(&mut xml, is_truncated);
        Ok(Listing { query, items, next_marker: next, xml })
    }

    /// Adds a key that is encoded like those of the items.
    fn add_key(&mut self, name: &str, key: Option<&str>) {
        self.xml.optional(name, key.map(|key| self.query.encoded(key)));
    }

    /// Builds the response, with one `element` per object. `markup` is appended inside each element.
    fn finish(self, element: &str, markup: &[&'static str]) -> Answer {
        let Listing { query, items, mut xml, .. } = self;
        for (key, info) in items.iter().filter_map(|item| Some((&item.key, item.info.as_ref()?))) {
            xml.element(element, |xml| {
                xml.text("Key", query.encoded(key)).text("LastModified", time::format_iso(info.mtime_ns));
                xml.text("ETag", etag(key, info)).text("Size", info.version.length);
                for markup in ["<StorageClass>STANDARD</StorageClass>"].iter().chain(markup) {
                    xml.markup(markup);
                }
            });
        }
        let groups = items.iter().filter(|item| item.info.is_none());
        groups.for_each(|group| query.add_common_prefix(&mut xml, &group.key));
        Answer::xml(xml)
    }
}

pub async fn objects_v1(call: OpContext) -> Result<Answer> {
    let marker = call.head.param("marker").unwrap_or("");
    let mut listing = Listing::fetch_after(&call, marker, "ListBucketResult").await?;
    // Without a delimiter, S3 leaves it to the client to take the last key.
    let next = listing.next_marker.take().filter(|_| !listing.query.delimiter.is_empty());
    listing.add_key("Marker", Some(marker));
    listing.add_key("NextMarker", next.as_deref());
    Ok(listing.finish("Contents", &[OWNER_XML]))
}

pub async fn objects_v2(call: OpContext) -> Result<Answer> {
    let given = call.head.param("continuation-token");
    let start = call.head.param("start-after");
    let marker = match given.filter(|token| !token.is_empty()) {
        Some(token) => marker_of_token(token)?,
        None => start.unwrap_or("").into(),
    };
    let mut listing = Listing::fetch_after(&call, &marker, "ListBucketResult").await?;
    listing.add_key("StartAfter", start);
    listing.xml.text("KeyCount", listing.items.len()).optional("ContinuationToken", given);
    listing.xml.optional("NextContinuationToken", listing.next_marker.as_deref().map(token_of_marker));
    Ok(listing
        .finish("Contents", if call.head.param("fetch-owner") == Some("true") { &[OWNER_XML] } else { &[] }))
}

/// Each object has one version, as in a bucket in which versions were never turned on.
pub async fn versions(call: OpContext) -> Result<Answer> {
    let marker = call.head.param("key-marker").unwrap_or("");
    let mut listing = Listing::fetch_after(&call, marker, "ListVersionsResult").await?;
    let next = listing.next_marker.take();
    listing.add_key("KeyMarker", Some(marker));
    listing.add_key("NextKeyMarker", next.as_deref());
    listing.xml.text("VersionIdMarker", "").optional("NextVersionIdMarker", next.map(|_| "null"));
    Ok(listing.finish("Version", &["<VersionId>null</VersionId><IsLatest>true</IsLatest>", OWNER_XML]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edit::{edit, text};
    use crate::http::request::tests::head;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn each_marker_has_one_token_which_needs_no_encoding_in_a_url(
            marker in text(&["a", "/", "?", ">", "~", " ", "\0", "é", "\u{10ffff}"], 8),
            edit in edit(&["A", "B", "w", "-", "_", "+", "/", "=", " ", "é"]),
        ) {
            let head = head(&format!("GET /b?token={}", token_of_marker(&marker)), &[]);
            let changed = edit.of(&token_of_marker(&marker));
            prop_assert_eq!(marker_of_token(head.param("token").unwrap()), Ok(marker));
            if let Ok(other) = marker_of_token(&changed) {
                prop_assert_eq!(token_of_marker(&other), changed);
            }
        }
    }
}
