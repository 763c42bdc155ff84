//! The cluster, the load and the fault of a run, and how a seed chooses them.

use common::limits::{CHUNK_BYTES_MAX, REPLICATION_DEFAULT};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

pub(super) const MIB: u64 = 1 << 20;
/// The streams of a seed write for about this time, unless that is more than `VOLUME_MIB_MAX`.
const WRITING_S: u64 = 10;
const VOLUME_MIB_MAX: u64 = 512;
/// A seed with a fault has no more streams than can make one write each in this time. A write whose primary
/// fails may be repeated only for `CLIENT_RETRY_MS`, so in longer queues its outcome stays unknown.
const FAULTY_ROUND_S_MAX: u64 = 60;
pub(super) const SLOW_DIVISOR: u64 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The process ends, and its host refuses connections.
    Killed,
    /// The host sends and acknowledges nothing more.
    PowerLost,
    /// The process stands still, while its kernel takes data until the buffers are full.
    HungProcess,
    HungDisk,
    /// The link, or the disk, carries 1/`SLOW_DIVISOR` of what other stores can take.
    SlowLink,
    SlowDisk,
}

impl Fault {
    pub const STOPS: [Fault; 4] = [Fault::Killed, Fault::PowerLost, Fault::HungProcess, Fault::HungDisk];
    pub const SLOWDOWNS: [Fault; 2] = [Fault::SlowLink, Fault::SlowDisk];
}

/// A scenario of `cairn sim`.
#[derive(Clone, Copy)]
pub struct Scenario {
    pub name: &'static str,
    pub description: &'static str,
    pub plan_of_seed: fn(u64) -> Plan,
}

pub const SCENARIOS: [Scenario; 3] = [
    Scenario {
        name: "load",
        description: "up to 1000 clients fill links of 10 Mbit/s to 25 Gbit/s, or the disks; no faults",
        plan_of_seed: Plan::healthy,
    },
    Scenario {
        name: "load-faults",
        description: "like load, but one store is killed, loses power or hangs, or its disk hangs",
        plan_of_seed: Plan::faulty,
    },
    Scenario {
        name: "load-slow-store",
        description: "like load, but the link or the disk of one store slows down to a twentieth",
        plan_of_seed: Plan::slowed,
    },
];

#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub seed: u64,
    pub link_mbit_per_s: u64,
    pub disk_mb_per_s: u64,
    pub stores: u32,
    /// Each client has a host of its own, and a program that makes small calls.
    pub clients: u64,
    /// The programs that write a file and read it back. They are dealt out to the clients.
    pub streams: u64,
    pub stream_mib: u64,
    /// The calls that a stream makes at a time.
    pub depth: u64,
    /// Whether the streams wait for each other before they read.
    pub reads_together: bool,
    pub fault: Option<Fault>,
}

impl Plan {
    pub fn healthy(seed: u64) -> Plan {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut pick = |values: &[u64]| values[rng.random_range(0..values.len())];
        let plan = Plan {
            seed,
            link_mbit_per_s: pick(&[10, 50, 100, 400, 1000, 10_000, 25_000]),
            disk_mb_per_s: pick(&[30, 60, 125, 500, 3000]),
            stores: pick(&[3, 3, 4, 6, 12]) as u32,
            clients: pick(&[1, 2, 4, 16, 64, 250, 1000]),
            streams: pick(&[4, 16, 64, 64, 256, 1000]),
            stream_mib: 1,
            depth: pick(&[2, 4, 16]),
            reads_together: pick(&[0, 1]) == 1,
            fault: None,
        };
        let volume_mib = (WRITING_S * plan.write_bytes_per_s() / MIB).min(VOLUME_MIB_MAX);
        Plan { stream_mib: (volume_mib / plan.streams).clamp(1, CHUNK_BYTES_MAX / MIB), ..plan }
    }

    pub fn faulty(seed: u64) -> Plan {
        let plan = Plan::healthy(seed);
        let streams = plan.streams.min(FAULTY_ROUND_S_MAX * plan.write_bytes_per_s() / MIB);
        Plan { streams, fault: Some(Fault::STOPS[seed as usize % Fault::STOPS.len()]), ..plan }
    }

    pub fn slowed(seed: u64) -> Plan {
        Plan { fault: Some(Fault::SLOWDOWNS[seed as usize % Fault::SLOWDOWNS.len()]), ..Plan::faulty(seed) }
    }

    pub(super) fn link_bytes_per_s(&self) -> u64 {
        self.link_mbit_per_s * 1_000_000 / 8
    }

    pub(super) fn disk_bytes_per_s(&self) -> u64 {
        self.disk_mb_per_s * 1_000_000
    }

    pub(super) fn store_bytes_per_s(&self) -> u64 {
        self.link_bytes_per_s().min(self.disk_bytes_per_s())
    }

    /// What the links and disks allow the streams together.
    fn write_bytes_per_s(&self) -> u64 {
        let of_stores = self.store_bytes_per_s() * u64::from(self.stores) / u64::from(REPLICATION_DEFAULT);
        of_stores.min(self.link_bytes_per_s() * self.clients.min(self.streams))
    }

    fn stream_bytes(&self) -> u64 {
        self.streams * self.stream_mib * MIB
    }

    /// The time that links and disks need for the writes of the streams.
    pub fn ideal_ms(&self) -> u64 {
        self.stream_bytes() * 1000 / self.write_bytes_per_s()
    }

    /// The useful bytes after which the store fails. The streams have four times their length of them.
    pub(super) fn bytes_before_fault(&self) -> u64 {
        self.stream_bytes() * (self.seed % 13 + 1) / 4
    }
}
