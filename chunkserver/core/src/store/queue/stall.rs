//! Tells a stalled disk from a busy one, by whether it gets nearer to the end of its oldest operation.

use crate::io::Token;
use common::{Span, Time};
use std::collections::BTreeSet;

/// When an operation has been at the disk for this long, the queue holds others back, so that a busy disk
/// gets to it.
const OVERDUE: Span = Span::from_ms(50);
/// A quicker operation has met no queue at the disk, and so does not explain why an older one still waits.
const QUEUED_MIN: Span = Span::from_ms(10);

#[derive(Clone, Debug, Default)]
pub(super) struct StallClock {
    /// The operations at the disk, by their beginning.
    owed: BTreeSet<(Time, Token)>,
    progress_at: Time,
}

impl StallClock {
    pub fn add(&mut self, since: Time, token: Token) {
        self.owed.insert((since, token));
    }

    /// Forgets an operation whose end is no progress.
    pub fn remove(&mut self, since: Time, token: Token) {
        self.owed.remove(&(since, token));
    }

    /// A disk that seeks gets nothing while an operation is overdue, so all that it completes is progress.
    /// Another one goes on working, and what it gets from then on must not hide an operation that hangs.
    pub fn on_done(&mut self, now: Time, since: Time, token: Token, is_seeking: bool) {
        if is_seeking || now.since(since) >= QUEUED_MIN && !self.is_overdue(since) {
            self.progress_at = now;
        }
        self.remove(since, token);
    }

    pub fn stalled_since(&self) -> Option<Time> {
        self.oldest().map(|since| since.max(self.progress_at))
    }

    pub fn is_overdue(&self, at: Time) -> bool {
        self.oldest().is_some_and(|since| at.since(since) >= OVERDUE)
    }

    /// Whether an operation is overdue, and others have had to wait, too.
    pub fn is_overdue_in_queue(&self, now: Time) -> bool {
        self.is_overdue(now) && self.oldest() < Some(self.progress_at)
    }

    fn oldest(&self) -> Option<Time> {
        self.owed.first().map(|(since, _)| *since)
    }
}
