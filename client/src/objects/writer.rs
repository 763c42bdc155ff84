//! Stores the data of an object, before it gets its key.

use super::holds::Hold;
use super::{Bucket, Deletion, ObjectReader};
use crate::clones::may_clone;
use crate::{FileWriter, Result};
use bytes::Bytes;
use common::FileId;
use common::wire::objects::Source;
use futures::TryStreamExt;
use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};

/// Writes the data of an object from its beginning. If it is dropped, the data is deleted.
pub struct ObjectWriter {
    bucket: Bucket,
    file: FileWriter,
    hold: Option<Hold>,
}

/// Durable data without a key. If it is dropped without one, it is deleted.
pub struct Staged {
    bucket: Bucket,
    pub(super) file: FileId,
    length: u64,
    has_key: AtomicBool,
    _hold: Hold,
}

impl Bucket {
    /// Begins to write data, with the policy that applies to this key. Nothing is sent before the first data.
    pub fn writer(&self, key: &[u8]) -> ObjectWriter {
        ObjectWriter { bucket: self.clone(), file: self.client.put(&self.path_of(key)), hold: None }
    }
}

impl ObjectWriter {
    /// Adds data. It returns when the data is being sent, not when it is durable.
    pub async fn write(&mut self, data: Bytes) -> Result<()> {
        self.file.write_block(data).await?;
        self.hold();
        Ok(())
    }

    fn hold(&mut self) {
        if let (None, Some(file)) = (&self.hold, self.file.id()) {
            self.hold = Some(Hold::new(&self.bucket.client, file));
        }
    }

    /// Adds a range of another object. Large chunks that lie wholly in it are copied by reference.
    pub async fn copy(&mut self, from: &ObjectReader, range: Range<u64>) -> Result<()> {
        let layout = from.file.layout();
        for chunk in layout.chunks() {
            let (start, end) = (chunk.start.max(range.start), (chunk.start + chunk.length).min(range.end));
            if start >= end {
                continue;
            }
            let is_whole = end - start == chunk.length;
            if !(is_whole && may_clone(chunk) && self.file.clone_chunk(chunk, layout.snapshot()).await?) {
                let mut data = pin!(from.stream(start, end - start));
                while let Some(data) = data.try_next().await? {
                    self.file.write(&data).await?;
                }
            }
            self.hold();
        }
        Ok(())
    }

    /// Waits until all data is durable.
    pub async fn finish(self) -> Result<Staged> {
        let (file, length) = self.file.into_unnamed().await?;
        let _hold = Hold::new(&self.bucket.client, file);
        Ok(Staged { bucket: self.bucket, file, length, has_key: AtomicBool::new(false), _hold })
    }
}

impl Staged {
    /// Length in bytes.
    pub fn length(&self) -> u64 {
        self.length
    }

    pub(super) fn source(&self) -> Source {
        Source::File { file: self.file, length: self.length }
    }

    pub(super) fn is_named(&self) {
        self.has_key.store(true, Ordering::Relaxed);
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        // If a request without an answer has given the file a key, the masters do not delete it.
        if !*self.has_key.get_mut() {
            self.bucket.delete_later(vec![Deletion::Unnamed(self.file)]);
        }
    }
}
