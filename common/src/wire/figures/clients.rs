//! The load of each client. The leader counts the requests that it gets, and clients report what they exchange with stores.

use crate::Principal;
use bincode::{Decode, Encode};

/// A client that reads or writes reports that at this interval, in milliseconds.
pub const ACTIVITY_MS: u64 = 2000;
/// The leader adds up the load of this many seconds.
pub const CLIENT_LOAD_SECONDS: u64 = 6;
/// Most clients in a `MasterReply::Clients`.
pub const LISTED_CLIENTS_MAX: usize = 1000;

/// Requests and bytes within some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Counts {
    /// Requests to the masters.
    pub master_requests: u64,
    /// Requests to stores.
    pub store_requests: u64,
    /// Bytes of files that were read.
    pub read_bytes: u64,
    /// Bytes of files that were written, without their further replicas.
    pub written_bytes: u64,
}

impl Counts {
    fn with(self, other: Counts, combine: fn(u64, u64) -> u64) -> Counts {
        Counts {
            master_requests: combine(self.master_requests, other.master_requests),
            store_requests: combine(self.store_requests, other.store_requests),
            read_bytes: combine(self.read_bytes, other.read_bytes),
            written_bytes: combine(self.written_bytes, other.written_bytes),
        }
    }

    /// The sum of both.
    pub fn plus(self, other: Counts) -> Counts {
        self.with(other, u64::saturating_add)
    }

    /// What was counted since these earlier counts.
    pub fn since(self, earlier: Counts) -> Counts {
        self.with(earlier, u64::saturating_sub)
    }

    /// The bytes in both directions.
    pub fn bytes(self) -> u64 {
        self.read_bytes.saturating_add(self.written_bytes)
    }

    /// One figure by which clients are compared. It counts 64 KiB like a request.
    pub fn weight(self) -> u64 {
        self.master_requests.saturating_add(self.store_requests).saturating_add(self.bytes() >> 16)
    }
}

/// The process of a client, as it describes itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Process {
    /// The name of its program, without arguments.
    pub program: String,
    /// Its id on its machine.
    pub pid: u32,
    /// The name of that machine.
    pub host: String,
    /// The version of its build of Cairn.
    pub build: String,
}

/// A report of a client.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Activity {
    /// The process that sends the report.
    pub process: Process,
    /// What it has done since its last report. The leader ignores `master_requests`, since it counts them itself.
    pub counts: Counts,
}

/// A process that is connected to the leader. The callers with one certificate and address that have not described
/// themselves count as one: those are short commands, and earlier builds.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ClientLoad {
    /// The client in its certificate, if it has one.
    pub who: Option<Principal>,
    /// The name of that client.
    pub name: String,
    /// Its address, without the port.
    pub addr: String,
    /// Its description.
    pub process: Option<Process>,
    /// The number of its connections. It is 0 if they have just ended.
    pub connections: u32,
    /// What it has done within `CLIENT_LOAD_SECONDS`.
    pub counts: Counts,
}

impl ClientLoad {
    /// Its name, or what stands for that.
    pub fn shown_name(&self) -> &str {
        if self.name.is_empty() { "(no certificate)" } else { &self.name }
    }

    /// Its address, and the name of its machine.
    pub fn place(&self) -> String {
        self.process.as_ref().map_or(self.addr.clone(), |process| format!("{} ({})", self.addr, process.host))
    }

    /// Its program, and the id of its process.
    pub fn program(&self) -> String {
        self.process.as_ref().map_or("-".into(), |process| format!("{} [{}]", process.program, process.pid))
    }

    /// The version of its build.
    pub fn build(&self) -> &str {
        self.process.as_ref().map_or("-", |process| &process.build)
    }

    /// Its requests to masters and to stores, and the bytes that it reads and writes, each per second.
    pub fn rates(&self) -> [f64; 4] {
        let Counts { master_requests, store_requests, read_bytes, written_bytes } = self.counts;
        [master_requests, store_requests, read_bytes, written_bytes]
            .map(|n| n as f64 / CLIENT_LOAD_SECONDS as f64)
    }
}
