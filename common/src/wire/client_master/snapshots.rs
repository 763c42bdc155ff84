//! Identities, holds and schedules of snapshots, and what the masters record for mirrors.

use crate::wire::path::PathBytes;
use crate::{ClientId, ClusterId, FileId};
use bincode::{Decode, Encode};
use std::fmt;

/// Maximum number of holds on one snapshot.
pub const HOLDS_MAX: usize = 8;
/// Maximum number of mirrors of one directory.
pub const MIRRORS_MAX: usize = 16;
/// A transfer counts as stopped if its receiver has sent no change for this time.
pub const TRANSFER_SILENCE_MS: u64 = 20_000;
/// The name of a received snapshot until its receiver has checked it.
pub const UNCHECKED_SNAPSHOT: &[u8] = b".unchecked";

/// Snapshots with the same identity have the same contents, in whatever cluster they are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SnapshotId(pub u128);

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// A directory of any cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct SiteId {
    pub cluster: ClusterId,
    pub directory: FileId,
}

impl SiteId {
    /// The peer of a mirror whose process has never reached it. Such a record only makes health warn.
    pub const UNREACHED: SiteId = SiteId { cluster: ClusterId(0), directory: FileId(0) };

    /// How the names of the snapshots of a mirror between two directories begin, in either direction.
    pub fn snapshot_prefix(self, other: SiteId) -> String {
        let pair = crate::wire::to_vec(&(self.min(other), self.max(other)));
        format!("mirror-{:08x}-", crate::checksum::crc32c(&pair))
    }
}

impl fmt::Display for SiteId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.cluster, self.directory)
    }
}

/// Whether a mirror has taken the snapshot for its own use. Its deletion is routine, and no event.
pub fn is_snapshot_of_mirror(name: &[u8]) -> bool {
    let rest = name.strip_prefix(b"mirror-").and_then(|rest| rest.split_at_checked(8));
    name == UNCHECKED_SNAPSHOT
        || rest.is_some_and(|(pair, time)| pair.iter().all(u8::is_ascii_hexdigit) && time.starts_with(b"-"))
}

/// How often a schedule takes a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Interval {
    Hourly,
    Daily,
    Weekly,
}

impl Interval {
    pub const ALL: [Interval; 3] = [Interval::Hourly, Interval::Daily, Interval::Weekly];

    pub fn name(self) -> &'static str {
        ["hourly", "daily", "weekly"][self as usize]
    }

    /// The number of the hour, day or week of a time, in UTC. Weeks begin on Monday.
    pub fn number_at(self, wall_ns: i64) -> i64 {
        /// The year 1970 began on a Thursday.
        const HOURS_SINCE_MONDAY: i64 = 3 * 24;
        let hours = wall_ns.div_euclid(3_600_000_000_000) + HOURS_SINCE_MONDAY;
        hours.div_euclid([1, 24, 7 * 24][self as usize])
    }
}

/// How many snapshots of each of `Interval::ALL` are kept. With 0, none is taken or deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Schedule(pub [u16; 3]);

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let used = Interval::ALL.into_iter().zip(self.0).filter(|(_, count)| *count > 0);
        let parts: Vec<String> =
            used.map(|(interval, count)| format!("{count} {}", interval.name())).collect();
        f.write_str(&if parts.is_empty() { "none".into() } else { parts.join(", ") })
    }
}

/// An entry of the list of schedules.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DirectorySchedule {
    pub directory: FileId,
    pub path: PathBytes,
    pub schedule: Schedule,
}

/// The part that a directory plays in a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum MirrorRole {
    Source,
    Copy,
    /// A former copy, which refuses streams from its former source until that has become its copy.
    Promoted,
}

impl MirrorRole {
    pub fn name(self) -> &'static str {
        ["source", "copy", "promoted"][self as usize]
    }
}

/// A mirror as one of its two directories knows it. The snapshots that it names are held.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Mirror {
    pub role: MirrorRole,
    pub peer: SiteId,
    /// The other directory as the user has named it; at most 255 bytes.
    pub peer_name: String,
    /// The time between two transfers; 0 if they are started by hand.
    pub period_ms: u64,
    /// The number of the latest snapshot that both sides have.
    pub latest: Option<u64>,
    /// At the source: the number of the snapshot that is being sent.
    pub goal: Option<u64>,
    /// When the mirror began, or `latest` last changed, in nanoseconds since 1970. The masters set it.
    pub since_ns: i64,
}

/// How much of a stream is durable at its receiver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct StreamPosition {
    /// The number of complete changes.
    pub changes: u64,
    /// The file of the next change has its data up to this offset.
    pub offset: u64,
    /// A digest of the complete changes, by which a resumed stream proves that it is the same.
    pub digest: u64,
}

/// A transfer into a directory that has begun and not ended. Its base is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct UnfinishedTransfer {
    /// The fence that stops the receiver. Limited clients see 0.
    pub receiver: ClientId,
    /// The number of the snapshot on which the transfer builds; `None` if the directory was empty.
    pub base: Option<u64>,
    /// `None` if the directory has to be rolled back to the base.
    pub goal: Option<SnapshotId>,
    pub position: StreamPosition,
    /// Whether the masters or the receiver have found changes of others.
    pub is_disturbed: bool,
}

