//! Stores the data of an object, before it gets its key.

use super::{Bucket, Deletion, ObjectReader};
use crate::file::holds::OrphanHold;
use crate::layout::clones::may_clone;
use crate::masters::unpack;
use crate::metadata::length_reports::unix_nanos;
use crate::{Attr, FileWriter, Result};
use bytes::Bytes;
use common::wire::client_master::{KEEP_ATTRIBUTES, Mutation};
use common::wire::objects::Source;
use common::{Code, FileId, Refusal};
use futures::TryStreamExt;
use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

/// Writes the data of an object from its beginning. If it is dropped, the data is deleted.
pub struct ObjectWriter {
    bucket: Bucket,
    file: FileWriter,
    /// Set during each write, and left set if the write fails or is cancelled.
    lacks_data: bool,
}

/// Durable data that has no key yet. Dropping it before a successful put deletes the data.
pub struct Staged {
    bucket: Bucket,
    pub(super) file: FileId,
    length: u64,
    has_key: AtomicBool,
    _hold: OrphanHold,
}

impl Bucket {
    /// Begins to write data, with the policy that applies to this key. Nothing is sent before the first data.
    pub fn writer(&self, key: &[u8]) -> ObjectWriter {
        let file = self.client.put(&self.path_of(key));
        ObjectWriter { bucket: self.clone(), file, lacks_data: false }
    }
}

impl ObjectWriter {
    /// Like `FileWriter::announce`.
    pub fn announce(&mut self, length: u64) {
        self.file.announce(length);
    }

    /// Like `FileWriter::prepare`. Unnecessary before `copy`, which needs no chunk of its own.
    pub async fn prepare(&mut self) -> Result<()> {
        self.file.prepare().await
    }

    /// Appends data, without waiting for it to become durable.
    pub async fn write(&mut self, data: Bytes) -> Result<()> {
        self.begin_step()?;
        self.file.write_block(data).await?;
        self.lacks_data = false;
        Ok(())
    }

    fn begin_step(&mut self) -> Result<()> {
        if std::mem::replace(&mut self.lacks_data, true) {
            let why = "an earlier write to this object has failed or was cancelled; write all of it again";
            return Err(Refusal::new(Code::BadArgument, why).into());
        }
        Ok(())
    }

    /// Adds a range of another object. Large chunks that lie wholly in it are copied by reference.
    pub async fn copy(&mut self, from: &ObjectReader, range: Range<u64>) -> Result<()> {
        self.begin_step()?;
        if range.end > from.len() {
            return Err(Refusal::new(Code::BeyondEnd, "the object to copy").into());
        }

        let layout = from.file.layout();
        for chunk in layout.chunks() {
            let start = chunk.start.max(range.start);
            let end = (chunk.start + chunk.length).min(range.end);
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
        }

        self.lacks_data = false;
        Ok(())
    }

    /// Waits until all data is durable.
    pub async fn finish(mut self) -> Result<Staged> {
        self.begin_step()?;
        let (file, length) = self.file.into_unnamed().await?;
        let _hold = OrphanHold::new(&self.bucket.client, file);
        Ok(Staged { bucket: self.bucket, file, length, has_key: AtomicBool::new(false), _hold })
    }
}

impl Staged {
    /// Length in bytes.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Atomically replaces the contents of the file at `path`. Unlike with a put, the file keeps its owner,
    /// mode, attributes and other names, and its old contents always go into the trash. If there is no file,
    /// one is created with `mode`. The rights of this client alone apply, not those of an S3 key.
    pub async fn rewrite(&self, path: &[u8], mode: u32) -> Result<Attr> {
        let change = Mutation::Publish {
            file: self.file,
            path: path.into(),
            length: self.length,
            mode: mode | KEEP_ATTRIBUTES,
            owner: self.bucket.client.owner(),
            mtime_ns: unix_nanos(SystemTime::now()),
            parents: true,
        };
        let attr =
            unpack!(self.bucket.mutate_or_fence(change).await?, Attr, "replace the contents of a file")?;
        self.mark_named();
        Ok(attr)
    }

    pub(super) fn source(&self) -> Source {
        Source::File { file: self.file, length: self.length }
    }

    pub(super) fn mark_named(&self) {
        self.has_key.store(true, Ordering::Relaxed);
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        // Safe even after a put with an unknown outcome: the masters delete only a file without a name.
        if !*self.has_key.get_mut() {
            self.bucket.delete_later(vec![Deletion::Unnamed(self.file)]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Client, Config};
    use common::limits::WRITE_BYTES_MAX;
    use futures::FutureExt;

    #[tokio::test]
    async fn data_with_a_cancelled_write_is_never_finished() {
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = Client::new(Config::new(vec![silent.local_addr().unwrap().to_string()])).unwrap();
        let mut writer = client.bucket(b"/b").writer(b"k");
        assert!(writer.write(vec![1; WRITE_BYTES_MAX].into()).now_or_never().is_none());
        assert_eq!(writer.finish().await.err().and_then(|error| error.code()), Some(Code::BadArgument));
    }
}
