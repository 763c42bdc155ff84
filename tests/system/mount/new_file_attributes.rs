//! Tests of attributes that a program sets on its new file before it closes it. The mount answers, and sends
//! them to the masters in one request.

use super::request_counts::Counted;
use crate::support::mounted_cluster::MountedCluster;
use crate::support::needs::{Need, require};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use std::fs::{self, File, FileTimes, Metadata, Permissions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::panic::{self, AssertUnwindSafe};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

/// A time in the past.
fn then(seconds: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::new(1_000_000_000 + seconds, 123_456_789)
}

fn make(path: &Path) -> File {
    File::options().read(true).write(true).create_new(true).open(path).unwrap()
}

/// Sets attributes as `tar` does: one change creates the file, and another one has all attributes. The length
/// of the masters' log would not show that, since the stores add a seal for each file at a time of their own.
#[test]
fn attributes_of_a_new_file_are_one_entry() {
    if !require(&[Need::Root, Need::Fuse]) {
        return;
    }
    let m = MountedCluster::start(1, 3, &[]);
    let counted = Counted::new(&m, "counted", &[]);
    let unpack = |n: u64| {
        let before = counted.count("master", "change");
        let mut file = make(&counted.mount.point.join(n.to_string()));
        file.write_all(b"bytes").unwrap();
        file.set_times(FileTimes::new().set_modified(then(n))).unwrap();
        fchown(&file, Some(12), Some(13)).unwrap();
        file.set_permissions(Permissions::from_mode(0o640)).unwrap();
        drop(file);
        counted.count("master", "change") - before
    };
    // If the machine pauses for a moment, the mount sends the attributes before all are set.
    assert!((0..200).map(unpack).any(|changes| changes == 2), "no file needs only two changes");
}

/// The expected attributes of a file.
struct Made {
    mode: u32,
    owner: (u32, u32),
    length: u64,
    /// None if the file was written to since.
    modified: Option<SystemTime>,
    accessed: Option<SystemTime>,
}

impl Made {
    fn check(&self, seen: &Metadata, what: &str) {
        let found = (seen.mode() & 0o7777, (seen.uid(), seen.gid()), seen.len());
        assert_eq!(found, (self.mode, self.owner, self.length), "{what}");
        let times = [(self.modified, seen.modified()), (self.accessed, seen.accessed())];
        for (wanted, found) in times {
            assert!(wanted.is_none_or(|wanted| wanted == found.unwrap()), "{what}: {seen:?}");
        }
    }
}

#[test]
fn new_files_have_the_attributes_that_were_set() {
    if !require(&[Need::Root, Need::Fuse]) {
        return;
    }
    let seed = std::env::var("SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    println!("SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let m = MountedCluster::start(1, 3, &[]);
    let other = m.again("other", &[]);
    for n in 0..150 {
        let name = format!("f{n}");
        let mut ctime = (0, 0);
        let path = m.at(&name);
        let mut file = make(&path);
        file.set_permissions(Permissions::from_mode(0o600)).unwrap();
        let mut made = Made { mode: 0o600, owner: (0, 0), length: 0, modified: None, accessed: None };
        let mut steps = String::new();
        for _ in 0..rng.random_range(0..12) {
            let step = rng.random_range(0..9);
            steps += &format!("{step}, ");
            match step {
                0 | 1 => {
                    let bytes = vec![7; rng.random_range(1..9000)];
                    file.write_all(&bytes).unwrap();
                    made.length += bytes.len() as u64;
                    made.modified = None;
                }
                2 => {
                    made.mode = rng.random_range(0o400..0o1000);
                    file.set_permissions(Permissions::from_mode(made.mode)).unwrap();
                }
                3 => {
                    made.owner = (rng.random_range(0..5), rng.random_range(0..5));
                    fchown(&file, Some(made.owner.0), Some(made.owner.1)).unwrap();
                }
                4 => {
                    made.modified = Some(then(rng.random_range(0..1000)));
                    file.set_times(FileTimes::new().set_modified(made.modified.unwrap())).unwrap();
                }
                5 => {
                    made.accessed = Some(then(rng.random_range(0..1000)));
                    file.set_times(FileTimes::new().set_accessed(made.accessed.unwrap())).unwrap();
                }
                6 => file.sync_all().unwrap(),
                7 => {
                    file.set_len(made.length + 100).unwrap();
                    file.set_len(made.length).unwrap();
                    made.modified = None;
                }
                // Another thread is not the creator, so its changes are not deferred.
                _ => std::thread::scope(|scope| {
                    // Makes the kernel ask the mount, whatever it has cached.
                    let asks = || statx(CWD, &path, AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS);
                    let told = scope.spawn(asks).join().unwrap().unwrap();
                    let told =
                        (u32::from(told.stx_mode) & 0o7777, (told.stx_uid, told.stx_gid), told.stx_size);
                    assert_eq!(told, (made.mode, made.owner, made.length), "{name} asked for after {steps}");
                    let seen = fs::metadata(&path).unwrap();
                    made.check(&seen, &format!("{name} by its name after {steps}"));
                    made.mode = 0o604;
                    let changed = scope.spawn(|| fs::set_permissions(&path, Permissions::from_mode(0o604)));
                    changed.join().unwrap().unwrap();
                }),
            }
            let seen = file.metadata().unwrap();
            made.check(&seen, &format!("{name} after {steps}"));
            let now = (seen.ctime(), seen.ctime_nsec());
            assert!(ctime <= now, "{name} after {steps}: its ctime went back");
            ctime = now;
        }
        drop(file);
        made.check(&fs::metadata(&path).unwrap(), &format!("{name} closed after {steps}"));
        let there = File::open(other.point.join(&name)).unwrap();
        made.check(&there.metadata().unwrap(), &format!("{name} elsewhere after {steps}"));
    }
}

/// Other programs look at files while they are created. Answers from before the masters got the attributes
/// must not be used later.
#[test]
fn lookups_during_a_creation_do_not_restore_old_attributes() {
    if !require(&[Need::Root, Need::Fuse]) {
        return;
    }
    let m = MountedCluster::start(1, 3, &[]);
    let done = AtomicBool::new(false);
    let dir = m.at("d");
    fs::create_dir(&dir).unwrap();
    let look = || {
        while !done.load(Ordering::Relaxed) {
            for entry in fs::read_dir(&dir).unwrap().flatten() {
                // The file may have been removed.
                let _ = statx(CWD, entry.path(), AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS);
            }
        }
    };
    let make_and_check = || {
        for n in 0..1500 {
            let path = dir.join(n.to_string());
            let file = make(&path);
            file.set_permissions(Permissions::from_mode(0o600)).unwrap();
            fchown(&file, Some(12), None).unwrap();
            drop(file);
            for _ in 0..3 {
                let seen = fs::metadata(&path).unwrap();
                assert_eq!((seen.mode() & 0o7777, seen.uid()), (0o600, 12), "{n}");
            }
            fs::remove_file(&path).unwrap();
        }
    };
    std::thread::scope(|scope| {
        let looks = [scope.spawn(look), scope.spawn(look)];
        let made = panic::catch_unwind(AssertUnwindSafe(make_and_check));
        done.store(true, Ordering::Relaxed);
        looks.into_iter().for_each(|look| look.join().unwrap());
        made.unwrap();
    });
}
