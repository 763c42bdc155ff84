//! A dirty mark in the journal for each open file: what a crash of the worker would lose. The mark is raised
//! before each change, and lowered only when no change is in progress, so it never understates the loss.

use crate::journal::{InheritedRecords, Journal, Record, RecordKind};
use client::Unsaved;
use common::FileId;
use parking_lot::Mutex;
use std::sync::Arc;

pub struct DirtyMark {
    journal: Arc<Journal>,
    file: FileId,
    state: Mutex<MarkState>,
}

#[derive(Default)]
struct MarkState {
    /// `None` stands for `Unsaved::Nothing`.
    mark: Option<(Unsaved, Record)>,
    active_changes: u32,
}

/// Counts a change of a file as in progress until it is dropped.
pub struct DirtyGuard(Arc<DirtyMark>);

impl Drop for DirtyGuard {
    fn drop(&mut self) {
        self.0.state.lock().active_changes -= 1;
    }
}

/// The files for which the previous worker left unflushed changes. Drop each record only after the resulting
/// loss is in the journal.
pub fn inherit_marks(
    inherited: &mut InheritedRecords,
) -> impl Iterator<Item = (FileId, Unsaved, Record)> + use<> {
    let what = |is_data| if is_data == 0 { Unsaved::Time } else { Unsaved::Data };
    inherited
        .take(RecordKind::DirtyMark)
        .map(move |(record, [file, is_data], _)| (FileId(file), what(is_data), record))
}

impl MarkState {
    fn get(&self) -> Unsaved {
        self.mark.as_ref().map_or(Unsaved::Nothing, |(unsaved, _)| *unsaved)
    }
}

impl DirtyMark {
    pub(super) fn new(journal: Arc<Journal>, file: FileId) -> Arc<DirtyMark> {
        Arc::new(DirtyMark { journal, file, state: Mutex::default() })
    }

    pub fn get(&self) -> Unsaved {
        self.state.lock().get()
    }

    fn set(&self, state: &mut MarkState, unsaved: Unsaved) {
        if unsaved != state.get() {
            let record = || {
                self.journal.add(
                    RecordKind::DirtyMark,
                    &[self.file.0, u64::from(unsaved == Unsaved::Data)],
                    &[],
                )
            };
            state.mark = (unsaved != Unsaved::Nothing).then(|| (unsaved, record()));
        }
    }

    /// Starts a change, and raises the dirty mark to at least `unsaved`.
    pub fn begin_change(self: &Arc<Self>, unsaved: Unsaved) -> DirtyGuard {
        let mut state = self.state.lock();
        state.active_changes += 1;
        let highest = state.get().max(unsaved);
        self.set(&mut state, highest);
        DirtyGuard(self.clone())
    }

    /// Lowers the dirty mark to the level that the callback returns. Returns `false` if a change is in
    /// progress.
    pub fn lower_mark(&self, current: impl FnOnce() -> Unsaved) -> bool {
        let mut state = self.state.lock();
        if state.active_changes == 0 && state.mark.is_some() {
            let lowest = state.get().min(current());
            self.set(&mut state, lowest);
        }
        state.active_changes == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mark_falls_only_between_changes() {
        let journal = Journal::empty();
        let found = || {
            inherit_marks(&mut journal.after_crash().1)
                .map(|(file, what, _)| (file.0, what))
                .collect::<Vec<_>>()
        };

        let mark = DirtyMark::new(journal.clone(), FileId(7));
        let write = mark.begin_change(Unsaved::Data);
        let append = mark.begin_change(Unsaved::Time);
        drop(write);
        assert!(!mark.lower_mark(|| Unsaved::Nothing));
        assert_eq!(found(), [(7, Unsaved::Data)]);

        drop(append);
        assert!(mark.lower_mark(|| Unsaved::Time) && mark.lower_mark(|| Unsaved::Data));
        assert_eq!(found(), [(7, Unsaved::Time)], "a file that is only busy has no new changes");
        mark.lower_mark(|| Unsaved::Nothing);
        assert_eq!(found(), []);
    }
}
