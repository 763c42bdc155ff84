//! The file that names a cluster, with the caller's certificate if the cluster has certificates.

use crate::Config;
use common::{ClusterId, Code, Refusal};
pub use common_net::CredentialFile;
use common_net::{Credential, Credentials};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

/// Reads a credential file: the `cluster.toml` of `cairn up`, or one that `cairn admin client add` has
/// written.
///
/// # Errors
/// The text names the file and the reason.
pub fn read_client_file(path: &Path) -> Result<CredentialFile, String> {
    let shown = path.display();
    let text = std::fs::read_to_string(path).map_err(|error| format!("read {shown}: {error}"))?;
    CredentialFile::parse(&text).map_err(|error| format!("read {shown}: {error}"))
}

/// A credential file of the user that contains a certificate.
pub(crate) struct UserCredential {
    pub path: PathBuf,
    /// The default directory in the cluster, according to the file.
    pub directory: Vec<u8>,
    /// The masters that the file lists. The file is kept up to date, and the caller's addresses may be old.
    pub masters: Vec<String>,
    pub credential: Arc<Credential>,
}

/// The directory in which a mount and `cairn ls` begin: the credential file's `path`, or the root.
fn default_directory(file: &CredentialFile) -> Vec<u8> {
    file.path.as_deref().unwrap_or("/").into()
}

impl Config {
    /// The configuration for the cluster that a file names, with the certificate in it.
    ///
    /// # Errors
    /// The text names the wrong entry of the file.
    pub fn of_file(file: &CredentialFile) -> Result<Config, String> {
        let cluster =
            u64::from_str_radix(&file.cluster, 16).map_err(|_| "cluster: needs 16 hexadecimal digits")?;
        let credentials = Credentials::from(Credential::of(file)?);
        Ok(Config {
            cluster: Some(ClusterId(cluster)),
            credentials,
            directory: default_directory(file),
            ..Config::new(file.masters.clone())
        })
    }

    /// Adds the user's certificate to a configuration that has only addresses, if a credential file lists one
    /// of the addresses. So such programs keep working when the cluster requires certificates.
    pub(crate) fn with_own_credential(mut self) -> Result<Config, Refusal> {
        if self.credentials.get().is_none() {
            // The caller's other configurations share the old `Credentials`, and may be for other clusters.
            self.credentials = Credentials::default();
            if let Some(found) = self.user_credential()? {
                self.credentials.set(found.credential);
                self.credential_file = Some(found.path);
                self.directory = found.directory;
                let new = found.masters.into_iter().filter(|addr| !self.masters.contains(addr));
                self.masters.extend(new.collect::<Vec<_>>());
            }
        }
        if let Some(credential) = self.credentials.get() {
            let of_file = credential.cluster();
            if self.cluster.is_some_and(|wanted| wanted != of_file) {
                return Err(Refusal::new(Code::WrongCluster, format!("the credential of cluster {of_file}")));
            }
            self.cluster = Some(of_file);
        }
        Ok(self)
    }

    /// Finds the user's credential file for this cluster: the configured file if it has a certificate, or
    /// else a file in `~/.config/cairn`.
    pub(crate) fn user_credential(&self) -> Result<Option<UserCredential>, Refusal> {
        if let Some(path) = &self.credential_file
            && let Ok(file) = read_client_file(path)
            && file.certificate.is_some()
        {
            return load_credential(path.clone(), &file);
        }
        credentials_dir().map_or(Ok(None), |dir| find_credential(&dir, self))
    }
}

/// The directory where the client library looks for the user's credential files: `cairn` in
/// `$XDG_CONFIG_HOME`, or in `~/.config`. systemd starts mounts without `HOME`, so the user database may have
/// to name the home directory.
pub fn credentials_dir() -> Option<PathBuf> {
    let named = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let config = named.or_else(|| Some(std::env::home_dir()?.join(".config")))?;
    Some(config.join("cairn")).filter(|path| path.is_absolute())
}

/// Finds a credential file with a certificate for one of the configured addresses. The newest file wins,
/// since an earlier cluster may have had the same address.
fn find_credential(dir: &Path, config: &Config) -> Result<Option<UserCredential>, Refusal> {
    let mut found: Option<(SystemTime, PathBuf, CredentialFile)> = None;
    // A missing directory just means that the user has no credential files.
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        // `metadata` follows a link of `cairn up` to the `cluster.toml` of a local cluster.
        let changed = std::fs::metadata(&path).and_then(|file| file.modified());
        let (true, Ok(changed)) = (path.extension().is_some_and(|end| end == "toml"), changed) else {
            continue;
        };

        let file = match read_client_file(&path) {
            Ok(file) => file,
            Err(error) => {
                warn_once(error);
                continue;
            }
        };

        let is_wanted = file.certificate.is_some()
            && file.masters.iter().any(|addr| config.masters.contains(addr))
            && config.cluster.is_none_or(|wanted| file.cluster == wanted.to_string());
        if is_wanted && found.as_ref().is_none_or(|(latest, ..)| *latest < changed) {
            found = Some((changed, path, file));
        }
    }

    found.map_or(Ok(None), |(_, path, file)| load_credential(path, &file))
}

