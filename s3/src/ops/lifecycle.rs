//! Reads, sets and removes the lifecycle rules of a bucket. The masters store and apply them.

use super::OpContext;
use crate::body::RawBody;
use crate::body::checksum::DeclaredDigests;
use crate::http::answer::Answer;
use crate::http::error::{Error, Kind, Result, not_implemented, quoted};
use crate::model::lifecycle;
use common::Feature;
use common::wire::objects::lifecycle::LifecycleForm;

/// This header is only stored and returned, since there are no transitions.
const MINIMUM_SIZE_HEADER: &str = "x-amz-transition-default-minimum-object-size";
const SAME_MINIMUM: &str = "all_storage_classes_128K";
const VARYING_MINIMUM: &str = "varies_by_storage_class";

fn with_minimum_size(answer: Answer, form: &LifecycleForm) -> Answer {
    let value = if form.varies_by_storage_class { VARYING_MINIMUM } else { SAME_MINIMUM };
    answer.with_header(MINIMUM_SIZE_HEADER, value)
}

pub async fn get(call: OpContext) -> Result<Answer> {
    let (rules, form) = call.bucket.lifecycle_with_form().await?;
    if rules.is_empty() {
        let message = format!("the bucket {:?} has no lifecycle rules", call.target.bucket);
        return Err(Kind::NoSuchLifecycleConfiguration.because(message));
    }
    Ok(with_minimum_size(Answer::xml(lifecycle::to_xml(&rules, &form.rules)), &form))
}

pub async fn put(call: OpContext, body: &mut RawBody) -> Result<Answer> {
    let (document, _memory) = call.read_xml(body, DeclaredDigests::of(&call.head)?).await?;
    let (rules, forms) = lifecycle::parse(&document)?;
    let varies_by_storage_class = match call.head.header(MINIMUM_SIZE_HEADER) {
        None | Some(SAME_MINIMUM) => false,
        Some(VARYING_MINIMUM) => true,
        Some(other) => {
            let message = format!(
                "{MINIMUM_SIZE_HEADER} is {SAME_MINIMUM} or {VARYING_MINIMUM}, not {}",
                quoted(other)
            );
            return Err(Kind::InvalidArgument.because(message));
        }
    };

    let status = call.bucket.client().admin().status().await?;
    if !status.has(Feature::Lifecycles) {
        return Err(not_implemented("lifecycle rules until all masters are upgraded"));
    }
    let form = if status.has(Feature::LifecycleForms) {
        LifecycleForm { varies_by_storage_class, rules: forms }
    } else {
        LifecycleForm::default()
    };
    call.bucket.set_lifecycle_with_form(rules, form.clone()).await.map_err(Error::from_mutation)?;
    Ok(with_minimum_size(Answer::ok(), &form))
}

pub async fn delete(call: OpContext) -> Result<Answer> {
    // Without rules, this also succeeds with earlier masters, and with an S3 key for a part of the bucket.
    if !call.bucket.lifecycle().await?.is_empty() {
        call.bucket.set_lifecycle(vec![]).await.map_err(Error::from_mutation)?;
    }
    Ok(Answer::no_content())
}
