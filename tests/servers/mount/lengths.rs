//! Lengths of files that a mount requests for a whole listing.

use crate::rounds;
use crate::support::mounted_cluster::MountedDirectory;
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::Path;

/// Only the primary of its last chunk knows the length of a file that is being written. For files of a listed
/// directory, many lengths are requested together.
#[test]
fn each_of_many_files_has_its_own_length() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let path = |point: &Path, n: usize| point.join(format!("{n:03}"));
    let mut lengths: Vec<usize> = (0..rounds(300)).map(|n| 1 + n * 7 % 100).collect();
    lengths.iter().enumerate().for_each(|(n, len)| fs::write(path(&m.point, n), vec![7; *len]).unwrap());
    let other = m.again("other", &[]);
    let seen = |n: usize| fs::metadata(path(&other.point, n)).unwrap().len() as usize;
    assert_eq!((0..lengths.len()).map(seen).collect::<Vec<_>>(), lengths);
    for round in 0..3 {
        let before = lengths.clone();
        for (n, len) in lengths.iter_mut().enumerate().skip(round).step_by(3) {
            OpenOptions::new().append(true).open(path(&m.point, n)).unwrap().write_all(&[8; 50]).unwrap();
            *len += 50;
        }
        // The kernel keeps the old length of each file for a time of its own.
        let is_new = |n: &usize| {
            let seen = seen(*n);
            assert!(seen == before[*n] || seen == lengths[*n], "file {n} in round {round}: {seen}");
            seen == lengths[*n]
        };
        until("the other mount does not ask anew", || {
            (0..lengths.len()).filter(is_new).count() == lengths.len()
        });
    }
}
