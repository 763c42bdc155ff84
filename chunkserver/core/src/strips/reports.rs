//! Reports to the masters that need no answer. They are repeated for as long as their reason lasts, but not too often.

use crate::context::Context;
use crate::io::{MasterQuery, Output, QueryKind};
use common::wire::strips::JobReport;
use common::{ChunkHandle, Epoch, Span, Time};
use std::collections::BTreeMap;

/// Least time between two equal reports.
const AGAIN: Span = Span::from_ms(500);

/// When each recent report was sent.
#[derive(Clone, Debug, Default)]
pub(super) struct Reports(BTreeMap<(ChunkHandle, Option<(Epoch, JobReport)>), Time>);

impl Reports {
    /// Reports the result of this store's part in the job of this epoch.
    pub fn job(&mut self, (handle, epoch): (ChunkHandle, Epoch), report: JobReport, cx: &mut Context) {
        self.send(handle, Some((epoch, report)), cx);
    }

    /// Reports a missing strip. The masters rebuild it like a corrupt one.
    pub fn missing(&mut self, strip: ChunkHandle, cx: &mut Context) {
        self.send(strip, None, cx);
    }

    fn send(&mut self, handle: ChunkHandle, of_job: Option<(Epoch, JobReport)>, cx: &mut Context) {
        if self.0.get(&(handle, of_job)).is_none_or(|sent| cx.now.since(*sent) >= AGAIN) {
            self.0.insert((handle, of_job), cx.now);
            let kind =
                of_job.map_or(QueryKind::StripMissing, |(epoch, report)| QueryKind::Job { epoch, report });
            cx.out.push(Output::Master(MasterQuery { handle, number: cx.query_numbers.current(), kind }));
        }
    }

    pub fn forget_old(&mut self, now: Time) {
        self.0.retain(|_, sent| now.since(*sent) < AGAIN);
    }
}
