//! The reasons for which a primary admits no writes, and how they wait for each other. Each also waits until
//! the admitted writes are committed.
//!
//! | In progress | A write | A seal | A fork | The last round of a copy |
//! |---|---|---|---|---|
//! | Seal | Is refused | Shares it | Waits | Waits, unless the chunk is stuck |
//! | Fork | Waits | Waits | Waits, or shares it | Waits, unless the chunk is stuck |
//! | Last round | Waits | Waits | Waits | Replaces it, unless the masters were asked |
//! | Switch to strips | Waits | Waits | Waits | Waits |
//!
//! The switch begins only while nothing else is in progress.

use super::fork::PendingFork;
use super::joining::PendingJoin;
use crate::context::ReplyTo;

/// The operations in progress that pause writes.
#[derive(Clone, Debug, Default)]
pub(super) struct WritePauses {
    pub seal_waiters: Vec<ReplyTo>,
    pub forking: Option<Box<PendingFork>>,
    pub joining: Option<PendingJoin>,
    /// The masters were asked to switch to strips that contain this many bytes.
    pub switch_length: Option<u32>,
}

impl WritePauses {
    pub fn is_sealing(&self) -> bool {
        !self.seal_waiters.is_empty()
    }

    pub fn delays_seal(&self) -> bool {
        self.delays_write() || self.forking.is_some()
    }

    pub fn delays_fork(&self) -> bool {
        self.delays_write() || self.is_sealing()
    }

    pub fn delays_last_round(&self) -> bool {
        self.forking.is_some() || self.is_sealing() || self.switch_length.is_some()
    }

    /// Whether the switch from replicas to strips must wait for another operation.
    pub fn has_seal_fork_or_last_round(&self) -> bool {
        self.joining.is_some() || self.forking.is_some() || self.is_sealing()
    }

    pub fn delays_write(&self) -> bool {
        self.joining.is_some() || self.switch_length.is_some()
    }
}
