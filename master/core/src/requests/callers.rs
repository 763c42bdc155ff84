//! The caller of a request: the rights that it needs, the directory to which it is limited, and the
//! delegations that conflict with its request.

use common::wire::access::Rights;
use common::{ClientId, ClientNumber, FileId, Refusal};

/// The right that a caller needs for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// A certificate of the cluster. Any master answers, also one whose state is old.
    Certificate,
    /// A certificate that the leading master recognizes.
    Member,
    Read,
    /// A client that may change files and names.
    Write,
    Admin,
    /// An administrator, also in a permissive cluster: the request decides who belongs to the cluster.
    ChangeMembers,
    /// A chunkserver.
    Server,
    /// A join token in place of a certificate.
    Join,
}

impl Need {
    /// Whether a client with these rights meets the requirement.
    pub(crate) fn is_covered_by(self, rights: &Rights) -> bool {
        match self {
            Need::Certificate | Need::Member | Need::Read => true,
            Need::Write => rights.write,
            Need::Admin | Need::ChangeMembers => rights.admin,
            Need::Server | Need::Join => false,
        }
    }

    /// The cause and remedy, for the refusal of a member that lacks this right.
    pub(crate) fn refusal_text(self) -> &'static str {
        match self {
            Need::Certificate | Need::Member => "is no member",
            Need::Read => "is no client; use a credential file that `cairn admin client add NAME` has made",
            Need::Write => {
                "may only read; an administrator can make a credential file that allows more: `cairn admin client add NAME`"
            }
            Need::Admin | Need::ChangeMembers => {
                "is no administrator; use the credential file of one, who can make another: `cairn admin client add NAME --admin`"
            }
            Need::Server => "is no chunkserver",
            Need::Join => "has a certificate already",
        }
    }
}

/// A client, and the directory to which it is limited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientScope {
    pub client: ClientNumber,
    pub root: FileId,
}

/// The paths that were rewritten for a limited client, each as a pair of new and original text.
#[derive(Default)]
pub(crate) struct PathRewrites(pub Vec<(String, String)>);

impl PathRewrites {
    /// Puts the client's original path back into a refusal.
    pub fn restore(&self, refusal: Refusal) -> Refusal {
        match self.0.iter().find(|(replaced, _)| *replaced == refusal.about) {
            Some((_, written)) => Refusal { about: written.clone(), ..refusal },
            None => refusal,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requester {
    /// A client without delegations, or one whose id is unknown.
    Other,
    /// The client with this id for delegations.
    Holder(ClientId),
    /// The client that sends its changes under this id.
    Client(ClientId),
}

/// A delegation that has to be returned before a request can be carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DelegationConflict {
    pub holder: ClientId,
    pub directory: FileId,
    /// Whether the request affects a whole tree, so that the holder must return all its directories.
    pub recalls_all: bool,
}
