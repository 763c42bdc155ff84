//! Writes files atomically, and never into a file of another program.

use anyhow::Context;
use common_net::StagedFile;
use std::path::{Path, PathBuf};

/// Replaces or creates a file, keeping its mode. Follows symbolic links.
pub fn replace(path: &Path, text: &str) -> anyhow::Result<()> {
    let write = || {
        let place = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let new = StagedFile::begin(&place, StagedFile::PUBLIC)?;
        if let Ok(old) = place.metadata() {
            new.file().set_permissions(old.permissions())?;
        }
        new.replace(text.as_bytes())
    };
    write().with_context(|| format!("write {}", path.display()))
}

/// Creates a file.
///
/// # Errors
/// A file with this name exists. It is not changed.
pub fn create_new(path: &Path, text: &str) -> anyhow::Result<()> {
    let made = StagedFile::begin(path, StagedFile::PUBLIC).and_then(|new| new.create_new(text.as_bytes()));
    made.with_context(|| format!("make {}", path.display()))
}

/// Replaces or creates a file with a secret. At no time can other users read it.
pub fn write_private(path: &Path, text: &str) -> anyhow::Result<()> {
    let written = StagedFile::begin(path, StagedFile::PRIVATE).and_then(|new| new.replace(text.as_bytes()));
    written.with_context(|| format!("write {}", path.display()))
}

/// A new file with a secret: `begin` checks the path, and `finish` publishes the content atomically.
pub struct NewPrivateFile {
    path: PathBuf,
    file: StagedFile,
}

impl NewPrivateFile {
    /// Checks that the file can be created.
    ///
    /// # Errors
    /// The file exists, or its directory cannot be written.
    pub fn begin(path: &Path) -> anyhow::Result<NewPrivateFile> {
        let make = || match path.symlink_metadata() {
            Ok(_) => Err(std::io::ErrorKind::AlreadyExists.into()),
            Err(_) => StagedFile::begin(path, StagedFile::PRIVATE),
        };
        let file = make().with_context(|| format!("make {}", path.display()))?;
        Ok(NewPrivateFile { path: path.into(), file })
    }

    pub fn finish(self, text: &str) -> anyhow::Result<()> {
        self.file.create_new(text.as_bytes()).with_context(|| format!("make {}", self.path.display()))
    }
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
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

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
