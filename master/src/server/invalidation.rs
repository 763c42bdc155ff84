//! Delays a change until the mounts have dropped what it affects from their caches.

use super::Master;
use crate::leader::NotServing;
use crate::leader::cache_waits::CacheMark;
use common::Code;
use master_core::leader::ChangeAuthor;
use master_core::{AffectedEntry, Command, Metadata};
use std::time::{Duration, Instant};

/// Longest interval between checks while a mutation waits for invalidations.
const RECHECK_INTERVAL: Duration = Duration::from_millis(5);
/// Timeout for invalidations. Cache leases expire sooner, so it is reached only if an earlier mutation is
/// stuck without a quorum. The client then retries.
const INVALIDATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Proof that all other mounts have invalidated the entries that a mutation affects.
pub struct InvalidationProof {
    pub term: u64,
    pub mark: CacheMark,
    /// The affected cache entries. `None` for a retry of a mutation that is already applied.
    pub places: Option<Vec<AffectedEntry>>,
}

impl Master {
    /// Asks mounts to invalidate the entries that a change affects, and waits for their acknowledgements or
    /// the expiry of their leases. `places` returns `None` if the change is already applied.
    pub async fn invalidate_caches(
        &self,
        author: Option<ChangeAuthor>,
        places: impl Fn(&Metadata) -> Option<Vec<AffectedEntry>>,
        command: impl Fn() -> Command,
    ) -> Result<InvalidationProof, NotServing> {
        let Some(term) = self.leader.begin_term_if_new() else { return Err(self.leader.not_serving()) };
        // A new leader may lack changes that have been acknowledged.
        self.leader.ensure_linearizable().await?;
        if let Some(left) = self.contacts.old_lease_time_left() {
            tokio::time::sleep(left).await;
        }

        let began = Instant::now();
        let number = self.leader.decide(|leadership, _, _| leadership.caches.begin_change(author));
        let mark = CacheMark::new(&self.leader, term, number);

        loop {
            let ended = self.leader.cache_wakers.next_progress();
            let (woken, wait, places) = self.leader.decide(|leadership, state, now| {
                if leadership.term() != term {
                    return (Default::default(), Err(()), None);
                }
                let places = places(state);
                let is_harmless = || state.has_no_effect(&command());
                let affected = places.clone().unwrap_or_default();
                let wait = leadership.caches.advance_change(now, number, state, affected, is_harmless);
                (leadership.caches.take_leases_to_wake(), Ok(wait.map(|until| until.since(now))), places)
            });
            self.leader.cache_wakers.wake_mounts(&woken);

            match wait {
                Err(()) => return Err(self.leader.not_serving()),
                Ok(None) => return Ok(InvalidationProof { term, mark, places }),
                Ok(Some(_)) if began.elapsed() > INVALIDATION_TIMEOUT => {
                    return Err(NotServing { code: Code::Unavailable, leader: None });
                }
                Ok(Some(wait)) => {
                    let wait = Duration::from_nanos(wait.0).min(RECHECK_INTERVAL);
                    let _ = tokio::time::timeout(wait, ended).await;
                }
            }
        }
    }
}
