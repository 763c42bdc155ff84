//! Reads and sets the lifecycle rules of a bucket.

use super::Bucket;
use crate::support::error::if_supported;
use crate::{Error, Result};
use common::wire::client_master::{MasterReply, MasterRequest, Mutation};
use common::wire::objects::ObjectReply;
use common::wire::objects::lifecycle::{LifecycleRule, SetLifecycle};

#[doc(hidden)]
impl Bucket {
    pub async fn lifecycle(&self) -> Result<Vec<LifecycleRule>> {
        match if_supported(self.client.ask(MasterRequest::Lifecycle(self.location.clone())).await)? {
            Some(MasterReply::Object(ObjectReply::Lifecycle(rules))) => Ok(rules),
            Some(_) => Err(Error::Unexpected("read lifecycle rules")),
            // Masters of earlier builds have no rules, but the bucket may be missing.
            None => self.stat(b"").await.map(|_| vec![]),
        }
    }

    /// Replaces the rules. Expired objects will go into the trash if deleted ones do so now. The masters must
    /// have `Feature::Lifecycles`.
    pub async fn set_lifecycle(&self, rules: Vec<LifecycleRule>) -> Result<()> {
        let request = SetLifecycle { bucket: self.location.clone(), rules, trash: self.uses_trash };
        self.mutate_or_fence(Mutation::SetLifecycle(request)).await.map(drop)
    }
}
