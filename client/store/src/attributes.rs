//! Attributes as gateways store them: each header of S3 is an extended attribute. Programs on mounts can set
//! these, too, so malformed attributes are skipped.

use crate::errors::generic_error;
use client::objects::{Attributes as Stored, implied_content_type};
use object_store::path::Path;
use object_store::{Attribute, AttributeValue, Attributes, Error, Result};

const XATTR_PREFIX: &str = "user.s3.";
/// After `XATTR_PREFIX`, this stands for `x-amz-meta-`.
const METADATA_PREFIX: &str = "meta.";
/// Maximum total size of an object's attribute names (without `XATTR_PREFIX`) and values.
const TOTAL_BYTES_MAX: usize = 8 * 1024;
/// Linux's limit for the name of an extended attribute.
const NAME_BYTES_MAX: usize = 255;

const HEADERS: [(Attribute, &str); 5] = [
    (Attribute::CacheControl, "cache-control"),
    (Attribute::ContentDisposition, "content-disposition"),
    (Attribute::ContentEncoding, "content-encoding"),
    (Attribute::ContentLanguage, "content-language"),
    (Attribute::ContentType, "content-type"),
];

/// The extended attributes of the object at `path`. Names of metadata become lower case, as in S3.
pub(crate) fn to_xattrs(path: &Path, attributes: &Attributes) -> Result<Stored> {
    let mut stored = vec![];
    let mut bytes = 0;
    for (attribute, value) in attributes {
        let value: &str = value;
        let name = match (attribute, HEADERS.iter().find(|(known, _)| known == attribute)) {
            (Attribute::ContentType, _) if value == implied_content_type(path.as_ref()) => continue,
            (Attribute::StorageClass, _) if value == "STANDARD" => continue,
            (Attribute::Metadata(name), _) => {
                format!("{XATTR_PREFIX}{METADATA_PREFIX}{}", name.to_ascii_lowercase())
            }
            (_, Some((_, header))) => format!("{XATTR_PREFIX}{header}"),
            (_, None) => {
                let source = format!("{path}: Cairn has no {attribute:?} {value:?}").into();
                return Err(Error::NotSupported { source });
            }
        };
        bytes += name.len() - XATTR_PREFIX.len() + value.len();
        if bytes > TOTAL_BYTES_MAX || name.len() > NAME_BYTES_MAX {
            return Err(generic_error(format!(
                "{path}: attributes can have 8 KiB in all, and 242 bytes in a name"
            )));
        }
        stored.push((name.into_bytes(), value.into()));
    }
    stored.sort();
    stored.dedup_by(|a, b| a.0 == b.0);
    Ok(stored)
}

/// The attributes of the object at `path`.
pub(crate) fn from_xattrs(path: &Path, stored: &Stored) -> Attributes {
    let attribute = |(name, value): &(Vec<u8>, Vec<u8>)| {
        let name = str::from_utf8(name).ok()?.strip_prefix(XATTR_PREFIX)?;
        let attribute = match name.strip_prefix(METADATA_PREFIX) {
            Some(name) => Attribute::Metadata(name.to_owned().into()),
            None => HEADERS.into_iter().find(|(_, header)| *header == name)?.0,
        };
        Some((attribute, AttributeValue::from(String::from_utf8(value.clone()).ok()?)))
    };
    let implied = (Attribute::ContentType, implied_content_type(path.as_ref()).into());
    std::iter::once(implied).chain(stored.iter().filter_map(attribute)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_are_stored_as_by_a_gateway() {
        let text = (Attribute::ContentType, "text/plain");
        let meta = Attribute::Metadata("a".into());
        let given = Attributes::from_iter([text, (meta.clone(), "b")]);
        let pair = |name: &str, value: &str| (name.into(), value.into());
        let all: Stored = vec![pair("user.s3.content-type", "text/plain"), pair("user.s3.meta.a", "b")];
        for (path, stored) in [("a.png", &all[..]), ("a.txt", &all[1..])] {
            assert_eq!(to_xattrs(&path.into(), &given).unwrap(), stored);
            let with_note = [stored, &[pair("user.s3.invocation", "1")]].concat();
            assert_eq!(from_xattrs(&path.into(), &with_note), given);
        }
        to_xattrs(&"a".into(), &Attributes::from_iter([(meta, "x".repeat(TOTAL_BYTES_MAX))])).unwrap_err();
    }
}
