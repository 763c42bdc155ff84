//! The local destination of a download, and the temporary file that holds the data until it is complete.

use crate::support::output::{eprint_line, printable_path};
use crate::support::paths::SYMLINKS_MAX;
use crate::transfer::SET_ID_BITS;
use crate::transfer::sparse::data_ranges;
use anyhow::{Context, bail};
use rustix::fs::{FallocateFlags, Gid, Uid, fallocate, fchown, flistxattr_query, listxattr_query};
use rustix::io::Errno;
use rustix::process::geteuid;
use std::ffi::OsStr;
use std::fs::{File, FileTimes, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::RwLock;
use tempfile::TempPath;

const DOWNLOAD_PREFIX: &str = ".cairn-get-";

/// Read-locked during each in-place overwrite, so that the process does not exit with a half-written file.
static OVERWRITE_LOCK: RwLock<()> = RwLock::new(());

/// Waits for running overwrites, and blocks new ones for good. Called before the process exits.
pub fn finish_overwriting() {
    let finished = OVERWRITE_LOCK.try_write().or_else(|_| {
        eprint_line(format_args!("cairn: waiting until a file has all of its new contents"));
        OVERWRITE_LOCK.write()
    });
    std::mem::forget(finished);
}

#[derive(Debug, PartialEq, Eq)]
pub enum Destination {
    /// A regular file gets this name, and replaces a file that has it.
    File(PathBuf),
    /// A device, pipe or open file descriptor, which is written to and not replaced.
    Stream(PathBuf),
}

/// Classifies a local path. With `follow`, data goes to a symbolic link's target instead of replacing it.
pub fn find_destination(to: &Path, follow: bool) -> anyhow::Result<Destination> {
    let mut at = to.to_path_buf();
    for _ in 0..SYMLINKS_MAX {
        let kind = match std::fs::symlink_metadata(&at) {
            Ok(meta) => meta.file_type(),
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(Destination::File(at)),
            Err(e) => return Err(e.into()),
        };
        match () {
            _ if kind.is_dir() => bail!("the target is a directory"),
            _ if kind.is_socket() => bail!("the target is a socket"),
            _ if kind.is_fifo() || kind.is_char_device() || kind.is_block_device() => {
                return Ok(Destination::Stream(at));
            }
            _ if !kind.is_symlink() || !follow => return Ok(Destination::File(at)),
            _ => {}
        }
        let dir = dir_of(&at);
        // Links like `/dev/fd/3` refer to open files, not to names.
        if dir.canonicalize()?.starts_with("/proc") {
            return Ok(Destination::Stream(at));
        }
        at = dir.join(std::fs::read_link(&at)?);
    }
    bail!("too many levels of symbolic links")
}

pub fn dir_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// A temporary file or link next to its destination. Removed on drop unless it was renamed.
pub struct PartialFile {
    path: TempPath,
    destination: PathBuf,
}

impl PartialFile {
    /// Calls `make` with an unused temporary name in the directory of `to`.
    fn new<R>(
        to: &Path,
        prefix: &str,
        make: impl FnMut(&Path) -> io::Result<R>,
    ) -> anyhow::Result<(PartialFile, R)> {
        let dir = dir_of(to);
        let made = tempfile::Builder::new().prefix(prefix).make_in(dir, make);
        let (made, path) = made.with_context(|| format!("make a file in {}", dir.display()))?.into_parts();
        Ok((PartialFile { path, destination: to.into() }, made))
    }

    /// Creates an empty temporary file that only this user can read.
    pub fn create(to: &Path) -> anyhow::Result<(PartialFile, File)> {
        PartialFile::create_with_prefix(to, DOWNLOAD_PREFIX)
    }

    /// Like `create`, for a caller that must recognise its own temporary files.
    pub fn create_with_prefix(to: &Path, prefix: &str) -> anyhow::Result<(PartialFile, File)> {
        PartialFile::new(to, prefix, |path| {
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
        })
    }

    pub fn create_symlink(target: &OsStr, to: &Path) -> anyhow::Result<PartialFile> {
        Ok(PartialFile::new(to, DOWNLOAD_PREFIX, |path| std::os::unix::fs::symlink(target, path))?.0)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Replaces the destination's contents, but keeps its owner, mode, attributes and hard links. Acts like
    /// `rename` if the destination is no regular file. `file` is the open temporary file.
    pub fn replace(self, file: File) -> anyhow::Result<()> {
        let old = match self.destination.symlink_metadata() {
            Ok(old) if old.is_file() => old,
            _ => return Ok(self.rename()?),
        };
        // Prefer an atomic rename, unless it would lose hard links, extended attributes or the owner.
        if old.nlink() == 1 && flistxattr_query(&file).ok() == listxattr_query(&self.destination).ok() {
            let owner = (Uid::from_raw(old.uid()), Gid::from_raw(old.gid()));
            let set_id = if geteuid().is_root() { 0 } else { SET_ID_BITS };
            let mode = Permissions::from_mode(old.mode() & 0o7777 & !set_id);
            if fchown(&file, Some(owner.0), Some(owner.1)).is_ok() && file.set_permissions(mode).is_ok() {
                return Ok(self.rename()?);
            }
        }
        let Ok(_overwriting) = OVERWRITE_LOCK.try_read() else { bail!("interrupted") };
        let from = File::open(&self.path)?;
        let len = file.metadata()?.len();
        let to = OpenOptions::new().write(true).open(&self.destination)?;
        let parts = data_ranges(&from, len);
        if let Err(error) = preallocate(&to, &parts) {
            // Release the space that was preallocated beyond the end of the file.
            to.set_len(to.metadata()?.len())?;
            return Err(error.into());
        }
        if let Err(error) = overwrite(&from, &to, parts, len) {
            let to = printable_path(&self.destination);
            let whole = self.path.keep()?;
            let whole = printable_path(&whole);
            return Err(error).context(format!("{to} has only a part of its new contents; {whole} has all"));
        }
        // Only the owner may set the time. For other users, `get --update` will fetch the file again.
        let _ = to.set_times(FileTimes::new().set_modified(file.metadata()?.modified()?));
        Ok(())
    }

    /// Renames the temporary file to its destination, replacing any existing file.
    pub fn rename(self) -> io::Result<()> {
        self.path.persist(self.destination).map_err(|failed| failed.error)
    }

    /// Renames the temporary file to its destination. Returns `false` if the destination exists.
    pub fn rename_if_free(self) -> io::Result<bool> {
        match self.path.persist_noclobber(&self.destination) {
            Ok(()) => Ok(true),
            Err(_) if self.destination.symlink_metadata().is_ok() => Ok(false),
            // The file system has neither hard links nor a rename that fails if the name exists.
            Err(failed) => {
                failed.path.persist(self.destination).map(|()| true).map_err(|failed| failed.error)
            }
        }
    }
}

/// Preallocates these ranges without changing the file's contents, if the file system supports that.
fn preallocate(file: &File, parts: &[Range<u64>]) -> rustix::io::Result<()> {
    for part in parts.iter().filter(|part| !part.is_empty()) {
        match fallocate(file, FallocateFlags::KEEP_SIZE, part.start, part.end - part.start) {
            Err(Errno::OPNOTSUPP) => return Ok(()),
            done => done?,
        }
    }
    Ok(())
}

/// Overwrites `to` in place with `from`, which is `len` bytes long and has holes outside `parts`.
fn overwrite(from: &File, to: &File, parts: Vec<Range<u64>>, len: u64) -> io::Result<()> {
    let copy = |part: Range<u64>| {
        let mut from = from;
        let mut to = to;
        from.seek(SeekFrom::Start(part.start))?;
        to.seek(SeekFrom::Start(part.start))?;
        io::copy(&mut from.take(part.end - part.start), &mut to)
    };
    let holes = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    let mut at = 0;
    for part in parts.into_iter().chain(std::iter::once(len..len)) {
        if part.start > at && fallocate(to, holes, at, part.start - at).is_err() {
            copy(at..part.start)?;
        }
        at = part.end;
        copy(part)?;
    }
    to.set_len(len)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{FileExt, symlink};

    #[test]
    fn a_link_is_followed_to_where_the_bytes_go() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        std::fs::write(at("file"), "").unwrap();
        symlink("file", at("link")).unwrap();
        symlink("link", at("second")).unwrap();
        symlink("missing", at("dangling")).unwrap();
        symlink("loop", at("loop")).unwrap();
        symlink("/dev/null", at("null")).unwrap();
        let follow = |name| find_destination(&at(name), true).unwrap();
        assert_eq!(follow("new"), Destination::File(at("new")));
        assert_eq!(follow("second"), Destination::File(at("file")));
        assert_eq!(follow("dangling"), Destination::File(at("missing")));
        assert_eq!(follow("null"), Destination::Stream("/dev/null".into()));
        assert_eq!(
            find_destination(Path::new("/dev/fd/0"), true).unwrap(),
            Destination::Stream("/dev/fd/0".into())
        );
        assert_eq!(find_destination(&at("second"), false).unwrap(), Destination::File(at("second")));
        assert!(find_destination(&at("loop"), true).is_err());
        assert!(find_destination(dir.path(), true).is_err());
    }

    #[test]
    fn new_contents_leave_mode_and_other_names_as_they_are() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let replace = |text: &str| {
            let (partial, mut file) = PartialFile::create(&at("a")).unwrap();
            io::Write::write_all(&mut file, text.as_bytes()).unwrap();
            file.set_permissions(Permissions::from_mode(0o644)).unwrap();
            partial.replace(file).unwrap();
            assert_eq!(std::fs::read_to_string(at("a")).unwrap(), text);
            at("a").metadata().unwrap().mode() & 0o7777
        };
        assert_eq!(replace("new"), 0o644);
        std::fs::set_permissions(at("a"), Permissions::from_mode(0o600)).unwrap();
        assert_eq!(replace("again"), 0o600);
        std::fs::hard_link(at("a"), at("b")).unwrap();
        assert_eq!(replace("both"), 0o600);
        assert_eq!(std::fs::read_to_string(at("b")).unwrap(), "both");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2);

        // Where the new contents have holes, nothing of the old ones stays.
        std::fs::write(at("a"), vec![1; 5 << 20]).unwrap();
        let (partial, file) = PartialFile::create(&at("a")).unwrap();
        file.set_len(4 << 20).unwrap();
        file.write_all_at(b"data", 2 << 20).unwrap();
        partial.replace(file).unwrap();
        let now = std::fs::read(at("b")).unwrap();
        let hole = vec![0; 2 << 20];
        assert!(now == [&hole[..], b"data", &hole[4..]].concat());
    }

    #[test]
    fn an_abandoned_file_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let to = dir.path().join("file");
        drop(PartialFile::create(&to).unwrap());
        drop(PartialFile::create_symlink("x".as_ref(), &to).unwrap());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        assert!(PartialFile::create(&to).unwrap().0.rename_if_free().unwrap());
        std::fs::write(&to, "kept").unwrap();
        assert!(!PartialFile::create(&to).unwrap().0.rename_if_free().unwrap());
        assert_eq!(std::fs::read_to_string(&to).unwrap(), "kept");
        PartialFile::create(&to).unwrap().0.rename().unwrap();
        assert_eq!(std::fs::read_to_string(&to).unwrap(), "");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
