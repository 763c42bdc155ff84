//! Messages about certificates, join tokens and the rights of clients. `MasterRequest::Access` and
//! `MasterReply::Access` carry them.

use super::Caller;
use super::objects::S3Key;
use super::s3_keys::{NewS3Key, S3KeyItem};
use crate::{ClientNumber, FileId, Principal, PublicKey, Secret, ServerId};
use bincode::{Decode, Encode};

/// The version of `Feature::Certificates`.
pub const ACCESS_RULES: u16 = crate::Feature::Certificates.version();

/// The version of `Feature::LimitedClients`.
pub const LIMITS_RULES: u16 = crate::Feature::LimitedClients.version();

/// The version of `Feature::HistoryKeepers`.
pub const HISTORY_RULES: u16 = crate::Feature::HistoryKeepers.version();

/// Maximum number of clients with a certificate.
pub const CLIENTS_MAX: usize = 65_536;

/// What a client may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Rights {
    /// The directory to which it is limited; `FileId::ROOT` for the whole tree.
    pub root: FileId,
    /// Whether it may change files and names.
    pub write: bool,
    /// Whether it may administer the cluster.
    pub admin: bool,
}

/// What an applicant wants to be.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Role {
    /// A master.
    Master {
        /// Its number in the Raft group; by default the masters choose one.
        id: Option<u64>,
    },
    /// A chunkserver.
    Server {
        /// The uuids of the stores that its data directories contain already.
        stores: Vec<u128>,
    },
    /// A client.
    Client {
        /// What it may do.
        rights: Rights,
        /// After this time, in milliseconds of the masters' clock, it may do nothing any more.
        ms: Option<u64>,
    },
    /// A client that reads and writes, and gets the secrets of the S3 keys within its directory. Masters
    /// accept it with `Feature::Objects`.
    Gateway {
        /// The directory to which it is limited; `FileId::ROOT` for the whole tree.
        root: FileId,
        /// After this time, in milliseconds of the masters' clock, it may do nothing any more.
        ms: Option<u64>,
    },
    /// A client that reads and writes, but cannot destroy snapshots or the trash. Masters accept it with `Feature::HistoryKeepers`.
    HistoryKeeper {
        /// The directory to which it is limited; `FileId::ROOT` for the whole tree.
        root: FileId,
        /// After this time, in milliseconds of the masters' clock, it may do nothing any more.
        ms: Option<u64>,
    },
}

impl Role {
    /// What it may do, if it is a client.
    pub fn rights(&self) -> Option<Rights> {
        match self {
            Role::Master { .. } | Role::Server { .. } => None,
            Role::Client { rights, .. } => Some(*rights),
            Role::Gateway { root, .. } | Role::HistoryKeeper { root, .. } => {
                Some(Rights { root: *root, write: true, admin: false })
            }
        }
    }
}

/// A request for a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Applicant {
    /// Its public key. If a request is repeated with the same key, the answer names the same member.
    pub key: PublicKey,
    /// What it wants to be.
    pub role: Role,
    /// For administrators: the name of a client, which is unique, or the host of a server.
    pub name: String,
}

/// Requests to the leading master.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum AccessRequest {
    /// An administrator requests a certificate for another member.
    Admit {
        /// The other member.
        applicant: Applicant,
    },
    /// A host with a join token requests a certificate. It is the only request that needs none.
    Join {
        /// The token's secret.
        secret: Secret,
        /// The host.
        applicant: Applicant,
    },
    /// Requests a new certificate for the caller's own key.
    Certify,
    /// Makes a join token. The administrator's command has chosen its secret.
    MakeToken {
        /// SHA-256 of the secret.
        hash: [u8; 32],
        /// Whether it also admits masters.
        masters: bool,
    },
    /// A disk has moved to another machine: the caller, which has the disk's certificate, passes the store on.
    HandOver {
        /// The store's uuid.
        store: u128,
        /// The chunkserver that will register it.
        to: ServerId,
    },
    /// A page of the members.
    Members {
        /// Begin after this one.
        after: Option<Principal>,
    },
    /// Removes a member. The answer comes when no server serves it any more.
    Remove {
        /// The member.
        who: Principal,
    },
    /// Makes a new authority. Members fetch new certificates by themselves.
    Rotate,
    /// Ends trust in all authorities but the latest. The masters refuse while a chunkserver or client has not shown
    /// a certificate of that one.
    FinishRotation,
    /// The leading master of an open cluster asks another master to join it and get a certificate. Each master
    /// judges this alone, and obeys only while its cluster has no authority.
    Close {
        /// The authority that the cluster is about to get.
        authority: PublicKey,
    },
    /// A chunkserver that runs without a certificate requests one under the number that it has. Masters accept
    /// it in a permissive cluster.
    Enroll {
        /// 128 random bits of the chunkserver, as in `Register`.
        server_uuid: u128,
        /// Its public key.
        key: PublicKey,
        /// Its host, for administrators.
        name: String,
    },
    /// Sets whether callers need certificates. The answer comes when all stores know it.
    SetSecurity {
        /// If not, the cluster is permissive: callers without a certificate are served, too.
        required: bool,
    },
    /// Asks who is connected to the leading master without a certificate.
    PlainCallers,
    /// Like `FinishRotation`, also if chunkservers or clients have no certificate of the latest authority yet.
    /// They lose their access.
    FinishRotationAnyway,
    /// During a rotation, a master gives the leading one its new public key.
    ReplaceKey {
        /// The key.
        key: PublicKey,
    },
    /// Adds an S3 key. Masters accept it with `Feature::Objects`.
    AddS3Key(NewS3Key),
    /// A gateway requests a page of the S3 keys within its directory, with their secrets.
    S3Keys {
        /// Begin after this one.
        after: Option<ClientNumber>,
    },
    /// A page of the S3 keys, without their secrets.
    S3KeyItems {
        /// Only those that this gateway gets.
        known_to: Option<ClientNumber>,
        /// Begin after this one.
        after: Option<ClientNumber>,
    },
    /// Asks which clients are gateways.
    Gateways,
    /// Asks which clients cannot destroy history.
    HistoryKeepers,
}

