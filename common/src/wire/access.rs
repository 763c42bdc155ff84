//! Messages about certificates, join tokens and the rights of clients. `MasterRequest::AccessList` and
//! `MasterReply::AccessList` carry them.

use super::Caller;
use super::objects::S3Key;
use super::s3_keys::{NewS3Key, S3KeyItem};
use crate::{ClientNumber, FileId, Principal, PublicKey, Secret, ServerId};
use bincode::{Decode, Encode};

pub const ACCESS_RULES: u16 = crate::Feature::Certificates.version();

pub const LIMITS_RULES: u16 = crate::Feature::LimitedClients.version();

pub const HISTORY_RULES: u16 = crate::Feature::HistoryKeepers.version();

/// Maximum number of clients with a certificate.
pub const CLIENTS_MAX: usize = 65_536;

/// What a client may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Rights {
    /// The directory to which the client is limited; `FileId::ROOT` for the whole tree.
    pub root: FileId,
    /// Whether the client may change files and names.
    pub write: bool,
    /// Whether the client may administer the cluster.
    pub admin: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Role {
    Master {
        /// The master's id in the Raft group; with `None` the masters choose one.
        id: Option<u64>,
    },
    Server {
        /// The uuids of the stores that already exist in the chunkserver's data directories.
        stores: Vec<u128>,
    },
    Client {
        rights: Rights,
        /// Time until access expires, in milliseconds of the masters' clock.
        ms: Option<u64>,
    },
    /// A client that reads and writes, and gets the secrets of the S3 keys within its directory. Masters
    /// accept it with `Feature::Objects`.
    Gateway {
        /// Access is limited to this directory; `FileId::ROOT` for the whole tree.
        root: FileId,
        /// Time until access expires, in milliseconds of the masters' clock.
        ms: Option<u64>,
    },
    /// A client that reads and writes, but cannot destroy snapshots or the trash. Masters accept it with
    /// `Feature::HistoryKeepers`.
    HistoryKeeper {
        /// Access is limited to this directory; `FileId::ROOT` for the whole tree.
        root: FileId,
        /// Time until access expires, in milliseconds of the masters' clock.
        ms: Option<u64>,
    },
}

impl Role {
    /// The rights of a client role; `None` for masters and chunkservers.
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
    /// A retry with the same key yields the same member.
    pub key: PublicKey,
    pub role: Role,
    /// For administrators: the name of a client, which is unique, or the host of a server.
    pub name: String,
}

