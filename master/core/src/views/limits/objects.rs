//! Confines the object requests of a limited client to its root.

use super::Limits;
use crate::requests::keys::{UsedKey, keys_of_deletions, keys_of_put, used_key};
use crate::requests::{PathRewrites, PathUse};
use crate::views::objects::list::split_prefix;
use crate::{Answer, ClientScope};
use common::Code;
use common::wire::client_master::{MasterRequest, Mutation};
use common::wire::objects::BucketRef;

/// Refuses a limited client's read of objects outside its directory.
pub(crate) fn limit_object_request(
    limits: Limits,
    by: &ClientScope,
    request: &mut MasterRequest,
) -> Answer<()> {
    match &*request {
        MasterRequest::ListObjects(list) | MasterRequest::ListObjectsPlus(list) => limits.limit_keys(
            by,
            &list.bucket,
            [UsedKey { names: split_prefix(&list.prefix).0, how: PathUse::ReadsDirectory }],
        ),
        MasterRequest::BucketsWithUploads { below: bucket, .. }
        | MasterRequest::Lifecycle(bucket)
        | MasterRequest::LifecycleWithForm(bucket) => {
            limits.limit_keys(by, bucket, [UsedKey { names: vec![], how: PathUse::ReadsDirectory }])
        }
        MasterRequest::StatObject(stat) if stat.key.is_empty() => {
            limits.limit_keys(by, &stat.bucket, [UsedKey { names: vec![], how: PathUse::ReadsDirectory }])
        }
        MasterRequest::StatObject(stat) => {
            limits.limit_keys(by, &stat.bucket, used_key(&stat.key, PathUse::ReadsDirectory))
        }
        _ => Err(Code::NoRight.into()),
    }
}

/// Refuses a limited client's change of objects outside its directory. One such key refuses a whole batch
/// of deletions.
pub(crate) fn limit_object_change(
    limits: Limits,
    by: &ClientScope,
    change: &mut Mutation,
    _: &mut PathRewrites,
) -> Answer<()> {
    match &*change {
        Mutation::PutObject(put) => limits.limit_keys(by, &put.bucket, keys_of_put(put)),
        Mutation::SetLifecycle(set) | Mutation::SetLifecycleWithForm(set, _) => {
            limits.limit_keys(by, &set.bucket, [UsedKey { names: vec![], how: PathUse::LooksUp }])
        }
        Mutation::DeleteObjects(request) => {
            limits.limit_keys(by, &request.bucket, keys_of_deletions(request))
        }
        _ => Err(Code::NoRight.into()),
    }
}

impl Limits<'_> {
    fn limit_keys<'a>(
        self,
        by: &ClientScope,
        bucket: &BucketRef,
        keys: impl IntoIterator<Item = UsedKey<'a>>,
    ) -> Answer<()> {
        let own = BucketRef { path: bucket.path.clone(), s3_key: None };
        let bucket = self.keys().resolve_bucket(Some(by), &own)?;
        keys.into_iter().try_for_each(|UsedKey { names, .. }| {
            match self.keys().walk_allowed(&bucket, &names, &names.join(&b'/')) {
                Err(refusal) if refusal.code == Code::NoRight => Err(refusal),
                _ => Ok(()),
            }
        })
    }
}
