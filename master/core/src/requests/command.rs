//! The contents of the masters' log. Entries contain variants by number, so new ones are only added at the
//! end.

use bincode::{Decode, Encode};
use common::wire::access::Applicant;
use common::wire::caps::{Cap, Capped};
use common::wire::chunk_master::{Register, ReplicaRemoval, StoreDetails, StoreReply};
use common::wire::client_master::snapshots::Interval;
use common::wire::client_master::{MasterReply, Mutation};
use common::wire::figures::MinuteLoad;
use common::wire::figures::trends::MinuteTrend;
use common::wire::health::events::EventNote;
use common::wire::objects::Deletion;
use common::wire::s3_keys::NewS3Key;
use common::wire::strips::JobReport;
use common::{
    ChunkHandle, ClientId, ClientNumber, Epoch, ErasureCode, FileId, Lockable, Principal, PublicKey, Refusal,
    RequestId, Secret, ServerId, SessionId, StoreId,
};

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LogCommand {
    /// Time of the log's clock when the leader proposed the entry, in nanoseconds.
    pub log_time_ns: u64,
    /// The leader's wall clock, nanoseconds since 1970. Only times that users see depend on it.
    pub wall_ns: i64,
    /// A random number from the leader, so that all masters make the same choices.
    pub salt: u64,
    pub command: Command,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Command {
    /// A client changes metadata, exactly once.
    Mutate {
        /// Identifies the request, also when it is repeated.
        request: RequestId,
        /// The client's lowest unanswered request. Older answers can be forgotten.
        lowest: u64,
        mutation: Mutation,
    },
    /// A store registers and gets a lease.
    Register(Register),
    /// The lease of a store has ended: it expired by the leader's clock, or the process is proved dead.
    StoreDown {
        store: StoreId,
        /// The lease that has ended. A newer lease of the store is not affected.
        session: SessionId,
    },
    /// Capacity and use of the disks of stores, as they reported them.
    Usage {
        /// Store, capacity in bytes, used bytes.
        stores: Vec<(StoreId, u64, u64)>,
    },
    /// A store confirms that it has durably removed or deleted replicas.
    Confirmed { store: StoreId, session: SessionId, removals: Vec<ReplicaRemoval> },
    /// Starts a new epoch of a chunk.
    Reconfigure {
        handle: ChunkHandle,
        /// The epoch that this is based on. If the chunk has another one, nothing changes, and the reply is
        /// its configuration.
        epoch: Epoch,
        remove: Vec<StoreId>,
        /// The new primary. By default the present one stays if it can; otherwise another live replica is
        /// chosen.
        primary: Option<StoreId>,
    },
    /// Fixes the length of a chunk.
    Seal { handle: ChunkHandle, epoch: Epoch, length: u64 },
    /// Begins an attempt to add a replica to a chunk, on a store that this entry chooses.
    BeginRepair { handle: ChunkHandle, epoch: Epoch },
    /// Ends an attempt that has failed.
    EndRepair { handle: ChunkHandle, attempt: u64 },
    /// A store has copied a chunk completely, and becomes a replica.
    Join { handle: ChunkHandle, epoch: Epoch, replica: StoreId, attempt: u64 },
    /// Removes a replica, which its store then deletes: it does not match its checksums, or belongs to a deleted file
    /// and takes the last space of its store.
    Condemn { handle: ChunkHandle, epoch: Epoch, store: StoreId },
    /// Deletes what has expired, in bounded steps.
    Expire {
        before: ExpiryCutoffs,
        /// Maximum number of inodes to delete.
        budget: u32,
    },
    /// Marks a replica or strip of a chunk to be replaced.
    Move { handle: ChunkHandle, epoch: Epoch, from: StoreId },
    /// Ends a move that is not possible. The chunk stays where it is.
    EndMove { handle: ChunkHandle },
    /// Marks a store as suspected although it has a lease, or removes that mark.
    Suspect { store: StoreId, suspected: bool },
    /// A primary is about to write to a chunk that a snapshot may need unchanged.
    Fork { handle: ChunkHandle, epoch: Epoch },
    /// All replicas have created a fork.
    Forked { handle: ChunkHandle, epoch: Epoch, to: ChunkHandle, length: u64 },
    /// A client with lock delegations loses them: it has been silent for too long, or the stores enforce its
    /// fence.
    EndLocks { holder: ClientId },
    /// All masters know this state machine version: it applies from here on.
    Rules { number: u16 },
    /// A store reports its host, directory and disk.
    StoreDetails { store: StoreId, details: StoreDetails },
    /// Like `Register`, from a chunkserver with a certificate. Masters accept it with
    /// `Feature::Certificates`.
    RegisterBy { server: ServerId, register: Register },
    /// Changes certificates, tokens or rights. Masters accept it with `Feature::Certificates`.
    Access(AccessCommand),
    /// Like `Mutate`, from a client that is limited to a directory. Access is checked when the
    /// entry is applied, so that no rename comes between. Masters accept it with `Feature::Certificates`.
    MutateFor {
        client: ClientNumber,
        /// Identifies the request, also when it is repeated.
        request: RequestId,
        /// The client's lowest unanswered request. Older answers can be forgotten.
        lowest: u64,
        mutation: Mutation,
    },
    /// A client with delegations of directories has been silent for too long, and loses them. Masters accept
    /// it with `Feature::Delegations`.
    EndDelegations { holder: ClientId },
    /// A store reports how far its log is durable. Masters accept it with `Feature::LogPositions`.
    StorePosition { store: StoreId, session: SessionId, position: u64 },
    /// Begins a job for a chunk in a new epoch. Masters accept it with `Feature::Erasure`.
    Recode { handle: ChunkHandle, epoch: Epoch, plan: JobPlan },
    /// A store reports the end of its task in a coding job. The last report switches the chunk to its new
    /// stores.
    Recoded {
        handle: ChunkHandle,
        /// The epoch in which the store got its task.
        epoch: Epoch,
        store: StoreId,
        report: JobReport,
    },
    /// A sealed chunk was overwritten, so the times of its file change. Masters accept it with
    /// `Feature::Overwritten`.
    Overwritten { handle: ChunkHandle },
    /// A client with lock delegations has been silent for too long, and is fenced. Masters accept it with
    /// `Feature::Fences`.
    Fence { holder: ClientId },
    /// Begins an attempt to add a replica on a store that the leader has chosen. Masters accept it with
    /// `Feature::Planner`.
    Copy {
        handle: ChunkHandle,
        epoch: Epoch,
        target: StoreId,
        /// The replica that is removed when the new one joins. It may only be the primary if the chunk wants
        /// a single replica; then a later entry removes it.
        replaces: Option<StoreId>,
    },
    /// Deletes trash and unfinished puts early. Masters accept it with `Feature::Ledger`.
    Reclaim(Reclaim),
    /// A store has another label than before. Masters accept it with `Feature::Tiers`.
    StoreLabel {
        store: StoreId,
        /// Empty if the store has no label.
        label: String,
    },
    /// Records an event. Masters accept `Event` and `Load` with `Feature::Events`.
    Event(Box<NewEvent>),
    /// Records the load of the last minute.
    Load(MinuteLoad),
    /// Takes a snapshot if the directory's schedule still asks for it, and nothing below the directory is
    /// delegated. Masters accept it with `Feature::Mirrors`.
    ScheduledSnapshot { directory: FileId, interval: Interval, name: Vec<u8> },
    /// Deletes expired objects and uploads, if the bucket still has this revision of its lifecycle rules. Masters
    /// accept it with `Feature::Lifecycles`.
    ExpireObjects { bucket: FileId, revision: u64, deletions: Vec<Deletion> },
    /// Records space, repairs and clients of the last minute. Masters accept it with `Feature::Trends`.
    Trend(MinuteTrend),
    /// A client is about to be told that a lapsed claim is free, so that claim must not come back. Masters accept
    /// it with `Feature::LapsedClaims`.
    ForgetLapsedClaims { of: Lockable },
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NewEvent {
    pub note: EventNote,
    /// The affected path. Limited clients see the event if the path is within their directory.
    pub path: Option<Vec<u8>>,
    /// The `Mutate` or `MutateFor` that the event describes. The event is only recorded if this entry applies
    /// the change, so no crash separates the two, and a retry adds no second event.
    /// `Mutation::SetPolicies` is wrapped once for each setting, and the innermost event is recorded first.
    pub change: Option<Command>,
}

/// The trash and puts that the leader has chosen to delete early, because a quota or a store needs the space.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Reclaim {
    /// Only files that were deleted or last renewed before this log time are purged. Open deleted files and
    /// puts whose last report is older no longer count towards quotas.
    pub cutoff_ns: u64,
    /// Entries of the trash: the log time of the deletion, and the inode.
    pub trash: Vec<(u64, FileId)>,
    /// The unnamed files of abandoned puts.
    pub puts: Vec<FileId>,
}

/// The kind of a coding job, and the stores that the leader has chosen for it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum JobPlan {
    /// Replaces the chunk's replicas by strips.
    Encode {
        code: ErasureCode,
        /// The secondary that must compute the same label as the primary.
        witness: StoreId,
        /// The store of each strip.
        stores: Vec<StoreId>,
    },
    /// Rebuilds one strip, on another store or in place.
    Rebuild { position: u8, store: StoreId },
    /// Replaces the chunk's strips by replicas.
    Decode {
        /// The stores of the new replicas, the primary first.
        stores: Vec<StoreId>,
        /// Whether a writer waits.
        is_urgent: bool,
    },
}

