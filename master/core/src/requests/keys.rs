//! Lists the object keys that a put or deletion uses.

use super::PathUse;
use common::wire::objects::{DeleteObjects, Deletion, PutObject, Source, UPLOADS, names_of_key};

/// Names below a bucket, and what a request does with the last one: `ReadsDirectory`, `Creates`, `Removes` or
/// `RemovesTree`.
pub(crate) struct UsedKey<'a> {
    pub names: Vec<&'a [u8]>,
    pub how: PathUse,
}

/// Splits a key into its names. `None` for an invalid key, whose request is refused anyway.
pub(crate) fn used_key(key: &[u8], how: PathUse) -> Option<UsedKey<'_>> {
    names_of_key(key).ok().map(|(names, _)| UsedKey { names, how })
}

pub(crate) fn keys_of_put(put: &PutObject) -> impl Iterator<Item = UsedKey<'_>> {
    let source = match &put.source {
        Source::File { .. } | Source::Empty | Source::Present => None,
        Source::Moved { from } => used_key(from, PathUse::Removes),
        Source::Parts { upload, .. } | Source::CopiedParts { upload, .. } => {
            Some(UsedKey { names: names_of_upload(upload), how: PathUse::RemovesTree })
        }
    };
    used_key(&put.key, PathUse::Creates).into_iter().chain(source)
}

pub(crate) fn keys_of_deletions(request: &DeleteObjects) -> impl Iterator<Item = UsedKey<'_>> {
    request.deletions.iter().filter_map(|deletion| match deletion {
        Deletion::Key { key, .. } => used_key(key, PathUse::Removes),
        Deletion::Unnamed(_) => None,
        Deletion::Upload(upload) => {
            Some(UsedKey { names: names_of_upload(upload), how: PathUse::RemovesTree })
        }
        Deletion::EmptyDirectory(name) | Deletion::EmptyTree(name) => used_key(name, PathUse::RemovesTree),
    })
}

/// The names that lead from a bucket to the directory of an upload.
pub(crate) fn names_of_upload(upload: &[u8]) -> Vec<&[u8]> {
    vec![UPLOADS.as_bytes(), upload]
}
