//! The file that tells how far the scrub has come. Without it, a store that is restarted more often than once
//! in a period would never check its last chunks. If it is missing or torn, the pass begins again.

use crate::io::disk::private_file_options;
use chunkserver_core::io::ScrubCursor;
use common::ChunkHandle;
use std::io::Write;
use std::path::Path;

const FILE: &str = "scrub-cursor";

pub fn read(dir: &Path) -> Option<ScrubCursor> {
    let text = std::fs::read_to_string(dir.join(FILE)).ok()?;
    let numbers = text.strip_suffix('\n')?.split(' ').map(|word| word.parse().ok());
    let (chunk, steps, newest) = match numbers.collect::<Option<Vec<u64>>>()?[..] {
        [chunk, steps] => (chunk, steps, None),
        [chunk, steps, newest] => (chunk, steps, Some(ChunkHandle(newest))),
        _ => return None,
    };
    Some(ScrubCursor { chunk: ChunkHandle(chunk), steps: u32::try_from(steps).ok()?.into(), newest })
}

pub fn record(dir: &Path, cursor: ScrubCursor) {
    let newest = cursor.newest.map_or(String::new(), |newest| format!(" {}", newest.0));
    let text = format!("{} {}{newest}\n", cursor.chunk.0, cursor.steps);
    let opened = private_file_options().write(true).create(true).truncate(true).open(dir.join(FILE));
    if let Err(error) = opened.and_then(|mut file| file.write_all(text.as_bytes())) {
        tracing::debug!(%error, dir = %dir.display(), "cannot record the cursor of the scrub");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_cursor_survives_a_restart() {
        let dir = tempfile::TempDir::new().unwrap();
        let cursor = ScrubCursor { chunk: ChunkHandle(77), steps: 1234, newest: Some(ChunkHandle(99)) };
        record(dir.path(), cursor);
        assert_eq!(read(dir.path()), Some(cursor));
        std::fs::write(dir.path().join(FILE), "77 1234\n").unwrap();
        assert_eq!(read(dir.path()), Some(ScrubCursor { newest: None, ..cursor }), "as 0.6.0 wrote it");
        std::fs::write(dir.path().join(FILE), "77 12").unwrap();
        assert_eq!(read(dir.path()), None);
    }
}
