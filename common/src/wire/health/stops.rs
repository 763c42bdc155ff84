//! Planned stops of masters and chunkservers: whether the cluster can spare one, and the announcement of its downtime.

use crate::Principal;
use bincode::{Decode, Encode};

/// What a caller wants for one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum StopWish {
    /// Only the verdict.
    Ask,
    /// A maintenance, if the stop costs no more than this. From then on the server counts as down for all other verdicts.
    Begin {
        /// Its length in milliseconds.
        ms: u64,
        /// The highest cost that the caller accepts.
        accepts: StopCost,
    },
    /// The end of its maintenance.
    End,
}

/// What the stop of a server would cost, from the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum StopCost {
    /// Users would notice only a short pause.
    Nothing,
    /// Requests would wait for the server, and no later moment is better: it is the only master, or has chunks that are meant
    /// to have few replicas.
    Unavoidable,
    /// Requests would wait, because other servers are away or replicas are missing.
    Avoidable,
}

/// Whether the cluster can spare a server.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StopVerdict {
    /// The master or chunkserver.
    pub who: Principal,
    /// Whether it is in service. A master must also have caught up.
    pub is_up: bool,
    /// What is left of its maintenance, in milliseconds; 0 without one.
    pub left_ms: u64,
    /// Number of chunks of which it has a replica.
    pub chunks: u64,
    /// Number of these chunks that would be unwritable or unreadable without it.
    pub at_risk: u64,
    /// What its stop would cost.
    pub cost: StopCost,
    /// The reason for that cost; empty if there is none.
    pub why: String,
}

impl StopVerdict {
    /// Whether a caller that accepts this cost may stop the server.
    pub fn allows(&self, accepts: StopCost) -> bool {
        self.cost <= accepts
    }
}
