//! The directories to which clients are limited. `views::limits` enforces them.

use super::Access;
use crate::tree::inode::NO_PARENT;
use crate::{Answer, ClientScope, Namespace, require};
use common::wire::access::Rights;
use common::{Code, FileId, PeerIdentity, Principal};

impl Access {
    /// Whether a client is limited to this directory.
    pub(crate) fn is_client_root(&self, directory: FileId) -> bool {
        self.client_roots.contains_key(&directory)
    }

    /// The limits of a caller that `permits` has let in; `None` if it has none. Callers without a
    /// certificate, masters and chunkservers have none: `permits` decides what they may request.
    pub fn limits_of(&self, caller: &PeerIdentity) -> Option<ClientScope> {
        let PeerIdentity::Member { who: Principal::Client(client), key } = caller else { return None };
        let known = self.clients.get(client).filter(|known| known.key == *key);
        // A client that was removed after `permits` accepted it sees nothing.
        let Some(known) = known else { return Some(ClientScope { client: *client, root: NO_PARENT }) };
        let is_limited = self.is_limited(*client, &known.rights);
        is_limited.then_some(ClientScope { client: *client, root: known.rights.root })
    }

    /// Refuses rights whose root is not a directory, or that combine a root with administration.
    pub(crate) fn check_root_rights(&self, namespace: &Namespace, rights: &Rights) -> Answer<()> {
        if rights.root == FileId::ROOT {
            return Ok(());
        }
        // Stores authorize a limited client by capabilities, which the masters sign with these secrets.
        let has_secrets = !self.secrets.is_empty();
        require(has_secrets, Code::BadArgument, "clients cannot be limited to a directory")?;
        require(!rights.admin, Code::BadArgument, "an administrator cannot be limited to a directory")?;
        namespace.client_roots().require_live_directory(rights.root)
    }

    pub(crate) fn has_client_roots(&self) -> bool {
        !self.client_roots.is_empty()
    }
}
