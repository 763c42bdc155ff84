//! Writes files atomically, and never into a file of another program.

use anyhow::Context;
use std::fs::{File, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

/// Mode of new files before the umask is applied.
const DEFAULT_MODE: u32 = 0o666;
const PRIVATE_MODE: u32 = 0o600;

/// Replaces or creates a file, keeping its mode. Follows symbolic links.
pub fn replace(path: &Path, text: &str) -> anyhow::Result<()> {
    let write = || {
        let place = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let new = write_temporary(DEFAULT_MODE, &place, text)?;
        if let Ok(old) = place.metadata() {
            new.as_file().set_permissions(old.permissions())?;
        }
        new.as_file().sync_all()?;
        std::io::Result::Ok(new.persist(place)?)
    };
    write().map(drop).with_context(|| format!("write {}", path.display()))
}

/// Creates a file.
///
/// # Errors
/// A file with this name exists. It is not changed.
pub fn create_new(path: &Path, text: &str) -> anyhow::Result<()> {
    let make = || std::io::Result::Ok(write_temporary(DEFAULT_MODE, path, text)?.persist_noclobber(path)?);
    make().map(drop).with_context(|| format!("make {}", path.display()))
}

/// Replaces or creates a file with a secret. At no time can other users read it.
pub fn write_private(path: &Path, text: &str) -> anyhow::Result<()> {
    let write = || {
        let new = write_temporary(PRIVATE_MODE, path, text)?;
        new.as_file().sync_all()?;
        new.persist(path)?;
        sync_directory_of(path)
    };
    write().with_context(|| format!("write {}", path.display()))
}

/// Makes a new name durable: a secret that is lost in a power failure cannot be made again.
fn sync_directory_of(path: &Path) -> std::io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(dir)?.sync_all()
}

/// A new file with a secret: `begin` checks the path, and `finish` publishes the content atomically.
pub struct NewPrivateFile {
    path: PathBuf,
    file: NamedTempFile,
}

impl NewPrivateFile {
    /// Checks that the file can be created.
    ///
    /// # Errors
    /// The file exists, or its directory cannot be written.
    pub fn begin(path: &Path) -> anyhow::Result<NewPrivateFile> {
        let make = || match path.symlink_metadata() {
            Ok(_) => Err(std::io::ErrorKind::AlreadyExists.into()),
            Err(_) => write_temporary(PRIVATE_MODE, path, ""),
        };
        let file = make().with_context(|| format!("make {}", path.display()))?;
        Ok(NewPrivateFile { path: path.into(), file })
    }

    pub fn finish(mut self, text: &str) -> anyhow::Result<()> {
        let mut write = || {
            self.file.write_all(text.as_bytes())?;
            self.file.as_file().sync_all()
        };
        write().with_context(|| format!("write {}", self.path.display()))?;
        self.file.persist_noclobber(&self.path).with_context(|| format!("make {}", self.path.display()))?;
        sync_directory_of(&self.path).with_context(|| format!("write {}", self.path.display()))
    }
}

/// Writes a temporary file in the same directory.
fn write_temporary(mode: u32, path: &Path, text: &str) -> std::io::Result<NamedTempFile> {
    let mut new = tempfile::Builder::new();
    let new = new.prefix(".cairn-").permissions(Permissions::from_mode(mode));
    let mut new = new.tempfile_in(path.parent().unwrap_or(Path::new("")))?;
    new.write_all(text.as_bytes())?;
    Ok(new)
}

/// Checks that a result could be written to a file, before the work for it begins. This changes nothing.
pub fn check_writable(path: &Path) -> anyhow::Result<()> {
    let opened = match std::fs::File::options().append(true).open(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            tempfile::tempfile_in(Path::new(".").join(path).with_file_name(""))
        }
        opened => opened,
    };
    opened.map(drop).with_context(|| format!("write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replace_keeps_mode_and_link_and_make_replaces_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let text = |name: &str| std::fs::read_to_string(at(name)).unwrap();
        std::fs::write(at("file"), "old").unwrap();
        std::fs::set_permissions(at("file"), Permissions::from_mode(0o640)).unwrap();
        std::os::unix::fs::symlink("file", at("link")).unwrap();
        replace(&at("link"), "new").unwrap();
        assert_eq!(text("file"), "new");
        assert_eq!(at("file").metadata().unwrap().permissions().mode() & 0o777, 0o640);
        assert!(at("link").symlink_metadata().unwrap().is_symlink());
        replace(&at("first"), "made").unwrap();
        assert_eq!(text("first"), "made");
        assert!(create_new(&at("file"), "other").is_err());
        create_new(&at("second"), "made").unwrap();
        assert_eq!((text("file").as_str(), text("second").as_str()), ("new", "made"));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 4, "nothing is left");
    }

    #[test]
    fn other_users_cannot_read_a_secret_even_if_they_could_read_the_file_that_it_replaces() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        std::fs::write(&path, "public").unwrap();
        std::fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        // Somebody who has the old file open does not see the secret either.
        let mut open = std::fs::File::open(&path).unwrap();
        write_private(&path, "secret").unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let mut text = String::new();
        std::io::Read::read_to_string(&mut open, &mut text).unwrap();
        assert_eq!((text.as_str(), std::fs::read_to_string(&path).unwrap().as_str()), ("public", "secret"));

        let error = NewPrivateFile::begin(&path).err().expect("it exists");
        assert!(format!("{error:#}").contains("key: "), "{error:#}");
        let new = dir.path().join("new");
        drop(NewPrivateFile::begin(&new).unwrap());
        NewPrivateFile::begin(&new).unwrap().finish("secret").unwrap();
        assert_eq!(new.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2, "nothing is left");
    }
}
