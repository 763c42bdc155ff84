//! Reports to the masters that need no answer. They are repeated for as long as their reason lasts, but not
//! too often.

use crate::context::Context;
use crate::io::QueryKind;
use common::wire::strips::JobReport;
use common::{ChunkHandle, Epoch, Span, Time};
use std::collections::BTreeMap;

/// Least time between two equal reports.
const REPORT_INTERVAL: Span = Span::from_ms(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Report {
    MissingStrip(ChunkHandle),
    Job { handle: ChunkHandle, epoch: Epoch, report: JobReport },
}

/// When each recent report was sent.
#[derive(Clone, Debug, Default)]
pub(super) struct Reports(BTreeMap<Report, Time>);

impl Reports {
    /// Reports the result of this store's part in the job of this epoch.
    pub fn report_job(&mut self, handle: ChunkHandle, epoch: Epoch, report: JobReport, cx: &mut Context) {
        self.send(Report::Job { handle, epoch, report }, cx);
    }

    /// Reports a missing strip. The masters rebuild it like a corrupt one.
    pub fn report_missing(&mut self, strip: ChunkHandle, cx: &mut Context) {
        self.send(Report::MissingStrip(strip), cx);
    }

    fn send(&mut self, key: Report, cx: &mut Context) {
        if self.0.get(&key).is_none_or(|sent| cx.now.since(*sent) >= REPORT_INTERVAL) {
            self.0.insert(key, cx.now);
            let (handle, kind) = match key {
                Report::MissingStrip(strip) => (strip, QueryKind::StripMissing),
                Report::Job { handle, epoch, report } => (handle, QueryKind::Job { epoch, report }),
            };
            cx.send_query(handle, kind);
        }
    }

    pub fn forget_old(&mut self, now: Time) {
        self.0.retain(|_, sent| now.since(*sent) < REPORT_INTERVAL);
    }
}
