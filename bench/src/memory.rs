//! Measures the memory that a master's process takes for a file and for a chunk.

use crate::start::MasterSetup;
use common::wire::chunk_master::Register;
use common::wire::client_master::{MasterReply, Mutation, Owner};
use common::{ClientId, RequestId};
use master_core::{Command, LogCommand, Metadata, RULES, Reply};
use serde_json::json;
use std::time::{Duration, Instant};

const FILES_PER_DIRECTORY: u64 = 1000;
const STORES: u32 = 12;

/// The path of the file with this number below `top`. Its name has 14 bytes.
pub(crate) fn file_path(top: &str, number: u64) -> String {
    format!("/{top}/{:06}/file-{number:09}", number / FILES_PER_DIRECTORY)
}

/// The exclusive creation of a file, optionally with its parent directories and a first chunk.
pub(crate) fn create(path: String, parents: bool, chunk: bool) -> Mutation {
    let owner = Owner::default();
    let near = String::new();
    Mutation::Create { path: path.into(), mode: 0o644, owner, exclusive: true, parents, chunk, near }
}

/// The state of masters in this process.
pub(crate) struct Masters {
    pub state: Metadata,
    seq: u64,
}

impl Masters {
    /// Masters with `STORES` chunkservers and no files.
    pub fn new() -> Masters {
        Masters::at_rules(RULES)
    }

    /// Like `new`, with this state machine version.
    pub fn at_rules(number: u16) -> Masters {
        let mut masters = Masters { state: Metadata::new(), seq: 0 };
        masters.apply(Command::Rules { number });
        for n in 0..STORES {
            masters.apply(Command::Register(Register {
                store: None,
                uuid: n as u128 + 1,
                server_uuid: n as u128 + 1,
                incarnation: 1,
                boot_id: 1,
                dev_ino: (1, n as u64),
                rack: format!("r{}", n % 3),
                addr: ([127, 0, 0, 1], 1000 + n as u16).into(),
                capacity: 1 << 50,
                used: 0,
            }));
        }
        masters
    }

    pub fn apply(&mut self, command: Command) -> Reply {
        self.state.apply(&self.entry(command))
    }

    fn entry(&self, command: Command) -> LogCommand {
        let stamp_ns = self.state.clock_ns() + 1_000_000;
        LogCommand { log_time_ns: stamp_ns, wall_ns: stamp_ns as i64, salt: stamp_ns, command }
    }

    /// The log entry for the next change, which is not applied.
    pub fn entry_for(&mut self, mutation: Mutation) -> LogCommand {
        self.seq += 1;
        let request = RequestId { client: ClientId(1), seq: self.seq };
        self.entry(Command::Mutate { request, lowest: self.seq, mutation })
    }

    pub fn mutate(&mut self, mutation: Mutation) -> MasterReply {
        let entry = self.entry_for(mutation);
        match self.state.apply(&entry) {
            Reply::Client(reply) => reply,
            Reply::Store(_) => unreachable!("a mutation has a client's answer"),
        }
    }

    /// Creates files below `top`, empty or with one chunk each. Returns how many were created per second.
    pub fn create_files(&mut self, top: &str, files: u64, chunk: bool) -> anyhow::Result<f64> {
        let began = Instant::now();
        for n in 0..files {
            let reply = self.mutate(create(file_path(top, n), n % FILES_PER_DIRECTORY == 0, chunk));
            anyhow::ensure!(!matches!(reply, MasterReply::Refused { .. }), "file {n} is refused: {reply:?}");
        }
        Ok(files as f64 / began.elapsed().as_secs_f64())
    }
}

/// Starts three masters in turn: without files, with `files` empty ones, and with as many that have one chunk
/// each. It needs no cluster.
pub fn memory(files: u64, setup: &MasterSetup, json: bool) -> anyhow::Result<()> {
    let idle = setup.start(setup.new_state()?, 0)?;
    let mut masters = setup.new_state()?;
    let rate = masters.create_files("data", files, false)?;
    let empty = setup.start(masters, files)?;
    let mut masters = setup.new_state()?;
    masters.create_files("data", files, true)?;
    let snapshot_us =
        time_of_snapshot(Masters { state: masters.state.clone(), seq: masters.seq })?.as_micros() as u64;
    let full = setup.start(masters, files)?;
    let file =
        (empty.resident_bytes as f64 - idle.resident_bytes as f64) / (files + empty.logged_files) as f64;
    let chunk = (full.resident_bytes as f64 - empty.resident_bytes as f64) / files as f64;
    if json {
        println!(
            "{}",
            json!({"files": 2 * files, "chunks": files, "bytes_a_file": file, "bytes_a_chunk": chunk, "applied_s": rate,
                   "snapshot_us": snapshot_us, "idle_bytes": idle.resident_bytes, "process_bytes": empty.resident_bytes})
        )
    } else {
        println!(
            "after its start, a master has {} MB without files, and {} MB with {} empty files of 14-byte names: {file:.0} bytes a file, and {chunk:.0} bytes a chunk; {rate:.0} creates/s applied; a snapshot of {files} files in {snapshot_us} us",
            idle.resident_bytes / 1_000_000,
            empty.resident_bytes / 1_000_000,
            files + empty.logged_files
        )
    }
    Ok(())
}

/// How long it takes to apply a snapshot of the root directory.
fn time_of_snapshot(mut masters: Masters) -> anyhow::Result<Duration> {
    let began = Instant::now();
    masters.mutate(Mutation::Snapshot { path: b"/".to_vec(), name: b"now".to_vec() });
    let time = began.elapsed();
    anyhow::ensure!(masters.state.history().last_snapshot() == 1, "no snapshot was taken");
    Ok(time)
}
