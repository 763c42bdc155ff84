//! Saves the open handles in the journal, and restores them.

use super::{Handles, LossKind, OpenInode};
use crate::journal::{InheritedRecords, Record, RecordKind};
use client::{Error, KnownErrors, OpenFile};
use common::{Code, FileId};
use fuser::FileHandle;
use std::collections::HashMap;

/// The journal encodes no error as 0, a refusal as its code plus 1, and any other error as this value.
const OTHER_ERROR: u64 = u64::MAX;

fn encode_error(error: Error) -> u64 {
    error.code().map_or(OTHER_ERROR, |code| code as u64 + 1)
}

fn decode_error(word: u64) -> Option<Error> {
    let code = u16::try_from(word.checked_sub(1)?).ok().and_then(Code::from_number);
    Some(code.map_or(Error::Unexpected("write before a restart"), Error::from))
}

impl Handles {
    /// Saves each handle's unreported write error in the journal. Only the next call clears a saved error, so
    /// a handle may report it again after a crash.
    pub fn record_errors(&self) {
        for (file, open) in self.table().iter() {
            // An error that no program has got yet is also for the handles that will be opened.
            if let Some(error) = open.file.untold_error(open.file.known_errors()) {
                self.losses.add_copy(*file, error.into());
            }
            for handle in open.handles.values() {
                handle
                    .record
                    .set_word(4, open.file.untold_error(handle.known_errors).map_or(0, encode_error));
            }
        }
    }

    /// Restores and returns the previous worker's handles. `open` is called with a file id and chunk size.
    pub fn resume(
        &self,
        inherited: &mut InheritedRecords,
        open: impl Fn(FileId, u64) -> OpenFile,
    ) -> Vec<(FileId, FileHandle)> {
        self.losses.resume(inherited);
        let records: Vec<(Record, [u64; 5], _)> = inherited.take(RecordKind::Handle).collect();
        let errors: HashMap<u64, Error> = records
            .iter()
            .filter_map(|(_, [file, .., error], _)| Some((*file, decode_error(*error)?)))
            .collect();
        let mut reported: HashMap<u64, KnownErrors> = HashMap::new();

        let resume = |(record, [id, number, lost, chunk_bytes, error], _): (Record, [u64; 5], _)| {
            let file = FileId(id);
            let handle = FileHandle(number);
            let mut table = self.table();
            let fresh = || {
                let opened = open(file, chunk_bytes);
                reported.extend(errors.get(&id).map(|error| (id, opened.inherit_error(error.clone()))));
                OpenInode::new(&self.journal, opened, false)
            };

            let added = table.entry(file).or_insert_with(fresh).add_handle(handle, record);
            added.known_errors = reported.get(&id).copied().filter(|_| error == 0).unwrap_or_default();
            if let Some(what) = [LossKind::Lock, LossKind::Data, LossKind::OpenedAfterLoss]
                .into_iter()
                .find(|what| *what as u64 == lost)
            {
                added.mark_lost(what, &self.lost_handles);
            }
            (file, handle)
        };

        records.into_iter().map(resume).collect()
    }
}
