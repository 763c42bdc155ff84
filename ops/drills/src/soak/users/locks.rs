//! Programs on two mounts update one file under a lock, and are killed now and then. A local file witnesses who
//! holds the lock, and what was synced. Their parent holds another lock for its whole life, as servers do.

use super::job::{AlreadyTold, Job, Note, Role, rest, timed};
use crate::drill::load::{key_of, record_of};
use crate::drill::outcome::verdict::DataFinding;
use anyhow::{Context, anyhow, ensure};
use rand::RngExt;
use rustix::fs::{FlockOperation, fcntl_lock, flock};
use rustix::process::{FlockType, fcntl_getlk};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

/// The mount of each holder. Two share one, since a mount has to keep its own programs apart, too.
const HOLDERS: [usize; 3] = [0, 0, 1];
const RECORD_BYTES: usize = 4096;
const UPDATE_INTERVAL: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The local file with the numbers of the last update that was begun, and of the last that was synced.
struct Witness(File);

impl Witness {
    const BEGUN: u64 = 0;
    const SYNCED: u64 = 8;

    fn open(job: &Job) -> std::io::Result<Witness> {
        File::options().read(true).write(true).open(job.scratch.join("witness")).map(Witness)
    }

    fn get(&self, at: u64) -> std::io::Result<u64> {
        let mut bytes = [0; 8];
        self.0.read_exact_at(&mut bytes, at).map(|()| u64::from_le_bytes(bytes))
    }

    fn set(&self, at: u64, number: u64) -> std::io::Result<()> {
        self.0.write_all_at(&number.to_le_bytes(), at)
    }
}

pub(super) fn run_holders(job: &Job) -> anyhow::Result<()> {
    let mut rng = job.rng();
    let uses_flock = rng.random();
    fs::write(job.scratch.join("witness"), [0; 16])?;
    let witness = Witness::open(job)?;
    let _lifelong = timed(|| {
        fs::write(job.on(0).join("account"), record_of(0, 0, RECORD_BYTES))?;
        let file = File::create(job.on(0).join("server.lock"))?;
        Ok(flock(&file, FlockOperation::LockExclusive).map(|()| file)?)
    })?;

    let start = |mount, seed| job.spawn(Role::LockHolder { uses_flock }, mount, seed);
    let mut holders =
        HOLDERS.into_iter().map(|mount| start(mount, rng.random())).collect::<anyhow::Result<Vec<_>>>()?;
    while rest(Duration::from_millis(rng.random_range(0..2000))) {
        timed(|| {
            fs::write(job.on(0).join("state.new"), job.seed.to_string())?;
            Ok(fs::rename(job.on(0).join("state.new"), job.on(0).join("state"))?)
        })
        .context("save a file while holding the lock of another")?;

        // A kill is most telling while the holders wait for the servers, so kills go on meanwhile.
        let before = witness.get(Witness::SYNCED)?;
        Note::Begin.send()?;
        loop {
            if holders.iter_mut().any(|holder| matches!(holder.0.try_wait(), Ok(Some(_)))) {
                anyhow::bail!(AlreadyTold);
            }
            let is_done = witness.get(Witness::SYNCED)? != before;
            if rng.random_bool(if is_done { 0.3 } else { 0.01 }) {
                let victim = rng.random_range(0..HOLDERS.len());
                holders[victim] = start(HOLDERS[victim], rng.random())?;
            }
            if is_done {
                break;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Note::Done.send()?;
    }
    Note::Verified(witness.get(Witness::SYNCED)?).send()
}

pub(super) fn update(job: &Job, uses_flock: bool) -> anyhow::Result<()> {
    // The kernel closes this file first when the program is killed, so its lock never outlasts the other one.
    let witness = Witness::open(job)?;
    let account = File::options().read(true).write(true).open(job.on(0).join("account"))?;
    let lock = |how| if uses_flock { flock(&account, how) } else { fcntl_lock(&account, how) };
    let damaged = |what: String| anyhow!(what).context(DataFinding::Damaged);
    while rest(UPDATE_INTERVAL) {
        if !uses_flock {
            fcntl_getlk(&account, &FlockType::WriteLock.into()).context("ask who holds the lock")?;
        }
        lock(FlockOperation::LockExclusive).context("lock")?;
        let is_alone = fcntl_lock(&witness.0, FlockOperation::NonBlockingLockExclusive).is_ok();
        ensure!(is_alone, "two programs hold one exclusive lock");

        let mut record = vec![0; RECORD_BYTES];
        account.read_exact_at(&mut record, 0).context("read under a lock")?;
        let possible = witness.get(Witness::SYNCED)?..=witness.get(Witness::BEGUN)?;
        let found = key_of(&record).map(|(_, number)| number);
        ensure!(
            found.is_some_and(|number| possible.contains(&number)),
            damaged(format!(
                "the holder of a lock reads the update {found:?}, and should read one of {possible:?}"
            ))
        );

        let next = possible.end() + 1;
        witness.set(Witness::BEGUN, next)?;
        account.write_all_at(&record_of(0, next, RECORD_BYTES), 0).context("write under a lock")?;
        account.sync_data().context("sync under a lock")?;
        witness.set(Witness::SYNCED, next)?;
        fcntl_lock(&witness.0, FlockOperation::Unlock)?;
        lock(FlockOperation::Unlock).context("unlock")?;
    }
    Ok(())
}
