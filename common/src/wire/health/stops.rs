//! Planned stops of masters and chunkservers: whether a server can be stopped safely, and the announcement of
//! its downtime.

use crate::Principal;
use bincode::{Decode, Encode};

/// The action of a `MasterRequest::Stop`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum StopAction {
    /// Only check what stopping the server would cost.
    Check,
    /// Begin maintenance if the cost is at most `accepts`. From then on, checks of other servers count this
    /// server as down.
    Begin {
        /// Length of the maintenance in milliseconds.
        ms: u64,
        /// The highest cost that the caller accepts.
        accepts: StopCost,
    },
    /// End the server's maintenance.
    End,
}

/// The impact of stopping a server, in increasing order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum StopCost {
    /// Users would notice only a short pause.
    Nothing,
    /// Requests would wait for the server, and no later moment is better: it is the only master, or has
    /// chunks that are meant to have few replicas.
    Unavoidable,
    /// Requests would wait, because other servers are away or replicas are missing.
    Avoidable,
}

/// The leader's assessment of whether a server can be stopped safely.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StopVerdict {
    /// The master or chunkserver.
    pub who: Principal,
    /// Whether the server is in service. A master must also have caught up.
    pub is_up: bool,
    /// Remaining maintenance time in milliseconds; 0 if the server is not in maintenance.
    pub maintenance_ms: u64,
    /// Number of chunks with a replica on this server.
    pub chunks: u64,
    /// Number of chunks that would be unwritable or unreadable without this server.
    pub chunks_at_risk: u64,
    /// What stopping the server would cost.
    pub cost: StopCost,
    /// The reason for `cost`; empty if the stop costs nothing.
    pub why: String,
}

impl StopVerdict {
    /// Whether a caller that accepts this cost may stop the server.
    pub fn allows(&self, accepts: StopCost) -> bool {
        self.cost <= accepts
    }
}
