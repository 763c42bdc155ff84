//! Makes one object of the parts of an upload: the files in a directory of `UPLOADS`.

use super::{Bucket, Deletion, Listed, ObjectInfo, Put, Staged, UPLOADS, Version};
use crate::support::error::if_supported;
use crate::{Error, Result};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::wire::objects::{BucketRef, LEFT_OUT_MAX, ObjectReply, Source};
use common::wire::path::inode_path;
use common::{Code, FileId, Refusal};

#[doc(hidden)]
impl Bucket {
    /// The directory of an upload, whose keys are its parts. It can lie outside the directory of an S3 key,
    /// so the rights of this client alone apply: check with `stat_to_write` that the S3 key may write the
    /// upload's key.
    pub fn upload(&self, upload: &str) -> Bucket {
        let mut parts = self.below(format!("{UPLOADS}/{upload}").as_bytes()).with_trash(false);
        parts.location.s3_key = None;
        parts
    }

    /// Moves the directory of an upload into the trash, with whatever is in it. The rights of this client
    /// alone apply.
    ///
    /// # Errors
    /// `NoUpload` if the upload has ended.
    pub async fn discard_upload(&self, upload: &str) -> Result<()> {
        match self.client.unlink(&self.path_of(format!("{UPLOADS}/{upload}").as_bytes()), true).await {
            Err(error) if error.code() == Some(Code::NotFound) => {
                return Err(Refusal::new(Code::NoUpload, upload).into());
            }
            moved => moved?,
        }
        // Ignore errors: other uploads may remain in `UPLOADS`, and an empty directory does no harm.
        let _ = self.delete_one(Deletion::EmptyDirectory(UPLOADS.into())).await;
        Ok(())
    }

    /// The directories below this one, at any depth, that have a directory `UPLOADS`. `None` if the masters
    /// are of an earlier version that cannot tell.
    pub async fn buckets_with_uploads(&self) -> Result<Option<Vec<(FileId, Bucket)>>> {
        let request = |last: Option<&FileId>| MasterRequest::BucketsWithUploads {
            below: self.location.clone(),
            after: last.copied().unwrap_or(FileId(0)),
        };
        let page = |reply| match reply {
            MasterReply::Object(ObjectReply::Buckets(page)) => Ok((page, true)),
            _ => Err(Error::Unexpected("look for uploads")),
        };
        let all = if_supported(self.client.inner.masters.all_pages(request, page).await)?;
        let at = |id| BucketRef { path: inode_path(id), s3_key: self.location.s3_key };
        Ok(all
            .map(|all| all.into_iter().map(|id| (id, Bucket { location: at(id), ..self.clone() })).collect()))
    }

    /// Atomically puts an object that consists of parts of an upload, and removes the upload.
    /// `used_and_unused` holds these parts in the order of their keys, and the files of all other parts, as a
    /// listing has returned them.
    ///
    /// # Errors
    /// `NoUpload` if the upload has ended, and `PartsChanged` if it must be listed again.
    pub async fn put_parts(
        &self,
        key: &[u8],
        upload: &str,
        used_and_unused: (&[Listed], Vec<FileId>),
        put: Put,
    ) -> Result<ObjectInfo> {
        let (used, unused) = used_and_unused;
        if unused.len() <= LEFT_OUT_MAX {
            let digest = Version::digest(used.iter().map(|part| part.info.version));
            let source = Source::Parts { upload: upload.into(), digest, left_out: unused };
            match self.put_from(key, source, put.clone()).await {
                Err(error) if error.code() == Some(Code::PartsShared) => {}
                done => return done,
            }
        }
        // Fall back to copying the parts into an unnamed file, whose chunks no snapshot can share.
        let copy = self.copy_parts(key, upload, used).await?;
        let source = Source::CopiedParts { upload: upload.into(), file: copy.file, length: copy.length() };
        let info = self.put_from(key, source, put).await?;
        copy.mark_named();
        Ok(info)
    }

    async fn copy_parts(&self, key: &[u8], upload: &str, used: &[Listed]) -> Result<Staged> {
        let parts = self.upload(upload);
        let mut writer = self.writer(key);
        let refused = |code| Error::from(Refusal::new(code, upload));
        for listed in used {
            let part = match parts.stat(listed.key.as_bytes()).await {
                Ok(part) if part.info.version == listed.info.version => part,
                Err(error) if error.code() == Some(Code::NoBucket) => return Err(refused(Code::NoUpload)),
                Err(error) if error.code() != Some(Code::NotFound) => return Err(error),
                _ => return Err(refused(Code::PartsChanged)),
            };
            writer.copy(&parts.open(&part).await?, 0..part.info.version.length).await?;
        }
        writer.finish().await
    }
}
