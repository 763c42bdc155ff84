//! Implements `SEEK_DATA` and `SEEK_HOLE`. The kernel does not write back dirty mapped pages first, so the
//! mount must: otherwise a copy program would skip these pages as a hole.

use crate::kernel::{Errno, Outcome};
use crate::operations::Mount;
use common::FileId;

impl Mount {
    /// The first offset from `from` on that contains data or, with `data` false, a hole; the end of the file
    /// counts as a hole. `None` if `from` is beyond the end, or if no more data follows.
    pub async fn seek(&self, id: FileId, from: u64, data: bool) -> Outcome<Option<u64>> {
        let file = self.handles.open_file(id)?;
        // Other clients may have appended to the file.
        self.refresher().forget_layout(&file).await;
        let seek = async |from, data| file.seek(from, data).await.map_err(Errno::from);
        let length = file.length().await?;

        // Dirty pages in all holes up to this offset have been written back.
        let mut written_back = from;
        loop {
            let found = seek(from, data).await?;
            // The result is correct only if no dirty page lies in the hole `start..end`.
            let start = if data { from } else { found.unwrap_or(length) };
            let end = if data { found.unwrap_or(length) } else { seek(start, true).await?.unwrap_or(length) };
            if start >= end || end <= written_back {
                return Ok(found);
            }
            let at = start as i64;
            let len = (end - start) as i64;
            self.view.invalidate_pages(id, at, len).await;
            written_back = end;
        }
    }
}