/// The start of the name of a snapshot that keeps what a rollback replaces.
pub const DIVERGED_PREFIX: &str = "diverged-";

impl UnfinishedTransfer {
    /// The goal of a rollback that keeps no snapshot of the present state.
    pub const UNDONE_GOAL: SnapshotId = SnapshotId(0);

    /// The number of the snapshot to which the directory is being rolled back, if it is.
    pub fn rolls_back_to(&self) -> Option<u64> {
        self.base.filter(|_| self.goal.is_none_or(|goal| goal == Self::UNDONE_GOAL))
    }
}

/// The mirrors of a directory. Clients replace it as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MirrorState {
    /// Increases with each change. A change that names another version is refused with `ConditionFailed`.
    pub version: u64,
    pub mirrors: Vec<Mirror>,
    pub transfer: Option<UnfinishedTransfer>,
}

impl MirrorState {
    pub fn is_copy(&self) -> bool {
        self.mirrors.iter().any(|mirror| mirror.role == MirrorRole::Copy && mirror.peer != SiteId::UNREACHED)
    }

    /// Whether the directory is the copy of a mirror, or a stream or a rollback is being applied to it.
    pub fn receives(&self) -> bool {
        self.transfer.is_some() || self.is_copy()
    }

    /// The numbers of the snapshots that are held. Some may have been deleted by force.
    pub fn held(&self) -> impl Iterator<Item = u64> {
        let of_mirrors = self.mirrors.iter().flat_map(|mirror| [mirror.latest, mirror.goal]);
        of_mirrors.chain(self.transfer.map(|transfer| transfer.base)).flatten()
    }
}

/// Makes `UNCHECKED_SNAPSHOT` the copy of another snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Adoption {
    pub name: Vec<u8>,
    pub identity: SnapshotId,
    pub taken_ns: i64,
    /// Whether the directory's snapshot with this name is deleted, and passes on its holds.
    pub replaces: bool,
}

/// Why the mirrors of a directory change, for the event log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum MirrorEvent {
    Began,
    Promoted,
    Ended,
    RollsBack,
}

/// A change of the snapshots of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum SnapshotChange {
    /// Protects a snapshot from deletion, for `ms` milliseconds or until the hold is released.
    Hold {
        snapshot: Vec<u8>,
        hold: String,
        ms: Option<u32>,
    },
    Release {
        snapshot: Vec<u8>,
        hold: String,
    },
    /// Deletes a snapshot even if it is held.
    DeleteByForce {
        snapshot: Vec<u8>,
    },
    Schedule(Schedule),
    Mirrors {
        state: MirrorState,
        adoption: Option<Adoption>,
        event: Option<MirrorEvent>,
    },
    /// Gives a directory that a restore has made the settings of its original, an inode of a snapshot: its
    /// policies while it is empty, and its quota when it is filled.
    Inherit {
        from: FileId,
        is_filled: bool,
    },
    /// Gives a put that has no data yet the policy of its original, a file of a snapshot, unless that would
    /// take replicas from it.
    InheritStamp {
        file: FileId,
        from: FileId,
    },
    /// Follows a further name that a restore has given to a file in the directory. That becomes the file's home
    /// if it was the original's. Without an original, the file gets at least the replicas that it asks for.
    InheritHome {
        file: FileId,
        from: Option<OriginalName>,
    },
}

/// A file of a snapshot, and a directory of that snapshot in which it has a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct OriginalName {
    pub file: FileId,
    pub directory: FileId,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SnapshotDetails {
    pub number: u64,
    pub name: Vec<u8>,
    pub identity: SnapshotId,
    /// When the snapshot or its original was taken, in nanoseconds since 1970.
    pub taken_ns: i64,
    /// The names of its holds. That of mirrors and transfers is `mirror`.
    pub holds: Vec<String>,
}

/// The snapshots of one directory in the order of their numbers, with their schedule and mirrors.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct DirectorySnapshots {
    pub snapshots: Vec<SnapshotDetails>,
    pub schedule: Schedule,
    pub state: MirrorState,
}

impl DirectorySnapshots {
    pub fn named(&self, name: &[u8]) -> Option<&SnapshotDetails> {
        self.snapshots.iter().find(|snapshot| snapshot.name == name)
    }

    pub fn numbered(&self, number: u64) -> Option<&SnapshotDetails> {
        self.snapshots.iter().find(|snapshot| snapshot.number == number)
    }

    pub fn identified(&self, identity: SnapshotId) -> Option<&SnapshotDetails> {
        self.snapshots.iter().find(|snapshot| snapshot.identity == identity)
    }
}

/// A mirror as `cairn mirror status` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MirrorStatus {
    pub directory: FileId,
    pub path: PathBytes,
    pub mirror: Mirror,
    /// The name of the latest snapshot that both sides have.
    pub latest: Option<Vec<u8>>,
    /// The age of that snapshot, or else of the mirror.
    pub age_ms: u64,
    /// Whether a transfer has begun and not ended.
    pub is_unfinished: bool,
}

impl MirrorStatus {
    /// Whether the latest complete copy is older than three periods.
    pub fn is_late(&self) -> bool {
        self.mirror.period_ms > 0 && self.age_ms > self.mirror.period_ms.saturating_mul(3)
    }
}
