//! Creates, finds and aborts multipart uploads. An upload is a directory in the bucket's `UPLOADS`, with the
//! object's key and headers as attributes. The gateway checks the S3 key's rights, and then accesses that
//! directory with its own.

use super::OpContext;
use super::put::{check_directory_key, staged_content};
use crate::body::checksum::{self, Algorithm};
use crate::body::hashing::Digests;
use crate::http::answer::Answer;
use crate::http::error::{Error, Kind, Result};
use crate::http::time;
use crate::http::xml::Xml;
use crate::model::metadata::{self, Xattr};
use crate::model::parts;
use client::Code;
use client::objects::{
    Attributes, Bucket, Condition, Content, Deletion, Listed, ObjectInfo, Put, Staged, UPLOADS, check_new_key,
};
use common::ClientNumber;
use common::wire::objects::{UPLOAD_TIME_DIGITS, upload_begun_ns};
use futures::stream::{Stream, StreamExt, TryStreamExt};
use std::future::ready;
use std::pin::pin;

/// Maximum number of files in an upload that can be listed: five versions of each part.
const PART_FILES_MAX: usize = 50_000;

/// An upload that the request's S3 key may use.
pub(super) struct Upload {
    pub id: String,
    directory: Bucket,
    pub attributes: Attributes,
    /// The kind of checksum that the client has announced.
    pub algorithm: Option<Algorithm>,
}

impl Upload {
    /// Opens the upload in the `uploadId` parameter. Fails if it belongs to another object key.
    pub async fn open(call: &OpContext) -> Result<Upload> {
        let id = call.head.param("uploadId").filter(|id| is_upload_id(id)).ok_or_else(no_such_upload)?;
        let directory = call.bucket.upload(id);
        let (allowed, found) = tokio::join!(call.stat_for_write(call.key()), directory.stat(b""));
        allowed?;
        let attributes = found.map_err(|error| upload_error(error.into()))?.attributes;
        if Xattr::UploadKey.get(&attributes) != Some(call.key()) || !may_use_upload(call, &attributes).await?
        {
            return Err(no_such_upload());
        }
        let algorithm =
            Xattr::UploadChecksum.get(&attributes).and_then(|name| Algorithm::from_name(name).ok());
        Ok(Upload { id: id.into(), directory, attributes, algorithm })
    }

    pub async fn add_part(
        &self,
        number: u16,
        staged: &Option<Staged>,
        digests: &Digests,
    ) -> Result<ObjectInfo> {
        let name = parts::file_name(number, staged.as_ref().map_or(0, Staged::length), digests);
        let put = || self.directory.put(name.as_bytes(), staged_content(staged), Put::default());
        let mut added = put().await;
        if matches!(&added, Err(error) if error.code() == Some(Code::QuotaExceeded)) {
            // Retry even if no part was deleted, since a concurrent request may just have freed space.
            self.drop_superseded().await?;
            added = put().await;
        }
        added.map_err(|error| upload_error(Error::from_mutation(error)))
    }

    /// Deletes the parts that were sent again with other data. Done only when the quota is exceeded: the
    /// newest version may come from a delayed request, and the client may choose an older one.
    async fn drop_superseded(&self) -> Result<()> {
        let deletion = |file: Listed| Deletion::Key {
            key: file.key.into(),
            condition: Condition::Is(file.info.version),
        };
        let deletions: Vec<Deletion> =
            parts::superseded(&self.part_files("").await?).into_iter().map(deletion).collect();
        // Ignore the results for single parts: a concurrent request may have deleted them already.
        self.directory.delete(deletions).await.map(drop).map_err(|error| upload_error(error.into()))
    }

    /// The upload's files in the order of their names, from the first one after `after`.
    pub async fn part_files(&self, after: &str) -> Result<Vec<Listed>> {
        let files = self.directory.list(b"", after.as_bytes(), true).take(PART_FILES_MAX + 1);
        let files: Vec<Listed> = files.try_collect().await.map_err(|error| upload_error(error.into()))?;
        if files.len() > PART_FILES_MAX {
            let message = format!("the upload has more than {PART_FILES_MAX} versions of parts; abort it");
            return Err(Kind::InvalidRequest.because(message));
        }
        Ok(files)
    }
}

