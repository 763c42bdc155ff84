//! Files that are truncated to zero and then written, such as by `echo new > state`, while the cluster may be
//! full. The first write gets a chunk before its data is taken, so that a program gets the error from
//! `write`, and not from `close`, which most programs do not check. The masters learn of the truncation only
//! when there is space. If nothing can be written, the file keeps its old data. So it does if another client changes it
//! meanwhile: that change came after the truncation, and must stay.

use super::{OpenFile, State};
use crate::chunk::write::locks_are_lost;
use crate::layout::allocation::has_no_room;
use crate::layout::has_chunk_changed;
use crate::support::backoff::FIRST_PAUSE;
use crate::{Error, ExactStat, Result};
use client_core::Layout;
use common::limits::CHUNK_BYTES_MAX;
use common::wire::client_master::ChunkInfo;
use common::wire::path::inode_path;
use common::{Code, Serial};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

/// A file that is empty for its users here, but not yet at the masters.
pub(super) struct Emptied {
    /// Its chunks at the masters.
    pub(super) chunks: Vec<ChunkInfo>,
    /// Whether a write was refused for lack of space.
    pub(super) is_refused: bool,
    /// Set when the masters must not learn of it any more.
    cancel: Arc<AtomicBool>,
    /// The data that the truncation is meant for: its length, and the last sequence number of an open chunk.
    length: u64,
    serial: Serial,
    /// Its modification time, by which writes to a sealed chunk show.
    mtime_ns: i64,
    /// Why there was no space.
    refusal: Error,
}

impl State {
    /// Whether the next write needs a first chunk, which must exist before data is taken.
    pub(super) fn lacks_room(&self) -> bool {
        let has_none = || self.layout.as_ref().is_some_and(|layout| layout.chunks().is_empty());
        self.emptied.is_some() || self.gathered.is_empty() && self.ranges.is_empty() && has_none()
    }
}

impl OpenFile {
    /// Empties a file that will be written to again. `None` if it needs an ordinary truncation: a large file gives its
    /// space up at once, since the new data may need it.
    pub(super) async fn empty_if_small(
        &self,
        state: &mut State,
        known: Option<Arc<Layout>>,
    ) -> Result<Option<ExactStat>> {
        let layouts = &self.client.inner.layouts;
        let is_small = |layout: &Layout| layout.chunks().len() <= 1 || layout.len() <= CHUNK_BYTES_MAX;
        let known = match known {
            Some(known) => known,
            None => Arc::new(layouts.reported(self.file).await?),
        };
        if !is_small(&known) {
            return Ok(None);
        }
        if let Some(seen) = self.empty_for_more(state, known.chunks().to_vec()).await? {
            return Ok(Some(seen));
        }
        // The file has other chunks by now, or a snapshot needs the length of the last one.
        let present = layouts.reported(self.file).await?;
        if !is_small(&present) {
            return Ok(None);
        }
        if let Some(open) = present.chunks().last().filter(|last| last.config.sealed.is_none()) {
            match self.client.inner.io.seal(open.config.handle).await {
                Err(e) if has_chunk_changed(&e) => return Ok(None),
                sealed => sealed?,
            };
        }
        self.empty_for_more(state, present.chunks().to_vec()).await
    }

    /// One attempt of `empty_if_small`. `None` if the masters do not take these chunks, or there is no data to keep.
    async fn empty_for_more(&self, state: &mut State, chunks: Vec<ChunkInfo>) -> Result<Option<ExactStat>> {
        match self.client.inner.layouts.empty(self.file, &chunks, true).await {
            Err(refusal) if has_no_room(&refusal) => {
                let ExactStat { mut attr, serial, .. } =
                    self.client.stat_with_layout(&inode_path(self.file)).await?;
                if attr.length == 0 {
                    return Ok(None);
                }
                let (length, mtime_ns, cancel) = (attr.length, attr.mtime_ns, self.cancel_flag());
                state.emptied =
                    Some(Emptied { chunks, is_refused: false, cancel, length, serial, mtime_ns, refusal });
                (attr.length, attr.count, attr.open) = (0, 0, None);
                self.start_timer(state);
                Ok(Some(attr.into()))
            }
            done => {
                let seen = done?;
                if seen.is_some() {
                    state.emptied = None;
                }
                Ok(seen)
            }
        }
    }

