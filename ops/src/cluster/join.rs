//! The directory of a host that joins an existing cluster: one chunkserver, and one master if there are fewer
//! than three. Afterwards it has the same layout as any other, and `cairn up` starts its servers.

use super::layout::{self, CLIENT_FILE};
use super::{ClientFile, LOCK_FILE, Spec, credentials, lock, unfinished};
use crate::files;
use anyhow::{Context, bail};
use common::{ClusterId, ServerId};
use std::fs::{DirBuilder, File};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Directory for keys and certificates until the servers have their own directories. It is removed at the
/// end.
pub(super) const JOINING_DIR: &str = "joining.tmp";
/// Temporary file for the key and credential of an added master, until its directory exists.
const NEW_MASTER_FILE: &str = "new-master.toml";
/// File in `JOINING_DIR` with the id of the cluster.
const CLUSTER_ID_FILE: &str = "cluster";

/// A host that joins. An interrupted attempt is continued by the next one, with the same keys.
pub struct JoiningHost {
    dir: PathBuf,
    /// Paths that this attempt has created, outer directories first.
    created_paths: Vec<PathBuf>,
    _lock: File,
}

/// The servers to which the masters have given a certificate.
pub struct AdmittedServers {
    /// The number and the credential of the master, if the host has one.
    pub master: Option<(u64, ClientFile)>,
    /// The number and the credential of the chunkserver.
    pub chunkserver: (ServerId, ClientFile),
    /// The `cluster.toml` of the host.
    pub client: ClientFile,
}

impl JoiningHost {
    /// Starts or resumes joining, in a directory without a cluster.
    ///
    /// # Errors
    /// The directory contains other files that would be in the way, or has begun to join another cluster.
    pub fn begin(dir: &Path, cluster: ClusterId) -> anyhow::Result<JoiningHost> {
        let joining = dir.join(JOINING_DIR);
        let text = format!("{cluster}\n");
        let begun = joining.join(CLUSTER_ID_FILE);
        let is_stale = match std::fs::read_to_string(&begun) {
            Ok(found) if found == text => false,
            Ok(found) if has_certificate(dir) => bail!(
                "{} has begun to join cluster {}, but the token is for {cluster}: name another directory with --dir, or remove {}",
                dir.display(),
                found.trim(),
                joining.display()
            ),
            // An earlier attempt was for another cluster, which never admitted this host.
            Ok(_) => true,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                unfinished::check_unused(dir)?;
                false
            }
            Err(error) => return Err(error).with_context(|| format!("read {}", begun.display())),
        };
        let mut created = vec![dir.to_owned(), dir.join(LOCK_FILE)];
        created.retain(|path| path.symlink_metadata().is_err());
        std::fs::create_dir_all(dir).with_context(|| format!("make {}", dir.display()))?;
        let lock = lock(dir)?;
        if is_stale {
            std::fs::remove_dir_all(&joining).with_context(|| format!("remove {}", joining.display()))?;
        }
        let made = DirBuilder::new().recursive(true).mode(0o700).create(&joining);
        made.with_context(|| format!("make {}", joining.display()))?;
        files::write_private(&begun, &text)?;
        Ok(JoiningHost { dir: dir.canonicalize()?, created_paths: created, _lock: lock })
    }

    /// The temporary path for a key or credential of this host.
    pub fn temp_path(&self, name: &str) -> PathBuf {
        self.dir.join(JOINING_DIR).join(name)
    }

    /// Whether the masters have given this host a certificate.
    pub fn has_certificate(&self) -> bool {
        has_certificate(&self.dir)
    }

    /// Removes what was created, because the masters have refused the host.
    pub fn undo(self) {
        let _ = std::fs::remove_dir_all(self.dir.join(JOINING_DIR));
        for path in self.created_paths.iter().rev() {
            // A directory is removed only if it is empty.
            let _ = std::fs::remove_file(path).or_else(|_| std::fs::remove_dir(path));
        }
    }

    /// Creates the servers' directories, and last `cluster.toml`, which completes the join. Idempotent.
    pub fn finish(self, spec: &Spec, admitted: &AdmittedServers, binary: &Path) -> anyhow::Result<()> {
        let mut masters = admitted.client.masters.clone();
        if let Some((id, credential)) = &admitted.master {
            let listen = make_master(&self.dir, spec, *id, credential, binary)?;
            masters.retain(|addr| *addr != listen);
            masters.insert(0, listen);
        }
        let (id, credential) = &admitted.chunkserver;
        layout::make_joined_chunkserver(&self.dir, spec, id.0, &masters)?;
        master::credential::save(&credentials::data_dir(&self.dir, &format!("cs{}", id.0)), credential)?;
        let client = ClientFile { masters, ..admitted.client.clone() };
        files::write_private(&self.dir.join(CLIENT_FILE), &toml::to_string(&client)?)?;
        remove_leftovers(&self.dir);
        Ok(())
    }
}

