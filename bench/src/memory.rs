//! Measures the memory that the masters' state takes for a file and for a chunk.

use anyhow::Context;
use common::wire::chunk_master::Register;
use common::wire::client_master::{MasterReply, Mutation, Owner};
use common::{ClientId, RequestId};
use master_core::{Command, LogCommand, Metadata, Reply};
use serde_json::json;
use std::time::Instant;

const FILES_PER_DIRECTORY: u64 = 1000;
const STORES: u32 = 12;

/// Resident memory of this process in bytes.
fn resident_bytes() -> anyhow::Result<u64> {
    let text = std::fs::read_to_string("/proc/self/statm").context("read /proc/self/statm")?;
    let pages: u64 = text.split_whitespace().nth(1).context("statm has two fields")?.parse()?;
    // 4 KiB is the page size of all supported machines.
    Ok(pages * 4096)
}

/// The exclusive creation of a file, optionally with its parent directories and a first chunk.
pub(crate) fn create(path: String, parents: bool, chunk: bool) -> Mutation {
    let (owner, near) = (Owner::default(), String::new());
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
        let mut masters = Masters { state: Metadata::new(), seq: 0 };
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
        let stamp_ns = self.state.clock_ns() + 1_000_000;
        self.state.apply(&LogCommand {
            log_time_ns: stamp_ns,
            wall_ns: stamp_ns as i64,
            salt: stamp_ns,
            command,
        })
    }

    pub fn mutate(&mut self, mutation: Mutation) -> MasterReply {
        self.seq += 1;
        let request = RequestId { client: ClientId(1), seq: self.seq };
        match self.apply(Command::Mutate { request, lowest: self.seq, mutation }) {
            Reply::Client(reply) => reply,
            Reply::Store(_) => unreachable!("a mutation has a client's answer"),
        }
    }

    /// Creates files. Returns the memory for each of them in bytes, and how many were created per second.
    fn measure_creates(&mut self, top: &str, files: u64, chunk: bool) -> anyhow::Result<(f64, f64)> {
        let (before, began) = (resident_bytes()?, Instant::now());
        for n in 0..files {
            let dir = format!("/{top}/{:06}", n / FILES_PER_DIRECTORY);
            if n % FILES_PER_DIRECTORY == 0 {
                let (path, owner) = (dir.clone().into(), Owner::default());
                self.mutate(Mutation::Mkdir { path, parents: true, mode: 0o755, owner });
            }
            self.mutate(create(format!("{dir}/file-{n:09}"), false, chunk));
        }
        let took = began.elapsed().as_secs_f64();
        Ok(((resident_bytes()? - before) as f64 / files as f64, files as f64 / took))
    }
}

/// Measures with `files` files without chunks, and then with as many that have one chunk each.
/// It needs no cluster.
pub fn memory(files: u64, json: bool) -> anyhow::Result<()> {
    let mut masters = Masters::new();
    let (file, rate) = masters.measure_creates("empty", files, false)?;
    let (both, _) = masters.measure_creates("full", files, true)?;
    let (_, chunks, _) = masters.state.inode_and_chunk_counts();
    anyhow::ensure!(chunks == files, "{chunks} chunks were made");
    let chunk = both - file;
    let began = Instant::now();
    masters.mutate(Mutation::Snapshot { path: b"/full".to_vec(), name: b"now".to_vec() });
    let snapshot_us = began.elapsed().as_micros() as u64;
    anyhow::ensure!(masters.state.last_snapshot() == 1, "no snapshot was taken");
    if json {
        println!(
            "{}",
            json!({"files": 2 * files, "chunks": chunks, "bytes_a_file": file, "bytes_a_chunk": chunk, "applied_s": rate,
                   "snapshot_us": snapshot_us})
        )
    } else {
        println!(
            "{} files of 14-byte names, {chunks} with a chunk: {file:.0} bytes a file, {chunk:.0} bytes a chunk; {rate:.0} creates/s applied; a snapshot of {files} files in {snapshot_us} us",
            2 * files
        )
    }
    Ok(())
}