/// What a client may do at the stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum StoreRight {
    /// Read all chunks.
    Read,
    /// Read and write all chunks.
    Write,
    /// Only what a capability allows.
    Capability,
}

/// Which callers a store serves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct AccessList {
    /// Increases with each change.
    pub version: u64,
    /// Whether callers without a certificate are served, too.
    pub is_permissive: bool,
    /// All clients with a certificate.
    pub clients: Vec<(ClientNumber, StoreRight)>,
    /// Chunkservers whose certificate was removed.
    pub removed: Vec<ServerId>,
    /// Masters whose certificate was removed.
    pub removed_masters: Vec<u64>,
    /// The keys by which this store checks capabilities, each with the number of the masters' secret.
    pub keys: Vec<(u8, Secret)>,
}

/// The latest form of the rules in `AccessList` that this build enforces. A store reports it with each
/// heartbeat. With 1 it enforces everything but `StoreRight::Capability`, and refuses such clients. With 2 it
/// serves them by their capabilities.
pub const ACCESS_LIST_FORM: u16 = 2;

/// The first form with which a store checks capabilities.
pub const CAPABILITY_FORM: u16 = 2;

/// Most clients or chunkservers in one `StoreRequest::ReportAccess`.
pub const REPORTED_MEMBERS_MAX: usize = 4096;

// The list must fit into an answer of 1 MiB. A client takes up to 6 bytes.
const _: () = assert!(CLIENTS_MAX * 6 < 512 * 1024);

/// A member, as administrators see it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MemberItem {
    /// The member.
    pub who: Principal,
    /// Its public key.
    pub key: PublicKey,
    /// The name of a client, or the host of a server when it joined.
    pub name: String,
    /// The rights of a client.
    pub rights: Option<Rights>,
    /// Remaining time of a client, in milliseconds.
    pub ms: Option<u64>,
    /// Address of its last connection to the leading master, and how long ago its last request was, in
    /// milliseconds.
    pub last_use: Option<(String, u64)>,
    /// Whether it has not shown a certificate of the latest authority yet, or its last connection has an earlier
    /// one.
    pub is_outdated: bool,
}

/// Answers to `AccessRequest`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum AccessReply {
    /// The certificate.
    Certificate {
        /// The member that it names.
        who: Principal,
        /// The certificate in DER.
        der: Vec<u8>,
        /// The authorities to trust, the latest first.
        authorities: Vec<PublicKey>,
    },
    /// A page of the members.
    Members {
        /// The members.
        items: Vec<MemberItem>,
        /// Whether there are more.
        more: bool,
    },
    /// Answer to `PlainCallers`.
    PlainCallers(Vec<PlainCaller>),
    /// The number of the S3 key among the clients.
    S3KeyAdded(ClientNumber),
    /// A page of the S3 keys that a gateway serves.
    S3Keys {
        /// The S3 keys, with their secrets.
        items: Vec<S3Key>,
        /// Whether there are more.
        more: bool,
    },
    /// A page of the S3 keys, for administrators.
    S3KeyItems {
        /// The S3 keys.
        items: Vec<S3KeyItem>,
        /// Whether there are more.
        more: bool,
    },
    /// The clients that are gateways.
    Gateways(Vec<ClientNumber>),
    /// The clients that cannot destroy history.
    HistoryKeepers(Vec<ClientNumber>),
}

/// A caller that is connected without a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PlainCaller {
    /// Its address.
    pub addr: String,
    /// What it says to be.
    pub caller: Caller,
    /// Milliseconds since its last request.
    pub idle_ms: u64,
}