impl JobPlan {
    /// The stores that build something for a chunk, each with the handle of its strip or replica.
    pub fn targets(&self, handle: ChunkHandle) -> Vec<(StoreId, ChunkHandle)> {
        match self {
            JobPlan::Encode { stores, .. } => stores.iter().copied().zip(handle.strips()).collect(),
            JobPlan::Rebuild { position, store } => vec![(*store, handle.strip((*position).into()))],
            JobPlan::Decode { stores, .. } => stores.iter().map(|store| (*store, handle)).collect(),
        }
    }
}

/// Cutoffs in log time. Anything older has expired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ExpiryCutoffs {
    /// Trash that was deleted before this.
    pub trash_ns: u64,
    /// Files that have no name yet, and that nobody has written to since.
    pub uploads_ns: u64,
    /// Files that have lost their name, and that no client has asked to keep since.
    pub orphans_ns: u64,
    /// Clients that have changed nothing since.
    pub clients_ns: u64,
}

/// Log entries about certificates.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum AccessCommand {
    /// Founds a cluster: sets its certificate authority and first members.
    Found {
        authority: AuthorityKey,
        /// The members whose certificates the authority has signed already.
        members: Vec<InitialMember>,
    },
    /// Gives a new member its number. The answer is a `Certificate` without the certificate itself, which the
    /// leading master signs.
    Admit {
        applicant: Applicant,
        /// The join token (SHA-256 of its secret), unless an administrator asks.
        token: Option<[u8; 32]>,
    },
    MakeToken {
        /// SHA-256 of the token's secret.
        hash: [u8; 32],
        /// Whether the token also admits masters.
        masters: bool,
    },
    /// A chunkserver passes a store on to another one.
    HandOver {
        /// The store's uuid.
        store: u128,
        from: ServerId,
        to: ServerId,
    },
    Remove {
        who: Principal,
    },
    /// Adds an authority, which signs from now on. The earlier ones stay trusted.
    Rotate {
        authority: AuthorityKey,
    },
    /// Ends trust in all authorities but the latest.
    FinishRotation,
    /// Sets whether callers without a certificate are served, too. An open cluster accepts this entry
    /// before `Found`, and it has no effect until then.
    SetPermissive {
        on: bool,
    },
    /// Certifies a chunkserver that runs without a certificate, under its existing id.
    Enroll {
        /// 128 random bits of the chunkserver, as in `Register`.
        server_uuid: u128,
        key: PublicKey,
        name: String,
    },
    /// Adds a secret from which the keys for capabilities are made.
    AddSecret {
        secret: Secret,
    },
    /// Chunkservers and clients have shown certificates of the latest authority. Masters accept it with
    /// `Feature::LimitedClients`.
    Renewed {
        authority: PublicKey,
        members: Vec<Principal>,
    },
    /// During a rotation: a master has made a new key. Masters accept it with `Feature::LimitedClients`.
    ReplaceKey {
        master: u64,
        key: PublicKey,
    },
    /// Adds an S3 key. Masters accept it with `Feature::Objects`.
    AddS3Key(NewS3Key),
    /// Replaces or removes a cap. Masters accept it with `Feature::Caps`, that of background work also in an open
    /// cluster.
    SetCap {
        of: Capped,
        cap: Cap,
    },
}

