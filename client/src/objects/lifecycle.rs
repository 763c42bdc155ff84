//! Reads and sets the lifecycle rules of a bucket.

use super::Bucket;
use crate::support::error::if_supported;
use crate::{Error, Result};
use common::wire::client_master::{MasterReply, MasterRequest, Mutation};
use common::wire::objects::ObjectReply;
use common::wire::objects::lifecycle::{LifecycleForm, LifecycleRule, SetLifecycle};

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

    /// The rules, and the form in which they were written.
    pub async fn lifecycle_with_form(&self) -> Result<(Vec<LifecycleRule>, LifecycleForm)> {
        match if_supported(self.client.ask(MasterRequest::LifecycleWithForm(self.location.clone())).await)? {
            Some(MasterReply::Object(ObjectReply::LifecycleWithForm(rules, form))) => Ok((rules, form)),
            Some(_) => Err(Error::Unexpected("read lifecycle rules")),
            None => Ok((self.lifecycle().await?, LifecycleForm::default())),
        }
    }

    /// Replaces the rules. Expired objects will go into the trash if deleted ones do so now. The masters must
    /// have `Feature::Lifecycles`.
    pub async fn set_lifecycle(&self, rules: Vec<LifecycleRule>) -> Result<()> {
        self.set_lifecycle_with_form(rules, LifecycleForm::default()).await
    }

    /// Like `set_lifecycle`. Any form but the default needs `Feature::LifecycleForms`.
    pub async fn set_lifecycle_with_form(
        &self,
        rules: Vec<LifecycleRule>,
        form: LifecycleForm,
    ) -> Result<()> {
        let request = SetLifecycle { bucket: self.location.clone(), rules, trash: self.uses_trash };
        let change = if form == LifecycleForm::default() {
            Mutation::SetLifecycle(request)
        } else {
            Mutation::SetLifecycleWithForm(request, Box::new(form))
        };
        self.mutate_or_fence(change).await.map(drop)
    }
}
