//! A stream on its way from a sender to a receiver. Within one process it is never encoded.

use crate::decisions::validity::{RecordCheck, check_header};
use crate::error::Result;
use crate::frames::{FrameReader, FrameWriter};
use crate::record::{Header, Record};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use std::sync::atomic::{AtomicU64, Ordering};

pub type Records<'a> = BoxStream<'a, Result<Record>>;

/// The difference between two snapshots, with its data.
pub struct Stream<'a> {
    pub header: Header,
    pub records: Records<'a>,
}

/// Counts what has passed through streams.
#[derive(Debug, Default)]
pub struct Progress {
    changes: AtomicU64,
    bytes: AtomicU64,
}

impl Progress {
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Relaxed)
    }

    /// The bytes of file data, before compression.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

impl<'a> Stream<'a> {
    /// Reads the header of a stream. Its records are read as they are needed.
    pub async fn read(reader: &'a mut FrameReader) -> Result<Stream<'a>> {
        let header = reader.receive().await?;
        Ok(Stream { header, records: reader.receive_all() })
    }

    pub async fn write(self, writer: &mut FrameWriter) -> Result<()> {
        writer.send(&self.header).await?;
        writer.send_all(self.records).await
    }

    /// This stream, with an error in place of the first record that breaks a rule of the format.
    pub fn checked(self) -> Result<Stream<'a>> {
        check_header(&self.header)?;
        let records = stream::try_unfold(
            (self.records, RecordCheck::default()),
            |(mut records, mut check)| async move {
                let record = records.try_next().await?;
                check.add(record.as_ref())?;
                Ok(record.map(|record| (record, (records, check))))
            },
        );
        Ok(Stream { header: self.header, records: records.boxed() })
    }

    pub fn counted(self, progress: &'a Progress) -> Stream<'a> {
        let records = self.records.inspect_ok(move |record| {
            match record {
                // The top directory ends every stream.
                Record::Change(change) => {
                    progress.changes.fetch_add((!change.path.is_empty()).into(), Ordering::Relaxed)
                }
                Record::Extent(extent) => {
                    progress.bytes.fetch_add(extent.data_len() as u64, Ordering::Relaxed)
                }
            };
        });
        Stream { header: self.header, records: records.boxed() }
    }

    /// Reads the stream to its end.
    pub async fn discard(mut self) -> Result<()> {
        while self.records.try_next().await?.is_some() {}
        Ok(())
    }
}
