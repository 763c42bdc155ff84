//! The load of a drill: clients that append records, write files, create small files and read. It remembers
//! what was acknowledged, and checks it at the end.

use super::outcome::verdict::DataFinding;
use super::registers::{REGISTER_PAUSE, REGISTERS, Registers};
use crate::timeline::Operation;
use anyhow::{Context, bail, ensure};
use client::{Client, Config};
use common::limits::WRITE_BYTES_MAX;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

const APPENDERS: u64 = 8;
/// Number of clients that read and write registers.
const REGISTER_USERS: u64 = 6;
const RECORD_BYTES: usize = 4096;
/// Operations that take longer than this are logged.
const SLOW_OP_THRESHOLD: Duration = Duration::from_millis(300);
/// Time limit for verifying the data of a load that has failed.
const VERIFY_AFTER_ERROR_TIMEOUT: Duration = Duration::from_secs(60);
/// Size of the file that is read all the time, in bytes.
const READ_FILE_BYTES: usize = 4 * WRITE_BYTES_MAX;
/// Size and rate of the files that are written one after another.
#[derive(Clone, Copy, Debug)]
pub struct PutPattern {
    /// Number of writes of 1 MiB to each file.
    pub blocks: u64,
    /// Pause between two files.
    pub pause: Duration,
}

impl PutPattern {
    /// The default for drills.
    pub const USUAL: PutPattern = PutPattern { blocks: 128, pause: Duration::ZERO };
    /// Files of 1 GiB.
    pub const LONG: PutPattern = PutPattern { blocks: 1024, pause: Duration::ZERO };
    /// A slow stream, for drills that take minutes.
    pub const SLOW: PutPattern = PutPattern { blocks: 32, pause: Duration::from_secs(1) };
}

pub const LINEARIZABLE_LABEL: &str = "operations on registers linearizable";

pub const ERRORS_LABEL: &str = "operations with an error";

/// Where and how a load runs.
#[derive(Clone, Debug)]
pub struct LoadPlan {
    /// The directory for the load's files.
    pub dir: Vec<u8>,
    pub round: u32,
    /// Size and rate of the large files.
    pub puts: PutPattern,
    /// Pause between two operations, for all clients except the writer of large files.
    pub op_interval: Duration,
    /// Whether any error fails the drill. False for drills that kill all servers.
    pub fails_on_error: bool,
}

impl LoadPlan {
    /// An unthrottled load, for a cluster that belongs to the drill.
    pub fn of_round(round: u32, puts: PutPattern) -> LoadPlan {
        LoadPlan {
            dir: format!("/drill-{round}").into_bytes(),
            round,
            puts,
            op_interval: Duration::ZERO,
            fails_on_error: true,
        }
    }

    fn path(&self, name: &str) -> Vec<u8> {
        [&self.dir[..], b"/", name.as_bytes()].concat()
    }
}

/// An acknowledged operation.
#[derive(Clone, Debug)]
pub enum AckedOp {
    /// An appended record: client, number, and offset.
    Record(u64, u64, u64),
    /// A file of the stream, by its number.
    Put(u64),
    /// A small file, by its number.
    SmallFile(u64),
}

/// Operations of one kind, before or after the fault.
#[derive(Clone, Copy, Debug, Default)]
pub struct OpStats {
    /// The longest operation.
    pub longest: Duration,
    /// Number of acknowledged operations.
    count: u32,
    /// Duration of the measurement, minus that of the longest operation.
    time: Duration,
}

impl OpStats {
    /// Operations per second, leaving out the longest one.
    pub fn per_s(&self) -> f64 {
        f64::from(self.count) / self.time.as_secs_f64().max(1e-3)
    }
}

/// Result of a load.
pub struct Report {
    /// Operations during the fault, in percent of those in the same time before it, by kind. Empty if
    /// `mark_end_of_fault` was not called.
    pub percent_during_fault: BTreeMap<&'static str, f64>,
    /// Operations before and after the fault, by kind.
    pub op_stats: BTreeMap<&'static str, [OpStats; 2]>,
    pub acked: Vec<AckedOp>,
    pub registers: Registers,
    /// The number of operations that have failed, and the first error.
    pub errors: Option<(u64, String)>,
}

