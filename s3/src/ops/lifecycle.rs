//! Reads, sets and removes the lifecycle rules of a bucket. The masters store and apply them.

use super::OpContext;
use crate::body::RawBody;
use crate::body::checksum::DeclaredDigests;
use crate::http::answer::Answer;
use crate::http::error::{Error, Kind, Result, not_implemented};
use crate::model::lifecycle;
use common::Feature;

pub async fn get(call: OpContext) -> Result<Answer> {
    let rules = call.bucket.lifecycle().await?;
    if rules.is_empty() {
        let message = format!("the bucket {:?} has no lifecycle rules", call.target.bucket);
        return Err(Kind::NoSuchLifecycleConfiguration.because(message));
    }
    Ok(Answer::xml(lifecycle::to_xml(&rules)))
}

pub async fn put(call: OpContext, body: &mut RawBody) -> Result<Answer> {
    let (document, _memory) = call.read_xml(body, DeclaredDigests::of(&call.head)?).await?;
    let rules = lifecycle::parse(&document)?;
    if !call.bucket.client().status().await?.has(Feature::Lifecycles) {
        return Err(not_implemented("lifecycle rules until all masters are upgraded"));
    }
    call.bucket.set_lifecycle(rules).await.map_err(Error::from_mutation)?;
    Ok(Answer::ok())
}

pub async fn delete(call: OpContext) -> Result<Answer> {
    // Without rules, this also succeeds with earlier masters, and with an S3 key for a part of the bucket.
    if !call.bucket.lifecycle().await?.is_empty() {
        call.bucket.set_lifecycle(vec![]).await.map_err(Error::from_mutation)?;
    }
    Ok(Answer::no_content())
}
