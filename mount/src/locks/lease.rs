//! The lease under which a mount has its claims. When it runs out, the claims are *suspended*: the mount uses
//! none of them until the masters have said which ones it still has.

use crate::journal::{Journal, Record, RecordKind};
use common::fence::WriterIds;
use common::limits::{DRIFT_PERCENT, LOCK_LEASE_MS};
use common::{ClientId, Span, Time};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long claims last after a renewal, by the clock of this machine.
const LEASE_SPAN: Span = Span::from_ms(LOCK_LEASE_MS * (100 - DRIFT_PERCENT) / 100);

/// Tells the calls that rely on a lease or a claim that it is lost.
#[derive(Clone, Default)]
pub(super) struct Tenure(Arc<AtomicBool>);

impl Tenure {
    pub fn lost() -> Tenure {
        Tenure(Arc::new(AtomicBool::new(true)))
    }

    pub fn lose(&self) {
        self.0.store(true, Ordering::Release);
    }

    pub fn is_lost(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    HeldUntil(Time),
    /// The lease has run out, or a server has refused it. Other machines may have taken claims.
    Lapsed,
    /// The masters have said which claims are left. They can be used after the next renewal.
    Reclaimed,
}

/// What keeps a lease alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseStep {
    /// An answer counts only within this time.
    Renew(Span),
    Reclaim,
}

pub(super) struct Lease {
    holder: ClientId,
    standing: Standing,
    renewed_at: Time,
    /// Whether the mount writes under ids that a fence of `holder` would not stop.
    has_foreign_writer: bool,
    tenure: Tenure,
    /// Has the end of the lease, which is 0 during a suspension.
    record: Record,
}

fn record_of(journal: &Arc<Journal>, holder: ClientId) -> Record {
    journal.add(RecordKind::Lease, &[holder.0 as u64, (holder.0 >> 64) as u64, 0], &[])
}

impl Lease {
    pub fn begin(journal: &Arc<Journal>, holder: ClientId, requested_at: Time) -> Lease {
        let mut lease = Lease::inherit(record_of(journal, holder), holder, Time(0));
        lease.renew(requested_at);
        lease
    }

    pub fn inherit(record: Record, holder: ClientId, until: Time) -> Lease {
        let standing = Standing::HeldUntil(until);
        Lease {
            holder,
            standing,
            renewed_at: Time(until.0.saturating_sub(LEASE_SPAN.0)),
            has_foreign_writer: false,
            tenure: Tenure::default(),
            record,
        }
    }

    pub fn holder(&self) -> ClientId {
        self.holder
    }

    pub fn tenure(&self) -> &Tenure {
        &self.tenure
    }

    pub fn is_suspended(&self) -> bool {
        !matches!(self.standing, Standing::HeldUntil(_))
    }

    pub fn has_run_out(&self, now: Time) -> bool {
        matches!(self.standing, Standing::HeldUntil(until) if now >= until)
    }

    pub fn time_since_renewal(&self, now: Time) -> Duration {
        Duration::from_nanos(now.since(self.renewed_at).0)
    }

    pub fn next_step(&self, now: Time) -> LeaseStep {
        match self.standing {
            Standing::HeldUntil(until) => LeaseStep::Renew(until.since(now)),
            Standing::Lapsed => LeaseStep::Reclaim,
            Standing::Reclaimed => LeaseStep::Renew(LEASE_SPAN),
        }
    }

    /// A renewal does not revive a lapsed lease, since the leader may have answered it before a fence.
    pub fn renew(&mut self, requested_at: Time) {
        let until = match self.standing {
            Standing::HeldUntil(until) => until.max(requested_at + LEASE_SPAN),
            Standing::Reclaimed => requested_at + LEASE_SPAN,
            Standing::Lapsed => return,
        };
        self.standing = Standing::HeldUntil(until);
        self.renewed_at = requested_at;
        self.record.set_word(2, until.0);
    }

    pub fn lapse(&mut self) {
        self.standing = Standing::Lapsed;
        self.record.set_word(2, 0);
    }

    /// Returns whether the lease can go on with these writer ids.
    pub fn on_new_writer(&mut self, ids: WriterIds) -> bool {
        self.has_foreign_writer = !ids.belong_to(self.holder);
        !self.has_foreign_writer
    }

    /// Goes on under the id that the masters have named. A new id comes with new writer ids, so this fails only if
    /// a store has refused the writes of a holder that the masters have not fenced.
    pub fn reclaim(&mut self, journal: &Arc<Journal>, holder: ClientId) -> bool {
        if holder != self.holder {
            self.holder = holder;
            self.has_foreign_writer = false;
            self.record = record_of(journal, holder);
        }
        self.standing = Standing::Reclaimed;
        !self.has_foreign_writer
    }
}
