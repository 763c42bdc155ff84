//! A master's data directory: which master it belongs to, the random number by which other masters recognize
//! it, its credential, and how a recovery rebuilds it. It needs no running master.

pub mod backup;
pub mod credential;
pub(crate) mod last_majority;
pub(crate) mod recover;
pub(crate) mod seed;
pub(crate) mod version_limits;

use crate::config::{CREDENTIAL_FILE, Config, FOUNDING_FILE};
use crate::raft::peers::{Peers, needs_credential};
use anyhow::{Context, bail};
use common_net::StagedFile;
use credential::CLOSED_FILE;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long the other masters in a new master's configuration have to answer.
const IDENTIFY_TIMEOUT: Duration = Duration::from_millis(1000);
/// Pause between attempts to write a directory's UUID.
const UUID_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Entries that a directory may contain and still count as empty: `lost+found`, leftovers of an interrupted
/// `--init`, and credential files.
const IGNORED_ENTRIES: [&str; 12] = [
    "lost+found",
    "identity.tmp",
    "uuid",
    "uuid.tmp",
    CREDENTIAL_FILE,
    "credential.toml.tmp",
    FOUNDING_FILE,
    "founding.tmp",
    ADMIN_FILE,
    "admin.toml.tmp",
    CLOSED_FILE,
    "closed.tmp",
];
/// The credential file of the first administrator, in the directory of the first master.
pub const ADMIN_FILE: &str = "admin.toml";

/// Creates the directory of a new master. No master starts without this step: one whose disk is lost or not
/// mounted would vote as if it had never acknowledged anything, and changes that only it still had would be
/// lost.
pub fn init(config: &Config) -> anyhow::Result<()> {
    if config.dir.exists() && belongs_to_master(config)? {
        return Ok(());
    }
    prepare(config)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(ensure_id_is_unused(config))?;
    claim(config)
}

/// Makes the directory for a new master, or checks that it contains nothing else.
pub fn prepare(config: &Config) -> anyhow::Result<()> {
    std::fs::create_dir_all(&config.dir).with_context(|| format!("make {}", config.dir.display()))?;
    for entry in std::fs::read_dir(&config.dir)? {
        let name = entry?.file_name();
        if !IGNORED_ENTRIES.iter().any(|left| name == *left) {
            bail!(
                "{} is not empty: it has {}. A new master needs a directory of its own",
                config.dir.display(),
                name.display()
            );
        }
    }
    Ok(())
}

/// Checks that no other master in the configuration knows this id with another directory.
async fn ensure_id_is_unused(config: &Config) -> anyhow::Result<()> {
    let credentials = credential::load(config)?;
    let peers = Peers::new(config.id, config.cluster_id(), credentials, BTreeMap::new());
    let others = config.initial.iter().filter(|member| member.id != config.id);
    let asked = others.map(|member| peers.identify(&member.addr, IDENTIFY_TIMEOUT));
    let answers = futures::future::join_all(asked).await;

    if answers.iter().any(|answer| answer.as_ref().is_err_and(needs_credential)) {
        bail!(
            "the other masters of this cluster have certificates, and this one has none. Add it with --join TOKEN and an id that no master \
             had; `cairn admin token --master` makes a token"
        );
    }
    for (_, found) in answers.into_iter().flatten() {
        if found.members.iter().any(|known| known.id == config.id && known.directory.is_some()) {
            bail!(
                "master {} of this cluster has a data directory already, says master {}. Mount its disk; if that is lost, `cairn admin \
                 master remove {0}`, and add a master with an id that none had",
                config.id,
                found.id
            );
        }
    }
    Ok(())
}

/// Makes a directory belong to this master.
pub(crate) fn claim(config: &Config) -> anyhow::Result<()> {
    read_or_create_uuid(&config.dir)?;
    write_atomically(&config.dir, "identity", &identity(config))
}

/// Writes a file completely or not at all: an incomplete identity would look like that of another master.
fn write_atomically(dir: &Path, name: &str, text: &str) -> anyhow::Result<()> {
    let path = dir.join(name);
    let new = StagedFile::begin_as_only_writer(&path, StagedFile::PUBLIC);
    new.and_then(|new| new.replace(text.as_bytes())).with_context(|| format!("write {}", path.display()))
}

/// The contents of a file, if it exists. `read` is `std::fs::read` or the like.
pub(crate) fn read_if_exists<'a, T>(
    path: &'a Path,
    read: fn(&'a Path) -> std::io::Result<T>,
) -> anyhow::Result<Option<T>> {
    match read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read.map(Some).with_context(|| format!("read {}", path.display())),
    }
}

