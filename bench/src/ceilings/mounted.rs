//! A mount of the benchmark's cluster, and the loads on it.

use super::loads::{DATA_FILE, Load, MIB, SMALL_BYTES, goes_on, new_file_name, random_offset};
use crate::workloads::random_bytes;
use anyhow::{Context, ensure};
use ops::cluster::{KilledOnDrop, child_of};
use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const MOUNTED_WITHIN: Duration = Duration::from_secs(60);

pub(super) struct Mount {
    keeper: KilledOnDrop,
    point: PathBuf,
}

impl Mount {
    /// Mounts a cluster beside its directory.
    pub async fn start(program: &Path, cluster: &Path) -> anyhow::Result<Mount> {
        let point = cluster.with_file_name("mount");
        let log = cluster.with_file_name("mount.log");
        std::fs::create_dir(&point).with_context(|| format!("make {}", point.display()))?;
        let mut command = Command::new(program);
        command.arg("--cluster").arg(cluster).args(["mount", "--no-local-reads"]).arg(&point);
        command.arg("--die-with-parent").arg(std::process::id().to_string());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log)?);
        let mut keeper =
            KilledOnDrop(command.spawn().with_context(|| format!("start {}", program.display()))?);
        let began = Instant::now();
        while !point.join(DATA_FILE).exists() {
            let is_starting = keeper.0.try_wait()?.is_none() && began.elapsed() < MOUNTED_WITHIN;
            ensure!(is_starting, "the mount has not started: {}", std::fs::read_to_string(&log)?.trim());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(Mount { keeper, point })
    }

    pub fn point(&self) -> &Path {
        &self.point
    }

    /// The process that serves the kernel's requests.
    pub fn worker(&self) -> anyhow::Result<u32> {
        child_of(self.keeper.0.id()).context("the worker of the mount has ended")
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let point = self.point.to_string_lossy().into_owned();
        if let Err(error) = ops::net::run_tool("umount", &["--lazy", point.as_str()]) {
            eprintln!("cairn: {error:#}");
        }
    }
}

/// Runs one job of a load, and returns its bytes. No read is served by the page cache of the mount.
pub(super) fn run_job(point: &Path, load: Load, until: Instant) -> anyhow::Result<u64> {
    let mut bytes = 0;
    match load {
        Load::StreamRead => {
            let file = File::open(point.join(DATA_FILE))?;
            let mut block = vec![0; MIB];
            while goes_on(bytes, until) {
                fadvise(&file, 0, None, Advice::DontNeed)?;
                for offset in (0..file.metadata()?.len()).step_by(MIB) {
                    file.read_exact_at(&mut block, offset)?;
                    bytes += MIB as u64;
                }
            }
        }
        Load::StreamWrite => {
            let file = File::create(point.join(new_file_name()))?;
            let block = random_bytes(MIB, 0);
            while goes_on(bytes, until) {
                file.write_all_at(&block, bytes)?;
                bytes += MIB as u64;
            }
            file.sync_data()?;
        }
        Load::SmallRead | Load::SmallWrite => {
            // FUSE needs no aligned buffers for direct I/O.
            let mut options = File::options();
            options.read(true).write(load.is_write()).custom_flags(libc::O_DIRECT);
            let file = options.open(point.join(DATA_FILE))?;
            let file_bytes = file.metadata()?.len();
            let mut block = random_bytes(SMALL_BYTES, 0).to_vec();
            while goes_on(bytes, until) {
                if load.is_write() {
                    file.write_all_at(&block, random_offset(file_bytes))?;
                    file.sync_data()?;
                } else {
                    file.read_exact_at(&mut block, random_offset(file_bytes))?;
                }
                bytes += SMALL_BYTES as u64;
            }
        }
    }
    Ok(bytes)
}
