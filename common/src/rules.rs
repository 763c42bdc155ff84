//! The versions of the masters' state machine, and what each has added.
//!
//! A version defines what each log entry does to the state, placement included, and what the reply is.
//! Masters with different builds, and masters that start from Raft snapshots of different age, must reach the
//! same state. So a change of that behaviour is a new feature with an unreleased version, and entries before
//! it keep their old effect.

/// A state machine version. Configurations and messages have it as a number, under the name `rules`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rules(pub u16);

impl Rules {
    /// Whether this version has a feature.
    pub const fn has(self, feature: Feature) -> bool {
        self.0 >= feature.version()
    }
}

macro_rules! features {
    ($($(#[$doc:meta])+ $name:ident = $version:literal,)+) => {
        /// Something that a state machine version has added or changed. Versions 0 and 1 have none of these.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Feature {
            $($(#[$doc])+ $name,)+
        }

        impl Feature {
            /// The first version with this feature.
            pub const fn version(self) -> u16 {
                match self {
                    $(Feature::$name => $version,)+
                }
            }
        }

        impl Rules {
            /// The latest version that this build knows: that of the last feature.
            pub const LATEST: Rules = Rules(*[$($version),+].last().expect("there are features"));
        }
    };
}

features! {
    /// The masters accept `Mutation::Punch`.
    Punch = 2,
    /// The masters refuse an expired client with `Code::Forgotten`, and the client continues under a new id.
    ForgottenClients = 2,

    /// The masters answer `MasterRequest::Backup`.
    Backups = 3,
    /// The masters answer `MasterRequest::Health`, `Remaining` and `Space`.
    Health = 3,
    /// The masters accept `StoreRequest::Details`, `CheckLog` and `Mutation::Forget`.
    StoreDetails = 3,
    /// The masters accept `MasterRequest::ChangeMasters`.
    ChangeMasters = 3,
    /// The members of the Raft group are recorded with the ids of their data directories.
    MasterDirectories = 3,
    /// The masters accept `Mutation::Replace`, and a file that `Publish` replaces goes into the trash.
    Replace = 3,
    /// A refused change leaves the state as it was.
    RefusalsChangeNothing = 3,
    /// A label without a matching rack is refused, and new replicas follow the label of the file's
    /// directory.
    Labels = 3,
    /// A policy changes only the fields that it sets, and an empty one removes that of the directory.
    MergedPolicies = 3,
    /// A file may end with a hole that is longer than a chunk.
    LongHoles = 3,
    /// A report of a write sets the times that its writer saw, and a report of a length alone changes no
    /// times.
    WriterSetsTimes = 3,
    /// Chunks are shorter where a quota is almost used up.
    ShortChunks = 3,
    /// A chunk with too few live replicas to take writes is repaired.
    FrozenChunkRepair = 3,

    /// A cluster can have certificates.
    Certificates = 4,

    /// Clients can be limited to a directory, and the authority can be rotated.
    LimitedClients = 5,

    /// The masters delegate directories to mounts.
    Delegations = 6,

    /// The end of a rotation also ends all join tokens, and the masters still know afterwards which members
    /// have no certificate of the latest authority.
    RotationEndsTokens = 7,

    /// The masters accept `Mutation::Extend`.
    Extend = 8,
    /// The masters accept `Mutation::Overwriting`.
    Overwriting = 8,
    /// The masters interpret the POSIX ACLs in `ACL_XATTRS`.
    Acls = 8,
    /// New contents for an existing file can leave its owner, mode, attributes and other names as they are.
    KeepAttributes = 8,
    /// The trash keeps each deleted name, also if the file has others, and finds it by its old path after
    /// its directory was deleted, too.
    TrashKeepsNames = 8,

    /// The masters support objects and S3 keys.
    Objects = 9,
    /// The masters accept messages with optional trailing fields (`wire::Late`).
    LateFields = 9,

    /// There can be clients that cannot destroy snapshots or the trash.
    HistoryKeepers = 10,
    /// The masters accept `Mutation::Conditional` and changes with a deadline.
    Conditions = 10,
    /// The masters set `DESCRIBED`, and accept `Mutation::BeginWrite`.
    BeginWrite = 10,
    /// The masters accept `Mutation::AcceptSize`.
    AcceptSize = 10,
    /// The masters record how far the log of each store is durable.
    LogPositions = 10,
    /// Each write raises the change time, and replaces a modification time that is far ahead.
    WritesRaiseTimes = 10,
    /// A removed directory has a link count of 0.
    RemovedDirectoryLinks = 10,
    /// A file counts towards the quotas of all its names.
    LinkQuotas = 10,
    /// A client that is limited to a directory sees the trash entries from it even if they were deleted
    /// through a path that starts above it.
    TrashPathsFromAbove = 10,
    /// The deletion of a snapshot drops the unfinished forks that only it needed.
    AbandonedForks = 10,

    /// Delegations have `NAME_SEALS` and `ChangeKind::Link`, work under quotas, and can go to limited
    /// clients.
    WideDelegations = 11,
    /// `Mutation::Empty` also takes a file with several chunks.
    EmptySeveralChunks = 11,

    /// The deletion of a snapshot ends the clones in progress.
    EndedClones = 12,

    /// Chunks can be erasure-coded.
    Erasure = 13,
    /// `StoreRequest::Overwritten` changes the times of a file.
    Overwritten = 13,

    /// The writes of a mount that has lost its locks, or of a worker that has crashed, are refused by the
    /// stores.
    Fences = 14,
    /// A deleted file is kept until each mount has had the time to say that it has the file open.
    TrashGrace = 14,
    /// Quotas also count open deleted files, unfinished puts and extended attributes, and limit their trash.
    /// The masters accept `Mutation::BeginPut` and `Command::Reclaim`.
    Ledger = 14,
    /// Near a quota's limit, a new chunk may be as long as its file, up to half of the remaining quota.
    GrowingChunks = 14,
    /// Stores have labels of their own, and directories cold policies. Existing files can adopt a policy. The
    /// masters remember when the data of a file has last changed, if that differs from its change time.
    Tiers = 14,
    /// Placement ranks a store last if it has recently received far more new chunks than the average.
    ManyRecent = 14,
    /// A nearly full store blocks the delegation only of directories whose files could be placed on it.
    DelegationsBesideCrowdedStores = 14,
    /// The reply to `Mutation::ReportWrites` of a limited client names the files that were left out.
    BindingAnnouncements = 14,
    /// When `Mutation::Empty` frees a chunk, it may place the replacement on stores that are too full for
    /// other new chunks.
    EmptyUsesReserve = 14,
    /// `Mutation::FillHole` behind the sealed end of a file adds a hole up to there and an open chunk, both
    /// or neither.
    FillsBeyondEnd = 14,
    /// The leader chooses the store of a new replica, and a single log entry swaps the new replica for the
    /// old one.
    Planner = 14,
    /// A new chunk that would have too few replicas gets one on a drained server, unless that is empty
    /// already.
    DrainsFillIn = 14,
    /// A clone fails if its source was truncated meanwhile, since the stores may have dropped the removed
    /// data.
    TruncationEndsClone = 14,
    /// The masters keep events, and the load of the last day.
    Events = 14,
    /// The masters accept `Mutation::MaintainMaster`.
    MasterMaintenance = 14,
    /// In a cluster with more than 64 stores, placement compares only a sample of them.
    SampledPlacement = 14,
    /// A cluster can have 16,384 stores instead of 4,096.
    ManyStores = 14,
    /// Raft snapshots save the large tables in pages, and refer to unchanged ones in earlier files.
    Pages = 14,
    /// Snapshots have identities, holds and schedules, and can be compared. Directories can be mirrored.
    Mirrors = 14,
    /// Buckets can have lifecycle rules, and the masters accept `Deletion::EmptyTree`.
    Lifecycles = 14,
    /// A file with several names takes its policies from a directory that is not deleted.
    PoliciesOfLinks = 14,

    /// The masters accept `Condition::Holder`.
    HolderConditions = 15,
    /// The masters accept `Condition::Rights`.
    RightsConditions = 15,
    /// A chunk that wants more replicas than it has ever had remembers how many those were.
    WishedReplicas = 15,
    /// Old copies that no repair can use are deleted even while their chunk lacks a replica or strip, and
    /// none is deleted while too few replicas are live.
    NeedlessCopies = 15,
    /// The ownership of a file with several names follows a rename, and leaves a deleted tree. New contents
    /// get the policy of the directory in their path, but such a file never gets a lower replication.
    Homes = 15,
    /// A deleted tree goes into the trash if any of its directories has one, and so do the old contents of a
    /// file with several names.
    TrashOfAnyPolicy = 15,
    /// A chunk that adopts a lower replication stops asking for replicas that it never had.
    WithdrawnWishes = 15,
    /// The copy of a mirror is read-only, and the masters record when others disturb a transfer. A mirror takes
    /// no snapshot beside a rollback, and a rollback passes on the settings of deleted directories.
    GuardedTransfers = 15,
    /// A clone from a deleted snapshot is refused.
    NoClonesOfDeleted = 15,
    /// The masters keep the used space, the repairs and the busiest clients of each minute of the last day.
    Trends = 15,
    /// The masters accept `Mutation::SetPolicies`.
    AtomicPolicies = 15,
    /// The masters accept `Mutation::SetLifecycleWithForm`.
    LifecycleForms = 15,
    /// The masters accept `Mutation::DrainStore`.
    StoreDrains = 15,

    /// Clients, S3 keys and background work can have caps.
    Caps = 16,
    /// The masters remember the claims of silent clients, and accept `Mutation::ReclaimLocks`.
    LapsedClaims = 16,
    /// No quota refuses a step of a rollback.
    RollbacksPassQuotas = 16,
    /// What is restored resembles its original: `Mutation::Undelete` brings missing directories back as they
    /// were, and the masters accept `SnapshotChange::InheritStamp`, `InheritHome`, and `Inherit` of any writer.
    FaithfulRestores = 16,
    /// The masters accept `Mutation::Backups`.
    BackupRecords = 16,
    /// A store that is new or has moved gets no lease while its chunkserver is in service only at other IP addresses.
    OneHostPerServer = 16,
    /// New chunks avoid servers in maintenance.
    PromisedStopsAvoided = 16,
}
