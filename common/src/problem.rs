//! The kinds of problems that health reports, in one table, and the things that can have a problem.
//!
//! Reports and stored events carry both as text, so that a build can show what only later builds know. Code
//! that decides by them parses that text here.
//!
//! A new problem needs a row in the table, a check that `HealthCheck::findings` calls
//! (`master/core/src/leader/health.rs`), and a line in `docs/health.md`. Its events, its metric and its place
//! on the dashboard follow from these. The rows are sorted by their quoted names.

use crate::{FileId, Principal, ServerId, StoreId};
use std::fmt;

/// How the event log says that a problem has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventWording {
    /// Each item has its own event, in which these words follow it. The items need a [`Subject`].
    PerItem(&'static str),
    /// There is one event, in which these words follow "3 chunks have".
    ChunksHave(&'static str),
    /// There is one event, with this sentence.
    Whole(&'static str),
}

/// Whether the items of a problem can contain paths of files or the load of clients, which not every visitor
/// may see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ItemContent {
    Paths,
    NoPaths,
}

macro_rules! problem_codes {
    ($($code:ident = $name:literal, $content:ident, $wording:ident($words:literal);)*) => {
        /// A kind of problem. Codes are ordered like their names.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum ProblemCode { $(#[doc = $name] $code,)* }

        impl ProblemCode {
            /// All codes that this build knows.
            pub const ALL: &'static [ProblemCode] = &[$(ProblemCode::$code,)*];

            /// The code with this name, if this build knows it.
            pub fn from_name(name: &str) -> Option<ProblemCode> {
                match name { $($name => Some(ProblemCode::$code),)* _ => None }
            }

            /// The name in reports, events and metrics. It never changes once it is released.
            pub const fn name(self) -> &'static str {
                match self { $(ProblemCode::$code => $name,)* }
            }

            /// How the event log says that this problem has begun.
            pub fn event_wording(self) -> EventWording {
                match self { $(ProblemCode::$code => EventWording::$wording($words),)* }
            }

            pub(crate) fn item_content(self) -> ItemContent {
                match self { $(ProblemCode::$code => ItemContent::$content,)* }
            }
        }
    };
}

problem_codes! {
    AddressLocal = "ADDRESS_LOCAL", NoPaths, Whole("servers have loopback addresses");
    BackupLate = "BACKUP_LATE", NoPaths, Whole("the scheduled backup of the metadata is late");
    ClocksDiffer = "CLOCKS_DIFFER", NoPaths, PerItem("");
    Corruption = "CORRUPTION", NoPaths, PerItem(" has had damaged copies");
    CorruptionStays = "CORRUPTION_STAYS", Paths, Whole("damaged copies cannot be replaced");
    DataLost = "DATA_LOST", Paths, ChunksHave("lost all replicas");
    DataUnavailable = "DATA_UNAVAILABLE", Paths, ChunksHave("no live replica");
    DiskErrors = "DISK_ERRORS", NoPaths, PerItem(" has had repeated errors of its disk");
    DiskFailed = "DISK_FAILED", NoPaths, PerItem(" is out of service because of its disk");
    DiskSlow = "DISK_SLOW", NoPaths, PerItem(" is slow or unreachable again and again");
    // Only an event. Reports have an incident for it, with the problems of the host's servers.
    HostDown = "HOST_DOWN", NoPaths, PerItem("");
    MastersDiffer = "MASTERS_DIFFER", NoPaths, PerItem(" has another state than the leader");
    MastersFew = "MASTERS_FEW", NoPaths, Whole("the failure of one master or host would stop the cluster");
    MastersOutdated = "MASTERS_OUTDATED", NoPaths, Whole("stores refuse the masters, which lack acknowledged changes");
    MasterBehind = "MASTER_BEHIND", NoPaths, PerItem(" runs, but does not keep up with the log");
    MasterDown = "MASTER_DOWN", NoPaths, PerItem(" does not answer");
    MasterFull = "MASTER_FULL", NoPaths, PerItem(" has a full disk");
    MirrorLate = "MIRROR_LATE", Paths, PerItem("");
    // Clients and the dashboard find this themselves, since only a leader makes reports.
    NoMajority = "NO_MAJORITY", NoPaths, Whole("the masters have no leader");
    OneReplica = "ONE_REPLICA", Paths, ChunksHave("a single live replica");
    Overloaded = "OVERLOADED", Paths, PerItem("");
    QuotaFull = "QUOTA_FULL", Paths, PerItem("");
    QuotaLow = "QUOTA_LOW", Paths, PerItem("");
    RacksFew = "RACKS_FEW", NoPaths, Whole("replicas have to share racks");
    RackCrowded = "RACK_CROWDED", NoPaths, Whole("racks have too many strips of a chunk");
    RackFull = "RACK_FULL", NoPaths, Whole("racks are nearly full");
    RepairStalled = "REPAIR_STALLED", NoPaths, ChunksHave("waited long for a repair");
    ReplicasDiffer = "REPLICAS_DIFFER", Paths, Whole("replicas have different data");
    ReplicasFew = "REPLICAS_FEW", NoPaths, Whole("the cluster has too few chunkservers");
    // Only an event. Reports leave these chunks out while their repair progresses.
    ReplicasMissing = "REPLICAS_MISSING", NoPaths, ChunksHave("too few live replicas");
    ScrubLate = "SCRUB_LATE", NoPaths, PerItem(" has not checked all its data in time");
    ServersFew = "SERVERS_FEW", NoPaths, Whole("too few servers are up for new chunks");
    ServersFlapping = "SERVERS_FLAPPING", NoPaths, PerItem(" is down again and again");
    ServersMerged = "SERVERS_MERGED", NoPaths, Whole("several hosts count as one chunkserver");
    SnapshotsMany = "SNAPSHOTS_MANY", NoPaths, Whole("few more snapshots can be taken");
    SpaceFull = "SPACE_FULL", NoPaths, Whole("no new chunk can be stored");
    SpaceLow = "SPACE_LOW", NoPaths, Whole("little space is left");
    StoreDown = "STORE_DOWN", NoPaths, PerItem(" is down");
    StoreNoDescriptors = "STORE_NO_DESCRIPTORS", NoPaths, PerItem(" is out of service for lack of file descriptors");
    StoreUnreachable = "STORE_UNREACHABLE", NoPaths, PerItem("");
    TransferStopped = "TRANSFER_STOPPED", Paths, PerItem("");
    VersionsMixed = "VERSIONS_MIXED", NoPaths, Whole("chunkservers have different versions");
}

