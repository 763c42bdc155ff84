//! Reads an object consistently. A put does not disturb readers, but a mount can overwrite the data in place.
//! So a read completes only once the CRC or the version shows that nothing changed.

use super::{OpContext, lookup_error};
use crate::body::checksum::{Checksum, Hasher};
use crate::http::error::{Kind, Result};
use crate::http::record::Metrics;
use crate::http::request::Target;
use bytes::Bytes;
use client::objects::{Attributes, Bucket, DataState, Object, ObjectInfo, ObjectReader};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use std::ops::Range;
use std::sync::Arc;

pub struct SourceObject {
    bucket: Bucket,
    target: Target,
    metrics: Arc<Metrics>,
    pub info: ObjectInfo,
    pub attributes: Attributes,
    /// `None` if no data is needed.
    pub reader: Option<ObjectReader>,
}

impl SourceObject {
    pub async fn open(call: &OpContext, target: &Target, needs_data: bool) -> Result<SourceObject> {
        let bucket = call.bucket_named(&target.bucket);
        let key = &target.key;
        let found = if needs_data {
            bucket.get(key.as_bytes()).await.map(|(object, reader)| (object, Some(reader)))
        } else {
            bucket.stat(key.as_bytes()).await.map(|object| (object, None))
        };
        let (Object { info, attributes, .. }, reader) = found.map_err(|error| lookup_error(error, key))?;
        let target = target.clone();
        let counts = call.shared.metrics.clone();
        Ok(SourceObject { bucket, target, metrics: counts, info, attributes, reader })
    }

    pub fn length(&self) -> u64 {
        self.info.version.length
    }

    /// Fails if the data may have changed since the object was opened. Set `is_suspect` after a CRC mismatch.
    pub async fn check_unchanged(&self, is_suspect: bool) -> Result<()> {
        let state = self.bucket.data_state(self.target.key.as_bytes(), &self.info).await?;
        if state == DataState::Changed || (is_suspect && state == DataState::Overwriting) {
            return Err(Kind::SlowDown.because("a mount has changed the object while it was read; try again"));
        }
        Ok(())
    }

    /// Streams a range. The last bytes are withheld until the whole range is verified.
    pub fn read(self, range: Range<u64>) -> BoxStream<'static, Result<Bytes>> {
        let Some(reader) = self.reader.as_ref().filter(|reader| !reader.is_empty()) else {
            return stream::empty().boxed();
        };
        let left = range.end - range.start;
        let crc = self.info.tag.filter(|_| left == self.length()).map(|tag| Checksum::from(tag.crc));
        let crc = crc.map(|crc| (Hasher::new(crc.algorithm), crc));
        let reading = VerifiedRead {
            data: reader.stream(range.start, left).boxed(),
            bytes_left: left,
            crc,
            source: self,
        };
        stream::try_unfold(Box::new(reading), |mut reading| async move {
            Ok(reading.next().await?.map(|data| (data, reading)))
        })
        .boxed()
    }
}

struct VerifiedRead {
    source: SourceObject,
    data: BoxStream<'static, client::Result<Bytes>>,
    bytes_left: u64,
    /// The running CRC and the expected one. Set only for a full read of an object with a content tag.
    crc: Option<(Hasher, Checksum)>,
}

impl VerifiedRead {
    async fn next(&mut self) -> Result<Option<Bytes>> {
        if self.bytes_left == 0 {
            return Ok(None);
        }
        let short = || Kind::InternalError.because("the object has less data than its length says");
        let data = self.data.try_next().await?.ok_or_else(short)?;
        self.bytes_left = self.bytes_left.saturating_sub(data.len() as u64);
        if let Some((hasher, _)) = &mut self.crc {
            hasher.update(&data);
        }
        if self.bytes_left == 0 {
            let is_right = self.crc.take().map(|(hasher, crc)| hasher.finish() == crc.bytes());
            // A matching CRC proves that the data is intact, which saves the version check at the masters.
            if is_right != Some(true) {
                self.source.check_unchanged(is_right.is_some()).await?;
            }
            if is_right == Some(false) {
                let Target { bucket, key, .. } = &self.source.target;
                let message = "the object does not match the checksum of its put; if a mount has changed it on \
                               purpose, `touch` it, and otherwise restore it";
                tracing::error!(bucket, key, "{message}");
                self.source.metrics.on_crc_mismatch();
                return Err(Kind::NoAnswer.because("the object does not match the checksum of its put"));
            }
        }
        Ok(Some(data))
    }
}
