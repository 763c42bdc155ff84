//! The certificate of a master that continues after a recovery. Chunkservers and clients verify it by the
//! authorities that they trust already.

use crate::config::Config;
use anyhow::{Context, bail, ensure};
use common::{Principal, PublicKey};
use common_net::{Authority, Credential, CredentialFile};
use master_core::{AuthorityKey, Metadata, RecoveredMaster};
use std::path::PathBuf;

/// Where the certificate of a new master comes from, if the recovered state has no private key. Backups have
/// none.
#[derive(Clone, Debug, Default)]
pub enum CertificateSource {
    /// No source was given.
    #[default]
    Nothing,
    /// The credential file of a lost master.
    File(PathBuf),
    /// A new authority. All chunkservers and clients have to join again.
    NewAuthority,
}

/// The credential of a recovered master in a cluster with certificates.
pub struct Certificate {
    pub file: CredentialFile,
    /// Signs for chunkservers that join again.
    pub rejoin_authority: Option<Authority>,
    master: RecoveredMaster,
}

impl Certificate {
    /// Signs a certificate with the private key in the recovered state. Without that key, the new master
    /// borrows a lost master's certificate until the authority has been rotated. `None` in an open cluster.
    ///
    /// # Errors
    /// There is neither a private key nor a usable file.
    pub fn new(
        config: &Config,
        state: &mut Metadata,
        from: &CertificateSource,
    ) -> anyhow::Result<Option<Certificate>> {
        let id = config.id;
        let who = Principal::Master(config.id);
        let Some(authority) = state.access().authority_for(who) else {
            ensure!(
                matches!(from, CertificateSource::Nothing),
                "this cluster has no certificates: leave out --credential and --rejoin"
            );
            return Ok(None);
        };

        let masters = vec![config.listen.clone()];
        if matches!(from, CertificateSource::NewAuthority) {
            let new = Authority::new();
            let (file, key) = new.credential(config.cluster_id(), &masters, who);
            state.replace_authority(AuthorityKey { public: new.public(), private: new.secret() });
            let master = RecoveredMaster { id, key, certified_as: None };
            return Ok(Some(Certificate { file, rejoin_authority: Some(new), master }));
        }

        if !authority.private.0.is_empty() {
            let authority = Authority::from_secret(&authority.private).map_err(anyhow::Error::msg)?;
            let (file, key) = authority.credential(config.cluster_id(), &masters, who);
            let file = file.renewed(trusted_keys(state), None);
            let master = RecoveredMaster { id, key, certified_as: None };
            return Ok(Some(Certificate { file, rejoin_authority: None, master }));
        }

        let CertificateSource::File(from) = from else {
            bail!(
                "a backup has no private keys: name the `credential.toml` of a master of this cluster with --credential. If \
                 none is left, all chunkservers and clients can join again (--rejoin)"
            );
        };

        let of_file = || from.display().to_string();
        let text = std::fs::read_to_string(from).with_context(|| format!("read {}", from.display()))?;
        let file = CredentialFile::parse(&text).map_err(anyhow::Error::msg).with_context(of_file)?;
        let credential = Credential::of(&file).map_err(anyhow::Error::msg).with_context(of_file)?;
        let credential = credential.with_context(|| format!("{} has no certificate", from.display()))?;

        let (Some(Principal::Master(lost)), Some(key)) = (credential.principal(), credential.key()) else {
            bail!(
                "{} is not the credential of a master: use `credential.toml` from a master's directory",
                from.display()
            );
        };
        let cluster = credential.cluster();
        ensure!(cluster == config.cluster_id(), "{} is of another cluster, {cluster}", from.display());
        ensure!(lost != id, "id: one that no master of this cluster had");

        // If the backup predates a rotation, only the file has the authority that signed the chunkservers'
        // certificates.
        let known = state.access().trusted_keys();
        if credential.authorities().iter().any(|authority| !known.contains(authority)) {
            state.trust_authorities(credential.authorities());
        }
        let file = CredentialFile { masters, ..file.renewed(trusted_keys(state), None) };
        let master = RecoveredMaster { id, key, certified_as: Some(lost) };
        Ok(Some(Certificate { file, rejoin_authority: None, master }))
    }

