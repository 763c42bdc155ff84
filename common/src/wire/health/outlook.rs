//! What holds without some disks, servers or hosts, and the words in which commands and the dashboard say it.

use crate::StoreId;
use crate::units::format_bytes;
use bincode::{Decode, Encode};

/// Maximum number of disks, of hosts and of racks in an answer. The leader sends those whose loss is the worst.
pub const IMPACTS_PER_KIND_MAX: usize = 1000;

/// Parts of a cluster that are stopped or lost together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Absence {
    /// The stores. A chunkserver is absent if all its stores are.
    pub stores: Vec<StoreId>,
    /// The ids of the masters.
    pub masters: Vec<u64>,
}

/// What an [`Impact`] is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum PartKind {
    /// The stores on one device.
    Disk,
    /// The masters and chunkservers with one address.
    Host,
    /// The hosts of a rack.
    Rack,
    /// An [`Absence`] that the caller has named.
    Chosen,
}

impl PartKind {
    /// The kind in one word.
    pub fn text(self) -> &'static str {
        match self {
            PartKind::Disk => "disk",
            PartKind::Host => "host",
            PartKind::Rack => "rack",
            PartKind::Chosen => "chosen",
        }
    }
}

/// Whether the other stores could make up for a loss. Sizes are estimated from the use of the stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum RepairOutlook {
    /// The stores can take the replicas without becoming nearly full.
    Possible {
        /// The bytes of further files after which they no longer can.
        headroom_bytes: u64,
    },
    /// The space suffices only if each replica goes to the right store.
    Tight,
    /// The stores would become nearly full.
    NoSpace {
        /// The disk space that they lack.
        missing_bytes: u64,
    },
    /// Each replica or strip needs a server of its own, and too few would be left.
    NoServer,
}

/// What holds without a part of the cluster. Servers on which the cluster cannot rely now count as absent, too.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Impact {
    /// The kind of the part.
    pub kind: PartKind,
    /// The name of the part. Empty for [`PartKind::Chosen`].
    pub name: String,
    /// Whether the other masters are a majority.
    pub has_majority: bool,
    /// The chunks with a replica or strip on the part. If nothing is absent, all chunks.
    pub chunks: u64,
    /// Those of `chunks` that no other store has.
    pub lost: u64,
    /// Those of `chunks` that only unreliable stores have.
    pub unreadable: u64,
    /// Those of `chunks` that can be read, but whose writers have to wait for another replica.
    pub unwritable: u64,
    /// Those of `chunks` that belong to deleted files, lack a replica while stores are full, and keep two others.
    pub thinned_trash: u64,
    /// The fewest replicas that one of `chunks` has left. A coded chunk counts as one replica more than the strips
    /// that it can still lose.
    pub replicas_left: Option<u8>,
    /// False if the loss leaves too few servers for new chunks.
    pub takes_new_chunks: bool,
    /// Whether the missing replicas can be made again.
    pub repair: RepairOutlook,
    /// The first unreliable servers that add to the cost, each as a sentence: `cs2 is in maintenance`.
    pub doubts: Vec<String>,
}

impl Impact {
    /// Whether all reads and writes go on.
    pub fn is_harmless(&self) -> bool {
        self.has_majority && self.takes_new_chunks && self.lost + self.unreadable + self.unwritable == 0
    }

    /// A key that is higher for a worse loss.
    pub fn badness(&self) -> impl Ord + use<> {
        let repair = match self.repair {
            RepairOutlook::Possible { headroom_bytes } => (0, u64::MAX - headroom_bytes),
            RepairOutlook::Tight => (1, 0),
            RepairOutlook::NoSpace { missing_bytes } => (2, missing_bytes),
            RepairOutlook::NoServer => (3, 0),
        };
        (self.lost, !self.has_majority, self.unreadable, self.unwritable, !self.takes_new_chunks, repair)
    }

    /// What users would notice, as a clause.
    pub fn effect(&self) -> String {
        let chunks = |count: u64, what: &str| {
            (count > 0).then(|| format!("{count} {} {what}", if count == 1 { "chunk" } else { "chunks" }))
        };
        let costs = [
            chunks(self.lost, "would be lost"),
            (!self.has_majority).then(|| "the masters would have no majority".into()),
            chunks(self.unreadable, "would have no reliable replica"),
            chunks(self.unwritable, "could be read, but not written"),
            (!self.takes_new_chunks).then(|| "no new chunk could be stored".into()),
        ];
        let costs: Vec<String> = costs.into_iter().flatten().collect();
        match (&costs[..], self.replicas_left) {
            ([], Some(left @ 2..)) => format!("reads and writes go on, with at least {left} replicas"),
            ([], _) => "reads and writes go on".into(),
            _ if self.doubts.is_empty() => costs.join("; "),
            _ => format!("{} ({})", costs.join("; "), self.doubts.join(", ")),
        }
    }

    /// Whether the loss could be repaired, as a clause.
    pub fn repair_text(&self) -> String {
        match self.repair {
            _ if self.lost > 0 => "the lost chunks need a backup".into(),
            RepairOutlook::Possible { headroom_bytes: u64::MAX } => "nothing has to be copied".into(),
            RepairOutlook::Possible { headroom_bytes } => {
                format!("a repair fits until {} more are stored", format_bytes(headroom_bytes))
            }
            RepairOutlook::NoSpace { missing_bytes } => {
                format!("a repair needs {} more disk space", format_bytes(missing_bytes))
            }
            RepairOutlook::Tight => "the space for a repair is tight".into(),
            RepairOutlook::NoServer => "a repair needs another server".into(),
        }
    }
}
