//! Tests that a path leads where it does on every machine, as soon as a change of a name is finished
//! anywhere.

use crate::rounds;
use crate::support::mounted_cluster::Two;
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

/// Maximum of cases that a failed test prints.
const SHOWN: usize = 32;

/// What went wrong, and how many cases were tried.
#[derive(Default)]
struct Cases {
    tried: usize,
    wrong: Vec<String>,
}

impl Cases {
    fn check<T: PartialEq + std::fmt::Debug>(&mut self, what: &str, found: T, wanted: T) {
        self.tried += 1;
        if found != wanted {
            self.wrong.push(format!("{what}: {found:?} instead of {wanted:?}"));
        }
    }

    fn end(self) {
        let first = self.wrong.iter().take(SHOWN).map(String::as_str).collect::<Vec<_>>().join("\n");
        assert!(first.is_empty(), "{} of {} are wrong:\n{first}", self.wrong.len(), self.tried);
    }
}

fn append(path: &Path, text: &str) -> io::Result<()> {
    OpenOptions::new().append(true).create(true).open(path)?.write_all(text.as_bytes())
}

/// The names in a directory. The kernel does not cache them.
fn names(dir: &Path) -> io::Result<Vec<String>> {
    let mut names: Vec<_> = fs::read_dir(dir)?
        .map(|entry| Ok(entry?.file_name().into_string().expect("the tests use plain names")))
        .collect::<io::Result<_>>()?;
    names.sort();
    Ok(names)
}

/// A directory with the file `f` is moved away, deleted, or replaced by another one. What a program on the
/// other machine then does by its path concerns the directory that has this name now, or fails if there is
/// none.
#[test]
fn a_path_leads_through_the_directories_that_have_these_names_now() {
    follow_paths(&[]);
}

#[test]
#[ignore = "second tier: it takes long"]
fn a_path_leads_through_the_directories_that_have_these_names_now_with_write_behind() {
    follow_paths(&["--write-behind"]);
}

fn follow_paths(args: &[&str]) {
    if !require(&[Need::Fuse]) {
        return;
    }
    let make = |dir: &Path, text: &str| {
        fs::create_dir(dir).unwrap();
        fs::write(dir.join("f"), text).unwrap();
    };
    let move_away = |dir: &Path| fs::rename(dir, dir.with_extension("old")).unwrap();
    let delete = |dir: &Path| fs::remove_dir_all(dir).unwrap();
    type Change<'a> = (&'a str, &'a dyn Fn(&Path), bool);
    let changes: [Change; 4] = [
        ("moved", &move_away, false),
        ("deleted", &delete, false),
        ("moved and made again", &|dir| (move_away(dir), make(dir, "new")).1, true),
        ("deleted and made again", &|dir| (delete(dir), make(dir, "new")).1, true),
    ];
    // What each operation returns, and the names that the new directory has afterwards.
    type Operation<'a> = (&'a str, &'a dyn Fn(&Path) -> io::Result<String>, &'a str, &'a [&'a str]);
    let done = |result: io::Result<()>| result.map(|()| String::new());
    let operations: [Operation; 8] = [
        ("create", &|dir| done(File::create(dir.join("n")).map(drop)), "", &["f", "n"]),
        ("mkdir", &|dir| done(fs::create_dir(dir.join("n"))), "", &["f", "n"]),
        ("symlink", &|dir| done(symlink("x", dir.join("n"))), "", &["f", "n"]),
        ("move into", &|dir| done(fs::rename(dir.with_extension("file"), dir.join("n"))), "", &["f", "n"]),
        ("read", &|dir| fs::read_to_string(dir.join("f")), "new", &["f"]),
        (
            "append",
            &|dir| append(&dir.join("f"), "er").and_then(|()| fs::read_to_string(dir.join("f"))),
            "newer",
            &["f"],
        ),
        ("list", &|dir| names(dir).map(|names| names.join(" ")), "f", &["f"]),
        ("delete", &|dir| done(fs::remove_file(dir.join("f"))), "", &[]),
    ];
    let two = Two::new(args);
    let mut cases = Cases::default();
    for (change, apply, exists) in changes {
        for (operation, run, returned, left) in operations {
            let name = format!("{operation} {change}");
            let here = two.a(&name);
            let there = two.b(&name);
            make(&here, "old");
            fs::write(here.with_extension("file"), "").unwrap();
            for known in [there.join("f"), there.with_extension("file")] {
                fs::metadata(known).unwrap();
            }
            apply(&here);
            let outcome = |result: io::Result<String>| result.map_err(|error| error.kind());
            let found = (outcome(run(&there)), names(&here).ok());
            let wanted = if exists {
                (Ok(returned.into()), Some(left.iter().map(|name| name.to_string()).collect()))
            } else {
                (Err(io::ErrorKind::NotFound), None)
            };
            cases.check(&name, found, wanted);
        }
    }
    cases.end();
}

