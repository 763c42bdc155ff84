//! A mount of the benchmark's cluster, and the loads on it.

use super::loads::{DATA_FILE, Load, MIB, SMALL_BYTES, goes_on, new_file_name, random_offset};
use crate::workloads::random_bytes;
use anyhow::Context;
use ops::mount::LocalMount;
use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

const MOUNTED_WITHIN: Duration = Duration::from_secs(60);

/// Mounts a cluster beside its directory.
pub(super) fn start_mount(program: &Path, cluster: &Path) -> anyhow::Result<LocalMount> {
    let log = cluster.with_file_name("mount.log");
    let mut command = LocalMount::command(program, cluster);
    command.arg("--no-local-reads").stderr(File::create(&log)?);
    let said = || std::fs::read_to_string(&log).unwrap_or_default();
    LocalMount::start(&mut command, &cluster.with_file_name("mount"), MOUNTED_WITHIN)
        .with_context(|| format!("the mount has not started: {}", said().trim()))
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
