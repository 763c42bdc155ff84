//! ETags, and the conditions of requests.

use crate::http::error::{Error, Kind, Result, not_implemented};
use crate::http::request::Head;
use crate::http::time;
use client::objects::{ContentTag, ObjectInfo, Version};
use data_encoding::HEXLOWER;

/// The ETag of an object, in quotes.
pub fn etag(key: &str, info: &ObjectInfo) -> String {
    match info.tag {
        // A directory is an empty object, so its ETag is the MD5 of no data.
        _ if key.ends_with('/') => "\"d41d8cd98f00b204e9800998ecf8427e\"".into(),
        Some(ContentTag { md5, parts: 0, .. }) => etag_of_md5(&md5),
        Some(ContentTag { md5, parts, .. }) => format!("\"{}-{parts}\"", HEXLOWER.encode(&md5)),
        // The suffix `-0` keeps clients from treating this ETag as an MD5.
        None => format!("\"{:032x}-0\"", Version::digest([info.version])),
    }
}

pub fn etag_of_md5(md5: &[u8; 16]) -> String {
    format!("\"{}\"", HEXLOWER.encode(md5))
}

/// Whether a list of ETags, with or without quotes, has this one.
pub fn etag_matches(etag: &str, list: &str) -> bool {
    let etag = etag.trim_matches('"');
    list.split(',').map(str::trim).any(|other| other == "*" || other.trim_matches('"') == etag)
}

pub fn precondition_failed(header: &str) -> Error {
    Kind::PreconditionFailed.because(format!("the object does not meet the condition {header}"))
}

/// Evaluates the four `If-*` headers of a read, each prefixed with `start`. Returns `false` for "not
/// modified". ETag conditions override time conditions, and malformed times are ignored.
pub fn is_modified(head: &Head, start: &str, etag: &str, mtime_ns: i64) -> Result<bool> {
    let header = |name: &str| head.header(&format!("{start}{name}"));
    let is_later =
        |name| header(name).and_then(time::parse_http).map(|since| time::ns_to_seconds(mtime_ns) > since);
    match header("if-match") {
        Some(list) if !etag_matches(etag, list) => return Err(precondition_failed("If-Match")),
        None if is_later("if-unmodified-since") == Some(true) => {
            return Err(precondition_failed("If-Unmodified-Since"));
        }
        _ => {}
    }
    Ok(match header("if-none-match") {
        Some(list) => !etag_matches(etag, &list.replace("W/", "")),
        None => is_later("if-modified-since").unwrap_or(true),
    })
}

/// The precondition of a write or delete, from `If-Match` or `If-None-Match`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Precondition {
    Any,
    Absent,
    /// An object with one of these ETags.
    EtagMatches(String),
}

impl Precondition {
    pub fn of(head: &Head) -> Result<Precondition> {
        match (head.header("if-match"), head.header("if-none-match")) {
            (None, None) => Ok(Precondition::Any),
            (Some(list), None) => Ok(Precondition::EtagMatches(list.into())),
            (None, Some("*" | "\"*\"")) => Ok(Precondition::Absent),
            (None, Some(_)) => Err(not_implemented("If-None-Match with another value than `*` in a change")),
            (Some(_), Some(_)) => Err(not_implemented("If-Match together with If-None-Match in a change")),
        }
    }

    /// Fails unless the key's current object meets the precondition.
    pub fn check(&self, key: &str, present: Option<&ObjectInfo>) -> Result<()> {
        match (self, present) {
            (Precondition::Any, _) | (Precondition::Absent, None) => Ok(()),
            (Precondition::Absent, Some(_)) => Err(precondition_failed("If-None-Match")),
            (Precondition::EtagMatches(_), None) => Err(Error::no_such_key(key)),
            (Precondition::EtagMatches(list), Some(info)) if etag_matches(&etag(key, info), list) => Ok(()),
            (Precondition::EtagMatches(_), Some(_)) => Err(precondition_failed("If-Match")),
        }
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::edit::{edit, text};
    use crate::http::request::tests::head;
    use common::FileId;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    /// A file of a mount.
    pub fn info(ctime_ns: i64) -> ObjectInfo {
        ObjectInfo { version: Version { file: FileId(7), ctime_ns, length: 1 }, mtime_ns: 0, tag: None }
    }

    #[test]
    fn conditions_on_etags_override_those_on_times() {
        let before = time::format_http(4_000_000_000);
        let same = time::format_http(5_000_000_000);
        let modified = |headers: &[(&str, &str)]| {
            is_modified(&head("GET /b/k", headers), "", "\"e\"", 5_900_000_000).ok()
        };
        assert_eq!(modified(&[("if-match", "\"x\", e"), ("if-unmodified-since", &before)]), Some(true));
        assert_eq!(modified(&[("if-match", "\"x\"")]), None);
        assert_eq!(modified(&[("if-unmodified-since", &before)]), None);
        assert_eq!(modified(&[("if-unmodified-since", &same)]), Some(true));
        assert_eq!(modified(&[("if-none-match", "W/\"e\""), ("if-modified-since", &before)]), Some(false));
        assert_eq!(modified(&[("if-none-match", "x"), ("if-modified-since", &same)]), Some(true));
        assert_eq!(modified(&[("if-modified-since", &same)]), Some(false));
        assert_eq!(modified(&[("if-modified-since", "soon")]), Some(true));
    }

    #[test]
    fn a_file_of_a_mount_gets_another_etag_with_each_change() {
        let wanted = Precondition::EtagMatches(etag("k", &info(1)));
        let check =
            |present: Option<ObjectInfo>| wanted.check("k", present.as_ref()).map_err(|error| error.kind);
        assert_eq!(check(Some(info(1))), Ok(()));
        assert_eq!(check(Some(info(2))), Err(Kind::PreconditionFailed));
        assert_eq!(check(None), Err(Kind::NoSuchKey));
    }

    proptest! {
        #[test]
        fn a_list_matches_if_it_has_the_etag_or_a_star_and_weak_etags_only_save_a_read(
            ctime_ns: i64,
            items in vec(
                (
                    select(&["T", "\"T\"", "\"T\"", "W/\"T\"", "W/\"T\"", "*", "\"*\"", ""][..]),
                    edit(&["0", "a", "A", "-", "*", "é"]),
                    text(&[" ", "\t"], 2),
                ),
                1..4,
            ),
        ) {
            let info = info(ctime_ns);
            let mut list = vec![];
            let etag = etag("k", &info);
            let mut has_strong = false;
            let mut has_weak = false;
            let own = etag.trim_matches('"');
            for (form, edit, space) in items {
                let tag = edit.of(own);
                let matches = form == "*" || (form.contains('T') && tag == own);
                *(if form.starts_with("W/") { &mut has_weak } else { &mut has_strong }) |= matches;
                list.push([&*space, &form.replace('T', &tag), &space].concat());
            }
            let with = |name| head("GET /b/k", &[(name, &list.join(","))]);
            let modified = |name| is_modified(&with(name), "", &etag, 0).ok();
            prop_assert_eq!(modified("if-match"), has_strong.then_some(true));
            prop_assert_eq!(modified("if-none-match"), Some(!has_strong && !has_weak));
            let wanted = Precondition::of(&with("if-match")).unwrap();
            prop_assert_eq!(wanted.check("k", Some(&info)).is_ok(), has_strong);
        }
    }
}
