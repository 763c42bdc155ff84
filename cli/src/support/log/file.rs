//! Looks after a log in a file: limits its size, and follows when logrotate has renamed it.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// A log with a bound is moved to `NAME.old` when it has this size, and replaces what is there.
const LOG_BYTES_MAX: u64 = 16 << 20;
/// Leads to the standard error of this process, whatever its name is now.
const OWN: &str = "/proc/self/fd/2";

/// Whether a process limits the size of its log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Bound {
    /// No. The log belongs to whoever has started the process.
    None,
    /// Yes, since the process has opened the log itself.
    Own,
}

/// Standard error.
pub struct StandardError {
    /// Its name when the process started, if it is a file.
    path: Option<PathBuf>,
    bound: Bound,
}

impl StandardError {
    pub fn new(bound: Bound) -> StandardError {
        let own = Path::new(OWN);
        StandardError { path: own.read_link().ok().filter(|_| own.is_file()), bound }
    }
}

impl Write for StandardError {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // If any of this fails, the line still goes where the last one went.
        if let Some(path) = &self.path {
            if Path::new(OWN).read_link().is_ok_and(|now| now != *path) {
                let _ = reopen(path);
            }
            if self.bound == Bound::Own {
                let _ = limit_as(Path::new(OWN), path);
            }
        }
        io::stderr().write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Continues in the file that now has the name of the log. A log that was deleted is not created again.
fn reopen(path: &Path) -> io::Result<()> {
    let before = Path::new(OWN).metadata()?;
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

/// Empties a log that has become too large, after it has copied its end to `NAME.old`. The file stays the same, so
/// processes that append to it need not know. It is also emptied if the disk has no space for the copy.
pub fn limit(path: &Path) -> io::Result<()> {
    limit_as(path, path)
}

/// The same for a log that is opened by another path than its name.
fn limit_as(path: &Path, name: &Path) -> io::Result<()> {
    let meta = path.metadata()?;
    if !meta.is_file() || meta.len() < LOG_BYTES_MAX {
        return Ok(());
    }
    let mut log = File::options().read(true).write(true).open(path)?;
    let mut old = name.as_os_str().to_owned();
    old.push(".old");
    // A new file, since the name may be a link that another user has made.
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
        limit(&path).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"first\n");
        log.set_len(3 * LOG_BYTES_MAX).unwrap();
        log.write_all(b"last\n").unwrap();
        limit(&path).unwrap();
        log.write_all(b"next\n").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"next\n");
        let kept = std::fs::read(&old).unwrap();
        assert!(kept.len() as u64 == LOG_BYTES_MAX && kept.ends_with(b"last\n"));
        assert_eq!(old.metadata().unwrap().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read(&precious).unwrap(), b"kept");
    }
}
