//! What the processes of one node know about its mounts. Each mount has a directory in a tmpfs of the host,
//! which outlives pods but not the kernel, like the mount itself. Later builds must understand these files:
//!
//! | File | Meaning |
//! |---|---|
//! | `settings.json`, `credential.toml` | How it was mounted. Workers renew the credential here |
//! | `owner` | Its keeper has an exclusive lock on it. So there is at most one, and the kernel notices its death |
//! | `wanted` | A keeper whose worker is ready to take over has a shared lock on it |
//! | `held` | Each other process that has a copy of the connection has a shared lock on it |
//! | `pinned` | If it exists, the kernel lets no other keeper take the mount over, so none waits for that |
//! | `sole` | The target path of the last pod that got the volume as `ReadWriteOncePod` |
//! | `retired` | If it exists, the volume was unstaged or mounted again. The directory goes when no keeper owns it |
//! | `ended` | If it exists, nobody can serve the mount any more |

use crate::credential;
use crate::mount_options::MountOptions;
use serde::{Deserialize, Serialize};
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

const SETTINGS_FILE: &str = "settings.json";
const OWNER_LOCK_FILE: &str = "owner";
const TAKEOVER_LOCK_FILE: &str = "wanted";
const HOLDER_LOCK_FILE: &str = "held";
const PINNED_MARKER: &str = "pinned";
const SOLE_TARGET_FILE: &str = "sole";
const RETIRED_MARKER: &str = "retired";
const ENDED_MARKER: &str = "ended";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountSettings {
    pub volume: String,
    /// The staging path.
    pub point: PathBuf,
    /// The cluster directory to mount; `None` for the directory that the credential names.
    pub root: Option<String>,
    pub options: MountOptions,
}

/// A file lock that is released on drop.
pub struct FileLock(#[expect(dead_code, reason = "it only has to stay open")] File);

impl FileLock {
    pub fn exclusive(path: &Path) -> Option<FileLock> {
        File::open(path).ok().filter(|file| file.try_lock().is_ok()).map(FileLock)
    }

    pub fn shared(path: &Path) -> Option<FileLock> {
        File::open(path).ok().filter(|file| file.try_lock_shared().is_ok()).map(FileLock)
    }

    /// Whether anybody has an exclusive lock.
    pub fn is_held(path: &Path) -> bool {
        File::open(path).is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }
}

/// Makes a directory that only root can enter.
pub fn private_directory(path: PathBuf) -> io::Result<PathBuf> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&path).map(|()| path)
}

#[derive(Clone)]
pub struct MountRecords(PathBuf);

impl MountRecords {
    pub fn open(state: &Path) -> io::Result<MountRecords> {
        private_directory(state.join("mounts")).map(MountRecords)
    }

    pub fn all(&self) -> io::Result<Vec<MountRecord>> {
        let names = fs::read_dir(&self.0)?.map(|entry| entry.map(|entry| entry.file_name()));
        let names = names.collect::<io::Result<Vec<_>>>()?;
        Ok(names.iter().filter_map(|name| self.get(name.to_str()?)).collect())
    }

    /// The record with this key, which need not exist.
    pub fn get(&self, key: &str) -> Option<MountRecord> {
        let is_key = key.len() == 16 && key.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_key.then(|| MountRecord { key: key.into(), dir: self.0.join(key) })
    }

    /// The records for a staging path.
    pub fn at_staging_path(&self, point: &Path) -> io::Result<Vec<(MountRecord, MountSettings)>> {
        let all = self
            .all()?
            .into_iter()
            .filter_map(|record| record.settings().ok().map(|settings| (record, settings)));
        Ok(all.filter(|(_, settings)| settings.point == point).collect())
    }

    /// Adds a record, which other processes see only when it is complete and has its owner.
    pub fn add(&self, settings: &MountSettings, credential: &str) -> io::Result<(MountRecord, FileLock)> {
        let new = tempfile::Builder::new().prefix(".new").tempdir_in(&self.0)?;
        fs::write(new.path().join(SETTINGS_FILE), serde_json::to_vec(settings)?)?;
        common_net::write_private(&new.path().join(credential::CREDENTIAL_ENTRY), credential.as_bytes())?;
        [OWNER_LOCK_FILE, TAKEOVER_LOCK_FILE, HOLDER_LOCK_FILE]
            .iter()
            .try_for_each(|name| fs::write(new.path().join(name), ""))?;
        let owner = FileLock::exclusive(&new.path().join(OWNER_LOCK_FILE))
            .ok_or_else(|| io::Error::other("cannot lock a new file"))?;
        let record = self.get(&format!("{:016x}", rand::random::<u64>())).expect("that is a key");
        fs::rename(new.path(), &record.dir)?;
        Ok((record, owner))
    }
}

#[derive(Clone)]
pub struct MountRecord {
    key: String,
    dir: PathBuf,
}

impl MountRecord {
    /// The mount's unique key, which `mountinfo` shows as its source.
    pub fn key(&self) -> &str {
        &self.key
    }

    pub fn settings(&self) -> io::Result<MountSettings> {
        Ok(serde_json::from_slice(&fs::read(self.dir.join(SETTINGS_FILE))?)?)
    }

