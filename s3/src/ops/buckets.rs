//! Lists, creates and deletes buckets: the directories in the gateway's root.

use super::settings::OWNER_XML;
use super::{OpContext, list, uploads};
use crate::body::RawBody;
use crate::body::checksum::DeclaredDigests;
use crate::http::answer::Answer;
use crate::http::error::{Error, Kind, Result};
use crate::http::request::{check_new_bucket, is_bucket_name};
use crate::http::time;
use crate::http::xml::Xml;
use crate::model::metadata::Xattr;
use client::Code;
use client::objects::{Condition, Content, Deletion, Listed, Put};
use common::wire::client_master::SNAPSHOT_DIR;
use common::{Feature, Refusal};
use futures::{StreamExt, TryStreamExt};

const BUCKETS_MAX: usize = 10_000;
const CONCURRENT_LOOKUPS: usize = 16;

pub async fn list(call: OpContext) -> Result<Answer> {
    let prefix = call.head.param("prefix");
    let most = call.head.page_size("max-buckets", BUCKETS_MAX)?.max(1);
    let after = call.head.param("continuation-token").map(list::marker_of_token).transpose()?;
    let entries =
        call.shared.root().list(prefix.unwrap_or("").as_bytes(), after.unwrap_or_default().as_bytes(), true);
    let visible = entries.map_ok(|entry| visible_bucket(&call, entry)).try_buffered(CONCURRENT_LOOKUPS);
    let visible = visible.try_filter_map(|entry| std::future::ready(Ok(entry)));
    // No bucket name contains `/`, and such a prefix would list a bucket's contents with the gateway's own
    // rights.
    let wanted = if prefix.is_some_and(|prefix| prefix.contains('/')) { 0 } else { most + 1 };
    let buckets: Vec<(Listed, i64)> = visible.take(wanted).try_collect().await?;
    let mut xml = Xml::new("ListAllMyBucketsResult");
    xml.markup(OWNER_XML).element("Buckets", |xml| {
        for (bucket, created_ns) in buckets.iter().take(most) {
            xml.element("Bucket", |xml| {
                xml.text("Name", bucket.key.trim_end_matches('/'));
                xml.text("CreationDate", time::format_iso(*created_ns));
            });
        }
    });
    let token = (buckets.len() > most).then(|| list::token_of_marker(&buckets[most - 1].0.key));
    xml.optional("ContinuationToken", token).optional("Prefix", prefix);
    Ok(Answer::xml(xml))
}

/// Returns `entry` with its creation time, if it is a bucket that the S3 key may see. A directory not made by
/// CreateBucket has no creation time, and reports its mtime.
async fn visible_bucket(call: &OpContext, entry: Listed) -> client::Result<Option<(Listed, i64)>> {
    let Some(name) = entry.key.strip_suffix('/').filter(|name| is_bucket_name(name)) else { return Ok(None) };
    match call.bucket_named(name).stat(b"").await {
        Ok(bucket) => {
            let created_ns = Xattr::BucketCreatedAt.get(&bucket.attributes).and_then(|ns| ns.parse().ok());
            Ok(Some((entry, created_ns.unwrap_or(bucket.info.mtime_ns))))
        }
        Err(error) if matches!(error.code(), Some(Code::NoRight | Code::NoBucket)) => Ok(None),
        Err(error) => Err(error),
    }
}

pub async fn head(call: OpContext) -> Result<Answer> {
    call.bucket.stat(b"").await?;
    Ok(Answer::ok())
}

pub async fn create(call: OpContext, body: &mut RawBody) -> Result<Answer> {
    // The body only names a region, which is ignored.
    call.read_xml(body, DeclaredDigests::of(&call.head)?).await?;
    let name = &call.target.bucket;
    let exists = || Kind::BucketAlreadyOwnedByYou.because(format!("the bucket {name:?} exists"));
    // Check first: an S3 key limited to a subdirectory may not create the bucket, but should learn that it
    // exists.
    match call.bucket.stat(b"").await {
        Ok(_) => return Err(exists()),
        Err(error) if error.code() == Some(Code::NoBucket) => {}
        Err(error) => return Err(error.into()),
    }
    check_new_bucket(name)?;
    let mut put = Put { condition: Condition::Absent, ..Put::default() };
    Xattr::BucketCreatedAt.add(&mut put.attributes, Some(time::now().as_nanos().to_string()));
    let root = call.shared.root().for_s3_key(call.s3_key.client);
    let key = format!("{name}/");
    match root.put(key.as_bytes(), Content::Empty, put).await {
        Ok(_) => Ok(Answer::ok().with_header("location", format!("/{name}"))),
        Err(error) if error.code() == Some(Code::ConditionFailed) => Err(exists()),
        Err(error) => Err(Error::from_mutation(error)),
    }
}

/// Deletes a bucket without objects. The masters decide that, since an object can be put concurrently.
pub async fn delete(call: OpContext) -> Result<Answer> {
    let name = &call.target.bucket;
    let not_empty = |what: &str| Kind::BucketNotEmpty.because(format!("the bucket {name:?} has {what}"));
    // This listing also authorizes aborting the uploads below: it needs access to the whole bucket.
    let first = list::fetch_page(&call.bucket, "", "/", "", 1, |_| true).await?.0.into_iter().next();
    let root = call.shared.root().for_s3_key(call.s3_key.client).with_trash(call.shared.trash);
    let refusal = |error: client::Error, contents: &str| match error.code() {
        Some(Code::NotEmpty) => not_empty(contents),
        Some(Code::NotFound) => Kind::NoSuchBucket.because(format!("there is no bucket {name:?}")),
        _ => Error::from_mutation(error),
    };
    if let Some(key) = first.map(|item| item.key) {
        if !key.ends_with('/') || !root.client().admin().status().await?.has(Feature::Lifecycles) {
            return Err(not_empty(&format!("objects, such as {key:?}; delete them first")));
        }
        let contents = "objects; delete them first. If it lists none but directories, one has a symlink, \
            a setting or an S3 key, or there are over 20,000: use `cairn rm -r`";
        let deleted = root.delete_one(Deletion::EmptyTree(name.as_bytes().into())).await;
        return deleted.map(|()| Answer::no_content()).map_err(|error| refusal(error, contents));
    }
    let delete = || root.delete_one(Deletion::EmptyDirectory(name.as_bytes().into()));
    let mut deleted = delete().await;
    // Abort the multipart uploads only if the bucket contains nothing else.
    if deleted.as_ref().is_err_and(|error| error.code() == Some(Code::NotEmpty))
        && call.bucket.stat(b"").await?.attr.count <= 1
    {
        // Check for snapshots now: the masters would report them only after the uploads are gone.
        if call.bucket.below(SNAPSHOT_DIR).stat(b"").await?.attr.count > 0 {
            return Err(client::Error::from(Refusal::new(Code::HasSnapshots, name)).into());
        }
        uploads::abort_older_than(&call.unrestricted_bucket(), i64::MAX)
            .await
            .map_err(Error::from_mutation)?;
        deleted = delete().await;
    }
    let contents = "new objects, or files that are no objects; `cairn ls` shows them";
    deleted.map(|()| Answer::no_content()).map_err(|error| refusal(error, contents))
}