    /// Adds a chunk for data at this offset, unless the file has one there.
    ///
    /// # Errors
    /// There is no space, and nothing has changed.
    pub(super) async fn make_room(&self, state: &mut State, offset: u64) -> Result<()> {
        self.keep_if_locks_are_lost(state)?;
        let deadline = self.client.inner.masters.deadline();
        while let Some(emptied) = &mut state.emptied {
            emptied.is_refused = true;
            match self.empty_if_unchanged(state, true).await {
                Err(Error::Refused(r)) if r.code == Code::NoServers && state.emptied.is_some() => {
                    self.client.inner.layouts.wait_for_room(r, true, deadline).await?
                }
                done => done?,
            }
        }
        loop {
            match self.place(state, offset).await {
                Ok(Some(_)) => return Ok(()),
                Ok(None) => {}
                Err(e) if has_chunk_changed(&e) && Instant::now() < deadline => {
                    state.layout = None;
                    tokio::time::sleep(FIRST_PAUSE).await;
                }
                Err(e) => return Err(e),
            }
        }
    }

    /// The file keeps its data if the lock under which it was emptied is lost: others may have written since.
    fn keep_if_locks_are_lost(&self, state: &mut State) -> Result<()> {
        self.client.inner.io.run_before_sending();
        if !state.emptied.as_ref().is_some_and(|emptied| emptied.cancel.load(Ordering::Acquire)) {
            return Ok(());
        }
        Err(self.keep_data(state, locks_are_lost().into()))
    }

    /// Gives the truncation up. `sync` returns the error, too.
    fn keep_data(&self, state: &mut State, error: Error) -> Error {
        (state.emptied, state.layout) = (None, None);
        state.bump_version();
        self.failures.add(error.clone());
        error
    }

    /// Has the masters carry out the truncation, with `again` as in `Layouts::empty`.
    async fn empty_if_unchanged(&self, state: &mut State, again: bool) -> Result<()> {
        let Some(emptied) = &mut state.emptied else { return Ok(()) };
        let now = self.client.stat_with_layout(&inode_path(self.file)).await?;
        let ExactStat { attr, serial, .. } = &now;
        // While another client has announced overwrites, the time does not show them.
        let mut is_same = now.version().is_some()
            && (attr.length, *serial, attr.mtime_ns) == (emptied.length, emptied.serial, emptied.mtime_ns);
        if let Some(handle) = attr.open.filter(|_| is_same) {
            // From here on, an append needs another chunk, which the masters notice.
            let start = emptied.chunks.last().map_or(0, |last| last.start);
            is_same = start + self.client.inner.io.seal(handle).await? == emptied.length;
            emptied.serial = Serial(0);
        }
        let seen = if is_same {
            self.client.inner.layouts.empty(self.file, &emptied.chunks, again).await?
        } else {
            None
        };
        let Some(seen) = seen else {
            let refusal = emptied.refusal.clone();
            return Err(self.keep_data(state, refusal));
        };
        state.emptied = None;
        state.layout = seen.layout.map(Arc::new);
        state.made = Some(Instant::now());
        state.bump_version();
        Ok(())
    }

    /// Called when the program that emptied the file closes or unlocks it. The masters are informed now, unless a write
    /// was refused for lack of space. In that case the file stays empty for all who have it open here, since
    /// they may write to it again. When the last of them has closed it, the file has its old data.
    pub async fn end_emptying(&self) -> Result<()> {
        self.empty_unless_refused(&mut *self.state.lock().await).await
    }

    pub(super) async fn empty_unless_refused(&self, state: &mut State) -> Result<()> {
        if state.emptied.as_ref().is_none_or(|emptied| emptied.is_refused) {
            return Ok(());
        }
        self.empty_now(state).await
    }

    /// Informs the masters that the file was emptied, if they do not know it yet.
    pub(super) async fn empty_now(&self, state: &mut State) -> Result<()> {
        self.keep_if_locks_are_lost(state)?;
        self.empty_if_unchanged(state, false).await
    }
}
