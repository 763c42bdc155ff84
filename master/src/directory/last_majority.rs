//! The file in which a master keeps the moment of its last contact with a majority. The Raft log cannot tell
//! when an idle cluster lost its power. Nothing but the length of an outage depends on this file, and earlier
//! builds ignore it.

use super::read_if_exists;
use crate::raft::checksummed;
use master_core::members::Moment;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

const FILE: &str = "last-majority";
/// The file has a fixed size, so that it is overwritten in place, which needs no free space. Its first byte
/// is the length of the record.
const FILE_BYTES: usize = 64;

/// Reads the moment. `log_term` is the term of the last entry of the Raft log. If that is later than the
/// record's, the record is outdated: an earlier build may have run since.
pub fn load(dir: &Path, log_term: u64) -> Option<Moment> {
    let path = dir.join(FILE);
    let why = match read_if_exists(&path, std::fs::read) {
        Ok(bytes) => match decode(&bytes?) {
            Some((term, moment)) => return (term >= log_term).then_some(moment),
            None => format!("{} does not match its checksum", path.display()),
        },
        Err(error) => format!("{error:#}"),
    };
    tracing::warn!(%why, "this master cannot tell for how long it was down; the file is written again");
    None
}

fn decode(file: &[u8]) -> Option<(u64, Moment)> {
    let (length, rest) = file.split_first()?;
    common::wire::from_slice(checksummed::verify(rest.get(..usize::from(*length))?)?).ok()
}

pub fn save(dir: &Path, term: u64, moment: Moment, flushes: bool) -> io::Result<()> {
    let mut bytes = checksummed::wrap(&common::wire::to_vec(&(term, moment)));
    bytes.insert(0, bytes.len() as u8);
    bytes.resize(FILE_BYTES, 0);
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(dir.join(FILE))?;
    file.write_all_at(&bytes, 0)?;
    if flushes { file.sync_data() } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_ignored_if_it_is_outdated_or_damaged() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        let longest = Moment { boot_id: Some(u128::MAX), since_boot_ns: u64::MAX, wall_ns: i64::MIN };
        for term in [u64::MAX, 7] {
            save(dir, term, longest, false).unwrap();
            assert_eq!(load(dir, 7), Some(longest));
        }
        assert_eq!(load(dir, 8), None);
        std::fs::write(dir.join(FILE), [9; FILE_BYTES]).unwrap();
        assert_eq!(load(dir, 0), None);
    }
}
