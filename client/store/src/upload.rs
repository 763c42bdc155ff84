//! Uploads in parts. The parts are written one after another into one file without a name, so they can have
//! any size, and the object has whole chunks.

use crate::errors::{generic_error, path_error};
use crate::{key, meta};
use async_trait::async_trait;
use client::objects::{Bucket, Content, ObjectWriter, Put, Staged};
use common::limits::WRITE_BYTES_MAX;
use object_store::path::Path;
use object_store::{Error, MultipartUpload, PutPayload, PutResult, Result, UploadPart};
use std::fmt;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

/// The data of a part, and the channel that signals when the writer has accepted it.
type Part = (PutPayload, oneshot::Sender<client::Result<()>>);

/// Appends a payload to an object, in blocks of `WRITE_BYTES_MAX`, which the writer need not copy.
pub(crate) async fn write(writer: &mut ObjectWriter, payload: PutPayload) -> client::Result<()> {
    for mut data in payload {
        while !data.is_empty() {
            writer.write(data.split_to(data.len().min(WRITE_BYTES_MAX))).await?;
        }
    }
    Ok(())
}

/// An upload. If it is dropped before it is complete, its data is deleted.
pub(crate) struct Upload {
    bucket: Bucket,
    path: Path,
    /// `None` after `complete` or `abort`.
    running: Option<RunningUpload>,
}

struct RunningUpload {
    put: Put,
    /// Unbounded, because `put_part` cannot wait. A part's future completes only after the part has left the
    /// queue, so the queue holds no more parts than the caller has in progress.
    parts: mpsc::UnboundedSender<Part>,
    /// One task writes all parts, since the caller may wait for them in any order.
    task: JoinSet<client::Result<Staged>>,
}

impl Upload {
    pub fn begin(bucket: Bucket, path: Path, put: Put) -> Upload {
        let (parts, queue) = mpsc::unbounded_channel();
        let mut task = JoinSet::new();
        task.spawn(write_parts(bucket.writer(key(&path)), queue));
        Upload { bucket, path, running: Some(RunningUpload { put, parts, task }) }
    }
}

/// Writes the queued parts in order. After one part has failed, all later parts fail with its error.
async fn write_parts(
    writer: ObjectWriter,
    mut queue: mpsc::UnboundedReceiver<Part>,
) -> client::Result<Staged> {
    let mut writer: client::Result<_> = Ok(writer);
    while let Some((payload, waiting)) = queue.recv().await {
        if let Ok(open) = &mut writer
            && let Err(error) = write(open, payload).await
        {
            writer = Err(error);
        }
        // The caller may have dropped the part's future.
        let _ = waiting.send(writer.as_ref().map(drop).map_err(Clone::clone));
    }
    writer?.finish().await
}

fn ended_error(path: &Path) -> Error {
    generic_error(format!("{path}: the upload was completed or aborted"))
}

#[async_trait]
impl MultipartUpload for Upload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let (waiting, written) = oneshot::channel();
        let path = self.path.clone();
        if let Some(running) = &self.running {
            // If the task has ended, `written` fails.
            let _ = running.parts.send((data, waiting));
        }
        Box::pin(async move {
            written.await.map_err(|_| ended_error(&path))?.map_err(|error| path_error(&path, error))
        })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let bucket = &self.bucket;
        let path = &self.path;
        let RunningUpload { put, parts, mut task } = self.running.take().ok_or_else(|| ended_error(path))?;
        drop(parts);
        let staged = task.join_next().await.expect("one task was spawned").map_err(generic_error)?;
        let staged = staged.map_err(|error| path_error(path, error))?;
        let info = bucket.put(key(path), Content::Staged(&staged), put).await;
        Ok(meta::put_result(&info.map_err(|error| path_error(path, error))?))
    }

    async fn abort(&mut self) -> Result<()> {
        if let Some(mut running) = self.running.take() {
            running.task.shutdown().await;
        }
        Ok(())
    }
}

impl fmt::Debug for Upload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Upload").field("path", &self.path).finish_non_exhaustive()
    }
}
