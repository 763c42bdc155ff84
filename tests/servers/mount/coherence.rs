//! Tests that two machines agree about names, lengths and times. After one of them has closed, renamed or
//! created a file, the other one sees that in its next open, rename or listing, and in each `stat` after an
//! open. `AGREE_ROUNDS=50` repeats each case 50 times.

use crate::rounds;
use crate::support::mounted_cluster::Two;
use crate::support::needs::{Need, require};
use std::fs::{self, File, FileTimes, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime};

/// The number of rounds in `AGREE_ROUNDS`, or else this number.
fn repeats(few: usize) -> usize {
    std::env::var("AGREE_ROUNDS").map_or(few, |rounds| rounds.parse().expect("AGREE_ROUNDS is a number"))
}

/// The length and times of a file.
fn shown(file: &File) -> (u64, [(i64, i64); 2]) {
    let m = file.metadata().unwrap();
    (m.len(), [(m.mtime(), m.mtime_nsec()), (m.ctime(), m.ctime_nsec())])
}

/// `tar`, editors and `make` compare times from before and after they read a file.
#[test]
#[ignore = "second tier: it takes long"]
fn the_times_of_a_file_are_final_when_it_is_closed() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = Two::new(&[]);
    let open = |path: PathBuf| OpenOptions::new().write(true).open(path).unwrap();
    let append =
        |path: PathBuf| OpenOptions::new().append(true).open(path).unwrap().write_all(b"more").unwrap();
    let set = |path: PathBuf| {
        let file = File::create(path).unwrap();
        (&file).write_all(b"text").unwrap();
        file.set_times(FileTimes::new().set_modified(SystemTime::UNIX_EPOCH + Duration::from_millis(1500)))
            .unwrap();
    };
    type Change<'a> = (&'a str, &'a dyn Fn(PathBuf));
    let changes: [Change; 6] = [
        ("made", &|path| fs::write(path, "new").unwrap()),
        ("replaced", &|path| fs::write(path, "newer").unwrap()),
        ("appended to", &append),
        ("changed in place", &|path| open(path).write_all_at(b"x", 0).unwrap()),
        ("written slowly", &|path| {
            let mut file = File::create(path).unwrap();
            file.write_all(b"one").unwrap();
            std::thread::sleep(Duration::from_millis(50));
            file.write_all(b"two").unwrap();
        }),
        ("given a time", &set),
    ];
    for round in 0..repeats(2) {
        let name = format!("f{round}");
        let mut looks = vec![];
        for (what, change) in &changes {
            change(two.a(&name));
            let there = File::open(two.b(&name)).unwrap();
            let here = File::open(two.a(&name)).unwrap();
            let first = shown(&there);
            assert_eq!(shown(&here), first, "{what}: the machines see different times");
            if *what == "given a time" {
                assert_eq!(first.1[0], (1, 500_000_000));
            } else if let Some((_, before, _)) = looks.last() {
                assert!(first.1[0] > *before, "{what}: the modification time has not changed");
            }
            std::thread::sleep(Duration::from_millis(50));
            assert_eq!(shown(&there), first, "{what}: length or times have changed after the close");
            looks.push((*what, first.1[0], (there, here, first)));
        }
        // Wait until the kernels no longer use cached attributes.
        std::thread::sleep(Duration::from_millis(1100));
        let (what, _, (there, here, last)) = looks.last().unwrap();
        assert_eq!(
            (shown(there), shown(here)),
            (*last, *last),
            "{what}: length or times have changed a second later"
        );
    }
}

fn run(program: &str, args: &[&Path]) {
    let output = Command::new(program).args(args).output().unwrap();
    assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn tar_does_not_complain_about_copied_files() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = Two::new(&[]);
    let dir = tempfile::tempdir().unwrap();
    let small = dir.path().join("small");
    fs::create_dir_all(small.join("sub")).unwrap();
    for n in 0..20 {
        fs::write(small.join(format!("sub/{n}")), "text").unwrap();
        symlink("sub", small.join(format!("link{n}"))).unwrap();
    }
    // The whole of /etc takes a minute.
    let source = if std::env::var_os("AGREE_ROUNDS").is_some() { "/etc".into() } else { small };
    let copy = "copy";
    let out = dir.path().join("x.tar");
    let tar = |copy: &Path| run("tar", &["-cf".as_ref(), &out, "-C".as_ref(), copy, ".".as_ref()]);
    for _ in 0..repeats(rounds(3)) {
        run("cp", &["-a".as_ref(), &source, &two.a(copy)]);
        tar(&two.a(copy));
        tar(&two.b(copy));
        std::thread::sleep(Duration::from_secs(1));
        tar(&two.a(copy));
        fs::remove_dir_all(two.a(copy)).unwrap();
    }
}

