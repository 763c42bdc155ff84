//! A model of a hard disk for drills, tests and benchmarks: a file that is as slow as one, and on which
//! `LoopDisk` puts a loop device.
//!
//! Each disk is a process of its own. A process that served a disk and also used it could not be killed while
//! one of its threads waits for that disk.

mod mechanics;
mod server;

pub use mechanics::Counters;
pub use server::serve;

use anyhow::Context;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;

/// A running hard disk. Its process ends when this is dropped, or when this process ends.
pub struct HardDisk {
    file: PathBuf,
    process: Mutex<Child>,
}

impl HardDisk {
    /// Starts a disk that keeps its data in `image`. `binary` is the program `cairn`.
    pub fn start(image: &Path, binary: &Path) -> anyhow::Result<HardDisk> {
        let file = image.with_extension("hard");
        let process = Command::new(binary)
            .arg("hard-disk")
            .arg(image)
            .arg(&file)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            // After Ctrl-C, the disk must still work until its file system is unmounted.
            .process_group(0)
            .spawn()
            .with_context(|| format!("start {}", binary.display()))?;

        // The first answer comes when the file is ready.
        let disk = HardDisk { file, process: Mutex::new(process) };
        disk.counters()?;
        Ok(disk)
    }

    /// The slow file.
    pub fn file(&self) -> &Path {
        &self.file
    }

    pub fn counters(&self) -> anyhow::Result<Counters> {
        self.ask("count")
    }

    /// Turns this into a fast disk, which can still hang.
    pub fn remove_delays(&self) -> anyhow::Result<()> {
        self.ask("fast").map(|_| ())
    }

    /// Makes the disk complete no further read, write or flush, or lets it go on.
    pub(crate) fn set_hung(&self, is_hung: bool) -> anyhow::Result<()> {
        self.ask(if is_hung { "hang" } else { "resume" }).map(|_| ())
    }

    /// Makes the disk a small cloud volume, which does not seek, but carries little.
    pub(crate) fn become_volume(&self) -> anyhow::Result<()> {
        self.ask("volume").map(|_| ())
    }

    fn ask(&self, command: &str) -> anyhow::Result<Counters> {
        let ended = || format!("the process of the hard disk {} has ended", self.file.display());
        let mut process = self.process.lock().expect("never poisoned");
        let input = process.stdin.as_mut().expect("the input is a pipe");
        writeln!(input, "{command}").with_context(ended)?;

        let mut answer = String::new();
        BufReader::new(process.stdout.as_mut().expect("the output is a pipe")).read_line(&mut answer)?;
        serde_json::from_str(&answer).with_context(ended)
    }
}

impl Drop for HardDisk {
    fn drop(&mut self) {
        // `wait` closes the input, which ends the process.
        if let Err(error) = self.process.get_mut().expect("never poisoned").wait() {
            tracing::warn!(%error, file = %self.file.display(), "the hard disk may still run");
        }
    }
}
