//! A heartbeat file, by which the kubelet's probes check `node` and `hold` without a port that other pods
//! could reach. The main loop rewrites the file periodically. The file exists once the process has started,
//! and contains the loop's last error, if any.

use anyhow::{Context, ensure};
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const BEAT_EVERY: Duration = Duration::from_secs(5);

pub struct Heartbeat {
    path: PathBuf,
    /// When the file was last written, and its text.
    last_write: Option<(Instant, String)>,
}

impl Heartbeat {
    pub fn new(path: PathBuf) -> Heartbeat {
        // An earlier container of this pod may have left the file.
        let _ = std::fs::remove_file(&path);
        Heartbeat { path, last_write: None }
    }

    /// Creates the heartbeat file, which signals that the process has started.
    pub fn start(&mut self) -> io::Result<()> {
        if self.last_write.is_some() { Ok(()) } else { self.write("") }
    }

    /// Records an iteration of the main loop, once the process has started. `error` is empty after a success.
    pub fn beat(&mut self, error: &str) {
        if self.last_write.as_ref().is_some_and(|(at, text)| at.elapsed() >= BEAT_EVERY || text != error)
            && let Err(error) = self.write(error)
        {
            tracing::warn!(%error, "cannot write {}, so probes will fail", self.path.display());
        }
    }

    fn write(&mut self, text: &str) -> io::Result<()> {
        self.last_write = Some((Instant::now(), text.into()));
        std::fs::write(&self.path, text)
    }
}

#[derive(clap::Args)]
pub struct Probe {
    /// The --ready-file of the process
    file: PathBuf,
    /// Fail if its loop has made no turn for this long
    #[arg(long, value_name = "SECONDS")]
    within: u64,
    /// Also fail if the last turn had an error
    #[arg(long)]
    ready: bool,
}

impl Probe {
    pub fn check(&self) -> anyhow::Result<()> {
        let written = std::fs::metadata(&self.file).and_then(|file| file.modified());
        let silent =
            written.context("the process has not started yet")?.elapsed().unwrap_or_default().as_secs();
        ensure!(silent <= self.within, "the process has been stuck for {silent} s");
        let error = std::fs::read_to_string(&self.file)?;
        ensure!(!self.ready || error.is_empty(), "{error}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_fails_only_the_probe_for_readiness_and_silence_both() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ready");
        let passes =
            || [false, true].map(|ready| Probe { file: file.clone(), within: 600, ready }.check().is_ok());
        let mut pulse = Heartbeat::new(file.clone());
        pulse.beat("");
        assert_eq!(passes(), [false, false]);
        pulse.start().unwrap();
        assert_eq!(passes(), [true, true]);
        pulse.beat("no socket");
        assert_eq!(passes(), [true, false]);
        pulse.beat("");
        std::fs::File::open(&file).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(passes(), [false, false]);
    }
}
