//! Tracks files that are being overwritten in place. A writer announces a period of overwrites in advance, so
//! the file's times change even if the writer dies before it reports them.

use super::Sharing;
use crate::state::Step;
use bincode::{Decode, Encode};
use common::wire::client_master::OVERWRITING_MS;
use common::{ClientId, FileId};
use imbl::OrdMap;

/// The files that are being overwritten, whose cached data clients must not trust.
#[derive(Clone, Debug, Default)]
pub(crate) struct OverwritePeriods {
    files: OrdMap<FileId, OverwritePeriod>,
    /// An index of `files` by expiry. The keys are unique, because no two log entries have the same time.
    by_expiry: OrdMap<u64, FileId>,
}

/// An announced period of overwrites to one file.
#[derive(Clone, Copy, Debug, Encode, Decode)]
pub(crate) struct OverwritePeriod {
    /// Log time at which the period ends.
    until_ns: u64,
    /// The writer; `None` if there are several.
    sole_writer: Option<ClientId>,
    /// The modification time, unless a program has set it.
    pub mtime_ns: Option<i64>,
}

impl OverwritePeriods {
    pub fn put(&mut self, file: FileId, period: OverwritePeriod) {
        self.remove(file);
        self.files.insert(file, period);
        self.by_expiry.insert(period.until_ns, file);
    }

    fn remove(&mut self, file: FileId) -> Option<OverwritePeriod> {
        let period = self.files.remove(&file)?;
        self.by_expiry.remove(&period.until_ns);
        Some(period)
    }

    pub fn all(&self) -> &OrdMap<FileId, OverwritePeriod> {
        &self.files
    }

    /// Handles a write report, which ends the overwrite period if the reporter is the only writer. Returns
    /// whether the file was being overwritten.
    pub fn on_report(&mut self, file: FileId, by: Option<ClientId>, mtime_ns: i64) -> bool {
        let Some(period) = self.remove(file) else { return false };
        if period.sole_writer.is_none() || period.sole_writer != by {
            self.put(file, OverwritePeriod { mtime_ns: Some(mtime_ns), ..period });
        }
        true
    }
}

impl Sharing {
    /// Whether a file's data can change without a change of its times.
    pub(crate) fn is_overwriting(&self, file: FileId) -> bool {
        self.overwriting.all().contains_key(&file)
    }

    pub(crate) fn begin_overwrite_period(
        &mut self,
        step: Step,
        file: FileId,
        by: Option<ClientId>,
        mtime_ns: Option<i64>,
    ) {
        let by =
            by.filter(|_| self.overwriting.all().get(&file).is_none_or(|period| period.sole_writer == by));
        let until_ns = step.clock_ns + OVERWRITING_MS * 1_000_000;
        self.overwriting.put(file, OverwritePeriod { until_ns, sole_writer: by, mtime_ns });
    }

    pub(crate) fn take_ended_overwrite_period(&mut self, step: Step) -> Option<(FileId, OverwritePeriod)> {
        let (_, file) =
            *self.overwriting.by_expiry.get_min().filter(|(until_ns, _)| *until_ns <= step.clock_ns)?;
        Some((file, self.overwriting.remove(file).expect("both lists have the same files")))
    }

    /// Lets the period of a file follow its modification time, if the time `before` came from that period.
    pub(crate) fn advance_overwrite_time(&mut self, file: FileId, before: i64, mtime_ns: i64) {
        if let Some(period) =
            self.overwriting.files.get_mut(&file).filter(|period| period.mtime_ns == Some(before))
        {
            period.mtime_ns = Some(mtime_ns);
        }
    }
}
