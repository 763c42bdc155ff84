//! A master's data directory: which master it belongs to, the random number by which other masters recognize
//! it, its credential, and how a recovery rebuilds it. It needs no running master.

pub mod backup;
pub mod credential;
pub(crate) mod recover;

use crate::config::{CREDENTIAL, Config, FOUNDING};
use crate::raft::peers::{Peers, needs_credential};
use anyhow::{Context, bail};
use credential::CLOSED;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long the other masters in a new master's configuration have to answer.
const ASK_LIMIT: Duration = Duration::from_millis(1000);
/// Pause between attempts to write a directory's UUID.
const NUMBER_AGAIN: Duration = Duration::from_secs(5);
/// Entries that a directory may contain and still count as empty: `lost+found`, leftovers of an interrupted
/// `--init`, and credential files.
const EMPTY_BUT_FOR: [&str; 12] = [
    "lost+found",
    "identity.tmp",
    "uuid",
    "uuid.tmp",
    CREDENTIAL,
    "credential.toml.tmp",
    FOUNDING,
    "founding.tmp",
    ADMINISTRATOR,
    "admin.toml.tmp",
    CLOSED,
    "closed.tmp",
];
/// The credential file of the first administrator, in the directory of the first master.
pub const ADMINISTRATOR: &str = "admin.toml";

/// Creates the directory of a new master. No master starts without this step: one whose disk is lost or not
/// mounted would vote as if it had never acknowledged anything, and changes that only it still had would be
/// lost.
pub fn init(config: &Config) -> anyhow::Result<()> {
    if config.dir.exists() && is_its_own(config)? {
        return Ok(());
    }
    prepare(config)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(is_unknown(config))?;
    claim(config)
}

/// Makes the directory for a new master, or checks that it contains nothing else.
pub fn prepare(config: &Config) -> anyhow::Result<()> {
    std::fs::create_dir_all(&config.dir).with_context(|| format!("make {}", config.dir.display()))?;
    for entry in std::fs::read_dir(&config.dir)? {
        let name = entry?.file_name();
        if !EMPTY_BUT_FOR.iter().any(|left| name == *left) {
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
async fn is_unknown(config: &Config) -> anyhow::Result<()> {
    let credentials = credential::load(config)?;
    let peers = Peers::new(config.id, config.cluster_id(), credentials, BTreeMap::new());
    let others = config.initial.iter().filter(|member| member.id != config.id);
    let asked = others.map(|member| peers.identify(&member.addr, ASK_LIMIT));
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
    make_number(&config.dir)?;
    write(&config.dir, "identity", &identity(config))
}

/// Writes a file completely or not at all: an incomplete identity would look like that of another master.
fn write(dir: &Path, name: &str, text: &str) -> anyhow::Result<()> {
    let aside = dir.join(format!("{name}.tmp"));
    let mut file = File::create(&aside).with_context(|| format!("write {}", aside.display()))?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    std::fs::rename(&aside, dir.join(name))?;
    Ok(File::open(dir)?.sync_all()?)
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

/// The UUID of a directory, if it has one.
fn read_number(dir: &Path) -> anyhow::Result<Option<u128>> {
    let path = dir.join("uuid");
    let Some(text) = read_if_exists(&path, std::fs::read_to_string)? else { return Ok(None) };
    let number = u128::from_str_radix(text.trim(), 16);
    number.map(Some).with_context(|| format!("{} is not 32 hexadecimal digits", path.display()))
}

/// Reads the UUID of a directory, creating it if it is missing.
fn make_number(dir: &Path) -> anyhow::Result<u128> {
    if let Some(number) = read_number(dir)? {
        return Ok(number);
    }
    let number: u128 = rand::random();
    write(dir, "uuid", &format!("{number:032x}\n"))?;
    Ok(number)
}

/// The UUID of a master's directory; created on first use for directories of earlier builds. Other masters
/// learn it only once it is on disk. If the disk is full, the master runs without a UUID until there is
/// space.
pub struct DirectoryNumber {
    dir: PathBuf,
    known: OnceLock<u128>,
}

impl DirectoryNumber {
    /// Reads or creates the UUID. Fails only if an existing UUID cannot be read.
    pub(crate) fn open(dir: &Path) -> anyhow::Result<DirectoryNumber> {
        let known = read_number(dir)?.map_or_else(OnceLock::new, OnceLock::from);
        let number = DirectoryNumber { dir: dir.into(), known };
        if let Err(error) = number.make() {
            let dir = dir.display();
            tracing::warn!(error = format!("{error:#}"), %dir, "this directory has no identity yet: free some space on its disk");
        }
        Ok(number)
    }

    /// The UUID, once it is on disk.
    pub fn get(&self) -> Option<u128> {
        self.known.get().copied()
    }

    fn make(&self) -> anyhow::Result<()> {
        if self.get().is_none() {
            let _ = self.known.set(make_number(&self.dir)?);
        }
        Ok(())
    }

    /// Retries until the UUID is on disk.
    pub(crate) async fn keep_trying(self: Arc<DirectoryNumber>) {
        while self.get().is_none() {
            tokio::time::sleep(NUMBER_AGAIN).await;
            let number = self.clone();
            // `open` has logged the reason.
            let _ = tokio::task::spawn_blocking(move || number.make()).await;
        }
    }
}

pub(crate) fn identity(config: &Config) -> String {
    format!("cluster {}\nmaster {}\n", config.cluster, config.id)
}

/// Whether the directory belongs to this master; `false` if it has no owner. Ownership is permanent, so
/// another master's directory is an error.
pub(crate) fn is_its_own(config: &Config) -> anyhow::Result<bool> {
    match identity_in(&config.dir)? {
        Some(found) if found == identity(config) => Ok(true),
        Some(found) => bail!("{} belongs to another: {}", config.dir.display(), found.replace('\n', " ")),
        None => Ok(false),
    }
}

/// The master that a directory belongs to, if there is one.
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
        let number = DirectoryNumber::open(dir.path()).expect("it is served");
        assert_eq!(number.get(), None, "others must not hear of a number that may be lost");
        std::fs::remove_dir(&in_the_way).expect("it is empty");
        number.make().expect("there is space again");
        assert!(number.get().is_some());
        assert_eq!(DirectoryNumber::open(dir.path()).expect("it is there").get(), number.get());
    }

    #[test]
    fn a_directory_can_be_prepared_again_after_an_interrupted_attempt() {
        let dir = tempfile::TempDir::new().expect("a temporary directory");
        let text = format!("listen = \"a:1\"\ndir = \"{}\"\n", dir.path().display());
        let config = Config::parse(&text).expect("it is valid");
        for left in EMPTY_BUT_FOR {
            std::fs::write(dir.path().join(left), "").expect("there is space");
            prepare(&config).expect(left);
        }
        std::fs::write(dir.path().join("identity"), "").expect("there is space");
        assert!(prepare(&config).is_err(), "it belongs to a master");
    }
}