    /// Makes the new master the only one in the state, begins a rotation, and saves the credential file.
    pub fn save(&self, config: &Config, state: &mut Metadata) -> anyhow::Result<()> {
        let next = self.rejoin_authority.is_none().then(Authority::new);
        let next = next.map(|next| AuthorityKey { public: next.public(), private: next.secret() });
        state.recover_masters(self.master, next);
        crate::directory::credential::save(&config.dir, &self.file.renewed(trusted_keys(state), None))?;
        match self.master.certified_as {
            Some(lost) => crate::directory::credential::save_borrowed_id(&config.dir, lost),
            None => Ok(()),
        }
    }
}

/// The trusted authorities, as a credential file contains them.
fn trusted_keys(state: &Metadata) -> Vec<String> {
    state.access().trusted_keys().iter().map(PublicKey::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::Feature;
    use common::{ClientNumber, PeerIdentity};
    use master_core::{AccessCommand, Command, InitialMember, LogCommand};

    #[test]
    fn a_recovered_master_has_a_certificate_that_members_can_verify() {
        let home = tempfile::TempDir::new().expect("a temporary directory");
        let config = |id: u64| {
            let text = format!(
                "id = {id}\ncluster = \"00000000000000aa\"\nlisten = \"a:1\"\ndir = {:?}\n",
                home.path()
            );
            Config::parse(&text).expect("it is valid")
        };

        let new = config(4);
        let cluster = config(4).cluster_id();
        let mut state = Metadata::new();
        assert!(
            Certificate::new(&new, &mut state, &CertificateSource::Nothing)
                .expect("an open cluster")
                .is_none()
        );
        assert!(
            Certificate::new(&new, &mut state, &CertificateSource::NewAuthority).is_err(),
            "it needs none"
        );

        let authority = Authority::new();
        let (lost, key) = authority.credential(cluster, &[], Principal::Master(1));
        let (client, _) = authority.credential(cluster, &[], Principal::Client(ClientNumber(1)));
        let private = AuthorityKey { public: authority.public(), private: authority.secret() };
        let members = vec![InitialMember { who: Principal::Master(1), key, name: String::new() }];
        for command in [
            Command::Rules { number: Feature::Certificates.version() },
            Command::Access(AccessCommand::Found { authority: private, members }),
        ] {
            state.apply(&LogCommand { log_time_ns: 1, wall_ns: 1, salt: 1, command });
        }

        let write = |name: &str, file: &CredentialFile| {
            let path = home.path().join(name);
            std::fs::write(&path, toml::to_string(file).expect("it is text")).expect("there is space");
            CertificateSource::File(path)
        };
        let lost = write("lost.toml", &lost);
        let client = write("client.toml", &client);
        let refused = |state: &Metadata, config: &Config, from: &CertificateSource| {
            let refused = Certificate::new(config, &mut state.clone(), from);
            format!("{:#}", refused.err().expect("it must be refused"))
        };

        let backup = state.clone().without_secrets();
        assert!(refused(&backup, &new, &CertificateSource::Nothing).contains("--credential"));
        assert!(refused(&backup, &new, &client).contains("not the credential of a master"));
        assert!(refused(&backup, &config(1), &lost).contains("no master of this cluster had"));

        // After the backup, a rotation was begun or finished.
        let next = Authority::new();
        let (finished, _) = next.credential(cluster, &[], Principal::Master(1));
        let both = vec![next.public().to_string(), authority.public().to_string()];
        let begun = CredentialFile::parse(
            &std::fs::read_to_string(home.path().join("lost.toml")).expect("it is there"),
        );
        let begun = begun.expect("it is valid").renewed(both, None);
        let begun = write("begun.toml", &begun);
        let finished = write("finished.toml", &finished);

        for (mut state, from, shown, trusted) in [
            (state, CertificateSource::Nothing, 4, 2),
            (backup.clone(), CertificateSource::NewAuthority, 4, 1),
            (backup.clone(), begun, 1, 3),
            (backup.clone(), finished, 1, 2),
            (backup, lost, 1, 2),
        ] {
            let made = Certificate::new(&new, &mut state, &from).expect("it is made");
            made.expect("it is closed").save(&new, &mut state).expect("there is space");
            assert_eq!(
                state.access().trusted_keys().len(),
                trusted,
                "with an old authority, a rotation has begun"
            );
            let credential = crate::directory::credential::load(&new)
                .expect("the master starts")
                .get()
                .expect("it is closed");
            assert_eq!(credential.principal(), Some(Principal::Master(shown)));
            assert_eq!(state.access().key_of(Principal::Master(4)), credential.key());
            let who = Principal::Master(shown);
            let key = credential.key().expect("it has a certificate");
            assert_eq!(state.access().check_member(&PeerIdentity::Member { who, key }, 0), Ok(()));
        }
    }
}
