//! Writes a small file atomically: after a crash, its name has the old content or all of the new one.

use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tempfile::{Builder, NamedTempFile};

/// A file under a temporary name, beside the path that it will get. Dropping it deletes it.
pub struct StagedFile {
    temporary: NamedTempFile,
    path: PathBuf,
}

impl StagedFile {
    /// The mode of ordinary files, before the umask is applied.
    pub const PUBLIC: u32 = 0o666;
    pub const PRIVATE: u32 = 0o600;

    /// Begins under a random name, in a directory that other programs may use, too.
    pub fn begin(path: &Path, mode: u32) -> io::Result<StagedFile> {
        StagedFile::begin_with(Builder::new().prefix(".cairn-"), path, mode)
    }

    /// Begins under `PATH.tmp`, in a server's own directory, so that crashes leave at most one file.
    pub fn begin_as_only_writer(path: &Path, mode: u32) -> io::Result<StagedFile> {
        let temporary = path.with_added_extension("tmp");
        // A file left by an earlier attempt may have the wrong mode.
        match std::fs::remove_file(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let name = temporary.file_name().ok_or(io::ErrorKind::InvalidFilename)?;
        StagedFile::begin_with(Builder::new().prefix(name).rand_bytes(0), path, mode)
    }

    fn begin_with(names: &mut Builder, path: &Path, mode: u32) -> io::Result<StagedFile> {
        let temporary = names.permissions(Permissions::from_mode(mode)).tempfile_in(directory_of(path))?;
        Ok(StagedFile { temporary, path: path.into() })
    }

    /// The open file, to set its owner or mode.
    pub fn file(&self) -> &File {
        self.temporary.as_file()
    }

    /// Writes the content, and durably replaces or creates the file.
    pub fn replace(self, content: &[u8]) -> io::Result<()> {
        self.publish(content, |temporary, path| Ok(temporary.persist(path)?))
    }

    /// Like `replace`, but fails if the name exists.
    pub fn create_new(self, content: &[u8]) -> io::Result<()> {
        self.publish(content, |temporary, path| Ok(temporary.persist_noclobber(path)?))
    }

    fn publish(self, content: &[u8], rename: fn(NamedTempFile, &Path) -> io::Result<File>) -> io::Result<()> {
        self.file().write_all(content)?;
        self.file().sync_all()?;
        rename(self.temporary, &self.path)?;
        File::open(directory_of(&self.path))?.sync_all()
    }
}

pub(super) fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
