//! `Journal` owns what the masters remember about earlier entries: the answers to clients, the events and the
//! load for administrators, and the digest by which masters are compared.

pub(crate) mod answers;
pub(crate) mod events;
pub(crate) mod load;
mod restore;

use crate::Reply;
use answers::AnswerCache;
use events::Events;
use load::{LoadHistory, TrendHistory};

/// The digest is kept at each multiple of this many entries, so that masters can be compared.
pub const DIGEST_EVERY_ENTRIES: u64 = 256;

fn add_to_digest(digest: u64, reply: &Reply) -> u64 {
    let crc = common::checksum::crc32c(&common::wire::to_vec(reply)) as u64;
    (digest.rotate_left(7) ^ crc).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// What earlier entries have answered and reported.
#[derive(Clone, Debug, Default)]
pub struct Journal {
    clients: AnswerCache,
    events: Events,
    load_history: LoadHistory,
    trends: TrendHistory,
    /// The number of applied entries, and a digest of all replies to them. Equal on all masters.
    applied_entries: u64,
    digest: u64,
    /// Number of entries and digest at the last multiple of `DIGEST_EVERY_ENTRIES`.
    checkpoint_digest: (u64, u64),
}

impl Journal {
    pub(crate) fn clients(&self) -> &AnswerCache {
        &self.clients
    }

    pub(crate) fn clients_mut(&mut self) -> &mut AnswerCache {
        &mut self.clients
    }

    pub fn events(&self) -> &Events {
        &self.events
    }

    pub(crate) fn events_mut(&mut self) -> &mut Events {
        &mut self.events
    }

    pub fn trends(&self) -> &TrendHistory {
        &self.trends
    }

    pub(crate) fn trends_mut(&mut self) -> &mut TrendHistory {
        &mut self.trends
    }

    pub fn load_history(&self) -> &LoadHistory {
        &self.load_history
    }

    pub(crate) fn load_history_mut(&mut self) -> &mut LoadHistory {
        &mut self.load_history
    }

    pub(crate) fn applied_entries(&self) -> u64 {
        self.applied_entries
    }

    pub(crate) fn digest(&self) -> u64 {
        self.digest
    }

    /// Number of entries and digest at the last multiple of `DIGEST_EVERY_ENTRIES`.
    pub fn checkpoint_digest(&self) -> (u64, u64) {
        self.checkpoint_digest
    }

    /// Counts an applied entry, and adds its reply to the digest.
    pub(crate) fn count_entry(&mut self, reply: &Reply) {
        self.applied_entries += 1;
        self.digest = add_to_digest(self.digest, reply);
        if self.applied_entries.is_multiple_of(DIGEST_EVERY_ENTRIES) {
            self.checkpoint_digest = (self.applied_entries, self.digest);
        }
    }
}