struct LoadState {
    stop: AtomicBool,
    began: Instant,
    fault_began: OnceLock<Instant>,
    fault_ended: OnceLock<Instant>,
    /// When the last client started. From then on, `op_counts` counts operations by kind, before and during
    /// the fault.
    all_started: OnceLock<Instant>,
    op_counts: Mutex<BTreeMap<&'static str, [u32; 2]>>,
    acked: Mutex<Vec<AckedOp>>,
    op_stats: Mutex<BTreeMap<&'static str, [OpStats; 2]>>,
    registers: Registers,
    errors: Mutex<Option<(u64, String)>>,
    plan: LoadPlan,
}

impl LoadState {
    fn record_success(&self, operation: Operation, acked: Option<AckedOp>) {
        self.acked.lock().expect("never poisoned").extend(acked);
        let kind = operation.kind();
        let took = operation.done();
        if took > SLOW_OP_THRESHOLD {
            tracing::debug!(kind, ms = took.as_millis() as u64, "a slow operation ended");
        }
        let mut op_stats = self.op_stats.lock().expect("never poisoned");
        let side = &mut op_stats.entry(kind).or_default()[usize::from(self.fault_began.get().is_some())];
        side.longest = took.max(side.longest);
        side.count += 1;
        if self.all_started.get().is_some() && self.fault_ended.get().is_none() {
            let mut op_counts = self.op_counts.lock().expect("never poisoned");
            op_counts.entry(kind).or_default()[usize::from(self.fault_began.get().is_some())] += 1;
        }
    }

    /// Operations during the fault in percent of those before it, by kind.
    fn percent_during_fault(&self) -> BTreeMap<&'static str, f64> {
        let (Some(all_started), Some(fault_began), Some(ended)) =
            (self.all_started.get(), self.fault_began.get(), self.fault_ended.get())
        else {
            return BTreeMap::new();
        };
        let times =
            (*fault_began - *all_started).as_secs_f64() / (*ended - *fault_began).as_secs_f64().max(1e-3);
        let op_counts = self.op_counts.lock().expect("never poisoned");
        let with_before = op_counts.iter().filter(|(_, [before, _])| *before > 0);
        let percent = |[before, during]: [u32; 2]| 100.0 * f64::from(during) / f64::from(before) * times;
        with_before.map(|(kind, counts)| (*kind, percent(*counts))).collect()
    }

    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    async fn throttle(&self) {
        if !self.plan.op_interval.is_zero() {
            tokio::time::sleep(self.plan.op_interval).await;
        }
    }
}

pub struct Load {
    state: Arc<LoadState>,
    tasks: Vec<JoinHandle<anyhow::Result<()>>>,
}

impl Drop for Load {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

/// Builds a record that starts with `client` and `n`, followed by pseudo-random bytes seeded with both.
pub fn record_of(client: u64, n: u64, len: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(len);
    bytes.extend_from_slice(&client.to_le_bytes());
    bytes.extend_from_slice(&n.to_le_bytes());
    fill_seeded(&mut bytes, client.wrapping_mul(31).wrapping_add(n), len);
    bytes
}

fn record(client: u64, n: u64) -> Vec<u8> {
    record_of(client, n, RECORD_BYTES)
}

/// The client and the number of a record that `record_of` has made; `None` if it is corrupt.
pub fn key_of(record: &[u8]) -> Option<(u64, u64)> {
    let word = |at: usize| u64::from_le_bytes(record[at..at + 8].try_into().expect("8 bytes"));
    (record == record_of(word(0), word(8), record.len())).then(|| (word(0), word(8)))
}

/// Fills a buffer with pseudo-random bytes.
pub fn fill_seeded(bytes: &mut Vec<u8>, seed: u64, len: usize) {
    let mut x = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    while bytes.len() < len {
        x ^= x << 13;
        x ^= x >> 7;
        x ^= x << 17;
        bytes.extend_from_slice(&x.to_le_bytes());
    }
    bytes.truncate(len);
}

/// The pseudo-random bytes of a seed.
pub fn seeded_bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(len);
    fill_seeded(&mut bytes, seed, len);
    bytes
}

/// The data of a write with this number.
pub fn block(seed: u64) -> Vec<u8> {
    seeded_bytes(seed, WRITE_BYTES_MAX)
}

