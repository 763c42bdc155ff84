//! Delays a change until the mounts have dropped what it affects from their caches.
//! `master_core::leader::Invalidation` decides.

use super::Master;
use crate::leader::NotServing;
use crate::leader::cache_waits::CacheMark;
use common::Code;
use master_core::leader::{ChangeAuthor, Invalidation, InvalidationStep};
use master_core::{AffectedEntry, Command, Metadata};
use std::time::Duration;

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

        let invalidation = self
            .leader
            .decide(|leadership, _, now| Invalidation::begin(now, term, &mut leadership.caches, author));
        let mark = CacheMark::new(&self.leader, term, invalidation.number());

        loop {
            let progress = self.leader.cache_wakers.next_progress();
            let (step, woken) = self.leader.decide(|leadership, state, now| {
                let step = invalidation.advance(now, state, &mut leadership.caches, &places, &command);
                (step, leadership.caches.take_leases_to_wake())
            });
            self.leader.cache_wakers.wake_mounts(&woken);

            match step {
                InvalidationStep::Wait(wait) => {
                    let _ = tokio::time::timeout(Duration::from_nanos(wait.0), progress).await;
                }
                InvalidationStep::Propose(places) => return Ok(InvalidationProof { term, mark, places }),
                InvalidationStep::TimedOut => {
                    return Err(NotServing { code: Code::Unavailable, leader: None });
                }
                InvalidationStep::TermEnded => return Err(self.leader.not_serving()),
            }
        }
    }
}
