//! The members of a cluster with certificates: their keys, and their names in certificates.

use crate::{ClientNumber, ClusterId, ServerId};
use bincode::{Decode, Encode};
use std::fmt;

/// An Ed25519 public key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct PublicKey(pub [u8; 32]);

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// A private key, or the secret of a token. `Debug` hides the bytes, because log entries and requests get
/// printed.
#[derive(Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Secret(pub Vec<u8>);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// A member of a cluster that has a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum Principal {
    /// A master, by its number in the Raft group.
    Master(u64),
    Server(ServerId),
    /// A client: a mount, the `cairn` command, or another program that uses the client library.
    Client(ClientNumber),
}

/// The end of every name in a certificate.
const DOMAIN: &str = "cairn";

impl Principal {
    /// The name in the member's certificate, such as `server2.00000000000000aa.cairn`.
    pub fn name(self, cluster: ClusterId) -> String {
        match self {
            Principal::Master(id) => format!("master{id}.{cluster}.{DOMAIN}"),
            Principal::Server(id) => format!("server{}.{cluster}.{DOMAIN}", id.0),
            Principal::Client(id) => format!("client{}.{cluster}.{DOMAIN}", id.0),
        }
    }

    /// The name that the certificates of all masters have in addition to their own.
    pub fn any_master(cluster: ClusterId) -> String {
        format!("master.{cluster}.{DOMAIN}")
    }

    /// The member with this name, if it belongs to the cluster.
    pub fn parse(name: &str, cluster: ClusterId) -> Option<Principal> {
        let host = name.strip_suffix(&format!(".{cluster}.{DOMAIN}"))?;
        let number = host.trim_start_matches(|c: char| c.is_ascii_lowercase());
        let found = match &host[..host.len() - number.len()] {
            "master" => Principal::Master(number.parse().ok()?),
            "server" => Principal::Server(ServerId(number.parse().ok()?)),
            "client" => Principal::Client(ClientNumber(number.parse().ok()?)),
            _ => return None,
        };
        // `parse` also accepts other spellings of a number, such as `+2` and `02`.
        (found.name(cluster) == name).then_some(found)
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Principal::Master(id) => write!(f, "m{id}"),
            Principal::Server(id) => write!(f, "{id}"),
            Principal::Client(id) => write!(f, "{id}"),
        }
    }
}

/// The other side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerIdentity {
    /// The server has no certificate, so it asks for none: the cluster is open to every caller.
    Open,
    /// The caller has shown no certificate to a server that has one. It may only join.
    Stranger,
    /// The caller has proved that it has the private key of this certificate.
    Member {
        /// The name in the certificate.
        who: Principal,
        /// The certificate's public key. The masters compare it with the key on record for this member.
        key: PublicKey,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_back_and_those_of_other_clusters_are_not() {
        let ours = ClusterId(0xaa);
        let theirs = ClusterId(0xab);
        let all = [Principal::Master(1), Principal::Server(ServerId(2)), Principal::Client(ClientNumber(7))];
        for member in all {
            let name = member.name(ours);
            assert_eq!(Principal::parse(&name, ours), Some(member), "{name}");
            assert_eq!(Principal::parse(&name, theirs), None, "{name}");
        }
        assert_eq!(all[1].name(ours), "server2.00000000000000aa.cairn");
        for wrong in ["server+2", "server02", "server", "2", "", "server2x", "Server2", "server4294967296"] {
            assert_eq!(Principal::parse(&format!("{wrong}.{ours}.cairn"), ours), None, "{wrong}");
        }
        assert_eq!(Principal::parse(&Principal::any_master(ours), ours), None);
    }

    #[test]
    fn a_secret_is_not_printed() {
        assert_eq!(format!("{:?}", Secret(vec![0xab, 0xcd])), "Secret");
    }
}
