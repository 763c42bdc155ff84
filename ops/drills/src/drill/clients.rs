//! Clients are killed repeatedly during appends and writes of files. Of each client at most one
//! unacknowledged record may exist, each file must be complete or absent, and no other client may have to
//! wait for the dead ones.

use super::Setup;
use super::load::block;
use super::outcome::Outcome;
use crate::health;
use crate::timeline::{self, Operation};
use anyhow::{Context, bail, ensure};
use client::{Client, Config};
use common::Code;
use ops::cluster::{KilledOnDrop, Spec};
use rand::RngExt;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// How often clients are started and killed in one repeat.
const KILL_ROUNDS: u64 = 8;
/// Number of clients that append. Two more clients write files: a new one, and one that replaces an old one.
const APPENDERS: u64 = 4;
/// Time until a client is killed, in milliseconds.
const LIFETIME_MS: std::ops::Range<u64> = 100..1500;
/// Number of records that a client tries to append, more than it has time for.
const RECORDS: u64 = 20_000;
const RECORD_BYTES: usize = 200;
/// Number of blocks in each file.
const FILE_BLOCKS: u64 = 96;
const REPLACED_PATH: &str = "/clients/old";
/// Number of the client that appends and is not killed.
const SURVIVOR_ID: u64 = 0;

/// A record: a line with the client and its number.
fn record(client: u64, n: u64) -> String {
    let head = format!("{client} {n} ");
    format!("{head:.<width$}\n", width = RECORD_BYTES - 1)
}

fn content(seed: u64) -> Vec<u8> {
    (0..FILE_BLOCKS).flat_map(|i| block(seed * FILE_BLOCKS + i)).collect()
}

pub(super) async fn run(setup: Setup<'_>, outcome: &mut Outcome) -> anyhow::Result<()> {
    let (mut cluster, client) = setup.start(&setup.home.join("cluster"), &Spec::small(3, 6)).await?;
    client.mkdir(b"/clients", true, 0o755).await?;
    let mut file = client.put(REPLACED_PATH.as_bytes());
    file.write(&content(0)).await?;
    file.finish(0o644, 0, false).await?;
    let Setup { home, binary, .. } = setup;
    let inputs = [home.join("1"), home.join("2")];
    for (seed, file) in (1..).zip(&inputs) {
        std::fs::write(file, content(seed))?;
    }
    tokio::time::sleep(Duration::from_secs(3)).await;
    let config = cluster.client_config()?;
    let mut clients =
        Clients { home, binary, cluster: cluster.dir().to_owned(), inputs, last_client_id: SURVIVOR_ID };
    for round in 0..setup.repeats {
        let log = format!("/clients/log-{round}");
        let stop = Arc::new(AtomicBool::new(false));
        let one = tokio::spawn(append_until_stopped(config.clone(), log.clone(), stop.clone()));
        let mut acked = BTreeMap::new();
        for _ in 0..KILL_ROUNDS {
            clients.start_and_kill(&client, &log, &mut acked, outcome).await?;
        }
        stop.store(true, Ordering::Relaxed);
        let (longest, offsets) = one.await??;
        outcome.add_wait_after_fault("appends", longest);
        acked.insert(SURVIVOR_ID, offsets);
        verify(&client, &log, acked, outcome).await?;
    }
    health::finish(&mut cluster).await
}

/// Appends until it is stopped. Returns the longest wait and the offsets of its records.
async fn append_until_stopped(
    config: Config,
    log: String,
    stop: Arc<AtomicBool>,
) -> anyhow::Result<(Duration, Vec<u64>)> {
    let client = Client::connect(config).await?;
    let mut appender = client.appender(log.as_bytes()).await?;
    let mut longest = Duration::ZERO;
    let mut offsets = vec![];
    while !stop.load(Ordering::Relaxed) {
        let operation = Operation::begin("appends");
        let offset = appender.append(record(SURVIVOR_ID, offsets.len() as u64).as_bytes()).await;
        offsets.push(offset.context("a client saw an error: append")?);
        longest = longest.max(operation.done());
    }
    Ok((longest, offsets))
}

struct Clients<'a> {
    home: &'a Path,
    binary: &'a Path,
    cluster: PathBuf,
    /// The contents that clients write: to a new file, and to one that replaces an old one.
    inputs: [PathBuf; 2],
    last_client_id: u64,
}