/// One machine writes jobs. The other one moves their directory away again and again, and makes a new one.
/// Then it waits for the write that may have begun before, and takes what is in the old directory.
#[test]
fn no_job_is_lost_when_its_directory_is_moved_away() {
    move_jobs(&[]);
}

#[test]
fn no_job_is_lost_when_its_directory_is_moved_away_with_write_behind() {
    move_jobs(&["--write-behind"]);
}

fn move_jobs(args: &[&str]) {
    if !require(&[Need::Fuse]) {
        return;
    }
    let jobs = rounds(1000);
    let two = Two::new(args);
    let here = two.a("in");
    let there = two.b("in");
    fs::create_dir(&here).unwrap();
    let written = AtomicUsize::new(0);
    let take = |round: usize| {
        let taken = two.a(&format!("work{round}"));
        fs::rename(&here, &taken).unwrap();
        fs::create_dir(&here).unwrap();
        let before = written.load(Ordering::SeqCst);
        until("no job is written", || written.load(Ordering::SeqCst) > before.min(jobs - 1));
        names(&taken).unwrap().len()
    };
    let taken: usize = thread::scope(|scope| {
        scope.spawn(|| {
            for n in 0..jobs {
                // The name is missing for a moment.
                until("the directory is missing", || match File::create_new(there.join(n.to_string())) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => false,
                    made => made.map(drop).is_ok(),
                });
                written.fetch_add(1, Ordering::SeqCst);
            }
        });
        (0..).take_while(|_| written.load(Ordering::SeqCst) < jobs).map(take).sum()
    });
    let left = names(&here).unwrap().len();
    assert_eq!(taken + left, jobs, "{} of {jobs} jobs are lost", jobs - taken - left);
}

#[test]
fn the_first_open_after_a_release_link_was_switched_gets_the_new_release() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = Two::new(&[]);
    let mut cases = Cases::default();
    for n in 0..rounds(50) {
        let release = format!("release{n}");
        fs::create_dir(two.a(&release)).unwrap();
        fs::write(two.a(&release).join("version"), &release).unwrap();
        symlink(&release, two.a("new")).unwrap();
        fs::rename(two.a("new"), two.a("current")).unwrap();
        let read = || fs::read_to_string(two.b("current/version")).map_err(|error| error.kind());
        cases.check("current", read(), Ok(release));
        // After the second time, the kernel keeps the names: the masters have told of no change.
        let _ = read();
    }
    cases.end();
}

#[test]
fn what_is_appended_after_a_rotation_is_in_the_new_log() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = Two::new(&[]);
    let mut cases = Cases::default();
    let here = two.a("log");
    let there = two.b("log");
    for n in 0..rounds(50) {
        fs::write(&here, "").unwrap();
        (0..2).for_each(|_| append(&there, "old\n").unwrap());
        let old = here.with_extension(n.to_string());
        fs::rename(&here, &old).unwrap();
        fs::write(&here, "").unwrap();
        let appended = append(&there, "new\n").map_err(|error| error.to_string());
        let found = [&old, &here].map(|log| fs::read_to_string(log).unwrap());
        cases.check("log", (appended, found), (Ok(()), ["old\nold\n".into(), "new\n".into()]));
    }
    cases.end();
}

#[test]
#[ignore = "second tier: it takes long"]
fn a_snapshot_that_was_deleted_and_taken_again_can_be_read_at_once() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = Two::new(&[]);
    let mut cases = Cases::default();
    let there = two.b("d/.snapshot/s");
    fs::create_dir(two.a("d")).unwrap();
    for n in 0..10 {
        fs::write(two.a("d/f"), n.to_string()).unwrap();
        two.a.runtime.block_on(two.a.client.admin().take_snapshot(&two.a.path("d"), b"s")).unwrap();
        let read = || {
            names(&there).and_then(|_| fs::read_to_string(there.join("f"))).map_err(|error| error.to_string())
        };
        cases.check("snapshot", read(), Ok(n.to_string()));
        let _ = read();
        two.a.runtime.block_on(two.a.client.admin().delete_snapshot(&two.a.path("d"), b"s")).unwrap();
    }
    cases.end();
}

/// Programs keep a listing for as long as the time of its directory stays the same.
#[test]
fn a_directory_that_changes_all_the_time_shows_each_change() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = Two::new(&[]);
    fs::create_dir(two.a("busy")).unwrap();
    for n in 0..100 {
        fs::create_dir(two.a(&format!("busy/{n}"))).unwrap();
        assert_eq!(std::os::unix::fs::MetadataExt::nlink(&fs::metadata(two.b("busy")).unwrap()), n + 3);
    }
}