/// `make` and `git` look at many files and open few.
#[test]
fn after_an_open_all_earlier_changes_by_others_are_visible() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = Two::new(&[]);
    for round in 0..repeats(2) {
        let dir = format!("d{round}");
        let names = ["written", "replaced", "deleted", "moved", "sub", "other"].map(|n| format!("{dir}/{n}"));
        let [written, replaced, deleted, moved, sub, other] = &names;
        fs::create_dir_all(two.a(sub)).unwrap();
        for name in [written, replaced, deleted, moved, other] {
            fs::write(two.a(name), "old").unwrap();
        }
        let looks = |at: &dyn Fn(&str) -> PathBuf| {
            names.each_ref().map(|name| {
                let m = fs::symlink_metadata(at(name)).ok()?;
                Some((if m.is_dir() { 0 } else { m.len() }, m.mtime(), m.mtime_nsec()))
            })
        };
        // From here on, the kernel of the second machine has these attributes cached for a second.
        let before = looks(&|name| two.b(name));
        fs::write(two.a(written), "longer").unwrap();
        fs::write(two.a("new"), "new and longer").unwrap();
        fs::rename(two.a("new"), two.a(replaced)).unwrap();
        fs::remove_file(two.a(deleted)).unwrap();
        fs::rename(two.a(moved), two.a(&format!("{sub}/moved"))).unwrap();
        let now = looks(&|name| two.a(name));
        assert!(now.iter().zip(&before).take(5).all(|(now, before)| now != before));
        // Open a file in one round, a directory in the next.
        match round % 2 {
            0 => drop(File::open(two.b(other)).unwrap()),
            _ => drop(fs::read_dir(two.b("")).unwrap()),
        }
        assert_eq!(looks(&|name| two.b(name)), now, "{names:?}");
    }
}

/// The output of a program in a directory, which must contain no complaint.
fn said(dir: &Path, program: &str, args: &[&str]) -> String {
    let mut command = Command::new(program);
    for role in ["AUTHOR", "COMMITTER"] {
        command.env(format!("GIT_{role}_NAME"), "a").env(format!("GIT_{role}_EMAIL"), "a@b");
    }
    let output =
        command.args(args).current_dir(dir).env("LC_ALL", "C").stdin(Stdio::null()).output().unwrap();
    let said =
        [output.stdout, output.stderr].map(|said| String::from_utf8_lossy(&said).into_owned()).concat();
    assert!(output.status.success(), "{program} {args:?}: {said}");
    for complaint in ["skew", "in the future", "changed", "WARNING", "warning"] {
        assert!(!said.contains(complaint), "{program} {args:?}: {said}");
    }
    said
}

#[test]
fn programs_on_two_machines_work_in_turns() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = Two::new(&[]);
    fs::create_dir(two.a("repo")).unwrap();
    fs::create_dir(two.a("built")).unwrap();
    // More than one page of a listing: `make` looks up by name what is behind the first.
    for n in 0..200 {
        fs::write(two.a(&format!("built/a{n}")), "").unwrap();
    }
    fs::write(two.a("built/Makefile"), "out: src\n\tcat src > out\n").unwrap();
    let [has_git, has_make, has_vim] =
        ["git", "make", "vim.tiny"].map(|name| require(&[Need::Program(name)]));
    if has_git {
        said(&two.a("repo"), "git", &["init", "-q"]);
    }
    let count = repeats(rounds(6).max(2));
    for round in 0..count {
        let machines = [two.a(""), two.b("")];
        let here = &machines[round % 2];
        let there = &machines[(round + 1) % 2];
        let text = format!("{round}\n");
        if has_git {
            let repo = here.join("repo");
            let git = |args: &[&str]| said(&repo, "git", args);
            assert_eq!(git(&["status", "--porcelain"]), "", "round {round}");
            let mut log = OpenOptions::new().create(true).append(true).open(repo.join("log")).unwrap();
            log.write_all(text.as_bytes()).unwrap();
            drop(log);
            fs::write(repo.join(format!("f{}", round % 3)), &text).unwrap();
            git(&["add", "-A"]);
            assert_eq!(git(&["commit", "-qm", "more"]), "", "round {round}");
        }
        if has_make {
            fs::write(here.join("built/src"), &text).unwrap();
            let built = said(&there.join("built"), "make", &[]);
            assert!(built.contains("cat src"), "round {round}: {built}");
            assert_eq!(fs::read_to_string(here.join("built/out")).unwrap(), text);
            let built = said(&here.join("built"), "make", &[]);
            assert!(built.contains("up to date"), "round {round}: {built}");
        }
        if has_vim {
            fs::write(here.join("text"), &text).unwrap();
            let args = ["-Nu", "NONE", "-es", "-V1", "+s/$/ one/", "+w", "+s/$/ two/", "+w", "+qa!", "text"];
            said(there, "vim.tiny", &args);
            assert_eq!(fs::read_to_string(here.join("text")).unwrap(), format!("{round} one two\n"));
        }
        let archive = ["-cf", "/dev/null", "--exclude", ".git", "repo", "built"];
        assert_eq!(said(there, "tar", &archive), "", "round {round}");
    }
    if has_git {
        for repo in [two.a("repo"), two.b("repo")] {
            assert_eq!(said(&repo, "git", &["fsck", "--full", "--strict"]), "");
            assert_eq!(said(&repo, "git", &["rev-list", "--count", "HEAD"]), format!("{count}\n"));
        }
    }
}

