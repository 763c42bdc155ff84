//! Finds the holes of local files, so that copies have them, too.

use client::HOLE_BYTES_MIN;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use std::fs::File;
use std::ops::Range;

/// The parts of a file of this length that contain data. Short holes count as data.
pub fn data_ranges(file: &File, len: u64) -> Vec<Range<u64>> {
    let whole = 0..len;
    if len < HOLE_BYTES_MIN {
        return vec![whole];
    }
    let mut ranges: Vec<Range<u64>> = vec![];
    let mut at = 0;
    let mut kept = 0;
    while at < len {
        let start = match seek(file, SeekFrom::Data(at)) {
            Ok(start) => start.min(len),
            Err(Errno::NXIO) => len,
            // Not a regular file, or the file system does not support `SEEK_DATA`.
            Err(_) => return vec![whole],
        };
        if start - kept >= HOLE_BYTES_MIN {
            kept = start;
        }
        if kept == len {
            break;
        }
        let end = seek(file, SeekFrom::Hole(start)).map_or(len, |end| end.min(len));
        match ranges.last_mut() {
            Some(last) if last.end == kept => last.end = end,
            _ => ranges.push(kept..end),
        }
        at = end;
        kept = end;
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn only_long_holes_are_found() {
        const MIB: u64 = 1 << 20;
        let file = tempfile::tempfile().unwrap();
        file.set_len(20 * MIB).unwrap();
        assert_eq!(data_ranges(&file, 20 * MIB), []);
        for at in [4 * MIB, 4 * MIB + 300_000, 10 * MIB] {
            file.write_all_at(&[1; 4096], at).unwrap();
        }
        let ranges = data_ranges(&file, 20 * MIB);
        assert_eq!(ranges.iter().map(|r| r.start).collect::<Vec<_>>(), [4 * MIB, 10 * MIB]);
        assert!(ranges[0].end >= 4 * MIB + 304_096 && ranges[0].end < 5 * MIB, "{ranges:?}");
        // A short hole at the end counts as data.
        file.set_len(10 * MIB + 8192).unwrap();
        assert_eq!(data_ranges(&file, 10 * MIB + 8192).last().unwrap().end, 10 * MIB + 8192);
        assert_eq!(data_ranges(&file, 0).len(), 1);
    }
}