    pub fn credential_file(&self) -> PathBuf {
        self.dir.join(credential::CREDENTIAL_ENTRY)
    }

    pub fn lock_as_owner(&self) -> Option<FileLock> {
        FileLock::exclusive(&self.dir.join(OWNER_LOCK_FILE))
    }

    pub fn is_owned(&self) -> bool {
        FileLock::is_held(&self.dir.join(OWNER_LOCK_FILE))
    }

    /// Prevents any keeper from becoming the owner. `None` if the mount has an owner.
    pub fn block_owners(&self) -> Option<FileLock> {
        FileLock::shared(&self.dir.join(OWNER_LOCK_FILE))
    }

    pub fn request_takeover(&self) -> Option<FileLock> {
        FileLock::shared(&self.dir.join(TAKEOVER_LOCK_FILE))
    }

    /// Whether another keeper is ready to take over. Only the owner may call this.
    pub fn is_takeover_requested(&self) -> bool {
        self.is_locked(TAKEOVER_LOCK_FILE)
    }

    /// Takes the shared lock which shows that the caller has a copy of the connection.
    pub fn lock_as_holder(&self) -> Option<FileLock> {
        File::open(self.dir.join(HOLDER_LOCK_FILE))
            .ok()
            .filter(|file| file.lock_shared().is_ok())
            .map(FileLock)
    }

    /// Whether no living process has the connection. A keeper locks `held` before it becomes the owner.
    pub fn is_connection_lost(&self) -> bool {
        self.block_owners().is_some_and(|_vacant| !self.is_locked(HOLDER_LOCK_FILE))
    }

    fn is_locked(&self, name: &str) -> bool {
        File::open(self.dir.join(name))
            .is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
    }

    pub fn pin(&self) -> io::Result<()> {
        self.write_marker(PINNED_MARKER)
    }

    pub fn is_pinned(&self) -> bool {
        self.dir.join(PINNED_MARKER).exists()
    }

    pub fn sole_target(&self) -> Option<PathBuf> {
        fs::read_to_string(self.dir.join(SOLE_TARGET_FILE)).ok().map(PathBuf::from)
    }

    pub fn set_sole_target(&self, target: &Path) -> io::Result<()> {
        fs::write(self.dir.join(SOLE_TARGET_FILE), target.as_os_str().as_encoded_bytes())
    }

    pub fn retire(&self) -> io::Result<()> {
        self.write_marker(RETIRED_MARKER)
    }

    pub fn is_retired(&self) -> bool {
        self.dir.join(RETIRED_MARKER).exists()
    }

    pub fn mark_ended(&self) -> io::Result<()> {
        self.write_marker(ENDED_MARKER)
    }

    /// Whether the mount is marked as ended, or its record is gone.
    pub fn has_ended(&self) -> bool {
        self.dir.join(ENDED_MARKER).exists() || matches!(self.dir.try_exists(), Ok(false))
    }

    fn write_marker(&self, name: &str) -> io::Result<()> {
        match fs::write(self.dir.join(name), "") {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            written => written,
        }
    }

    /// Removes the record if it is retired and has no owner.
    pub fn remove_if_retired(&self) {
        if self.is_retired()
            && let Some(_vacant) = self.block_owners()
        {
            // Rename first, so that no process sees a half-deleted record. If this fails, the next call
            // retries.
            let gone = self.dir.with_extension("gone");
            let _ = fs::rename(&self.dir, &gone).and_then(|()| fs::remove_dir_all(gone));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_has_one_owner_and_its_record_stays_while_that_lives() {
        let state = tempfile::tempdir().unwrap();
        let records = MountRecords::open(state.path()).unwrap();
        let settings = MountSettings {
            volume: "v".into(),
            point: "/p".into(),
            root: None,
            options: MountOptions::default(),
        };
        let (record, owner) = records.add(&settings, "secret").unwrap();
        assert_eq!(records.at_staging_path(Path::new("/p")).unwrap()[0].1, settings);
        assert!(record.is_owned() && record.lock_as_owner().is_none() && record.block_owners().is_none());

        let wish = record.request_takeover().unwrap();
        assert!(record.is_takeover_requested());
        drop(wish);
        assert!(!record.is_takeover_requested(), "a successor that has died wants nothing");

        record.retire().unwrap();
        record.remove_if_retired();
        assert!(!record.has_ended(), "its keeper is still saving");
        let copy = record.lock_as_holder();
        drop(owner);
        assert!(!record.is_connection_lost());
        drop(copy);
        assert!(record.is_connection_lost());
        record.remove_if_retired();
        assert!(record.has_ended() && record.lock_as_owner().is_none());
        assert_eq!(fs::read_dir(state.path().join("mounts")).unwrap().count(), 0);
        assert!(records.get("../../etc/shadow").is_none());
    }

    #[test]
    fn settings_keep_their_format() {
        let text = r#"{"volume":"v","point":"/p","root":"/r","options":["ro"]}"#;
        assert_eq!(
            serde_json::to_string(&serde_json::from_str::<MountSettings>(text).unwrap()).unwrap(),
            text
        );
    }
}
