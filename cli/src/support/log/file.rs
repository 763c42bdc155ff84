//! Manages a log file: limits its size, and reopens it after logrotate has renamed it.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// At this size, a size-limited log is rotated to `NAME.old`.
const LOG_BYTES_MAX: u64 = 16 << 20;
/// The standard error of this process, even after its file was renamed.
const STDERR_PATH: &str = "/proc/self/fd/2";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Rotation {
    /// No limit: the log is managed by whoever started the process.
    None,
    /// The process opened the log itself, and limits its size.
    BySize,
}

/// A writer for standard error that handles log rotation.
pub struct StandardError {
    /// The path of standard error at startup, if it is a file.
    path: Option<PathBuf>,
    rotation: Rotation,
}

impl StandardError {
    pub fn new(rotation: Rotation) -> StandardError {
        let own = Path::new(STDERR_PATH);
        StandardError { path: own.read_link().ok().filter(|_| own.is_file()), rotation }
    }
}

impl Write for StandardError {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // If reopening or rotation fails, keep writing to the current file.
        if let Some(path) = &self.path {
            if Path::new(STDERR_PATH).read_link().is_ok_and(|now| now != *path) {
                let _ = reopen(path);
            }
            if self.rotation == Rotation::BySize {
                let _ = rotate_with_name(Path::new(STDERR_PATH), path);
            }
        }
        io::stderr().write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Redirects standard error to the file now at `path`. A deleted log is not recreated.
fn reopen(path: &Path) -> io::Result<()> {
    let before = Path::new(STDERR_PATH).metadata()?;
    let mut options = File::options();
    options.append(true).create(before.nlink() > 0).mode(before.mode() & 0o777);
    // In a directory such as `/tmp`, another user may have put a link or a pipe there.
    let file = options.custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)?;
    let now = file.metadata()?;
    let is_own = [before.uid(), rustix::process::geteuid().as_raw()].contains(&now.uid());
    if now.is_file() && now.nlink() == 1 && is_own {
        chunkserver::parent::set_standard_error(&file)?;
    }
    Ok(())
}

/// Copies the tail of an oversized log to `NAME.old`, and truncates the log in place, so that writers need
/// not reopen it. Truncates even if the disk has no space for the copy.
pub fn rotate_if_large(path: &Path) -> io::Result<()> {
    rotate_with_name(path, path)
}

/// Rotates the log opened through `path`, and names the copy after `name`.
fn rotate_with_name(path: &Path, name: &Path) -> io::Result<()> {
    let meta = path.metadata()?;
    if !meta.is_file() || meta.len() < LOG_BYTES_MAX {
        return Ok(());
    }
    let mut log = File::options().read(true).write(true).open(path)?;
    let mut old = name.as_os_str().to_owned();
    old.push(".old");
    // Create a new file, since the name may be a link planted by another user.
    let _ = std::fs::remove_file(&old);
    let copy = File::options().write(true).create_new(true).mode(meta.mode() & 0o777).open(&old);
    log.seek(SeekFrom::Start(meta.len() - LOG_BYTES_MAX))?;
    let copied = copy.and_then(|mut copy| io::copy(&mut (&log).take(2 * LOG_BYTES_MAX), &mut copy));
    log.set_len(0)?;
    copied.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_log_begins_anew_and_its_end_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let [path, old, precious] = ["log", "log.old", "precious"].map(|name| dir.path().join(name));
        std::fs::write(&precious, "kept").unwrap();
        std::os::unix::fs::symlink(&precious, &old).unwrap();
        let mut log = File::options().append(true).create(true).mode(0o600).open(&path).unwrap();
        log.write_all(b"first\n").unwrap();
        rotate_if_large(&path).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"first\n");
        log.set_len(3 * LOG_BYTES_MAX).unwrap();
        log.write_all(b"last\n").unwrap();
        rotate_if_large(&path).unwrap();
        log.write_all(b"next\n").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"next\n");
        let kept = std::fs::read(&old).unwrap();
        assert!(kept.len() as u64 == LOG_BYTES_MAX && kept.ends_with(b"last\n"));
        assert_eq!(old.metadata().unwrap().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read(&precious).unwrap(), b"kept");
    }
}
