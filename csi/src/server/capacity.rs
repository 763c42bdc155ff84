//! Whether the size of a chunkserver's claim limits what it stores. Earlier charts set no limit, so a
//! chunkserver may have outgrown its claim, and an upgrade must not make it full.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Whether to enforce `limit`. Once the directory uses at most half of the limit, a marker file enables the
/// limit permanently.
pub fn limit_applies(dir: &Path, limit: u64) -> io::Result<bool> {
    let mark = dir.with_extension("limited");
    if mark.exists() {
        return Ok(true);
    }
    let used = bytes_in(dir)?;
    if used > limit / 2 {
        let used = used >> 20;
        let limit = limit >> 20;
        tracing::warn!(
            "servers.chunkserver.size ({limit} MiB) is no limit here until it is twice the {used} MiB in use"
        );
        return Ok(false);
    }
    std::fs::write(mark, "").map(|()| true)
}

fn bytes_in(dir: &Path) -> io::Result<u64> {
    let size = |entry: io::Result<std::fs::DirEntry>| {
        let entry = entry?;
        let file = entry.metadata()?;
        if file.is_dir() { bytes_in(&entry.path()) } else { Ok(file.blocks() * 512) }
    };
    std::fs::read_dir(dir)?.map(size).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_begins_only_with_room_to_spare_and_then_stays() {
        let volume = tempfile::tempdir().unwrap();
        let dir = volume.path().join("chunkserver");
        std::fs::create_dir_all(dir.join("extents")).unwrap();
        std::fs::write(dir.join("extents/1"), vec![1; 1 << 20]).unwrap();
        assert_eq!(
            [1 << 20, 4 << 20, 1 << 20].map(|limit| limit_applies(&dir, limit).unwrap()),
            [false, true, true]
        );
    }
}