/// Writes a file of `blocks` blocks, with content unique to the file number `n`. Returns its length.
pub async fn put_blocks(client: &Client, path: &[u8], n: u64, blocks: u64) -> client::Result<u64> {
    let mut file = client.put(path);
    for i in 0..blocks {
        let data = block(n * blocks + i);
        let operation = Operation::begin("put");
        file.write_block(data.into()).await?;
        operation.done();
    }
    file.finish(0o644, 0, false).await?;
    Ok(blocks * WRITE_BYTES_MAX as u64)
}

impl Load {
    pub async fn start(config: Config, plan: LoadPlan) -> anyhow::Result<Load> {
        let state = Arc::new(LoadState {
            stop: AtomicBool::new(false),
            began: Instant::now(),
            fault_began: OnceLock::new(),
            fault_ended: OnceLock::new(),
            all_started: OnceLock::new(),
            op_counts: Mutex::default(),
            acked: Mutex::default(),
            op_stats: Mutex::default(),
            registers: Registers::new(),
            errors: Mutex::default(),
            plan,
        });
        let plan = &state.plan;
        let client = Client::connect(config.clone()).await?;
        client.mkdir(&plan.dir, true, 0o755).await?;
        let mut file = client.put(&plan.path("read"));
        for i in 0..READ_FILE_BYTES / WRITE_BYTES_MAX {
            file.write(&block(i as u64)).await?;
        }
        file.finish(0o644, 0, false).await?;
        client.appender(&plan.path("log")).await?.append(&record(APPENDERS, 0)).await?;
        Registers::make(&client, &plan.path("registers")).await?;
        let mut tasks = vec![];
        for n in 0..REGISTER_USERS {
            let client = Client::connect(config.clone()).await?;
            tasks.push(tokio::spawn(use_registers(client, state.clone(), n)));
        }
        for n in 0..APPENDERS {
            tasks.push(tokio::spawn(append(Client::connect(config.clone()).await?, state.clone(), n)));
        }
        tasks.push(tokio::spawn(put_stream(Client::connect(config.clone()).await?, state.clone())));
        tasks.push(tokio::spawn(create_small_files(Client::connect(config.clone()).await?, state.clone())));
        tasks.push(tokio::spawn(read_ranges(Client::connect(config).await?, state.clone())));
        state.all_started.get_or_init(Instant::now);
        Ok(Load { state, tasks })
    }

    /// Marks the time of the fault. Later operations are counted separately.
    pub fn mark_fault(&self) {
        self.state.fault_began.get_or_init(Instant::now);
    }

    /// Marks the end of the fault. The throughput during the fault is compared with that before it.
    pub fn mark_end_of_fault(&self) {
        self.state.fault_ended.get_or_init(Instant::now);
    }

    pub fn round(&self) -> u32 {
        self.state.plan.round
    }

    /// Path of the file to which clients append.
    pub fn log_path(&self) -> Vec<u8> {
        self.state.plan.path("log")
    }

    /// Waits until a client task exits with an error that fails the drill.
    pub async fn until_failed(&self) {
        while !self.tasks.iter().any(JoinHandle::is_finished) {
            tokio::time::sleep(SLOW_OP_THRESHOLD).await;
        }
    }

    /// Ends all clients. Of several errors, a wrong result counts before a failed operation.
    async fn end_clients(&mut self) -> anyhow::Result<()> {
        self.state.stop.store(true, Ordering::Relaxed);
        let mut first: anyhow::Result<()> = Ok(());
        while let Some(task) = self.tasks.first_mut() {
            let ended = task.await;
            self.tasks.remove(0);
            match ended? {
                Err(error) if !error.is::<client::Error>() => return Err(error),
                ended => first = first.and(ended),
            }
        }
        first
    }

    /// Like `stop`. If an operation has failed, the data is verified all the same, so that the error says
    /// whether any was lost.
    pub async fn stop_or_verify(mut self, client: &Client) -> anyhow::Result<Report> {
        let Err(error) = self.end_clients().await else { return self.stop().await };
        if !error.is::<client::Error>() {
            return Err(error);
        }

        let acked = self.state.acked.lock().expect("never poisoned").clone();
        let verified =
            tokio::time::timeout(VERIFY_AFTER_ERROR_TIMEOUT, verify(client, &self.state.plan, &acked)).await;
        Err(match verified {
            Ok(Ok(_)) => error.context(DataFinding::Intact),
            Ok(Err(damage)) if damage.is::<DataFinding>() => damage.context(format!("{error:#}")),
            Ok(Err(other)) => error.context(format!("the data could not be read back ({other:#})")),
            Err(_) => error.context("the data could not be read back in time"),
        })
    }