impl ProblemCode {
    /// Whether the loss of any store can cause the problem, and the store's return or replacement ends it.
    pub fn follows_loss_of_store(self) -> bool {
        use ProblemCode::*;
        matches!(self, ReplicasMissing | RepairStalled | SpaceLow | RackFull)
    }

    /// Whether the problem says that a server or a disk has failed in the way of `cause`.
    pub fn is_symptom_of(self, cause: ProblemCode) -> bool {
        use ProblemCode::*;
        match cause {
            HostDown => matches!(self, StoreDown | MasterDown),
            DiskFailed => matches!(self, DiskFailed | DiskErrors | Corruption | StoreDown),
            _ => self == cause,
        }
    }

    /// Whether every cluster has the problem while it is being installed.
    pub fn is_of_installation(self) -> bool {
        use ProblemCode::*;
        matches!(self, MastersFew | ReplicasFew | ServersFew | RacksFew)
    }

    /// Whether the problem is that of a tenant's quota, and so no failure of the cluster.
    pub fn is_about_quota(self) -> bool {
        matches!(self, ProblemCode::QuotaFull | ProblemCode::QuotaLow)
    }
}

impl fmt::Display for ProblemCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// What has a problem. Events store it as their `object`, so its printed form never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Subject {
    Store(StoreId),
    /// A master or a chunkserver.
    Server(Principal),
    /// A directory by its id, which survives a rename.
    Directory(FileId),
    AllMasters,
    /// The links between clients and chunkservers.
    Network,
}

impl Subject {
    /// The subject that prints as `object`. `None` for other objects of events, such as paths and clients.
    pub fn parse(object: &str) -> Option<Subject> {
        let prefix = object.trim_end_matches(|c: char| c.is_ascii_digit());
        let number = &object[prefix.len()..];
        Some(match prefix {
            "s" => Subject::Store(StoreId(number.parse().ok()?)),
            "m" => Subject::Server(Principal::Master(number.parse().ok()?)),
            "cs" => Subject::Server(Principal::Server(ServerId(number.parse().ok()?))),
            "f" => Subject::Directory(FileId(number.parse().ok()?)),
            "masters" if number.is_empty() => Subject::AllMasters,
            "network" if number.is_empty() => Subject::Network,
            _ => return None,
        })
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Store(id) => write!(f, "{id}"),
            Subject::Server(server) => write!(f, "{server}"),
            Subject::Directory(id) => write!(f, "{id}"),
            Subject::AllMasters => f.write_str("masters"),
            Subject::Network => f.write_str("network"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_sorted_by_name_and_found_by_it() {
        assert!(ProblemCode::ALL.is_sorted_by_key(|code| code.name()));
        for code in ProblemCode::ALL {
            assert_eq!(ProblemCode::from_name(code.name()), Some(*code));
        }
        assert_eq!(ProblemCode::from_name("OF_A_LATER_BUILD"), None);
    }

    #[test]
    fn subjects_are_spelled_as_in_stored_events() {
        let stored = [
            ("s12", Subject::Store(StoreId(12))),
            ("m2", Subject::Server(Principal::Master(2))),
            ("cs3", Subject::Server(Principal::Server(ServerId(3)))),
            ("f40", Subject::Directory(FileId(40))),
            ("masters", Subject::AllMasters),
            ("network", Subject::Network),
        ];
        for (object, subject) in stored {
            assert_eq!(subject.to_string(), object);
            assert_eq!(Subject::parse(object), Some(subject));
        }
        for other in ["", "s", "/s1", "client1", "masters1"] {
            assert_eq!(Subject::parse(other), None);
        }
    }
}