/// Two programs on each of two machines take jobs by renaming them. Each job must be taken once.
#[test]
#[ignore = "second tier: it takes long"]
fn a_job_that_is_taken_by_a_rename_is_taken_once() {
    if !require(&[Need::Fuse]) {
        return;
    }
    for args in [&[][..], &["--strict"]] {
        let two = Two::new(args);
        for dir in ["new", "run"] {
            fs::create_dir(two.a(dir)).unwrap();
        }
        let jobs = if std::env::var_os("AGREE_ROUNDS").is_some() { 3000 } else { rounds(200) };
        let names = |n: usize| match n % 2 {
            0 => (format!("new/{n}"), format!("run/{n}")),
            _ => (format!("new/{n}"), format!("new/{n}.taken")),
        };
        for n in 0..jobs {
            let job = two.a(&names(n).0);
            match n % 8 {
                0..4 => fs::write(job, "job").unwrap(),
                4 | 5 => fs::create_dir(job).unwrap(),
                6 => symlink("job", job).unwrap(),
                _ => {
                    fs::write(&job, "job").unwrap();
                    fs::hard_link(&job, two.a(&format!("other{n}"))).unwrap();
                }
            }
        }
        let taken: Vec<AtomicU32> = (0..jobs).map(|_| AtomicU32::new(0)).collect();
        let work = |at: &dyn Fn(&str) -> PathBuf| {
            for (n, taken) in taken.iter().enumerate() {
                let (new, run) = names(n);
                // The result does not matter: this makes the kernel cache the name, if it still exists.
                let _ = fs::symlink_metadata(at(&new));
                match fs::rename(at(&new), at(&run)) {
                    Ok(()) => drop(taken.fetch_add(1, Ordering::Relaxed)),
                    Err(e) => assert_eq!(e.kind(), ErrorKind::NotFound, "{args:?}: job {n}: {e}"),
                }
                let m = fs::symlink_metadata(at(&run))
                    .unwrap_or_else(|e| panic!("{args:?}: {run} was taken: {e}"));
                if m.is_file() {
                    assert_eq!(fs::read(at(&run)).unwrap(), b"job", "{args:?}: {run}");
                }
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| work(&|name| two.a(name)));
                scope.spawn(|| work(&|name| two.b(name)));
            }
        });
        let times: Vec<u32> = taken.iter().map(|n| n.load(Ordering::Relaxed)).collect();
        let wrong: Vec<_> = times.iter().enumerate().filter(|(_, times)| **times != 1).collect();
        assert!(wrong.is_empty(), "{args:?}: jobs, and how often they were taken: {wrong:?}");
    }
}

/// Files are created, replaced, moved or deleted on one machine, while the kernel and the mount of the other
/// have cached the names of the directory.
#[test]
fn changes_of_names_are_seen_on_the_other_machine() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let two = Two::new(&[]);
    for round in 0..repeats(rounds(5)) {
        let dir = format!("job{round}");
        let name = |n: &str| format!("{dir}/{n}");
        fs::create_dir(two.a(&dir)).unwrap();
        fs::write(two.b(&name("out")), "r").unwrap();
        assert_eq!(
            fs::read(two.a(&name("out"))).unwrap(),
            b"r",
            "in a directory that was created on this mount"
        );
        for n in 0..50 {
            fs::write(two.a(&name(&n.to_string())), "mine").unwrap();
        }
        fs::write(two.b(&name("more")), "r").unwrap();
        assert_eq!(
            fs::read(two.a(&name("more"))).unwrap(),
            b"r",
            "where many names were created on this mount"
        );

        // Look up many names, so that the mount lists the directory.
        for n in 0..50 {
            fs::metadata(two.b(&name(&n.to_string()))).unwrap();
        }
        fs::rename(two.a(&name("1")), two.a(&name("moved"))).unwrap();
        let ino = fs::metadata(two.a(&name("moved"))).unwrap().ino();
        assert_eq!(
            fs::metadata(two.b(&name("moved"))).unwrap().ino(),
            ino,
            "the moved file must keep its inode"
        );
        assert_eq!(fs::read(two.b(&name("moved"))).unwrap(), b"mine");
        assert_eq!(File::open(two.b(&name("1"))).unwrap_err().kind(), ErrorKind::NotFound);
        fs::remove_file(two.a(&name("2"))).unwrap();
        assert_eq!(File::open(two.b(&name("2"))).unwrap_err().kind(), ErrorKind::NotFound);
        fs::write(two.b(&name("2")), "new").unwrap();
        assert_eq!(fs::read(two.a(&name("2"))).unwrap(), b"new");
        fs::rename(two.a(&name("3")), two.a(&name("4"))).unwrap();
        let mut names: Vec<_> =
            fs::read_dir(two.b(&dir)).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        assert!(names.iter().all(|name| name != "1" && name != "3"));
        assert_eq!(names.len(), 51);
    }
}