    pub async fn stop(mut self) -> anyhow::Result<Report> {
        self.end_clients().await?;
        let ended = Instant::now();
        let fault_began = self.state.fault_began.get().copied().unwrap_or(ended);
        let times = [fault_began - self.state.began, ended - fault_began];
        let during_fault = self.state.percent_during_fault();
        let mut op_stats = self.state.op_stats.lock().expect("never poisoned").clone();
        for (side, time) in op_stats.values_mut().flat_map(|op_stats| op_stats.iter_mut().zip(times)) {
            side.time = time.saturating_sub(side.longest);
        }
        let acked = self.state.acked.lock().expect("never poisoned").clone();
        let state = self.state.clone();
        drop(self);
        // All tasks have ended, so this is the last reference.
        let state = Arc::into_inner(state).context("the load goes on")?;
        let errors = state.errors.into_inner().expect("never poisoned");
        Ok(Report { percent_during_fault: during_fault, op_stats, acked, registers: state.registers, errors })
    }
}

/// Returns the error if the load is strict. Otherwise the outcome of the operation counts as unknown.
fn check_error(state: &LoadState, what: &str, error: client::Error) -> anyhow::Result<()> {
    if state.plan.fails_on_error {
        return Err(error).context(format!("a client saw an error: {what}"));
    }
    state.errors.lock().expect("never poisoned").get_or_insert_with(|| (0, format!("{what}: {error}"))).0 +=
        1;
    Ok(())
}

async fn append(client: Client, state: Arc<LoadState>, me: u64) -> anyhow::Result<()> {
    let path = state.plan.path("log");
    let mut appender = client.appender(&path).await?;
    for n in (1..).take_while(|_| !state.stopped()) {
        state.throttle().await;
        let operation = Operation::begin("appends");
        match appender.append(&record(me, n)).await {
            Ok(offset) => state.record_success(operation, Some(AckedOp::Record(me, n, offset))),
            Err(error) => check_error(&state, "append", error)?,
        }
    }
    Ok(())
}

async fn put_stream(client: Client, state: Arc<LoadState>) -> anyhow::Result<()> {
    for n in (1..).take_while(|_| !state.stopped()) {
        match put(&client, &state, n).await {
            Ok(()) => state.acked.lock().expect("never poisoned").push(AckedOp::Put(n)),
            Err(error) => check_error(&state, "put", error)?,
        }
        let end = Instant::now() + state.plan.puts.pause;
        while Instant::now() < end && !state.stopped() {
            tokio::time::sleep(SLOW_OP_THRESHOLD.min(state.plan.puts.pause)).await;
        }
    }
    Ok(())
}

async fn put(client: &Client, state: &LoadState, n: u64) -> client::Result<()> {
    let mut file = client.put(&state.plan.path(&format!("put-{n}")));
    for i in 0..state.plan.puts.blocks {
        let data = block(n * state.plan.puts.blocks + i).into();
        let operation = Operation::begin("put");
        file.write_block(data).await?;
        state.record_success(operation, None);
    }
    let operation = Operation::begin("put");
    file.finish(0o644, 0, false).await?;
    state.record_success(operation, None);
    Ok(())
}

async fn create_small_files(client: Client, state: Arc<LoadState>) -> anyhow::Result<()> {
    for n in (0..).take_while(|_| !state.stopped()) {
        state.throttle().await;
        let operation = Operation::begin("metadata");
        let path = state.plan.path(&format!("small-{n}"));
        match client.create_with(&path, &record(99, n)[..1024]).await {
            Ok(()) => state.record_success(operation, Some(AckedOp::SmallFile(n))),
            Err(error) => check_error(&state, "create", error)?,
        }
    }
    Ok(())
}

