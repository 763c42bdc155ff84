//! Many programs on two machines compete for names.

use crate::support::mounted_cluster::{MountedCluster, Two};
use crate::support::needs::{Need, require};
use std::fs::{self};
use std::io::{self};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

/// The rename holds the lock of the directory, so the mount cannot invalidate the former name.
#[test]
fn a_program_renames_a_file_that_it_has_known_by_another_name() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedCluster::start(1, 3, &[]);
    m.runtime.block_on(m.client.write("/first", b"data")).unwrap();
    fs::metadata(m.at("first")).unwrap();
    m.runtime.block_on(m.client.rename(b"/first", b"/second", false)).unwrap();
    fs::rename(m.at("second"), m.at("third")).unwrap();
    assert_eq!(fs::read(m.at("third")).unwrap(), b"data");
}

#[test]
fn each_job_is_taken_by_one_program() {
    take_jobs(5000, false);
}

/// If the kernel has the target cached, an error makes it repeat only that lookup, and not the system call.
#[test]
fn each_job_is_taken_by_one_program_if_it_replaces_a_file() {
    take_jobs(2000, true);
}

/// Programs on both machines take a job by moving it from `new` to `run`. Only one of them succeeds.
fn take_jobs(jobs: usize, has_targets: bool) {
    if !require(&[Need::Fuse]) {
        return;
    }
    const PROGRAMS: usize = 50;
    let two = Two::of(MountedCluster::start(1, 3, &[]), &[]);
    for dir in ["new", "run"] {
        fs::create_dir(two.a(dir)).unwrap();
    }
    two.a.runtime.block_on(async {
        let paths_in = |dir| (0..jobs).map(move |n| format!("/{dir}/{n}").into_bytes());
        let paths: Vec<_> = paths_in("new").chain(paths_in("run").filter(|_| has_targets)).collect();
        for made in futures::future::join_all(paths.iter().map(|path| two.a.client.create(path, true))).await
        {
            made.unwrap();
        }
    });
    for target in (0..jobs).filter(|_| has_targets).map(|n| format!("run/{n}")) {
        fs::metadata(two.a(&target)).unwrap();
        fs::metadata(two.b(&target)).unwrap();
    }
    let taken: Vec<_> = (0..jobs).map(|_| AtomicUsize::new(0)).collect();
    let take = |program: usize| {
        let at = |dir| match program % 2 {
            0 => two.a(dir),
            _ => two.b(dir),
        };
        let new = at("new");
        let run = at("run");
        for n in (program / 2..jobs).step_by(PROGRAMS / 2) {
            let name = n.to_string();
            match fs::rename(new.join(&name), run.join(&name)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                moved => {
                    moved.unwrap();
                    taken[n].fetch_add(1, Ordering::Relaxed);
                }
            }
        }
    };
    thread::scope(|scope| {
        (0..PROGRAMS).for_each(|program| drop(scope.spawn(move || take(program))));
    });
    let times = taken.into_iter().map(AtomicUsize::into_inner).enumerate();
    let wrong: Vec<_> = times.filter(|(_, times)| *times != 1).take(32).collect();
    assert!(wrong.is_empty(), "jobs, and how often they were taken: {wrong:?}");
}
