//! Users spoil a random tree with several owners and policies, and the administrator brings it back. What returns
//! must have its data, owner and mode, no fewer replicas, and no more readers.

use super::job::{Job, Note};
use super::{NO_ANSWER_AFTER, command_error};
use crate::drill::load::seeded_bytes;
use crate::drill::outcome::verdict::DataFinding;
use anyhow::{Context, anyhow, ensure};
use client::Client;
use ops::erasure::chunks;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rustix::fs::{Mode, OFlags, openat};
use rustix::process::{Gid, Uid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::time::{Duration, Instant};

const OWNERS: [u32; 3] = [61001, 61002, 61003];
const DIRECTORIES: usize = 5;
const FILES: usize = 8;
const LINKS: usize = 3;
const FILE_BYTES: [usize; 4] = [200, 50_000, 400_000, 2_500_000];
/// A command that finds no answer is typed again, this often at most.
const ATTEMPTS_MAX: u32 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::soak) enum Remedy {
    Undelete,
    Restore,
    Rollback,
}

/// What can be seen of a file or directory.
#[derive(Debug, PartialEq, Eq)]
struct Entry {
    owner: u32,
    mode: u32,
    /// `None` for a directory.
    data: Option<Vec<u8>>,
    /// The fewest replicas that one of its chunks should have.
    replication: Option<u8>,
    /// The users who can open it.
    readers: BTreeSet<u32>,
}

/// All entries of the tree, by their paths within it.
type Picture = BTreeMap<String, Entry>;

struct Home<'a> {
    job: &'a Job,
    client: Client,
    rng: StdRng,
    directories: Vec<String>,
    files: Vec<String>,
}

pub(super) fn run(job: &Job, remedy: Remedy) -> anyhow::Result<()> {
    let mut home = Home { job, client: job.connect()?, rng: job.rng(), directories: vec![], files: vec![] };
    home.build().context("make the tree")?;
    let before = home.picture()?;
    let restored = match remedy {
        Remedy::Undelete => home.delete_and_undelete()?,
        _ => home.spoil_and_restore(remedy).map(|()| before.keys().cloned().collect())?,
    };

    let after = home.picture()?;
    for name in &restored {
        compare(&before[name], after.get(name)).with_context(|| format!("/{}/{name}", job.directory))?;
    }
    let is_equal = remedy != Remedy::Rollback || after.keys().eq(before.keys());
    ensure!(is_equal, "after the rollback, /{} has {:?}", job.directory, after.keys());
    Note::Verified(restored.len() as u64).send()
}

fn compare(before: &Entry, after: Option<&Entry>) -> anyhow::Result<()> {
    let after = after.context("it has not returned").context(DataFinding::Damaged)?;
    ensure!(
        after.data == before.data,
        anyhow!("it has returned with other data").context(DataFinding::Damaged)
    );
    ensure!(
        (after.owner, after.mode) == (before.owner, before.mode),
        "it has returned with the owner {} and the mode {:o}, instead of {} and {:o}",
        after.owner,
        after.mode,
        before.owner,
        before.mode
    );
    ensure!(
        after.readers.is_subset(&before.readers),
        "the users {:?} can read it, and before only {:?} could",
        after.readers,
        before.readers
    );
    ensure!(
        after.replication >= before.replication,
        "it has returned with {} replicas instead of {}",
        after.replication.unwrap_or(0),
        before.replication.unwrap_or(0)
    );
    Ok(())
}

