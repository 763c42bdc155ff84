//! Restores `Journal` from the parts of an encoded state.

use super::Journal;
use crate::state::parts::{Part, StateHeader};

impl Journal {
    pub(crate) fn take_head(&mut self, head: &StateHeader) {
        self.applied_entries = head.applied_entries;
        self.digest = head.digest;
        self.checkpoint_digest = head.checkpoint_digest;
    }

    /// Takes the rows of a part, or returns the part if it belongs to another owner.
    pub(crate) fn take_part(&mut self, part: Part) -> Option<Part> {
        match part {
            Part::Clients(list) => self.clients.restore(list),
            Part::Events(list) => list.into_iter().for_each(|recorded| self.events.put(recorded)),
            Part::OpenProblems(list) => self.events.restore_problems(list),
            Part::Trends(list) => self.trends.restore(list),
            Part::LoadHistory(list) => self.load_history.restore(list),
            other => return Some(other),
        }
        None
    }
}