/// Whether the request's S3 key began this upload, or has access to the whole bucket. Access to the object
/// key is not enough: after a directory is renamed, that key may lie in another user's directory.
pub(super) async fn may_use_upload(call: &OpContext, upload: &Attributes) -> client::Result<bool> {
    let by = Xattr::UploadOwner.get(upload).and_then(|number| number.parse().ok()).map(ClientNumber);
    if by == Some(call.s3_key.client) {
        return Ok(true);
    }
    match call.bucket.list_page(b"", b"", true, 1).await {
        Err(error) if matches!(error.code(), Some(Code::NoRight | Code::CredentialRemoved)) => Ok(false),
        page => page.map(|_| true),
    }
}

fn is_upload_id(text: &str) -> bool {
    upload_begun_ns(text.as_bytes()).is_some()
}

pub(super) fn no_such_upload() -> Error {
    Kind::NoSuchUpload.because("this key has no such upload; it may have been completed or aborted")
}

/// Maps `NoSuchBucket` to `NoSuchUpload`, since an upload's directory is accessed as a bucket.
fn upload_error(error: Error) -> Error {
    if error.kind == Kind::NoSuchBucket { no_such_upload() } else { error }
}

pub(super) async fn create(call: OpContext) -> Result<Answer> {
    let key = call.key();
    check_directory_key(key, 1)?;
    check_new_key(key.as_bytes())?;
    let algorithm = call.head.header("x-amz-checksum-algorithm").map(Algorithm::from_name).transpose()?;
    let checksum_type = checksum::parse_type_header(&call.head, algorithm)?.filter(|_| algorithm.is_some());
    let mut attributes = metadata::new_object_xattrs(&call.head, key)?;
    Xattr::UploadKey.add(&mut attributes, Some(key));
    Xattr::UploadOwner.add(&mut attributes, Some(call.s3_key.client.0.to_string()));
    Xattr::UploadChecksum.add(&mut attributes, algorithm.map(Algorithm::name));
    Xattr::UploadChecksumType.add(&mut attributes, checksum_type);
    call.bucket.stat_to_write(key.as_bytes()).await?;
    let random = rand::random::<u128>() >> (4 * UPLOAD_TIME_DIGITS);
    let id = format!("{:0UPLOAD_TIME_DIGITS$x}{random:020x}", time::now().as_millis());
    let name = format!("{UPLOADS}/{id}/");
    let put = Put { condition: Condition::Absent, tag: None, attributes };
    call.unrestricted_bucket()
        .put(name.as_bytes(), Content::Empty, put)
        .await
        .map_err(Error::from_mutation)?;
    let mut xml = Xml::new("InitiateMultipartUploadResult");
    xml.text("Bucket", &call.target.bucket).text("Key", key).text("UploadId", id);
    let answer = Answer::xml(xml).with_opt_header("x-amz-checksum-algorithm", algorithm.map(Algorithm::name));
    Ok(answer.with_opt_header("x-amz-checksum-type", checksum_type))
}

pub(super) async fn abort(call: OpContext) -> Result<Answer> {
    let upload = Upload::open(&call).await?;
    let ended = if call.shared.trash {
        call.unrestricted_bucket().discard_upload(&upload.id).await
    } else {
        call.unrestricted_bucket().delete_one(Deletion::Upload(upload.id.into())).await
    };
    ended.map_err(Error::from_mutation)?;
    Ok(Answer::no_content())
}

/// The IDs of a bucket's uploads, each with the time of its last part.
pub(super) fn list_ids(bucket: &Bucket) -> impl Stream<Item = client::Result<(String, i64)>> + Send + use<> {
    bucket.below(UPLOADS.as_bytes()).list(b"", b"", true).filter_map(|entry| {
        ready(match entry {
            Ok(Listed { key, info, .. }) => {
                key.strip_suffix('/').filter(|id| is_upload_id(id)).map(|id| Ok((id.into(), info.mtime_ns)))
            }
            Err(error) if error.code() == Some(Code::NoBucket) => None,
            Err(error) => Some(Err(error)),
        })
    })
}

/// Moves uploads whose last part is older than `before_ns` to the trash, and returns their number. Deleting
/// them for good would let a client bypass the trash, by moving files into an upload and backdating it.
pub async fn abort_older_than(bucket: &Bucket, before_ns: i64) -> client::Result<usize> {
    let mut uploads = pin!(list_ids(bucket));
    let mut ended = 0;
    while let Some((id, changed_ns)) = uploads.try_next().await? {
        if changed_ns < before_ns {
            match bucket.discard_upload(&id).await {
                Ok(()) => ended += 1,
                Err(error) if error.code() == Some(Code::NoUpload) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(ended)
}