impl Home<'_> {
    fn in_cluster(&self, name: &str) -> String {
        format!("/{}/{name}", self.job.directory)
    }

    /// Types a command. Returns what it has said if it is refused, and whether it had to be repeated.
    fn attempt(&self, line: &str) -> anyhow::Result<(Option<String>, bool)> {
        for attempt in 0..ATTEMPTS_MAX {
            let began = Instant::now();
            let done = self.job.launcher.on(None).args(line.split(' ')).output()?;
            let said = String::from_utf8_lossy(&done.stderr).trim().replace('\n', "; ");
            eprintln!("cairn {line}: {} after {:.1?}: {said}", done.status, began.elapsed());
            if done.status.success() || began.elapsed() < NO_ANSWER_AFTER {
                return Ok(((!done.status.success()).then_some(said), attempt > 0));
            }
        }
        Err(anyhow!("`cairn {line}` finds no answer"))
    }

    /// Types a command that has to succeed. A repetition may be refused because the first attempt has had its
    /// effect, and later checks show that.
    fn cairn(&self, line: &str) -> anyhow::Result<()> {
        match self.attempt(line)? {
            (Some(said), false) => Err(command_error(line, &said, Duration::ZERO)),
            _ => Ok(()),
        }
    }

    fn set_rights(&mut self, name: &str, modes: &[u32]) -> std::io::Result<()> {
        let path = self.job.on(0).join(name);
        let owner = OWNERS.choose(&mut self.rng).copied().filter(|_| self.job.has_owners);
        chown(&path, owner, owner)?;
        fs::set_permissions(path, Permissions::from_mode(*modes.choose(&mut self.rng).expect("some")))
    }

    fn build(&mut self) -> anyhow::Result<()> {
        let top = self.job.on(0);
        // Files are made only in directories that keep enough replicas to survive the loss of a host.
        let mut safe: Vec<String> = vec![];
        for number in 0..DIRECTORIES {
            let parent = self.directories.choose(&mut self.rng).filter(|_| self.rng.random());
            let name = format!(
                "{}d{}{number}",
                parent.map_or(String::new(), |it| format!("{it}/")),
                self.rng.random_range(0..9)
            );
            fs::create_dir(top.join(&name))?;
            self.set_rights(&name, &[0o700, 0o750, 0o755])?;
            let choices = [1, self.job.scratch_replication, 3, 3];
            let replication = if number == 0 { 3 } else { *choices.choose(&mut self.rng).expect("some") };
            self.cairn(&format!("admin policy {} --replication {replication}", self.in_cluster(&name)))?;
            safe.extend((replication > 1).then(|| name.clone()));
            self.directories.push(name);
        }

        for number in 0..FILES {
            let name = format!("{}/f{number}", safe.choose(&mut self.rng).expect("the first one"));
            let bytes = *FILE_BYTES.choose(&mut self.rng).expect("some");
            fs::write(top.join(&name), seeded_bytes(self.rng.random(), bytes))?;
            self.set_rights(&name, &[0o600, 0o640, 0o644, 0o644])?;
            self.files.push(name);
        }

        for (number, name) in self.files[..LINKS].iter().enumerate() {
            let directory = self.directories.choose(&mut self.rng).expect("some");
            fs::hard_link(top.join(name), top.join(format!("{directory}/link{number}")))?;
        }
        Ok(())
    }

    /// Looks at the tree through the other mount.
    fn picture(&self) -> anyhow::Result<Picture> {
        let top = self.job.on(1);
        let mut picture = Picture::new();
        let mut unlisted = vec![String::new()];
        while let Some(directory) = unlisted.pop() {
            for entry in fs::read_dir(top.join(&directory))? {
                let name = format!("{directory}{}", entry?.file_name().to_string_lossy());
                let path = top.join(&name);
                let seen = fs::metadata(&path)?;
                unlisted.extend(seen.is_dir().then(|| format!("{name}/")));
                let data = seen.is_file().then(|| fs::read(&path)).transpose()?;
                let replication = if seen.is_file() { self.replication(&name)? } else { None };
                let readers = BTreeSet::new();
                picture.insert(
                    name,
                    Entry { owner: seen.uid(), mode: seen.mode() & 0o7777, data, replication, readers },
                );
            }
        }

        for user in OWNERS.into_iter().filter(|_| self.job.has_owners) {
            let readable = readable_by(user, &top, Vec::from_iter(picture.keys().cloned()))?;
            readable
                .iter()
                .for_each(|name| _ = picture.get_mut(name).map(|entry| entry.readers.insert(user)));
        }
        Ok(picture)
    }

    fn replication(&self, name: &str) -> anyhow::Result<Option<u8>> {
        tokio::runtime::Handle::current().block_on(async {
            let mut wanted = vec![];
            for config in chunks(&self.client, self.in_cluster(name).as_bytes()).await? {
                wanted.push(self.client.admin().explain(config.handle).await?.want);
            }
            Ok(wanted.into_iter().min())
        })
    }

    /// Returns the name of the restored file.
    fn delete_and_undelete(&mut self) -> anyhow::Result<Vec<String>> {
        let name = self.files[LINKS..].choose(&mut self.rng).expect("some").clone();
        let above = name.match_indices('/').choose(&mut self.rng).map(|(at, _)| &name[..at]).expect("some");
        fs::remove_dir_all(self.job.on(0).join(above)).context("delete a directory")?;
        self.cairn(&format!("undelete {}", self.in_cluster(&name)))?;
        Ok(vec![name])
    }

    fn spoil_and_restore(&mut self, remedy: Remedy) -> anyhow::Result<()> {
        let top = self.job.on(0);
        let directory = format!("/{}", self.job.directory);
        self.cairn(&format!("snapshot create {directory} before"))?;
        // A mishap of a single kind leads to other steps than a mixture, so each kind is often left out.
        let [overwrites, replaces, deletes, opens_up, deletes_trees] =
            [(); 5].map(|()| self.rng.random::<bool>());
        for name in self.files.clone() {
            let path = top.join(&name);
            match self.rng.random_range(0..4) {
                0 if deletes => fs::remove_file(path)?,
                1 if opens_up => self.set_rights(&name, &[0o666])?,
                2 if replaces => fs::remove_file(&path).and_then(|()| fs::write(&path, "spoilt"))?,
                _ if overwrites => File::options().write(true).open(path)?.write_all_at(b"spoilt", 100)?,
                _ => {}
            }
        }
        for name in self.directories.iter().filter(|_| deletes_trees && self.rng.random_bool(0.7)) {
            if top.join(name).exists() {
                fs::remove_dir_all(top.join(name))?;
            }
        }
        if remedy == Remedy::Restore {
            return self.cairn(&format!("snapshot restore {directory} before"));
        }

        fs::write(top.join("later"), "later")?;
        let rollback = format!("snapshot rollback {directory} before");
        if self.rng.random() {
            let limit = self.rng.random_range(0..8 << 20);
            self.cairn(&format!("admin quota {directory} --bytes {limit}"))?;
            let spoilt = self.picture()?;
            match self.attempt(&rollback)? {
                (None, _) => return Ok(()),
                (Some(said), false) => {
                    ensure!(self.picture()? == spoilt, "a refused rollback has changed files: {said}")
                }
                (Some(_), true) => {}
            }
            self.cairn(&format!("admin quota {directory} --remove"))?;
        }
        self.cairn(&rollback)
    }
}

/// Those of the names below `top` that a user can really open.
fn readable_by(user: u32, top: &Path, mut names: Vec<String>) -> anyhow::Result<Vec<String>> {
    let top = File::open(top)?;
    let as_user = move || {
        // These calls change only this thread, which ends afterwards.
        let gid = Gid::from_raw(user);
        let uid = Uid::from_raw(user);
        set_thread_groups(&[])?;
        set_thread_res_gid(gid, gid, gid)?;
        set_thread_res_uid(uid, uid, uid)?;
        names.retain(|name| openat(&top, name, OFlags::RDONLY, Mode::empty()).is_ok());
        anyhow::Ok(names)
    };
    std::thread::spawn(as_user).join().map_err(|_| anyhow!("a thread has panicked"))?
}