/// Creates the directory of a master that the cluster has admitted, and returns its address. Can be repeated.
fn make_master(
    dir: &Path,
    spec: &Spec,
    id: u64,
    credential: &ClientFile,
    binary: &Path,
) -> anyhow::Result<String> {
    let listen = spec.ports.master_addresses(spec.bind, 1)?.remove(0);
    layout::make_joined_master(dir, spec, &credential.cluster, id, &listen, binary)?;
    master::credential::save(&credentials::data_dir(dir, &format!("m{id}")), credential)?;
    Ok(listen)
}

/// Adds a master to a host that no longer has one. The callback `admit` requests the certificate, and gets
/// the path at which to keep key and credential.
pub fn add_master(
    dir: &Path,
    spec: &Spec,
    binary: &Path,
    admit: impl FnOnce(&Path) -> anyhow::Result<(u64, ClientFile)>,
) -> anyhow::Result<()> {
    let _lock = lock(dir)?;
    let file = dir.join(NEW_MASTER_FILE);
    let (id, credential) = admit(&file)?;
    make_master(&dir.canonicalize()?, spec, id, &credential, binary)?;
    std::fs::remove_file(&file).with_context(|| format!("remove {}", file.display()))
}

/// Whether the masters have given this host a certificate.
fn has_certificate(dir: &Path) -> bool {
    let files = std::fs::read_dir(dir.join(JOINING_DIR)).into_iter().flatten().flatten();
    let mut credentials = files.filter_map(|file| client::read_client_file(&file.path()).ok());
    credentials.any(|credential| credential.certificate.is_some())
}

/// Whether a directory has begun to join a cluster.
pub(super) fn is_begun(dir: &Path) -> bool {
    dir.join(JOINING_DIR).join(CLUSTER_ID_FILE).exists()
}

/// Removes the temporary copies of keys that a completed join has left behind.
pub(super) fn remove_leftovers(dir: &Path) {
    let joining = dir.join(JOINING_DIR);
    if let Err(error) = remove_joining(dir, &joining) {
        tracing::warn!(%error, "cannot remove {}", joining.display());
    }
}

/// Removes `JOINING_DIR`. The marker file `CLUSTER_ID_FILE` goes last, so that the removal can resume after a
/// crash.
fn remove_joining(dir: &Path, joining: &Path) -> std::io::Result<()> {
    if is_begun(dir) {
        for entry in std::fs::read_dir(joining)? {
            let path = entry?.path();
            if path.file_name().is_some_and(|name| name != CLUSTER_ID_FILE) {
                std::fs::remove_file(path)?;
            }
        }
        std::fs::remove_file(joining.join(CLUSTER_ID_FILE))?;
    }
    match std::fs::remove_dir(joining) {
        // A directory that is not empty by now belongs to the user, and stays.
        Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::DirectoryNotEmpty) => {
            Err(error)
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_copy_of_a_key_stays_after_a_crash_in_the_last_step() {
        let dir = tempfile::tempdir().unwrap();
        let joining = dir.path().join(JOINING_DIR);
        std::fs::create_dir(&joining).unwrap();
        std::fs::write(joining.join("master"), "key").unwrap();
        remove_leftovers(dir.path());
        assert!(joining.join("master").exists(), "this directory is the user's");
        std::fs::write(joining.join(CLUSTER_ID_FILE), "").unwrap();
        remove_leftovers(dir.path());
        assert!(!joining.exists());
        // The crash came before the empty directory was removed.
        std::fs::create_dir(&joining).unwrap();
        remove_leftovers(dir.path());
        assert!(!joining.exists());
    }
}
