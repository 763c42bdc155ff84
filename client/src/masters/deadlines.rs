//! Deadlines for mutations. A request can be delayed in the network for a minute, and would then undo its
//! caller's later changes. So the masters refuse a mutation after its deadline, and only then does the client
//! report an unknown outcome.
//!
//! Deadlines use the leader's clock, which the client reads periodically. If that clock is set back, or the
//! next leader's clock lags, by more than `CLOCK_SKEW_MARGIN`, the deadline is late by the excess.

use super::Masters;
use crate::support::backoff::FIRST_PAUSE;
use crate::{Error, Result};
use common::Code;
use common::wire::client_master::{Condition, MasterReply, MasterRequest, Mutation};
use futures::future::BoxFuture;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The masters refuse a change this long before its client gives up, since their clocks differ.
const CLOCK_SKEW_MARGIN: Duration = Duration::from_secs(1);
/// How long a reading of the leader's clock is used. Drift stays far below `CLOCK_SKEW_MARGIN`.
const CLOCK_READING_TTL: Duration = Duration::from_secs(60);
/// If the masters do not support deadlines, the client checks again after this time.
const UNSUPPORTED_TTL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct LeaderClock(Mutex<Option<ClockReading>>);

#[derive(Clone, Copy)]
struct ClockReading {
    /// Nanoseconds since 1970; `None` if the masters know no deadlines.
    time_ns: Option<i64>,
    /// When the answer arrived. The leader has read its clock before, so estimates are early, never late.
    received_at: Instant,
}

impl ClockReading {
    fn is_fresh(&self) -> bool {
        self.received_at.elapsed() < if self.time_ns.is_some() { CLOCK_READING_TTL } else { UNSUPPORTED_TTL }
    }

    /// A lower bound of the leader's clock at a later `moment`.
    fn time_ns_at(&self, moment: Instant) -> Option<i64> {
        let ahead_ns = i64::try_from(moment.saturating_duration_since(self.received_at).as_nanos());
        Some(self.time_ns?.saturating_add(ahead_ns.unwrap_or(i64::MAX)))
    }
}

impl LeaderClock {
    fn get(&self) -> Option<ClockReading> {
        self.0.lock().expect("never poisoned").filter(ClockReading::is_fresh)
    }

    fn set(&self, reading: Option<ClockReading>) {
        *self.0.lock().expect("never poisoned") = reading;
    }
}

impl Masters {
    /// Sends a mutation with a deadline (`Condition::Before`). After `Error::Unknown`, the mutation either is
    /// in the masters' log before all later changes, or never will be. Masters without `Feature::Conditions`
    /// get no deadline.
    pub fn mutate_with_deadline(self: &Arc<Self>, change: Mutation) -> BoxFuture<'_, Result<MasterReply>> {
        Box::pin(async move {
            let deadline = self.deadline();
            let last = deadline - CLOCK_SKEW_MARGIN.min(self.config.deadline / 4);
            loop {
                let Some(before_ns) = self.read_leader_clock(deadline).await?.time_ns_at(last) else {
                    return self.in_foreground(self.mutate_until(change, deadline)).await;
                };

                let timed = change.clone().only_if(Condition::Before(before_ns));
                match self.in_foreground(self.mutate_until(timed, deadline)).await {
                    // The leader's clock is ahead of the reading, or a restore has lowered the version.
                    Err(Error::Refused(refusal))
                        if matches!(refusal.code, Code::Busy | Code::UnknownVersion | Code::BadBody)
                            && Instant::now() + FIRST_PAUSE < last =>
                    {
                        self.leader_clock.set(None);
                        tokio::time::sleep(FIRST_PAUSE).await;
                    }
                    done => return done,
                }
            }
        })
    }

    async fn read_leader_clock(self: &Arc<Self>, deadline: Instant) -> Result<ClockReading> {
        if let Some(reading) = self.leader_clock.get() {
            return Ok(reading);
        }
        let time_ns = match self.in_foreground(self.ask_until(&MasterRequest::Time, deadline)).await {
            Ok(MasterReply::Time(time_ns)) => Some(time_ns),
            Ok(_) => return Err(Error::Unexpected("read the clock of the masters")),
            Err(error) if error.is_unsupported() => None,
            Err(error) => return Err(error),
        };
        let reading = ClockReading { time_ns, received_at: Instant::now() };
        self.leader_clock.set(Some(reading));
        Ok(reading)
    }
}
