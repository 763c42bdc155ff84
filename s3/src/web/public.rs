//! Public reads. A request without a signature can get the objects of those S3 keys that the operator has
//! named, and nothing else. The masters decide what lies in the directory of such a key.

use crate::GatewayState;
use crate::auth::keys::KeyCache;
use crate::http::error::{Error, Kind, Result, is_missing};
use crate::http::request::Target;
use client::Code;
use client::objects::S3Key;
use common::ClientNumber;
use common::wire::client_master::SNAPSHOT_DIR;
use std::sync::Arc;

/// The access key IDs and numbers of the public S3 keys. A later S3 key can have the same name or ID, but it
/// has another number, and so is not public.
pub struct PublicAccess(Vec<(String, ClientNumber)>);

impl PublicAccess {
    /// Finds the S3 keys with these names or access key IDs. The error is the first name that is not found.
    pub fn resolve_keys(keys: &KeyCache, wanted: &[String]) -> std::result::Result<PublicAccess, String> {
        let bound = wanted.iter().map(|wanted| {
            let key = keys.by_id_or_name(wanted).ok_or_else(|| wanted.clone())?;
            tracing::info!(s3_key = key.name, id = key.id, "everybody can read the objects of this S3 key");
            Ok((key.id.clone(), key.client))
        });
        bound.collect::<std::result::Result<_, _>>().map(PublicAccess)
    }

    pub fn is_off(&self) -> bool {
        self.0.is_empty()
    }

    /// The public S3 keys that still exist.
    fn existing_keys(&self, keys: &KeyCache) -> Result<Vec<Arc<S3Key>>> {
        let mut present = vec![];
        for (id, number) in &self.0 {
            present.extend(keys.get_cached(id)?.filter(|key| key.client == *number));
        }
        Ok(present)
    }
}

/// Whether the key lies in a snapshot. Snapshots are never public: they keep objects that were deleted to
/// withdraw them.
pub fn is_in_snapshot(target: &Target) -> bool {
    target.key.split('/').any(|name| name.as_bytes() == SNAPSHOT_DIR)
}

/// The S3 key by whose rights an unsigned request is answered.
pub async fn key_for_read(shared: &GatewayState, target: &Target) -> Result<Arc<S3Key>> {
    let mut keys = shared.public.existing_keys(&shared.keys)?;
    // The last key needs no separate check, because the masters authorize the read itself.
    let last = keys.pop().ok_or_else(not_public_error)?;
    Ok(first_authorized_key(shared, keys, target).await?.unwrap_or(last))
}

/// Whether everybody can read an object with this key. For a bucket: whether that is true of any key in it.
pub async fn is_public(shared: &GatewayState, target: &Target) -> Result<bool> {
    let keys = shared.public.existing_keys(&shared.keys)?;
    Ok(!is_in_snapshot(target) && first_authorized_key(shared, keys, target).await?.is_some())
}

async fn first_authorized_key(
    shared: &GatewayState,
    keys: Vec<Arc<S3Key>>,
    target: &Target,
) -> Result<Option<Arc<S3Key>>> {
    for key in keys {
        match shared.bucket(&target.bucket).for_s3_key(key.client).stat(target.key.as_bytes()).await {
            Err(error) if matches!(error.code(), Some(Code::NoRight | Code::CredentialRemoved)) => {}
            Err(error) if !is_missing(&error) => return Err(error.into()),
            _ => return Ok(Some(key)),
        }
    }
    Ok(None)
}

/// Redacts the cluster's paths and addresses from an error for an anonymous caller.
pub fn redact_error(error: Error) -> Error {
    match error.kind {
        Kind::AccessDenied | Kind::NoSuchBucket => not_public_error(),
        kind if kind.status().is_server_error() && kind != Kind::SlowDown => {
            tracing::warn!(%error, "cannot answer a public read");
            kind.because("the gateway cannot read the object now; its log has the cause")
        }
        _ => error,
    }
}

pub fn not_public_error() -> Error {
    Kind::AccessDenied.because("the request is not signed, and asks for something else than a public object")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stranger_learns_no_addresses_or_paths() {
        for kind in [Kind::ServiceUnavailable, Kind::InternalError, Kind::NoSuchBucket, Kind::AccessDenied] {
            assert!(!redact_error(kind.because("10.0.0.1")).message.contains("10.0.0.1"));
        }
    }
}