async fn read_ranges(client: Client, state: Arc<LoadState>) -> anyhow::Result<()> {
    let path = state.plan.path("read");
    let mut file = None;
    for n in (1u64..).take_while(|_| !state.stopped()) {
        state.throttle().await;
        let operation = Operation::begin("reads");
        let at = n * 65536 % (READ_FILE_BYTES as u64 - 65536);
        let read = async {
            if file.is_none() {
                file = Some(client.open(&path).await?);
            }
            file.as_ref().expect("just opened").read_at(at, 65536).await
        };
        match read.await {
            Ok(bytes) => {
                let blocks = at / WRITE_BYTES_MAX as u64..=(at + 65535) / WRITE_BYTES_MAX as u64;
                let expected: Vec<u8> = blocks.flat_map(block).collect();
                let from = (at % WRITE_BYTES_MAX as u64) as usize;
                ensure!(bytes == expected[from..from + 65536], "a read at {at} gave wrong bytes");
                state.record_success(operation, None);
            }
            Err(error) => check_error(&state, "read", error)?,
        }
    }
    Ok(())
}

/// One in three clients writes and the others read, one register after another.
async fn use_registers(client: Client, state: Arc<LoadState>, me: u64) -> anyhow::Result<()> {
    let path = state.plan.path("registers");
    let mut file = None;
    for n in (me + 1..).take_while(|_| !state.stopped()) {
        let register = n % REGISTERS;
        if me.is_multiple_of(3) {
            let done = state.registers.write(&client, &path, register).await;
            done.or_else(|error| check_error(&state, "write of a register", error))?;
        } else if let Some(file) = &file {
            let done = state.registers.read(file, register).await;
            done.or_else(|error| match error.downcast::<client::Error>() {
                Ok(error) => check_error(&state, "read of a register", error),
                Err(error) => Err(error),
            })?;
        } else {
            file = match client.open(&path).await {
                Ok(file) => Some(file),
                Err(error) => check_error(&state, "open", error).map(|()| None)?,
            };
        }
        tokio::time::sleep(REGISTER_PAUSE.max(state.plan.op_interval)).await;
    }
    Ok(())
}

/// Checks that all acknowledged data exists once and is unchanged. Returns the number of operations.
pub async fn verify(client: &Client, plan: &LoadPlan, acked: &[AckedOp]) -> anyhow::Result<u64> {
    read_back(client, plan, acked).await.map_err(|error| {
        let is_missing = |cause: &client::Error| cause.code() == Some(client::Code::NotFound);
        let is_damage = error.downcast_ref::<client::Error>().is_none_or(is_missing);
        if is_damage { error.context(DataFinding::Damaged) } else { error }
    })
}

async fn read_back(client: &Client, plan: &LoadPlan, acked: &[AckedOp]) -> anyhow::Result<u64> {
    let log = client.open(&plan.path("log")).await?;
    let put_blocks = plan.puts.blocks;
    ensure!(
        log.len().is_multiple_of(RECORD_BYTES as u64),
        "the log has {} bytes: a record is torn",
        log.len()
    );
    let mut found: BTreeMap<(u64, u64), u64> = BTreeMap::new();
    for start in (0..log.len()).step_by(READ_FILE_BYTES) {
        let bytes = log.read_at(start, READ_FILE_BYTES as u64).await?;
        for (at, bytes) in (start..).step_by(RECORD_BYTES).zip(bytes.as_chunks::<RECORD_BYTES>().0) {
            let key = key_of(bytes).with_context(|| format!("the record at {at} of the log is corrupt"))?;
            ensure!(found.insert(key, at).is_none(), "record {key:?} is in the log twice");
        }
    }
    for one in acked {
        match one {
            AckedOp::Record(who, n, offset) => match found.get(&(*who, *n)) {
                Some(at) if at == offset => {}
                Some(at) => bail!("record {who}/{n} was acknowledged at {offset} and lies at {at}"),
                None => bail!("record {who}/{n}, acknowledged at {offset}, is lost"),
            },
            AckedOp::Put(n) => {
                let file = client.open(&plan.path(&format!("put-{n}"))).await?;
                for i in 0..put_blocks {
                    let at = i * WRITE_BYTES_MAX as u64;
                    let bytes = file.read_at(at, WRITE_BYTES_MAX as u64).await?;
                    ensure!(bytes == block(n * put_blocks + i), "put-{n} is corrupt at {at}");
                }
            }
            AckedOp::SmallFile(n) => {
                let file = client.open(&plan.path(&format!("small-{n}"))).await?;
                ensure!(file.read_at(0, 1 << 20).await? == record(99, *n)[..1024], "small-{n} is corrupt");
            }
        }
    }
    Ok(acked.len() as u64)
}
