//! The file in which a store keeps its recent faults for later leaders. A store that never had a fault has no
//! such file, and nothing but the report on the cluster's health depends on it.

use anyhow::{Context, anyhow, ensure};
use common::checksum::crc32c;
use common::wire::{self, chunk_master::condition::FaultRecord};
use std::io;
use std::path::Path;

const FILE: &str = "faults";

/// The recorded faults. An unreadable file counts as empty, since it must not keep the store from serving.
pub fn read(dir: &Path) -> Vec<FaultRecord> {
    try_read(dir).unwrap_or_else(|error| {
        tracing::warn!(%error, path = %dir.join(FILE).display(), "cannot read the earlier faults of this store, and goes on without them; check its disk");
        vec![]
    })
}

fn try_read(dir: &Path) -> anyhow::Result<Vec<FaultRecord>> {
    let bytes = match std::fs::read(dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(vec![]),
        read => read?,
    };
    let (body, crc) = bytes.split_last_chunk::<4>().context("the file is too short")?;
    ensure!(crc32c(body) == u32::from_le_bytes(*crc), "the file does not match its checksum");
    wire::from_slice(body).map_err(|_| anyhow!("the file has an unknown format"))
}

/// Replaces the file durably. After an error or a crash, it has its earlier content.
pub fn record(dir: &Path, faults: Vec<FaultRecord>) -> io::Result<()> {
    let mut bytes = wire::to_vec(&faults);
    let crc = crc32c(&bytes);
    bytes.extend(crc.to_le_bytes());
    common_net::write_private(&dir.join(FILE), &bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::ChunkHandle;
    use common::wire::chunk_master::condition::Fault;

    #[test]
    fn faults_survive_a_restart_unless_their_file_is_damaged() {
        let dir = tempfile::TempDir::new().unwrap();
        assert!(try_read(dir.path()).unwrap().is_empty());
        let faults = vec![FaultRecord { fault: Fault::Damage(ChunkHandle(7)), first_s: 8, last_s: 9 }];
        record(dir.path(), faults.clone()).unwrap();
        assert_eq!(read(dir.path()), faults);

        let mut bytes = std::fs::read(dir.path().join(FILE)).unwrap();
        bytes[3] ^= 1;
        std::fs::write(dir.path().join(FILE), bytes).unwrap();
        assert!(read(dir.path()).is_empty());
    }
}
