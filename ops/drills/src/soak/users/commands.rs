//! A script that stores files with `cairn put`, and fetches them with `cairn get` on another machine.

use super::command_error;
use super::job::{Job, Note, rest, timed};
use crate::drill::files::program::check_equal;
use crate::drill::load::seeded_bytes;
use crate::drill::outcome::verdict::DataFinding;
use crate::soak::site::CLIENTS;
use anyhow::{Context, ensure};
use rand::RngExt;
use rand::seq::IndexedRandom;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const NAMES: u32 = 3;
const FILE_BYTES: [usize; 4] = [0, 3000, 200_000, 2_000_000];
const INTERVAL: Duration = Duration::from_secs(3);

/// Types a command that copies from one place to another.
pub(super) fn copy(job: &Job, machine: &str, line: &str, from: &Path, to: &Path) -> anyhow::Result<()> {
    let began = Instant::now();
    let done = job.launcher.on(Some(machine)).args(line.split(' ')).args([from, to]).output()?;
    let said = String::from_utf8_lossy(&done.stderr);
    let last = said.lines().last().unwrap_or_default();
    ensure!(done.status.success(), command_error(line, last, began.elapsed()).context(machine.to_owned()));
    Ok(())
}

pub(super) fn run(job: &Job) -> anyhow::Result<()> {
    let mut rng = job.rng();
    let [source, back] = ["source", "back"].map(|name| job.scratch.join(name));
    while rest(INTERVAL) {
        let remote = PathBuf::from(format!("/{}/{}", job.directory, rng.random_range(0..NAMES)));
        let bytes = seeded_bytes(rng.random(), *FILE_BYTES.choose(&mut rng).expect("some"));
        fs::write(&source, &bytes)?;
        timed(|| copy(job, CLIENTS[1], "put", &source, &remote))?;
        timed(|| copy(job, CLIENTS[2], "get", &remote, &back))?;

        check_equal(&fs::read(&back)?, &bytes)
            .context(remote.display().to_string())
            .context(DataFinding::Damaged)?;
        fs::remove_file(&back)?;
        Note::Verified(1).send()?;
    }
    Ok(())
}
