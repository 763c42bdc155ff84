//! The load of each client. The leader counts the requests that it gets, and clients report what they
//! exchange with stores.

use crate::wire::Late;
use crate::{ChunkHandle, Principal, StoreId};
use bincode::{Decode, Encode};

/// Interval at which an active client reports its load, in milliseconds.
pub const ACTIVITY_REPORT_MS: u64 = 2000;
/// Length of the window over which the leader sums a client's load.
pub const CLIENT_LOAD_SECONDS: u64 = 6;
/// Most clients in a `MasterReply::Clients`.
pub const LISTED_CLIENTS_MAX: usize = 1000;
/// Most entries in `StreamWaits::stores`.
pub const STORE_WAITS_MAX: usize = 64;

/// Requests and bytes within some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct IoCounts {
    /// Requests to the masters.
    pub master_requests: u64,
    /// Requests to stores.
    pub store_requests: u64,
    /// Bytes of files that were read.
    pub read_bytes: u64,
    /// Bytes of files that were written, counted once rather than per replica.
    pub written_bytes: u64,
}

impl IoCounts {
    fn zip_with(self, other: IoCounts, combine: fn(u64, u64) -> u64) -> IoCounts {
        IoCounts {
            master_requests: combine(self.master_requests, other.master_requests),
            store_requests: combine(self.store_requests, other.store_requests),
            read_bytes: combine(self.read_bytes, other.read_bytes),
            written_bytes: combine(self.written_bytes, other.written_bytes),
        }
    }

    pub fn plus(self, other: IoCounts) -> IoCounts {
        self.zip_with(other, u64::saturating_add)
    }

    /// The increase of each counter since `earlier`.
    pub fn since(self, earlier: IoCounts) -> IoCounts {
        self.zip_with(earlier, u64::saturating_sub)
    }

    /// The bytes in both directions.
    pub fn bytes(self) -> u64 {
        self.read_bytes.saturating_add(self.written_bytes)
    }

    /// A score for ranking clients by load, in which 64 KiB count as one request.
    pub fn load_score(self) -> u64 {
        self.master_requests.saturating_add(self.store_requests).saturating_add(self.bytes() >> 16)
    }
}

/// The process of a client, as it describes itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Process {
    /// The program's name, without arguments.
    pub program: String,
    pub pid: u32,
    pub host: String,
    /// The client's version of Cairn.
    pub build: String,
}

/// A client's periodic report of its load.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Activity {
    pub process: Process,
    /// The load since the previous report. The leader ignores `master_requests`, since it counts them itself.
    pub counts: IoCounts,
    /// All builds that know this report accept late fields.
    pub waits: Late<StreamWaits>,
}

/// How long a client's streams have waited since its previous report. A stream is a chunk with unfinished
/// requests, and it waits from one answer to the next.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct StreamWaits {
    /// The time since the previous report.
    pub period_ms: u32,
    /// The entries with the most waiting.
    pub stores: Vec<StoreWait>,
}

/// The waits for the answers to a client's reads from one store, or to its writes that begin there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StoreWait {
    pub store: StoreId,
    /// For writes, the chunk with the longest wait. Its other replicas can be the cause. `None` for reads.
    pub written: Option<ChunkHandle>,
    /// The length of a typical wait. Each one counts by its length, so many short ones do not hide the long ones.
    pub typical_ms: u32,
    /// All waits together. Divided by the period, this is the number of streams.
    pub total_ms: u32,
    /// The `IoCounts::load_score` of the answered requests.
    pub load_score: u32,
}

/// The load of a process that is connected to the leader. Callers that have sent no `Activity` (short
/// commands, earlier builds) are merged by certificate and address.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ClientLoad {
    /// The subject of the client's certificate, if it has one.
    pub who: Option<Principal>,
    /// The client's registered name; empty without a certificate.
    pub name: String,
    /// The client's address, without the port.
    pub addr: String,
    pub process: Option<Process>,
    /// Number of open connections; 0 if the client has just disconnected.
    pub connections: u32,
    /// The load within the last `CLIENT_LOAD_SECONDS`.
    pub counts: IoCounts,
}

impl ClientLoad {
    /// The client's name, or a placeholder if it has no certificate.
    pub fn shown_name(&self) -> &str {
        if self.name.is_empty() { "(no certificate)" } else { &self.name }
    }

    /// The client's address and host name, for display.
    pub fn addr_and_host(&self) -> String {
        self.process.as_ref().map_or(self.addr.clone(), |process| format!("{} ({})", self.addr, process.host))
    }

    /// The program name and process id, for display.
    pub fn program(&self) -> String {
        self.process.as_ref().map_or("-".into(), |process| format!("{} [{}]", process.program, process.pid))
    }

    pub fn build(&self) -> &str {
        self.process.as_ref().map_or("-", |process| &process.build)
    }

    /// Master requests, store requests, bytes read and bytes written, each per second.
    pub fn rates(&self) -> [f64; 4] {
        let IoCounts { master_requests, store_requests, read_bytes, written_bytes } = self.counts;
        [master_requests, store_requests, read_bytes, written_bytes]
            .map(|n| n as f64 / CLIENT_LOAD_SECONDS as f64)
    }
}