pub(crate) fn remove_if_exists(path: &Path) -> std::io::Result<()> {
    std::fs::remove_file(path).or_else(|e| if e.kind() == ErrorKind::NotFound { Ok(()) } else { Err(e) })
}

fn read_uuid(dir: &Path) -> anyhow::Result<Option<u128>> {
    let path = dir.join("uuid");
    let Some(text) = read_if_exists(&path, std::fs::read_to_string)? else { return Ok(None) };
    let uuid = u128::from_str_radix(text.trim(), 16);
    uuid.map(Some).with_context(|| format!("{} is not 32 hexadecimal digits", path.display()))
}

/// Reads the UUID of a directory, creating it if it is missing.
fn read_or_create_uuid(dir: &Path) -> anyhow::Result<u128> {
    if let Some(uuid) = read_uuid(dir)? {
        return Ok(uuid);
    }
    let uuid: u128 = rand::random();
    write_atomically(dir, "uuid", &format!("{uuid:032x}\n"))?;
    Ok(uuid)
}

/// The UUID of a master's directory; created on first use for directories of earlier builds. Other masters
/// learn it only once it is on disk. If the disk is full, the master runs without a UUID until there is
/// space.
pub struct DirectoryUuid {
    dir: PathBuf,
    uuid: OnceLock<u128>,
}

impl DirectoryUuid {
    /// Reads or creates the UUID. Fails only if an existing UUID cannot be read.
    pub(crate) fn open(dir: &Path) -> anyhow::Result<DirectoryUuid> {
        let uuid = read_uuid(dir)?.map_or_else(OnceLock::new, OnceLock::from);
        let uuid = DirectoryUuid { dir: dir.into(), uuid };
        if let Err(error) = uuid.ensure_saved() {
            let dir = dir.display();
            tracing::warn!(error = format!("{error:#}"), %dir, "this directory has no identity yet: free some space on its disk");
        }
        Ok(uuid)
    }

    /// The UUID, once it is on disk.
    pub fn get(&self) -> Option<u128> {
        self.uuid.get().copied()
    }

    fn ensure_saved(&self) -> anyhow::Result<()> {
        if self.get().is_none() {
            let _ = self.uuid.set(read_or_create_uuid(&self.dir)?);
        }
        Ok(())
    }

    /// Retries until the UUID is on disk.
    pub(crate) async fn retry_until_saved(self: Arc<DirectoryUuid>) {
        while self.get().is_none() {
            tokio::time::sleep(UUID_RETRY_DELAY).await;
            let uuid = self.clone();
            // `open` has logged the reason.
            let _ = common_net::task::spawn_blocking(move || uuid.ensure_saved()).await;
        }
    }
}

pub(crate) fn identity(config: &Config) -> String {
    format!("cluster {}\nmaster {}\n", config.cluster, config.id)
}

/// Whether the directory belongs to this master; `false` if it has no owner. Ownership is permanent, so
/// another master's directory is an error.
pub(crate) fn belongs_to_master(config: &Config) -> anyhow::Result<bool> {
    match identity_in(&config.dir)? {
        Some(found) if found == identity(config) => Ok(true),
        Some(found) => bail!("{} belongs to another: {}", config.dir.display(), found.replace('\n', " ")),
        None => Ok(false),
    }
}

pub(crate) fn identity_in(dir: &Path) -> anyhow::Result<Option<String>> {
    read_if_exists(&dir.join("identity"), std::fs::read_to_string)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_master_works_without_a_directory_number_until_it_can_be_written() {
        let dir = tempfile::TempDir::new().expect("a temporary directory");
        // Like a full disk, this prevents the number from being written.
        let in_the_way = dir.path().join("uuid.tmp");
        std::fs::create_dir(&in_the_way).expect("there is space");
        let uuid = DirectoryUuid::open(dir.path()).expect("it is served");
        assert_eq!(uuid.get(), None, "others must not hear of a number that may be lost");
        std::fs::remove_dir(&in_the_way).expect("it is empty");
        uuid.ensure_saved().expect("there is space again");
        assert!(uuid.get().is_some());
        assert_eq!(DirectoryUuid::open(dir.path()).expect("it is there").get(), uuid.get());
    }

    #[test]
    fn a_directory_can_be_prepared_again_after_an_interrupted_attempt() {
        let dir = tempfile::TempDir::new().expect("a temporary directory");
        let text = format!("listen = \"a:1\"\ndir = \"{}\"\n", dir.path().display());
        let config = Config::parse(&text).expect("it is valid");
        for left in IGNORED_ENTRIES {
            std::fs::write(dir.path().join(left), "").expect("there is space");
            prepare(&config).expect(left);
        }
        std::fs::write(dir.path().join("identity"), "").expect("there is space");
        assert!(prepare(&config).is_err(), "it belongs to a master");
    }
}
