//! Certificates for the members of a new local cluster: all servers, and the user who creates it.

use super::{ClientFile, Spec};
use anyhow::Context;
use common::{ClientNumber, ClusterId, Principal, ServerId};
use master::{credential, founding::Founding};
use std::path::{Path, PathBuf};

/// The name of the first administrator.
const ADMINISTRATOR: &str = "admin";

/// Writes a credential into the data directory of each server. Returns the file of the administrator.
///
/// An interrupted call can be repeated, since none of the servers has run: it makes a new authority, and
/// replaces all files.
pub(super) fn make(dir: &Path, spec: &Spec, client: &ClientFile) -> anyhow::Result<ClientFile> {
    let cluster = u64::from_str_radix(&client.cluster, 16).context("cluster: 16 hexadecimal digits")?;
    let mut found = Founding::new(ClusterId(cluster), client.masters.clone());
    for id in 1..=spec.masters {
        let file = found.admit(Principal::Master(id.into()), "");
        credential::save(&data_dir(dir, &format!("m{id}")), &file)?;
    }
    for n in 1..=spec.chunkservers {
        let file = found.admit(Principal::Server(ServerId(n)), "");
        credential::save(&data_dir(dir, &format!("cs{n}")), &file)?;
    }
    let administrator = found.admit(Principal::Client(ClientNumber(1)), ADMINISTRATOR);
    for id in 1..=spec.masters {
        found.write(&data_dir(dir, &format!("m{id}")))?;
    }
    Ok(administrator)
}

pub(super) fn data_dir(dir: &Path, server: &str) -> PathBuf {
    dir.join(server).join("data")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::layout;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn every_server_gets_a_credential_that_only_its_user_can_read() {
        let dir = tempfile::tempdir().unwrap();
        let spec = Spec::small(3, 2);
        let names = spec.names();
        names.iter().for_each(|name| std::fs::create_dir_all(dir.path().join(name).join("data")).unwrap());
        let client = layout::without_certificate("00000000000000aa".into(), vec!["127.0.0.1:7000".into()]);
        // An interrupted call is repeated.
        make(dir.path(), &spec, &client).unwrap();
        let administrator = make(dir.path(), &spec, &client).unwrap();
        assert!(administrator.certificate.is_some());
        for name in &names {
            let path = data_dir(dir.path(), name).join(credential::CREDENTIAL_FILE);
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
            let file = client::read_client_file(&path).unwrap();
            assert_eq!(file.authority, administrator.authority, "{name} is of another authority");
        }
    }
}