/// Requests to the leading master.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum AccessRequest {
    /// An administrator requests a certificate for another member.
    Admit { applicant: Applicant },
    /// A host with a join token requests a certificate. It is the only request that needs no certificate.
    Join {
        /// The token's secret.
        secret: Secret,
        applicant: Applicant,
    },
    /// Requests a new certificate for the caller's own key.
    Certify,
    /// Makes a join token. The administrator's command has chosen its secret.
    MakeToken {
        /// SHA-256 of the secret.
        hash: [u8; 32],
        /// Whether the token also lets masters join.
        masters: bool,
    },
    /// A disk has moved to another machine: the caller, which has the disk's certificate, passes the store
    /// on.
    HandOver {
        /// The store's uuid.
        store: u128,
        /// The chunkserver that will register the store.
        to: ServerId,
    },
    /// A page of the members.
    Members {
        /// Pagination cursor: the last item of the previous page.
        after: Option<Principal>,
    },
    /// Removes a member. The answer comes when no server serves it any more.
    Remove { who: Principal },
    /// Creates a new certificate authority. Members fetch new certificates by themselves.
    Rotate,
    /// Ends trust in all authorities but the latest. The masters refuse while a chunkserver or client has not
    /// shown a certificate of that one.
    FinishRotation,
    /// The leader of a cluster without certificates asks another master to obtain one. The receiver complies
    /// only while its own state has no certificate authority.
    Close {
        /// The authority that the cluster is about to get.
        authority: PublicKey,
    },
    /// A chunkserver that runs without a certificate requests one under the number that it has. Masters
    /// accept it in a permissive cluster.
    Enroll {
        /// 128 random bits of the chunkserver, as in `Register`.
        server_uuid: u128,
        key: PublicKey,
        /// The chunkserver's host name, for administrators.
        name: String,
    },
    /// Sets whether callers need certificates. The answer comes when all stores know it.
    SetSecurity {
        /// If false, the cluster is permissive: callers without a certificate are served, too.
        required: bool,
    },
    /// Asks who is connected to the leading master without a certificate.
    PlainCallers,
    /// Like `FinishRotation`, also if chunkservers or clients have no certificate of the latest authority
    /// yet. They lose their access.
    FinishRotationAnyway,
    /// During a rotation, a master gives the leading one its new public key.
    ReplaceKey { key: PublicKey },
    /// Adds an S3 key. Masters accept it with `Feature::Objects`.
    AddS3Key(NewS3Key),
    /// A gateway requests a page of the S3 keys within its directory, with their secrets.
    S3Keys {
        /// Pagination cursor: the last item of the previous page.
        after: Option<ClientNumber>,
    },
    /// A page of the S3 keys, without their secrets.
    S3KeyItems {
        /// List only the keys that this gateway receives.
        known_to: Option<ClientNumber>,
        /// Pagination cursor: the last item of the previous page.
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
    /// Access only the chunks for which the client presents a capability.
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

/// The latest format version of `AccessList` that this build enforces; stores report it in each heartbeat.
/// Version 1 refuses clients with `StoreRight::Capability`, and version 2 checks their capabilities.
pub const ACCESS_LIST_FORM: u16 = 2;

/// The first `ACCESS_LIST_FORM` in which a store checks capabilities.
pub const CAPABILITY_FORM: u16 = 2;

/// Most clients or chunkservers in one `StoreRequest::ReportAccess`.
pub const REPORTED_MEMBERS_MAX: usize = 4096;

// The list must fit into an answer of 1 MiB. A client takes up to 6 bytes.
const _: () = assert!(CLIENTS_MAX * 6 < 512 * 1024);

/// A member, as administrators see it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MemberItem {
    pub who: Principal,
    pub key: PublicKey,
    /// The name of a client, or the host of a server when it joined.
    pub name: String,
    /// The rights of a client.
    pub rights: Option<Rights>,
    /// Time until a client's access expires, in milliseconds.
    pub ms: Option<u64>,
    /// The address of the member's last connection to the leader, and the milliseconds since its last
    /// request.
    pub last_use: Option<(String, u64)>,
    /// Whether the member has not yet presented a certificate of the latest authority, or used an older one
    /// on its last connection.
    pub is_outdated: bool,
}

/// Answers to `AccessRequest`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum AccessReply {
    Certificate {
        /// The subject of the certificate.
        who: Principal,
        /// The certificate in DER.
        der: Vec<u8>,
        /// The authorities to trust, the latest first.
        authorities: Vec<PublicKey>,
    },
    /// A page of the members.
    Members {
        items: Vec<MemberItem>,
        /// Whether another page follows.
        more: bool,
    },
    PlainCallers(Vec<PlainCaller>),
    /// The client number that was assigned to the new S3 key.
    S3KeyAdded(ClientNumber),
    /// A page of the S3 keys that a gateway serves.
    S3Keys {
        items: Vec<S3Key>,
        /// Whether another page follows.
        more: bool,
    },
    /// A page of the S3 keys, for administrators.
    S3KeyItems {
        items: Vec<S3KeyItem>,
        /// Whether another page follows.
        more: bool,
    },
    Gateways(Vec<ClientNumber>),
    HistoryKeepers(Vec<ClientNumber>),
}

/// A caller that is connected without a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PlainCaller {
    pub addr: String,
    /// The role that the caller claimed in its `Hello`; not authenticated.
    pub caller: Caller,
    /// Milliseconds since its last request.
    pub idle_ms: u64,
}
