//! What the masters keep of each minute beside its load: used space, repairs and the busiest clients.

use super::clients::IoCounts;
use bincode::{Decode, Encode};

/// Most clients in a `MinuteTrend`.
pub const BUSY_CLIENTS_MAX: usize = 4;

/// Space, repairs and clients in one minute.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MinuteTrend {
    /// Bytes in use on all stores that are not declared lost.
    pub used_bytes: u64,
    /// Bytes that were copied for new replicas.
    pub copied_bytes: u64,
    /// The highest number of chunks that had too few live replicas.
    pub under_replicated: u64,
    /// The busiest first.
    pub clients: Vec<BusyClient>,
}

/// The load that all processes with one certificate and one address have caused in a minute.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct BusyClient {
    /// The client's registered name; empty without a certificate.
    pub name: String,
    /// The client's address, without the port.
    pub addr: String,
    /// The program of the busiest connection; empty if it has not described itself.
    pub program: String,
    pub counts: IoCounts,
}
