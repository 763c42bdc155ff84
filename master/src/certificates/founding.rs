//! Creation of a cluster with certificates. The command that creates it makes the authority and signs for the
//! first members before any master runs. The file `founding` in the masters' directories holds the log entry
//! with which the first leader begins, and is deleted when the masters' state contains it.

use crate::directory::{read_if_exists, remove_if_exists};
use crate::server::Master;
use anyhow::{Context, ensure};
use common::wire::client_master::MasterReply;
use common::{ClusterId, Feature, Principal};
use common_net::{Authority, CredentialFile, write_for_owner_of_directory};
use master_core::{AccessCommand, AuthorityKey, Command, InitialMember, Reply};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub use crate::config::FOUNDING_FILE;

/// How often a master checks whether the cluster is founded.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const DELETE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// A cluster with certificates that is being created.
pub struct Founding {
    cluster: ClusterId,
    masters: Vec<String>,
    authority: Authority,
    initial_members: Vec<InitialMember>,
}

impl Founding {
    /// Generates a new authority. `masters` are the masters' addresses.
    pub fn new(cluster: ClusterId, masters: Vec<String>) -> Founding {
        Founding { cluster, masters, authority: Authority::new(), initial_members: vec![] }
    }

    /// Makes the credential of a member. A client becomes an administrator. `name` is the unique name of a
    /// client, or the host of a server.
    pub fn admit(&mut self, who: Principal, name: &str) -> CredentialFile {
        let (file, key) = self.authority.credential(self.cluster, &self.masters, who);
        self.initial_members.push(InitialMember { who, key, name: name.into() });
        file
    }

    /// Writes the file `founding` into a master's directory. Every initial master needs it, since any may
    /// lead first.
    pub fn write(&self, dir: &Path) -> anyhow::Result<()> {
        let authority = AuthorityKey { public: self.authority.public(), private: self.authority.secret() };
        let entry = AccessCommand::Found { authority, members: self.initial_members.clone() };
        save(dir, &entry)
    }
}

/// Writes the log entry into the directory of a master.
pub(crate) fn save(dir: &Path, entry: &AccessCommand) -> anyhow::Result<()> {
    let path = dir.join(FOUNDING_FILE);
    write_for_owner_of_directory(&path, &common::wire::to_vec(entry))
        .with_context(|| format!("write {}", path.display()))
}

/// The log entry in a master's directory, if there is one.
pub(crate) fn read(dir: &Path) -> anyhow::Result<Option<AccessCommand>> {
    let path = dir.join(FOUNDING_FILE);
    let Some(bytes) = read_if_exists(&path, std::fs::read)? else { return Ok(None) };
    let entry = common::wire::from_slice::<AccessCommand>(&bytes).ok();
    let entry = entry.filter(|entry| matches!(entry, AccessCommand::Found { .. }));
    ensure!(entry.is_some(), "{} is damaged: create the cluster anew", path.display());
    Ok(entry)
}

/// Founds the cluster if this master leads, and deletes the file when any master has done so.
pub(crate) async fn run(master: Arc<Master>, entry: AccessCommand) {
    loop {
        let (has_certificates, is_founded) = {
            let state = master.leader.state();
            (state.has(Feature::Certificates), state.access().has_authority())
        };
        if is_founded {
            break;
        }

        if let Some(term) = master.leader.leading_term() {
            // All masters of a cluster with certificates support this version: earlier builds have no TLS.
            let rules_known = has_certificates
                || master
                    .leader
                    .propose(Command::Rules { number: Feature::Certificates.version() }, Some(term))
                    .await
                    .is_ok();
            if rules_known {
                let found = master.leader.propose(Command::Access(entry.clone()), Some(term)).await;
                if let Ok(Reply::Client(MasterReply::Refused { code, about, .. })) = found {
                    tracing::error!(%code, about, "the cluster cannot be founded");
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    // The file contains the authority's private key, which is in the masters' log now.
    while let Err(error) = remove_if_exists(&master.dir.join(FOUNDING_FILE)) {
        tracing::warn!(%error, "cannot delete the file `founding`: trying again");
        tokio::time::sleep(DELETE_RETRY_DELAY).await;
    }
}