impl Clients<'_> {
    fn start(&self, args: &[&str], from: Stdio, to: Stdio) -> anyhow::Result<KilledOnDrop> {
        let mut command = Command::new(self.binary);
        command.arg("--json").args(args).env("CAIRN_CLUSTER", &self.cluster).stdin(from).stdout(to);
        Ok(KilledOnDrop(command.stderr(Stdio::null()).spawn().context("start a client")?))
    }

    /// Starts clients, kills them, and checks the files that they wrote.
    async fn start_and_kill(
        &mut self,
        client: &Client,
        log: &str,
        acked: &mut BTreeMap<u64, Vec<u64>>,
        outcome: &mut Outcome,
    ) -> anyhow::Result<()> {
        let mut lives = vec![];
        let mut begin = |process| {
            lives.push((Duration::from_millis(rand::rng().random_range(LIFETIME_MS)), process));
        };
        let first = self.last_client_id + 1;
        for me in first..first + APPENDERS {
            // One input file per client: a client may still be reading when the next file is written.
            let input = self.home.join(format!("in-{me}"));
            let output = self.output_path(me);
            std::fs::write(&input, (0..RECORDS).map(|n| record(me, n)).collect::<String>())?;
            let from = File::open(&input)?.into();
            let to = File::create(&output)?.into();
            begin(self.start(&["append", "--lines", log], from, to)?);
        }
        self.last_client_id += APPENDERS;
        let new = format!("/clients/new-{first}");
        for (input, path) in self.inputs.iter().zip([&new[..], REPLACED_PATH]) {
            let args = ["put", &input.to_string_lossy(), path];
            begin(self.start(&args, Stdio::null(), Stdio::null())?);
        }
        let began = Instant::now();
        timeline::mark_failure(format!("{} clients are killed one after another", lives.len()));
        lives.sort_by_key(|(life, _)| *life);
        for (life, process) in lives {
            tokio::time::sleep(life.saturating_sub(began.elapsed())).await;
            drop(process);
            outcome.count("clients killed", 1);
        }
        for me in first..first + APPENDERS {
            let text = std::fs::read_to_string(self.output_path(me))?;
            // The last line may be incomplete. Then the client did not report this record.
            let lines = text.split_inclusive('\n').filter(|l| l.ends_with('\n'));
            let offset =
                |line: &str| serde_json::from_str::<serde_json::Value>(line).ok()?["offset"].as_u64();
            let offsets: Option<Vec<u64>> = lines.map(offset).collect();
            acked.insert(me, offsets.with_context(|| format!("client {me} said: {text}"))?);
        }
        let whole = match client.lookup(new.as_bytes()).await {
            Err(error) if error.code() == Some(Code::NotFound) => 0,
            Err(error) => return Err(error.into()),
            Ok(_) => check_content(client, &new, &[1]).await.map(|()| 1)?,
        };
        outcome.count("files that were there whole before their client was killed", whole);
        check_content(client, REPLACED_PATH, &[0, 2]).await
    }

    fn output_path(&self, client: u64) -> PathBuf {
        self.home.join(format!("out-{client}"))
    }
}

/// Checks that a file has exactly one of these contents.
async fn check_content(client: &Client, path: &str, seeds: &[u64]) -> anyhow::Result<()> {
    let file = client.open(path.as_bytes()).await?;
    let bytes = file.read_at(0, file.len()).await?;
    let is_one = seeds.iter().any(|seed| bytes == content(*seed));
    ensure!(is_one, "{path} is none of what was put there: {} bytes", bytes.len());
    Ok(())
}

/// Reads the log. Each record must be complete and exist once. Acknowledged ones must be at the reported
/// offsets. Each killed client may have one more.
async fn verify(
    client: &Client,
    log: &str,
    acked: BTreeMap<u64, Vec<u64>>,
    outcome: &mut Outcome,
) -> anyhow::Result<()> {
    let file = client.open(log.as_bytes()).await?;
    let bytes = file.read_at(0, file.len()).await?;
    let mut found = BTreeMap::<(u64, u64), u64>::new();
    for (i, line) in bytes.chunks(RECORD_BYTES).enumerate() {
        let offset = (i * RECORD_BYTES) as u64;
        let text = String::from_utf8_lossy(line);
        let mut words = text.split(' ').map_while(|w| w.parse::<u64>().ok());
        let key =
            words.next().zip(words.next()).with_context(|| format!("a torn record at {offset}: {text}"))?;
        ensure!(text == record(key.0, key.1), "a torn record at {offset}: {text}");
        if let Some(first) = found.insert(key, offset) {
            bail!("record {key:?} lies at {first} and at {offset}");
        }
    }
    for (me, offsets) in &acked {
        for (n, offset) in offsets.iter().enumerate() {
            let lies = found.remove(&(*me, n as u64));
            if lies != Some(*offset) {
                bail!("record {me}/{n} was acknowledged at {offset}; it lies at {lies:?}");
            }
        }
        outcome.count("records acknowledged, each found once", offsets.len() as u64);
        // This record was in flight when the client was killed.
        let more = found.remove(&(*me, offsets.len() as u64));
        outcome.count("records that their killed client was not told of", u64::from(more.is_some()));
        if *me == SURVIVOR_ID && more.is_some() {
            bail!("a record lies at {more:?}, and its client was not told, which lives");
        }
    }
    match found.first_key_value() {
        Some((key, offset)) => bail!("record {key:?} at {offset}: its client had not come so far"),
        None => Ok(()),
    }
}
