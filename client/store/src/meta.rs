//! Builds the metadata that `object_store` returns. The ETag encodes the object's version, so that a
//! conditional put needs no lookup.

use crate::errors::generic_error;
use chrono::DateTime;
use client::objects::{Listed, ObjectInfo, Version};
use common::FileId;
use object_store::path::Path;
use object_store::{Error, ObjectMeta, PutResult, Result, UpdateVersion};

fn e_tag(Version { file, ctime_ns, length }: Version) -> String {
    format!("\"{:x}-{ctime_ns:x}-{length:x}\"", file.0)
}

fn version_of(e_tag: &str) -> Option<Version> {
    let mut numbers = e_tag.trim_matches('"').split('-').map(|digits| u64::from_str_radix(digits, 16).ok());
    let mut next = || numbers.next().flatten();
    let version = Version { file: FileId(next()?), ctime_ns: next()? as i64, length: next()? };
    numbers.next().is_none().then_some(version)
}

/// The version that an update replaces.
pub(crate) fn expected_version(path: &Path, expected: &UpdateVersion) -> Result<Version> {
    let e_tag =
        expected.e_tag.as_ref().ok_or_else(|| generic_error(format!("{path}: an update needs an ETag")))?;
    version_of(e_tag).ok_or_else(|| Error::Precondition {
        path: path.to_string(),
        source: format!("{e_tag:?} is no ETag of this store; read the object to get one").into(),
    })
}

pub(crate) fn of_object(location: Path, info: &ObjectInfo) -> ObjectMeta {
    ObjectMeta {
        location,
        last_modified: DateTime::from_timestamp_nanos(info.mtime_ns),
        size: info.version.length,
        e_tag: Some(e_tag(info.version)),
        version: None,
    }
}

pub(crate) fn of_listed(item: &Listed) -> Result<ObjectMeta> {
    Ok(of_object(Path::parse(&item.key)?, &item.info))
}

pub(crate) fn put_result(info: &ObjectInfo) -> PutResult {
    PutResult { e_tag: Some(e_tag(info.version)), version: None, extensions: Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_e_tag_is_a_version_or_matches_nothing() {
        for ctime_ns in [0, -1, i64::MAX] {
            let version = Version { file: FileId(u64::MAX), ctime_ns, length: 17 };
            assert_eq!(version_of(&e_tag(version)), Some(version));
        }
        for other in ["", "*", "1-2", "1-2-3-4", "1-x-3", "\"d41d8cd98f00b204e9800998ecf8427e-2\""] {
            assert_eq!(version_of(other), None, "{other}");
        }
    }
}
