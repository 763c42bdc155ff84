//! Many programs on two machines compete for names.

use crate::support::mounted_cluster::{MountedCluster, Two};
use crate::support::needs::{Need, require};
use std::fs::{self};
use std::io::{self};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

/// Programs on both machines take a job by moving it from `new` to `run`. Only one of them succeeds.
#[test]
fn each_job_is_taken_by_one_program() {
    if !require(&[Need::Fuse]) {
        return;
    }
    const JOBS: usize = 5000;
    const PROGRAMS: usize = 50;
    let two = Two::of(MountedCluster::start(1, 3, &[]), &[]);
    for dir in ["new", "run"] {
        fs::create_dir(two.a(dir)).unwrap();
    }
    two.a.runtime.block_on(async {
        let paths: Vec<_> = (0..JOBS).map(|n| format!("/new/{n}").into_bytes()).collect();
        for made in futures::future::join_all(paths.iter().map(|path| two.a.client.create(path, true))).await
        {
            made.unwrap();
        }
    });
    let taken: Vec<_> = (0..JOBS).map(|_| AtomicUsize::new(0)).collect();
    let take = |program: usize| {
        let at = |dir| match program % 2 {
            0 => two.a(dir),
            _ => two.b(dir),
        };
        let new = at("new");
        let run = at("run");
        for n in (program / 2..JOBS).step_by(PROGRAMS / 2) {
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
