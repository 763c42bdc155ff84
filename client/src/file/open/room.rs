//! Gets the chunks for a write before its data is taken. So a program learns of a full cluster or a used-up quota from
//! `write`, and not from `close`, which most programs do not check. And the refused write has changed nothing.

use super::{OpenFile, State};
use crate::Result;
use crate::layout::has_chunk_changed;
use crate::support::backoff::FIRST_PAUSE;
use std::ops::Range;
use std::time::Instant;

impl State {
    /// Whether a write that ends at this offset needs another chunk, which must exist before data is taken.
    pub(super) fn lacks_room(&self, end: u64) -> bool {
        let Some(layout) = self.layout.as_ref().filter(|_| self.gathered.is_empty()) else { return false };
        end > layout.len() && layout.chunks().last().is_none_or(|last| last.config.sealed.is_some())
    }
}

impl OpenFile {
    /// Adds the chunks that a range lacks, up to the first open one: that has to be full before another can follow. No
    /// data may be collected, since it could lie between the end of the file and the range.
    ///
    /// # Errors
    /// There is no space. The file has the same contents and length as before.
    pub(super) async fn make_room(&self, state: &mut State, range: Range<u64>) -> Result<()> {
        let (deadline, mut at) = (self.client.inner.masters.deadline(), range.start);
        while at < range.end {
            match self.place(state, at).await {
                Ok(Some((config, ..))) if config.sealed.is_none() => break,
                Ok(Some((_, _, room))) => at += room,
                Ok(None) => {}
                Err(e) if has_chunk_changed(&e) && Instant::now() < deadline => {
                    state.layout = None;
                    tokio::time::sleep(FIRST_PAUSE).await;
                }
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }
}
