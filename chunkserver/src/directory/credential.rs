//! The server's credential. Each data directory has a copy, so that no single disk matters.

use crate::directory::write_atomically;
use anyhow::{Context, anyhow};
use common::ClusterId;
use common::wire::Caller;
use common_net::{Credential, CredentialFile, Credentials, Introduction, Masters, Plain};
use parking_lot::Mutex;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;
use tokio::sync::watch;

pub const FILE: &str = "credential.toml";
/// While the authority is being rotated, this file has the server's certificate of the earlier authority.
pub const EARLIER_FILE: &str = "credential-earlier.toml";
/// While the server asks for its first certificate, this file has the key for it. After a crash, the masters
/// give a certificate only for the same key.
pub const PENDING_KEY_FILE: &str = "credential-begun.toml";

/// While a server whose certificate was refused joins again, this file has the key and the certificate that
/// will replace the refused one.
pub const REJOIN_FILE: &str = "credential-new.toml";

/// The text of a credential file, and what it says.
#[derive(Clone)]
pub struct CredentialText {
    pub text: String,
    pub credential: Arc<Credential>,
}

#[derive(Clone)]
pub struct CredentialCopy {
    /// The latest certificate. The masters must see it before trust in the earlier authority can end.
    pub latest: CredentialText,
    /// The certificate of the earlier authority, during a rotation. Clients and other stores see it until the
    /// rotation has ended, because those that were offline do not know the latest authority yet.
    pub earlier: Option<CredentialText>,
    /// Modification time of the credential file.
    pub modified_at: Option<SystemTime>,
}

impl CredentialText {
    /// # Errors
    /// The text is no credential of a member.
    pub fn parse(text: String) -> Result<CredentialText, String> {
        let credential = CredentialFile::parse(&text).and_then(|file| Credential::of(&file))?;
        Ok(CredentialText { text, credential: credential.ok_or("it has no certificate")? })
    }
}

impl CredentialCopy {
    /// The credential for connections with clients and other stores.
    fn presented_to_peers(&self) -> &Arc<Credential> {
        &self.earlier.as_ref().unwrap_or(&self.latest).credential
    }
}

/// Reads the copy in a data directory. `None` if it has none: then it belongs to an open cluster, or to a
/// server whose other directories have one.
pub fn read(dir: &Path) -> anyhow::Result<Option<CredentialCopy>> {
    let path = dir.join(FILE);
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
    };
    let latest = CredentialText::parse(text).map_err(|why| {
        let path = path.display();
        anyhow!("{path} is damaged ({why}); put back a copy from another data directory of this server")
    })?;
    let earlier = std::fs::read_to_string(dir.join(EARLIER_FILE)).ok();
    // Ignore a damaged earlier certificate: only clients that were offline during the rotation need it.
    let earlier = earlier.and_then(|text| CredentialText::parse(text).ok());
    // If the server has joined again, the file can be left from its former server id, which may have been
    // removed.
    let owner = |text: &CredentialText| (text.credential.principal(), text.credential.key());
    let earlier = earlier.filter(|earlier| owner(earlier) == owner(&latest));
    let written = std::fs::metadata(&path).and_then(|file| file.modified()).ok();
    Ok(Some(CredentialCopy { latest, earlier, modified_at: written }))
}

/// Writes the server's credential to one of its data directories. A disk from another server keeps its old
/// credential, which authorises the transfer of its store.
pub fn save(dir: &Path, copy: &CredentialCopy) -> anyhow::Result<()> {
    let owner = copy.latest.credential.principal();
    if let Ok(Some(found)) = read(dir)
        && found.latest.credential.principal() != owner
    {
        return Ok(());
    }
    replace(dir, copy)
}

/// Writes a credential to a data directory, whatever is there.
pub fn replace(dir: &Path, copy: &CredentialCopy) -> anyhow::Result<()> {
    let is_there =
        |name, text: &str| std::fs::read_to_string(dir.join(name)).is_ok_and(|found| found == text);
    if !is_there(FILE, &copy.latest.text) {
        write_atomically(dir, FILE, &copy.latest.text)?;
    }
    match &copy.earlier {
        Some(earlier) if !is_there(EARLIER_FILE, &earlier.text) => {
            write_atomically(dir, EARLIER_FILE, &earlier.text)
        }
        Some(_) => Ok(()),
        None => match std::fs::remove_file(dir.join(EARLIER_FILE)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        },
    }
}

/// The credential of a running server. It is empty in an open cluster, and can be renewed.
#[derive(Default)]
pub struct OwnCredential {
    pub to_masters: Credentials,
    /// For connections with clients and other stores.
    pub to_peers: Credentials,
    copy: Mutex<Option<CredentialCopy>>,
    /// Changes when trust in an authority has ended.
    trust_ended: watch::Sender<()>,
}

impl OwnCredential {
    /// Starts with the credential that was read from a data directory, if any.
    pub fn new(copy: Option<CredentialCopy>) -> OwnCredential {
        let own = OwnCredential::default();
        if let Some(copy) = copy {
            own.set(copy);
        }
        own
    }

    /// The credential files that each data directory must have.
    pub fn copy(&self) -> Option<CredentialCopy> {
        self.copy.lock().clone()
    }

    /// Replaces the credential for all connections from now on.
    pub fn set(&self, copy: CredentialCopy) {
        self.to_masters.set(copy.latest.credential.clone());
        self.to_peers.set(copy.presented_to_peers().clone());
        *self.copy.lock() = Some(copy);
    }

    /// Whether the masters serve callers without certificates, too. Then this server does so as well.
    pub fn is_permissive(&self) -> bool {
        self.to_masters.plain() == Plain::Used
    }

    pub fn set_permissive(&self, is_permissive: bool) {
        let plain = if is_permissive { Plain::Used } else { Plain::Refused };
        self.to_masters.set_plain(plain);
        self.to_peers.set_plain(plain);
    }

    /// Makes the stores close connections with certificates of authorities that are no longer trusted.
    pub fn end_trust(&self) {
        self.trust_ended.send_replace(());
    }

    /// Changes with each call of `end_trust`.
    pub fn trust_ended(&self) -> watch::Receiver<()> {
        self.trust_ended.subscribe()
    }
}

/// A connection to the masters for a chunkserver.
pub fn masters(cluster: ClusterId, credentials: Credentials, masters: Vec<String>) -> Masters {
    let snapshot = Arc::default();
    Masters::new_as(Introduction { caller: Caller::Server, cluster, credentials, snapshot }, masters)
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::{Principal, ServerId};
    use common_net::Authority;

    #[test]
    fn the_earlier_certificate_of_a_server_that_has_joined_again_is_not_used() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::new();
        let of = |server| {
            let who = Principal::Server(ServerId(server));
            toml::to_string(&authority.credential(ClusterId(0xaa), &[], who).0).unwrap()
        };
        let second = of(2);
        let fifth = of(5);
        write_atomically(dir.path(), EARLIER_FILE, &second).unwrap();
        let shown =
            || read(dir.path()).unwrap().unwrap().presented_to_peers().principal().unwrap().to_string();
        for (latest, expected) in [(&second, "cs2"), (&fifth, "cs5")] {
            write_atomically(dir.path(), FILE, latest).unwrap();
            assert_eq!(shown(), expected);
        }
        assert!(read(dir.path()).unwrap().unwrap().earlier.is_none());
    }
}
