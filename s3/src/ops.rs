//! The operations of S3. Each gets a `OpContext` that `dispatch` has checked, and may import all other
//! folders. No other folder changes the cluster.

mod attributes;
mod buckets;
mod commit;
mod complete;
mod copy;
mod delete;
mod get;
mod lifecycle;
mod list;
mod list_uploads;
pub mod post;
mod put;
pub(crate) mod route;
pub mod settings;
mod source;
mod tagging;
pub mod uploads;

use crate::GatewayState;
use crate::auth::signature::PayloadAuth;
use crate::body::checksum::DeclaredDigests;
use crate::body::{BodyReader, RawBody};
use crate::http::answer::Answer;
use crate::http::error::{Error, Kind, Result, is_missing};
use crate::http::limits::{MemoryBudget, MemoryPermit, OWN_BYTES};
use crate::http::request::{Head, Target};
use client::objects::{Bucket, Object, S3Key};
use futures::FutureExt;
use futures::future::BoxFuture;
use route::Op;
use std::sync::Arc;

/// Maximum size of the XML of a request. It is enough for 10,000 parts, or 1,000 keys full of entities.
const DOCUMENT_BYTES_MAX: u64 = 8 << 20;
/// Maximum size of an XML body with tags or a setting.
const SHORT_DOCUMENT_BYTES_MAX: u64 = 64 << 10;
/// Maximum number of attempts when concurrent writers keep changing the object.
const CONFLICT_ATTEMPTS_MAX: usize = 8;

/// A request whose signature is right, or that reads a public object.
pub struct OpContext {
    shared: Arc<GatewayState>,
    head: Head,
    target: Target,
    s3_key: Arc<S3Key>,
    payload: PayloadAuth,
    memory: MemoryBudget,
    /// The target's bucket, with the rights of the S3 key.
    bucket: Bucket,
}

/// Runs an operation. Each future is boxed separately, so that a request does not allocate the size of the
/// largest one.
pub fn run(op: Op, call: OpContext, body: &mut RawBody) -> BoxFuture<'_, Result<Answer>> {
    match op {
        Op::ListBuckets => buckets::list(call).boxed(),
        Op::CreateBucket => buckets::create(call, body).boxed(),
        Op::HeadBucket => buckets::head(call).boxed(),
        Op::DeleteBucket => buckets::delete(call).boxed(),
        Op::GetBucketSetting | Op::GetObjectSetting => settings::get(call).boxed(),
        Op::PutBucketSetting | Op::PutObjectAcl => settings::put(call, body).boxed(),
        Op::DeleteBucketSetting => settings::delete(call).boxed(),
        Op::GetBucketLifecycle => lifecycle::get(call).boxed(),
        Op::PutBucketLifecycle => lifecycle::put(call, body).boxed(),
        Op::DeleteBucketLifecycle => lifecycle::delete(call).boxed(),
        Op::GetObjectAttributes => attributes::get(call).boxed(),
        Op::GetObjectTagging => tagging::get(call).boxed(),
        Op::PutObjectTagging => tagging::put(call, body).boxed(),
        Op::DeleteObjectTagging => tagging::delete(call).boxed(),
        Op::ListObjects => list::objects_v1(call).boxed(),
        Op::ListObjectsV2 => list::objects_v2(call).boxed(),
        Op::ListObjectVersions => list::versions(call).boxed(),
        Op::DeleteObjects => delete::delete_objects(call, body).boxed(),
        Op::GetObject | Op::HeadObject => get::object(call).boxed(),
        Op::PutObject => put::object(call, body).boxed(),
        Op::CopyObject => Answer::with_keepalive(copy::object(call)).boxed(),
        Op::DeleteObject => delete::delete_object(call).boxed(),
        Op::CreateMultipartUpload => uploads::create(call).boxed(),
        Op::UploadPart => put::part(call, body).boxed(),
        Op::UploadPartCopy => Answer::with_keepalive(copy::part(call)).boxed(),
        Op::CompleteMultipartUpload => complete::upload(call, body).boxed(),
        Op::AbortMultipartUpload => uploads::abort(call).boxed(),
        Op::ListParts => list_uploads::parts(call).boxed(),
        Op::ListMultipartUploads => list_uploads::uploads(call).boxed(),
    }
}

impl OpContext {
    pub fn new(
        shared: Arc<GatewayState>,
        head: Head,
        target: Target,
        s3_key: Arc<S3Key>,
        payload: PayloadAuth,
        memory: MemoryBudget,
    ) -> OpContext {
        let bucket = shared.bucket(&target.bucket).for_s3_key(s3_key.client).with_trash(shared.trash);
        OpContext { shared, head, target, s3_key, payload, memory, bucket }
    }

    fn key(&self) -> &str {
        &self.target.key
    }

    /// Another bucket, with the rights of the S3 key.
    fn bucket_named(&self, name: &str) -> Bucket {
        self.shared.bucket(name).for_s3_key(self.s3_key.client)
    }

    /// The target's bucket with the gateway's own rights, for its directory of uploads.
    fn unrestricted_bucket(&self) -> Bucket {
        self.shared.bucket(&self.target.bucket)
    }

    /// Checks that the S3 key may write `key`, and returns its current object, if any.
    async fn stat_for_write(&self, key: &str) -> Result<Option<Object>> {
        match self.bucket.stat_to_write(key.as_bytes()).await {
            Err(error) if is_missing(&error) => Ok(None),
            found => Ok(found?),
        }
    }

    /// Reads a body with tags or a setting.
    async fn read_short_xml(&self, body: &mut RawBody) -> Result<Vec<u8>> {
        if body.decoded_length(&self.head, &self.payload)? > SHORT_DOCUMENT_BYTES_MAX {
            return Err(Kind::EntityTooLarge.because("the XML of tags or a setting can have 64 KiB at most"));
        }
        Ok(self.read_xml(body, DeclaredDigests::of(&self.head)?).await?.0)
    }

    /// Reads an XML body. Also returns the permit for the memory that the body takes.
    async fn read_xml(
        &self,
        body: &mut RawBody,
        expected: DeclaredDigests,
    ) -> Result<(Vec<u8>, Option<MemoryPermit>)> {
        let length = body.decoded_length(&self.head, &self.payload)?;
        if length > DOCUMENT_BYTES_MAX {
            return Err(Kind::EntityTooLarge.because("the XML of a request can have 8 MiB at most"));
        }
        let mut reader = BodyReader::new(body, &self.payload, length, expected, None, &self.memory);
        let mut document = vec![];
        let mut memory = None;
        while let Some(data) = reader.next().await? {
            // The parsed form takes as much again. A caller gets no memory for merely announcing a length.
            if memory.is_none() && 2 * (document.len() + data.len()) as u64 > OWN_BYTES {
                memory = Some(self.memory.reserve(2 * length).await);
                document.reserve_exact(length as usize - document.len());
            }
            document.extend_from_slice(&data);
        }
        reader.finish().await.map(|_| (document, memory))
    }
}

fn lookup_error(error: client::Error, key: &str) -> Error {
    if is_missing(&error) { Error::no_such_key(key) } else { error.into() }
}

async fn stat(bucket: &Bucket, key: &str) -> Result<Object> {
    bucket.stat(key.as_bytes()).await.map_err(|error| lookup_error(error, key))
}

fn contention_error() -> Error {
    Kind::ConditionalRequestConflict.because("others change the object all the time; try again")
}