/// Logs each problem only once, since a client without a certificate rereads the files every 10 seconds.
pub(crate) fn warn_once(problem: String) {
    static LOGGED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if !LOGGED.lock().expect("never poisoned").insert(problem.clone()) {
        return;
    }
    tracing::warn!("{problem}");
}

fn load_credential(path: PathBuf, file: &CredentialFile) -> Result<Option<UserCredential>, Refusal> {
    let credential = Credential::of(file)
        .map_err(|error| Refusal::new(Code::NoRight, format!("{}: {error}", path.display())))?;
    let directory = default_directory(file);
    let masters = file.masters.clone();
    Ok(credential.map(|credential| UserCredential { path, directory, masters, credential }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::{ClientNumber, Principal};
    use common_net::Authority;
    use std::fs::File;
    use std::time::Duration;

    const ADDR: &str = "127.0.0.1:7000";

    /// Writes the file of a client. Higher numbers are later files.
    fn write(dir: &Path, number: u32, cluster: u64, masters: &[&str]) {
        let masters: Vec<String> = masters.iter().map(|addr| addr.to_string()).collect();
        let who = Principal::Client(ClientNumber(number));
        let (file, _) = Authority::new().credential(ClusterId(cluster), &masters, who);
        let path = dir.join(format!("{number}.toml"));
        std::fs::write(&path, toml::to_string(&file).unwrap()).unwrap();
        let changed = SystemTime::UNIX_EPOCH + Duration::from_secs(number.into());
        File::options().write(true).open(&path).unwrap().set_modified(changed).unwrap();
    }

    #[test]
    fn the_users_latest_file_for_an_address_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let found = |cluster: Option<u64>| {
            let wanted = Config { cluster: cluster.map(ClusterId), ..Config::new(vec![ADDR.into()]) };
            let found = find_credential(dir.path(), &wanted).unwrap();
            found.map(|file| file.credential.principal().unwrap().to_string())
        };
        assert_eq!(found(None), None);

        std::fs::write(dir.path().join("notes.toml"), "a = 1").unwrap();
        std::fs::write(dir.path().join("open.toml"), format!("cluster = \"1\"\nmasters = [{ADDR:?}]\n"))
            .unwrap();
        std::os::unix::fs::symlink("gone", dir.path().join("gone.toml")).unwrap();
        write(dir.path(), 9, 0xaa, &["127.0.0.1:7001"]);
        assert_eq!(found(None), None);

        write(dir.path(), 3, 0xbb, &["10.0.0.1:7000", ADDR]);
        write(dir.path(), 2, 0xaa, &[ADDR]);
        assert_eq!(found(None).as_deref(), Some("client3"));
        assert_eq!(found(Some(0xaa)).as_deref(), Some("client2"), "the caller has named the cluster");
        assert_eq!(found(Some(0xcc)), None);
    }

    #[test]
    fn the_directory_is_known_without_any_environment_variable() {
        const SELF: &str =
            "masters::credentials::tests::the_directory_is_known_without_any_environment_variable";
        assert!(credentials_dir().is_some());
        if std::env::vars_os().next().is_some() {
            let mut again = std::process::Command::new(std::env::current_exe().unwrap());
            let out = again.env_clear().args([SELF, "--exact"]).output().unwrap();
            let said = String::from_utf8_lossy(&out.stdout);
            assert!(out.status.success() && said.contains(" 1 passed"), "{said}");
        }
    }

    #[test]
    fn a_configuration_takes_over_the_cluster_of_its_certificate() {
        let (file, _) =
            Authority::new().credential(ClusterId(0xaa), &[ADDR.into()], Principal::Client(ClientNumber(1)));
        let of_file = Config::of_file(&file).unwrap();
        assert_eq!(of_file.cluster, Some(ClusterId(0xaa)));
        let unnamed = Config { cluster: None, ..of_file.clone() }.with_own_credential().unwrap();
        assert_eq!(unnamed.cluster, Some(ClusterId(0xaa)));
        let other = Config { cluster: Some(ClusterId(0xab)), ..of_file }.with_own_credential();
        assert_eq!(other.unwrap_err().code, Code::WrongCluster);
    }
}
