//! The time of a store's last complete scrub. The file `scrubbed` in the store's directory has this time as
//! its modification time, so that it survives restarts.

use crate::io::disk::private_file_options;
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// Name of the file. It is empty.
const FILE: &str = "scrubbed";
/// The file is changed at most this often, because the scrub of a small store takes a second.
pub const RECORD_EVERY: Duration = Duration::from_secs(600);

/// The recorded time. A store without any is new, or comes from an earlier build: its time begins now.
pub fn read(dir: &Path) -> SystemTime {
    std::fs::metadata(dir.join(FILE)).and_then(|file| file.modified()).unwrap_or_else(|_| {
        let now = SystemTime::now();
        record(dir, now);
        now
    })
}

/// Records a time. If that fails, the store only seems to have been scrubbed earlier than it was.
pub fn record(dir: &Path, at: SystemTime) {
    let set = || -> io::Result<()> {
        private_file_options().write(true).create(true).truncate(false).open(dir.join(FILE))?.set_modified(at)
    };
    if let Err(error) = set() {
        tracing::debug!(%error, dir = %dir.display(), "cannot record the time of the scrub");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_survives_a_restart_and_begins_with_the_store() {
        let dir = tempfile::TempDir::new().unwrap();
        let began = read(dir.path());
        assert!(began.elapsed().unwrap() < Duration::from_secs(60));
        assert_eq!(read(dir.path()), std::fs::metadata(dir.path().join(FILE)).unwrap().modified().unwrap());
        let week_ago = began - Duration::from_secs(7 * 24 * 3600);
        record(dir.path(), week_ago);
        assert_eq!(read(dir.path()), week_ago);
    }
}
