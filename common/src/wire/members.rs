//! Messages about the group of masters and changes of it.

use bincode::{Decode, Encode};

/// The identity of a master.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MasterIdentity {
    /// The master's id.
    pub id: u64,
    /// The random id of the master's data directory; `None` if it was created by a build without such ids.
    pub directory: Option<u128>,
    /// The address in the master's configuration.
    pub listen: String,
    /// The leading master, as far as this one knows.
    pub leader: Option<u64>,
    /// The master's wall clock, in nanoseconds since 1970.
    pub wall_ns: i64,
    /// The members of the master's Raft group; empty if it has not joined one yet.
    pub members: Vec<KnownMaster>,
}

/// A member of the group of masters, as recorded by the group.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct KnownMaster {
    pub id: u64,
    pub addr: String,
    /// The random id of the master's data directory, once the group has recorded it.
    pub directory: Option<u128>,
}

/// A change of the group of masters.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum MasterChange {
    /// Adds a master. It votes as soon as it has caught up.
    Add { id: u64, addr: String },
    /// Removes a master.
    Remove { id: u64 },
    /// Changes the address of a master.
    Move {
        id: u64,
        /// The new address.
        addr: String,
    },
    /// Makes another master the leader.
    Lead { id: u64 },
}

/// What one master says of itself, also while there is no leader.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MasterVitals {
    /// The name of the master's machine; empty for a client that is limited to a directory.
    pub host: String,
    /// Whether the master leads, and a majority takes its log entries.
    pub leads_majority: bool,
    /// `None` if the master knows of no contact with a majority, as in a new cluster.
    pub contact: Option<MajorityContact>,
}

/// A master's contact with a majority: it leads one, or reaches a master that does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MajorityContact {
    /// Milliseconds since the last contact, which may have been before the master's start.
    pub silent_ms: u64,
    /// The last time without contact that was longer than an election.
    pub last_gap: Option<ContactGap>,
}

/// A time in which a master had no contact with a majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ContactGap {
    /// Milliseconds since the last contact before the gap.
    pub began_ms_ago: u64,
    /// Milliseconds since the first contact after the gap; 0 while it lasts.
    pub ended_ms_ago: u64,
}
