//! Creates, finds and aborts multipart uploads. An upload is a directory in the bucket's `UPLOADS`, with the
//! object's key and headers as attributes. The gateway checks the S3 key's rights, and then accesses that
//! directory with its own.

use super::Call;
use super::put::{check_directory, content};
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
use futures::stream::{Stream, StreamExt, TryStreamExt};
use std::future::ready;
use std::pin::pin;

/// Maximum number of files in an upload that can be listed: five versions of each part.
const FILES_MAX: usize = 50_000;
/// An upload ID begins with its creation time in milliseconds, as this many hex digits, so that IDs sort by
/// age.
const TIME_DIGITS: usize = 12;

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
    pub async fn open(call: &Call) -> Result<Upload> {
        let id = call.head.param("uploadId").filter(|id| is_id(id)).ok_or_else(no_upload)?;
        let directory = call.bucket.upload(id);
        let (allowed, found) = tokio::join!(call.stat_for_write(call.key()), directory.stat(b""));
        allowed?;
        let attributes = found.map_err(|error| upload_error(error.into()))?.attributes;
        if Xattr::UploadKey.get(&attributes) != Some(call.key()) || !may_use_upload(call, &attributes).await?
        {
            return Err(no_upload());
        }
        let algorithm = Xattr::UploadChecksum.get(&attributes).and_then(|name| Algorithm::named(name).ok());
        Ok(Upload { id: id.into(), directory, attributes, algorithm })
    }

    pub async fn add(&self, number: u16, staged: &Option<Staged>, digests: &Digests) -> Result<ObjectInfo> {
        let name = parts::name(number, staged.as_ref().map_or(0, Staged::length), digests);
        let put = || self.directory.put(name.as_bytes(), content(staged), Put::default());
        let mut added = put().await;
        if matches!(&added, Err(error) if error.code() == Some(Code::QuotaExceeded)) {
            // Retry even if no part was deleted, since a concurrent request may just have freed space.
            self.drop_superseded().await?;
            added = put().await;
        }
        added.map_err(|error| upload_error(Error::of_change(error)))
    }

    /// Deletes the parts that were sent again with other data. Done only when the quota is exceeded: the newest version may come from a delayed request, and the client may choose an older one.
    async fn drop_superseded(&self) -> Result<()> {
        let deletion = |file: Listed| Deletion::Key {
            key: file.key.into(),
            condition: Condition::Is(file.info.version),
        };
        let deletions: Vec<Deletion> =
            parts::superseded(&self.files("").await?).into_iter().map(deletion).collect();
        // Ignore the results for single parts: a concurrent request may have deleted them already.
        self.directory.delete(deletions).await.map(drop).map_err(|error| upload_error(error.into()))
    }

    /// The upload's files in the order of their names, from the first one after `after`.
    pub async fn files(&self, after: &str) -> Result<Vec<Listed>> {
        let files = self.directory.list(b"", after.as_bytes(), true).take(FILES_MAX + 1);
        let files: Vec<Listed> = files.try_collect().await.map_err(|error| upload_error(error.into()))?;
        if files.len() > FILES_MAX {
            let message = format!("the upload has more than {FILES_MAX} versions of parts; abort it");
            return Err(Kind::InvalidRequest.because(message));
        }
        Ok(files)
    }
}

/// Whether the request's S3 key began this upload, or has access to the whole bucket. Access to the object
/// key is not enough: after a directory is renamed, that key may lie in another user's directory.
pub(super) async fn may_use_upload(call: &Call, upload: &Attributes) -> client::Result<bool> {
    let by = Xattr::UploadBy.get(upload).and_then(|number| number.parse().ok()).map(ClientNumber);
    if by == Some(call.s3_key.client) {
        return Ok(true);
    }
    match call.bucket.list_page(b"", b"", true, 1).await {
        Err(error) if matches!(error.code(), Some(Code::NoRight | Code::CredentialRemoved)) => Ok(false),
        page => page.map(|_| true),
    }
}

