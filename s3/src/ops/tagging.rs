//! Reads, sets and removes the tags of an object. Its data, its time and its other attributes stay.

use super::{OpContext, stat};
use crate::body::RawBody;
use crate::http::answer::Answer;
use crate::http::error::{Error, Result};
use crate::model::metadata::{Tags, Xattr};
use common::wire::path::inode_path;

pub async fn get(call: OpContext) -> Result<Answer> {
    Ok(Answer::xml(Tags::of_object(&stat(&call.bucket, call.key()).await?.attributes).xml()))
}

pub async fn put(call: OpContext, body: &mut RawBody) -> Result<Answer> {
    let tags = Tags::of_xml(&call.read_short_xml(body).await?)?;
    set(&call, &tags).await.map(|()| Answer::ok())
}

pub async fn delete(call: OpContext) -> Result<Answer> {
    set(&call, &Tags::default()).await.map(|()| Answer::no_content())
}

async fn set(call: &OpContext, tags: &Tags) -> Result<()> {
    let object = call.stat_for_write(call.key()).await?.ok_or_else(|| Error::no_such_key(call.key()))?;
    let note = tags.to_xattr();
    // Even setting the same value would change the ETag of a file that a mount has written.
    if Xattr::Tags.get(&object.attributes) == note.as_deref() {
        return Ok(());
    }
    let set = call.bucket.set_attribute(&object, Xattr::Tags.name(), note.as_deref().map(str::as_bytes));
    set.await.map_err(Error::from_mutation)?;
    // The object may just have expired by its old tags, which the new ones would have prevented. If it was
    // only renamed or replaced, this change came first.
    let attr = call.bucket.client().lookup(&inode_path(object.info.version.file)).await;
    if attr.is_ok_and(|attr| attr.links > 0) {
        return Ok(());
    }
    let present = call.stat_for_write(call.key()).await.map_err(Error::after_partial_write)?;
    present.map(drop).ok_or_else(|| Error::no_such_key(call.key()))
}
