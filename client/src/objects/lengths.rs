//! The lengths of files whose last chunk is open. The masters know only what writers have reported, which
//! comes late, or never if the writer dies. The length is a part of the version, so listings, lookups and
//! conditions all get it from the chunk's primary.

use super::{Bucket, Condition, Object, ObjectInfo, ObjectPage};
use crate::metadata::lookups::CONCURRENT_LENGTH_QUERIES;
use crate::{CachedStat, Error, Result};
use common::Code;
use common::wire::client_master::{Mutation, WriteReport};
use common::wire::objects::OpenItem;
use futures::future::BoxFuture;
use futures::stream;
use futures::stream::StreamExt;

/// Gives an object the length that its data really has.
pub(super) fn set_length(info: &mut ObjectInfo, length: u64) {
    if length != info.version.length {
        info.version.length = length;
        info.tag = None;
    }
}

impl Bucket {
    /// Corrects the length of an object that was just looked up.
    pub(super) async fn with_exact_length(&self, mut object: Object) -> Result<Object> {
        if object.attr.open.is_some() {
            object.attr.length =
                self.length_of(CachedStat::new(object.attr.clone(), object.chunk.clone())).await?;
            set_length(&mut object.info, object.attr.length);
        }
        Ok(object)
    }

    /// Corrects the lengths in a page. Fails if a primary does not answer, since a stale length can lose
    /// data: programs copy the listed number of bytes, and then delete the original.
    pub(super) async fn correct_lengths(&self, page: &mut ObjectPage, open: Vec<OpenItem>) -> Result<()> {
        let measure = |OpenItem { index, attr, chunk }| {
            let bucket = self.clone();
            async move { (index as usize, bucket.length_of(CachedStat::new(attr, chunk)).await) }
        };
        let mut lengths = stream::iter(open).map(measure).buffer_unordered(CONCURRENT_LENGTH_QUERIES).boxed();
        while let Some((index, length)) = lengths.next().await {
            let item = page.items.get_mut(index).ok_or(Error::Unexpected("list objects"))?;
            set_length(&mut item.info, length?);
        }
        Ok(())
    }

    /// The exact length of a file, or the length known to the masters if the file is no longer readable.
    async fn length_of(&self, known: CachedStat) -> Result<u64> {
        let reported = known.attr.length;
        let unreadable = [Code::NoSuchFileId, Code::NotFound, Code::NoRight, Code::Lost];
        match Box::pin(self.client.exact_stat(known)).await {
            Ok(seen) => Ok(seen.attr.length),
            Err(Error::Refused(refusal)) if unreadable.contains(&refusal.code) => Ok(reported),
            Err(error) => Err(error),
        }
    }

    /// Reports the exact length of an object to the masters, so that they evaluate `condition` against it.
    pub(super) fn report_length<'a>(
        &'a self,
        key: &'a [u8],
        condition: Condition,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let Condition::Is(version) = condition else { return Ok(()) };
            let object = match self.look_up(key, true).await {
                Ok(object) => object,
                // The mutation itself will be refused, too, with the proper reason.
                Err(Error::Refused(_)) => return Ok(()),
                Err(error) => return Err(error),
            };

            let file = object.attr.file;
            let reported = object.attr.length;
            let (Some(handle), Some(chunk)) = (object.attr.open, &object.chunk) else { return Ok(()) };
            if file != version.file {
                return Ok(());
            }

            let length = self.length_of(CachedStat::new(object.attr.clone(), Some(chunk.clone()))).await?;
            if length > reported {
                let report = WriteReport { file, open: Some((handle, length - chunk.start)), mtime_ns: None };
                self.client.mutate(Mutation::ReportWrites { files: vec![report] }).await?;
            }
            Ok(())
        })
    }
}
