//! Reads an object, even after it has been replaced.

use super::lengths::set_length;
use super::{Bucket, Object, ObjectInfo, Put};
use crate::file::holds::OrphanHold;
use crate::{CachedStat, Error, FileKind, FileReader, Result};
use bytes::Bytes;
use client_core::Layout;
use common::wire::client_master::OVERWRITING;
use common::wire::path::inode_path;
use common::{Code, Refusal};
use futures::{Stream, StreamExt};
use std::sync::Arc;

/// An object that is open for reading. The data is kept while the reader or one of its streams exists.
#[derive(Clone)]
pub struct ObjectReader {
    pub(super) file: FileReader,
    hold: Arc<OrphanHold>,
}

/// What has become of the data of an object since it was looked up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataState {
    /// The masters know of no write.
    Same,
    /// The masters know of no write, but a program is overwriting the file without reporting each write.
    Overwriting,
    /// The data may have changed.
    Changed,
}

impl Bucket {
    /// Looks up an object, and opens it. Its version has the length of the reader.
    ///
    /// # Errors
    /// As for [`Self::stat`].
    pub async fn get(&self, key: &[u8]) -> Result<(Object, ObjectReader)> {
        let mut object = self.look_up(key, false).await?;
        let reader = self.open(&object).await?;
        set_length(&mut object.info, reader.len());
        Ok((object, reader))
    }

    /// Checks whether a mount has written to the object `then` since its lookup. An object that was merely
    /// replaced keeps its data.
    pub async fn data_state(&self, key: &[u8], then: &ObjectInfo) -> Result<DataState> {
        let is_missing = |code| matches!(code, Code::NotFound | Code::NotADirectory | Code::IsADirectory);
        let (is_same, attr) = match self.look_up(key, false).await {
            Ok(now) if now.info.version.file == then.version.file => {
                (has_same_data(then, &now.info), now.attr)
            }
            Err(error) if !error.code().is_some_and(is_missing) => return Err(error),
            // The file has lost its key, which has changed its ctime. So only the mtime can reveal a write.
            _ => match self.client.lookup(&inode_path(then.version.file)).await {
                Ok(attr) => (attr.mtime_ns == then.mtime_ns, attr),
                // The file is deleted, or has left the directory of this client.
                Err(Error::Refused(_)) => return Ok(DataState::Same),
                Err(error) => return Err(error),
            },
        };
        Ok(match (is_same, attr.device & OVERWRITING != 0) {
            (false, _) => DataState::Changed,
            (true, true) => DataState::Overwriting,
            (true, false) => DataState::Same,
        })
    }

    /// The tag and attributes for a copy of an object from `get`. Call this when all its data is copied.
    ///
    /// # Errors
    /// `Busy` if the source has a tag or attributes, and may have changed during the copy.
    pub async fn describe_copy(&self, key: &[u8], source: Object) -> Result<Put> {
        let Object { info, attributes, .. } = source;
        let has_object_metadata = info.tag.is_some() || !attributes.is_empty();
        if has_object_metadata && self.data_state(key, &info).await? == DataState::Changed {
            let about = format!("{} was changed while it was copied", String::from_utf8_lossy(key));
            return Err(Refusal::new(Code::Busy, about).into());
        }
        Ok(Put { tag: info.tag, attributes, ..Put::default() })
    }

    /// Opens an object that was just looked up, without a further request if it has one sealed chunk.
    pub async fn open(&self, object: &Object) -> Result<ObjectReader> {
        let client = &self.client;
        let attr = object.attr.clone();
        let hold = Arc::new(OrphanHold::new(client, attr.file));
        let layout = match attr.kind {
            FileKind::File if attr.count == 1 => {
                client.exact_stat(CachedStat::new(attr.clone(), object.chunk.clone())).await?.layout
            }
            FileKind::File if attr.count > 1 => None,
            _ => Some(Layout::default()),
        };
        let layout = match layout {
            Some(layout) => layout,
            None => client.layout(attr.file).await?,
        };
        Ok(ObjectReader { file: FileReader::new(client.clone(), attr, layout), hold })
    }
}

/// Whether a file's data is unchanged. Ignores the length, which can reach the masters after `close`. An
/// unchanged tag suffices, since the masters clear the tag whenever the data changes.
fn has_same_data(then: &ObjectInfo, now: &ObjectInfo) -> bool {
    // Before state machine version 10, a writer whose clock is behind changes only the modification time.
    let times = |info: &ObjectInfo| (info.version.ctime_ns, info.mtime_ns);
    times(now) == times(then) || (then.tag.is_some() && now.tag == then.tag)
}

impl ObjectReader {
    /// Length in bytes. Exceeds the length in the object's version while a mount adds data.
    pub fn len(&self) -> u64 {
        self.file.len()
    }

    /// Whether the object has no data.
    pub fn is_empty(&self) -> bool {
        self.file.is_empty()
    }

    /// Reads a range, or less at the end of the object.
    pub fn stream(&self, offset: u64, len: u64) -> impl Stream<Item = Result<Bytes>> + Send + use<> {
        let hold = self.hold.clone();
        self.file.stream(offset, len).inspect(move |_| {
            let _keep = &hold;
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::Version;
    use common::FileId;

    #[test]
    fn a_length_that_is_reported_late_is_no_change() {
        let version = Version { file: FileId(7), ctime_ns: 0, length: 1 };
        let then = ObjectInfo { version, mtime_ns: 0, tag: None };
        let mut now = then;
        now.version.length += 1;
        assert!(has_same_data(&then, &now));
        now.version.ctime_ns += 1;
        assert!(!has_same_data(&then, &now));
    }
}
