//! Clients read and write a few blocks of a file, and record what they did. Each block must behave like a
//! linearizable register.

use super::load::fill_seeded;
use crate::linear::{RegisterAccess, RegisterOp, is_linearizable};
use anyhow::{Context, bail, ensure};
use client::Client;
use common::limits::BLOCK_BYTES;
use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Number of registers, which are blocks of the file.
pub const REGISTERS: u64 = 4;
/// Pause of a client between two operations, which keeps the history short.
pub const REGISTER_PAUSE: Duration = Duration::from_millis(2);

/// The history of each register.
pub struct Registers {
    began: Instant,
    next_value: AtomicU64,
    ops: Mutex<Vec<Vec<RegisterOp>>>,
}

/// The content of a register's block: `value`, followed by pseudo-random bytes seeded with it.
fn block(value: u64) -> Vec<u8> {
    let mut bytes = value.to_le_bytes().to_vec();
    fill_seeded(&mut bytes, value, BLOCK_BYTES);
    bytes
}

impl Registers {
    pub fn new() -> Registers {
        let ops = Mutex::new(vec![vec![]; REGISTERS as usize]);
        Registers { began: Instant::now(), next_value: AtomicU64::new(1), ops }
    }

    /// Creates the file, filled with zeros.
    pub async fn make(client: &Client, path: &[u8]) -> client::Result<()> {
        client.create_with(path, &[0; REGISTERS as usize * BLOCK_BYTES]).await
    }

    fn now(&self) -> u64 {
        self.began.elapsed().as_nanos() as u64
    }

    fn record(&self, register: u64, op: RegisterOp) {
        self.ops.lock().expect("never poisoned")[register as usize].push(op);
    }

    /// Writes a value that no other write uses. A failed write may still take effect at any time.
    pub async fn write(&self, client: &Client, path: &[u8], register: u64) -> client::Result<()> {
        let value = self.next_value.fetch_add(1, Ordering::Relaxed);
        let call = self.now();
        let done = client.write_at(path, register * BLOCK_BYTES as u64, &block(value)).await;
        let end = done.is_ok().then(|| self.now());
        self.record(register, RegisterOp { call, end, did: RegisterAccess::Write(value) });
        done
    }

    /// Reads a register. The block must contain a single write completely.
    pub async fn read(&self, file: &client::FileReader, register: u64) -> anyhow::Result<()> {
        let call = self.now();
        let bytes = file.read_at(register * BLOCK_BYTES as u64, BLOCK_BYTES as u64).await?;
        let value = bytes.first_chunk().map(|b| u64::from_le_bytes(*b)).context("a short read")?;
        let whole = if value == 0 { bytes.iter().all(|b| *b == 0) } else { bytes == block(value) };
        ensure!(whole, "register {register} is torn: it begins like write {value}");
        self.record(register, RegisterOp { call, end: Some(self.now()), did: RegisterAccess::Read(value) });
        Ok(())
    }

    /// Checks all registers, and returns the number of operations. A history that is not linearizable is
    /// written to a file.
    pub fn check(&self, dir: &Path) -> anyhow::Result<u64> {
        let all = self.ops.lock().expect("never poisoned");
        for (register, ops) in all.iter().enumerate() {
            // Omit failed writes whose value nobody has read. They may never have taken effect, and each one
            // multiplies the search space.
            let read: BTreeSet<u64> = ops
                .iter()
                .filter_map(|op| if let RegisterAccess::Read(value) = op.did { Some(value) } else { None })
                .collect();
            let matters = |op: &&RegisterOp| {
                op.end.is_some() || matches!(op.did, RegisterAccess::Write(value) if read.contains(&value))
            };
            if !is_linearizable(&Vec::from_iter(ops.iter().filter(matters).copied())) {
                let mut file = tempfile::Builder::new()
                    .prefix("cairn-register-")
                    .disable_cleanup(true)
                    .tempfile_in(dir)?;
                let lines: Vec<String> = ops.iter().map(|op| format!("{op:?}")).collect();
                file.write_all(lines.join("\n").as_bytes())?;
                bail!("register {register} is not linearizable; its history is in {}", file.path().display());
            }
        }
        Ok(all.iter().map(|ops| ops.len() as u64).sum())
    }
}
