//! An object that is being read. One that is replaced keeps its bytes, but a mount can overwrite them in
//! place: so a read is only complete when the version, or the CRC, shows that nothing has changed.

use super::{Call, is_missing, stat};
use crate::checksum::{Checksum, Hasher};
use crate::error::{Kind, Result};
use crate::record::Counts;
use crate::request::Target;
use bytes::Bytes;
use client::objects::{Attributes, Bucket, ObjectInfo, ObjectReader};
use common::wire::client_master::OVERWRITING;
use common::wire::path::inode_path;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use std::ops::Range;
use std::sync::Arc;

pub struct Source {
    bucket: Bucket,
    target: Target,
    counts: Arc<Counts>,
    /// As the masters have it.
    looked_up: ObjectInfo,
    /// With the exact length.
    pub info: ObjectInfo,
    pub attributes: Attributes,
    /// `None` if it has no data, or none is needed.
    pub reader: Option<ObjectReader>,
}

impl Source {
    pub async fn open(call: &Call, target: &Target, needs_data: bool) -> Result<Source> {
        let bucket = call.bucket_named(&target.bucket);
        let object = stat(&bucket, &target.key).await?;
        let mut info = object.info;
        // Only the stores know the length of an open chunk.
        let reader = match object.attr.open.is_some() || (needs_data && info.version.length > 0) {
            true => Some(bucket.open(&object).await?),
            false => None,
        };
        if let Some(reader) = reader.as_ref().filter(|reader| reader.len() != info.version.length) {
            (info.version.length, info.tag) = (reader.len(), None);
        }
        let (target, counts) = (target.clone(), call.shared.counts.clone());
        Ok(Source {
            bucket,
            target,
            counts,
            looked_up: object.info,
            info,
            attributes: object.attributes,
            reader,
        })
    }

    pub fn length(&self) -> u64 {
        self.info.version.length
    }

    /// Fails if the data may have changed since it was opened. `is_suspect` says that it does not match its
    /// CRC.
    pub async fn check_unchanged(&self, is_suspect: bool) -> Result<()> {
        let then = &self.looked_up;
        let (is_same, attr) = match self.bucket.stat(self.target.key.as_bytes()).await {
            Ok(now) if now.info.version.file == then.version.file => {
                (has_same_data(then, &now.info), now.attr)
            }
            Err(error) if !is_missing(&error) => return Err(error.into()),
            // The file has lost its key, which has changed its version. Only the other time can show a write.
            _ => match self.bucket.client().lookup(&inode_path(then.version.file)).await {
                Ok(attr) => (attr.mtime_ns == then.mtime_ns, attr),
                // It is gone, or has left the gateway's directory.
                Err(client::Error::Refused(_)) => return Ok(()),
                Err(error) => return Err(error.into()),
            },
        };
        if !is_same || (is_suspect && attr.device & OVERWRITING != 0) {
            return Err(Kind::SlowDown.because("a mount has changed the object while it was read; try again"));
        }
        Ok(())
    }

    /// The data of a range. Its last bytes are held back until all of it is known to be right.
    pub fn read(self, range: Range<u64>) -> BoxStream<'static, Result<Bytes>> {
        let Some(reader) = &self.reader else { return stream::empty().boxed() };
        let left = range.end - range.start;
        let crc = self.info.tag.filter(|_| left == self.length()).map(|tag| Checksum::from(tag.crc));
        let crc = crc.map(|crc| (Hasher::new(crc.algorithm), crc));
        let reading = Reading { data: reader.stream(range.start, left).boxed(), left, crc, source: self };
        stream::try_unfold(Box::new(reading), |mut reading| async move {
            Ok(reading.next().await?.map(|data| (data, reading)))
        })
        .boxed()
    }
}

/// Whether a file still has the data that it had. The length does not count: masters can learn it after the
/// file was closed. They drop a tag when data changes, but not when attributes do.
fn has_same_data(then: &ObjectInfo, now: &ObjectInfo) -> bool {
    // A writer whose clock is behind changes only the modification time.
    let times = |info: &ObjectInfo| (info.version.ctime_ns, info.mtime_ns);
    times(now) == times(then) || (then.tag.is_some() && now.tag == then.tag)
}

struct Reading {
    source: Source,
    data: BoxStream<'static, client::Result<Bytes>>,
    left: u64,
    /// If all of an object with a tag is read: the CRC so far, and that of the tag.
    crc: Option<(Hasher, Checksum)>,
}

impl Reading {
    async fn next(&mut self) -> Result<Option<Bytes>> {
        if self.left == 0 {
            return Ok(None);
        }
        let short = || Kind::InternalError.because("the object has less data than its length says");
        let data = self.data.try_next().await?.ok_or_else(short)?;
        self.left = self.left.saturating_sub(data.len() as u64);
        if let Some((hasher, _)) = &mut self.crc {
            hasher.update(&data);
        }
        if self.left == 0 {
            let is_right = self.crc.take().map(|(hasher, crc)| hasher.finish() == crc.bytes());
            // The right CRC proves more than the version, and needs no request.
            if is_right != Some(true) {
                self.source.check_unchanged(is_right.is_some()).await?;
            }
            if is_right == Some(false) {
                let Target { bucket, key, .. } = &self.source.target;
                let message = "the object does not match the checksum of its put; if a mount has changed it on \
                               purpose, `touch` it, and otherwise restore it";
                tracing::error!(bucket, key, "{message}");
                self.source.counts.on_wrong_tag();
                return Err(Kind::NoAnswer.because("the object does not match the checksum of its put"));
            }
        }
        Ok(Some(data))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::tests::info;

    #[test]
    fn a_length_that_is_reported_late_is_no_change() {
        let then = info(0);
        let mut now = then;
        now.version.length += 1;
        assert!(has_same_data(&then, &now));
        now.version.ctime_ns += 1;
        assert!(!has_same_data(&then, &now));
    }
}
