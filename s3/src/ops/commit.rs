//! Conditional writes. The gateway resolves the request's ETag to a version, and the masters check that
//! version atomically when they apply the write.

use super::{CONFLICT_ATTEMPTS_MAX, OpContext, contention_error};
use crate::http::error::{Error, Result};
use crate::model::conditions::{Precondition, precondition_failed};
use crate::model::metadata::Xattr;
use client::Code;
use client::objects::{Attributes, Condition, ContentTag, Object, ObjectInfo, Put, check_new_key};

/// Longer values of `amz-sdk-invocation-id` are not kept. SDKs send a UUID.
const INVOCATION_ID_LEN_MAX: usize = 64;

/// A write to the request's key, with its precondition.
pub struct ObjectCommit<'a> {
    call: &'a OpContext,
    pub precondition: Precondition,
    /// The `amz-sdk-invocation-id` of a conditional request, which is the same for all its retries.
    invocation_id: Option<&'a str>,
}

impl<'a> ObjectCommit<'a> {
    pub fn of(call: &'a OpContext) -> Result<ObjectCommit<'a>> {
        let precondition = Precondition::of(&call.head)?;
        let invocation = call.head.header("amz-sdk-invocation-id");
        let is_useful =
            |id: &&str| precondition != Precondition::Any && (1..=INVOCATION_ID_LEN_MAX).contains(&id.len());
        Ok(ObjectCommit { call, invocation_id: invocation.filter(is_useful), precondition })
    }

    /// Whether `object` was stored by an earlier attempt of this request, whose response was lost.
    fn is_own_write(&self, object: &Object) -> bool {
        self.invocation_id.is_some() && Xattr::InvocationId.get(&object.attributes) == self.invocation_id
    }

    /// Checks key, permission and precondition before much data is transferred.
    pub async fn precheck(&self) -> Result<()> {
        check_new_key(self.call.key().as_bytes())?;
        match self.call.stat_for_write(self.call.key()).await? {
            Some(object) if self.is_own_write(&object) => Ok(()),
            present => self.precondition.check(self.call.key(), present.as_ref().map(|object| &object.info)),
        }
    }

    /// Calls `put` with a condition on the object's version, and retries on a conflict while the request's
    /// precondition holds.
    pub async fn run<F>(
        &self,
        tag: Option<ContentTag>,
        mut attributes: Attributes,
        put: impl Fn(Put) -> F,
    ) -> Result<CommitOutcome>
    where
        F: Future<Output = client::Result<ObjectInfo>>,
    {
        Xattr::InvocationId.add(&mut attributes, self.invocation_id);
        let key = self.call.key();
        for tried in 0..CONFLICT_ATTEMPTS_MAX {
            let condition = match &self.precondition {
                Precondition::Any => Condition::Any,
                Precondition::Absent if tried == 0 => Condition::Absent,
                Precondition::Absent if self.invocation_id.is_none() => {
                    return Err(precondition_failed("If-None-Match"));
                }
                // Check the ETag again after a version conflict: `chmod`, for example, changes the version
                // but can keep the ETag.
                precondition => match self.call.stat_for_write(key).await? {
                    Some(object) if self.is_own_write(&object) && object.info.tag == tag => {
                        return Ok(CommitOutcome::Done(object.info));
                    }
                    present => {
                        precondition.check(key, present.as_ref().map(|object| &object.info))?;
                        present.map_or(Condition::Absent, |object| Condition::Is(object.info.version))
                    }
                },
            };
            match put(Put { condition, tag, attributes: attributes.clone() }).await {
                Ok(info) => return Ok(CommitOutcome::Done(info)),
                Err(error) if error.code() == Some(Code::ConditionFailed) => {}
                Err(error) if error.code() == Some(Code::PartsChanged) => {
                    return Ok(CommitOutcome::PartsChanged);
                }
                Err(error) => return Err(Error::from_mutation(error)),
            }
        }
        Err(contention_error())
    }
}

/// The result of a write that has not failed permanently.
pub enum CommitOutcome {
    Done(ObjectInfo),
    /// The upload must be listed again.
    PartsChanged,
}

impl CommitOutcome {
    /// The result of a write that is no multipart upload.
    pub fn into_info(self) -> Result<ObjectInfo> {
        match self {
            CommitOutcome::Done(info) => Ok(info),
            CommitOutcome::PartsChanged => Err(contention_error()),
        }
    }
}