/// The key pair of a certificate authority.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AuthorityKey {
    /// The public key, by which members verify certificates.
    pub public: PublicKey,
    pub private: Secret,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct InitialMember {
    /// The member. A client becomes an administrator.
    pub who: Principal,
    pub key: PublicKey,
    /// The unique name of a client, or the host of a server.
    pub name: String,
}

impl Command {
    /// The change that an `Event` wraps, or else this command.
    pub fn without_event(&self) -> &Command {
        match self {
            Command::Event(event) => event.change.as_ref().map_or(self, Command::without_event),
            _ => self,
        }
    }

    /// The number of the client's request, if a client has requested this.
    pub fn request(&self) -> Option<RequestId> {
        match self.without_event() {
            Command::Mutate { request, .. } | Command::MutateFor { request, .. } => Some(*request),
            _ => None,
        }
    }

    /// The client that made this change, if other mounts must learn of it.
    pub(crate) fn author(&self) -> Option<ClientId> {
        match self {
            Command::Overwritten { .. } | Command::ExpireObjects { .. } => Some(NO_CLIENT),
            _ => self.request().map(|request| request.client),
        }
    }
}

/// The author of a change that no client made, so that it is reported to all mounts.
pub(crate) const NO_CLIENT: ClientId = ClientId(0);

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Reply {
    Client(MasterReply),
    Store(StoreReply),
}

pub(crate) fn refuse_store(refusal: Refusal) -> StoreReply {
    StoreReply::Refused { refusal, leader: None }
}
