//! The tags of an object. They are stored in one attribute, in the form of the header `x-amz-tagging`.

use super::Xattr;
use crate::http::error::{Error, Kind, Result, quoted};
use crate::http::request::Head;
use crate::http::xml::{self, Xml, malformed};
use client::objects::{Attributes, is_outside_xml};
use common::wire::objects::{TAGS_MAX, encode_tag};
use percent_encoding::percent_decode_str;
use std::collections::BTreeMap;

/// Maximum lengths of the key and the value of a tag. S3 counts them in units of UTF-16.
const KEY_UTF16_LEN_MAX: usize = 128;
const VALUE_UTF16_LEN_MAX: usize = 256;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tags(BTreeMap<String, String>);

impl Tags {
    pub fn of_request(head: &Head) -> Result<Tags> {
        Tags::parse(head.header("x-amz-tagging").unwrap_or(""))
    }

    /// Reads an object's tags. A malformed attribute, which a mount can write, yields no tags.
    pub fn of_object(attributes: &Attributes) -> Tags {
        Tags::parse(Xattr::Tags.get(attributes).unwrap_or("")).unwrap_or_default()
    }

    /// Reads `KEY=VALUE&KEY=VALUE`, which is encoded like the query of a URL.
    fn parse(text: &str) -> Result<Tags> {
        let decoded = |text: &str| match percent_decode_str(&text.replace('+', " ")).decode_utf8() {
            Ok(text) => Ok(text.into_owned()),
            Err(_) => Err(invalid_tag(format!("the tag {} is not UTF-8", quoted(text)))),
        };
        let mut tags = Tags::default();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            tags.add(decoded(key)?, decoded(value)?)?;
        }
        Ok(tags)
    }

    pub fn of_xml(body: &[u8]) -> Result<Tags> {
        let mut tags = Tags::default();
        let mut key = None;
        let mut value = None;
        let mut sets = 0;
        for (path, text) in xml::parse_elements(body, "Tagging")? {
            match path.as_str() {
                "TagSet/Tag/Key" if key.is_none() => key = Some(text),
                "TagSet/Tag/Value" if value.is_none() => value = Some(text),
                "TagSet/Tag" => {
                    let pair = key.take().zip(value.take());
                    let (key, value) = pair.ok_or_else(|| malformed("a Tag needs a Key and a Value"))?;
                    tags.add(key, value)?;
                }
                "TagSet" => sets += 1,
                _ => return Err(malformed(format!("it has an unknown or repeated element {path}"))),
            }
        }
        if sets == 1 { Ok(tags) } else { Err(malformed("it needs one TagSet")) }
    }

    pub fn add(&mut self, key: String, value: String) -> Result<()> {
        let units = |text: &str| text.encode_utf16().count();
        let why = if self.0.len() == TAGS_MAX {
            format!("is one too many: an object can have {TAGS_MAX} tags")
        } else if !(1..=KEY_UTF16_LEN_MAX).contains(&units(&key)) || units(&value) > VALUE_UTF16_LEN_MAX {
            format!(
                "needs a key of 1 to {KEY_UTF16_LEN_MAX} characters, and a value of at most {VALUE_UTF16_LEN_MAX}"
            )
        } else if key.chars().chain(value.chars()).any(|c| c.is_control() || is_outside_xml(c)) {
            "contains a control character".into()
        } else if self.0.insert(key.clone(), value).is_some() {
            "is named twice".into()
        } else {
            return Ok(());
        };
        Err(invalid_tag(format!("the tag {} {why}", quoted(&key))))
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// The value of the attribute, if there are tags.
    pub fn to_xattr(&self) -> Option<String> {
        let pairs: Vec<_> = self.0.iter().map(|(key, value)| encode_tag(key, value)).collect();
        (!pairs.is_empty()).then(|| pairs.join("&"))
    }

    pub fn xml(&self) -> Xml {
        let mut xml = Xml::new("Tagging");
        xml.element("TagSet", |xml| {
            for (key, value) in &self.0 {
                xml.element("Tag", |xml| {
                    xml.text("Key", key).text("Value", value);
                });
            }
        });
        xml
    }
}

fn invalid_tag(message: String) -> Error {
    Kind::InvalidTag.because(message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edit::{edit, text};
    use client::objects::ATTRIBUTES_BYTES_MAX;
    use proptest::collection::btree_map;
    use proptest::prelude::*;

    const IN_TAG: &[&str] = &["a", " ", "+", "&", "=", "%", "%41", "<", "\"", "é", "😀"];
    const IN_MARKUP: &[&str] = &[
        "<",
        ">",
        "/",
        "&",
        "=",
        "%",
        "%ff",
        "%0a",
        "&#0;",
        "<Tag>",
        "</Tag>",
        "<Key/>",
        "<TagSet/>",
        "<!DOCTYPE",
    ];

    fn tags() -> impl Strategy<Value = Tags> {
        btree_map(text(IN_TAG, 4).prop_map(|key| key + "k"), text(IN_TAG, 4), 0..=TAGS_MAX).prop_map(Tags)
    }

    #[test]
    fn the_limits_are_those_of_s3_and_the_largest_tags_fit_into_an_object() {
        let many = |count: usize, key: usize, value: usize| {
            let tag = |n: usize| format!("{n:x}{}={}", "語".repeat(key - 1), "語".repeat(value));
            Tags::parse(&(0..count).map(tag).collect::<Vec<_>>().join("&"))
        };
        assert!(many(10, 128, 256).unwrap().to_xattr().unwrap().len() < ATTRIBUTES_BYTES_MAX * 3 / 4);
        let others = ["=v", "a=1&a=2", "a=%0a", "a=%ff"].map(Tags::parse);
        for refused in [many(11, 1, 0), many(1, 129, 0), many(1, 1, 257)].into_iter().chain(others) {
            assert_eq!(refused.unwrap_err().kind, Kind::InvalidTag);
        }
    }

    proptest! {
        #[test]
        fn tags_come_back_from_their_attribute_and_from_their_document(tags in tags()) {
            prop_assert_eq!(&Tags::parse(&tags.to_xattr().unwrap_or_default()).unwrap(), &tags);
            prop_assert_eq!(Tags::of_xml(tags.xml().finish().as_bytes()).unwrap(), tags);
        }

        #[test]
        fn damaged_tags_are_refused_or_can_be_stored_and_shown(tags in tags(), edit in edit(IN_MARKUP)) {
            let note = Tags::parse(&edit.of(&tags.to_xattr().unwrap_or_default()));
            let document = Tags::of_xml(&edit.of_bytes(tags.xml().finish().as_bytes()));
            for found in [note, document].into_iter().flatten() {
                prop_assert!(found.count() <= TAGS_MAX);
                prop_assert_eq!(&Tags::parse(&found.to_xattr().unwrap_or_default()).unwrap(), &found);
                prop_assert_eq!(Tags::of_xml(found.xml().finish().as_bytes()).unwrap(), found);
            }
        }
    }
}
