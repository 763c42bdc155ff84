//! Many programs that want more than the links carry. They may be slow, but none may fail.

use super::commands::copy;
use super::job::{Job, Note};
use crate::drill::files::program::check_equal;
use crate::drill::load::seeded_bytes;
use crate::drill::outcome::verdict::DataFinding;
use crate::soak::site::CLIENTS;
use anyhow::{Context, anyhow, ensure};
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

const UPLOADED_FILES: usize = 16;
const STREAMS: usize = 32;
const APPENDERS: usize = 24;
/// Nearly the largest record that a mount appends atomically.
const RECORD_BYTES: usize = 900_000;

/// Runs this many programs at once, and returns the first error.
fn at_once(count: usize, program: impl Fn(usize) -> anyhow::Result<()> + Sync) -> anyhow::Result<()> {
    std::thread::scope(|scope| {
        let program = &program;
        let threads = Vec::from_iter((0..count).map(|number| scope.spawn(move || program(number))));
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().map_err(|_| anyhow!("a thread has panicked"))?)
    })
}

/// Contents of one length, each of which begins at another offset of the same random bytes.
struct Contents {
    pool: Vec<u8>,
    len: usize,
}

impl Contents {
    fn new(seed: u64, count: usize, len: usize) -> Contents {
        Contents { pool: seeded_bytes(seed, len + count), len }
    }

    fn get(&self, number: usize) -> &[u8] {
        &self.pool[number..][..self.len]
    }

    fn verify(&self, number: usize, path: &Path) -> anyhow::Result<()> {
        let found = fs::read(path).with_context(|| format!("read {}", path.display()))?;
        check_equal(&found, self.get(number))
            .context(path.display().to_string())
            .context(DataFinding::Damaged)?;
        Note::Verified(1).send()
    }
}

/// Each machine of clients puts a directory, and gets it back.
pub(super) fn upload(job: &Job, bytes: u64) -> anyhow::Result<()> {
    let contents = Contents::new(job.seed, UPLOADED_FILES, bytes as usize / CLIENTS.len() / UPLOADED_FILES);
    let source = job.scratch.join("source");
    fs::create_dir(&source)?;
    (0..UPLOADED_FILES)
        .try_for_each(|number| fs::write(source.join(number.to_string()), contents.get(number)))?;

    at_once(CLIENTS.len(), |client| {
        let machine = CLIENTS[client];
        let remote = std::path::PathBuf::from(format!("/{}/{machine}", job.directory));
        let back = job.scratch.join(machine);
        copy(job, machine, "put -r", &source, &remote)?;
        copy(job, machine, "get -r", &remote, &back)?;
        (0..UPLOADED_FILES).try_for_each(|number| contents.verify(number, &back.join(number.to_string())))
    })
}

pub(super) fn stream(job: &Job, bytes: u64) -> anyhow::Result<()> {
    let contents = Contents::new(job.seed, STREAMS, bytes as usize / STREAMS);
    let path = |number: usize, mount: usize| job.on(mount % 2).join(number.to_string());
    at_once(STREAMS, |number| {
        let write = || {
            let mut file = File::create(path(number, number))?;
            file.write_all(contents.get(number)).and_then(|()| file.sync_all())
        };
        write().with_context(|| format!("write {}", path(number, number).display()))
    })?;
    at_once(STREAMS, |number| contents.verify(number, &path(number, number + 1)))
}

pub(super) fn append(job: &Job, bytes: u64) -> anyhow::Result<()> {
    let rounds = (bytes as usize / RECORD_BYTES / APPENDERS).max(1);
    let records = Contents::new(job.seed, APPENDERS * rounds, RECORD_BYTES);
    File::create(job.on(0).join("log"))?;
    at_once(APPENDERS, |appender| {
        let mut file = File::options().append(true).open(job.on(appender % 2).join("log"))?;
        (0..rounds)
            .try_for_each(|round| file.write_all(records.get(appender * rounds + round)))
            .context("append")
    })?;

    let log = fs::read(job.on(0).join("log"))?;
    let mut missing = Vec::from_iter(0..APPENDERS * rounds);
    let damaged = |what: String| anyhow!(what).context(DataFinding::Damaged);
    for (index, found) in log.chunks(RECORD_BYTES).enumerate() {
        let at = missing.iter().position(|number| records.get(*number) == found);
        missing.swap_remove(at.ok_or_else(|| damaged(format!("record {index} is corrupt, or there twice")))?);
    }
    ensure!(missing.is_empty(), damaged(format!("{} appended records are lost", missing.len())));
    Note::Verified((APPENDERS * rounds) as u64).send()
}