fn is_id(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// When the upload with this ID was begun, in nanoseconds since 1970.
pub(super) fn begun_ns(id: &str) -> i64 {
    let ms = id.get(..TIME_DIGITS).and_then(|digits| i64::from_str_radix(digits, 16).ok());
    ms.unwrap_or(0).saturating_mul(1_000_000)
}

pub(super) fn no_upload() -> Error {
    Kind::NoSuchUpload.because("this key has no such upload; it may have been completed or aborted")
}

/// Maps `NoSuchBucket` to `NoSuchUpload`, since an upload's directory is accessed as a bucket.
fn upload_error(error: Error) -> Error {
    if error.kind == Kind::NoSuchBucket { no_upload() } else { error }
}

pub(super) async fn create(call: Call) -> Result<Answer> {
    let key = call.key();
    check_directory(key, 1)?;
    check_new_key(key.as_bytes())?;
    let algorithm = call.head.header("x-amz-checksum-algorithm").map(Algorithm::named).transpose()?;
    let checksum_type = checksum::type_in_header(&call.head, algorithm)?.filter(|_| algorithm.is_some());
    let mut attributes = metadata::of_new_object(&call.head, key)?;
    Xattr::UploadKey.add(&mut attributes, Some(key));
    Xattr::UploadBy.add(&mut attributes, Some(call.s3_key.client.0.to_string()));
    Xattr::UploadChecksum.add(&mut attributes, algorithm.map(Algorithm::name));
    Xattr::UploadChecksumType.add(&mut attributes, checksum_type);
    call.bucket.stat_to_write(key.as_bytes()).await?;
    let random = rand::random::<u128>() >> (4 * TIME_DIGITS);
    let id = format!("{:0TIME_DIGITS$x}{random:020x}", time::now().as_millis());
    let (name, put) =
        (format!("{UPLOADS}/{id}/"), Put { condition: Condition::Absent, tag: None, attributes });
    call.unrestricted_bucket().put(name.as_bytes(), Content::Empty, put).await.map_err(Error::of_change)?;
    let mut xml = Xml::new("InitiateMultipartUploadResult");
    xml.text("Bucket", &call.target.bucket).text("Key", key).text("UploadId", id);
    let answer = Answer::xml(xml).with_optional("x-amz-checksum-algorithm", algorithm.map(Algorithm::name));
    Ok(answer.with_optional("x-amz-checksum-type", checksum_type))
}

pub(super) async fn abort(call: Call) -> Result<Answer> {
    let upload = Upload::open(&call).await?;
    let ended = if call.shared.trash {
        call.unrestricted_bucket().discard_upload(&upload.id).await
    } else {
        call.unrestricted_bucket().delete_one(Deletion::Upload(upload.id.into())).await
    };
    ended.map_err(Error::of_change)?;
    Ok(Answer::no_content())
}

/// The IDs of a bucket's uploads, each with the time of its last part.
pub(super) fn all(bucket: &Bucket) -> impl Stream<Item = client::Result<(String, i64)>> + Send + use<> {
    bucket.below(UPLOADS.as_bytes()).list(b"", b"", true).filter_map(|entry| {
        ready(match entry {
            Ok(Listed { key, info, .. }) => {
                key.strip_suffix('/').filter(|id| is_id(id)).map(|id| Ok((id.into(), info.mtime_ns)))
            }
            Err(error) if error.code() == Some(Code::NoBucket) => None,
            Err(error) => Some(Err(error)),
        })
    })
}

/// Moves uploads whose last part is older than `before_ns` to the trash, and returns their number. Deleting
/// them for good would let a client bypass the trash, by moving files into an upload and backdating it.
pub async fn end_all(bucket: &Bucket, before_ns: i64) -> client::Result<usize> {
    let (mut uploads, mut ended) = (pin!(all(bucket)), 0);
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
