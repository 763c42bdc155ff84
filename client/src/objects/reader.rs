//! Reads an object, also after another one has taken its key.

use super::holds::Hold;
use super::{Bucket, Object};
use crate::{CachedStat, FileKind, FileReader, Result};
use bytes::Bytes;
use client_core::Layout;
use futures::{Stream, StreamExt};
use std::sync::Arc;

/// An object that is open for reading. Its data stays for as long as this exists, or one of its streams.
#[derive(Clone)]
pub struct ObjectReader {
    pub(super) file: FileReader,
    hold: Arc<Hold>,
}

impl Bucket {
    /// Opens an object that was just looked up. One with a single sealed chunk needs no further request.
    pub async fn open(&self, object: &Object) -> Result<ObjectReader> {
        let (client, attr) = (&self.client, object.attr.clone());
        let hold = Arc::new(Hold::new(client, attr.file));
        let layout = match attr.kind {
            FileKind::File if attr.count == 1 => {
                let known = CachedStat {
                    attr: attr.clone(),
                    chunk: object.chunk.clone(),
                    reported_length: None,
                    read_ns: 0,
                };
                client.exact_stat(known).await?.layout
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

impl ObjectReader {
    /// Length in bytes. It is greater than that of the version while a mount adds data.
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
