//! A program that puts and gets objects through the gateway. A mount has to show the same data, and its
//! S3 key must not open another bucket.

use super::job::{Job, Note, rest, timed};
use super::{Failure, Unanswered};
use crate::drill::files::program::check_equal;
use crate::drill::load::seeded_bytes;
use crate::drill::outcome::verdict::DataFinding;
use crate::presigned::Signer;
use crate::soak::run::PATIENCE;
use anyhow::{Context, anyhow, bail, ensure};
use rand::RngExt;
use rand::seq::IndexedRandom;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::time::Duration;

/// The directory whose directories are the buckets.
pub(super) const ROOT: &str = "objects";
pub(super) const BUCKET: &str = "objects/app";
/// An object in a bucket of somebody else.
pub(super) const FOREIGN_OBJECT: &str = "objects/other/secret";
const KEYS: u32 = 8;
const OBJECT_BYTES: [usize; 5] = [0, 900, 40_000, 300_000, 1_500_000];
const REQUEST_INTERVAL: Duration = Duration::from_millis(400);

/// Returns the status and the body of the answer. `path` is that in the cluster.
fn request(signer: &Signer, method: &str, path: &str, body: &[u8]) -> anyhow::Result<(u16, Vec<u8>)> {
    let mut answer = vec![];
    let mut exchange = || {
        let mut stream = signer.begin(method, &path[ROOT.len()..], body.len(), "")?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.write_all(body).and_then(|()| stream.read_to_end(&mut answer))
    };
    exchange().context(Unanswered(format!("{method} {path}")))?;

    let end = answer.windows(4).position(|bytes| bytes == b"\r\n\r\n");
    let end = end.context(Unanswered(format!("{method} {path} has no answer")))?;
    let head = String::from_utf8_lossy(&answer[..end]).to_lowercase();
    let body = answer[end + 4..].to_vec();
    let status: u16 = head.split(' ').nth(1).context("the answer has no status")?.parse()?;
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok());
    if status >= 500 || length.is_some_and(|length| body.len() < length) {
        let text = String::from_utf8_lossy(if status >= 500 { &body } else { b"the body ends early" });
        bail!(Unanswered(format!("{method} {path}: {status}, {}", text.trim().replace('\n', " "))));
    }
    Ok((status, body))
}

pub(super) fn run(job: &Job, signer: &Signer) -> anyhow::Result<()> {
    let mut rng = job.rng();
    let mut objects: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    let expect = |method: &str, path: &str, body: &[u8], wanted: u16| {
        let (status, body) = timed(|| request(signer, method, path, body))?;
        ensure!(status == wanted, "{method} {path} has the status {status}, and should have {wanted}");
        Ok(body)
    };
    let verify = |path: &str, wanted: Option<&Vec<u8>>| {
        let found = expect("GET", path, b"", if wanted.is_some() { 200 } else { 404 })?;
        wanted.iter().try_for_each(|wanted| {
            check_equal(&found, wanted).with_context(|| format!("GET {path}")).context(DataFinding::Damaged)
        })?;
        Note::Verified(1).send()
    };

    // A put without an answer can take effect at any time, so its key is used no more.
    let mut doubtful: BTreeSet<String> = BTreeSet::new();
    let mut step = |objects: &mut BTreeMap<String, Vec<u8>>| {
        let path = format!("{}/key-{}", job.directory, rng.random_range(0..KEYS));
        if doubtful.contains(&path) {
            return Ok(());
        }
        match rng.random_range(0..20) {
            0..7 => {
                let data = seeded_bytes(rng.random(), *OBJECT_BYTES.choose(&mut rng).expect("some"));
                objects.remove(&path);
                expect("PUT", &path, &data, 200).inspect_err(|_| _ = doubtful.insert(path.clone()))?;
                objects.insert(path, data);
            }
            // URLs with this kind of signature only get and put.
            7..9 if let Some(mount) = job.mounts.first().filter(|_| objects.contains_key(&path)) => {
                timed(|| std::fs::remove_file(mount.join(&path)).with_context(|| format!("delete {path}")))?;
                objects.remove(&path);
            }
            9 => _ = expect("GET", FOREIGN_OBJECT, b"", 403)?,
            10..13 if let Some(mount) = job.mounts.first() => {
                let found = timed(|| match std::fs::read(mount.join(&path)) {
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
                    found => Ok(Some(found?)),
                })?;
                let differs =
                    || anyhow!("a mount shows another {path} than was put").context(DataFinding::Damaged);
                ensure!(found.as_ref() == objects.get(&path), differs());
            }
            _ => verify(&path, objects.get(&path))?,
        }
        Ok(())
    };

    while rest(REQUEST_INTERVAL) {
        is_answered(step(&mut objects))?;
    }
    for (path, data) in &objects {
        // The drill ends a job that makes no progress.
        while !is_answered(verify(path, Some(data)))? {
            std::thread::sleep(REQUEST_INTERVAL);
        }
    }
    Ok(())
}

/// Leaves a request without an answer to the drill's judgement. The program goes on, since the objects from just
/// before an outage are those that most need their check.
fn is_answered(done: anyhow::Result<()>) -> anyhow::Result<bool> {
    match done {
        Err(error) if error.is::<Unanswered>() => Note::Failed(Failure::of(&error)).send().map(|()| false),
        done => done.map(|()| true),
    }
}
