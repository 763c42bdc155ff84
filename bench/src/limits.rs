//! Measures what the machine can do without Cairn, in the same run as the results that are compared with it.

use anyhow::Context;
use rand::RngExt;
use std::fs::OpenOptions;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::Instant;

/// Limits of this machine.
#[derive(Clone, Copy, Debug)]
pub struct MachineLimits {
    /// Size of the file with which the disk was measured.
    pub file_mib: usize,
    /// Direct sequential write of 1 MiB blocks into a new file, one at a time, MB/s.
    pub write_mbs: f64,
    /// Like `write_mbs`, but overwriting blocks that are already allocated.
    pub rewrite_mbs: f64,
    /// Direct sequential read of 1 MiB blocks, MB/s.
    pub read_mbs: f64,
    /// One stream of TCP over loopback, MB/s.
    pub tcp_mbs: f64,
    /// Copying 1 MiB blocks in memory, MB/s.
    pub memcpy_mbs: f64,
    /// One 4 KiB `O_DIRECT|O_DSYNC` write into written space, median, microseconds.
    pub dsync_us: f64,
}

const MIB: usize = 1024 * 1024;
/// The file holds at least the blocks of the synced writes.
const FILE_MIB_MIN: u64 = 2;
const FILE_MIB_MAX: u64 = 1024;

/// Measures the limits with a temporary file in `dir`, which is as large as the load, within bounds.
pub fn measure(dir: &Path, load_mib: u64) -> anyhow::Result<MachineLimits> {
    let file_mib = load_mib.clamp(FILE_MIB_MIN, FILE_MIB_MAX) as usize;
    let about = || format!("measure the disk at {}", dir.display());
    let scratch = tempfile::Builder::new().prefix("cairn-bench-").tempfile_in(dir).with_context(about)?;
    let (write_mbs, rewrite_mbs, read_mbs, dsync_us) =
        measure_disk(scratch.path(), file_mib).with_context(about)?;
    drop(scratch);
    Ok(MachineLimits {
        file_mib,
        write_mbs,
        rewrite_mbs,
        read_mbs,
        dsync_us,
        tcp_mbs: measure_tcp()?,
        memcpy_mbs: measure_memcpy(),
    })
}

fn mb_per_s(bytes: usize, began: Instant) -> f64 {
    bytes as f64 / began.elapsed().as_secs_f64() / 1e6
}

fn measure_disk(path: &Path, file_mib: usize) -> anyhow::Result<(f64, f64, f64, f64)> {
    let mut memory = vec![0x5au8; MIB + 4096];
    let from = memory.as_ptr().align_offset(4096);
    let block = &mut memory[from..from + MIB];
    // Random data, which no layer can compress or deduplicate.
    rand::rng().fill(&mut *block);
    let direct =
        |flags| OpenOptions::new().read(true).write(true).custom_flags(libc::O_DIRECT | flags).open(path);
    let file = direct(0)?;
    let pass = || -> anyhow::Result<f64> {
        let began = Instant::now();
        for i in 0..file_mib {
            file.write_all_at(block, (i * MIB) as u64)?;
        }
        file.sync_data()?;
        Ok(mb_per_s(file_mib * MIB, began))
    };
    let write = pass()?;
    let rewrite = pass()?;
    let began = Instant::now();
    for i in 0..file_mib {
        file.read_exact_at(block, (i * MIB) as u64)?;
    }
    let read = mb_per_s(file_mib * MIB, began);
    let sync = direct(libc::O_DSYNC)?;
    let mut times: Vec<f64> = vec![];
    for i in 0..500u64 {
        let began = Instant::now();
        sync.write_all_at(&block[..4096], i * 4096)?;
        times.push(began.elapsed().as_secs_f64() * 1e6);
    }
    common::cold::sort_by(&mut times, f64::total_cmp);
    Ok((write, rewrite, read, times[times.len() / 2]))
}

fn measure_tcp() -> anyhow::Result<f64> {
    const TOTAL: usize = 1024 * MIB;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let addr = listener.local_addr()?;
    let sender = std::thread::spawn(move || -> std::io::Result<()> {
        let mut stream = TcpStream::connect(addr)?;
        let block = vec![1u8; MIB / 4];
        for _ in 0..TOTAL / block.len() {
            stream.write_all(&block)?;
        }
        Ok(())
    });
    let (mut stream, _) = listener.accept()?;
    let mut block = vec![0u8; MIB / 4];
    let began = Instant::now();
    let mut got = 0;
    while got < TOTAL {
        match stream.read(&mut block)? {
            0 => break,
            n => got += n,
        }
    }
    let rate = mb_per_s(got, began);
    sender.join().map_err(|_| anyhow::anyhow!("the sender panicked"))??;
    Ok(rate)
}

fn measure_memcpy() -> f64 {
    let from = vec![3u8; MIB];
    let mut to = vec![0u8; MIB];
    let began = Instant::now();
    for _ in 0..4096 {
        to.copy_from_slice(std::hint::black_box(&from));
        std::hint::black_box(&mut to);
    }
    mb_per_s(4096 * MIB, began)
}
