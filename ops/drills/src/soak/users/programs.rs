//! Programs that change files on mounts: some run to their end, and others are killed.

use super::job::{AlreadyTold, Job, Note, Role, rest, timed};
use crate::drill::files::program::{Program, check_equal};
use crate::drill::load::seeded_bytes;
use anyhow::Context;
use rand::RngExt;
use rand::seq::IndexedRandom;
use rustix::fs::{FallocateFlags, FlockOperation, fallocate, fcntl_lock};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

const STEP_INTERVAL: Duration = Duration::from_millis(200);
/// The files of the programs that get killed.
const NAMES: [&str; 3] = ["a", "b", "c"];
const FILE_BYTES: [usize; 4] = [100, 5000, 70_000, 1 << 20];
/// How long a saved file must stay as it is. A call of the killed program would reach it within this time.
const AFTER_SAVE: Duration = Duration::from_millis(700);

/// Runs the random program of the drill `files`.
pub(super) fn change_files(job: &Job, is_strict: bool) -> anyhow::Result<()> {
    let mounts = [0, 1].map(|mount| job.mounts[mount].clone());
    let mut program =
        Program::new(job.seed, mounts, is_strict, &job.directory, &job.scratch, job.connect()?)?;
    while rest(STEP_INTERVAL) {
        timed(|| program.step())?;
    }
    Note::Verified(program.verify_all()?.verified_files).send()
}

fn open(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).open(path)
}

/// Kills a program in the middle of its work, again and again. The next one saves the same files, and nothing
/// that the dead one has begun may change them afterwards.
pub(super) fn kill_and_save(job: &Job, writes_behind: bool) -> anyhow::Result<()> {
    let mut rng = job.rng();
    let mut saved = vec![];
    let compare = |mount: usize, saved: &[(&str, Vec<u8>)]| {
        saved.iter().try_for_each(|(name, bytes)| {
            let path = job.on(mount).join(name);
            let found = timed(|| Ok(fs::read(&path)?)).with_context(|| format!("read {}", path.display()))?;
            check_equal(&found, bytes).with_context(|| format!("{}, saved after a kill", path.display()))?;
            Note::Verified(1).send()
        })
    };

    while rest(STEP_INTERVAL) {
        let mut victim = job.spawn(Role::Victim, 0, rng.random())?;
        rest(Duration::from_millis(rng.random_range(20..1500)));
        if victim.0.try_wait()?.is_some_and(|status| !status.success()) {
            anyhow::bail!(AlreadyTold);
        }
        timed(|| Ok(victim.0.kill().and_then(|()| victim.0.wait())?))?;

        saved = NAMES
            .map(|name| (name, seeded_bytes(rng.random(), *FILE_BYTES.choose(&mut rng).expect("some"))))
            .into();
        for (name, bytes) in &saved {
            timed(|| save(&job.on(0).join(name), bytes))
                .with_context(|| format!("save {name} after a kill"))?;
        }
        std::thread::sleep(AFTER_SAVE);
        // A reader on another machine would switch write-behind off.
        compare(usize::from(!writes_behind), &saved)?;
    }
    compare(1, &saved)
}

fn save(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let file = open(path)?;
    file.write_all_at(bytes, 0)?;
    file.set_len(bytes.len() as u64)?;
    Ok(file.sync_all()?)
}

/// Changes the files in all ways, sometimes under locks.
pub(super) fn change_until_killed(job: &Job) -> anyhow::Result<()> {
    let mut rng = job.rng();
    let locks = rng.random_bool(0.3);
    let data = seeded_bytes(job.seed, 30_000);
    while rest(Duration::from_millis(rng.random_range(0..20))) {
        let [path, other] = [(); 2].map(|()| job.on(0).join(NAMES.choose(&mut rng).expect("some")));
        let at = rng.random_range(0..FILE_BYTES[3] as u64);
        let on_file = |change: &dyn Fn(&File) -> io::Result<()>| {
            let file = open(&path)?;
            if locks {
                fcntl_lock(&file, FlockOperation::LockExclusive)?;
            }
            change(&file)
        };
        let done = match rng.random_range(0..6) {
            0 => on_file(&|file| file.write_all_at(&data, at)),
            1 => on_file(&|file| file.write_all_at(&data, 0).and_then(|()| file.sync_data())),
            2 => on_file(&|file| file.set_len(at)),
            3 => on_file(&|file| {
                Ok(fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, 1 << 30)?)
            }),
            4 => fs::rename(&path, other),
            _ => fs::remove_file(&path),
        };
        match done {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            done => done.with_context(|| format!("change {}", path.display()))?,
        }
    }
    Ok(())
}
