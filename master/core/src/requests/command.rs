//! The contents of the masters' log. Entries contain variants by number, so new ones are only added at the
//! end.

use crate::{AccessCommand, ExpiredBefore};
use bincode::{Decode, Encode};
use common::wire::chunk_master::{Register, ReplicaRemoval, StoreDetails, StoreReply};
use common::wire::client_master::{MasterReply, Mutation};
use common::{ChunkHandle, ClientId, ClientNumber, Epoch, Refusal, RequestId, ServerId, SessionId, StoreId};

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LogCommand {
    /// Time of the log's clock when the leader proposed the entry, in nanoseconds.
    pub stamp_ns: u64,
    /// The leader's wall clock, nanoseconds since 1970. Only times that users see depend on it.
    pub wall_ns: i64,
    /// A random number from the leader, so that all masters make the same choices.
    pub salt: u64,
    /// What the entry does.
    pub command: Command,
}

/// What an entry does.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Command {
    /// A client changes metadata, exactly once.
    Mutate {
        /// Identifies the request, also when it is repeated.
        request: RequestId,
        /// The client's lowest unanswered request. Older answers can be forgotten.
        lowest: u64,
        /// The change.
        mutation: Mutation,
    },
    /// A store registers and gets a lease.
    Register(Register),
    /// The lease of a store has ended: it expired by the leader's clock, or the process is proved dead.
    StoreDown {
        /// The store.
        store: StoreId,
        /// The lease. It may have a newer one, which stays.
        session: SessionId,
    },
    /// Capacity and use of the disks of stores, as they reported them.
    Usage {
        /// Store, capacity in bytes, used bytes.
        stores: Vec<(StoreId, u64, u64)>,
    },
    /// A store has carried out instructions, durably.
    Confirmed {
        /// The store.
        store: StoreId,
        /// Its lease.
        session: SessionId,
        /// The instructions.
        removals: Vec<ReplicaRemoval>,
    },
    /// Starts a new epoch of a chunk.
    Reconfigure {
        /// The chunk.
        handle: ChunkHandle,
        /// The epoch that this is based on. If the chunk has another one, nothing changes, and the reply is
        /// its configuration.
        epoch: Epoch,
        /// Replicas to remove.
        remove: Vec<StoreId>,
        /// The new primary. By default the present one stays if it can; otherwise another live replica is
        /// chosen.
        primary: Option<StoreId>,
    },
    /// Fixes the length of a chunk.
    Seal {
        /// The chunk.
        handle: ChunkHandle,
        /// Its epoch.
        epoch: Epoch,
        /// Length in bytes.
        length: u64,
    },
    /// Begins an attempt to add a replica to a chunk.
    BeginRepair {
        /// The chunk.
        handle: ChunkHandle,
        /// Its epoch.
        epoch: Epoch,
    },
    /// Ends an attempt that has failed.
    EndRepair {
        /// The chunk.
        handle: ChunkHandle,
        /// The attempt.
        attempt: u64,
    },
    /// A store has copied a chunk completely, and becomes a replica.
    Join {
        /// The chunk.
        handle: ChunkHandle,
        /// Its epoch.
        epoch: Epoch,
        /// The store.
        replica: StoreId,
        /// The attempt that it belongs to.
        attempt: u64,
    },
    /// A replica does not match its checksums. It is removed, and its store deletes it.
    Condemn {
        /// The chunk.
        handle: ChunkHandle,
        /// Its epoch.
        epoch: Epoch,
        /// The store with the corrupt replica.
        store: StoreId,
    },
    /// Deletes what has expired, in bounded steps.
    Expire {
        /// Everything older than this has expired.
        before: ExpiredBefore,
        /// Most inodes to delete.
        budget: u32,
    },
    /// Begins to move a replica of a chunk to a better place.
    Move {
        /// The chunk.
        handle: ChunkHandle,
        /// Its epoch.
        epoch: Epoch,
        /// The store that the replica leaves.
        from: StoreId,
    },
    /// Ends a move that is not possible. The chunk stays where it is.
    EndMove {
        /// The chunk.
        handle: ChunkHandle,
    },
    /// Marks a store as suspected although it has a lease, or removes that mark.
    Suspect {
        /// The store.
        store: StoreId,
        /// Whether it is suspected.
        suspected: bool,
    },
    /// A primary is about to write to a chunk that a snapshot may need unchanged.
    Fork {
        /// The chunk.
        handle: ChunkHandle,
        /// Its epoch.
        epoch: Epoch,
    },
    /// All replicas have created a fork.
    Forked {
        /// The chunk.
        handle: ChunkHandle,
        /// Its epoch.
        epoch: Epoch,
        /// The fork.
        to: ChunkHandle,
        /// Its length in bytes.
        length: u64,
    },
    /// A client with lock delegations has been silent for too long, and loses them.
    EndLocks {
        /// The client.
        holder: ClientId,
    },
    /// All masters know this state machine version: it applies from here on.
    Rules {
        /// The version.
        number: u16,
    },
    /// A store reports its host, directory and disk.
    StoreDetails {
        /// The store.
        store: StoreId,
        /// What it reports.
        details: StoreDetails,
    },
    /// Like `Register`, from a chunkserver with a certificate. Masters accept it from state machine version
    /// `ACCESS_RULES` on.
    RegisterBy {
        /// The chunkserver.
        server: ServerId,
        /// The store.
        register: Register,
    },
    /// Changes certificates, tokens or rights. Masters accept it from state machine version `ACCESS_RULES`
    /// on.
    Access(AccessCommand),
    /// Like `Mutate`, from a client that is limited to a directory. Whether it may do this is judged when the
    /// entry is applied, so that no rename comes between. Masters accept it from state machine version
    /// `ACCESS_RULES` on.
    MutateFor {
        /// The client.
        client: ClientNumber,
        /// Identifies the request, also when it is repeated.
        request: RequestId,
        /// The client's lowest unanswered request. Older answers can be forgotten.
        lowest: u64,
        /// The change.
        mutation: Mutation,
    },
    /// A client with delegations of directories has been silent for too long, and loses them. Masters accept it from
    /// state machine version `DELEGATION_RULES` on.
    EndDelegations {
        /// The client.
        holder: ClientId,
    },
    /// A store reports how far its log is durable. Masters accept it from state machine version `POSITION_RULES` on.
    StorePosition {
        /// The store.
        store: StoreId,
        /// Its lease.
        session: SessionId,
        /// The position in its log.
        position: u64,
    },
}

impl Command {
    /// The number of the client's request, if a client has requested this.
    pub fn request(&self) -> Option<RequestId> {
        match self {
            Command::Mutate { request, .. } | Command::MutateFor { request, .. } => Some(*request),
            _ => None,
        }
    }
}

/// The answer to an entry.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Reply {
    /// For a client.
    Client(MasterReply),
    /// For a chunkserver.
    Store(StoreReply),
}

pub(crate) fn refuse_store(refusal: Refusal) -> StoreReply {
    StoreReply::Refused { refusal, leader: None }
}
