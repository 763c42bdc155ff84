//! Writes a small file atomically: after a crash, its name has the old content or all of the new one.
//!
//! The crate `tempfile` makes paths absolute, which fails below a directory that the user cannot search.

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// A file under a temporary name, beside the path that it will get. Dropping it deletes it.
pub struct StagedFile {
    file: File,
    /// `None` once it is renamed.
    temporary: Option<PathBuf>,
    path: PathBuf,
}

impl StagedFile {
    /// The mode of ordinary files, before the umask is applied.
    pub const PUBLIC: u32 = 0o666;
    pub const PRIVATE: u32 = 0o600;

    /// Begins under a random name, in a directory that other programs may use, too.
    pub fn begin(path: &Path, mode: u32) -> io::Result<StagedFile> {
        let name = format!(".cairn-{:016x}", rand::random::<u64>());
        StagedFile::begin_at(directory_of(path).join(name), path, mode)
    }

    /// Begins under `PATH.tmp`, in a server's own directory, so that crashes leave at most one file.
    pub fn begin_as_only_writer(path: &Path, mode: u32) -> io::Result<StagedFile> {
        let temporary = path.with_added_extension("tmp");
        // A file left by an earlier attempt may have the wrong mode.
        match fs::remove_file(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        StagedFile::begin_at(temporary, path, mode)
    }

    fn begin_at(temporary: PathBuf, path: &Path, mode: u32) -> io::Result<StagedFile> {
        let file = File::options().write(true).create_new(true).mode(mode).open(&temporary)?;
        Ok(StagedFile { file, temporary: Some(temporary), path: path.into() })
    }

    /// The open file, to set its owner or mode.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Writes the content, and durably replaces or creates the file.
    pub fn replace(self, content: &[u8]) -> io::Result<()> {
        self.publish(content, |from, to| fs::rename(from, to))
    }

    /// Like `replace`, but fails if the name exists.
    pub fn create_new(self, content: &[u8]) -> io::Result<()> {
        self.publish(content, |from, to| match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
            // NFS lacks this flag.
            Err(Errno::INVAL | Errno::NOSYS) => fs::hard_link(from, to).and_then(|()| fs::remove_file(from)),
            renamed => Ok(renamed?),
        })
    }

    fn publish(mut self, content: &[u8], rename: fn(&Path, &Path) -> io::Result<()>) -> io::Result<()> {
        self.file.write_all(content)?;
        self.file.sync_all()?;
        rename(self.temporary.as_ref().expect("a file is published once"), &self.path)?;
        self.temporary = None;
        File::open(directory_of(&self.path))?.sync_all()
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        // The caller reports the error that has led here.
        let _ = self.temporary.as_ref().map(fs::remove_file);
    }
}

pub(super) fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
